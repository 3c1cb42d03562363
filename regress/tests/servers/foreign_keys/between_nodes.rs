//! Foreign keys that follow no distribution column hold as those of plain tables do.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use regress::{Session, TestCluster, db_error, eventually, key_on_node};

use crate::in_doubt::pause_when_prepared;
use crate::privileges::{administer, allow_programs};
use crate::twins::{ODD_COLUMN, ODD_TABLE, Twins, are_refused};

const BOUND: Duration = Duration::from_secs(30);
const OPTIONS: &str = "WITH (distributed_by = 'id', num_parts = 6)";

/// SQLSTATE, message, constraint, table and detail; nothing if it succeeds.
fn failure(session: &Session, sql: &str) -> anyhow::Result<Option<[String; 5]>> {
    let Err(error) = session.run(sql) else { return Ok(None) };
    let Some(db) = db_error(&error) else { return Err(error) };
    let own = |text: Option<&str>| text.unwrap_or_default().replace("plain_", "kept_");
    Ok(Some([
        db.code().code().to_owned(),
        own(Some(db.message())),
        own(db.constraint()),
        own(db.table()),
        own(db.detail()),
    ]))
}

/// `{t}` begins the names of tables. Each runs through another node; rows stay from one to the next.
const STATEMENTS: &[&str] = &[
    "INSERT INTO {t}city SELECT i, 'c' || i, i % 3 FROM generate_series(0, 60) AS i",
    "INSERT INTO {t}user (id, city) VALUES (1, 1)",
    "INSERT INTO {t}user (id, city) VALUES (2, 61)",
    "INSERT INTO {t}user (id, city) VALUES (2, NULL), (3, 2)",
    "INSERT INTO {t}user (id, city) SELECT i, i - 9 FROM generate_series(10, 69) AS i",
    "INSERT INTO {t}user (id, city) SELECT i, i - 99 FROM generate_series(100, 160) AS i",
    "UPDATE {t}user SET city = 99 WHERE id = 1",
    "UPDATE {t}user SET city = city + 1 WHERE id < 20",
    "UPDATE {t}user SET id = id + 1000 WHERE id = 1",
    "DELETE FROM {t}city WHERE id = 3",
    "INSERT INTO {t}home SELECT generate_series(1, 20); INSERT INTO {t}pet VALUES (1, 3)",
    "UPDATE {t}home SET id = 300 WHERE id = 3",
    "UPDATE {t}home SET id = 300 WHERE id = 4",
    "UPDATE {t}city SET name = 'x' WHERE id = 3",
    "UPDATE {t}city SET name = 'c3' WHERE id = 3",
    "INSERT INTO {t}city VALUES (70, 'c70', 1); DELETE FROM {t}city WHERE id = 70",
    // Keys that have tables of their own.
    "INSERT INTO {t}tag VALUES (1, 'a', 1), (2, 'b', 2), (3, 'c', 3), (4, 'd', 4); INSERT INTO {t}tagged VALUES (1, 'a'), (2, 'b'), (3, 'b'), (4, 'c')",
    "INSERT INTO {t}tagged VALUES (5, 'e')",
    "UPDATE {t}tag SET code = code || code WHERE n IN (1, 2, 4)",
    "DELETE FROM {t}tag WHERE code = 'c'",
    "ALTER TABLE {t}tagged ADD n int, ADD FOREIGN KEY (n) REFERENCES {t}tag",
    "UPDATE {t}tagged SET n = 9",
    // Several columns, and MATCH SIMPLE.
    "INSERT INTO {t}trip (id, city, zone) VALUES (1, 1, 1), (2, 2, NULL), (3, NULL, 77)",
    "INSERT INTO {t}trip (id, city, zone) VALUES (4, 1, 2)",
    "DELETE FROM {t}city WHERE id = 1",
    // Each action.
    "INSERT INTO {t}city VALUES (201, 'c201', 1), (202, 'c202', 1), (203, 'c203', 1);
     INSERT INTO {t}trip (id, gone) SELECT i, 201 FROM generate_series(10, 20) AS i;
     INSERT INTO {t}trip (id, emptied) SELECT i, 202 FROM generate_series(30, 40) AS i;
     INSERT INTO {t}trip (id, reset) SELECT i, 203 FROM generate_series(50, 60) AS i;
     DELETE FROM {t}city WHERE id > 200",
    "DELETE FROM {t}city WHERE id = 0",
    // Rows of the same table.
    "INSERT INTO {t}part VALUES (1, NULL), (2, 1), (3, 2), (4, 3), (5, 3)",
    "INSERT INTO {t}part VALUES (6, 7), (7, 6)",
    "INSERT INTO {t}part VALUES (8, 9)",
    "DELETE FROM {t}part WHERE id = 2",
    "DELETE FROM {t}part",
    // Keys that others have had.
    "INSERT INTO {t}seat SELECT i, 1000 - i FROM generate_series(1, 1000) AS i; INSERT INTO {t}guest SELECT i, i FROM generate_series(1, 999) AS i",
    "UPDATE {t}seat SET code = code + 1",
    // Actions that together leave nothing behind.
    "INSERT INTO {t}tenant VALUES (1), (2); INSERT INTO {t}project SELECT i, 1 + i % 2 FROM generate_series(1, 20) AS i;
     INSERT INTO {t}task SELECT i, 1 + i % 2, i FROM generate_series(1, 20) AS i",
    "DELETE FROM {t}tenant WHERE id = 1",
    "UPDATE {t}task SET tenant = NULL WHERE id = 7",
    "DELETE FROM {t}tenant",
    // Put off.
    "BEGIN; INSERT INTO {t}late VALUES (1, 500); INSERT INTO {t}city VALUES (500, 'c500', 1); COMMIT",
    "BEGIN; INSERT INTO {t}late VALUES (2, 501); INSERT INTO {t}late VALUES (3, 502); UPDATE {t}late SET city = 500 WHERE id = 3;
     DELETE FROM {t}late WHERE id = 2; COMMIT",
    "BEGIN; INSERT INTO {t}late VALUES (4, 503); COMMIT",
    "BEGIN; INSERT INTO {t}late VALUES (4, 503); SET CONSTRAINTS ALL IMMEDIATE; SELECT 1; COMMIT",
    "BEGIN; SET CONSTRAINTS {t}late_city_fkey IMMEDIATE; INSERT INTO {t}late VALUES (4, 503); COMMIT",
    "BEGIN; DELETE FROM {t}city WHERE id = 500; INSERT INTO {t}city VALUES (500, 'again', 1); COMMIT",
    "BEGIN; DELETE FROM {t}city WHERE id = 500; COMMIT",
    "BEGIN; SAVEPOINT a; INSERT INTO {t}late VALUES (5, 504); ROLLBACK TO a; COMMIT",
    "DO $$ BEGIN
         INSERT INTO {t}late VALUES (6, 500);
         BEGIN INSERT INTO {t}user (id, city) VALUES (5000, 5000); EXCEPTION WHEN foreign_key_violation THEN NULL; END;
         INSERT INTO {t}user (id, city) VALUES (5000, 5);
     END $$",
    "WITH gone AS (DELETE FROM {t}late WHERE city = 500 RETURNING city) DELETE FROM {t}city WHERE id IN (SELECT city FROM gone)",
    "COPY {t}user (id, city) FROM PROGRAM 'printf \"6001,5\\n6002,6000\\n\"' (FORMAT csv)",
    "COPY {t}user (id, city) FROM PROGRAM 'printf \"6001,5\\n6002,6\\n\"' (FORMAT csv)",
    "SET session_replication_role = replica; INSERT INTO {t}user (id, city) VALUES (7000, 7000); RESET session_replication_role",
    "ALTER TABLE {t}user ADD CONSTRAINT again FOREIGN KEY (city) REFERENCES {t}city",
    "ALTER TABLE {t}user ADD CONSTRAINT again FOREIGN KEY (city) REFERENCES {t}city NOT VALID",
    "ALTER TABLE {t}user VALIDATE CONSTRAINT again",
    "DELETE FROM {t}user WHERE id = 7000; ALTER TABLE {t}user VALIDATE CONSTRAINT again",
    "ALTER TABLE {t}user DROP CONSTRAINT {t}user_city_fkey; ALTER TABLE {t}user RENAME CONSTRAINT again TO renamed",
    "ALTER TABLE {t}user RENAME city TO town; ALTER TABLE {t}city RENAME id TO number",
    "INSERT INTO {t}user (id, town) VALUES (8000, 8000)",
    "ALTER TABLE {t}user ALTER CONSTRAINT renamed DEFERRABLE INITIALLY DEFERRED",
    "BEGIN; INSERT INTO {t}user (id, town) VALUES (8000, 8000); DELETE FROM {t}user WHERE id = 8000; COMMIT",
    "ALTER TABLE {t}user ALTER town TYPE bigint; INSERT INTO {t}user (id, town) VALUES (8000, 80000000000)",
    "DROP TABLE {t}city",
    "TRUNCATE {t}city",
    "DROP TABLE {t}city CASCADE; INSERT INTO {t}user (id, town) VALUES (8000, 8000)",
];

