//! What a statement reaches beyond what it names is changed on every node, or not at all.

use regress::{Session, TestCluster, schemas_are_equal};

use crate::privileges::superusers;
use crate::twins::are_unsupported;

const BROADCAST: &str = "SET shardman.broadcast_ddl = on";
const ALONE: &str = "RESET shardman.broadcast_ddl";
/// What there is in the schema public.
const LEFT: &str = "SELECT coalesce(string_agg(relname, ' ' ORDER BY relname), '') FROM pg_class
    WHERE relnamespace = 'public'::regnamespace";

#[test]
fn a_change_reaches_every_node_or_none() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    cascades(&cluster, &nodes)?;
    lists(&cluster, &nodes)?;
    partitions_and_children(&nodes)?;
    foreign_keys_of_ordinary_tables(&nodes)?;
    actions_that_move_rows(&nodes)?;
    objects_of_one_node(&nodes)?;
    concurrently(&nodes)?;
    rights(&cluster, &nodes)?;
    serial_becomes_identity(&cluster, &nodes)?;
    options_are_given_when_a_table_is_made(&cluster, &nodes)?;
    keys_that_change_are_followed(&cluster, &nodes)
}

/// Each object, made on every node, and what a managed table has of it.
const USED: [(&str, &str, &str); 9] = [
    (
        "TYPE mood",
        "CREATE TYPE mood AS ENUM ('glad')",
        "ALTER TABLE s ADD COLUMN m mood DEFAULT 'glad'",
    ),
    ("DOMAIN age", "CREATE DOMAIN age AS integer", "ALTER TABLE r ADD COLUMN a age DEFAULT 1"),
    (
        "FUNCTION f",
        "CREATE FUNCTION f(integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT $1'",
        "ALTER TABLE s ADD CONSTRAINT c CHECK (f(v) > 0)",
    ),
    (
        "FUNCTION f",
        "CREATE FUNCTION f(integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT $1'",
        "CREATE INDEX ON s (f(v))",
    ),
    (
        "FUNCTION f",
        "CREATE FUNCTION f() RETURNS integer LANGUAGE sql AS 'SELECT 1'",
        "ALTER TABLE s ALTER v SET DEFAULT f()",
    ),
    (
        "FUNCTION f",
        "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN new; END'",
        "CREATE TRIGGER t BEFORE INSERT ON r FOR EACH ROW EXECUTE FUNCTION f()",
    ),
    (
        "TABLE o",
        "CREATE TABLE o (u name)",
        "CREATE POLICY p ON s USING (EXISTS (SELECT FROM o WHERE u = current_user))",
    ),
    (
        "SCHEMA x",
        "CREATE SCHEMA x; CREATE TYPE x.mood AS ENUM ('glad')",
        "ALTER TABLE s ADD COLUMN m x.mood",
    ),
    ("EXTENSION citext", "CREATE EXTENSION citext", "ALTER TABLE s ADD COLUMN m citext"),
];

fn cascades(cluster: &TestCluster, nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run(
        "CREATE TABLE s (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO s SELECT i, i FROM generate_series(1, 20) AS i;
         CREATE TABLE r (id integer PRIMARY KEY, v integer) WITH (replicated);
         INSERT INTO r VALUES (1, 1)",
    )?;
    for (object, create, using) in USED {
        nodes[0].run(&format!("{BROADCAST}; {create}; {ALONE}; {using}"))?;
        let drop = format!("DROP {object} CASCADE");
        for node in nodes {
            let error = node.failure(&drop)?;
            assert_eq!(error.code().code(), "2BP01", "{drop} with {using}: {error}");
            assert!(error.hint().is_some_and(|hint| hint.contains("broadcast_ddl")), "{error}");
        }
        let read = "SELECT count(*) FROM s WHERE s IS NOT NULL OR id > 0";
        assert_eq!(nodes[1].integer(read)?, 20);
        // By itself, too: functions run statements.
        nodes[1].failure(&format!("DO $$ BEGIN EXECUTE '{drop}'; END $$"))?;
        nodes[1].run(&format!("{BROADCAST}; {drop}; {ALONE}"))?;
        assert_eq!(nodes[0].integer(read)?, 20);
        nodes[0].run("INSERT INTO r VALUES (2, 2); DELETE FROM r WHERE id = 2")?;
        schemas_are_equal(&superusers(cluster)?)?;
    }
    nodes[0].run("DROP TABLE s, r")
}

