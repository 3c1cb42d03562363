//! Statements that work on a plain table, and that PostgreSQL refuses on a partitioned one with foreign partitions.

use regress::TestCluster;

use crate::privileges::allow_programs;
use crate::twins::{Twins, are_refused};

#[test]
fn definitions_may_qualify_a_column_or_collate_the_key() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (name text, n int)", "distributed_by = 'name', num_parts = 4")?;
    twins.compare(
        &[
            "ALTER TABLE t ADD CHECK (t.n > 0), ADD twice int GENERATED ALWAYS AS (t.n * 2) STORED",
            "CREATE UNIQUE INDEX ON t (name COLLATE \"C\")",
            "INSERT INTO t SELECT i, i FROM generate_series(1, 9) AS i",
            "INSERT INTO t VALUES ('a', 0)",
            "ALTER TABLE t ALTER name TYPE varchar",
            "ALTER TABLE t DROP twice, ALTER n TYPE bigint USING t.n + 1",
            "INSERT INTO t VALUES ('1', 1)",
            "INSERT INTO t SELECT i, 7 FROM generate_series(1, 12) AS i ON CONFLICT (name) DO UPDATE SET n = 8",
        ],
        "TABLE t ORDER BY name",
    )?;
    are_refused(&twins.nodes[0], &[("ALTER TABLE t ADD CHECK (t IS NOT NULL)", "42703")])
}

#[test]
fn an_invalid_bound_of_a_range_gets_the_error_of_postgresql() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE r (k int, n int) PARTITION BY RANGE (n) WITH (distributed_by = 'k', num_parts = 2);
         CREATE TABLE l (k int, n int) PARTITION BY LIST (n) WITH (distributed_by = 'k', num_parts = 2)",
    )?;
    are_refused(
        &session,
        &[
            ("CREATE TABLE p PARTITION OF r FOR VALUES FROM (NULL) TO (9)", "42P17"),
            ("CREATE TABLE p PARTITION OF r FOR VALUES FROM (1, 1) TO (9, 9)", "42P16"),
            ("CREATE TABLE p PARTITION OF r FOR VALUES IN (1)", "42P16"),
            ("CREATE TABLE p PARTITION OF l FOR VALUES FROM (1) TO (9)", "42P16"),
        ],
    )
}

#[test]
fn copy_accepts_freeze() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    allow_programs(&cluster)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (k int) WITH (distributed_by = 'k', num_parts = 4)")?;
    session.run("TRUNCATE t; COPY t FROM PROGRAM 'seq 20' (FREEZE, FORMAT csv)")?;
    assert_eq!(cluster.session(2)?.integer("SELECT sum(k) FROM t")?, 210);
    Ok(())
}

#[test]
fn a_cursor_moves_backward_over_a_small_result() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k int, n int) WITH (distributed_by = 'k', num_parts = 4);
         INSERT INTO t SELECT i % 9, i FROM generate_series(1, 5000) AS i; ANALYZE t",
    )?;
    for condition in ["true", "k = 1", "k = 3"] {
        let rows = session.rows(&format!(
            "DECLARE c CURSOR FOR SELECT n FROM t WHERE {condition}; FETCH 3 c; FETCH PRIOR c"
        ))?;
        assert_eq!(rows[3], rows[1], "{condition}");
    }
    are_refused(
        &session,
        &[("SET work_mem = 64; DECLARE c CURSOR FOR TABLE t; FETCH 3 c; FETCH PRIOR c", "55000")],
    )
}

#[test]
fn writes_read_a_table_that_is_not_colocated() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE)",
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.create(
        "CREATE TABLE s (id int PRIMARY KEY, u int)",
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.compare(
        &[
            "INSERT INTO s SELECT i, i FROM generate_series(1, 6) AS i",
            "INSERT INTO t SELECT * FROM s ON CONFLICT DO NOTHING",
            "INSERT INTO t SELECT * FROM s ON CONFLICT (u) DO UPDATE SET u = excluded.u + t.id % 2 * 10",
            "INSERT INTO t SELECT * FROM s ORDER BY id ON CONFLICT DO NOTHING",
            "MERGE INTO t USING s ON t.id = s.id WHEN MATCHED AND t IS DISTINCT FROM s THEN UPDATE SET u = -s.u",
        ],
        "TABLE t ORDER BY id",
    )
}

