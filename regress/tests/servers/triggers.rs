//! Triggers of sharded tables do what they do on one server, whatever node a row is on.

use std::time::Duration;

use regress::{Session, TestCluster};

use crate::privileges::allow_programs;
use crate::twins::{ODD_COLUMN, ODD_TABLE, Twins, are_refused};

/// Each change is written down in a table of its own, which is not colocated, and in a
/// temporary one, and told to sessions that listen.
const AUDITED: &str = "
CREATE TABLE doc (gone int, id int PRIMARY KEY, v int, t text) WITH (distributed_by = 'id', num_parts = 6);
CREATE TABLE audit (aid bigserial PRIMARY KEY, what text, place text, old text, new text)
    WITH (distributed_by = 'aid', num_parts = 6);
SET shardman.broadcast_ddl = on;
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    CREATE TEMP TABLE IF NOT EXISTS changed (what text);
    INSERT INTO changed VALUES (TG_OP);
    PERFORM pg_notify('doc', TG_OP);
    INSERT INTO audit (what, place, old, new) VALUES (
        TG_OP, concat_ws(' ', TG_TABLE_SCHEMA, TG_TABLE_NAME, TG_RELID::regclass),
        CASE WHEN TG_OP <> 'INSERT' THEN OLD::text END, CASE WHEN TG_OP <> 'DELETE' THEN NEW::text END);
    RETURN NULL;
END $$;
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN NEW.t := concat_ws('+', NEW.t, TG_TABLE_NAME); RETURN NEW; END $$;
RESET shardman.broadcast_ddl;
CREATE TRIGGER a_insert AFTER INSERT OR DELETE ON doc FOR EACH ROW EXECUTE FUNCTION audit();
CREATE TRIGGER a_update AFTER UPDATE OF v ON doc FOR EACH ROW WHEN (OLD.v IS DISTINCT FROM NEW.v)
    EXECUTE FUNCTION audit();
CREATE TRIGGER b BEFORE INSERT ON doc FOR EACH ROW EXECUTE FUNCTION stamp();
";

/// What was written down since the last time, rows in the order of their text.
fn audited(session: &Session) -> anyhow::Result<String> {
    let found = session.rows(
        "WITH seen AS (DELETE FROM audit RETURNING what, place, old, new)
         SELECT concat_ws(' ', what, place, old, '>', new) FROM seen ORDER BY 1",
    )?;
    Ok(found.into_iter().flatten().flatten().collect::<Vec<_>>().join("\n"))
}

/// The same lines for ids from 1 on.
fn lines(count: i32, line: impl Fn(i32) -> String) -> String {
    let mut lines: Vec<_> = (1..=count).map(line).collect();
    lines.sort();
    lines.join("\n")
}

#[test]
fn row_triggers_reach_all_that_their_session_does() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    allow_programs(&cluster)?;
    let mut session = cluster.session(1)?;
    session.run(AUDITED)?;
    rows_are_audited(&session)?;
    // Partitions that are recreated have other columns than those made before.
    session.run(
        "ALTER TABLE doc DROP COLUMN gone; ALTER TABLE doc ADD UNIQUE (id, v); TRUNCATE doc",
    )?;
    // One more pair if the row that changed its key has moved.
    assert!(matches!(session.integer("SELECT count(*) FROM changed")?, 31 | 33));

    session.run("LISTEN doc; INSERT INTO doc SELECT g FROM generate_series(1, 9) g")?;
    assert_eq!(session.notification(Duration::from_secs(60))?.1, "INSERT");
    audited(&session)?;
    session.run("UPDATE doc SET v = id")?;
    assert_eq!(
        audited(&session)?,
        lines(9, |id| format!("UPDATE public doc doc ({id},,doc) > ({id},{id},doc)"))
    );

    session.run("ALTER TABLE doc DISABLE TRIGGER a_insert; DELETE FROM doc WHERE id < 4")?;
    assert_eq!(audited(&session)?, "");
    session.run("ALTER TABLE doc ENABLE TRIGGER a_insert")?;
    let replica = cluster.superuser(1)?;
    replica.run("SET session_replication_role = replica")?;
    replica.run("DELETE FROM doc WHERE id < 7")?;
    assert_eq!(audited(&session)?, "");
    session.run("BEGIN; DELETE FROM doc; ROLLBACK")?;
    assert_eq!(audited(&session)?, "");
    assert_eq!(session.integer("SELECT count(*) FROM doc")?, 3);

    // More than is kept in memory.
    replica.run("INSERT INTO doc SELECT g, g, repeat(chr(65 + g % 26), 4000) FROM generate_series(1001, 3000) g")?;
    session.run("UPDATE doc SET v = 0 WHERE id > 1000")?;
    let found = "SELECT concat_ws(' ', count(*), count(DISTINCT old), sum(length(new))) FROM audit
         WHERE new ~ '^\\(\\d+,0,([A-Z])\\1*\\)$'";
    assert_eq!(session.value(found)?, "2000 2000 8018000");
    Ok(())
}