fn lists(cluster: &TestCluster, nodes: &[Session; 2]) -> anyhow::Result<()> {
    const MADE: &str = "SET shardman.broadcast_ddl = on;
        CREATE TABLE plain1 (a integer); CREATE INDEX plain1_a ON plain1 (a); CREATE TABLE plain2 (a integer);
        CREATE TABLE sharded (k serial) WITH (distributed_by = 'k', num_parts = 2);
        CREATE INDEX sharded_k ON sharded (k);
        CREATE TABLE repl (k integer PRIMARY KEY) WITH (replicated)";
    nodes[0].run(MADE)?;
    nodes[0].run("DROP INDEX plain1_a, sharded_k; CREATE TEMP TABLE own (a integer)")?;
    nodes[0].run("DROP TABLE plain1, sharded, own; DROP TABLE plain2, repl")?;
    for node in nodes {
        assert_eq!(node.value(LEFT)?, "");
    }
    // Otherwise what is not managed is this node's alone.
    nodes[0].run(MADE)?;
    nodes[0].run(&format!("{ALONE}; DROP TABLE plain1, sharded; DROP TABLE plain2, repl"))?;
    assert_eq!(nodes[0].value(LEFT)?, "");
    assert_eq!(nodes[1].value(LEFT)?, "plain1 plain1_a plain2");
    nodes[1].run("DROP TABLE plain1, plain2")?;
    schemas_are_equal(&superusers(cluster)?)?;
    relations_of_one_node_in_lists(nodes)
}

/// Other nodes leave out of a list what they do not have, and do the rest.
fn relations_of_one_node_in_lists(nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run(&format!(
        "{BROADCAST}; CREATE TABLE counted (a serial); CREATE SEQUENCE q;
         CREATE TABLE sharded (k integer) WITH (distributed_by = 'k', num_parts = 2);
         {ALONE}; CREATE TABLE here (a integer); CREATE SEQUENCE q_here"
    ))?;
    let rights = "SELECT concat_ws(' ', has_table_privilege('pg_monitor', 'sharded', 'SELECT'),
                                        has_table_privilege('pg_monitor', 'counted', 'SELECT'))";
    nodes[0].run("GRANT SELECT ON sharded, counted, here TO pg_monitor")?;
    assert_eq!(nodes[0].value(rights)?, "t t");
    assert_eq!(nodes[1].value(rights)?, "t f");
    nodes[0].run(&format!("{BROADCAST}; GRANT SELECT ON here, counted TO pg_monitor"))?;
    assert_eq!(nodes[1].value(rights)?, "t t");
    let locked = "SELECT count(*) FROM pg_locks WHERE mode = 'ExclusiveLock' AND relation = 'sharded'::regclass";
    nodes[0].run("BEGIN; LOCK TABLE here, sharded IN EXCLUSIVE MODE")?;
    assert_eq!(nodes[1].integer(locked)?, 1);
    // Sequences of ordinary columns are broadcast, too.
    nodes[0].run("COMMIT; DROP SEQUENCE q, q_here; DROP SEQUENCE counted_a_seq CASCADE")?;
    assert_eq!(nodes[1].value(LEFT)?, "counted sharded");
    nodes[0].run(&format!("DROP TABLE counted, sharded, here; {ALONE}"))
}

