//! Transactions whose row locks or writes are on a node that freezes and fails over, or whose coordinator does.

use anyhow::ensure;
use regress::{Failpoint, Session, TestCluster, keys_on_node};

use super::bank::add_standby;
use super::failover_wait::cluster_without_replicas;
use super::promotion::{T, cluster_of, until_failed_over};
use crate::waiting::{code_of, until};

/// A transaction of node 2 that has locked a row of node 3. It has used no table of node 1, where that row's replica is.
fn locker(cluster: &TestCluster, key: i64) -> anyhow::Result<Session> {
    let session = cluster.session(2)?;
    session.run(&format!("BEGIN; SELECT FROM {T} WHERE id = {key} FOR KEY SHARE"))?;
    Ok(session)
}

#[test]
fn a_commit_fails_if_its_locks_were_on_a_node_that_has_failed_over() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (here, there) = (keys_on_node(&cluster, T, 2)?, keys_on_node(&cluster, T, 3)?[0]);
    let mut sessions = Vec::new();
    for key in &here[..4] {
        sessions.push(locker(&cluster, there)?);
        sessions[sessions.len() - 1].run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    }
    cluster.on_node("pause", 3)?;
    let commits = until_failed_over(&one, 3).and_then(|()| {
        one.run(&format!("DELETE FROM {T} WHERE id = {there}"))?;
        Ok(sessions.iter().map(|session| session.run("COMMIT")).collect::<Vec<_>>())
    });
    cluster.on_node("resume", 3)?;
    for commit in commits? {
        ensure!(code_of(&commit) == Some("08006"), "{commit:?}");
    }
    Ok(())
}

#[test]
fn a_transaction_does_not_read_a_promoted_replica_that_lacks_its_writes() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (session, key) = (cluster.session(2)?, keys_on_node(&cluster, T, 3)?[0]);
    session.run(&format!("BEGIN; UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    cluster.on_node("pause", 3)?;
    let failed_over =
        until_failed_over(&one, 3).and_then(|()| until_failed_over(&cluster.session(2)?, 3));
    let read = session.run(&format!("SELECT v FROM {T} WHERE id = {key}"));
    cluster.on_node("resume", 3)?;
    failed_over?;
    ensure!(code_of(&read) == Some("08006"), "{read:?}");
    Ok(())
}

#[test]
fn a_promotion_waits_for_a_commit_that_relies_on_locks_of_the_former_node() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run("CREATE TABLE other (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    let written = [keys_on_node(&cluster, "other", 1)?[0], keys_on_node(&cluster, "other", 2)?[0]];
    let session = locker(&cluster, keys_on_node(&cluster, T, 3)?[0])?;
    session.run(&format!("INSERT INTO other VALUES ({}), ({})", written[0], written[1]))?;
    let failpoint = Failpoint::arm(&cluster, "commit-prepared")?;
    let commit = std::thread::spawn(move || session.run("COMMIT"));
    let backend = failpoint.reached()?;
    cluster.on_node("pause", 3)?;
    let waits = "count(*) > 0 FROM pg_locks WHERE classid = 'shardman.replica_level'::regclass AND NOT granted";
    let has_waited = until(&cluster.superuser(2)?, waits);
    backend.resume();
    let failed_over = until_failed_over(&one, 3);
    cluster.on_node("resume", 3)?;
    has_waited.and(failed_over)?;
    // The failover may have ended the transaction, which was in its way.
    let is_acknowledged = commit.join().expect("no panic").is_ok();
    until(&cluster.superuser(1)?, "count(*) = 0 FROM pg_prepared_xacts")?;
    let rows = one.integer(&format!(
        "SELECT count(*) FROM other WHERE id IN ({}, {})",
        written[0], written[1]
    ))?;
    ensure!(rows == 2 || rows == 0 && !is_acknowledged, "{rows} rows");
    Ok(())
}

#[test]
fn locks_of_a_frozen_server_end_when_its_standby_is_promoted() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (one, holder) = (cluster.session(1)?, cluster.session(3)?);
    let key = keys_on_node(&cluster, T, 1)?[0];
    holder.run(&format!("BEGIN; UPDATE {T} SET v = 9 WHERE id = {key}"))?;
    cluster.on_node("pause", 3)?;
    let written = (|| {
        until(&one, "count(*) = 0 FROM shardman.standbys")?;
        until(&one, "bool_and(state = 'active') FROM shardman.nodes")?;
        one.run("SET lock_timeout = '20s'")?;
        one.integer(&format!("UPDATE {T} SET v = v + 1 WHERE id = {key} RETURNING v"))
    })();
    cluster.on_node("kill", 3)?;
    ensure!(written? == 1);
    Ok(())
}