fn rows_are_audited(session: &Session) -> anyhow::Result<()> {
    let inserted = |id| format!("INSERT public doc doc > (,{id},1,doc)");
    // One by one, several at once, and by COPY.
    for id in 1..=6 {
        session.run(&format!("INSERT INTO doc (id, v) VALUES ({id}, 1)"))?;
    }
    assert_eq!(audited(session)?, lines(6, inserted));
    session.run("DELETE FROM doc")?;
    assert_eq!(audited(session)?, lines(6, |id| format!("DELETE public doc doc (,{id},1,doc) >")));
    let returned = session
        .rows("INSERT INTO doc (id, v) SELECT g, 1 FROM generate_series(1, 6) g RETURNING t")?;
    assert_eq!(returned, vec![vec![Some("doc".to_owned())]; 6]);
    assert_eq!(audited(session)?, lines(6, inserted));
    session.run("DELETE FROM doc WHERE id > 0; COPY doc (id, v) FROM PROGRAM 'seq 1 5 | sed s/$/,1/' (FORMAT csv)")?;
    assert_eq!(audited(session)?.matches("INSERT").count(), 5);

    session.run("UPDATE doc SET v = 2 WHERE id = 1; UPDATE doc SET v = 2 WHERE id = 2; UPDATE doc SET t = 'x' WHERE id > 2")?;
    assert_eq!(
        audited(session)?,
        lines(2, |id| format!("UPDATE public doc doc (,{id},1,doc) > (,{id},2,doc)"))
    );
    // A row that moves to another partition is deleted and inserted.
    session.run("UPDATE doc SET id = id + 100 WHERE id = 1")?;
    let moved = audited(session)?;
    if !moved.is_empty() {
        assert_eq!(
            moved,
            "DELETE public doc doc (,1,2,doc) >\nINSERT public doc doc > (,101,2,doc+doc)"
        );
    }
    session.run("INSERT INTO doc (id) VALUES (2), (3) ON CONFLICT DO NOTHING")?;
    assert_eq!(audited(session)?, "");
    Ok(())
}

/// Triggers for each statement find all of its rows in their transition tables.
#[test]
fn transition_tables_hold_the_rows_of_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    allow_programs(&cluster)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE sale (id int PRIMARY KEY, n int DEFAULT 1, twice int GENERATED ALWAYS AS (n * 2) STORED)
             WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE seen (who text);
         SET shardman.broadcast_ddl = on;
         CREATE FUNCTION sum_up() RETURNS trigger LANGUAGE plpgsql AS $$
         DECLARE was text; is_now text;
         BEGIN
             IF TG_OP <> 'INSERT' THEN was := (SELECT concat(count(*), ':', sum(id), ':', sum(twice)) FROM old_rows); END IF;
             IF TG_OP <> 'DELETE' THEN is_now := (SELECT concat(count(*), ':', sum(id), ':', sum(twice)) FROM new_rows); END IF;
             INSERT INTO seen VALUES (concat_ws(' ', TG_OP, was, is_now));
             RETURN NULL;
         END $$;
         RESET shardman.broadcast_ddl;
         CREATE TRIGGER i AFTER INSERT ON sale REFERENCING NEW TABLE AS new_rows FOR EACH STATEMENT EXECUTE FUNCTION sum_up();
         CREATE TRIGGER u AFTER UPDATE ON sale REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows
             FOR EACH STATEMENT EXECUTE FUNCTION sum_up();
         CREATE TRIGGER d AFTER DELETE ON sale REFERENCING OLD TABLE AS old_rows FOR EACH STATEMENT EXECUTE FUNCTION sum_up()",
    )?;
    for (statement, seen) in [
        ("INSERT INTO sale SELECT g FROM generate_series(1, 10) g RETURNING id", "INSERT 10:55:20"),
        ("INSERT INTO sale VALUES (11)", "INSERT 1:11:2"),
        ("UPDATE sale SET n = 2", "UPDATE 11:66:22 11:66:44"),
        ("UPDATE sale SET n = 3 WHERE id = 1", "UPDATE 1:1:4 1:1:6"),
        ("UPDATE sale SET id = id + 100 WHERE id <= 5", "UPDATE 5:15:22 5:515:22"),
        ("DELETE FROM sale WHERE id = 105", "DELETE 1:105:4"),
        ("DELETE FROM sale WHERE n > 5", "DELETE 0::"),
        ("DELETE FROM sale", "DELETE 10:461:42"),
    ] {
        session.run(statement)?;
        assert_eq!(session.value("DELETE FROM seen RETURNING who")?, seen, "{statement}");
    }
    assert_eq!(session.integer("SELECT count(*) FROM sale")?, 0);
    session.run("INSERT INTO sale SELECT g FROM generate_series(1, 5) g; DELETE FROM seen")?;
    session.run("INSERT INTO sale SELECT g FROM generate_series(1, 10) g ON CONFLICT (id) DO UPDATE SET n = 4")?;
    let seen = session.value("SELECT string_agg(who, ', ' ORDER BY who) FROM seen")?;
    assert_eq!(seen, "INSERT 5:40:10, UPDATE 5:15:10 5:15:40");
    session.run("DELETE FROM sale; DELETE FROM seen")?;
    // Switched off it is in nobody's way.
    session.run("ALTER TABLE sale DISABLE TRIGGER i; INSERT INTO sale SELECT g FROM generate_series(1, 10) g")?;
    assert_eq!(session.integer("SELECT count(*) FROM seen")?, 0);
    all_kinds_do_as_on_one_server(&session)?;

    // Rows that triggers see before they change can be referred to meanwhile, as on one server.
    session.run("BEGIN; UPDATE spread SET v = 0")?;
    let keys = "SELECT id FROM spread ORDER BY id";
    let referred = cluster.session(2)?.rows(&format!("{keys} FOR KEY SHARE NOWAIT"))?;
    assert!(referred.len() > 3);
    assert_eq!(referred, session.rows(keys)?);
    session.run("ROLLBACK")
}