fn partitions_and_children(nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run(
        "CREATE TABLE p (id integer, d date) PARTITION BY RANGE (d);
         CREATE TABLE child (id integer, d date);
         CREATE TABLE s (id integer, d date) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE r (id integer PRIMARY KEY, d date) WITH (replicated)",
    )?;
    for statement in [
        "ALTER TABLE p ATTACH PARTITION s FOR VALUES FROM (MINVALUE) TO ('2021-01-01')",
        "ALTER TABLE p ATTACH PARTITION r DEFAULT",
        "ALTER TABLE child INHERIT r",
    ] {
        assert_eq!(nodes[0].failure(statement)?.code().code(), "0A000", "{statement}");
    }
    for statement in ["CREATE TABLE c () INHERITS (s)", "CREATE TABLE c () INHERITS (r)"] {
        let error = nodes[0].failure(statement)?;
        assert!(error.message().starts_with("cannot inherit from"), "{error}");
    }
    nodes[0].run("DROP TABLE p, child, s, r")
}

fn foreign_keys_of_ordinary_tables(nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE TABLE parent (id integer PRIMARY KEY);
         CREATE TABLE c_column (p integer REFERENCES parent);
         CREATE TABLE c_table (p integer, FOREIGN KEY (p) REFERENCES parent);
         CREATE TABLE c_alter (p integer);
         ALTER TABLE c_alter ADD CONSTRAINT named FOREIGN KEY (p) REFERENCES parent;
         ALTER TABLE c_alter ADD COLUMN q integer REFERENCES parent;
         CREATE SCHEMA f CREATE TABLE p (id integer PRIMARY KEY) CREATE TABLE c (p integer REFERENCES f.p)",
    )?;
    for node in nodes {
        let keys = "SELECT count(*) FROM pg_constraint
                    WHERE contype = 'f' AND connamespace::regnamespace::text IN ('public', 'f')";
        assert_eq!(node.integer(keys)?, 5);
        for table in ["c_column", "c_table", "c_alter"] {
            let error = node.failure(&format!("INSERT INTO {table} VALUES (1)"))?;
            assert_eq!(error.code().code(), "23503", "{table}");
        }
    }
    nodes[0].run("ALTER TABLE c_alter DROP CONSTRAINT named; DROP SCHEMA f CASCADE")?;
    nodes[0].run("DROP TABLE c_column, c_table, c_alter, parent; RESET shardman.broadcast_ddl")
}

fn actions_that_move_rows(nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run("CREATE TABLE parent (id integer PRIMARY KEY) WITH (replicated)")?;
    let child = |action: &str| {
        format!(
            "CREATE TABLE child (id integer REFERENCES parent {action}, v integer REFERENCES parent ON DELETE SET NULL ON UPDATE CASCADE) WITH (distributed_by = 'id', num_parts = 3)"
        )
    };
    let (deletion, update) = ("DELETE FROM parent", "UPDATE parent SET id = id + 10");
    // Each condition reads only the partitions to which the rows must have moved.
    for (action, change, moved) in [
        ("ON DELETE SET NULL", deletion, "id IS NULL"),
        ("ON UPDATE CASCADE", update, "id IN (11, 12, 13, 14, 15, 16)"),
        ("ON UPDATE SET NULL", update, "id IS NULL"),
        ("ON DELETE SET DEFAULT", deletion, "id IS NULL"),
    ] {
        nodes[0].run(&child(action))?;
        nodes[0].run(
            "INSERT INTO parent SELECT generate_series(1, 6); INSERT INTO child TABLE parent",
        )?;
        nodes[1].run(change)?;
        let found = nodes[0].integer(&format!("SELECT count(*) FROM child WHERE {moved}"))?;
        assert_eq!(found, 6, "{action}");
        nodes[0].run("DROP TABLE child; DELETE FROM parent")?;
    }
    nodes[0].run(&child("ON DELETE CASCADE"))?;
    nodes[0]
        .run("INSERT INTO parent VALUES (1), (2), (3); INSERT INTO child VALUES (1, 2), (2, 3)")?;
    nodes[1].run("DELETE FROM parent WHERE id = 1; UPDATE parent SET id = 4 WHERE id = 3")?;
    assert_eq!(nodes[0].value("SELECT string_agg(child::text, '') FROM child")?, "(2,4)");
    nodes[0].run("DROP TABLE child, parent")
}

