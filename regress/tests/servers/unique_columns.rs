//! Unique keys without the distribution columns hold as those of a plain table do.

use std::thread;
use std::time::Duration;

use regress::{Session, TestCluster, db_error, eventually};

use crate::privileges::{administer, allow_programs};
use crate::twins::{ODD_COLUMN, ODD_TABLE, are_refused};

const BOUND: Duration = Duration::from_secs(30);

/// SQLSTATE, constraint and detail; nothing if it succeeds.
fn failure(session: &Session, sql: &str) -> anyhow::Result<Option<[String; 4]>> {
    let Err(error) = session.run(sql) else { return Ok(None) };
    let Some(db) = db_error(&error) else { return Err(error) };
    let own = |text: Option<&str>| text.unwrap_or_default().replace("plain", "kept");
    Ok(Some([
        db.code().code().to_owned(),
        own(Some(db.message())),
        own(db.constraint()),
        own(db.detail()),
    ]))
}

/// `{t}` is the table. Each runs through another node; rows stay from one to the next.
const STATEMENTS: &[&str] = &[
    "INSERT INTO {t} VALUES (1, 'a', 1, 1), (2, 'b', 1, 2), (3, NULL, 1, NULL), (4, NULL, 1, NULL)",
    "INSERT INTO {t} VALUES (5, 'a')",
    "INSERT INTO {t} VALUES (5, 'x', 1, 2)",
    "INSERT INTO {t} VALUES (5, 'x'), (6, 'x')",
    "UPDATE {t} SET email = 'b' WHERE id = 1",
    "UPDATE {t} SET email = 'a' WHERE id = 1",
    "UPDATE {t} SET email = upper(email), a = 2",
    "UPDATE {t} SET id = id + 10",
    "INSERT INTO {t} VALUES (1, 'B')",
    "BEGIN; DELETE FROM {t} WHERE email = 'B'; INSERT INTO {t} VALUES (20, 'B'); COMMIT",
    "BEGIN; DELETE FROM {t} WHERE email = 'B'; ROLLBACK",
    "INSERT INTO {t} VALUES (21, 'B')",
    "BEGIN; INSERT INTO {t} VALUES (30, 'c'); SAVEPOINT s; DELETE FROM {t} WHERE id = 30; ROLLBACK TO s;
     INSERT INTO {t} VALUES (31, 'c'); COMMIT",
    "ROLLBACK",
    "DO $$ BEGIN
         INSERT INTO {t} VALUES (40, 'd');
         BEGIN INSERT INTO {t} VALUES (41, 'e'), (42, 'd'); EXCEPTION WHEN unique_violation THEN NULL; END;
         INSERT INTO {t} VALUES (43, 'e');
     END $$",
    "WITH gone AS (DELETE FROM {t} WHERE email = 'e' RETURNING *) INSERT INTO {t} SELECT 44, 'f' FROM gone",
    "INSERT INTO {t} SELECT i, 'm' || i FROM generate_series(100, 1000) AS i",
    "INSERT INTO {t} SELECT i, CASE i WHEN 1300 THEN 'm200' ELSE 'm' || i END FROM generate_series(1001, 1501) AS i",
    "UPDATE {t} SET email = 'n' || id WHERE id >= 100",
    "DELETE FROM {t} WHERE id > 300",
    "INSERT INTO {t} SELECT i, 'n' || i FROM generate_series(301, 900) AS i",
    "COPY {t} (id, email) FROM PROGRAM 'printf \"2001,o\\n2002,n200\\n\"' (FORMAT csv)",
    "COPY {t} (id, email) FROM PROGRAM 'printf \"2001,o\\n2002,p\\n\"' (FORMAT csv)",
    "INSERT INTO {t} VALUES (2003, 'p')",
    "SET LOCAL session_replication_role = replica; INSERT INTO {t} VALUES (2003, 'o')",
    "ALTER TABLE {t} DISABLE TRIGGER ALL; INSERT INTO {t} VALUES (2003, 'o')",
    "ALTER TABLE {t} RENAME email TO mail; INSERT INTO {t} VALUES (2003, 'o')",
    "ALTER TABLE {t} RENAME CONSTRAINT {t}_email_key TO {t}_mail; INSERT INTO {t} VALUES (2003, 'o')",
    "ALTER TABLE {t} ALTER mail TYPE varchar(30); INSERT INTO {t} VALUES (2003, 'o')",
    "CREATE UNIQUE INDEX {t}_a ON {t} (a)",
    "ALTER TABLE {t} DROP CONSTRAINT {t}_a_b_key; INSERT INTO {t} VALUES (2004, 'q', 7, 7), (2005, 'r', 7, 7)",
    "CREATE UNIQUE INDEX {t}_mail ON {t} (b)",
    "ALTER TABLE {t} ADD PRIMARY KEY (b)",
    "TRUNCATE {t}",
    "INSERT INTO {t} VALUES (1, 'o', 1, 1)",
    "CREATE UNIQUE INDEX {t}_a ON {t} (a); INSERT INTO {t} VALUES (2, 's', 1, 2)",
    "DROP INDEX {t}_a; INSERT INTO {t} VALUES (2, 's', 1, 2)",
    "ALTER TABLE {t} DROP mail; INSERT INTO {t} VALUES (3, 1, 2)",
    "ALTER TABLE {t} ADD c int UNIQUE, ADD d int DEFAULT 5; UPDATE {t} SET c = id",
    "UPDATE {t} SET c = 1",
    "ALTER TABLE {t} ADD e int DEFAULT 5 UNIQUE",
];

