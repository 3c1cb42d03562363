//! Statements that wait for a failover, or for a node's restart, instead of failing.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use anyhow::ensure;
use regress::{Failpoint, Moment, PausedProcess, Session, TestCluster, eventually, keys_on_node};

use super::bank::{BOUND, add_standby, grows_by};
use super::lost_disk::have_replicas;
use super::promotion::{
    T, cluster_of, create, ensure_changed, kill_during_commits, until_failed_over,
};
use crate::waiting::{code_of, pause_worker, until};

/// Longer than any failover on a busy machine.
pub const PATIENT: &str = "SET shardman.failover_wait = '50s'";

pub type Client<'a> = &'a (dyn Fn(&mut Session, i64) -> anyhow::Result<()> + Sync);

/// Has each client run on nodes 1 and 2 right after `fault`, with a key of its own from node 3. Node 1 is the promotion
/// target, where the failover needs the clients' locks.
pub fn after_fault(
    cluster: &TestCluster,
    fault: &str,
    clients: &[Client<'_>],
) -> anyhow::Result<()> {
    let mut keys = keys_on_node(cluster, T, 3)?.into_iter();
    let mut ready = Vec::new();
    for (at, client) in clients.iter().enumerate() {
        for node in [1, 2] {
            let session = cluster.session(node)?;
            session.run(PATIENT)?;
            // A statement that has reached a frozen node may be committed there, so writers have no session with it.
            if at == 0 || fault == "kill" {
                session.run(&format!("SELECT count(*) FROM {T}"))?;
            }
            ready.push((client, session, keys.next().expect("enough keys")));
        }
    }
    cluster.on_node(fault, 3)?;
    std::thread::scope(|scope| {
        let running: Vec<_> = ready
            .into_iter()
            .map(|(client, mut session, key)| scope.spawn(move || client(&mut session, key)))
            .collect();
        running.into_iter().try_for_each(|client| client.join().expect("no panic"))
    })
}

pub fn value_of(session: &Session, key: i64) -> anyhow::Result<i64> {
    session.integer(&format!("SELECT v FROM {T} WHERE id = {key}"))
}

pub fn add_one(key: i64) -> String {
    format!("UPDATE {T} SET v = v + 1 WHERE id = {key}")
}

fn statements_succeed_after(cluster: &TestCluster, fault: &str) -> anyhow::Result<()> {
    let reads: Client<'_> = &|session, key| {
        ensure!(value_of(session, key)? == 0);
        Ok(())
    };
    let counts: Client<'_> = &|session, _| {
        ensure!(session.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
        Ok(())
    };
    let updates: Client<'_> = &|session, key| {
        ensure!(session.answer(&add_one(key))?.counts == [1]);
        ensure!(value_of(session, key)? == 1);
        Ok(())
    };
    let returns: Client<'_> = &|session, key| {
        let sql = format!(
            "INSERT INTO {T} AS t VALUES ($1, 0) ON CONFLICT (id) DO UPDATE SET v = t.v + $2 RETURNING v"
        );
        ensure!(session.integers_with(&sql, &[key as i32, 7])? == [7]);
        Ok(())
    };
    let binds: Client<'_> = &|session, key| {
        let sql = format!("SELECT id FROM {T} WHERE id >= $1 ORDER BY id + 0 LIMIT 1");
        ensure!(session.integers_with(&sql, &[key as i32])? == [key as i32]);
        Ok(())
    };
    let stays_in_block: Client<'_> = &|session, key| {
        session.run("BEGIN")?;
        ensure!(session.value(&format!("{} RETURNING v", add_one(key)))? == "1");
        session.run("ROLLBACK")?;
        ensure!(value_of(session, key)? == 0);
        Ok(())
    };
    let stays_read_only: Client<'_> = &|session, key| {
        let sql = format!("BEGIN READ ONLY; SELECT v FROM {T} WHERE id = {key}");
        ensure!(session.integer(&sql)? == 0);
        ensure!(session.failure(&add_one(key))?.code().code() == "25006");
        Ok(())
    };
    let stays_in_implicit_block: Client<'_> = &|session, key| {
        ensure!(
            session.failure(&format!("{}; SELECT 1 / 0", add_one(key)))?.code().code() == "22012"
        );
        ensure!(value_of(session, key)? == 0);
        Ok(())
    };
    let clients = [
        reads,
        counts,
        updates,
        returns,
        binds,
        stays_in_block,
        stays_read_only,
        stays_in_implicit_block,
    ];
    after_fault(cluster, fault, &clients)
}