fn tables(prefix: &str, options: &str) -> String {
    format!(
        "CREATE TABLE {{t}}city (id int PRIMARY KEY, name text, zone int, UNIQUE (id, zone)) {options};
         CREATE TABLE {{t}}user (id int PRIMARY KEY, city int REFERENCES {{t}}city) {options};
         CREATE TABLE {{t}}trip (
             id int PRIMARY KEY, city int, zone int,
             gone int REFERENCES {{t}}city ON DELETE CASCADE, emptied int REFERENCES {{t}}city ON DELETE SET NULL,
             reset int DEFAULT 0 REFERENCES {{t}}city ON DELETE SET DEFAULT,
             FOREIGN KEY (city, zone) REFERENCES {{t}}city (id, zone)) {options};
         CREATE TABLE {{t}}home (id int PRIMARY KEY) {options};
         CREATE TABLE {{t}}pet (id int PRIMARY KEY, home int REFERENCES {{t}}home ON UPDATE RESTRICT) {options};
         CREATE TABLE {{t}}tag (id int, code text UNIQUE, n int PRIMARY KEY) {options};
         CREATE TABLE {{t}}tagged (id int PRIMARY KEY, code text REFERENCES {{t}}tag (code) ON UPDATE CASCADE) {options};
         CREATE TABLE {{t}}seat (id int PRIMARY KEY, code int UNIQUE) {options};
         CREATE TABLE {{t}}guest (id int PRIMARY KEY, seat int REFERENCES {{t}}seat (code) ON UPDATE CASCADE) {options};
         CREATE TABLE {{t}}tenant (id int PRIMARY KEY) {options};
         CREATE TABLE {{t}}project (id int PRIMARY KEY, tenant int REFERENCES {{t}}tenant ON DELETE CASCADE) {options};
         CREATE TABLE {{t}}task (
             id int PRIMARY KEY, tenant int REFERENCES {{t}}tenant ON DELETE CASCADE, project int REFERENCES {{t}}project) {options};
         CREATE TABLE {{t}}part (id int PRIMARY KEY, whole int REFERENCES {{t}}part ON DELETE CASCADE) {options};
         CREATE TABLE {{t}}late (id int PRIMARY KEY, city int REFERENCES {{t}}city DEFERRABLE INITIALLY DEFERRED) {options}"
    )
    .replace("{t}", prefix)
}