/// Keys with conditions and expressions, and statements that do several things.
const COMPUTED: &[&str] = &[
    "INSERT INTO {t} SELECT i, 'M' || i, i % 2, i FROM generate_series(1, 9000) AS i",
    "INSERT INTO {t} VALUES (0, 'm8500')",
    "CREATE UNIQUE INDEX {t}_lower ON {t} (lower(email))",
    "DELETE FROM {t} WHERE id = 0 OR id > 20; CREATE UNIQUE INDEX {t}_lower ON {t} (lower(email))",
    "INSERT INTO {t} VALUES (21, 'm1')",
    "UPDATE {t} SET email = 'm3' WHERE id = 2",
    "UPDATE {t} SET email = 'm2' WHERE id = 2",
    "CREATE UNIQUE INDEX {t}_odd ON {t} (b) INCLUDE (email) WHERE a = 1",
    "ALTER TABLE {t} DROP CONSTRAINT {t}_a_b_key, DROP CONSTRAINT {t}_email_key, ADD c int, ADD UNIQUE (c)",
    "INSERT INTO {t} VALUES (22, NULL, 0, 1), (23, NULL, 0, 1)",
    "UPDATE {t} SET a = 1 WHERE id = 22",
    "UPDATE {t} SET a = 0 WHERE id = 1; UPDATE {t} SET a = 1 WHERE id = 22",
    "UPDATE {t} SET c = id WHERE b = 1",
    "UPDATE {t} SET c = 1 WHERE id = 5",
    "INSERT INTO {t} VALUES (24, 'm4') ON CONFLICT (lower(email)) DO UPDATE SET email = excluded.email",
    "INSERT INTO {t} VALUES (25, 'x', 1, 3), (26, 'y', 0, 3) ON CONFLICT (b) WHERE a = 1 DO UPDATE SET c = -1",
    "ALTER INDEX {t}_lower RENAME TO {t}_other; ALTER TABLE {t} ALTER b TYPE bigint",
    "INSERT INTO {t} VALUES (27, 'm5')",
    "INSERT INTO {t} VALUES (27, NULL, 1, 5)",
    "DROP INDEX CONCURRENTLY {t}_other",
    "ALTER TABLE {t} DROP a; INSERT INTO {t} VALUES (27, 'm5', 5)",
];

const CONFLICTS: &[&str] = &[
    "INSERT INTO {t} SELECT i, 'm' || i % 10, 0, i FROM generate_series(1, 30) AS i ON CONFLICT (email) DO NOTHING",
    "INSERT INTO {t} VALUES (40, 'm1') ON CONFLICT DO NOTHING",
    "INSERT INTO {t} VALUES (1, 'new') ON CONFLICT (email) DO NOTHING",
    "INSERT INTO {t} VALUES (40, 'new', 0, 3) ON CONFLICT (email) DO NOTHING",
    // Rows that another key keeps out are in no other row's way.
    "INSERT INTO {t} VALUES (1, 'n', 1, 1), (41, 'n', 0, 2), (42, 'n', 1, 1), (43, 'n', 2, 2), (2, 'o', 3, 3)
     ON CONFLICT DO NOTHING",
    "INSERT INTO {t} VALUES (44, 'o', 3, 3)",
    "INSERT INTO {t} SELECT i + 100, 'm' || i, 5, i FROM generate_series(5, 15) AS i
     ON CONFLICT ON CONSTRAINT {t}_email_key DO UPDATE SET a = {t}.a + excluded.a WHERE excluded.b <> 6",
    "INSERT INTO {t} VALUES (50, 'p'), (51, 'p') ON CONFLICT (email) DO UPDATE SET a = 9",
    "INSERT INTO {t} VALUES (50, 'm1'), (51, 'm1') ON CONFLICT (email) DO UPDATE SET a = 9",
    "INSERT INTO {t} VALUES (52, 'q', 0, 1) ON CONFLICT (b, a) DO UPDATE SET email = excluded.email",
    "INSERT INTO {t} VALUES (53, 'm1'), (54, NULL), (55, NULL) ON CONFLICT (email) DO UPDATE SET a = 9",
    "WITH s AS MATERIALIZED (SELECT 60 AS id), done AS (
         INSERT INTO {t} VALUES ((SELECT id FROM s), 'q') ON CONFLICT (email) DO UPDATE SET a = (SELECT id FROM s) RETURNING *)
     INSERT INTO {t} SELECT s.id, 'r', done.a, -done.id FROM s, done ON CONFLICT DO NOTHING",
    "PREPARE {t}(int, text) AS INSERT INTO {t} VALUES ($1, $2) ON CONFLICT (email) DO UPDATE SET b = $1;
     SET LOCAL plan_cache_mode = force_generic_plan; EXECUTE {t}(70, 's'); EXECUTE {t}(71, 's')",
    "DO $$ BEGIN
         BEGIN INSERT INTO {t} VALUES (80, 't'), (1, 'u') ON CONFLICT (email) DO NOTHING;
         EXCEPTION WHEN unique_violation THEN INSERT INTO {t} VALUES (80, 't'); END;
     END $$",
    "INSERT INTO {t} VALUES (81, 't')",
    "INSERT INTO {t} VALUES (81, 'v') ON CONFLICT (a) DO NOTHING",
];

/// The row that is proposed is checked, although it is left out or meets its rival in another partition.
const PROPOSED: &[&str] = &[
    "ALTER TABLE {t} ADD g int GENERATED ALWAYS AS (b * 10) STORED, ADD CONSTRAINT small CHECK (id < 1000 AND g < 100);
     INSERT INTO {t} VALUES (3, 'm', 0, 0)",
    "INSERT INTO {t} VALUES (5000, 'm', 1) ON CONFLICT (email) DO UPDATE SET a = excluded.a",
    "INSERT INTO {t} VALUES (NULL, 'm', 2) ON CONFLICT (email) DO UPDATE SET a = excluded.a",
    "INSERT INTO {t} VALUES (4, 'n', 1, 1), (5, 'm', 0, 10) ON CONFLICT (email) DO NOTHING",
    "INSERT INTO {t} VALUES (5, 'm', 0, 9) ON CONFLICT (email) DO UPDATE SET a = excluded.g",
    "ALTER TABLE {t} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
     CREATE POLICY reads ON {t} FOR SELECT USING (true); CREATE POLICY changes ON {t} FOR UPDATE USING (true);
     CREATE POLICY adds ON {t} FOR INSERT WITH CHECK (id IN (SELECT generate_series(1, 99)) AND {t} IS DISTINCT FROM NULL)",
    "INSERT INTO {t} VALUES (500, 'm', 3) ON CONFLICT (email) DO UPDATE SET a = excluded.a",
    "WITH s AS MATERIALIZED (SELECT 500 AS id) INSERT INTO {t} SELECT id, 'm' FROM s ON CONFLICT DO NOTHING",
    "INSERT INTO {t} VALUES (50, 'm', 4), (51, 'o', 5) ON CONFLICT (email) DO UPDATE SET a = excluded.a",
];

