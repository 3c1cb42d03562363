//! Jobs on servers with as many background workers as PostgreSQL has by default: one is
//! left for them.

use std::time::Duration;

use anyhow::ensure;
use regress::{Shape, TestCluster, eventually, jobs};

#[test]
fn jobs_end_when_one_worker_has_to_do_for_all() -> anyhow::Result<()> {
    let libraries = "shared_preload_libraries=pg_stat_statements,shardman";
    let config = &["max_worker_processes=8", libraries];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT i, i FROM generate_series(1, 600) AS i",
    )?;
    // The driver and its node's task.
    one.run("CREATE INDEX CONCURRENTLY by_v ON t (v)")?;
    // A job that has others done, on the nodes that partitions go to.
    let drained = cluster.member_id(3)?;
    let job = cluster.superuser(1)?.integer(&format!("SELECT shardman.drain_node({drained})"))?;
    jobs::succeeded(&cluster, job)?;
    let held = format!("SELECT count(*) FROM shardman.parts WHERE node_id = {drained}");
    ensure!(one.integer(&held)? == 0);
    ensure!(one.integer("SELECT count(*) FROM t WHERE v > 0")? == 600);
    statements_are_those_of_users(&cluster)
}

#[test]
fn a_job_says_that_no_worker_is_left_for_it() -> anyhow::Result<()> {
    // As many as run all the time.
    let config = &["max_worker_processes=7"];
    let cluster = TestCluster::start(&Shape { nodes: 1, is_plain: false, config })?;
    let one = cluster.superuser(1)?;
    let job = one.integer("SELECT shardman.rebalance()")?;
    let message = format!("SELECT message FROM shardman.cmd_log WHERE id = {job}");
    eventually("the job says what it waits for", Duration::from_secs(30), || {
        Ok(one.value(&message)?.contains("raise max_worker_processes").then_some(()))
    })?;
    let detail = "SELECT detail FROM shardman.health() WHERE \"check\" = 'settings fit' AND NOT ok";
    ensure!(one.value(detail)?.contains("node 1 has max_worker_processes = 7"));
    Ok(())
}

/// What nodes say to each other around each transaction pushes no statement out.
fn statements_are_those_of_users(cluster: &TestCluster) -> anyhow::Result<()> {
    let (one, two) = (cluster.session(1)?, cluster.superuser(2)?);
    two.run("CREATE EXTENSION pg_stat_statements")?;
    for _ in 0..5 {
        one.run("UPDATE t SET v = v + 1")?;
    }
    let matching = |what: &str| {
        two.value(&format!(
            "SELECT coalesce(string_agg(query, '; '), '') FROM pg_stat_statements WHERE query ~ '{what}'"
        ))
    };
    // The session of shardmanctl, which is a client like any other, sets shardman.broadcast_ddl.
    assert_eq!(matching("PREPARE|COMMIT|SET shardman(?!.broadcast_ddl)")?, "");
    assert_ne!(matching("UPDATE.*t")?, "");
    Ok(())
}