/// `{t}` is a sharded table, or a partitioned one of this node alone.
const ALL_KINDS: &str = "
CREATE TABLE {t} (id int PRIMARY KEY, v int, t text, twice int GENERATED ALWAYS AS (v * 2) STORED) {how};
CREATE TRIGGER a AFTER INSERT OR UPDATE OR DELETE ON {t} FOR EACH ROW EXECUTE FUNCTION tell();
CREATE TRIGGER b BEFORE INSERT OR UPDATE OR DELETE ON {t} FOR EACH ROW EXECUTE FUNCTION tell();
CREATE TRIGGER c BEFORE INSERT ON {t} FOR EACH ROW WHEN (NEW.v = 13) EXECUTE FUNCTION leave_out();
CREATE TRIGGER i AFTER INSERT ON {t} REFERENCING NEW TABLE AS new_rows FOR EACH STATEMENT EXECUTE FUNCTION tell_all();
CREATE TRIGGER u AFTER UPDATE ON {t} REFERENCING NEW TABLE AS new_rows FOR EACH STATEMENT EXECUTE FUNCTION tell_all();
";

/// What triggers of each kind see and do is the same, whatever a statement does to a row.
fn all_kinds_do_as_on_one_server(session: &Session) -> anyhow::Result<()> {
    session.run(
        "CREATE TEMP TABLE told (what text);
         SET shardman.broadcast_ddl = on;
         CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             INSERT INTO told VALUES (concat_ws(' ', TG_WHEN, TG_OP, CASE WHEN TG_OP <> 'INSERT' THEN OLD::text END, '>',
                 CASE WHEN TG_OP <> 'DELETE' THEN NEW::text END));
             IF TG_OP = 'DELETE' THEN RETURN OLD; END IF;
             IF TG_WHEN = 'BEFORE' THEN NEW.t := concat(NEW.t, '+', left(TG_OP, 1)); END IF;
             RETURN NEW;
         END $$;
         CREATE FUNCTION leave_out() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE FUNCTION tell_all() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             INSERT INTO told SELECT concat_ws(' ', TG_OP, 'of', string_agg(n::text, ' ' ORDER BY id)) FROM new_rows n;
             RETURN NULL;
         END $$;
         RESET shardman.broadcast_ddl",
    )?;
    for (table, how) in [
        ("spread", "WITH (distributed_by = 'id', num_parts = 6)"),
        ("plain", "PARTITION BY HASH (id)"),
    ] {
        session.run(&ALL_KINDS.replace("{t}", table).replace("{how}", how))?;
    }
    session
        .run("CREATE TABLE plain_0 PARTITION OF plain FOR VALUES WITH (MODULUS 1, REMAINDER 0)")?;
    for statement in [
        "INSERT INTO {t} (id, v) SELECT g, g FROM generate_series(1, 9) g",
        "INSERT INTO {t} (id, v) VALUES (20, 13), (21, 14), (22, 13) RETURNING *",
        "INSERT INTO {t} (id, v) VALUES (23, 13) RETURNING *",
        "UPDATE {t} SET v = v + 10 WHERE id < 4 RETURNING *",
        "UPDATE {t} SET v = v + 10 WHERE id = 4",
        "INSERT INTO {t} (id, v) SELECT g, 5 FROM generate_series(3, 14) g
             ON CONFLICT (id) DO UPDATE SET v = {t}.v + excluded.v WHERE {t}.id <> 5 RETURNING *",
        "INSERT INTO {t} (id, v) VALUES (6, 7) ON CONFLICT (id) DO UPDATE SET v = excluded.v",
        "INSERT INTO {t} (id, v) VALUES (30, 7) ON CONFLICT (id) DO UPDATE SET v = excluded.v RETURNING id",
        "INSERT INTO {t} (id, v) SELECT g, 1 FROM generate_series(1, 16) g ON CONFLICT DO NOTHING RETURNING id",
        "COPY {t} (id, v) FROM PROGRAM 'seq 41 49 | sed s/$/,13/' (FORMAT csv)",
        "ALTER TABLE {t} DISABLE TRIGGER c; COPY {t} (id, v) FROM PROGRAM 'seq 41 49 | sed s/$/,13/' (FORMAT csv)",
        "DELETE FROM {t} WHERE id = 1 RETURNING *",
        "DELETE FROM {t} WHERE v > 10",
        "TABLE {t}",
    ] {
        let outcome = |table| -> anyhow::Result<_> {
            let mut rows = session.rows(&statement.replace("{t}", table))?;
            rows.sort();
            let told =
                session.rows("WITH t AS (DELETE FROM told RETURNING what) TABLE t ORDER BY 1")?;
            Ok((rows, told))
        };
        assert_eq!(outcome("spread")?, outcome("plain")?, "{statement}");
    }
    constraint_triggers_fire_when_they_are_due(session)
}