const DEFERRED: &[&str] = &[
    "ALTER TABLE {t} DROP CONSTRAINT {t}_email_key, DROP CONSTRAINT {t}_a_b_key,
         ADD CONSTRAINT {t}_a UNIQUE (a) DEFERRABLE, ADD UNIQUE (email) DEFERRABLE INITIALLY DEFERRED",
    "INSERT INTO {t} SELECT i, 'm' || i, i FROM generate_series(1, 20) AS i",
    "UPDATE {t} SET a = a + 1",
    "BEGIN; UPDATE {t} SET a = 3 WHERE id = 1; UPDATE {t} SET a = 2 WHERE id = 2; COMMIT",
    "BEGIN; SET CONSTRAINTS {t}_a DEFERRED; UPDATE {t} SET a = 3 WHERE id = 1; UPDATE {t} SET a = 2 WHERE id = 2; COMMIT",
    "BEGIN; UPDATE {t} SET email = 'x' WHERE id < 9; UPDATE {t} SET email = 'n' || id WHERE email = 'x'; COMMIT",
    "BEGIN; INSERT INTO {t} VALUES (21, 'n1'); COMMIT",
    "BEGIN; INSERT INTO {t} VALUES (21, 'n1'); SET CONSTRAINTS ALL IMMEDIATE; DELETE FROM {t} WHERE id = 21; COMMIT",
    "BEGIN; SAVEPOINT s; SET CONSTRAINTS ALL DEFERRED; INSERT INTO {t} VALUES (22, 'o'); ROLLBACK TO s;
     UPDATE {t} SET a = 5 WHERE id = 1; UPDATE {t} SET a = 3 WHERE id = 1; COMMIT",
    "BEGIN; SAVEPOINT s; INSERT INTO {t} VALUES (22, 'o'); ROLLBACK TO s; INSERT INTO {t} VALUES (23, 'o'); COMMIT",
    "BEGIN; INSERT INTO {t} VALUES (24, 'p'); SAVEPOINT s; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO s;
     INSERT INTO {t} VALUES (25, 'p'); DELETE FROM {t} WHERE id = 25; COMMIT",
    "INSERT INTO {t} VALUES (26, 'p')",
    "INSERT INTO {t} VALUES (26, 'q') ON CONFLICT (email) DO NOTHING",
    "BEGIN; INSERT INTO {t} VALUES (27, 'r'); TRUNCATE {t}; COMMIT",
    "INSERT INTO {t} VALUES (28, 'r', 1), (29, 'p', 2), (31, 't', 3), (32, 'u', 4)",
    "CREATE TRIGGER z AFTER UPDATE ON {t} FOR EACH ROW EXECUTE FUNCTION looks(); UPDATE {t} SET a = 5 - a",
    "BEGIN; UPDATE {t} SET a = 1; ROLLBACK",
    "BEGIN; INSERT INTO {t} VALUES (30, 's'); ALTER TABLE {t} DROP CONSTRAINT {t}_email_key; COMMIT",
];

/// NULLs that are equal, and values without a hash that is the same on every node.
const ODD_VALUES: &[&str] = &[
    "ALTER TABLE {t} DROP CONSTRAINT {t}_a_b_key, ADD UNIQUE NULLS NOT DISTINCT (a, b)",
    "INSERT INTO {t} SELECT i, NULL, nullif(i, 1), CASE WHEN i % 2 = 0 THEN i END FROM generate_series(1, 90) AS i",
    "INSERT INTO {t} VALUES (91)",
    "INSERT INTO {t} VALUES (91, NULL, 3)",
    "INSERT INTO {t} VALUES (91, 'x', 3) ON CONFLICT (a, b) DO UPDATE SET email = excluded.email",
    "INSERT INTO {t} VALUES (92), (93, NULL, NULL, 1) ON CONFLICT DO NOTHING",
    "DELETE FROM {t} WHERE id < 80",
    "INSERT INTO {t} SELECT i + 100, NULL, nullif(i, 1) FROM generate_series(1, 79) AS i",
    "CREATE UNIQUE INDEX {t}_null ON {t} (email) NULLS NOT DISTINCT WHERE id IN (101, 102)",
    "ALTER TABLE {t} ADD m mood UNIQUE, ADD n mood DEFAULT 'sad', ADD UNIQUE (n, email)",
    "UPDATE {t} SET m = 'well', email = 'y' WHERE id = 101",
    "UPDATE {t} SET m = 'well' WHERE id = 102",
    "ALTER TABLE {t} DROP CONSTRAINT {t}_email_key; UPDATE {t} SET email = 'y' WHERE id = 102",
    "UPDATE {t} SET m = 'sad', n = 'well' WHERE m = 'well'; UPDATE {t} SET m = 'well' WHERE id = 102",
];

#[test]
fn keys_may_be_deferred_and_have_nulls_and_enums() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster
        .session(1)?
        .run("SET shardman.broadcast_ddl = on; CREATE TYPE mood AS ENUM ('sad', 'well');
         CREATE FUNCTION looks() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM pg_am; RETURN NULL; END'")?;
    compare(&cluster, DEFERRED)?;
    compare(&cluster, ODD_VALUES)?;

    // Of two transactions with the same value the second one to commit fails.
    let (first, second) = (cluster.session(1)?, cluster.session(2)?);
    first.run("CREATE TABLE seat (id int, n int UNIQUE INITIALLY DEFERRED) WITH (distributed_by = 'id', num_parts = 6)")?;
    first.run(
        "BEGIN; INSERT INTO seat VALUES (1, 7), (1, 7), (2, 8); DELETE FROM seat WHERE n = 7",
    )?;
    first.run("INSERT INTO seat VALUES (1, 7)")?;
    assert_eq!(first.value("SELECT id FROM seat WHERE n = 8")?, "2");
    second.run("BEGIN; INSERT INTO seat VALUES (3, 7)")?;
    first.run("COMMIT")?;
    assert_eq!(second.failure("COMMIT")?.code().code(), "23505");
    assert_same(&cluster, "seat", "n, id")
}

