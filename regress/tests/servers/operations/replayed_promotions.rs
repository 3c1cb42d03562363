//! The promotion target drives a promotion, and crashes between the log's decision and its own commit. Its replica is then
//! the only copy of the partition, until its DDL queue has run the promotion again.

use regress::{Failpoint, TestCluster, eventually, keys_on_node};

use super::bank::BOUND;
use super::fault_matrix::all_is_well;
use super::promotion::{T, cluster_of, ensure_changed};
use crate::waiting::{pause_worker, until};

/// Has `begin` start the promotion of node 3's replica on node 1. That node is down until node 3 is active and has dropped
/// its partition.
fn replica_is_kept(begin: impl FnOnce(&TestCluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (key, target, two) =
        (keys_on_node(&cluster, T, 3)?[0], cluster.superuser(1)?, cluster.superuser(2)?);
    one.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    let (accepted, launcher) =
        (Failpoint::arm(&cluster, "ddl-accepted")?, pause_worker(&two, "job launcher")?);
    begin(&cluster)?;
    let driver = accepted.reached()?;
    drop(launcher);
    let drivers = "FROM pg_stat_activity WHERE backend_type = 'shardman job worker' AND backend_xid IS NOT NULL";
    assert_eq!(target.integer(&format!("SELECT count(*) {drivers}"))?, 1);
    // This lock holds the DDL queue up after the crash.
    target.run("BEGIN; SELECT FROM shardman.log_position WHERE queue = 'ddl' FOR UPDATE; PREPARE TRANSACTION 'queue'")?;
    cluster.on_node("start", 3)?;
    cluster.on_node("kill", 1)?;
    drop(driver);
    let source = cluster.superuser(3)?;
    until(&source, "count(*) = 0 FROM shardman.placement WHERE node_id = 3")?;
    until(&source, "state = 'active' FROM shardman.nodes WHERE id = 3")?;

    cluster.on_node("start", 1)?;
    let target = cluster.superuser(1)?;
    let held = || target.integer("SELECT count(*) FROM shardman.held_replica WHERE source = 3");
    eventually("the replica worker has looked at node 3", BOUND, || {
        let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
        Ok((held()? == 0 || log.contains("has yet to apply a schema change")).then_some(()))
    })?;
    assert_eq!(held()?, 1);
    target.run("ROLLBACK PREPARED 'queue'")?;
    all_is_well(&cluster)?;
    ensure_changed(&cluster.session(2)?, T, &[key])
}

#[test]
fn the_replica_of_a_drained_node_is_kept() -> anyhow::Result<()> {
    replica_is_kept(|cluster| {
        cluster.superuser(1)?.run("SELECT shardman.drain_node(3, promote => true)")
    })
}

#[test]
fn the_replica_of_a_failed_node_is_kept_after_its_return() -> anyhow::Result<()> {
    replica_is_kept(|cluster| cluster.on_node("kill", 3).map(drop))
}