#[test]
fn statements_wait_for_the_failover_of_a_node_that_has_crashed() -> anyhow::Result<()> {
    statements_succeed_after(&cluster_of(3)?.0, "kill")
}

#[test]
fn statements_wait_for_the_failover_of_a_frozen_node() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let succeeded = statements_succeed_after(&cluster, "pause");
    cluster.on_node("resume", 3)?;
    succeeded
}

/// Three nodes with the table [`T`], which has no replicas.
pub fn cluster_without_replicas() -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(&format!(
        "CREATE TABLE {T} (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO {T} SELECT i, 0 FROM generate_series(1, 100) AS i"
    ))?;
    Ok(cluster)
}

#[test]
fn statements_wait_for_the_promotion_of_a_standby() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    statements_succeed_after(&cluster, "kill")
}

#[test]
fn statements_wait_for_a_standby_that_is_still_in_recovery() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (one, key) = (cluster.session(1)?, keys_on_node(&cluster, T, 3)?[0]);
    let (admin, startup) =
        (standby.superuser()?, "FROM pg_stat_activity WHERE backend_type = 'startup'");
    let pid = admin.value(&format!("SELECT pid {startup}"))?;
    cluster.on_node("kill", 3)?;
    until(&admin, &format!("wait_event = 'RecoveryRetrieveRetryInterval' {startup}"))?;
    let recovery = PausedProcess::stop(&pid)?;
    until(
        &one,
        &format!("connstr LIKE '%port={}%' FROM shardman.node WHERE id = 3", cluster.port(4)),
    )?;
    one.run("SET shardman.failover_wait = 0")?;
    for sql in [format!("SELECT count(*) FROM {T}"), add_one(key)] {
        let refused = one.failure(&sql)?;
        ensure!(refused.code().code() == "40001", "{refused}");
    }
    one.run(PATIENT)?;
    let client = one.value("SELECT pg_backend_pid()")?;
    let writer = std::thread::spawn(move || one.integer(&format!("{} RETURNING v", add_one(key))));
    until(
        &cluster.superuser(1)?,
        &format!("wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = {client}"),
    )?;
    drop(recovery);
    ensure!(writer.join().expect("no panic")? == 1);
    Ok(())
}

#[test]
fn a_write_for_a_node_that_is_known_to_be_down_has_a_known_outcome() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let (session, key) = (cluster.session(1)?, keys_on_node(&cluster, T, 3)?[0]);
    session.run(&add_one(key))?;
    cluster.on_node("pause", 3)?;
    let is_down = until(&session, "state = 'down' FROM shardman.nodes WHERE id = 3");
    let write = is_down.map(|()| session.run(&add_one(key)));
    cluster.on_node("resume", 3)?;
    let write = write?;
    ensure!(code_of(&write) == Some("08006"), "{write:?}");
    until(&session, &format!("v = 1 FROM {T} WHERE id = {key}"))
}

#[test]
fn a_node_serves_again_after_a_switchover_to_a_stalled_standby() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (admin, one) = (cluster.superuser(1)?, cluster.session(1)?);
    // Without its supervisor the node goes on waiting for the standby.
    let supervisor = pause_worker(&cluster.superuser(3)?, "keeper")?;
    let receiver =
        PausedProcess::stop(&standby.superuser()?.value("SELECT pid FROM pg_stat_wal_receiver")?)?;
    admin.failure("SELECT shardman.switch_over(3)")?;
    drop((receiver, supervisor));
    ensure!(one.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
    Ok(())
}

