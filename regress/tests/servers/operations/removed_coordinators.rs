//! A node is removed whose transaction is committed on one participant and still prepared on another.

use regress::{Moment, Session, TestCluster};

use super::bank::BOUND;
use crate::waiting::{pause_worker, until};

/// Nodes 2 and 3 have the partitions of `t`.
fn cluster_with_empty_node() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::with_proxies(3)?;
    cluster
        .session(1)?
        .run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let admin = cluster.superuser(3)?;
    assert_eq!(admin.integer("SELECT min(node_id) FROM shardman.parts")?, 2);
    Ok((cluster, admin))
}

#[test]
fn a_removal_waits_for_transactions_of_the_node_that_are_in_doubt() -> anyhow::Result<()> {
    let (cluster, admin) = cluster_with_empty_node()?;
    let pause = |node| pause_worker(&cluster.superuser(node)?, "recovery worker");
    let paused = [pause(1)?, pause(2)?, pause(3)?];
    let second_phase = cluster.proxy(2).stop_at("COMMIT PREPARED", Moment::Request);
    // The coordinator answers when the second phase has timed out.
    cluster.session(1)?.run("INSERT INTO t SELECT generate_series(1, 20)")?;
    second_phase.cut();
    admin.run("SELECT shardman.rm_node(1)")?;
    until(&admin, "message ~ 'in doubt on node 2' FROM shardman.cmd_log")?;
    drop(paused);
    until(&admin, "count(*) = 2 FROM shardman.nodes")?;
    assert_eq!(admin.integer("SELECT count(*) FROM t")?, 20);
    Ok(())
}

#[test]
fn a_forced_removal_commits_a_schema_change_that_one_node_has_committed() -> anyhow::Result<()> {
    let (cluster, admin) = cluster_with_empty_node()?;
    let coordinator = cluster.session(1)?;
    coordinator
        .run("BEGIN; ALTER TABLE t ADD v int; INSERT INTO t SELECT generate_series(1, 20), 1")?;
    // This worker would record the outcome in the metadata log.
    let _paused = pause_worker(&cluster.superuser(1)?, "schema worker")?;
    let second_phase = cluster.proxy(2).stop_at("COMMIT PREPARED", Moment::Request);
    let committing = std::thread::spawn(move || coordinator.run("COMMIT"));
    second_phase.wait(BOUND)?;
    until(&admin, "count(*) = 0 FROM pg_prepared_xacts")?;
    cluster.on_node("kill", 1)?;
    second_phase.cut();
    assert!(committing.join().expect("the session's thread").is_err());

    admin.run("SELECT shardman.rm_node(1, force => true)")?;
    until(&admin, "count(*) = 2 FROM shardman.nodes")?;
    let two = cluster.session(2)?;
    until(&two, "count(*) = 0 FROM pg_prepared_xacts")?;
    assert_eq!(two.integer("SELECT sum(v) FROM t")?, 20);
    Ok(())
}
