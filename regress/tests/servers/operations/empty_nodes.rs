//! A node without partitions coordinates transactions too, and other nodes keep its decisions.

use anyhow::ensure;
use regress::{Session, TestCluster, keys_on_node};

use super::fault_matrix::all_is_well;
use super::promotion::{
    T, cluster_of, ensure_changed, kill_during_commits, restart, until_failed_over,
};
use crate::waiting::until;

fn until_followed(session: &Session, node: u16, followers: &str) -> anyhow::Result<()> {
    let of_node = format!("FROM shardman.decision_followers WHERE node_id = {node}");
    until(session, &format!("in_sync = '{followers}' {of_node}"))
}

/// Node 3 has failed over and returned, and dies during two commits. Returns the rows of the one that node 1 has received.
fn lose_empty_coordinator() -> anyhow::Result<(TestCluster, Session, [i64; 2])> {
    let (cluster, one) = cluster_of(3)?;
    cluster.on_node("kill", 3)?;
    until_failed_over(&one, 3)?;
    restart(&cluster, 3, &one)?;
    until_followed(&one, 3, "{1}")?;
    until(&one, "count(*) = 3 FROM shardman.replicas WHERE in_sync")?;
    let (first, second) = (keys_on_node(&cluster, T, 1)?, keys_on_node(&cluster, T, 2)?);
    let rows = |at: usize| [(T, first[at]), (T, second[at])];
    kill_during_commits(&cluster, 3, &rows(0), &rows(1))?;
    Ok((cluster, one, [first[0], second[0]]))
}

#[test]
fn its_removal_leaves_no_transaction_in_doubt() -> anyhow::Result<()> {
    let (cluster, one, committed) = lose_empty_coordinator()?;
    let admin = cluster.superuser(1)?;
    admin.run("SELECT shardman.wait_cmd(shardman.rm_node(3, force => true))")?;
    for node in 1..=2 {
        until(&cluster.superuser(node)?, "count(*) = 0 FROM pg_prepared_xacts")?;
    }
    ensure_changed(&one, T, &committed)?;
    until(&admin, "count(*) = 0 FROM shardman_replica.commit_decision WHERE coordinator = 3")
}

#[test]
fn its_transactions_end_while_it_is_down_and_it_is_followed_again() -> anyhow::Result<()> {
    let (cluster, one, committed) = lose_empty_coordinator()?;
    until(&cluster.superuser(2)?, "count(*) = 0 FROM pg_prepared_xacts")?;
    ensure_changed(&one, T, &committed)?;
    until_failed_over(&one, 3)?;
    restart(&cluster, 3, &one)?;
    until_followed(&one, 3, "{1}")?;
    all_is_well(&cluster)?;
    ensure_changed(&cluster.session(3)?, T, &committed)
}

#[test]
fn a_lost_follower_is_replaced_and_none_is_left_without_replicas() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(4)?;
    let admin = cluster.superuser(2)?;
    admin.run("SELECT shardman.wait_cmd(shardman.drain_node(3, promote => true))")?;
    until(&admin, "bool_and(in_sync) AND count(*) = 4 FROM shardman.replicas")?;
    until_followed(&admin, 3, "{4}")?;
    cluster.on_node("kill", 4)?;
    until_followed(&admin, 3, "{1}")?;
    until_failed_over(&one, 4)?;
    restart(&cluster, 4, &one)?;
    until_followed(&admin, 3, "{4}")?;
    admin.run(&format!("SELECT shardman.set_replevel('{T}', 0)"))?;
    until(&admin, "bool_and(in_sync = '{}') FROM shardman.decision_followers")?;
    until(&cluster.superuser(4)?, "count(*) = 0 FROM shardman.copied_decisions")
}

#[test]
fn its_replicas_are_built_elsewhere_before_it_is_removed() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(4)?;
    let admin = cluster.superuser(2)?;
    admin.run("SELECT shardman.wait_cmd(shardman.drain_node(1))")?;
    let protected = "count(DISTINCT part_name) FROM shardman.replicas WHERE in_sync";
    until(&admin, &format!("4 = {protected}"))?;
    ensure!(admin.integer("SELECT count(*) FROM shardman.replicas WHERE node_id = 1")? > 0);
    drop(one);
    assert_eq!(admin.value("SELECT shardman.wait_cmd(shardman.rm_node(1))")?, "success");
    assert_eq!(admin.integer(&format!("SELECT {protected} AND node_id <> 1"))?, 4);
    assert_eq!(cluster.superuser(1)?.integer("SELECT count(*) FROM pg_prepared_xacts")?, 0);
    Ok(())
}
