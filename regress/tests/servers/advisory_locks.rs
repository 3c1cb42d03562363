//! Advisory locks of all nodes while nodes are lost and come back.

use std::time::Duration;

use regress::{Moment, Session, Shape, TestCluster, eventually, key_on_node};

use crate::waiting::until;

const BOUND: Duration = Duration::from_secs(30);

/// Whether somebody else could have lock 7. It is free again if so.
fn is_free(session: &Session) -> anyhow::Result<bool> {
    Ok(session.value("SELECT shardman.try_advisory_xact_lock(7)")? == "t")
}

/// Waits until a new lock can be had; meanwhile requests fail, and lock 7 is not given away.
fn new_locks_go_on(session: &Session) -> anyhow::Result<()> {
    eventually("locks can be had again", BOUND, || {
        let taken = session.run("SELECT shardman.advisory_lock(8); SELECT pg_advisory_unlock(8)");
        if let Err(error) = &taken {
            assert!(regress::db_error(error).is_some(), "the request has no answer: {error:#}");
        }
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

fn assert_is_lost(holder: &Session, statement: &str) -> anyhow::Result<()> {
    let error = holder.failure(statement)?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(error.message().contains("advisory lock on 7"), "{error:?}");
    Ok(())
}

#[test]
fn a_rolling_restart_gives_no_lock_to_a_second_session() -> anyhow::Result<()> {
    let config = &["shardman.node_timeout=3s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?;
    let (holder, other) = (cluster.session(3)?, cluster.session(3)?);
    let are_active = |count: i64| {
        eventually("the log has noted it", BOUND, || {
            let active =
                other.integer("SELECT count(*) FROM shardman.nodes WHERE state = 'active'")?;
            Ok((active == count).then_some(()))
        })
    };
    cluster.on_node("stop", 1)?;
    are_active(2)?;
    holder.run("SELECT shardman.advisory_lock(7)")?;
    cluster.on_node("start", 1)?;
    are_active(3)?;
    cluster.on_node("stop", 2)?;
    cluster.on_node("start", 2)?;
    are_active(3)?;
    assert!(!is_free(&other)?);
    // One node of three is no proof that nobody else has had it.
    assert_is_lost(&holder, "SELECT 1")?;
    assert!(is_free(&other)?);
    Ok(())
}

#[test]
fn a_lock_protects_its_holders_commit_on_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(4)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 50) AS i",
    )?;
    let counter = format!("SELECT v FROM t WHERE id = {}", key_on_node(&cluster, "t", 4)?);

    // The nodes that keep the lock commit their parts before node 4 does. In the second round the server
    // of a session with a lock crashes in between.
    for (round, function) in [(1, "advisory_xact_lock"), (2, "advisory_lock")] {
        let (first, second) = (cluster.session(3)?, cluster.session(2)?);
        let pid = first.integer("SELECT pg_backend_pid()")?;
        first.run(&format!("BEGIN; SELECT shardman.{function}(7); UPDATE t SET v = {round}"))?;
        std::thread::scope(|scope| {
            let stop = cluster.proxy(4).stop_at("COMMIT PREPARED 'sc_", Moment::Request);
            let commit = scope.spawn(move || first.run("COMMIT"));
            stop.wait(BOUND)?;
            if round == 2 {
                cluster.kill_process(pid)?;
            }
            eventually("the lock can be had", BOUND, || {
                second.run("ROLLBACK; BEGIN; SELECT shardman.advisory_xact_lock(7)").map(Some)
            })?;
            assert_eq!(second.integer(&counter)?, round, "under {function}");
            drop(stop);
            let committed = commit.join().expect("no panic");
            if round == 1 { committed } else { Ok(()) }
        })?;
    }
    Ok(())
}

/// Ends the sessions that hold the lock on nodes 1 and 2.
fn lose_lock(cluster: &TestCluster) -> anyhow::Result<()> {
    for node in [1, 2] {
        cluster.superuser(node)?.run(
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_locks
             WHERE locktype = 'advisory' AND classid = 0 AND objid = 7 AND objsubid > 2",
        )?;
    }
    Ok(())
}

#[test]
fn a_statement_cannot_release_a_lock_that_it_has_lost() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let other = cluster.session(3)?;
    other.run("CREATE TABLE local (id int); CREATE TABLE obstacle ()")?;
    for release in ["advisory_unlock(7)", "advisory_unlock_all()"] {
        let holder = cluster.session(3)?;
        holder.run("SELECT shardman.advisory_lock(7)")?;
        other.run("BEGIN; LOCK obstacle")?;
        let work = format!(
            "DO $$ BEGIN INSERT INTO local VALUES (1); PERFORM FROM obstacle; PERFORM shardman.{release}; END $$"
        );
        let working = std::thread::spawn(move || assert_is_lost(&holder, &work));
        until(
            &other,
            "count(*) = 1 FROM pg_locks WHERE relation = 'obstacle'::regclass AND NOT granted",
        )?;
        lose_lock(&cluster)?;
        other.run("COMMIT")?;
        working.join().expect("no panic")?;
        assert_eq!(other.integer("SELECT count(*) FROM local")?, 0);
    }
    Ok(())
}