#[test]
fn keys_hold_as_those_of_a_plain_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    allow_programs(&cluster)?;
    compare(&cluster, STATEMENTS)?;
    rows_are_found_by_them(&cluster)?;
    rows_change_in_other_ways(&cluster)?;
    waits_for_who_was_first(&cluster)?;
    stays_right_under_load(&cluster)
}

#[test]
fn keys_may_be_computed_and_are_arbiters() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    compare(&cluster, CONFLICTS)?;
    compare(&cluster, COMPUTED)?;
    upserts_of_all_nodes_are_counted(&cluster)
}

#[test]
fn a_proposed_row_is_checked_and_computed_as_it_is() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    compare(&cluster, PROPOSED)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE, g int GENERATED ALWAYS AS (id * 10) STORED, x int)
             WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t (id, u) VALUES (3, 3)",
    )?;
    let upsert = |id| {
        format!(
            "INSERT INTO t (id, u) VALUES ({id}, 3) ON CONFLICT (u) DO UPDATE SET x = excluded.g RETURNING x"
        )
    };
    assert_eq!(session.integer(&upsert(50))?, 500);
    assert_eq!(session.integer(&upsert(3))?, 30);
    Ok(())
}

/// Each is an INSERT or an UPDATE of one row, whatever other sessions do.
fn upserts_of_all_nodes_are_counted(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE {ODD_TABLE} (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, {ODD_COLUMN} int UNIQUE, n int DEFAULT 1)
             WITH (distributed_by = 'id', num_parts = 6)"
             ))?;
    let count = |node| {
        let session = cluster.session(node)?;
        (0..60).try_for_each(|at| {
            let page = at / 2;
            session.run(&format!("INSERT INTO {ODD_TABLE} AS hit ({ODD_COLUMN}) VALUES ({page}) ON CONFLICT ({ODD_COLUMN}) DO UPDATE SET n = hit.n + 1"))
        })
    };
    thread::scope(|scope| {
        let writers = [1, 2, 3].map(|node| scope.spawn(move || count(node)));
        writers.into_iter().try_for_each(|it| it.join().expect("the session's thread"))
    })?;
    assert_eq!(
        session.value(&format!("SELECT (count(*), min(n), max(n)) FROM {ODD_TABLE}"))?,
        "(30,6,6)"
    );
    assert_same(cluster, ODD_TABLE, &format!("{ODD_COLUMN}, id"))
}

/// Runs statements on a sharded table and on a plain one.
fn compare(cluster: &TestCluster, statements: &[&str]) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    let columns = "(id int PRIMARY KEY, email text UNIQUE, a int, b int, UNIQUE (a, b))";
    session.run(&format!("CREATE TABLE plain {columns}"))?;
    let options = "WITH (distributed_by = 'id', num_parts = 6)";
    session.run(&format!("CREATE TABLE kept {columns} {options}"))?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    let superuser = cluster.superuser(1)?;
    for (at, statement) in statements.iter().enumerate() {
        let (of_plain, of_kept) = match statement.contains("session_replication_role") {
            true => (&superuser, &superuser),
            false => (&session, &nodes[at % 3]),
        };
        let plain = failure(of_plain, &statement.replace("{t}", "plain"))?;
        let kept = failure(of_kept, &statement.replace("{t}", "kept"))?;
        assert_eq!(kept, plain, "{statement}");
        if kept.is_some() {
            of_plain.run("ROLLBACK")?;
            of_kept.run("ROLLBACK")?;
        }
        let all = "SELECT array_agg(t::text ORDER BY id),
                          ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = '{t}'::regclass ORDER BY 1)
                   FROM {t} AS t";
        assert_eq!(
            nodes[(at + 1) % 3].rows(&all.replace("{t}", "kept"))?,
            session.rows(&all.replace("{t}", "plain"))?,
            "{statement}"
        );
    }
    session.run("DROP TABLE kept, plain")?;
    assert_eq!(session.integer("SELECT count(*) FROM shardman.sharded_tables")?, 0);
    Ok(())
}

