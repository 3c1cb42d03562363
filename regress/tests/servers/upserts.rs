//! INSERT … ON CONFLICT, and statements with several parts that write, over partitions
//! of several nodes: rows, counts and errors are those of a plain table.

use regress::{Session, TestCluster, db_error};

use crate::privileges::administer;

/// What a statement gives: rows and how many it says it wrote, or an SQLSTATE.
#[derive(Debug, PartialEq)]
enum Outcome {
    Rows(Vec<Vec<Option<String>>>),
    Error(String),
}

fn outcome(session: &Session, sql: &str) -> anyhow::Result<Outcome> {
    match session.rows(sql) {
        Ok(mut rows) => {
            rows.sort();
            Ok(Outcome::Rows(rows))
        }
        Err(error) => match db_error(&error) {
            Some(db) => Ok(Outcome::Error(db.code().code().to_owned())),
            None => Err(error),
        },
    }
}

/// `{t}` is the table. Each runs through every node; rows stay from one to the next.
const STATEMENTS: &[&str] = &[
    "INSERT INTO {t} SELECT i, i, 's' || i, 'ok' FROM generate_series(1, 30) AS i ON CONFLICT DO NOTHING RETURNING *",
    "INSERT INTO {t} SELECT i, -i, 'n' FROM generate_series(20, 40) AS i ON CONFLICT (id) DO NOTHING RETURNING id",
    "INSERT INTO {t} SELECT i, 100 + i, 'n', 'sad' FROM generate_series(5, 45) AS i
         ON CONFLICT (id) DO UPDATE SET v = {t}.v + EXCLUDED.v, m = EXCLUDED.m WHERE {t}.id % 2 = 0 RETURNING *",
    "INSERT INTO {t} VALUES (1, 1, 'x'), (2, 2, 'y'), (50, 3, 'z')
         ON CONFLICT ON CONSTRAINT {t}_pkey DO UPDATE SET s = EXCLUDED.s || {t}.s, m = DEFAULT",
    "INSERT INTO {t} VALUES (1, 1, 'S1'), (2, 2, 'S2'), (3, 3, 'S3') ON CONFLICT (id, lower(s)) DO UPDATE SET s = 'by expression'",
    "INSERT INTO {t} SELECT i, 200 + i FROM generate_series(60, 66) AS i ON CONFLICT (id, v) WHERE v > 100 DO UPDATE SET s = 'by part'",
    "INSERT INTO {t} SELECT i, 200 + i FROM generate_series(60, 66) AS i ON CONFLICT (v) DO UPDATE SET s = ''",
    "WITH w AS (INSERT INTO {t} SELECT i, 1 FROM generate_series(1, 9) AS i ON CONFLICT (id) DO UPDATE SET v = 9 RETURNING id, v)
         SELECT sum(v), count(*) FROM w",
    "INSERT INTO {t} (id, v) SELECT id + 1, v FROM {t} ON CONFLICT (id) DO UPDATE SET (v, s) = (EXCLUDED.v + 1, 'from itself')",
    "INSERT INTO {t} AS target VALUES (7, 7), (8, 8), (9, 9)
         ON CONFLICT (id) DO UPDATE SET v = target.v + (SELECT count(*) FROM {t}), s = current_date::text RETURNING target.v, s = current_date::text",
    "BEGIN; INSERT INTO {t} VALUES (1), (2), (3), (4) ON CONFLICT (id) DO UPDATE SET v = 1;
     INSERT INTO {t} VALUES (1), (2), (3), (4) ON CONFLICT (id) DO UPDATE SET v = {t}.v + 1 RETURNING v; COMMIT",
    "INSERT INTO {t} VALUES (1, 5), (1, 6) ON CONFLICT (id) DO NOTHING",
    // Whether the row is new, as applications ask; for rows of one node.
    "INSERT INTO {t} VALUES (5, 5) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING xmax = 0, xmin IS NULL",
    "INSERT INTO {t} VALUES (6, 5) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING xmax = 0",
    "INSERT INTO {t} VALUES (81, 5) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING xmax = 0",
    "INSERT INTO {t} VALUES (82, 5) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING xmax = 0",
    "DO $$ DECLARE x xid; n int; BEGIN FOR i IN 81..86 LOOP
         INSERT INTO {t} VALUES (i, 0) ON CONFLICT (id) DO UPDATE SET v = 0;
         SELECT xmin INTO x FROM {t} WHERE id = i;
         UPDATE {t} SET v = 1 WHERE id = i AND xmin = x; GET DIAGNOSTICS n = ROW_COUNT;
         IF n <> 1 THEN RAISE 'not found by xmin'; END IF; END LOOP; END $$",
    // No row twice: within a request, between requests, among new rows, under RETURNING.
    "INSERT INTO {t} VALUES (1, 5), (1, 6) ON CONFLICT (id) DO UPDATE SET v = 5",
    "INSERT INTO {t} VALUES (2, 5), (2, 6) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING id",
    "INSERT INTO {t} VALUES (3, 5), (3, 6) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING id",
    "INSERT INTO {t} VALUES (4, 5), (4, 6) ON CONFLICT (id) DO UPDATE SET v = 5 RETURNING id",
    "INSERT INTO {t} VALUES (91, 5), (91, 6) ON CONFLICT (id) DO UPDATE SET v = 5 WHERE false",
    "INSERT INTO {t} VALUES (92, 5), (92, 6) ON CONFLICT (id) DO UPDATE SET v = 5 WHERE false",
    "INSERT INTO {t} VALUES (93, 5), (93, 6) ON CONFLICT (id) DO UPDATE SET v = 5 WHERE false",
    "INSERT INTO {t} SELECT i % 9000, 1 FROM generate_series(1, 18000) AS i ON CONFLICT (id) DO UPDATE SET v = 3",
    // What only the node that was asked can compute.
    "INSERT INTO {t} SELECT i, 7 FROM generate_series(1, 40) AS i
         ON CONFLICT (id) DO UPDATE SET v = least(plus({t}.v, EXCLUDED.v), 90) WHERE plus({t}.id, 0) % 3 <> 0 RETURNING *",
    "INSERT INTO {t} VALUES (1, 2), (2, 3), (200, 4), (3, 4) ON CONFLICT (id) DO UPDATE SET v = EXCLUDED.v + 10 + (random() * 0)::int",
    "INSERT INTO {t} VALUES (5, 2) ON CONFLICT (id) DO UPDATE SET v = EXCLUDED.v + 11 + (random() * 0)::int RETURNING *",
    "INSERT INTO {t} SELECT i, 1 FROM generate_series(1, 12) AS i
         ON CONFLICT (id) DO UPDATE SET v = (SELECT count(*) + EXCLUDED.v FROM {t} AS o WHERE o.id = {t}.id) RETURNING id, v",
    "INSERT INTO {t} AS x SELECT i, 1 FROM generate_series(1, 12) AS i
         ON CONFLICT (id) DO UPDATE SET (v, s) = (SELECT x.id + 20, 'both' || EXCLUDED.id) RETURNING x",
    "INSERT INTO {t} VALUES (1, 5), (2, 5), (3, 5), (3, 6) ON CONFLICT (id) DO UPDATE SET v = plus(1, 5)",
    "INSERT INTO {t} VALUES (1, 5), (4, 5), (301, 5), (301, 6) ON CONFLICT (id) DO UPDATE SET v = plus(1, 5) RETURNING id",
    "INSERT INTO {t} SELECT i, 1 FROM generate_series(1, 9) AS i ON CONFLICT (id) DO UPDATE SET v = plus(-1000, 1)",
    "CREATE TRIGGER a_marks BEFORE INSERT OR UPDATE ON {t} FOR EACH ROW EXECUTE FUNCTION marks();
     INSERT INTO {t} SELECT i, 1, 'new' FROM generate_series(1, 50) AS i
         ON CONFLICT (id) DO UPDATE SET v = plus(EXCLUDED.v, 1), s = EXCLUDED.s || 'excluded' RETURNING *;
     DROP TRIGGER a_marks ON {t}",
    // Rows that an UPDATE moves, with triggers that see and change them, or hold them back.
    "CREATE TRIGGER a_marks BEFORE UPDATE ON {t} FOR EACH ROW WHEN (OLD.id <> 9) EXECUTE FUNCTION marks();
     CREATE TRIGGER b_marks BEFORE UPDATE OF s ON {t} FOR EACH ROW EXECUTE FUNCTION marks();
     UPDATE {t} SET id = id + 1000 WHERE id < 30 RETURNING *",
    "UPDATE {t} SET id = -id, s = 'moved', m = 'ok' FROM generate_series(1000, 1040) AS i WHERE i = id; DROP TRIGGER a_marks ON {t}; DROP TRIGGER b_marks ON {t}",
    "UPDATE {t} SET id = -id WHERE id < 0",
    // Nor does a row that has moved move again.
    "INSERT INTO {t} (id, v) SELECT i, 1 FROM generate_series(7001, 7100) AS i",
    "UPDATE {t} SET id = id + 207, v = v + 1 WHERE id > 7000 AND v <= (SELECT max(id) FROM {t}) RETURNING id, v",
    "DELETE FROM {t} WHERE id > 7000 RETURNING id, v",
    // Parts of a statement do not see what the others do to the table.
    "INSERT INTO {t} (id, v) SELECT i, i % 5 FROM generate_series(5001, 5060) AS i",
    "WITH gone AS (DELETE FROM {t} WHERE id > 5000 AND v < 3 RETURNING id, v)
         INSERT INTO {t} (id, v) SELECT id + 100, v FROM gone RETURNING id, v",
    "WITH changed AS (UPDATE {t} SET v = v + 1 WHERE id > 5000 AND v < 3 RETURNING id, v)
         INSERT INTO {t} (id, v) SELECT id + 100, 1 FROM changed RETURNING id, v",
    "WITH new AS (INSERT INTO {t} (id, v) SELECT i, 1 FROM generate_series(5301, 5330) AS i RETURNING id)
         UPDATE {t} SET v = v + 10 WHERE id > 5000 AND v < (SELECT count(*) FROM new) RETURNING id, v",
    "WITH new AS (INSERT INTO {t} (id, v) SELECT i, 1 FROM generate_series(5401, 5430) AS i RETURNING id)
         DELETE FROM {t} WHERE id > 5000 AND v < (SELECT count(*) FROM new) RETURNING id, v",
    // What the row must still obey.
    "INSERT INTO {t} SELECT i, 1 FROM generate_series(1, 9) AS i ON CONFLICT (id) DO UPDATE SET v = -1000",
    "INSERT INTO {t} SELECT i, 1 FROM generate_series(1, 9) AS i ON CONFLICT (id) DO UPDATE SET v = 1 / (EXCLUDED.id - 5)",
    "ALTER TABLE {t} DROP COLUMN s; ALTER TABLE {t} ADD COLUMN s2 text DEFAULT 'q', ADD COLUMN twice int GENERATED ALWAYS AS (v * 2) STORED",
    "INSERT INTO {t} AS x (id, v, s2) SELECT i, 4, 'k' FROM generate_series(1, 12) AS i
         ON CONFLICT (id) DO UPDATE SET s2 = EXCLUDED.s2, v = x.v + EXCLUDED.v RETURNING x.*",
];

