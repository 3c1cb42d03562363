//! What planners know of sharded tables.

use std::time::Duration;

use regress::{Shape, TestCluster, eventually};

#[test]
fn statistics_of_whole_tables_refresh_by_themselves_on_every_node() -> anyhow::Result<()> {
    const BOUND: Duration = Duration::from_secs(60);
    let config = ["autovacuum=on", "autovacuum_naptime=1"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config: &config })?;
    cluster.session(1)?.run(
        "CREATE TABLE t (k int PRIMARY KEY, v int) WITH (distributed_by = 'k', num_parts = 4);
         INSERT INTO t SELECT i, i % 5 FROM generate_series(1, 5000) i",
    )?;
    for node in [1, 2] {
        let session = cluster.session(node)?;
        eventually("the planner knows the table", BOUND, || {
            let known = session.integer(
                "SELECT c.reltuples::int * s.n_distinct::int FROM pg_class c, pg_stats s
                 WHERE c.oid = 't'::regclass AND s.tablename = 't' AND s.attname = 'v' AND s.inherited
                 UNION ALL SELECT 0 LIMIT 1",
            )?;
            Ok((known == 25_000).then_some(()))
        })?;
    }
    // Foreign leaves that are recreated get theirs again.
    let session = cluster.session(1)?;
    session.run("ALTER TABLE t ADD UNIQUE (k, v)")?;
    eventually("the planner knows all partitions", BOUND, || {
        let unknown = "SELECT count(*) FROM pg_class WHERE relkind = 'f' AND reltuples < 0";
        Ok((session.integer(unknown)? == 0).then_some(()))
    })
}

#[test]
fn a_deadlock_ends_the_statistics_and_not_who_waits_for_them() -> anyhow::Result<()> {
    const BOUND: Duration = Duration::from_secs(60);
    let config = ["autovacuum=on", "autovacuum_naptime=1"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config: &config })?;
    let (here, there) = (cluster.session(1)?, cluster.session(2)?);
    here.run("CREATE TABLE t (k int PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 4)")?;
    let own = "SELECT min(part_name::text) FROM shardman.parts WHERE node_id = shardman.my_id()";
    // The worker reads all partitions, and waits for one on the other node.
    there.run(&format!("BEGIN; LOCK TABLE shardman_data.{}", there.value(own)?))?;
    here.run(&format!("ANALYZE shardman_data.{}", here.value(own)?))?;
    // Of a deadlock the transaction falls that has begun last.
    let begun = "SELECT coalesce(max((p ->> 'started')::numeric), 0)::text
                 FROM jsonb_array_elements(shardman.local_locks() -> 'processes') AS p
                      JOIN pg_stat_activity AS a ON a.pid = (p ->> 'pid')::int
                 WHERE a.backend_type = 'shardman statistics worker'";
    let superuser = cluster.superuser(1)?;
    let begun = eventually("statistics are made", BOUND, || {
        Ok(Some(superuser.value(begun)?).filter(|begun| begun != "0"))
    })?;
    anyhow::ensure!(begun == i64::MAX.to_string(), "{begun}");
    there.run("ROLLBACK")
}

#[test]
fn a_load_and_a_distribution_do_not_wait_for_autovacuum() -> anyhow::Result<()> {
    let config = ["autovacuum=on", "autovacuum_naptime=1d", "shardman.analyze_after_load=on"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config: &config })?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE loaded (k int) WITH (distributed_by = 'k', num_parts = 4);
         INSERT INTO loaded SELECT generate_series(1, 5000); CREATE TABLE distributed AS TABLE loaded",
    )?;
    session.run("SELECT shardman.distribute_table('distributed', 'k')")?;
    for session in [session, cluster.session(2)?] {
        eventually("the planner knows both tables", Duration::from_secs(120), || {
            let known = "SELECT count(*) FROM pg_class WHERE relname IN ('loaded', 'distributed') AND reltuples = 5000";
            Ok((session.integer(known)? == 2).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn analyze_compiles_no_query_of_the_extension() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run("CREATE TABLE t (k int) WITH (distributed_by = 'k', num_parts = 6); INSERT INTO t VALUES (1)")?;
    let session = cluster.superuser(1)?;
    session.run("SET enable_nestloop = off; SET enable_hashjoin = off; SET enable_sort = off")?;
    session.run("ANALYZE t")?;
    assert!(!session.value("SELECT pg_read_file('/proc/self/maps')")?.contains("llvmjit"));
    Ok(())
}