/// Of one partition, whatever the types compared, and also those that the transaction has written.
fn rows_are_found_by_them(cluster: &TestCluster) -> anyhow::Result<()> {
    let sessions = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    let columns =
        "(id int, n bigint UNIQUE, name varchar(20), part int, v int, UNIQUE (name, part))";
    let options = "WITH (distributed_by = 'id', num_parts = 6)";
    sessions[0].run(&format!(
        "CREATE TABLE found {columns} {options}; CREATE TABLE plain_found {columns}"
    ))?;
    sessions[0].run("INSERT INTO plain_found SELECT i, i * 7, 'n' || i % 50, i / 50, i FROM generate_series(1, 500) AS i;
                     INSERT INTO found TABLE plain_found")?;
    for (at, statement) in [
        "SELECT * FROM {t} WHERE n = 70",
        "SELECT v, count(*) FROM {t} WHERE 77::int8 = n AND v > 0 GROUP BY v",
        "SELECT count(*) FROM {t} WHERE n = 1",
        "SELECT a.v, b.n FROM {t} AS a JOIN {t} AS b ON b.id = a.id WHERE a.n = 70",
        "SELECT a.v, b.n FROM {t} AS a LEFT JOIN {t} AS b ON b.id = a.id AND b.v < 0 WHERE a.n = 70",
        "SELECT * FROM {t} WHERE name = 'n7' AND part = 3 FOR UPDATE",
        "UPDATE {t} SET v = -1 WHERE part = 3 AND name = 'n8' RETURNING *",
        "UPDATE {t} SET n = -1 WHERE n = 700 RETURNING *",
        "DELETE FROM {t} WHERE n = -1 RETURNING *",
        "SELECT * FROM {t} WHERE n = 700",
    ]
    .iter()
    .enumerate()
    {
        let kept = statement.replace("{t}", "found");
        let plan = sessions[at % 3].rows(&format!("EXPLAIN {kept}"))?;
        assert!(format!("{plan:?}").contains("Custom Scan (Router)"), "{kept}: {plan:?}");
        let plain = sessions[0].rows(&statement.replace("{t}", "plain_found"))?;
        assert_eq!(sessions[at % 3].rows(&kept)?, plain, "{kept}");
    }
    let own = "BEGIN; INSERT INTO found VALUES (1000, 1000); SELECT v IS NULL FROM found WHERE n = 1000; ROLLBACK";
    assert_eq!(sessions[1].value(own)?, "t");
    // A role that may not read the whole table looks rows up all the same, and sees what it may see.
    administer(cluster, "CREATE ROLE looker ROLE app")?;
    sessions[0].run("GRANT SELECT (n, v), INSERT ON found TO looker")?;
    sessions[1].run("SET ROLE looker")?;
    assert_eq!(sessions[1].value("SELECT v FROM found WHERE n = 77")?, "11");
    sessions[1].run("INSERT INTO found VALUES (1001, 5000)")?;
    // Minor releases of PostgreSQL differ in how they refuse an argument of type internal.
    let of_internal = sessions[1].failure("SELECT internal_out(NULL)")?;
    for (statement, code) in [
        ("SELECT id FROM found WHERE n = 77", "42501"),
        ("INSERT INTO found VALUES (1002, 5000)", "23505"),
        ("CREATE UNIQUE INDEX ON found (v)", "42501"),
        ("ALTER TABLE found DROP CONSTRAINT found_n_key", "42501"),
        ("DROP TRIGGER found_n_key ON found", "2BP01"),
        ("SELECT shardman.find_by_unique_key(NULL)", of_internal.code().code()),
        ("SELECT * FROM shardman_unique.found_n_key_1", "42501"),
    ] {
        assert_eq!(sessions[1].failure(statement)?.code().code(), code, "{statement}");
    }
    sessions[0].run("DROP TABLE found, plain_found")?;
    administer(cluster, "DROP ROLE looker")
}

/// By the action of a foreign key, by triggers, by MERGE, and by users with few rights.
fn rows_change_in_other_ways(cluster: &TestCluster) -> anyhow::Result<()> {
    let (owner, writer) = (cluster.session(1)?, cluster.session(2)?);
    administer(
        cluster,
        "CREATE ROLE owner ROLE app; GRANT CREATE ON SCHEMA public TO owner; CREATE ROLE writer ROLE app",
    )?;
    owner.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION naming() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.email := 'v' || NEW.v; RETURN NEW; END $$;
         RESET shardman.broadcast_ddl; SET ROLE owner;
         CREATE TABLE person (id int PRIMARY KEY, email text NOT NULL UNIQUE, v int) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE line (person int NOT NULL REFERENCES person ON DELETE CASCADE, code text NOT NULL UNIQUE)
             WITH (distributed_by = 'person', colocate_with = 'person');
         GRANT ALL ON person, line TO writer",
    )?;
    writer.run(
        "SET ROLE writer; INSERT INTO person SELECT i, 'm' || i, i FROM generate_series(1, 60) AS i;
         INSERT INTO line SELECT i, i || '-' || n FROM generate_series(1, 60) AS i, generate_series(1, 3) AS n;
         DELETE FROM person WHERE id > 40; DELETE FROM person WHERE id = 1; INSERT INTO line VALUES (2, '1-1')",
    )?;
    let check = cluster.session(3)?;
    assert_same(cluster, "line", "code, person")?;
    // The trigger changes a column that the statement does not name, also one that comes later.
    owner.run(
        "CREATE TRIGGER naming BEFORE UPDATE ON person FOR EACH ROW EXECUTE FUNCTION naming()",
    )?;
    writer.run(
        "UPDATE person SET v = v + 100 WHERE id < 9; UPDATE person SET v = 1000 WHERE id = 9",
    )?;
    owner.run("ALTER TABLE person ADD w int")?;
    writer.run("UPDATE person SET w = 1")?;
    assert_eq!(writer.failure("UPDATE person SET v = 1000 WHERE id = 10")?.code().code(), "23505");
    writer.run(
        "MERGE INTO person AS p USING (VALUES (2, 500), (70, 501)) AS s (id, v) ON p.id = s.id
             WHEN MATCHED THEN UPDATE SET v = s.v WHEN NOT MATCHED THEN INSERT VALUES (s.id, 'merged', s.v);
         INSERT INTO person VALUES (3, 'new', 1) ON CONFLICT (id) DO UPDATE SET v = 600",
    )?;
    assert_same(cluster, "person", "email, id")?;
    assert_eq!(check.value("SELECT id FROM person WHERE email = 'v600'")?, "3");
    let dump = cluster.ctl_output(&["dump", &cluster.connstr(2)])?;
    let dump = String::from_utf8_lossy(&dump.stdout).into_owned();
    assert!(dump.contains("ADD CONSTRAINT person_email_key UNIQUE (email)"), "{dump}");
    assert!(!dump.contains("keep_unique"), "{dump}");
    owner.run("DROP TABLE person, line")
}

/// The second session that inserts a value waits for the first.
fn waits_for_who_was_first(cluster: &TestCluster) -> anyhow::Result<()> {
    let (first, second, watcher) = (cluster.session(1)?, cluster.session(2)?, cluster.session(3)?);
    first.run("CREATE TABLE account (id int PRIMARY KEY, email text UNIQUE) WITH (distributed_by = 'id', num_parts = 6)")?;
    for (end, outcome) in [("ROLLBACK", None), ("COMMIT", Some("23505"))] {
        first.run("DELETE FROM account; BEGIN; INSERT INTO account VALUES (1, 'a')")?;
        thread::scope(|scope| {
            let waiting = scope.spawn(|| failure(&second, "INSERT INTO account VALUES (2, 'a')"));
            eventually("the second one waits", BOUND, || {
                let waits = "SELECT count(*) FROM shardman.lock_graph";
                Ok((watcher.integer(waits)? > 0).then_some(()))
            })?;
            first.run(end)?;
            let got = waiting.join().expect("the session's thread")?;
            assert_eq!(got.as_ref().map(|it| it[0].as_str()), outcome);
            anyhow::Ok(())
        })?;
    }
    Ok(())
}