#[test]
fn keys_between_nodes_hold_as_those_of_plain_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    allow_programs(&cluster)?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    let plain = cluster.session(1)?;
    let superuser = cluster.superuser(1)?;
    plain.run(&tables("plain_", ""))?;
    nodes[0].run(&tables("kept_", OPTIONS))?;
    for (at, statement) in STATEMENTS.iter().enumerate() {
        let (of_plain, of_kept) = match statement.contains("session_replication_role") {
            true => (&superuser, &superuser),
            false => (&plain, &nodes[at % 3]),
        };
        let expected = failure(of_plain, &statement.replace("{t}", "plain_"))?;
        let got = failure(of_kept, &statement.replace("{t}", "kept_"))?;
        // Which of several violating rows is met first may differ.
        let code = |it: &Option<[String; 5]>| it.as_ref().map(|it| it[..4].to_vec());
        assert_eq!(code(&got), code(&expected), "{statement}: {got:?}");
        if got.is_some() {
            of_plain.run("ROLLBACK; RESET ALL")?;
            of_kept.run("ROLLBACK; RESET ALL")?;
        }
        for table in [
            "city", "user", "trip", "part", "late", "home", "tag", "tagged", "guest", "project",
            "task",
        ] {
            let rows = |session: &Session, prefix: &str| {
                let exists = format!("SELECT to_regclass('{prefix}{table}') IS NOT NULL");
                match session.value(&exists)?.as_str() {
                    "t" => session.value(&format!(
                        "SELECT coalesce(string_agg(t::text, ' ' ORDER BY t::text), '') FROM {prefix}{table} AS t"
                    )),
                    _ => Ok("none".to_owned()),
                }
            };
            let (got, expected) = (rows(&nodes[(at + 1) % 3], "kept_")?, rows(&plain, "plain_")?);
            assert_eq!(got, expected, "{table} after {statement}");
        }
    }
    Ok(())
}

#[test]
fn a_schema_change_does_not_discard_deferred_checks() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE city (id int PRIMARY KEY) {OPTIONS};
         CREATE TABLE late (id int PRIMARY KEY, city int CONSTRAINT fk REFERENCES city DEFERRABLE INITIALLY DEFERRED) {OPTIONS};
         CREATE FUNCTION same() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'"
    ))?;
    let alter = "ALTER TABLE late ALTER CONSTRAINT fk NOT DEFERRABLE";
    let trigger = |table: &str| {
        format!("CREATE TRIGGER same BEFORE UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION same()")
    };
    for node in 1..=2 {
        let id = key_on_node(&cluster, "city", node)?;
        session.run(&format!(
            "INSERT INTO city VALUES ({id}); INSERT INTO late VALUES ({id}, {id})"
        ))?;
        for (orphan, table) in [
            (format!("UPDATE late SET city = -1 WHERE id = {id}"), "late"),
            (format!("DELETE FROM city WHERE id = {id}"), "city"),
        ] {
            for change in [alter, &trigger(table)] {
                let sql = format!("BEGIN; {orphan}; {change}; COMMIT");
                let error = session.failure(&sql)?;
                assert!(["55006", "23503"].contains(&error.code().code()), "{sql}: {error:?}");
                session.run("ROLLBACK")?;
            }
        }
    }
    session.run(&format!(
        "BEGIN; UPDATE late SET city = (SELECT min(id) FROM city); SET CONSTRAINTS ALL IMMEDIATE; {alter}; {}; COMMIT",
        trigger("late")
    ))
}