/// Of a table as above, and what is done to it. `app.phase` tells when a trigger has fired.
const CONSTRAINTS: &str = "
CREATE CONSTRAINT TRIGGER {t}_k AFTER INSERT OR UPDATE OR DELETE ON {t} DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION tell_when();
CREATE CONSTRAINT TRIGGER {t}_m AFTER INSERT OR UPDATE OF v ON {t} DEFERRABLE
    FOR EACH ROW WHEN (NEW.v > 3) EXECUTE FUNCTION tell_when();
CREATE CONSTRAINT TRIGGER {t}_n AFTER DELETE ON {t} FOR EACH ROW EXECUTE FUNCTION tell_when();
SET app.phase = 1;
INSERT INTO {t} (id, v) SELECT g, g FROM generate_series(1, 9) g;
BEGIN;
SET app.phase = 2; INSERT INTO {t} (id, v) SELECT g, g FROM generate_series(11, 19) g;
SET app.phase = 3; SET CONSTRAINTS {t}_k IMMEDIATE;
SET app.phase = 4; UPDATE {t} SET v = v + 1 WHERE id < 14;
SAVEPOINT s; SET CONSTRAINTS ALL DEFERRED; DELETE FROM {t} WHERE id IN (1, 2, 3, 4); ROLLBACK TO s;
SAVEPOINT s; SET CONSTRAINTS ALL DEFERRED; DELETE FROM {t} WHERE id IN (5, 6, 7, 8); RELEASE s;
SAVEPOINT s; SET app.phase = 5; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO s;
SET app.phase = 6;
COMMIT;
";

/// At the end of the statement, with SET CONSTRAINTS, or with COMMIT; and not for what a
/// savepoint has undone.
fn constraint_triggers_fire_when_they_are_due(session: &Session) -> anyhow::Result<()> {
    session.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION tell_when() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             INSERT INTO told VALUES (concat_ws(' ', current_setting('app.phase'), right(TG_NAME, 1), TG_OP,
                 CASE WHEN TG_OP <> 'INSERT' THEN OLD::text END, '>', CASE WHEN TG_OP <> 'DELETE' THEN NEW::text END));
             RETURN NEW;
         END $$;
         CREATE FUNCTION check_balance() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             IF (SELECT sum({ODD_COLUMN}) FROM {ODD_TABLE}) <> 0 THEN
                 RAISE EXCEPTION 'entries are not balanced' USING ERRCODE = 'check_violation';
             END IF;
             RETURN NULL;
         END $$;
         RESET shardman.broadcast_ddl;
         DROP TABLE spread, plain"
         ))?;
    let mut told = Vec::new();
    for (table, how) in [
        ("spread", "WITH (distributed_by = 'id', num_parts = 6)"),
        ("plain", "PARTITION BY HASH (id)"),
    ] {
        session.run(&format!("CREATE TABLE {table} (id int PRIMARY KEY, v int) {how}"))?;
        if table == "plain" {
            session.run(
                "CREATE TABLE plain_0 PARTITION OF plain FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
            )?;
        }
        session.run(&CONSTRAINTS.replace("{t}", table))?;
        told.push(session.rows("WITH t AS (DELETE FROM told RETURNING what) TABLE t ORDER BY 1")?);
    }
    assert_eq!(told[0], told[1]);
    assert!(told[0].len() > 40);

    // Rows of all nodes are there when it is looked whether they fit together.
    session.run(&format!(
        "CREATE TABLE {ODD_TABLE} (id int PRIMARY KEY, {ODD_COLUMN} int) WITH (distributed_by = 'id', num_parts = 6);
         CREATE CONSTRAINT TRIGGER balanced AFTER INSERT OR UPDATE OR DELETE ON {ODD_TABLE} DEFERRABLE INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION check_balance();
         BEGIN; INSERT INTO {ODD_TABLE} SELECT g, 1 FROM generate_series(1, 6) g; INSERT INTO {ODD_TABLE} VALUES (7, -6); COMMIT"
         ))?;
    for id in 1..=6 {
        let change = format!("UPDATE {ODD_TABLE} SET {ODD_COLUMN} = 3 WHERE id = {id}");
        assert_eq!(session.failure(&change)?.code().code(), "23514");
    }
    assert_eq!(
        session.integer(&format!("SELECT sum({ODD_COLUMN}) FROM {ODD_TABLE} WHERE id < 7"))?,
        6
    );
    Ok(())
}