#[test]
fn a_write_that_connects_before_it_runs_waits_too() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let copies: Client<'_> = &|session, _| {
        session.run("CREATE TEMP TABLE copied (id bigint)")?;
        let sql =
            format!("INSERT INTO copied SELECT id FROM {T} WHERE id BETWEEN 1 AND 100 AND v = 0");
        ensure!(session.answer(&sql)?.counts[0] > 0);
        ensure!(session.integer("SELECT count(*) - count(DISTINCT id) FROM copied")? == 0);
        Ok(())
    };
    let moves: Client<'_> = &|session, key| {
        let sql = format!("UPDATE {T} SET id = -id WHERE id = {key} RETURNING id");
        ensure!(session.integer(&sql)? == -key);
        Ok(())
    };
    let chains: Client<'_> = &|session, key| {
        let sql = format!(
            "WITH gone AS (DELETE FROM {T} WHERE id + 0 = {key} RETURNING id)
             INSERT INTO {T} SELECT -id, 5 FROM gone"
        );
        ensure!(session.answer(&sql)?.counts == [1] && value_of(session, -key)? == 5);
        Ok(())
    };
    after_fault(&cluster, "kill", &[&|_, _| Ok(()), copies, moves, chains])
}

#[test]
fn a_statement_is_not_repeated_if_a_rollback_would_be_noticed() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(
        "CREATE FUNCTION mails() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM setseed(0); RETURN NEW; END'",
    )?;
    one.run(&format!("CREATE TRIGGER mails BEFORE DELETE ON {T} EXECUTE FUNCTION mails()"))?;
    one.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION value_of(key bigint) RETURNS bigint STABLE LANGUAGE plpgsql
         AS 'BEGIN RETURN (SELECT v FROM {T} WHERE id = key); END'"
    ))?;
    let fails = |session: &Session, sql: String| {
        let failure = session.failure(&sql)?;
        ensure!(["08001", "08006", "40001"].contains(&failure.code().code()), "{failure:?}");
        Ok(())
    };
    let read = |key| format!("SELECT v FROM {T} WHERE id = {key}");
    after_fault(
        &cluster,
        "kill",
        &[
            &|session, key| {
                fails(session, format!("BEGIN; SET LOCAL work_mem = '1MB'; {}", read(key)))
            },
            &|session, key| {
                fails(session, format!("SELECT set_config('a.b', 'c', false); {}", read(key)))
            },
            &|session, key| {
                fails(session, format!("{} AND pg_try_advisory_lock_shared(v)", read(key)))
            },
            &|session, key| fails(session, format!("DELETE FROM {T} WHERE id = {key}")),
            &|session, key| {
                // The function asks for the node when the first row has been sent.
                let second = format!("CASE WHEN i = 2 THEN value_of({key}) END");
                fails(session, format!("SELECT {second} FROM generate_series(1, 2) AS i"))
            },
            &|session, key| {
                session.run("SET shardman.failover_wait = 0")?;
                fails(session, read(key))
            },
        ],
    )
}

#[test]
fn a_wait_for_a_failover_ends_with_its_timeout_or_a_cancel() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (two, read) = (cluster.session(2)?, format!("SELECT count(*) FROM {T}"));
    // The leader marks no node down.
    cluster.superuser(1)?.run("ALTER SYSTEM SET shardman.node_timeout = 0")?;
    cluster.superuser(1)?.run("SELECT pg_reload_conf(), shardman.transfer_leadership(1)")?;
    let holder = cluster.session(2)?;
    holder.run(&format!(
        "{PATIENT}; SET statement_timeout = '40s'; SELECT shardman.advisory_lock(1)"
    ))?;
    cluster.on_node("kill", 3)?;
    ensure!(holder.failure(&read)?.code().code() == "08001", "the holder of a lock has waited");
    two.run("SET shardman.failover_wait = '300ms'")?;
    ensure!(two.failure(&read)?.code().code() == "08001");
    one.run(PATIENT)?;
    let pid = one.value("SELECT pg_backend_pid()")?;
    let waiting = std::thread::spawn(move || (one.failure(&read), one));
    let admin = cluster.superuser(1)?;
    // PostgreSQL 15 has one name for all wait events of extensions.
    until(
        &admin,
        &format!("wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = {pid}"),
    )?;
    admin.run(&format!("SELECT pg_cancel_backend({pid})"))?;
    let (failure, one) = waiting.join().expect("no panic");
    ensure!(failure?.code().code() == "57014");
    ensure!(one.integer("SELECT 1")? == 1);
    Ok(())
}