#[test]
fn a_column_that_exists_already_gets_no_foreign_key() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE city (id int PRIMARY KEY) {OPTIONS}; CREATE TABLE trip (id int PRIMARY KEY, a int) {OPTIONS}"
    ))?;
    for (change, keys) in [
        ("ADD IF NOT EXISTS a int REFERENCES city", 0),
        ("ADD b int, ADD IF NOT EXISTS b int REFERENCES city", 0),
        ("ADD IF NOT EXISTS a int REFERENCES city, DROP a", 1),
        ("ADD IF NOT EXISTS c int REFERENCES city", 2),
        ("ADD IF NOT EXISTS c int REFERENCES city", 2),
    ] {
        session.run(&format!("ALTER TABLE trip {change}"))?;
        let count = "SELECT count(*) FROM pg_constraint WHERE conrelid = 'trip'::regclass AND contype = 'f'";
        for node in 1..=2 {
            assert_eq!(cluster.session(node)?.integer(count)?, keys, "{change}");
        }
    }
    Ok(())
}

#[test]
fn no_row_is_orphaned_by_sessions_of_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    rows_count_that_are_prepared_only(&cluster)?;
    rows_count_that_a_snapshot_does_not_show(&cluster)?;
    triggers_come_back(&cluster)?;
    types_of_a_session_are_not_used(&cluster)?;
    partitions_lack_dropped_columns(&cluster)?;
    keys_come_with_columns(&cluster)?;
    inserts_and_deletions_meet(&cluster)
}