/// Of rows that a node changes by itself, too, triggers hear where the client is.
#[test]
fn triggers_hear_of_rows_that_merge_and_foreign_keys_change() -> anyhow::Result<()> {
    const COUNT: &str = "WITH t AS (DELETE FROM told RETURNING what) SELECT count(*) FROM t";
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             INSERT INTO told VALUES (concat_ws(' ', TG_TABLE_NAME, TG_NAME, TG_OP, CASE WHEN TG_OP <> 'INSERT' THEN OLD::text END,
                 '>', CASE WHEN TG_OP <> 'DELETE' THEN NEW::text END));
             RETURN NULL;
         END $$;
         RESET shardman.broadcast_ddl;
         CREATE TEMP TABLE told (what text)",
    )?;
    for (schema, how) in [("spread", "WITH (distributed_by = 'id', num_parts = 6)"), ("plain", "")]
    {
        session.run(&format!(
            "CREATE SCHEMA {schema}; SET search_path = {schema}, public;
             CREATE TABLE owner (id int PRIMARY KEY, v int) {how}"
        ))?;
        let item = "id int REFERENCES owner ON DELETE CASCADE, n int, w int, PRIMARY KEY (id, n)";
        let how = how.replace("num_parts = 6", "colocate_with = 'owner'");
        session.run(&format!("CREATE TABLE item ({item}) {how}"))?;
        session.run(
            "CREATE TRIGGER a AFTER INSERT OR DELETE ON owner FOR EACH ROW EXECUTE FUNCTION tell();
             CREATE TRIGGER b AFTER UPDATE OF id ON owner FOR EACH ROW EXECUTE FUNCTION tell();
             CREATE TRIGGER c AFTER UPDATE OF v ON owner FOR EACH ROW WHEN (NEW.v > 5) EXECUTE FUNCTION tell();
             CREATE TRIGGER d AFTER DELETE ON item FOR EACH ROW EXECUTE FUNCTION tell();
             CREATE CONSTRAINT TRIGGER e AFTER DELETE ON item DEFERRABLE INITIALLY DEFERRED
                 FOR EACH ROW EXECUTE FUNCTION tell()",
        )?;
    }
    let both = |statement: &str| -> anyhow::Result<Vec<_>> {
        let mut outcomes = Vec::new();
        for schema in ["spread", "plain"] {
            session.run(&format!("SET search_path = {schema}, public"))?;
            session.run(statement)?;
            outcomes.push(
                session.rows("WITH t AS (DELETE FROM told RETURNING what) TABLE t ORDER BY 1")?,
            );
        }
        assert_eq!(outcomes[0], outcomes[1], "{statement}");
        Ok(outcomes.remove(0))
    };
    both("INSERT INTO owner SELECT g, g FROM generate_series(1, 20) g")?;
    both("INSERT INTO item SELECT g, n, 0 FROM generate_series(1, 20) g, generate_series(1, 2) n")?;
    let merge = "MERGE INTO owner o USING (SELECT g AS id FROM generate_series(15, 24) g) s ON o.id = s.id
         WHEN MATCHED AND o.id < 17 THEN DELETE WHEN MATCHED THEN UPDATE SET v = 9 WHEN NOT MATCHED THEN INSERT VALUES (s.id, 1)";
    // Two rows deleted, with two items each that two triggers hear of; four updated, four inserted.
    assert_eq!(both(merge)?.len(), 2 + 8 + 4 + 4);
    for id in 1..=4 {
        assert_eq!(both(&format!("DELETE FROM owner WHERE id = {id}"))?.len(), 5);
    }
    assert_eq!(both("UPDATE owner SET v = v + 1")?.len(), 14);
    both("UPDATE owner SET v = 7 WHERE id = 5; UPDATE owner SET v = 7 WHERE id = 6")?;
    both(
        "INSERT INTO owner VALUES (30, 1); INSERT INTO owner VALUES (31, 1) ON CONFLICT (id) DO UPDATE SET v = 1",
    )?;
    both(
        "BEGIN; DELETE FROM owner WHERE id < 8; SAVEPOINT s; DELETE FROM owner; ROLLBACK TO s; COMMIT",
    )?;
    both("DELETE FROM owner o USING item i WHERE i.id = o.id AND i.n = 1")?;

    // What a trigger refuses has not happened.
    session.run(
        "SET search_path = spread, public; DELETE FROM owner; INSERT INTO owner SELECT g, g FROM generate_series(1, 8) g;
         INSERT INTO item SELECT g, 1, 1 FROM generate_series(1, 8) g; DROP TABLE told",
    )?;
    for id in 1..=8 {
        assert_eq!(
            session.failure(&format!("DELETE FROM owner WHERE id = {id}"))?.code().code(),
            "42P01"
        );
    }
    session.run("DROP TRIGGER a ON owner")?;
    for id in (1..=8).cycle().take(32) {
        let statement = format!("DELETE FROM owner WHERE id = {id}");
        assert_eq!(session.failure(&statement)?.code().code(), "42P01");
    }
    // That they have to be part of a transaction is found out once for each of the six partitions.
    let log = std::fs::read_to_string(cluster.dir().join("node2.log"))?;
    let refusals = log.matches("ERROR:  triggers of changed rows fire on another node").count();
    assert!((1..=6).contains(&refusals), "{refusals}");
    session.run("CREATE TEMP TABLE told (what text)")?;
    assert_eq!(session.integer("SELECT count(*) FROM owner JOIN item USING (id)")?, 8);
    assert_eq!(session.integer(COUNT)?, 0);
    Ok(())
}

/// `{how}` is empty for tables of one server. The children of a row are found and changed by foreign keys.
const FAMILY: &str = "
CREATE TABLE land (code int PRIMARY KEY) {copied};
CREATE TABLE owner (id int PRIMARY KEY, v int, twice int GENERATED ALWAYS AS (v * 2) STORED,
    land int REFERENCES land ON UPDATE CASCADE ON DELETE CASCADE) {how};
CREATE TABLE item (id int, n int, a int, b int, t text, PRIMARY KEY (id, n), FOREIGN KEY (id) REFERENCES owner ON DELETE CASCADE)
    {beside};