#[test]
fn statements_that_wait_ask_nothing_of_the_metadata_worker() -> anyhow::Result<()> {
    const CLIENTS: usize = 20;
    let (cluster, _) = cluster_of(3)?;
    let (admin, key) = (cluster.superuser(1)?, keys_on_node(&cluster, T, 3)?[0]);
    // The leader marks no node down.
    admin.run("ALTER SYSTEM SET shardman.node_timeout = 0")?;
    admin.run("SELECT pg_reload_conf(), shardman.transfer_leadership(1)")?;
    let worker = admin.value(
        "SELECT pid FROM pg_stat_activity WHERE backend_type = 'shardman metadata worker'",
    )?;
    // A backend keeps its connection with the worker.
    let open_files = || std::fs::read_dir(format!("/proc/{worker}/fd")).map(Iterator::count);
    let before = open_files()?;
    cluster.on_node("kill", 3)?;
    let clients = (0..CLIENTS).map(|_| cluster.session(1)).collect::<Result<Vec<_>, _>>()?;
    for client in &clients {
        client.run("SET shardman.failover_wait = '60ms'")?;
        let failure = client.failure(&format!("SELECT v FROM {T} WHERE id = {key}"))?;
        ensure!(failure.code().code() == "08001", "{failure:?}");
    }
    ensure!(open_files()? < before + CLIENTS / 2);
    Ok(())
}

#[test]
fn a_rolling_restart_under_load_fails_no_statement() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let mut added = 0;
    for restarted in 1..=3 {
        let sessions: Vec<_> =
            (1..=3).map(|node| cluster.session(node)).collect::<Result<_, _>>()?;
        have_replicas(&sessions.iter().collect::<Vec<_>>())?;
        let (stop, done) = (AtomicBool::new(false), AtomicI64::new(0));
        let client = |node| {
            let session = cluster.session(node)?;
            session.run(PATIENT)?;
            for key in (1..=100).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                session.run(&add_one(key))?;
                done.fetch_add(1, Ordering::Relaxed);
                value_of(&session, key)?;
                ensure!(session.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let others = (1..=3).filter(|node| *node != restarted);
            let clients: Vec<_> = others.map(|node| scope.spawn(move || client(node))).collect();
            let restart = grows_by("clients work", &done, 20)
                .and_then(|()| cluster.on_node("stop", restarted))
                .and_then(|_| cluster.on_node("start", restarted))
                .and_then(|_| grows_by("clients work again", &done, 20));
            stop.store(true, Ordering::Relaxed);
            clients.into_iter().try_for_each(|it| it.join().expect("no panic")).and(restart)
        })?;
        added += done.into_inner();
    }
    ensure!(cluster.session(1)?.integer(&format!("SELECT sum(v) FROM {T}"))? == added);
    Ok(())
}