#[test]
fn upserts_mean_the_same_as_on_a_plain_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    nodes[0].run("SET shardman.broadcast_ddl = on; CREATE TYPE mood AS ENUM ('sad', 'ok');
                  CREATE FUNCTION plus(int, int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 + $2 WHERE $1 IS NOT NULL';
                  CREATE FUNCTION marks() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                      IF NEW.id % 7 = 0 THEN RETURN NULL; END IF;
                      NEW.v := NEW.v + 3; NEW.s := lower(TG_OP) || coalesce(NEW.s, ''); RETURN NEW; END $$;
                  RESET shardman.broadcast_ddl")?;
    // A table for each node, so that it begins like the plain one.
    for (at, node) in nodes.iter().enumerate() {
        let sharded = format!("s{at}");
        let plain = format!("p{at}");
        for (table, options) in
            [(&sharded, " WITH (distributed_by = 'id', num_parts = 6)"), (&plain, "")]
        {
            node.run(&format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, v int CHECK (v > -500), s text, m mood DEFAULT 'sad'){options};
                 CREATE UNIQUE INDEX ON {table} (id, lower(s)); CREATE UNIQUE INDEX ON {table} (id, v) WHERE v > 100"
            ))?;
        }
        for template in STATEMENTS {
            let [got, wanted] = [&sharded, &plain].map(|table| -> anyhow::Result<_> {
                let came = outcome(node, &template.replace("{t}", table))?;
                node.run("ROLLBACK")?;
                Ok((came, outcome(node, &format!("SELECT * FROM {table}"))?))
            });
            let (got, wanted) = (got?, wanted?);
            anyhow::ensure!(
                got == wanted,
                "through node {}: {template}\n{got:?}\n{wanted:?}",
                at + 1
            );
        }
    }
    // The count that a client is told.
    nodes[1].run(
        "DO $$ DECLARE n int; stay int := (SELECT count(*) FROM s0 WHERE id BETWEEN 1 AND 20); BEGIN
             INSERT INTO s0 SELECT i, 1 FROM generate_series(1, 3000) AS i ON CONFLICT (id) DO UPDATE SET v = 3 WHERE s0.id > 20;
             GET DIAGNOSTICS n = ROW_COUNT;
             IF n <> 3000 - stay THEN RAISE EXCEPTION 'counted % with % that stay', n, stay; END IF;
         END $$",
    )?;
    Ok(())
}

