//! Advisory locks of all nodes while nodes are lost and come back.

use std::time::{Duration, Instant};

use regress::{Session, Shape, TestCluster, eventually};

const BOUND: Duration = Duration::from_secs(30);

/// Whether somebody else could have lock 7. It is free again if so.
fn is_free(session: &Session) -> anyhow::Result<bool> {
    Ok(session.value("SELECT shardman.try_advisory_xact_lock(7)")? == "t")
}

/// Waits until a new lock can be had; meanwhile requests fail soon, and lock 7 is not given away.
fn new_locks_go_on(session: &Session) -> anyhow::Result<()> {
    eventually("locks can be had again", BOUND, || {
        let begin = Instant::now();
        let taken = session.run("SELECT shardman.advisory_lock(8); SELECT pg_advisory_unlock(8)");
        assert!(begin.elapsed() < Duration::from_secs(10));
        assert!(!is_free(session).unwrap_or_default());
        Ok(taken.is_ok().then_some(()))
    })
}

/// Waits until the session's node has heard that all four nodes are active.
fn knows_all_as_active(session: &Session) -> anyhow::Result<()> {
    eventually("the node is back", BOUND, || {
        let active = "SELECT count(*) FROM shardman.nodes WHERE state = 'active'";
        Ok((session.integer(active)? == 4).then_some(()))
    })
}

#[test]
fn they_are_kept_through_the_loss_of_one_node_after_the_other() -> anyhow::Result<()> {
    let cluster = TestCluster::start(&Shape {
        nodes: 4,
        is_plain: false,
        config: &["shardman.node_timeout=3s", "shardman.global_advisory_locks=on"],
    })?;
    let (holder, other) = (cluster.session(3)?, cluster.session(4)?);
    holder.run("SELECT shardman.advisory_lock(7)")?;
    for node in [1, 2, 1] {
        assert!(!is_free(&other)?);
        cluster.on_node("kill", node)?;
        new_locks_go_on(&other)?;
        cluster.on_node("start", node)?;
        knows_all_as_active(&other)?;
        assert!(!is_free(&other)?);
        knows_all_as_active(&holder)?;
        // Whatever it runs, its locks are looked after.
        holder.run("SELECT 1")?;
    }
    assert_eq!(holder.value("SELECT shardman.advisory_unlock(7)")?, "t");
    assert!(is_free(&other)?);

    // A session that has lost one is told.
    holder.run("SELECT shardman.advisory_lock(7)")?;
    for node in [1, 2] {
        cluster.on_node("kill", node)?;
        cluster.on_node("start", node)?;
    }
    let error = holder.failure("SELECT 1")?;
    assert!(error.message().contains("advisory lock on 7"), "{error:?}");
    eventually("the lock can be had", BOUND, || {
        Ok(is_free(&other).unwrap_or(false).then_some(()))
    })?;
    holder.run("SELECT 1")
}