#[test]
fn a_commit_does_not_need_a_node_that_has_only_returned_rows() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (here, there) = (keys_on_node(&cluster, T, 1)?[0], keys_on_node(&cluster, T, 3)?[0]);
    let commit_after = |statement: &str| {
        one.run(&format!("BEGIN; {statement}; {}", add_one(here)))?;
        cluster.superuser(3)?.run(
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE usename = 'shardman_node'
               AND backend_type = 'client backend'",
        )?;
        // This has the coordinator notice the loss, as a read that waits for other nodes may.
        let failure = one.failure(&format!("SAVEPOINT s; {statement}"))?;
        ensure!(failure.code().code() == "08006", "{failure:?}");
        one.run("ROLLBACK TO s")?;
        Ok(code_of(&one.run("COMMIT")).map(str::to_owned))
    };
    ensure!(commit_after(&format!("SELECT count(*) FROM {T}"))?.is_none());
    for statement in [format!("SELECT FROM {T} WHERE id = {there} FOR SHARE"), add_one(there)] {
        ensure!(commit_after(&statement)?.as_deref() == Some("08006"), "{statement}");
    }
    ensure!((value_of(&one, here)?, value_of(&one, there)?) == (1, 0));
    Ok(())
}

#[test]
fn a_statement_waits_for_a_node_that_lacks_its_lease() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (patient, hasty) = (cluster.session(1)?, cluster.session(1)?);
    let read = format!("SELECT v FROM {T} WHERE id = {}", keys_on_node(&cluster, T, 1)?[0]);
    patient.run(PATIENT)?;
    hasty.run("SET shardman.failover_wait = 0")?;
    let is_refused = || code_of(&hasty.run(&read)) == Some("40001");
    cluster.on_node("pause", 2)?;
    cluster.on_node("pause", 3)?;
    eventually("node 1 loses its lease", BOUND, || Ok(is_refused().then_some(())))?;
    let read = &read;
    std::thread::scope(|scope| {
        let waiting = scope.spawn(move || patient.integer(read));
        // Each refusal takes as long as an attempt of the other session.
        let are_refused = is_refused() && is_refused();
        cluster.on_node("resume", 2)?;
        cluster.on_node("resume", 3)?;
        ensure!(are_refused && waiting.join().expect("no panic")? == 0);
        Ok(())
    })
}

#[test]
fn statements_that_meet_a_planned_promotion_run_again() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (keys, source) = (keys_on_node(&cluster, T, 3)?, cluster.superuser(3)?);
    let join = format!("SELECT count(*) FROM {T} AS a JOIN {T} AS b USING (id)");
    let insert =
        format!("INSERT INTO {T} VALUES ({}, 0) ON CONFLICT (id) DO UPDATE SET v = 1", keys[1]);
    // The queues would commit the prepared parts.
    let queues = [
        pause_worker(&cluster.superuser(2)?, "schema worker")?,
        pause_worker(&source, "schema worker")?,
    ];
    let accepted = Failpoint::arm(&cluster, "ddl-accepted")?;
    cluster.superuser(1)?.run("SELECT shardman.drain_node(3, promote => true)")?;
    let driver = accepted.reached()?;
    let mut clients = Vec::new();
    for sql in [add_one(keys[0]), join, insert] {
        let session = cluster.session(2)?;
        clients.push(std::thread::spawn(move || session.run(&sql)));
    }
    until(
        &source,
        "count(*) = 3 FROM pg_stat_activity WHERE wait_event = 'relation' AND backend_type = 'client backend'",
    )?;
    drop((driver, queues));
    clients.into_iter().try_for_each(|client| client.join().expect("no panic"))?;
    ensure_changed(&one, T, &keys[..2])
}

#[test]
fn a_connection_to_a_frozen_server_is_given_up_when_its_standby_serves() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (admin, one) = (cluster.superuser(1)?, cluster.session(1)?);
    let promoter = pause_worker(&standby.superuser()?, "keeper")?;
    cluster.on_node("pause", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    one.run("SET shardman.failover_wait = 0")?;
    let client = one.value("SELECT pg_backend_pid()")?;
    let reader = std::thread::spawn(move || one.failure(&format!("SELECT count(*) FROM {T}")));
    until(
        &admin,
        &format!("wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = {client}"),
    )?;
    // The timeout of the attempt must not pass on a slow machine.
    let backend = PausedProcess::stop(&client)?;
    drop(promoter);
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    drop(backend);
    let failure = reader.join().expect("no panic")?;
    ensure!(failure.detail().is_some_and(|it| it.contains("was down")), "{failure:?}");
    Ok(())
}