/// As a role that policies apply to. `{t}` is the table.
const UNDER_POLICIES: &[&str] = &[
    "INSERT INTO {t} SELECT i, 1, 1 FROM generate_series(1, 20) AS i ON CONFLICT (id) DO UPDATE SET v = {t}.v + 1 RETURNING *",
    // A row in the way that UPDATE may not touch, or not see.
    "INSERT INTO {t} VALUES (1, 1, 1), (25, 1, 1) ON CONFLICT (id) DO UPDATE SET v = 5",
    "INSERT INTO {t} VALUES (1, 1, 1), (35, 1, 1) ON CONFLICT (id) DO UPDATE SET v = 5",
    // What comes of the row.
    "INSERT INTO {t} VALUES (1, 1, 1), (2, 1, 1) ON CONFLICT (id) DO UPDATE SET owner = 2",
    // The row that was to be inserted.
    "INSERT INTO {t} VALUES (1, 1, 1), (2, 2, 1) ON CONFLICT (id) DO UPDATE SET v = 6",
    "INSERT INTO {t} VALUES (1, 1, 1), (2, 1, 1), (3, 1, 1), (90, 1, 7), (91, 1, 8) ON CONFLICT (id) DO UPDATE SET v = 7 WHERE {t}.id > 1 RETURNING id, v",
];