/// Sessions of all nodes write the same few values; the table with the values has exactly those of
/// the rows.
fn stays_right_under_load(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    session.run("TRUNCATE account")?;
    thread::scope(|scope| {
        let writers = (0..6u16).map(|writer| {
            let session = cluster.session(writer % 3 + 1)?;
            anyhow::Ok(scope.spawn(move || {
                let mut done = 0;
                for round in 0..150u32 {
                    let (id, value) = (
                        (round * 7 + u32::from(writer)) % 8,
                        (round * 5 + u32::from(writer) * 3) % 6,
                    );
                    let statement = match round % 4 {
                        0 => format!("INSERT INTO account VALUES ({id}, 'v{value}')"),
                        1 | 2 => format!("UPDATE account SET email = 'v{value}' WHERE id = {id}"),
                        _ => format!("DELETE FROM account WHERE id = {id}"),
                    };
                    match failure(&session, &statement)? {
                        None => done += 1,
                        Some(got) => {
                            assert!(["23505", "40P01"].contains(&got[0].as_str()), "{got:?}")
                        }
                    }
                }
                anyhow::Ok(done)
            }))
        });
        for writer in writers.collect::<Result<Vec<_>, _>>()? {
            assert!(writer.join().expect("the session's thread")? > 0);
        }
        anyhow::Ok(())
    })?;
    assert_same(cluster, "account", "email, id")
}

/// The table that holds a key's values has those of the rows.
fn assert_same(cluster: &TestCluster, table: &str, columns: &str) -> anyhow::Result<()> {
    // Ordinary roles may not read that table.
    let session = cluster.superuser(2)?;
    let kept_in =
        format!("SELECT kept_in FROM shardman.unique_keys WHERE rel = '{table}'::regclass");
    let kept_in = format!("shardman_unique.{}", session.value(&kept_in)?);
    let rows = format!("SELECT {columns} FROM {table}");
    let differences = session.rows(&format!(
        "({rows} EXCEPT ALL SELECT * FROM {kept_in}) UNION ALL (SELECT * FROM {kept_in} EXCEPT ALL {rows})"
    ))?;
    assert_eq!(differences, Vec::<Vec<Option<String>>>::new());
    Ok(())
}

#[test]
fn what_keys_cannot_keep_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE pair (a int, b int, n int) WITH (distributed_by = 'a', num_parts = 4); INSERT INTO pair VALUES (1, 2);
         CREATE UNIQUE INDEX ON pair (least(a, b), greatest(a, b)); CREATE DOMAIN tag AS text"
    )?;
    are_refused(
        &session,
        &[
            (
                "CREATE TABLE t (id int, day int, code int UNIQUE) PARTITION BY RANGE (day) WITH (distributed_by = 'id')",
                "0A000",
            ),
            (
                "INSERT INTO pair VALUES (2, 1) ON CONFLICT (least(a, b), greatest(a, b)) DO UPDATE SET n = 1",
                "0A000",
            ),
            (
                "WITH gone AS (DELETE FROM pair RETURNING b, a) INSERT INTO pair TABLE gone ON CONFLICT DO NOTHING",
                "0A000",
            ),
            ("ALTER TABLE pair ADD tags tag[] UNIQUE", "0A000"),
        ],
    )
}

/// CREATE TABLE makes one index of such keys, but LIKE and ALTER TABLE do not.
#[test]
fn keys_on_the_same_columns_are_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    nodes[0].run(
        "CREATE TABLE model (k int, g int UNIQUE);
         ALTER TABLE model ADD PRIMARY KEY (g);
         CREATE TABLE by_other (LIKE model INCLUDING ALL, UNIQUE (g)) WITH (distributed_by = 'k', num_parts = 4);
         CREATE TABLE by_key (LIKE model INCLUDING ALL) WITH (distributed_by = 'g', num_parts = 4);
         CREATE TABLE copied (LIKE model INCLUDING ALL) WITH (replicated);
         SELECT shardman.distribute_table('model', 'k', 4)",
    )?;
    for (table, keys) in [("by_other", 3), ("by_key", 2), ("copied", 2), ("model", 2)] {
        for (value, session) in nodes.iter().enumerate() {
            let count = format!(
                "SELECT count(*) FROM pg_constraint WHERE conrelid = '{table}'::regclass AND conindid <> 0"
            );
            assert_eq!(session.integer(&count)?, keys, "{table}");
            session.run(&format!("INSERT INTO {table} VALUES (1, {value})"))?;
            let twice = session.failure(&format!("INSERT INTO {table} VALUES (2, 0)"))?;
            assert_eq!(twice.code().code(), "23505", "{table}");
        }
    }
    regress::schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

/// The value of the distribution column is looked up and chooses the partition, but the statement does not mention it.
#[test]
fn a_key_finds_its_row_if_the_distribution_column_has_an_extensions_type() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE EXTENSION citext")?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE login (id int PRIMARY KEY, tenant citext, uses int) WITH (distributed_by = 'tenant', num_parts = 4);
         INSERT INTO login SELECT g, 'Tenant ' || g, 0 FROM generate_series(1, 8) AS g",
    )?;
    for id in 1..=8 {
        let tenant = session.value(&format!("SELECT tenant FROM login WHERE id = {id}"))?;
        assert_eq!(tenant, format!("Tenant {id}"));
        let count = format!("UPDATE login SET uses = uses + 1 WHERE id = {id} RETURNING uses");
        assert_eq!(session.integer(&count)?, 1);
    }
    Ok(())
}

