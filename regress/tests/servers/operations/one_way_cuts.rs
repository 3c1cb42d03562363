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

/// Has the proxy of each node of `to` refuse the nodes `from`, until `victim` has failed over and a row of it is written.
fn fails_over(cluster: &TestCluster, from: &[u16], to: &[u16], victim: u16) -> anyhow::Result<()> {
    let key = keys_on_node(cluster, T, victim)?[0];
    to.iter().for_each(|node| cluster.proxy(*node).refuse_nodes(from));
    let two = cluster.session(2)?;
    until_failed_over(&two, victim)?;
    eventually("the promoted replica is written", BOUND, || {
        two.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}")).map(Some)
    })?;
    to.iter().for_each(|node| cluster.proxy(*node).refuse_nodes(&[]));
    all_is_well(cluster)?;
    ensure_changed(&cluster.session(victim)?, T, &[key])
}

#[test]
fn a_node_that_nobody_can_connect_to_fails_over() -> anyhow::Result<()> {
    fails_over(&cluster_of(3)?, &[1, 2], &[3], 3)
}

#[test]
fn a_node_that_can_connect_to_nobody_fails_over() -> anyhow::Result<()> {
    fails_over(&cluster_of(3)?, &[3], &[1, 2], 3)
}

#[test]
fn a_node_without_a_vote_that_nobody_can_connect_to_fails_over() -> anyhow::Result<()> {
    let cluster = cluster_of(4)?;
    ensure!(cluster.superuser(1)?.value("SELECT voters FROM shardman.raft_status")? == "{1,2,3}");
    fails_over(&cluster, &[1, 2, 3], &[4], 4)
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