#[test]
fn policies_hold_for_the_rows_in_the_way_on_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    administer(&cluster, "CREATE ROLE tenant ROLE app")?;
    for (at, node) in nodes.iter().enumerate() {
        let (sharded, plain) = (format!("s{at}"), format!("p{at}"));
        for (table, options) in
            [(&sharded, " WITH (distributed_by = 'id', num_parts = 6)"), (&plain, "")]
        {
            node.run(&format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, owner int, v int){options};
                 INSERT INTO {table} SELECT i, 1 + (i > 20)::int + (i > 30)::int, 0 FROM generate_series(1, 40) AS i;
                 ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; GRANT ALL ON {table} TO tenant;
                 CREATE POLICY sees ON {table} FOR SELECT USING (owner < 3);
                 CREATE POLICY adds ON {table} FOR INSERT WITH CHECK (owner = 1);
                 CREATE POLICY changes ON {table} FOR UPDATE USING (owner = 1)"
            ))?;
        }
        for template in UNDER_POLICIES {
            let [got, wanted] = [&sharded, &plain].map(|table| -> anyhow::Result<_> {
                node.run("SET ROLE tenant")?;
                let came = outcome(node, &template.replace("{t}", table))?;
                node.run("RESET ROLE")?;
                Ok((came, outcome(node, &format!("SELECT * FROM {table}"))?))
            });
            let (got, wanted) = (got?, wanted?);
            anyhow::ensure!(
                got == wanted,
                "through node {}: {template}\n{got:?}\n{wanted:?}",
                at + 1
            );
        }
    }
    Ok(())
}