/// While DDL is broadcast, statements pass by the nodes that do not have what they are about.
fn objects_of_one_node(nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run(BROADCAST)?;
    for statement in [
        "CREATE TABLE made_here AS SELECT 1 AS a",
        "CREATE INDEX ON made_here (a)",
        "CREATE INDEX CONCURRENTLY made_here_b ON made_here (a)",
        "ALTER TABLE made_here ADD b integer",
        "COMMENT ON TABLE made_here IS 'x'",
        "GRANT SELECT ON made_here TO PUBLIC",
        "CREATE VIEW over_it AS SELECT * FROM made_here",
        "DROP VIEW over_it",
        "CREATE MATERIALIZED VIEW m AS SELECT 1 AS a",
        "CREATE UNIQUE INDEX ON m (a)",
        "REFRESH MATERIALIZED VIEW CONCURRENTLY m",
        "GRANT SELECT ON m TO PUBLIC",
        "COMMENT ON MATERIALIZED VIEW m IS 'x'",
        "DROP MATERIALIZED VIEW m",
        "DROP TABLE made_here",
        "CREATE TEMP TABLE tmp (a integer)",
        "COMMENT ON TABLE tmp IS 'x'",
        "CREATE TEMP VIEW tv AS SELECT * FROM tmp",
        "CREATE VIEW becomes_temporary AS SELECT * FROM tmp",
        "CREATE RULE r AS ON INSERT TO tv DO INSTEAD INSERT INTO tmp VALUES (new.*)",
        "CREATE FUNCTION pg_temp.f() RETURNS integer LANGUAGE sql AS 'SELECT 1'",
        "SELECT lo_create(4711)",
        "GRANT SELECT ON LARGE OBJECT 4711 TO PUBLIC",
        "COMMENT ON LARGE OBJECT 4711 IS 'x'",
        "SELECT lo_unlink(4711)",
    ] {
        nodes[0].run(statement)?;
    }
    nodes[0].run(ALONE)?;
    assert_eq!(nodes[1].value(LEFT)?, "");
    Ok(())
}

fn concurrently(nodes: &[Session; 2]) -> anyhow::Result<()> {
    for statement in [
        BROADCAST,
        "CREATE TABLE t (a integer)",
        "CREATE TABLE p (a integer) PARTITION BY LIST (a)",
        "CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1)",
        "CREATE INDEX CONCURRENTLY t_a ON t (a)",
        "CREATE UNIQUE INDEX CONCURRENTLY ON t (a)",
        "DROP INDEX CONCURRENTLY t_a",
        "ALTER TABLE p DETACH PARTITION p1 CONCURRENTLY",
    ] {
        nodes[0].run(statement)?;
    }
    for node in nodes {
        let valid = "SELECT string_agg(indexrelid::regclass || ' ' || indisvalid, ' ') FROM pg_index WHERE indrelid = 't'::regclass";
        assert_eq!(node.value(valid)?, "t_a_idx true");
        assert_eq!(
            node.integer("SELECT count(*) FROM pg_inherits WHERE inhrelid = 'p1'::regclass")?,
            0
        );
    }
    nodes[0].run("DROP TABLE t, p, p1; RESET shardman.broadcast_ddl")
}

