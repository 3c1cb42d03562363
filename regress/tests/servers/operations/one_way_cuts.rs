//! Connections fail in one direction only, as behind a firewall rule.

use anyhow::ensure;
use regress::{TestCluster, eventually, keys_on_node};

use super::bank::BOUND;
use super::fault_matrix::all_is_well;
use super::promotion::{T, create, ensure_changed, until_failed_over};
use crate::waiting::until;

/// A cluster whose leader is node 1, with one partition of [`T`] on each node.
fn cluster_of(nodes: u16) -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::with_proxies(nodes)?;
    create(&cluster.session(1)?, T, nodes, 1)?;
    cluster.superuser(1)?.run("SELECT shardman.transfer_leadership(1)")?;
    Ok(cluster)
}

/// Has `cut(true)` hold until `victim` has failed over and a row of it is written, and then heals with `cut(false)`.
fn fails_over(cluster: &TestCluster, victim: u16, cut: impl Fn(bool)) -> anyhow::Result<()> {
    let key = keys_on_node(cluster, T, victim)?[0];
    cut(true);
    let two = cluster.session(2)?;
    until_failed_over(&two, victim)?;
    eventually("the promoted replica is written", BOUND, || {
        two.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}")).map(Some)
    })?;
    cut(false);
    all_is_well(cluster)?;
    ensure_changed(&cluster.session(victim)?, T, &[key])
}

/// The victim's replica node loses its stream, too, and has to stay in sync.
fn fails_over_if_nobody_can_connect(cluster: &TestCluster, victim: u16) -> anyhow::Result<()> {
    fails_over(cluster, victim, |is_cut| cluster.proxy(victim).refuse(is_cut))
}

#[test]
fn a_node_that_nobody_can_connect_to_fails_over() -> anyhow::Result<()> {
    fails_over_if_nobody_can_connect(&cluster_of(3)?, 3)
}

#[test]
fn a_leader_that_nobody_can_connect_to_fails_over() -> anyhow::Result<()> {
    fails_over_if_nobody_can_connect(&cluster_of(3)?, 1)
}

#[test]
fn a_node_that_can_connect_to_nobody_fails_over() -> anyhow::Result<()> {
    let cluster = cluster_of(3)?;
    fails_over(&cluster, 3, |is_cut| {
        for node in [1, 2] {
            cluster.proxy(node).refuse_nodes(if is_cut { &[3] } else { &[] });
        }
    })
}

#[test]
fn a_node_without_a_vote_that_nobody_can_connect_to_fails_over() -> anyhow::Result<()> {
    let cluster = cluster_of(4)?;
    ensure!(cluster.superuser(1)?.value("SELECT voters FROM shardman.raft_status")? == "{1,2,3}");
    fails_over_if_nobody_can_connect(&cluster, 4)
}

#[test]
fn a_leader_that_only_a_minority_can_connect_to_is_replaced() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(4)?;
    let admin = cluster.superuser(2)?;
    admin.run("SELECT shardman.transfer_leadership(1)")?;
    cluster.proxy(1).refuse_nodes(&[2, 3]);
    until(&admin, "leader <> 1 FROM shardman.raft_status")?;
    until(&admin, "array_agg(id) = '{1}' FROM shardman.nodes WHERE state = 'down'")
}