CREATE TABLE part (id int, n int, up int, side int, t text, PRIMARY KEY (id, n),
    CONSTRAINT k1 FOREIGN KEY (id, up) REFERENCES item (id, n) ON DELETE SET NULL (up) ON UPDATE CASCADE,
    CONSTRAINT k2 FOREIGN KEY (id, side) REFERENCES item (id, n) ON DELETE SET NULL (side) ON UPDATE CASCADE) {beside};
CREATE TRIGGER a BEFORE INSERT OR UPDATE OR DELETE ON owner FOR EACH ROW EXECUTE FUNCTION look();
CREATE TRIGGER a BEFORE INSERT OR UPDATE OR DELETE ON item FOR EACH ROW EXECUTE FUNCTION look();
CREATE TRIGGER a BEFORE INSERT OR UPDATE OR DELETE ON part FOR EACH ROW EXECUTE FUNCTION look();
CREATE TRIGGER b BEFORE UPDATE OF v ON owner FOR EACH ROW WHEN (NEW.v = 13) EXECUTE FUNCTION hold();
CREATE TRIGGER c AFTER UPDATE OR DELETE ON owner FOR EACH ROW EXECUTE FUNCTION look();
CREATE TRIGGER c AFTER UPDATE OR DELETE ON part FOR EACH ROW EXECUTE FUNCTION look();
";

/// Triggers BEFORE each row of MERGE and of foreign keys' actions do what they do on one server: they use
/// tables of all nodes and temporary ones, see settings, tell listeners, and change or hold the row.
#[test]
fn triggers_before_merge_and_foreign_keys_change_rows_run_in_their_session() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let mut session = cluster.session(1)?;
    cluster.superuser(1)?.run("CREATE ROLE keeper IN ROLE global ROLE app")?;
    session.run(
        "CREATE TABLE told (id serial PRIMARY KEY, what text) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TEMP TABLE here (what text);
         SET shardman.broadcast_ddl = on;
         CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$
         DECLARE seen text := concat_ws(' ', TG_WHEN, TG_TABLE_NAME, TG_OP, current_setting('app.who'), current_user,
             CASE WHEN TG_OP <> 'INSERT' THEN OLD::text END, '>', CASE WHEN TG_OP <> 'DELETE' THEN NEW::text END);
         BEGIN
             INSERT INTO told (what) VALUES (seen);
             INSERT INTO here VALUES (seen);
             PERFORM pg_notify('changes', TG_OP);
             IF TG_OP = 'DELETE' THEN RETURN OLD; END IF;
             IF TG_WHEN = 'BEFORE' AND TG_TABLE_NAME = 'owner' THEN NEW.v := NEW.v + 100; END IF;
             IF TG_WHEN = 'BEFORE' AND TG_TABLE_NAME <> 'owner' THEN NEW.t := concat(NEW.t, '+', left(TG_OP, 1)); END IF;
             RETURN NEW;
         END $$;
         CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         RESET shardman.broadcast_ddl; SET app.who = 'ann';
         GRANT ALL ON told, told_id_seq, here TO keeper",
    )?;
    for (schema, how, beside, copied) in [
        (
            "spread",
            "WITH (distributed_by = 'id', num_parts = 6)",
            "WITH (distributed_by = 'id', colocate_with = 'owner')",
            "WITH (replicated)",
        ),
        ("plain", "", "", ""),
    ] {
        session.run(&format!("CREATE SCHEMA {schema}; SET search_path = {schema}, public"))?;
        let family = FAMILY.replace("{how}", how).replace("{beside}", beside);
        session.run(&family.replace("{copied}", copied))?;
        // Foreign keys act with the rights of the owner.
        session.run(&format!(
            "GRANT ALL ON SCHEMA {schema} TO keeper; ALTER TABLE item OWNER TO keeper; ALTER TABLE part OWNER TO keeper"
        ))?;
    }
    let fill = "INSERT INTO land SELECT generate_series(1, 5);
         INSERT INTO owner (id, v, land) SELECT g, g, g % 3 + 1 FROM generate_series(1, 12) g;
         INSERT INTO item SELECT g, n, n, n FROM generate_series(1, 12) g, generate_series(1, 3) n;
         INSERT INTO part SELECT g, n, n, 1 FROM generate_series(1, 12) g, generate_series(1, 3) n";
    let merge =
        "MERGE INTO owner o USING (SELECT g AS id FROM generate_series(7, 18) g) s ON o.id = s.id
         WHEN MATCHED AND o.id < 9 THEN DELETE WHEN MATCHED AND o.id = 9 THEN UPDATE SET v = -87
         WHEN MATCHED THEN UPDATE SET v = 5 WHEN NOT MATCHED THEN INSERT VALUES (s.id, 1)";
    for statement in [
        fill,
        merge,
        "MERGE INTO owner o USING (VALUES (10), (10)) s (id) ON o.id = s.id WHEN MATCHED THEN UPDATE SET v = 0",
        "MERGE INTO owner o USING (VALUES (10)) s (id) ON o.id = s.id WHEN MATCHED THEN UPDATE SET v = 1",
        "DELETE FROM owner WHERE id = 1",
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT; DELETE FROM owner WHERE id IN (2, 11, 12); COMMIT",
        "DELETE FROM item WHERE n = 1 AND id = 3",
        "DELETE FROM item WHERE n = 1 AND id = 4",
        "UPDATE item SET n = n + 10 WHERE n = 1",
        "UPDATE item SET n = n + 10 WHERE id = 5 AND n = 2",
        "DELETE FROM item WHERE n > 2",
        "BEGIN; SAVEPOINT s; DELETE FROM owner; ROLLBACK TO s; DELETE FROM owner WHERE id < 7; COMMIT",
        "DELETE FROM owner; DELETE FROM land; DELETE FROM part",
        fill,
        "UPDATE land SET code = code + 10 WHERE code < 3",
        "DELETE FROM land WHERE code IN (3, 11)",
        "DELETE FROM land",
        "DELETE FROM part",
        fill,
        // The client's node runs this one, and the actions that it causes.
        &merge.replace("o.id = s.id", "o.id + 0 = s.id"),
    ] {
        let mut outcomes = Vec::new();
        for schema in ["spread", "plain"] {
            session.run(&format!("SET search_path = {schema}, public"))?;
            let code = session.run(statement).err().map(|error| format!("{error:#}"));
            let code = code.map(|error| error.contains("cannot affect row a second time"));
            let rows = session.rows(
                "SELECT 1, o::text FROM owner o UNION ALL SELECT 2, i::text FROM item i UNION ALL SELECT 3, p::text FROM part p
                 ORDER BY 1, 2",
            )?;
            let told =
                session.rows("WITH t AS (DELETE FROM told RETURNING what) TABLE t ORDER BY 1")?;
            let here =
                session.rows("WITH t AS (DELETE FROM here RETURNING what) TABLE t ORDER BY 1")?;
            assert_eq!(told, here, "{schema}: {statement}");
            outcomes.push((code, rows, told));
        }
        assert_eq!(outcomes[0], outcomes[1], "{statement}");
        assert_ne!(outcomes[0].0, Some(false), "{statement}");
    }
    session.run("SET search_path = spread, public; LISTEN changes")?;
    session.run(&merge.replace("(7, 18)", "(101, 106)"))?;
    assert_eq!(session.notification(Duration::from_secs(60))?.1, "INSERT");
    Ok(())
}

