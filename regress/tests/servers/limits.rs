//! The refusals of `docs/limits.md` that need no scenario of their own.

use regress::TestCluster;

const SCHEMA: &[&str] = &[
    "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2)",
    "INSERT INTO t SELECT i, i FROM generate_series(1, 20) AS i",
    "CREATE TABLE child (id int CONSTRAINT fk REFERENCES t) WITH (distributed_by = 'id', colocate_with = 't')",
    "CREATE TABLE ranged (id int, day int, PRIMARY KEY (id, day)) PARTITION BY RANGE (day) WITH (distributed_by = 'id', num_parts = 2)",
    "CREATE TABLE early PARTITION OF ranged FOR VALUES FROM (0) TO (10)",
    "CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)",
    "SELECT shardman.add_log('l')",
    "CREATE DOMAIN label AS text",
    "CREATE TABLE logged (id int PRIMARY KEY, v label) WITH (replicated, log = 'l')",
    "CREATE TABLE plain (id serial PRIMARY KEY)",
    "CREATE SEQUENCE managed",
    "ALTER SEQUENCE managed SET (global)",
    "CREATE SCHEMA tenant",
    "SELECT shardman.distribute_schema('tenant')",
];

/// Statements, and a part of the message with which the last of them is refused.
#[rustfmt::skip]
const CASES: &[(&str, &str)] = &[
    ("SET standard_conforming_strings = off; CREATE TABLE n (id int, s text DEFAULT E'a\\\\b') WITH (distributed_by = 'id')", "with a backslash"),
    ("CREATE TABLE n (id int, v int, EXCLUDE (v WITH =)) WITH (distributed_by = 'id')", "constraint"),
    ("ALTER TABLE ranged ADD UNIQUE (id)", "must include"),
    ("CREATE TABLE n (id int, day int, FOREIGN KEY (id, day) REFERENCES ranged DEFERRABLE) WITH (distributed_by = 'id')", "cannot be deferrable"),
    ("CREATE TABLE n () WITH (replicated)", "it has no columns"),
    ("CREATE TABLE n (id int PRIMARY KEY) PARTITION BY LIST (id) WITH (replicated, log = 'l')", "a log cannot be partitioned"),
    ("CREATE TABLE n (id int) PARTITION BY LIST ((id + 1)) WITH (distributed_by = 'id')", "PARTITION BY of a sharded table"),
    ("CREATE TABLE n PARTITION OF ranged (CHECK (id > 0)) DEFAULT", "has its range or list"),
    ("DROP TABLE early, plain", "cannot drop ranges"),
    ("ALTER TABLE plain ADD FOREIGN KEY (id) REFERENCES t", "from a table that is not sharded"),
    ("ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES plain", "from sharded table"),
    ("ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES logged", "which has a log, from"),
    ("CREATE INDEX ON t ((t IS NULL))", "cannot read the whole row"),
    ("CREATE INDEX CONCURRENTLY ON t (v) WHERE t.* IS NULL", "cannot read the whole row"),
    ("ALTER TABLE t CLUSTER ON t_pkey", "cannot mark index clustered"),
    ("CREATE TRIGGER n AFTER DELETE ON t REFERENCING OLD TABLE AS o FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()", "is a partitioned table"),
    ("CREATE TABLE late PARTITION OF ranged DEFAULT; INSERT INTO ranged SELECT i, 1 FROM generate_series(1, 9) AS i; INSERT INTO ranged TABLE ranged ON CONFLICT (id, day) DO UPDATE SET day = 100", "invalid ON UPDATE specification"),
    ("SELECT shardman.broadcast_all_sql('DROP DOMAIN label CASCADE')", "cannot drop a part of table"),
    ("SELECT shardman.broadcast_all_sql('ALTER SEQUENCE managed RESTART')", "cannot alter a managed sequence"),
    ("ALTER TABLE child ADD w int CONSTRAINT far REFERENCES t; ALTER TABLE child ALTER w TYPE bigint, DROP CONSTRAINT far", "may drop the key"),
    ("ALTER TABLE r ADD n serial", "cannot add a serial column"),
    ("ALTER TABLE logged ADD n float8 DEFAULT random()", "cannot compute values for the rows"),
    ("ALTER TABLE logged DISABLE TRIGGER ALL", "all triggers of a table with a log"),
    ("ALTER TABLE t INHERIT plain", "inherit"),
    ("ALTER TABLE t SET (num_parts = 4, fillfactor = 50)", "by a statement of its own"),
    ("CREATE EXTENSION tsm_system_rows; SELECT * FROM t TABLESAMPLE system_rows (1)", "cannot take a TABLESAMPLE"),
    ("MERGE INTO t USING r ON t.id = r.id WHEN MATCHED AND v = 1 THEN UPDATE SET (v) = (SELECT 1) WHEN MATCHED THEN UPDATE SET (v) = (SELECT 2)", "only one action of a MERGE"),
    ("CREATE RULE n AS ON INSERT TO t DO INSTEAD NOTHING", "is not supported on sharded tables"),
    ("DECLARE c CURSOR FOR SELECT * FROM t; FETCH c; DELETE FROM t WHERE CURRENT OF c", "WHERE CURRENT OF"),
    ("CREATE TABLE n (id regclass) WITH (distributed_by = 'id')", "cannot be a distribution column"),
    ("CREATE UNLOGGED TABLE n (id int) WITH (distributed_by = 'id')", "table cannot be"),
    ("CREATE TABLE n () INHERITS (plain) WITH (distributed_by = 'id')", "cannot inherit"),
    ("CREATE TABLE n (id int DEFAULT nextval('plain_id_seq')) WITH (distributed_by = 'id')", "cannot draw from a sequence of one node"),
    ("ALTER SEQUENCE managed SET (global = false)", "cannot become one of this node"),
    ("CREATE DOMAIN pg_temp.d AS int; ALTER TABLE t ADD n pg_temp.d", "cannot depend on a temporary object"),
    ("CREATE UNIQUE INDEX n ON t (id); ALTER TABLE t ADD UNIQUE USING INDEX n", "ADD CONSTRAINT USING INDEX"),
    ("CREATE UNIQUE INDEX CONCURRENTLY ON logged (v)", "concurrently on a table with a log"),
    ("CREATE TABLE tenant.n (p point)", "in distributed schema"),
    ("CREATE TABLE tenant.n (id int, p point); ALTER TABLE tenant.n DROP id", "must keep a column"),
    ("ALTER TABLE t SET (partition_by = 'v')", "of a table cannot be changed"),
    ("SELECT shardman.undistribute_table('ranged')", "cannot redistribute table"),
    ("ALTER TABLE logged ADD FOREIGN KEY (id) REFERENCES r", "has a log and cannot have foreign key"),
    ("SELECT shardman.broadcast_all_sql('COMMIT')", "cannot run this statement on other nodes"),
    ("SELECT shardman.broadcast_all_sql('ALTER TABLE t ADD n int')", "or in a broadcast"),
    ("SELECT shardman.get_partition_for_value('t', VARIADIC ARRAY[1])", "VARIADIC arguments"),
    ("BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE t", "a SERIALIZABLE transaction"),
    ("BEGIN; INSERT INTO logged VALUES (1); PREPARE TRANSACTION 'n'", "cannot PREPARE"),
];

#[test]
fn the_listed_statements_are_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.superuser(1)?;
    SCHEMA.iter().try_for_each(|sql| session.run(sql))?;
    let mut wrong = Vec::new();
    for (sql, message) in CASES {
        match session.failure(sql) {
            Ok(error) if error.code().code() == "0A000" && error.message().contains(message) => {}
            other => wrong.push(format!("{sql}: {other:?}")),
        }
        session.run("ROLLBACK")?;
    }
    anyhow::ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