fn rights(cluster: &TestCluster, nodes: &[Session; 2]) -> anyhow::Result<()> {
    let superuser = cluster.superuser(1)?;
    superuser.run("CREATE ROLE clerk IN ROLE global; CREATE ROLE here")?;
    nodes[0].run(
        "SET shardman.broadcast_ddl = on; CREATE SCHEMA g; RESET shardman.broadcast_ddl;
         CREATE TABLE g.t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         GRANT USAGE ON SCHEMA g TO clerk; GRANT USAGE ON SCHEMA g TO here;
         ALTER DEFAULT PRIVILEGES IN SCHEMA g GRANT SELECT ON TABLES TO clerk;
         ALTER DEFAULT PRIVILEGES IN SCHEMA g GRANT INSERT ON TABLES TO here",
    )?;
    let may = "SELECT has_schema_privilege('clerk', 'g', 'USAGE')";
    assert_eq!(nodes[1].value(may)?, "t");
    nodes[1].run(
        "CREATE TABLE g.later (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    for node in nodes {
        assert_eq!(node.value("SELECT has_table_privilege('clerk', 'g.later', 'SELECT')")?, "t");
    }
    nodes[0].run("REVOKE USAGE ON SCHEMA g FROM clerk")?;
    assert_eq!(nodes[1].value(may)?, "f");
    nodes[0].run("DROP TABLE g.t, g.later; SET shardman.broadcast_ddl = on; DROP SCHEMA g CASCADE; RESET shardman.broadcast_ddl")?;
    superuser.run("DROP ROLE clerk; DROP ROLE here")
}

fn serial_becomes_identity(cluster: &TestCluster, nodes: &[Session; 2]) -> anyhow::Result<()> {
    nodes[0].run(
        "CREATE TABLE s (id serial PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4);
         ALTER TABLE s ALTER id DROP DEFAULT, ALTER id ADD GENERATED BY DEFAULT AS IDENTITY",
    )?;
    schemas_are_equal(&superusers(cluster)?)?;
    nodes[0].run("DROP TABLE s")
}

fn options_are_given_when_a_table_is_made(
    cluster: &TestCluster,
    nodes: &[Session; 2],
) -> anyhow::Result<()> {
    nodes[0].run(
        "CREATE TABLE s (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE o (id integer PRIMARY KEY) WITH (replicated = false, fillfactor = 70)",
    )?;
    assert_eq!(nodes[1].value("SELECT to_regclass('o') IS NULL")?, "t");
    nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE TABLE b (id integer) WITH (global = off, fillfactor = 70); RESET shardman.broadcast_ddl",
    )?;
    for node in nodes {
        let options = "SELECT reloptions FROM pg_class WHERE oid = 'b'::regclass";
        assert_eq!(node.value(options)?, "{fillfactor=70}");
    }
    for (statement, hint) in [
        ("ALTER TABLE s SET (partition_by = 'v')", "Make another table"),
        ("ALTER TABLE o SET (distributed_by = 'id')", "distribute_table"),
    ] {
        let error = nodes[0].failure(statement)?;
        assert_eq!(error.code().code(), "0A000", "{statement}: {error}");
        assert!(error.hint().is_some_and(|it| it.contains(hint)), "{statement}: {error:?}");
    }
    // Under this setting a change is this node's, whatever it is.
    let superusers = superusers(cluster)?;
    superusers[0].run(
        "SET shardman.sync_schema = off; CREATE INDEX here ON s (v); RESET shardman.sync_schema",
    )?;
    assert_eq!(nodes[1].value("SELECT to_regclass('here') IS NULL")?, "t");
    nodes[0].run("DROP INDEX here; CREATE INDEX on_all ON s (v)")?;
    superusers[0]
        .run("SET shardman.sync_schema = off; DROP INDEX on_all; RESET shardman.sync_schema")?;
    assert_eq!(nodes[0].value("SELECT to_regclass('on_all') IS NULL")?, "t");
    assert_eq!(nodes[1].value("SELECT to_regclass('on_all') IS NULL")?, "f");
    // It is mended there.
    superusers[1]
        .run("SET shardman.sync_schema = off; DROP INDEX on_all; RESET shardman.sync_schema")?;
    nodes[0]
        .run("SET shardman.broadcast_ddl = on; DROP TABLE s, o, b; RESET shardman.broadcast_ddl")
}