#[test]
fn policies_hold_for_what_triggers_make_of_a_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    administer(&cluster, "CREATE ROLE tenant ROLE app")?;
    let node = cluster.session(1)?;
    node.run(
        "CREATE FUNCTION give_away() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN IF NEW.v = 9 THEN NEW.owner := 2; END IF; RETURN NEW; END'",
    )?;
    node.run(
        "CREATE TABLE t (id int, owner int, v int, PRIMARY KEY (id, owner))
             WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT i, 1, 0 FROM generate_series(1, 6) AS i;
         ALTER TABLE t ENABLE ROW LEVEL SECURITY; GRANT ALL ON t TO tenant;
         CREATE POLICY own ON t USING (owner = 1)",
    )?;
    for (event, template) in [
        (
            "UPDATE",
            "INSERT INTO t VALUES ({id}, 1, 0) ON CONFLICT (id, owner) DO UPDATE SET v = {v}",
        ),
        ("UPDATE", "UPDATE t SET v = {v} WHERE id = {id}"),
        ("INSERT", "INSERT INTO t VALUES ({id} + 10, 1, {v})"),
        ("INSERT", "INSERT INTO t SELECT {id} * 100 + i, 1, {v} FROM generate_series(1, 2) AS i"),
    ] {
        node.run(&format!(
            "CREATE OR REPLACE TRIGGER give_away BEFORE {event} ON t FOR EACH ROW EXECUTE FUNCTION give_away()"
        ))?;
        node.run("SET ROLE tenant")?;
        for id in 1..=6 {
            let statement = template.replace("{id}", &id.to_string());
            let refused = node.failure(&statement.replace("{v}", "9"))?;
            assert_eq!(refused.code().code(), "42501", "{statement}: {refused:?}");
            node.run(&statement.replace("{v}", "1"))?;
        }
        node.run("RESET ROLE")?;
    }
    // The proposed row is checked even if it meets a conflict.
    node.run("SET ROLE tenant")?;
    for id in 1..=6 {
        let proposed = format!("INSERT INTO t VALUES ({id}, 1, 9) ON CONFLICT DO NOTHING");
        assert_eq!(node.failure(&proposed)?.code().code(), "42501", "{proposed}");
    }
    // A trigger may make a row acceptable.
    node.run(
        "RESET ROLE; TRUNCATE t;
         CREATE OR REPLACE FUNCTION give_away() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN NEW.owner := 1; RETURN NEW; END';
         SET ROLE tenant",
    )?;
    for id in 1..=6 {
        node.run(&format!("INSERT INTO t VALUES ({id}, 2, 0)"))?;
    }
    node.run("INSERT INTO t SELECT i, 2, 0 FROM generate_series(7, 20) AS i")?;
    assert_eq!(node.integer("SELECT count(*) FROM t")?, 20);
    Ok(())
}

#[test]
fn do_update_means_the_same_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    administer(&cluster, "CREATE EXTENSION citext; CREATE ROLE guest ROLE app")?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TYPE mood AS ENUM ('sad', 'glad');
         CREATE TABLE t (id int PRIMARY KEY, c citext, m mood, f float8, at timestamptz, s text)
             WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT g, 'a', 'sad' FROM generate_series(1, 12) AS g;
         SET extra_float_digits = -8; SET DateStyle = 'SQL, DMY'; SET TimeZone = 'Asia/Kolkata';
         SET standard_conforming_strings = off",
    )?;
    one.run(
        r"INSERT INTO t SELECT g, 'A' FROM generate_series(1, 12) AS g ON CONFLICT (id)
          DO UPDATE SET f = 0.1234567890123::float8, at = '2020-01-01 00:00+00', s = E'a\\b'
          WHERE t.c = excluded.c AND t.m = 'sad'",
    )?;
    one.run("RESET extra_float_digits; RESET DateStyle; RESET standard_conforming_strings")?;
    let right = r"SELECT count(*) FROM t WHERE f = 0.1234567890123 AND at = '2020-01-01 00:00+00' AND s = 'a\b'";
    assert_eq!(one.integer(right)?, 12);

    // The condition does not get to see a row that a policy hides.
    one.run(
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON t USING (s = 'guest');
         GRANT SELECT, INSERT, UPDATE ON t TO guest",
    )?;
    let remote = one.integer(
        "SELECT min(id) FROM t WHERE (shardman.get_partition_for_value('t', id)).rgid <> shardman.my_id()",
    )?;
    one.run("SET ROLE guest")?;
    let refused = one.failure(&format!(
        "INSERT INTO t (id, s) VALUES ({remote}, 'guest') ON CONFLICT (id) DO UPDATE SET f = 0 WHERE t.s::int = 1"
    ))?;
    assert_eq!(refused.code().code(), "42501", "{refused:?}");
    Ok(())
}

#[test]
fn a_key_that_was_not_named_decides_no_conflict() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, a int, v int, CONSTRAINT named UNIQUE (id, a), UNIQUE NULLS NOT DISTINCT (a, id))
             WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let insert = format!("INSERT INTO t VALUES ({})", regress::key_on_node(&cluster, "t", 2)?);
    session.run(&insert)?;
    let upsert = |target| format!("{insert} ON CONFLICT {target} DO UPDATE SET v = 5 RETURNING v");
    assert_eq!(session.failure(&upsert("ON CONSTRAINT named"))?.code().code(), "0A000");
    assert_eq!(session.integer(&upsert("(id, a)"))?, 5);
    Ok(())
}