#[test]
fn merge_inserts_into_a_partition_that_its_condition_excludes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    let ranges = "partition_by = 'n', partition_bounds = '{{0,5},{5,99}}'";
    twins.create("CREATE TABLE t (k int, n int)", "distributed_by = 'k', num_parts = 6")?;
    twins.create(
        "CREATE TABLE m (k int, n int, v int)",
        &format!("distributed_by = 'k', num_parts = 2, {ranges}"),
    )?;
    twins.compare(
        &[
            "INSERT INTO t VALUES (1, 1); INSERT INTO m VALUES (1, 1, 1)",
            "MERGE INTO t USING generate_series(1, 12) AS s ON t.k = s AND t.k = 1
             WHEN MATCHED THEN UPDATE SET n = (SELECT t.n + s) WHEN NOT MATCHED THEN INSERT VALUES (s, 0)",
            "MERGE INTO m USING (VALUES (1), (7)) AS s (n) ON m.k = 1 AND m.n = s.n AND m.n < 5
             WHEN MATCHED THEN UPDATE SET v = (SELECT m.v + s.n) WHEN NOT MATCHED THEN INSERT VALUES (1, s.n, 0)",
            "MERGE INTO m USING generate_series(1, 1) AS s ON k = s AND n < 5
             WHEN MATCHED THEN UPDATE SET n = 9, v = (SELECT v + s)",
            "MERGE INTO m USING (SELECT s, (SELECT -s) AS minus FROM generate_series(1, 1) AS s) AS s ON k = 1 AND n > 8
             WHEN MATCHED THEN UPDATE SET n = 1, v = minus",
            "MERGE INTO m USING (VALUES (2 IN (SELECT generate_series(1, 2)))) AS s (b) ON k = 1 AND n < 5
             WHEN MATCHED THEN UPDATE SET n = 9, v = b::int",
            "MERGE INTO t USING generate_series(21, 30) AS s ON k = s AND k = 1
             WHEN MATCHED THEN UPDATE SET n = (SELECT 5) WHEN NOT MATCHED THEN INSERT VALUES (s, 0)",
        ],
        "SELECT k, n, 0 FROM t UNION ALL TABLE m ORDER BY 1, 2, 3",
    )
}

#[test]
fn a_sub_select_in_merge_takes_no_trigger_from_a_row_that_changes_its_range() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE m (k int, n int, v int)
             WITH (distributed_by = 'k', num_parts = 4, partition_by = 'n', partition_bounds = '{{0,5},{5,99}}');
         INSERT INTO m SELECT generate_series(1, 8), 1, 0;
         CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.v := 7; RETURN NEW; END';
         CREATE TRIGGER mark BEFORE INSERT ON m FOR EACH ROW EXECUTE FUNCTION mark();
         MERGE INTO m USING generate_series(1, 8) AS s ON k = s
             WHEN MATCHED THEN UPDATE SET n = 9, v = (SELECT 1) WHEN NOT MATCHED THEN INSERT VALUES (s, 1, 0)",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM m WHERE (n, v) = (9, 7)")?, 8);
    let correlated = "MERGE INTO m USING generate_series(1, 8) AS s ON k = s AND n > 5
        WHEN MATCHED THEN UPDATE SET n = 1, v = (SELECT s)";
    are_refused(&session, &[(correlated, "0A000")])
}

#[test]
fn a_sample_is_the_same_within_a_statement_and_differs_between_executions() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run("CREATE TABLE t (k int) WITH (distributed_by = 'k', num_parts = 1); INSERT INTO t SELECT generate_series(1, 1000)")?;
    for node in [1, 2] {
        let session = cluster.session(node)?;
        session.run(
            "SET plan_cache_mode = force_generic_plan;
             PREPARE counted (real) AS SELECT count(*) FROM t TABLESAMPLE BERNOULLI ($1);
             PREPARE seeded (int) AS SELECT array_agg(k) FROM t TABLESAMPLE BERNOULLI (50) REPEATABLE ($1);
             PREPARE repeated (real) AS SELECT DISTINCT ARRAY(SELECT k FROM t TABLESAMPLE BERNOULLI ($1) WHERE k > i)
                 FROM generate_series(-3, 0) AS i",
        )?;
        assert!((300..700).contains(&session.integer("EXECUTE counted (50)")?));
        assert_eq!(session.value("EXECUTE seeded (1)")?, session.value("EXECUTE seeded (1)")?);
        assert_ne!(
            session.value("EXECUTE repeated (50)")?,
            session.value("EXECUTE repeated (50)")?
        );
    }
    Ok(())
}
