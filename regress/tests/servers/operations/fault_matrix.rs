//! Each fault at each step of a distributed commit and of a failover.

use std::time::Instant;

use anyhow::ensure;
use cluster::txn::SECOND_PHASE_TIMEOUT;
use regress::{Failpoint, Session, TestCluster, eventually, is_refusal, keys_on_node};

use super::bank::{BOUND, add_standby};
use super::promotion::{T, cluster_of, ensure_changed, until_failed_over};
use crate::waiting::until;

/// The commands of `shardmanctl dev` that begin and end a fault.
type Fault = (&'static str, &'static str);
const CRASH: Fault = ("kill", "start");
const FREEZE: Fault = ("pause", "resume");

/// Waits until all nodes are active and nothing is prepared, and returns a superuser's session with each.
pub fn all_is_well(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    eventually("all nodes serve, and nothing is prepared", BOUND, || {
        let nodes = (1..=cluster.count()?).map(|node| cluster.superuser(node));
        let admins = nodes.collect::<anyhow::Result<Vec<_>>>()?;
        for admin in &admins {
            let left = admin.rows(
                "SELECT gid FROM pg_prepared_xacts UNION ALL SELECT name FROM shardman.nodes WHERE state NOT IN ('active', 'witness')",
            )?;
            ensure!(left.is_empty(), "{left:?}");
        }
        Ok(Some(admins))
    })
}

/// Node 3 commits a row on each node. It stands at `step` while `victim` suffers a fault, and goes on at once.
fn commit_with_fault(step: &str, victim: u16, (begin, end): Fault) -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let keys = [1, 2, 3].map(|node| keys_on_node(&cluster, T, node).map(|keys| keys[0]));
    let keys = keys.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let client = cluster.session(3)?;
    client.run(&format!("BEGIN; UPDATE {T} SET v = 1 WHERE id = ANY (ARRAY{keys:?})"))?;
    let failpoint = Failpoint::arm(&cluster, step)?;
    let commit = std::thread::spawn(move || client.run("COMMIT"));
    let backend = failpoint.reached()?;
    cluster.on_node(begin, victim)?;
    // The backend of a frozen coordinator goes on with its server.
    let backend = (victim == 3).then_some(backend);
    let failed_over = until_failed_over(&one, victim);
    cluster.on_node(end, victim)?;
    drop(backend);
    failed_over?;
    let answer = commit.join().expect("no panic");
    all_is_well(&cluster)?;
    // A coordinator that has not decided before its failover cannot commit any more.
    let is_committed = step == "commit-decided" || victim != 3;
    ensure!(
        if is_committed { !answer.as_ref().is_err_and(is_refusal) } else { answer.is_err() },
        "{answer:?}"
    );
    ensure_changed(&one, T, if is_committed { &keys } else { &[] })
}

/// Node 3 has crashed, and is back while the driver of its failover stands at `step`. Then `victim` crashes, or without
/// one only the driver.
fn failover_with_fault(step: &str, victim: Option<u16>) -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let key = keys_on_node(&cluster, T, 3)?[0];
    one.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    let failpoint = Failpoint::arm(&cluster, step)?;
    cluster.on_node("kill", 3)?;
    let driver = failpoint.reached()?;
    cluster.on_node("start", 3)?;
    match victim {
        Some(node) => drop(cluster.on_node("kill", node)?),
        None => (1..=2).try_for_each(|node| {
            let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'shardman job worker'";
            cluster.superuser(node)?.run(sql)
        })?,
    }
    drop(driver);
    if let Some(node) = victim {
        // Without its replicas, a failover that has decided nothing lets the node return.
        if (step, node) == ("failover-fenced", 1) {
            until(&cluster.superuser(2)?, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
        }
        cluster.on_node("start", node)?;
    }
    all_is_well(&cluster)?;
    ensure_changed(&cluster.session(2)?, T, &[key])
}

#[test]
fn the_standby_of_a_replica_node_is_not_promoted_in_the_middle_of_a_failover() -> anyhow::Result<()>
{
    let (cluster, one) = cluster_of(3)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(1), 4)?;
    let key = keys_on_node(&cluster, T, 3)?[0];
    one.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    let failpoint = Failpoint::arm(&cluster, "failover-finished")?;
    cluster.on_node("kill", 3)?;
    let driver = failpoint.reached()?;
    // The fenced node votes again, so that a majority is left.
    cluster.on_node("start", 3)?;
    cluster.on_node("kill", 1)?;
    drop(driver);
    let two = cluster.superuser(2)?;
    until(&two, "state = 'down' FROM shardman.nodes WHERE id = 1")?;
    until(
        &two,
        "bool_or(message LIKE '%on node 1, whose standby is not promoted%') FROM shardman.cmd_log",
    )?;
    cluster.on_node("start", 1)?;
    all_is_well(&cluster)?;
    ensure!(standby.session()?.value("SELECT pg_is_in_recovery()")? == "t");
    ensure_changed(&cluster.session(2)?, T, &[key])
}

#[test]
fn a_coordinator_that_freezes_before_its_decision_commits_nothing() -> anyhow::Result<()> {
    commit_with_fault("commit-prepared", 3, FREEZE)
}

#[test]
fn a_commit_gives_up_a_lost_participant_early_on_a_node_without_replicas() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let client = cluster.session(1)?;
    client.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    client.run("BEGIN; INSERT INTO t SELECT generate_series(1, 30)")?;
    let failpoint = Failpoint::arm(&cluster, "commit-decided")?;
    let commit = std::thread::spawn(move || client.run("COMMIT"));
    let backend = failpoint.reached()?;
    // The failover is due and does not end, so only the timeout ends the wait.
    cluster.on_node("kill", 3)?;
    standby.kill()?;
    let begun = Instant::now();
    drop(backend);
    commit.join().expect("no panic")?;
    ensure!(
        begun.elapsed() < SECOND_PHASE_TIMEOUT,
        "the commit has kept its locks for the full timeout"
    );
    Ok(())
}

#[test]
fn a_fenced_node_returns_if_its_replica_node_is_lost_too() -> anyhow::Result<()> {
    failover_with_fault("failover-fenced", Some(1))
}

#[test]
#[ignore = "takes three minutes"]
fn a_commit_is_whole_after_each_fault_at_each_step() -> anyhow::Result<()> {
    for step in ["commit-prepared", "commit-decided"] {
        for (victim, fault) in [(3, CRASH), (3, FREEZE), (2, CRASH), (2, FREEZE)] {
            commit_with_fault(step, victim, fault).map_err(|error| {
                error.context(format!("{} of node {victim} at {step}", fault.0))
            })?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "takes three minutes"]
fn a_failover_ends_after_each_fault_at_each_step() -> anyhow::Result<()> {
    for step in ["failover-fenced", "failover-finished", "failover-promoted"] {
        for victim in [None, Some(1), Some(2)] {
            failover_with_fault(step, victim)
                .map_err(|error| error.context(format!("{victim:?} at {step}")))?;
        }
    }
    Ok(())
}