/// Actions of foreign keys write to tables of their own.
fn keys_that_change_are_followed(
    cluster: &TestCluster,
    nodes: &[Session; 2],
) -> anyhow::Result<()> {
    nodes[0].run(
        "CREATE TABLE country (code integer PRIMARY KEY) WITH (replicated);
         CREATE TABLE city (id integer PRIMARY KEY, cc integer REFERENCES country ON UPDATE CASCADE) WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE town (id integer PRIMARY KEY, cc integer REFERENCES country ON UPDATE CASCADE) WITH (replicated);
         INSERT INTO country VALUES (1); INSERT INTO city SELECT i, 1 FROM generate_series(1, 10) AS i;
         INSERT INTO town VALUES (1, 1)",
    )?;
    nodes[0].run("UPDATE country SET code = 2")?;
    nodes[1].run("UPDATE country SET code = 3")?;
    for node in nodes {
        assert_eq!(node.value("SELECT string_agg(DISTINCT cc::text, '') FROM city")?, "3");
        assert_eq!(node.value("SELECT cc FROM town")?, "3");
    }
    // Also to rows of the table itself.
    nodes[0].run(
        "CREATE TABLE staff (id integer PRIMARY KEY, boss integer REFERENCES staff ON UPDATE CASCADE) WITH (replicated);
         INSERT INTO staff VALUES (1, 1), (2, 1); UPDATE staff SET id = 10 WHERE id = 1",
    )?;
    for node in nodes {
        let staff = "SELECT string_agg(staff::text, '' ORDER BY id) FROM staff";
        assert_eq!(node.value(staff)?, "(2,10)(10,10)");
    }
    for node in 1..=2 {
        let log = std::fs::read_to_string(cluster.dir().join(format!("node{node}.log")))?;
        for warning in ["reference leak", "you don't own a lock"] {
            assert!(!log.contains(warning), "node {node} warns: {warning}");
        }
    }
    nodes[0].run("DROP TABLE city, town, country, staff")
}

#[test]
fn a_broadcast_gives_an_ordinary_table_no_key_that_cannot_hold() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    session.run(
        "SET shardman.broadcast_ddl = on; CREATE TABLE ordinary (k int);
         CREATE TABLE logged (k int PRIMARY KEY) WITH (replicated, log = 'events');
         CREATE TABLE parted (k int PRIMARY KEY) PARTITION BY LIST (k) WITH (replicated);
         CREATE TABLE sharded (k int PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 2)",
    )?;
    are_unsupported(
        &session,
        &[
            "ALTER TABLE ordinary ADD FOREIGN KEY (k) REFERENCES logged",
            "ALTER TABLE ordinary ADD other int REFERENCES parted",
            "ALTER TABLE ordinary ADD FOREIGN KEY (k) REFERENCES sharded",
        ],
    )?;
    session.run("RESET shardman.broadcast_ddl")?;
    let leaf = session.value("SELECT part_name FROM shardman.parts WHERE node_id = 1")?;
    let to_leaf = format!("CREATE TABLE other (k int REFERENCES shardman_data.{leaf})");
    assert_eq!(session.failure(&to_leaf)?.code().code(), "42809");
    Ok(())
}

#[test]
fn a_foreign_table_does_not_inherit_from_a_replicated_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let admin = cluster.superuser(1)?;
    admin.run(
        "CREATE TABLE t (k int) WITH (replicated);
         CREATE FOREIGN DATA WRAPPER idle; CREATE SERVER other FOREIGN DATA WRAPPER idle",
    )?;
    let failure = admin.failure("CREATE FOREIGN TABLE child () INHERITS (t) SERVER other")?;
    assert_eq!(failure.code().code(), "42809");
    Ok(())
}