#[test]
fn a_trigger_changes_rows_that_lack_a_column_which_was_added_later() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(AUDITED)?;
    session.run(
        "INSERT INTO doc (id, t) SELECT i, 'old' FROM generate_series(1, 12) AS i;
         CREATE TRIGGER c BEFORE UPDATE ON doc FOR EACH ROW EXECUTE FUNCTION stamp();
         ALTER TABLE doc ADD COLUMN added int DEFAULT 5;
         UPDATE doc SET gone = 1",
    )?;
    let changed = "SELECT count(*) FROM doc WHERE t = 'old+doc+doc' AND added = 5 AND gone = 1";
    assert_eq!(session.integer(changed)?, 12);
    Ok(())
}

/// Runs each statement on a table whose `words` a built-in trigger keeps: as it is, and with a trigger that has all
/// BEFORE triggers fire on the client's node.
fn compare_beside_before_triggers(more: &[&str], statements: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE title (v text PRIMARY KEY)", "replicated")?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, v text REFERENCES title ON UPDATE CASCADE, words tsvector)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    let look = "TABLE t ORDER BY id";
    let setup = "INSERT INTO title VALUES ('old'), ('new');
        CREATE TRIGGER words BEFORE INSERT OR UPDATE ON t FOR EACH ROW
            EXECUTE FUNCTION tsvector_update_trigger(words, 'pg_catalog.simple', v);
        INSERT INTO t SELECT i, 'old' FROM generate_series(1, 12) AS i";
    let reading = "CREATE FUNCTION reads() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM pg_am; RETURN NEW; END';
        CREATE TRIGGER reads BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION reads()";
    twins.compare(&[&[setup], more, statements, &[reading], statements].concat(), look)
}

#[test]
fn built_in_triggers_know_which_columns_were_assigned() -> anyhow::Result<()> {
    compare_beside_before_triggers(
        &[],
        &[
            "MERGE INTO t USING generate_series(1, 999) AS i ON id = i WHEN MATCHED THEN UPDATE SET v = 'new'",
            "UPDATE title SET v = 'newer' WHERE v = 'new'",
            "INSERT INTO t SELECT id, 'old' FROM t ON CONFLICT (id) DO UPDATE SET v = excluded.v",
            "UPDATE t SET id = id + 100, v = 'newer'",
            "MERGE INTO t USING generate_series(1, 999) AS i ON id = i WHEN MATCHED THEN UPDATE SET words = 'own'",
            "UPDATE t SET v = 'old'; UPDATE title SET v = 'new' WHERE v = 'newer'",
        ],
    )
}