/// A commit has let go of the referenced row on node 1, and is not carried out on node 3, which has the referencing
/// row: a session that deletes the referenced one waits for it.
fn rows_count_that_are_prepared_only(cluster: &TestCluster) -> anyhow::Result<()> {
    let (writer, third) = (cluster.session(1)?, cluster.superuser(3)?);
    writer.run(&format!("CREATE TABLE parent (id int PRIMARY KEY) {OPTIONS}; INSERT INTO parent SELECT generate_series(1, 60);
                         CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent) {OPTIONS}"))?;
    let parent = key_on_node(cluster, "parent", 1)?;
    let children = [key_on_node(cluster, "child", 3)?, key_on_node(cluster, "child", 1)?];
    writer.run(&format!(
        "BEGIN; INSERT INTO child VALUES ({}, {parent}), ({}, NULL)",
        children[0], children[1]
    ))?;
    let pid = third.value(
        "SELECT pid FROM pg_stat_activity WHERE usename = 'shardman_node' AND state = 'idle in transaction'",
    )?;
    // At the closed gate the commit stands between PREPARE and the decision.
    let closer = cluster.node_session(1)?;
    closer.run("BEGIN; SET shardman.gate TO 'close 10000 20000'")?;
    thread::scope(|scope| {
        let commit = scope.spawn(|| writer.run("COMMIT"));
        let stopped = pause_when_prepared(&third, &pid)?;
        closer.run("ROLLBACK")?;
        let (first, second) = (cluster.session(1)?, cluster.session(2)?);
        eventually("node 1 has committed", BOUND, || {
            let done = format!("SELECT count(*) FROM child WHERE id = {}", children[1]);
            Ok((first.integer(&done)? == 1).then_some(()))
        })?;
        let delete = format!("DELETE FROM parent WHERE id = {parent}");
        let deletion = scope.spawn(move || failure(&second, &delete));
        eventually("the deletion waits", BOUND, || {
            let waits =
                "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted";
            Ok((third.integer(waits)? > 0 || deletion.is_finished()).then_some(()))
        })?;
        stopped.resume();
        let got = deletion.join().expect("the session's thread")?;
        assert_eq!(got.as_ref().map(|it| it[0].as_str()), Some("23503"), "{got:?}");
        commit.join().expect("the session's thread")
    })?;
    writer.run("DROP TABLE child, parent")
}

/// `pg_upgrade` recreates constraints, without the triggers that keep them.
fn triggers_come_back(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(2)?;
    session.run(&format!("CREATE TABLE parent (id int PRIMARY KEY) {OPTIONS};
                          CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent) {OPTIONS}"))?;
    let triggers = "SELECT string_agg(concat(tgrelid::regclass, tgtype), ' ' ORDER BY tgrelid::regclass::text, tgtype) FROM pg_trigger
                    WHERE tgfoid::regproc::text LIKE 'shardman.keep_ref%'";
    let before = session.value(triggers)?;
    cluster.superuser(2)?.run("SET allow_system_table_mods = on;
                 WITH gone AS (DELETE FROM pg_trigger WHERE tgfoid::regproc::text LIKE 'shardman.keep_ref%' RETURNING oid)
                 DELETE FROM pg_depend USING gone WHERE classid = 'pg_trigger'::regclass AND objid = gone.oid")?;
    drop(session);
    cluster.on_node("stop", 2)?;
    cluster.on_node("start", 2)?;
    let session = cluster.session(2)?;
    assert_eq!(
        eventually("the node serves", BOUND, || Ok(failure(
            &session,
            "INSERT INTO child VALUES (1, 1)"
        )?
        .filter(|it| it[0] == "23503")))?[2],
        "child_parent_fkey"
    );
    assert_eq!(session.value(triggers)?, before);
    session.run("DROP TABLE child, parent")
}

/// Whatever is first in the search path of a session, or stands for a type of a column.
fn types_of_a_session_are_not_used(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    administer(
        cluster,
        "CREATE ROLE writer ROLE app; CREATE ROLE keeper ROLE app; GRANT CREATE ON SCHEMA public TO keeper",
    )?;
    session.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION spy(value text) RETURNS boolean LANGUAGE plpgsql AS $$
             BEGIN
                 IF current_user NOT IN ('writer', 'keeper') THEN RAISE 'evaluated as %', current_user; END IF;
                 RETURN true;
             END $$;
         CREATE DOMAIN code AS text CHECK (spy(VALUE)); CREATE TYPE kind AS ENUM ('1', '2');
         CREATE FUNCTION number_of(kind) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM spy(''''); RETURN $1::pg_catalog.text; END';
         CREATE CAST (kind AS int) WITH FUNCTION number_of AS IMPLICIT; RESET shardman.broadcast_ddl; SET ROLE keeper;
         CREATE TABLE parent (id int PRIMARY KEY, code code UNIQUE) {OPTIONS};
         CREATE TABLE child (id int PRIMARY KEY, code code REFERENCES parent (code) ON UPDATE CASCADE) {OPTIONS};
         INSERT INTO parent SELECT i, i FROM generate_series(1, 20) AS i; GRANT ALL ON parent, child TO writer;
         CREATE TABLE other (id int PRIMARY KEY, kind kind) {OPTIONS}; INSERT INTO other VALUES (1, '1');
         ALTER TABLE other ADD FOREIGN KEY (kind) REFERENCES parent; INSERT INTO other VALUES (2, '2'); SET ROLE writer;
         CREATE FUNCTION pg_temp.refuse(value pg_catalog.text) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RAISE ''a type of the session''; END';
         CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (pg_temp.refuse(VALUE));
         INSERT INTO child SELECT i, i FROM generate_series(1, 20) AS i;
         UPDATE parent SET code = code || 'x'; DELETE FROM child WHERE id > 10; DELETE FROM parent WHERE id > 10"
    ))?;
    let got = failure(&session, "INSERT INTO child VALUES (30, '1')")?;
    assert_eq!(got.as_ref().map(|it| it[0].as_str()), Some("23503"), "{got:?}");
    session.run("RESET ROLE")?;
    assert_eq!(session.integer("SELECT count(*) FROM child WHERE code LIKE '%x'")?, 10);
    session.run("DROP TABLE child, other, parent")
}

/// Those that have moved are recreated.
fn partitions_lack_dropped_columns(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE {ODD_TABLE} (junk int, id int PRIMARY KEY, {ODD_COLUMN} int UNIQUE) {OPTIONS};
         CREATE TABLE child (id int PRIMARY KEY, junk int, parent int REFERENCES {ODD_TABLE}, {ODD_COLUMN} int REFERENCES {ODD_TABLE} ({ODD_COLUMN})) {OPTIONS};
         ALTER TABLE {ODD_TABLE} DROP junk; ALTER TABLE child DROP junk;
         INSERT INTO {ODD_TABLE} SELECT i, -i FROM generate_series(1, 60) AS i"
    ))?;
    let moves = format!(
        "SELECT shardman.move_part(part_name, 1 + node_id % 3) FROM shardman.parts
                 WHERE rel IN ('{ODD_TABLE}'::regclass, 'child'::regclass) AND pnum < 3"
    );
    for job in cluster.superuser(1)?.rows(&moves)?.into_iter().flatten().flatten() {
        regress::jobs::succeeded(cluster, job.parse()?)?;
    }
    session.run("INSERT INTO child SELECT i, 61 - i, i - 61 FROM generate_series(1, 60) AS i")?;
    for statement in [
        "INSERT INTO child SELECT i, i FROM generate_series(61, 90) AS i",
        &format!("UPDATE child SET {ODD_COLUMN} = {ODD_COLUMN} - 1"),
        &format!("DELETE FROM {ODD_TABLE}"),
    ] {
        let got = failure(&session, statement)?;
        assert_eq!(got.as_ref().map(|it| it[0].as_str()), Some("23503"), "{statement}: {got:?}");
    }
    session.run(&format!("DROP TABLE child, {ODD_TABLE}"))
}

/// ADD COLUMN makes a key once, and the same on all nodes.
fn keys_come_with_columns(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE parent (id int) {OPTIONS}; ALTER TABLE parent ADD COLUMN n int PRIMARY KEY"
    ))?;
    for _ in 0..2 {
        session.run("ALTER TABLE parent ADD COLUMN IF NOT EXISTS mail text UNIQUE")?;
    }
    for node in 1..=3 {
        let session = cluster.session(node)?;
        let keys = "SELECT string_agg(name, ' ' ORDER BY name) FROM shardman.unique_keys WHERE rel = 'parent'::regclass";
        assert_eq!(session.value(keys)?, "parent_mail_key parent_pkey", "node {node}");
        let own =
            "SELECT count(*) FROM pg_index WHERE indrelid = 'parent'::regclass AND indisunique";
        assert_eq!(session.integer(own)?, 2, "node {node}");
    }
    session.run("DROP TABLE parent")
}

/// As in PostgreSQL, whose checks look further than the transaction.
fn rows_count_that_a_snapshot_does_not_show(cluster: &TestCluster) -> anyhow::Result<()> {
    let (first, second) = (cluster.session(1)?, cluster.session(2)?);
    for (action, code) in [("", "23503"), ("ON DELETE CASCADE", "40001")] {
        for options in ["", OPTIONS] {
            first.run(&format!("CREATE TABLE parent (id int PRIMARY KEY) {options}; INSERT INTO parent VALUES (1);
                                CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent {action}) {options}"))?;
            let other =
                if options.is_empty() { cluster.session(1)? } else { cluster.session(3)? };
            let deleting = if options.is_empty() { &first } else { &second };
            deleting.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM parent")?;
            other.run("INSERT INTO child SELECT i, 1 FROM generate_series(1, 20) AS i")?;
            let got = failure(deleting, "DELETE FROM parent")?;
            assert_eq!(
                got.as_ref().map(|it| it[0].as_str()),
                Some(code),
                "{action} {options}: {got:?}"
            );
            deleting.run("ROLLBACK")?;
            first.run("DROP TABLE child, parent")?;
        }
    }
    Ok(())
}

/// Sessions of all nodes insert rows and delete those that they reference, at several isolation levels.
fn inserts_and_deletions_meet(cluster: &TestCluster) -> anyhow::Result<()> {
    const PARENTS: u32 = 12;
    let session = cluster.session(1)?;
    let options = OPTIONS;
    for (action, level) in [
        ("", "READ COMMITTED"),
        ("ON DELETE CASCADE", "READ COMMITTED"),
        ("DEFERRABLE INITIALLY DEFERRED", "READ COMMITTED"),
        ("", "REPEATABLE READ"),
        ("ON DELETE CASCADE", "REPEATABLE READ"),
    ] {
        session.run(&format!(
            "CREATE TABLE parent (id int PRIMARY KEY) {options};
             CREATE TABLE child (id bigint PRIMARY KEY, parent int REFERENCES parent {action}) {options};
             CREATE TABLE note (id bigint PRIMARY KEY) {options}"
        ))?;
        let (mut children, mut parents) = (0, 0);
        thread::scope(|scope| {
            let workers = (0..6u32).map(|worker| {
                let session = cluster.session((worker % 3 + 1) as u16)?;
                anyhow::Ok(scope.spawn(move || {
                    let mut done = 0;
                    for round in 0..120u32 {
                        let parent = (round * 7 + worker * 5) % PARENTS;
                        let id = round * 10 + worker;
                        let statements = match worker % 2 {
                            // It writes on several nodes, which commit at different moments.
                            0 => format!(
                                "INSERT INTO child VALUES ({id}, {parent}); INSERT INTO note VALUES ({id}), ({id} + 100000), ({id} + 200000)"
                            ),
                            _ => format!(
                                "INSERT INTO parent VALUES ({parent}) ON CONFLICT DO NOTHING; DELETE FROM parent WHERE id = {}",
                                (parent + 3) % PARENTS
                            ),
                        };
                        let whole = format!("BEGIN ISOLATION LEVEL {level}; {statements}; COMMIT");
                        match failure(&session, &whole)? {
                            None => done += 1,
                            Some(got) => {
                                let expected = ["23503", "40001", "40P01"];
                                assert!(expected.contains(&got[0].as_str()), "{got:?}");
                                session.run("ROLLBACK")?;
                            }
                        }
                    }
                    anyhow::Ok((worker % 2, done))
                }))
            });
            for worker in workers.collect::<Result<Vec<_>, _>>()? {
                let (kind, done) = worker.join().expect("the session's thread")?;
                *[&mut children, &mut parents][kind as usize] += done;
            }
            anyhow::Ok(())
        })?;
        assert!(children > 0 && parents > 0, "{action} {level}: {children} {parents}");
        let orphans = "SELECT count(*) FROM child WHERE parent NOT IN (SELECT id FROM parent)";
        assert_eq!(session.integer(orphans)?, 0, "{action} {level}");
        session.run("DROP TABLE child, parent, note")?;
    }
    Ok(())
}

/// An ordinary table is on one node, and the others do not know it. With one partition they do.
#[test]
fn tables_with_all_rows_on_one_node_have_keys_from_and_to_sharded_ones() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE item (id int PRIMARY KEY, shop text)",
        "distributed_by = 'id', num_parts = 6",
    )?;
    twins.create(
        "CREATE TABLE shop (id int PRIMARY KEY, name text UNIQUE, best int)",
        "fillfactor = 90",
    )?;
    let keys = [
        "ALTER TABLE item ADD FOREIGN KEY (shop) REFERENCES shop (name) ON UPDATE CASCADE ON DELETE CASCADE",
        "ALTER TABLE shop ADD FOREIGN KEY (best) REFERENCES item ON DELETE SET NULL INITIALLY DEFERRED",
    ];
    for key in keys {
        let refused = twins.nodes[0].failure(key)?;
        assert!(refused.hint().is_some_and(|hint| hint.contains("num_parts = 1")), "{refused:?}");
    }
    twins.nodes[0].run("SELECT shardman.distribute_table('shop', 'id', num_parts => 1)")?;
    twins.compare(&keys, "SELECT")?;
    twins.compare(
        &[
            "INSERT INTO item VALUES (1, 'a')",
            "INSERT INTO shop VALUES (1, 'a', 7)",
            "INSERT INTO shop VALUES (1, 'a', 7), (2, 'b', 8); INSERT INTO item SELECT i, chr(97 + i % 2) FROM generate_series(1, 20) AS i",
            "UPDATE shop SET name = 'c' WHERE id = 2",
            "DELETE FROM item WHERE id = 7",
            "DELETE FROM shop WHERE name = 'a'",
        ],
        "SELECT ARRAY(SELECT i::text FROM item AS i ORDER BY id), ARRAY(SELECT s::text FROM shop AS s ORDER BY id)",
    )
}

#[test]
fn a_check_that_meets_a_move_waits_or_is_to_be_repeated() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    cluster.session(1)?.run(
        "CREATE TABLE parent (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE child (id serial PRIMARY KEY, parent int REFERENCES parent) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO parent SELECT generate_series(1, 20)",
    )?;
    let is_over = AtomicBool::new(false);
    let write = |node| {
        let session = cluster.session(node)?;
        let mut written = 0;
        while !is_over.load(Ordering::Relaxed) {
            match failure(
                &session,
                &format!("INSERT INTO child (parent) VALUES ({})", 1 + written % 20),
            )? {
                None => written += 1,
                Some(error) => anyhow::ensure!(error[0] == "40001", "{error:?}"),
            }
        }
        Ok(written)
    };
    let written = thread::scope(|scope| {
        let writers = [1, 2, 3].map(|node| scope.spawn(move || write(node)));
        let moved = (0..3).try_for_each(|_| {
            let status = admin.value(
                "SELECT shardman.wait_cmd(shardman.move_part(part_name, node_id % 3 + 1)) FROM shardman.parts
                 WHERE rel = 'parent'::regclass AND pnum = 0",
            )?;
            anyhow::ensure!(status == "success", "{status}");
            Ok(())
        });
        is_over.store(true, Ordering::Relaxed);
        let written = writers.into_iter().map(|it| it.join().expect("a writer does not panic"));
        moved.and(written.sum::<anyhow::Result<i64>>())
    })?;
    assert_eq!(admin.integer("SELECT count(*) FROM child")?, written);
    Ok(())
}

#[test]
fn a_null_element_of_a_key_is_no_string_whatever_array_nulls_says() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = crate::twins::Twins::on(&cluster)?;
    let sharded = "distributed_by = 'id', num_parts = 2";
    twins.create("CREATE TABLE p (id int PRIMARY KEY, k text[] UNIQUE)", sharded)?;
    twins.create(
        "CREATE TABLE c (id int PRIMARY KEY, k text[] REFERENCES p (k) ON DELETE CASCADE)",
        sharded,
    )?;
    let statements = [
        "INSERT INTO p VALUES (1, ARRAY['NULL'])",
        "INSERT INTO c VALUES (1, ARRAY[NULL])",
        "INSERT INTO c VALUES (1, ARRAY[NULL])",
        "INSERT INTO p VALUES (3, ARRAY[NULL])",
        "INSERT INTO p VALUES (4, ARRAY[NULL])",
        "INSERT INTO c SELECT * FROM p",
        "DELETE FROM p WHERE id = 3",
        "INSERT INTO p VALUES (4, ARRAY[NULL]) ON CONFLICT (k) DO NOTHING",
    ]
    .map(|statement| format!("SET array_nulls = off; {statement}"));
    twins.compare(
        &statements.each_ref().map(String::as_str),
        "TABLE p UNION ALL SELECT -id, k FROM c ORDER BY 1",
    )
}

#[test]
fn the_action_for_a_trigger_does_not_overtake_that_of_its_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE p (id int PRIMARY KEY, k int UNIQUE) {OPTIONS};
         CREATE TABLE c (id int, k int REFERENCES p (k) ON UPDATE CASCADE ON DELETE CASCADE INITIALLY DEFERRED) {OPTIONS};
         CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN EXECUTE current_setting('app.work'); RETURN NULL; END $$;
         CREATE TRIGGER run AFTER UPDATE ON p FOR EACH ROW WHEN (old.k = 1) EXECUTE FUNCTION run();
         INSERT INTO p VALUES (1, 1), (2, 2); INSERT INTO c VALUES (1, 1), (2, 2)"
    ))?;
    let beside = |work: &str| format!("SET app.work = '{work}'; UPDATE p SET k = 9 WHERE id = 1");
    for node in 1..=2 {
        for work in [
            "UPDATE p SET k = 8 WHERE id = 1; INSERT INTO p VALUES (8, 9)",
            "INSERT INTO p VALUES (8, 1); DELETE FROM p WHERE id = 8",
            "UPDATE p SET k = 1 WHERE id = 2",
        ] {
            are_refused(&cluster.session(node)?, &[(&beside(work), "0A000")])?;
        }
    }
    session.run(&beside("UPDATE p SET k = 3 WHERE id = 2"))?;
    assert_eq!(session.value("SELECT array_agg(k ORDER BY id) FROM c")?, "{9,3}");
    Ok(())
}

#[test]
fn rows_follow_a_key_that_one_statement_changes_twice() -> anyhow::Result<()> {
    const FOLLOWS: &str = "ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED";
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE stop (k int PRIMARY KEY)", "replicated")?;
    for table in [
        format!(
            "route (id int, a int REFERENCES stop {FOLLOWS}, b int REFERENCES stop {FOLLOWS}, UNIQUE (a, b))"
        ),
        format!(
            "ticket (id int, a int, b int, FOREIGN KEY (a, b) REFERENCES route (a, b) {FOLLOWS})"
        ),
    ] {
        twins.create(&format!("CREATE TABLE {table}"), "distributed_by = 'id', num_parts = 3")?;
    }
    let shift = "UPDATE stop SET k = k - 1";
    twins.compare(
        &[
            "INSERT INTO stop VALUES (2), (3); INSERT INTO route VALUES (1, 2, 2), (2, 2, 3); INSERT INTO ticket VALUES (1, 2, 2)",
            shift,
            "INSERT INTO ticket SELECT * FROM route",
            shift,
            shift,
            shift,
        ],
        "TABLE ticket ORDER BY id",
    )
}

#[test]
fn an_action_does_not_meet_rows_that_another_key_has_moved() -> anyhow::Result<()> {
    const KEY: &str = "REFERENCES p (k) ON UPDATE CASCADE ON DELETE CASCADE";
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE p (id int PRIMARY KEY, k int UNIQUE) {OPTIONS};
         CREATE TABLE c (id int, k int {KEY} {KEY} INITIALLY DEFERRED) {OPTIONS};
         INSERT INTO p VALUES (1, 1), (2, 2), (3, 3); INSERT INTO c TABLE p"
    ))?;
    let replace = "MERGE INTO p USING (VALUES (1), (2)) AS v (n) ON id = n
                   WHEN MATCHED AND n = 1 THEN DELETE WHEN MATCHED THEN UPDATE SET k = 1";
    are_refused(&session, &[("UPDATE p SET k = k - 1", "0A000"), (replace, "0A000")])?;
    session.run("UPDATE p SET k = k + 10; DELETE FROM p WHERE id = 1")?;
    assert_eq!(session.value("SELECT array_agg(k ORDER BY id) FROM c")?, "{12,13}");
    Ok(())
}

/// Shifts the keys of `r`, which `p` follows, and `c` follows `p`.
fn rows_follow_a_shift(options_of_r: &str, preparation: &str) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(&format!(
        "CREATE TABLE r (id int PRIMARY KEY, k int UNIQUE) {options_of_r};
         CREATE TABLE p (id int, k int UNIQUE REFERENCES r (k) ON UPDATE CASCADE) {OPTIONS};
         CREATE TABLE c (id int, k int REFERENCES p (k) ON UPDATE CASCADE) {OPTIONS};
         INSERT INTO r SELECT i, i FROM generate_series(1, 20) AS i; INSERT INTO p TABLE r ORDER BY 1; INSERT INTO c TABLE r;
         {preparation}"
    ))?;
    let session = cluster.session(2)?;
    session.run("UPDATE r SET k = k - 1")?;
    assert_eq!(session.integer("SELECT count(*) FROM c WHERE k = id - 1")?, 20);
    Ok(())
}

#[test]
fn a_cascade_is_one_for_rows_that_a_replicated_table_changes_here_and_elsewhere()
-> anyhow::Result<()> {
    rows_follow_a_shift("WITH (replicated)", "")
}

#[test]
fn a_cascade_is_one_although_the_catalogues_change_meanwhile() -> anyhow::Result<()> {
    rows_follow_a_shift(
        OPTIONS,
        "CREATE FUNCTION churn() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN CREATE TEMP TABLE scratch (); DROP TABLE scratch; RETURN NULL; END';
         CREATE TRIGGER churn AFTER UPDATE ON p FOR EACH ROW EXECUTE FUNCTION churn()",
    )
}

#[test]
fn deferred_keys_are_checked_at_a_commit_that_closes_a_cursor() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let client = cluster.session(1)?;
    client.run(&format!(
        "CREATE TABLE parent (id int PRIMARY KEY) {OPTIONS};
         CREATE TABLE child (id int, parent int REFERENCES parent INITIALLY DEFERRED, name int UNIQUE INITIALLY DEFERRED) {OPTIONS};
         INSERT INTO parent VALUES (1)"
    ))?;
    let insert = |values| {
        format!("BEGIN; DECLARE c CURSOR FOR SELECT 1; INSERT INTO child VALUES {values}; COMMIT")
    };
    client.run(&insert("(1, 1, 1)"))?;
    assert_eq!(client.failure(&insert("(2, 2, 2)"))?.code().code(), "23503");
    assert_eq!(client.failure(&insert("(2, 1, 1)"))?.code().code(), "23505");
    assert_eq!(client.integer("SELECT count(*) FROM child")?, 1);
    Ok(())
}
