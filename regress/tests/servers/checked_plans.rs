//! Fast paths that fail, and `shardman.check_plans`.

use regress::{Failpoint, TestCluster};

const TABLE: &str = "CREATE TABLE t (k int) WITH (distributed_by = 'k', num_parts = 4);
                     INSERT INTO t SELECT generate_series(1, 20)";

fn lines_with(cluster: &TestCluster, text: &str) -> anyhow::Result<usize> {
    Ok(std::fs::read_to_string(cluster.dir().join("node1.log"))?.matches(text).count())
}

#[test]
fn the_general_plan_replaces_a_fast_path_that_fails() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.tolerate_internal_error("is armed");
    let session = cluster.session(1)?;
    session.run(TABLE)?;
    Failpoint::arm(&cluster, "node_statement")?;
    assert_eq!(session.integer("SELECT sum(k) FROM t")?, 210);
    assert_eq!(session.integer("SELECT shardman.planner_failures()")?, 1);
    assert_eq!(lines_with(&cluster, "fast path \"node_statement\" has failed")?, 1);
    Ok(())
}

#[test]
fn check_plans_warns_of_different_rows_only() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(TABLE)?;
    // The function's result stands for a wrong answer of one of the plans.
    session.run(
        "CREATE SEQUENCE s; SET plan_cache_mode = force_generic_plan;
         CREATE FUNCTION way() RETURNS text STABLE LANGUAGE plpgsql AS 'BEGIN RETURN current_setting(''shardman.enable_router''); END';
         PREPARE differs (int) AS SELECT way() FROM t WHERE k = $1; EXECUTE differs (1); SET shardman.check_plans = on",
    )?;
    assert_eq!(session.rows("SELECT k % 3, count(*), NULL FROM t GROUP BY 1")?.len(), 3);
    assert_eq!(session.integer("SELECT nextval('s') FROM t WHERE k = 1")?, 1);
    session.run(
        "WITH w AS (UPDATE t SET k = k + 100 WHERE k > 19) SELECT; EXPLAIN EXECUTE differs (1)",
    )?;
    session.run("SELECT count(*) FROM t TABLESAMPLE BERNOULLI (50)")?;
    assert_eq!(session.integer("SELECT max(k) FROM t")?, 120);
    assert_eq!(lines_with(&cluster, "return different rows")?, 0);
    assert_eq!(session.value("EXECUTE differs (1)")?, "on");
    assert_eq!(lines_with(&cluster, "return different rows")?, 1);
    session.run("DO 'DECLARE n int := 3; BEGIN PERFORM way() FROM t WHERE k < n; END'; EXPLAIN (VERBOSE) TABLE t")?;
    assert_eq!(lines_with(&cluster, "return different rows")?, 2);
    Ok(())
}

#[test]
fn check_plans_checks_a_parallel_query_in_its_leader() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(TABLE)?;
    session.run(
        "SET parallel_setup_cost = 0; SET parallel_tuple_cost = 0; SET min_parallel_table_scan_size = 0;
         SET max_parallel_workers_per_gather = 2; SET shardman.check_plans = on",
    )?;
    let plan = session.rows("EXPLAIN (ANALYZE) SELECT sum(k) FROM t")?;
    assert!(format!("{plan:?}").contains("Workers Launched"), "{plan:?}");
    assert_eq!(session.integer("SELECT sum(k) FROM t")?, 210);
    assert_eq!(lines_with(&cluster, "return different rows")?, 0);
    // The setting's value stands for a wrong answer of one of the plans.
    let differs = "SELECT sum(k), current_setting('shardman.enable_router') FROM t";
    let plan = session.rows(&format!("EXPLAIN (ANALYZE) {differs}"))?;
    assert!(format!("{plan:?}").contains("Workers Launched"), "{plan:?}");
    assert_eq!(lines_with(&cluster, "return different rows")?, 1);
    Ok(())
}