#[test]
fn statements_wait_for_the_replicated_tables_of_a_returning_node() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let (admin, one) = (cluster.superuser(1)?, cluster.session(1)?);
    one.run(
        "CREATE TABLE kind (v int PRIMARY KEY) WITH (replicated); INSERT INTO kind VALUES (0)",
    )?;
    // Statements wait only in a cluster in which some node can fail over.
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(2), 4)?;
    let activation = Failpoint::arm(&cluster, "activation")?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    cluster.on_node("start", 3)?;
    let returning = activation.reached()?;
    let join = format!("SELECT count(*) FROM {T} JOIN kind USING (v)");
    one.run("SET shardman.failover_wait = 0")?;
    let refused = one.failure(&join)?;
    ensure!(refused.code().code() == "40001", "{refused}");
    one.run(PATIENT)?;
    let client = one.value("SELECT pg_backend_pid()")?;
    let reader = std::thread::spawn(move || one.integer(&join));
    until(
        &admin,
        &format!("wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = {client}"),
    )?;
    drop(returning);
    ensure!(reader.join().expect("no panic")? == 100);
    Ok(())
}

#[test]
fn a_read_of_rows_in_doubt_waits_for_the_failover_of_their_coordinator() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let (admin, two) = (cluster.superuser(2)?, cluster.session(2)?);
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    let fenced = Failpoint::arm(&cluster, "failover-fenced")?;
    kill_during_commits(&cluster, 3, &[(T, own[0]), (T, other[0])], &[(T, own[1]), (T, other[1])])?;
    let driver = fenced.reached()?;
    two.run(PATIENT)?;
    let (client, key) = (two.value("SELECT pg_backend_pid()")?, other[0]);
    let reader = std::thread::spawn(move || value_of(&two, key));
    let waits_in = |kind: &str| {
        until(
            &admin,
            &format!("wait_event_type = '{kind}' FROM pg_stat_activity WHERE pid = {client}"),
        )
    };
    waits_in("Lock")?;
    waits_in("Extension")?;
    drop(driver);
    ensure!(reader.join().expect("no panic")? == 1);
    Ok(())
}

#[test]
fn a_read_of_rows_in_doubt_runs_again_if_the_promotion_cancels_it() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let admin = cluster.superuser(1)?;
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 1)?);
    let recovery = pause_worker(&admin, "recovery worker")?;
    let fenced = Failpoint::arm(&cluster, "failover-fenced")?;
    kill_during_commits(&cluster, 3, &[(T, own[0]), (T, other[0])], &[(T, own[1]), (T, other[1])])?;
    let driver = fenced.reached()?;
    one.run(PATIENT)?;
    let (client, key) = (one.value("SELECT pg_backend_pid()")?, other[0]);
    let reader = std::thread::spawn(move || value_of(&one, key));
    let waiting =
        format!("FROM pg_stat_activity WHERE pid = {client} AND wait_event_type = 'Lock'");
    until(&admin, &format!("count(*) = 1 {waiting}"))?;
    drop(driver);
    until(&admin, &format!("count(*) = 0 {waiting}"))?;
    drop(recovery);
    ensure!(reader.join().expect("no panic")? == 1);
    Ok(())
}

