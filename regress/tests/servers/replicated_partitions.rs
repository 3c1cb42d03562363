//! Replicated tables with partitions.

use std::thread;
use std::time::Duration;

use regress::{TestCluster, db_error, eventually, schemas_are_equal};

use crate::privileges::{allow_programs, superusers};
use crate::twins::{Twins, are_refused, dump_and_restore};

const ROWS: &str = "SELECT tableoid::regclass, * FROM t ORDER BY id, year";

const STATEMENTS: &[&str] = &[
    "ALTER TABLE t DROP gone",
    "CREATE TABLE t_0 PARTITION OF t FOR VALUES FROM (0) TO (10)",
    "CREATE TABLE t_1 PARTITION OF t FOR VALUES FROM (10) TO (20) PARTITION BY LIST (id)",
    "CREATE TABLE t_1_0 PARTITION OF t_1 FOR VALUES IN (10, 11)",
    "CREATE TRIGGER same BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    "CREATE INDEX ON t (v); CREATE TABLE t_1_rest PARTITION OF t_1 DEFAULT",
    "INSERT INTO kind VALUES (1), (2); INSERT INTO t SELECT i, i % 20, 'v' || i, 1 + i % 2 FROM generate_series(1, 100) AS i",
    "INSERT INTO t VALUES (1, 20)",
    "INSERT INTO t VALUES (1, 2, '', 3)",
    "UPDATE t SET v = 'one' WHERE id = 1 AND year = 1",
    "UPDATE t SET year = (year + 7) % 20 WHERE id % 3 = 0",
    "UPDATE t_1 SET id = id + 200 WHERE id < 12; DELETE FROM t_0 WHERE id > 90; INSERT INTO t_1_0 VALUES (10, 10)",
    "INSERT INTO t VALUES (1, 1, 'met'), (300, 15, 'new') ON CONFLICT (id, year) DO UPDATE SET v = excluded.v",
    "WITH gone AS (DELETE FROM t_0 WHERE id < 5 RETURNING *) INSERT INTO t SELECT id, year, 'back' FROM gone",
    "COPY t (id, year) FROM PROGRAM 'printf \"400,1\\n401,11\\n\"' (FORMAT csv)",
    "SELECT id FROM t WHERE year = 11 ORDER BY id FOR UPDATE SKIP LOCKED",
    "INSERT INTO s SELECT id FROM t; SELECT count(*), sum(year) FROM s JOIN t USING (id)",
    "SELECT year FROM s JOIN t USING (id) WHERE s.id = 401",
    "DELETE FROM kind WHERE id = 2",
    "ALTER TABLE t DETACH PARTITION t_0; INSERT INTO t_0 VALUES (500, -1)",
    "ALTER TABLE t ATTACH PARTITION t_0 FOR VALUES FROM (MINVALUE) TO (10)",
    "INSERT INTO older VALUES (30, 1); ALTER TABLE t ATTACH PARTITION older DEFAULT; UPDATE t SET v = v || '!'",
    "TRUNCATE t_1; DROP TABLE t_1_0; INSERT INTO t VALUES (10, 10)",
    "VACUUM ANALYZE t",
    // The node that joins gets the older rows all the same.
    "INSERT INTO kind VALUES (9); ALTER TABLE kind ADD CHECK (id < 9) NOT VALID",
];

#[test]
fn partitions_are_the_same_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    allow_programs(&cluster)?;
    let mut twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE s (id int)", "distributed_by = 'id', num_parts = 4")?;
    for table in [
        "kind (id int PRIMARY KEY)",
        "older (year int NOT NULL, id int NOT NULL, v text, kind int)",
        "t (gone int, id serial, year int, v text, kind int REFERENCES kind ON DELETE CASCADE, PRIMARY KEY (id, year))
             PARTITION BY RANGE (year)",
    ] {
        twins.create(&format!("CREATE TABLE {table}"), "replicated")?;
    }
    twins.compare(STATEMENTS, ROWS)?;
    cluster.dev(&["add"])?;
    twins.nodes.insert(0, cluster.session(3)?);
    twins.compare(&["UPDATE t SET year = year + 5"], ROWS)?;
    schemas_are_equal(&superusers(&cluster)?)?;
    dump_and_restore(&cluster, "s, t, kind")?;
    twins.compare(&["UPDATE t SET year = year - 3"], ROWS)?;

    let session = &twins.nodes[0];
    a_writer_follows_the_row_that_it_waited_for(&cluster)?;
    session.run("CREATE TABLE own (LIKE t); ALTER TABLE t ADD drawn float DEFAULT random()")?;
    assert_eq!(session.integer("SELECT count(*) FROM shardman.check_replicated('t')")?, 0);
    are_refused(
        session,
        &[
            ("ALTER TABLE t ATTACH PARTITION own FOR VALUES FROM (90) TO (91)", "0A000"),
            ("ALTER TABLE t_1 DETACH PARTITION t_1_rest CONCURRENTLY", "0A000"),
            ("CREATE INDEX CONCURRENTLY ON t (kind)", "0A000"),
            ("ALTER TABLE s ADD year int, ADD FOREIGN KEY (id, year) REFERENCES t", "0A000"),
            ("ALTER TABLE own ADD FOREIGN KEY (id, year) REFERENCES t", "0A000"),
            ("SELECT shardman.unreplicate_table('t_0')", "42809"),
        ],
    )?;
    session.run("SELECT shardman.unreplicate_table('t')")?;
    session.run(
        "ALTER TABLE t DROP CONSTRAINT t_kind_fkey; SELECT shardman.unreplicate_table('kind')",
    )?;
    session.run("SELECT shardman.replicate_table('kind')")?;
    assert_eq!(twins.nodes[1].integer("SELECT max(id) FROM kind")?, 9);
    are_refused(&twins.nodes[1], &[("INSERT INTO kind VALUES (10)", "23514")])?;
    for node in &twins.nodes {
        assert_eq!(
            node.value("SELECT array_agg(rel::regclass) FROM shardman.replicated_table")?,
            "{kind}"
        );
    }
    Ok(())
}

fn a_writer_follows_the_row_that_it_waited_for(cluster: &TestCluster) -> anyhow::Result<()> {
    const APPEND: &str = "UPDATE t SET v = v || '+' WHERE id = 600 RETURNING v";
    let (first, second) = (cluster.session(1)?, cluster.session(2)?);
    let behind = |change: &str| {
        first.run(&format!("BEGIN; {change}"))?;
        thread::scope(|scope| {
            let waiting = scope.spawn(|| second.rows(APPEND));
            eventually("the second writer waits", Duration::from_secs(30), || {
                Ok((first.integer("SELECT count(*) FROM pg_locks WHERE NOT granted")? > 0)
                    .then_some(()))
            })?;
            first.run("COMMIT")?;
            waiting.join().expect("no panic")
        })
    };
    first.run("INSERT INTO t VALUES (600, 1, '')")?;
    assert_eq!(behind(APPEND)?, [[Some("++".to_owned())]]);
    // Not into another partition, as in PostgreSQL.
    let error = behind("UPDATE t SET year = 15 WHERE id = 600").expect_err("the row has moved");
    assert_eq!(db_error(&error).map(|it| it.code().code()), Some("40001"), "{error:#}");
    assert!(behind("DELETE FROM t WHERE id = 600")?.is_empty());
    Ok(())
}