#[test]
fn do_nothing_does_not_leave_a_row_out_for_one_that_the_statement_around_has_deleted()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE seat (id int PRIMARY KEY, code text UNIQUE, excluded bool) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO seat SELECT g, g FROM generate_series(1, 8) AS g;
         CREATE FUNCTION refill(code text) RETURNS int LANGUAGE sql
             AS 'INSERT INTO seat VALUES (100, $1) ON CONFLICT (code) DO NOTHING RETURNING id'",
    )?;
    assert_eq!(session.rows("SELECT refill('1')")?, [[None]]);
    let refused = session.failure("DELETE FROM seat WHERE id = 1 RETURNING refill(code)")?;
    assert_eq!(refused.code().code(), "23505");
    let upsert = "INSERT INTO seat SELECT g, g FROM generate_series(1, 8) AS g ON CONFLICT (id) DO UPDATE SET excluded = true";
    session.run(upsert)?;
    assert_eq!(session.integer("SELECT count(*) FROM seat WHERE excluded")?, 8);
    Ok(())
}

#[test]
fn do_nothing_tells_a_deleted_row_from_one_that_a_policy_hides() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE seat (id int PRIMARY KEY, code text) WITH (distributed_by = 'id', num_parts = 4);
         CREATE UNIQUE INDEX ON seat (lower(code));
         INSERT INTO seat SELECT g, 'A' || g FROM generate_series(1, 8) AS g;
         ALTER TABLE seat ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY most ON seat USING (id NOT BETWEEN 2 AND 8);
         CREATE FUNCTION refill(code text) RETURNS int LANGUAGE sql
             AS 'INSERT INTO seat VALUES (100, $1) ON CONFLICT (lower(code)) DO NOTHING RETURNING id'",
    )?;
    assert_eq!(
        session.integer("SELECT count(refill('a' || g)) FROM generate_series(1, 8) AS g")?,
        0
    );
    let refused = session.failure("DELETE FROM seat WHERE id = 1 RETURNING refill(code)")?;
    assert_eq!(refused.code().code(), "23505");
    Ok(())
}

#[test]
fn values_go_from_row_to_row_beside_a_trigger_that_runs_statements() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    // As on one server, each row takes the value that the row before it has given up.
    session.run(
        "CREATE TABLE seat (id int PRIMARY KEY, code int UNIQUE) WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE audit (id int);
         INSERT INTO seat SELECT g, 100 - g FROM generate_series(1, 40) AS g;
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NULL; END';
         CREATE TRIGGER note AFTER UPDATE ON seat FOR EACH ROW EXECUTE FUNCTION note()",
    )?;
    session.run("UPDATE seat SET code = code + 1")?;
    assert_eq!(session.integer("SELECT count(*) FROM seat WHERE id + code = 101")?, 40);
    assert_eq!(session.integer("SELECT id FROM seat WHERE code = 99")?, 2);
    assert_eq!(session.integer("SELECT count(*) FROM audit")?, 40);

    // An upsert in a trigger meets the row that has fired it.
    session.run(
        "CREATE FUNCTION again() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO seat VALUES (NEW.id + 1, NEW.code) ON CONFLICT (code) DO NOTHING; RETURN NULL; END';
         CREATE TRIGGER zz_again AFTER INSERT ON seat FOR EACH ROW EXECUTE FUNCTION again();
         INSERT INTO seat VALUES (500, 500), (600, 600)",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM seat WHERE code >= 500")?, 2);
    Ok(())
}

#[test]
fn a_violation_has_the_users_names_after_an_error_in_a_failed_transaction() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2); INSERT INTO t VALUES (1)",
    )?;
    for (begin, end) in [("BEGIN", "ROLLBACK"), ("BEGIN; SAVEPOINT s", "ROLLBACK TO s")] {
        session.run(begin)?;
        session.failure("SELECT 1 / 0")?;
        assert_eq!(session.failure("SELECT 1")?.code().code(), "25P02");
        session.run(end)?;
        let error = session.failure("INSERT INTO t VALUES (1)")?;
        assert_eq!(error.constraint(), Some("t_pkey"), "after {end}");
    }
    Ok(())
}

#[test]
fn reindex_warns_of_a_key_that_it_does_not_compute() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, a text UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         CREATE UNIQUE INDEX folded ON t (lower(a))",
    )?;
    for (what, warnings) in [
        ("INDEX t_a_key", 0),
        ("TABLE t", 1),
        ("INDEX folded", 2),
        ("INDEX CONCURRENTLY folded", 3),
    ] {
        session.run(&format!("REINDEX {what}"))?;
        let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
        assert_eq!(log.matches("REINDEX does not compute").count(), warnings, "{what}");
    }
    Ok(())
}

#[test]
fn keys_follow_what_triggers_do_to_the_rows_of_their_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    for (event, body, statement, rows) in [
        // The duplicate is gone before the key is checked.
        (
            "INSERT ON t FOR EACH ROW",
            "DELETE FROM t WHERE id = NEW.id",
            "INSERT INTO t VALUES (8, 1)",
            "1=1 2=2 3=3",
        ),
        (
            "INSERT OR UPDATE ON t FOR EACH ROW",
            "DELETE FROM t WHERE id < NEW.id",
            "UPDATE t SET id = 9 - id",
            "8=1",
        ),
        ("TRUNCATE ON t", "INSERT INTO t VALUES (5, 5)", "TRUNCATE t", "5=5"),
        // The rows' former entries are still stored when the trigger's statement ends.
        (
            "UPDATE ON t FOR EACH ROW WHEN (NEW.id < 30)",
            "UPDATE t SET id = id + 10 WHERE id = NEW.id",
            "UPDATE t SET id = id + 10",
            "31=1 32=2 33=3",
        ),
        (
            "UPDATE ON t FOR EACH ROW WHEN (NEW.u < 0)",
            "UPDATE t SET u = OLD.u WHERE id = NEW.id",
            "UPDATE t SET u = -u",
            "1=1 2=2 3=3",
        ),
        (
            "UPDATE ON t FOR EACH ROW WHEN (pg_trigger_depth() = 0)",
            "UPDATE t SET id = id + 10 WHERE id = NEW.id; DELETE FROM t WHERE id = 22",
            "UPDATE t SET id = id + 10",
            "21=1 23=3",
        ),
        // The value of another row is refused at once.
        (
            "INSERT ON t FOR EACH ROW",
            "FOR n IN 1..4 LOOP BEGIN UPDATE t SET u = n WHERE id = NEW.id; EXIT;
             EXCEPTION WHEN unique_violation THEN END; END LOOP",
            "INSERT INTO t VALUES (8, 0)",
            "1=1 2=2 3=3 8=4",
        ),
    ] {
        session.run(&format!(
            "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 4);
             INSERT INTO t VALUES (1, 1), (2, 2), (3, 3);
             CREATE OR REPLACE FUNCTION act() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {body}; RETURN NULL; END';
             CREATE TRIGGER act AFTER {event} EXECUTE FUNCTION act()"
        ))?;
        session.run(statement)?;
        let entries =
            admin.value("SELECT 'shardman_unique.' || kept_in FROM shardman.unique_keys")?;
        for (table, id, value) in [("t", "id", "u"), (&entries, "d1", "k1")] {
            let all = format!(
                "SELECT string_agg({id} || '=' || {value}, ' ' ORDER BY {id}) FROM {table}"
            );
            assert_eq!(admin.value(&all)?, rows, "{table} after {statement}");
        }
        session.run("DROP TABLE t")?;
    }
    Ok(())
}