#[test]
fn a_write_runs_again_if_the_promotion_cancels_its_wait_for_a_replicated_table()
-> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (admin, writer) = (cluster.superuser(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE kind (id int PRIMARY KEY, v bigint) WITH (replicated); INSERT INTO kind VALUES (1, 0)",
    )?;
    let finished = Failpoint::arm(&cluster, "failover-finished")?;
    cluster.on_node("kill", 3)?;
    let driver = finished.reached()?;
    until(&writer, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    writer.run("BEGIN; UPDATE kind SET v = 1")?;
    one.run(PATIENT)?;
    let client = one.value("SELECT pg_backend_pid()")?;
    let update = format!(
        "UPDATE kind SET v = v + (SELECT count(*) FROM {T} WHERE id = {})",
        keys_on_node(&cluster, T, 1)?[0]
    );
    let waiter = std::thread::spawn(move || one.run(&update));
    until(
        &admin,
        &format!(
            "wait_event_type IN ('Lock', 'Extension') FROM pg_stat_activity WHERE pid = {client}"
        ),
    )?;
    drop(driver);
    until_failed_over(&admin, 3)?;
    writer.run("COMMIT")?;
    waiter.join().expect("no panic")?;
    ensure!(admin.integer("SELECT v FROM kind")? == 2);
    Ok(())
}

#[test]
fn a_snapshot_that_has_waited_through_a_failover_does_not_call_the_old_server() -> anyhow::Result<()>
{
    let cluster = cluster_without_replicas()?;
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (admin, one, closer) =
        (cluster.superuser(1)?, cluster.session(1)?, cluster.node_session(1)?);
    let client = one.value("SELECT pg_backend_pid()")?;
    one.run("BEGIN ISOLATION LEVEL REPEATABLE READ; COMMIT")?;
    closer.run("BEGIN; SET shardman.gate TO 'close 10000 300000'")?;
    // A snapshot within two milliseconds would share the closure.
    admin.run("SELECT pg_sleep(0.01)")?;
    let reader = std::thread::spawn(move || one.failure("BEGIN ISOLATION LEVEL REPEATABLE READ"));
    until(
        &admin,
        &format!("wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = {client}"),
    )?;
    let backend = PausedProcess::stop(&client)?;
    cluster.on_node("pause", 3)?;
    // The closed gate does not keep node 1 from learning of the failover.
    let is_promoted = format!("connstr LIKE '%port={}%' AND state = 'active'", cluster.port(4));
    until(&admin, &format!("{is_promoted} FROM shardman.node WHERE id = 3"))?;
    closer.run("ROLLBACK")?;
    drop(backend);
    let failure = reader.join().expect("no panic")?;
    ensure!(failure.code().code() == "40001", "{failure:?}");
    Ok(())
}

#[test]
fn a_statement_that_a_failover_cancels_does_not_wait_for_the_frozen_node() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (admin, locker, count) =
        (cluster.superuser(1)?, cluster.superuser(2)?, format!("SELECT count(*) FROM {T}"));
    one.run(&format!("{PATIENT}; {count}"))?;
    let leaf = locker.value(
        "SELECT format('shardman_data.%I', part_name) FROM shardman.parts WHERE node_id = 2",
    )?;
    // The statement waits for node 2, and has an open request on node 3.
    locker.run(&format!("BEGIN; LOCK {leaf}"))?;
    cluster.on_node("pause", 3)?;
    let reader = std::thread::spawn(move || one.integer(&count));
    until_failed_over(&admin, 3)?;
    drop(locker);
    ensure!(reader.join().expect("no panic")? == 100);
    Ok(())
}

#[test]
fn the_check_of_a_foreign_key_follows_a_move() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (admin, one) = (cluster.superuser(1)?, cluster.session(1)?);
    create(&one, T, 3, 1)?;
    one.run(&format!(
        "{PATIENT}; CREATE TABLE line (id int, of int REFERENCES {T}) WITH (distributed_by = 'id', num_parts = 3)"
    ))?;
    let (id, key) = (keys_on_node(&cluster, "line", 1)?[0], keys_on_node(&cluster, T, 3)?[0]);
    let check = cluster.proxy(3).stop_at("look_for_keys", Moment::Request);
    let writer =
        std::thread::spawn(move || one.run(&format!("INSERT INTO line VALUES ({id}, {key})")));
    check.wait(BOUND)?;
    let moved = admin.value(&format!(
        "SELECT shardman.wait_cmd(shardman.move_part(part_name, 2)) FROM shardman.parts WHERE rel = '{T}'::regclass AND node_id = 3"
    ))?;
    ensure!(moved == "success");
    check.release();
    writer.join().expect("no panic")?;
    ensure!(admin.integer("SELECT count(*) FROM line")? == 1);
    Ok(())
}