#[test]
fn a_transaction_that_has_lost_its_lock_fails() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let holder = cluster.session(3)?;
    holder.run("CREATE TABLE local (id int)")?;
    holder.run("SELECT shardman.advisory_lock(7)")?;
    holder.run("BEGIN; INSERT INTO local VALUES (1)")?;
    lose_lock(&cluster)?;
    assert_is_lost(&holder, "COMMIT")?;

    holder.run("BEGIN; SELECT shardman.advisory_xact_lock(7)")?;
    lose_lock(&cluster)?;
    assert_is_lost(&holder, "INSERT INTO local VALUES (2)")?;
    holder.run("ROLLBACK")?;

    // To catch the error does not help.
    holder.run("SELECT shardman.advisory_lock(7)")?;
    holder.run("BEGIN; INSERT INTO local VALUES (3); SAVEPOINT s")?;
    lose_lock(&cluster)?;
    assert_is_lost(&holder, "SELECT 1")?;
    assert_is_lost(&holder, "ROLLBACK TO s; COMMIT")?;
    assert_eq!(holder.integer("SELECT count(*) FROM local")?, 0);

    // A lock that has ended with its savepoint is not missed.
    holder.run("BEGIN; SAVEPOINT s; SELECT shardman.advisory_xact_lock(7); ROLLBACK TO s")?;
    assert!(is_free(&cluster.session(1)?)?);
    holder.run("INSERT INTO local VALUES (4); COMMIT")?;

    // The sessions that hold a lock are in use.
    holder.run("SELECT shardman.advisory_lock(7)")?;
    holder.run("SELECT shardman.disconnect_all()")?;
    holder.run("INSERT INTO local VALUES (5)")?;
    assert!(!is_free(&cluster.session(1)?)?);
    Ok(())
}

#[test]
fn a_lock_is_taken_where_postgresql_would_plan_parallel_workers() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id; SET shardman.global_advisory_locks = on;
         SET parallel_setup_cost = 0; SET parallel_tuple_cost = 0; SET min_parallel_table_scan_size = 0",
    )?;
    one.run("SELECT pg_advisory_lock(1) FROM t WHERE id = 5")?;
    assert_eq!(two.value("SELECT shardman.try_advisory_lock(1)")?, "f");
    Ok(())
}

#[test]
fn a_refused_discard_all_leaves_locks_held() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (holder, other) = (cluster.session(1)?, cluster.session(2)?);
    let taken = "SELECT shardman.try_advisory_lock(88)::int";
    assert_eq!(holder.integer(taken)?, 1);
    for refused in ["BEGIN; DISCARD ALL", "DO 'BEGIN DISCARD ALL; END'"] {
        assert_eq!(holder.failure(refused)?.code().code(), "25001");
        holder.run("ROLLBACK")?;
        assert_eq!(other.integer(taken)?, 0, "{refused}");
    }
    holder.run("DISCARD ALL")?;
    assert_eq!(other.integer(taken)?, 1);
    Ok(())
}

#[test]
fn taking_a_lock_does_not_return_null() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run("SET shardman.global_advisory_locks = on")?;
    for name in ["lock", "lock_shared", "xact_lock", "xact_lock_shared"] {
        let nulls = format!("SELECT num_nulls(pg_advisory_{name}(1), pg_advisory_{name}(1, 2))");
        assert_eq!(session.integer(&nulls)?, 0, "{name}");
    }
    Ok(())
}