#[test]
fn a_duplicate_is_refused_although_a_function_moves_its_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 16);
         INSERT INTO t VALUES (1, 1), (2, 2);
         CREATE FUNCTION move(int) RETURNS int LANGUAGE sql AS 'UPDATE t SET id = id + 10 WHERE id = $1 RETURNING id'",
    )?;
    assert_eq!(session.integer("UPDATE t SET id = 11 WHERE id = 1 RETURNING move(id)")?, 21);
    are_refused(
        &session,
        &[
            ("UPDATE t SET id = 12, u = 1 WHERE id = 2 RETURNING move(id)", "23505"),
            ("INSERT INTO t VALUES (3, 1) RETURNING move(id)", "23505"),
            ("INSERT INTO t VALUES (3, 1)", "23505"),
        ],
    )
}

#[test]
fn a_unique_column_is_redistributed_while_all_identifiers_are_quoted() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int UNIQUE) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t VALUES (1, 1); SET quote_all_identifiers = on",
    )?;
    session.run("BEGIN; SELECT shardman.redistribute_table('t', num_parts => 2); COMMIT")?;
    are_refused(&session, &[("INSERT INTO t VALUES (3, 1)", "23505")])
}

#[test]
fn the_equality_of_another_type_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE EXTENSION citext")?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE DOMAIN word AS citext;
         CREATE TABLE t (id int, v varchar, w word, n name, a int[], c cidr) WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE plain (id int, v varchar);
         CREATE UNIQUE INDEX ON plain (v bpchar_ops)",
    )?;
    are_refused(
        &session,
        &[
            ("CREATE UNIQUE INDEX ON t (v bpchar_ops)", "0A000"),
            ("CREATE UNIQUE INDEX ON t (n, w text_ops)", "0A000"),
            ("CREATE UNIQUE INDEX ON t (lower(v) bpchar_ops)", "0A000"),
            ("SELECT shardman.distribute_table('plain', 'id', 4)", "0A000"),
            ("SELECT shardman.distribute_table('plain', 'v', 4)", "0A000"),
        ],
    )?;
    session.run(
        "CREATE UNIQUE INDEX ON t (v text_pattern_ops, w, n, (v::name), a, c) INCLUDE (id);
         CREATE UNIQUE INDEX ON t (id, v bpchar_ops)",
    )?;
    let admin = cluster.superuser(1)?;
    assert_eq!(admin.integer("SELECT count(*) FROM shardman.verify('t')")?, 0);

    // Release 0.2.0 accepted such a key.
    session.run("CREATE UNIQUE INDEX old ON t (v)")?;
    admin.run(
        "UPDATE pg_index SET indclass = (SELECT indclass FROM pg_index WHERE indrelid = 'plain'::regclass)
         WHERE indexrelid = 'old'::regclass",
    )?;
    let found =
        "SELECT count(*) FROM shardman.verify('t') AS v WHERE v::text LIKE '%another equality%'";
    assert_eq!(admin.integer(found)?, 1);
    Ok(())
}

#[test]
fn the_triggers_of_a_key_cannot_be_replaced() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION idle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'",
    )?;
    let name = session.value("SELECT 'truncate_' || kept_in FROM shardman.unique_keys")?;
    let replace =
        format!("CREATE OR REPLACE TRIGGER {name} AFTER TRUNCATE ON t EXECUTE FUNCTION idle()");
    assert_eq!(session.failure(&replace)?.code().code(), "2BP01");
    Ok(())
}

#[test]
fn a_schema_is_dropped_with_the_collation_of_a_unique_column() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "SET shardman.broadcast_ddl = on; CREATE SCHEMA own; CREATE COLLATION own.bytes FROM \"C\";
         CREATE TABLE own.t (id int, mail text COLLATE own.bytes UNIQUE) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    cluster.session(2)?.run("DROP SCHEMA own CASCADE")?;
    assert_eq!(cluster.superuser(1)?.integer("SELECT count(*) FROM shardman.sharded_table")?, 0);
    Ok(())
}

#[test]
fn an_upsert_does_not_wait_for_values_that_it_has_freed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, login int UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT i, i FROM generate_series(1, 20) AS i; SET statement_timeout = '60s'",
    )?;
    // A wait for each of the 20 values would last five seconds.
    session.run("INSERT INTO t SELECT 100 + i, i / 2 FROM generate_series(2, 41) AS i ON CONFLICT (login) DO UPDATE SET login = -t.login")?;
    assert_eq!(session.value("SELECT (count(*), sum(login)) FROM t")?, "(40,0)");
    assert_eq!(session.integer("SELECT id FROM t WHERE login = 1")?, 103);
    Ok(())
}