#[test]
fn a_trigger_after_update_of_a_column_fires_only_if_that_is_assigned() -> anyhow::Result<()> {
    compare_beside_before_triggers(
        &["CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE check_violation; END';
           CREATE TRIGGER fixed AFTER UPDATE OF id ON t FOR EACH ROW EXECUTE FUNCTION refuse()"],
        &["UPDATE t SET v = 'new'", "UPDATE t SET id = id WHERE id = 1", "UPDATE t SET id = id WHERE id = 1"],
    )
}

#[test]
fn deferred_triggers_keep_their_order_whatever_has_changed_the_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 2); INSERT INTO t SELECT generate_series(1, 6);
         CREATE TABLE seen (n serial, id int, v int); CREATE TABLE driver (v int);
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO seen (id, v) SELECT NEW.*; RETURN NULL; END';
         CREATE FUNCTION drive() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE t SET v = NEW.v; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER see AFTER UPDATE ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION see();
         CREATE TRIGGER drive AFTER INSERT ON driver FOR EACH ROW EXECUTE FUNCTION drive()",
    )?;
    session
        .run("INSERT INTO driver VALUES (1); UPDATE t SET v = 2; INSERT INTO driver VALUES (3)")?;
    assert_eq!(
        session.value("SELECT string_agg(v::text, '' ORDER BY id, n) FROM seen")?,
        "123".repeat(6)
    );
    Ok(())
}

#[test]
fn a_deferred_trigger_has_the_settings_of_the_commit() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE parent (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE t (id int REFERENCES parent ON DELETE CASCADE, v int) WITH (distributed_by = 'id', colocate_with = 'parent');
         CREATE TABLE ranged (id int, v int) WITH (distributed_by = 'id', num_parts = 2, partition_by = 'v', partition_bounds = '{{0,10}}');
         INSERT INTO parent SELECT generate_series(1, 6); INSERT INTO t TABLE parent;
         CREATE FUNCTION guard() RETURNS trigger LANGUAGE plpgsql
             AS $$BEGIN IF current_setting('app.closed') THEN RAISE check_violation; END IF; RETURN NULL; END$$;
         CREATE CONSTRAINT TRIGGER guard AFTER INSERT OR UPDATE OR DELETE ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION guard();
         CREATE CONSTRAINT TRIGGER guard AFTER INSERT ON ranged INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION guard()",
    )?;
    let key = regress::key_on_node(&cluster, "t", 2)?;
    for write in
        ["INSERT INTO t SELECT", "UPDATE t SET v = 1 WHERE id =", "DELETE FROM parent WHERE id ="]
    {
        let between = |first, last| {
            format!("SET app.closed = {first}; {write} {key}; SET app.closed = {last}")
        };
        are_refused(&one, &[(&between("off", "on"), "23514")])?;
        one.run(&between("on", "off"))?;
    }
    one.run("SET app.closed = on; INSERT INTO ranged SELECT generate_series(1, 6), 1; SET app.closed = off")?;
    assert_eq!(one.value("SELECT (SELECT count(*) FROM t) || ' ' || count(*) FROM ranged")?, "5 6");
    Ok(())
}

#[test]
fn a_trigger_prints_in_the_sessions_styles_whatever_has_changed_its_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    let printed = "concat(make_date(2020, 1, 2), make_interval(0, 1), pi(), quote_ident('a'))";
    one.run(&format!(
        "CREATE TYPE pair AS (d date, f float8);
         CREATE TABLE kind (id int PRIMARY KEY, p pair) WITH (replicated);
         CREATE TABLE far (id int, n int UNIQUE) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE t (id int PRIMARY KEY, kind int REFERENCES kind ON UPDATE CASCADE ON DELETE SET NULL,
                         far int, seen text) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO kind VALUES (1, ('2020-01-02', pi())); INSERT INTO far VALUES (1, 1);
         INSERT INTO t SELECT generate_series(1, 6), 1, 1;
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.seen = {printed}; RETURN NEW; END$$;
         CREATE TRIGGER see BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION see()"
    ))?;
    one.run("SET DateStyle = German; SET IntervalStyle = iso_8601; SET extra_float_digits = -5; SET quote_all_identifiers = on")?;
    for write in [
        "UPDATE kind SET id = 2",
        "UPDATE t SET seen = '' RETURNING (NULL, id)::pair",
        "ALTER TABLE t ADD FOREIGN KEY (far) REFERENCES far (n) ON UPDATE CASCADE; UPDATE far SET n = 2",
        "DELETE FROM kind",
    ] {
        one.run(write)?;
        assert_eq!(
            one.rows("SELECT DISTINCT seen FROM t")?,
            one.rows(&format!("SELECT {printed}"))?,
            "{write}"
        );
        assert_eq!(one.integer("SELECT count(*) FROM shardman.check_replicated('kind')")?, 0);
    }
    Ok(())
}

#[test]
fn an_inserted_row_does_not_get_the_setting_of_a_later_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, author text, seen text) WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.seen = current_setting('app.author'); RETURN NEW; END$$;
         CREATE TRIGGER see BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION see();
         CREATE FUNCTION act_as(text) RETURNS text LANGUAGE plpgsql AS $$BEGIN RETURN set_config('app.author', $1, true); END$$",
    )?;
    for rows in [
        "SELECT i, act_as(i::text) FROM generate_series(1, 20) AS i",
        "SELECT i, act_as(i::text) FROM generate_series(1, 20) AS i ON CONFLICT (id) DO UPDATE SET seen = ''",
        "SELECT i, set_config('app.author', i::text, true) FROM generate_series(21, 40) AS i",
    ] {
        one.run(&format!("INSERT INTO t {rows}"))?;
        assert_eq!(one.value("SELECT bool_and(author = seen) FROM t")?, "t", "{rows}");
    }
    Ok(())
}