#[test]
fn a_canceled_request_leaves_no_lock_on_another_node() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (one, other) = (cluster.session(1)?, cluster.session(1)?);
    let cancel = format!("SELECT pg_cancel_backend({})", one.value("SELECT pg_backend_pid()")?);
    let cancel_at = |request: &str, statement: &str| {
        let stop = cluster.proxy(2).stop_at(request, regress::Moment::Reply);
        std::thread::scope(|scope| {
            let client = scope.spawn(|| one.failure(statement));
            stop.wait(BOUND)?;
            other.run(&cancel)?;
            stop.release();
            let error = client.join().expect("the client does not panic")?;
            anyhow::ensure!(error.code().code() == "57014", "{error}");
            Ok(())
        })
    };
    let is_free = |key: i32| other.value(&format!("SELECT shardman.try_advisory_xact_lock({key})"));

    cancel_at("hold_advisory_lock", "SELECT shardman.advisory_lock(1)")?;
    let after_lock = is_free(1)?;
    cancel_at("ROLLBACK", "SELECT shardman.advisory_lock(3)")?;
    assert_eq!(is_free(3)?, "t", "canceled when all nodes had granted the lock");
    one.run(
        "SELECT shardman.advisory_lock(2), shardman.advisory_lock(2), shardman.advisory_unlock(2)",
    )?;
    let held_once = cluster
        .session(3)?
        .integer("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 2")?;
    cancel_at("release_advisory_lock", "SELECT shardman.advisory_unlock(2)")?;
    one.run("SELECT 1")?;
    assert_eq!((&*after_lock, held_once, &*is_free(2)?), ("t", 1, "t"));
    Ok(())
}

#[test]
fn a_client_that_polls_gets_the_lock_of_a_frozen_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, holder) = (cluster.session(1)?, cluster.session(3)?);
    holder.run("SELECT shardman.advisory_lock(1)")?;
    cluster.on_node("pause", 3)?;
    until(&one, "state = 'down' FROM shardman.node WHERE id = 3")?;
    until(&one, "shardman.try_advisory_lock(1)")?;
    cluster.on_node("resume", 3)?;
    until(&cluster.superuser(1)?, "state = 'active' FROM shardman.node WHERE id = 3")?;
    assert_eq!(holder.failure("SELECT 1")?.code().code(), "55000");
    Ok(())
}

#[test]
fn holders_go_on_while_a_frozen_node_is_down() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let [unlocks, locks_again, fresh] = [1, 1, 1].map(|node| cluster.session(node));
    let (unlocks, locks_again, fresh) = (unlocks?, locks_again?, fresh?);
    unlocks.run("SELECT shardman.advisory_lock(7)")?;
    locks_again.run("SELECT shardman.advisory_xact_lock(8)")?;
    cluster.on_node("pause", 3)?;
    let went_on = (|| {
        until(&fresh, "state = 'down' FROM shardman.node WHERE id = 3")?;
        assert_eq!(unlocks.value("SELECT shardman.advisory_unlock(7)")?, "t");
        for session in [&locks_again, &fresh] {
            // An attempt to connect to a frozen node takes 10 seconds.
            session.run("SET statement_timeout = '8s'")?;
            session.run("SELECT shardman.advisory_lock(7)")?;
            session.run("SELECT 1")?;
            assert_eq!(session.value("SELECT shardman.advisory_unlock(7)")?, "t");
        }
        anyhow::Ok(())
    })();
    cluster.on_node("resume", 3)?;
    went_on?;
    until(&fresh, "state = 'active' FROM shardman.node WHERE id = 3")?;
    until(&fresh, "shardman.try_advisory_xact_lock(7)")
}

#[test]
fn a_holder_goes_on_after_a_rollback_on_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (holder, other) = (cluster.session(1)?, cluster.session(3)?);
    holder.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 20) g",
    )?;
    let here = format!("UPDATE t SET v = v + 1 WHERE id = {}", key_on_node(&cluster, "t", 1)?);
    holder.run("SELECT shardman.advisory_lock(7)")?;
    holder.run("BEGIN; UPDATE t SET v = 9; ROLLBACK")?;
    holder.run(&here)?;

    holder.run("BEGIN; UPDATE t SET v = 9")?;
    cluster.superuser(2)?.run(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_locks WHERE locktype = 'advisory' GROUP BY pid",
    )?;
    assert_eq!(holder.failure("COMMIT")?.code().code(), "08006");
    holder.run(&here)?;
    assert_eq!(holder.integer("SELECT sum(v) FROM t")?, 2);
    assert!(!is_free(&other)?);
    assert_eq!(holder.value("SELECT shardman.advisory_unlock(7)")?, "t");
    Ok(())
}
