//! A node fails over while it commits a transaction that has written both a sharded table and a table with a log.

use anyhow::ensure;
use regress::{Failpoint, Session, TestCluster, keys_on_node};

use super::promotion::{
    T, cluster_of, ensure_changed, kill_during_commits, restart, resume_overruled_commit,
    until_failed_over,
};
use crate::waiting::{pause_worker, until};

/// Creates a table with a log of its own, whose rows 1 to 3 have a `v` of 0.
fn create_logged(cluster: &TestCluster, table: &str) -> anyhow::Result<()> {
    cluster.superuser(1)?.run(&format!("SELECT shardman.add_log('{table}')"))?;
    let one = cluster.session(1)?;
    one.run(&format!(
        "CREATE TABLE {table} (id int PRIMARY KEY, v int) WITH (replicated, log = '{table}')"
    ))?;
    one.run(&format!("INSERT INTO {table} SELECT generate_series(1, 3), 0"))?;
    // The tests pause the keeper of node 3, which has to start the log's worker first.
    ensure!(cluster.session(3)?.integer(&format!("SELECT count(*) FROM {table}"))? == 3);
    Ok(())
}

/// A cluster with [`T`] and the table `logged`.
fn cluster_with_log() -> anyhow::Result<(TestCluster, Session)> {
    let (cluster, one) = cluster_of(3)?;
    create_logged(&cluster, "logged")?;
    Ok((cluster, one))
}

#[test]
fn a_log_follows_the_outcome_of_a_failover() -> anyhow::Result<()> {
    let (cluster, one) = cluster_with_log()?;
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    // The second transaction would wait for the first one's turn in the same log.
    create_logged(&cluster, "lost")?;
    let (received, lost) =
        ([(T, own[0]), ("logged", 1)], [(T, own[1]), (T, other[0]), ("lost", 1)]);
    kill_during_commits(&cluster, 3, &received, &lost)?;
    until_failed_over(&one, 3)?;
    ensure_changed(&one, T, &[own[0]])?;
    ensure_changed(&one, "logged", &[1])?;
    ensure_changed(&one, "lost", &[])?;

    one.run("UPDATE logged SET v = 1 WHERE id = 2")?;
    restart(&cluster, 3, &one)?;
    let three = cluster.session(3)?;
    ensure_changed(&three, "logged", &[1, 2])?;
    ensure_changed(&three, "lost", &[])
}

#[test]
fn a_frozen_node_undoes_its_commit_of_a_table_with_a_log() -> anyhow::Result<()> {
    let (cluster, one) = cluster_with_log()?;
    let rows = [(T, keys_on_node(&cluster, T, 3)?[0]), ("logged", 1)];
    resume_overruled_commit(&cluster, pause_worker(&cluster.superuser(3)?, "keeper")?, &rows)?;
    until(&one, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    for node in 1..=3 {
        ensure_changed(&cluster.session(node)?, "logged", &[])?;
    }
    ensure_changed(&one, T, &[])
}

#[test]
fn a_decision_is_kept_until_the_log_knows_it() -> anyhow::Result<()> {
    let (cluster, one) = cluster_with_log()?;
    let (key, victim) = (keys_on_node(&cluster, T, 3)?[0], cluster.superuser(3)?);
    // The worker would tell the log, too.
    let _worker = pause_worker(&victim, "log worker")?;
    let (session, committed) = (cluster.session(3)?, Failpoint::arm(&cluster, "row-intent-ended")?);
    let sql =
        format!("UPDATE {T} SET v = 1 WHERE id = {key}; UPDATE logged SET v = 1 WHERE id = 1");
    let commit = std::thread::spawn(move || session.run(&sql));
    let _backend = committed.reached()?;
    victim.run("SELECT shardman.recover_xacts()")?;
    cluster.on_node("kill", 3)?;
    ensure!(commit.join().expect("no panic").is_err(), "the commit was acknowledged");
    until_failed_over(&one, 3)?;
    ensure_changed(&one, T, &[key])?;
    ensure_changed(&one, "logged", &[1])
}

#[test]
fn a_commit_that_waits_for_its_turn_can_be_interrupted() -> anyhow::Result<()> {
    let (cluster, one) = cluster_with_log()?;
    let admin = cluster.superuser(3)?;
    let worker = pause_worker(&admin, "log worker")?;
    one.run("UPDATE logged SET v = 1 WHERE id = 1")?;
    for (id, interrupt) in [(4, "pg_cancel_backend"), (5, "pg_terminate_backend")] {
        let session = cluster.session(3)?;
        session.run("SET shardman.consistency_model = 'optimistic'")?;
        let pid = session.value("SELECT pg_backend_pid()")?;
        let insert = format!("INSERT INTO logged VALUES ({id}, 1)");
        let commit = std::thread::spawn(move || session.failure(&insert));
        until(&one, &format!("count(*) = 1 FROM logged WHERE id = {id}"))?;
        admin.run(&format!("SELECT {interrupt}({pid})"))?;
        let failure = commit.join().expect("no panic")?;
        ensure!(!format!("{failure:?}").contains("timed out"), "{failure:?}");
        ensure!(id == 5 || failure.code().code() == "08007", "{failure:?}");
    }
    drop(worker);
    ensure_changed(&cluster.session(3)?, "logged", &[1, 4, 5])
}
