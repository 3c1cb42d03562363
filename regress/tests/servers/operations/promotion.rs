//! Failover to replicas at awkward moments: during a COMMIT, with several nodes down, behind locks.

use std::thread::JoinHandle;

use anyhow::{Context, ensure};
use cluster::identifier::quote_identifier;
use regress::{
    Failpoint, PausedProcess, Session, TestCluster, db_error, eventually, keys_on_node, poll_slowly,
};

use super::bank::BOUND;
use super::server::Server;
use crate::twins::are_refused;
use crate::waiting::{pause_worker, until};

pub const T: &str = "\"Überweisung t\"";

/// Creates a table with one partition on each of `parts` nodes, and 100 rows whose `v` is 0.
pub fn create(session: &Session, table: &str, parts: u16, replicas: u16) -> anyhow::Result<()> {
    session.run(&format!(
        "CREATE TABLE {table} (id int PRIMARY KEY, v int)
             WITH (distributed_by = 'id', num_parts = {parts}, replicas = {replicas})"
    ))?;
    session.run(&format!("INSERT INTO {table} SELECT i, 0 FROM generate_series(1, 100) AS i"))?;
    let in_sync = format!("rel = '{table}'::regclass AND in_sync");
    until(
        session,
        &format!("count(*) = {} FROM shardman.replicas WHERE {in_sync}", parts * replicas),
    )
}

/// A cluster with the table [`T`]. The replica of the last node's partition is on node 1.
pub fn cluster_of(nodes: u16) -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::with_unusual_defaults(nodes)?;
    let one = cluster.session(1)?;
    create(&one, T, nodes, 1)?;
    ensure!(
        one.integer(&format!("SELECT node_id FROM shardman.replicas WHERE source = {nodes}"))? == 1
    );
    Ok((cluster, one))
}

pub fn until_failed_over(session: &Session, node: u16) -> anyhow::Result<()> {
    let left = format!("rel = '{T}'::regclass AND node_id = {node}");
    until(session, &format!("count(*) = 0 FROM shardman.parts WHERE {left}"))?;
    until(
        session,
        &format!("in_sync = '{{}}' FROM shardman.replica_holders WHERE node_id = {node}"),
    )
}

pub fn restart(cluster: &TestCluster, node: u16, witness: &Session) -> anyhow::Result<()> {
    cluster.on_node("start", node)?;
    until(witness, &format!("state = 'active' FROM shardman.nodes WHERE id = {node}"))
}

/// Stops the processes of a server that `pg_stat_activity` shows under a condition.
fn pause(session: &Session, condition: &str) -> anyhow::Result<Vec<PausedProcess>> {
    let pids = session.rows(&format!("SELECT pid FROM pg_stat_activity WHERE {condition}"))?;
    ensure!(!pids.is_empty(), "no process has {condition}");
    pids.into_iter().flatten().flatten().map(|pid| PausedProcess::stop(&pid)).collect()
}

/// Adds 1 to the given rows in one transaction, and returns when its coordinator has committed and
/// waits for a replica node.
fn commit_unacknowledged(
    cluster: &TestCluster,
    node: u16,
    rows: &[(&str, i64)],
) -> anyhow::Result<(String, JoinHandle<anyhow::Result<()>>)> {
    let session = cluster.session(node)?;
    let process = format!("pid = {}", session.value("SELECT pg_backend_pid()")?);
    session.run("BEGIN")?;
    for (table, key) in rows {
        session.run(&format!("UPDATE {table} SET v = v + 1 WHERE id = {key}"))?;
    }
    let commit = std::thread::spawn(move || session.run("COMMIT"));
    let waits = format!("wait_event = 'SyncRep' FROM pg_stat_activity WHERE {process}");
    until(&cluster.superuser(node)?, &waits)?;
    Ok((process, commit))
}

/// Kills `node` during two commits that it coordinates. That of `received` has reached the replica on
/// node 1, that of `lost` has not. No participant has heard of either.
pub fn kill_during_commits(
    cluster: &TestCluster,
    node: u16,
    received: &[(&str, i64)],
    lost: &[(&str, i64)],
) -> anyhow::Result<()> {
    let (victim, target) = (cluster.superuser(node)?, cluster.superuser(1)?);
    let decisions = format!("FROM shardman_replica.commit_decision WHERE coordinator = {node}");
    until(&target, &format!("count(*) = 0 {decisions}"))?;
    // Otherwise the keeper would take the replica out of sync.
    let _keeper = pause_worker(&victim, "keeper")?;
    let sender = pause(&victim, "backend_type = 'walsender'")?;
    let (process, first) = commit_unacknowledged(cluster, node, received)?;
    let _backend = pause(&victim, &process)?;
    drop(sender);
    until(&target, &format!("count(*) = 1 {decisions}"))?;
    let _sender = pause(&victim, "backend_type = 'walsender'")?;
    let (_, second) = commit_unacknowledged(cluster, node, lost)?;
    cluster.on_node("kill", node)?;
    for commit in [first, second] {
        ensure!(commit.join().expect("no panic").is_err(), "the commit was acknowledged");
    }
    Ok(())
}

/// Checks that exactly these rows of a table have been changed, once.
pub fn ensure_changed(session: &Session, table: &str, keys: &[i64]) -> anyhow::Result<()> {
    let changed = eventually("the table can be read", BOUND, || {
        session
            .rows(&format!("SELECT id || '=' || v FROM {table} WHERE v <> 0 ORDER BY id"))
            .map(Some)
    })?;
    let changed: Vec<_> = changed.into_iter().flatten().flatten().collect();
    let mut keys = keys.to_vec();
    keys.sort_unstable();
    let expected: Vec<_> = keys.iter().map(|key| format!("{key}=1")).collect();
    ensure!(changed == expected, "{table} has {changed:?}, not {expected:?}");
    Ok(())
}

/// The participant's recovery worker sleeps through the failover, and through the coordinator's return
/// if there is one.
fn fail_over_during_commits(coordinator_returns: bool) -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let two = cluster.session(2)?;
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    let recovery = pause_worker(&cluster.superuser(2)?, "recovery worker")?;
    kill_during_commits(&cluster, 3, &[(T, own[0]), (T, other[0])], &[(T, own[1]), (T, other[1])])?;
    until_failed_over(&one, 3)?;
    // The target has cleared away what it had received.
    until(&one, "applied = 0 FROM shardman.replica_source WHERE node_id = 3")?;
    if coordinator_returns {
        restart(&cluster, 3, &one)?;
    }
    drop(recovery);
    until(&two, "count(*) = 0 FROM pg_prepared_xacts")?;
    ensure_changed(&one, T, &[own[0], other[0]])
}

#[test]
fn no_transaction_stays_in_doubt_after_a_failover() -> anyhow::Result<()> {
    fail_over_during_commits(false)
}

#[test]
fn a_coordinator_that_returns_follows_the_outcome_of_its_failover() -> anyhow::Result<()> {
    fail_over_during_commits(true)
}

/// Node 3 fails over while a commit of `rows` waits for its replica. The backend stands still, as it does behind a
/// stalled disk, until its node has learned of the failover and has stopped waiting for the replica. So does the node's
/// `keeper` until it can read of the failover.
pub fn resume_overruled_commit(
    cluster: &TestCluster,
    keeper: PausedProcess,
    rows: &[(&str, i64)],
) -> anyhow::Result<()> {
    let (one, victim) = (cluster.session(1)?, cluster.superuser(3)?);
    let sender = pause(&victim, "backend_type = 'walsender'")?;
    let (process, commit) = commit_unacknowledged(cluster, 3, rows)?;
    let backend = pause(&victim, &process)?;
    let metadata_worker = pause(&victim, "backend_type = 'shardman metadata worker'")?;
    until_failed_over(&one, 3)?;
    drop((sender, metadata_worker));
    until(&victim, "count(*) = 0 FROM pg_stat_replication")?;
    until(&victim, "in_sync = '{}' FROM shardman.replica_holders WHERE node_id = 3")?;
    drop(keeper);
    eventually("commits stop waiting for the replica", BOUND, || {
        let names = cluster.superuser(3)?.value("SHOW synchronous_standby_names")?;
        Ok(names.is_empty().then_some(()))
    })?;
    drop(backend);
    ensure!(commit.join().expect("no panic").is_err(), "the lost commit was acknowledged");
    Ok(())
}

#[test]
fn recovery_commits_nothing_on_a_node_that_is_failing_over() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (two, three) = (cluster.superuser(2)?, cluster.superuser(3)?);
    two.run("SELECT shardman.transfer_leadership(1)")?;
    let keys = [keys_on_node(&cluster, T, 2)?[0], keys_on_node(&cluster, T, 3)?[0]];
    let workers =
        [pause_worker(&two, "recovery worker")?, pause_worker(&three, "recovery worker")?];
    let (session, decided) = (cluster.session(2)?, Failpoint::arm(&cluster, "commit-decided")?);
    let sql = format!("UPDATE {T} SET v = 1 WHERE id IN ({}, {})", keys[0], keys[1]);
    let commit = std::thread::spawn(move || session.run(&sql));
    let backend = decided.reached()?;
    // The node's backends go on, and so could wait for its replica node for as long as the failover takes.
    let (keeper, fenced) =
        (pause_worker(&three, "keeper")?, Failpoint::arm(&cluster, "failover-fenced")?);
    let metadata_worker = pause(&three, "backend_type = 'shardman metadata worker'")?;
    let driver = fenced.reached()?;
    // This returns when node 2 has applied the log, and with it the fence.
    two.run("SELECT shardman.set_zone(2, NULL)")?;
    two.run("SELECT shardman.recover_xacts()")?;
    let is_untouched = three.value(
        "SELECT EXISTS (SELECT FROM pg_prepared_xacts)
            AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'COMMIT PREPARED%' AND state = 'active')",
    )?;
    drop((backend, driver, metadata_worker, keeper, workers));
    ensure!(is_untouched == "t");
    commit.join().expect("no panic")?;
    until_failed_over(&one, 3)?;
    ensure_changed(&one, T, &keys)
}

#[test]
fn a_commit_that_a_failover_has_lost_is_not_acknowledged() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    // The keeper has just found that its node is not cut off.
    let keeper = Failpoint::arm(&cluster, "followers-of-3")?.reached()?;
    resume_overruled_commit(&cluster, keeper, &[(T, keys_on_node(&cluster, T, 3)?[0])])?;
    ensure_changed(&one, T, &[])
}

#[test]
fn a_commit_that_a_failover_has_lost_has_no_second_phase() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    let recovery = pause_worker(&cluster.superuser(2)?, "recovery worker")?;
    let keeper = pause_worker(&cluster.superuser(3)?, "keeper")?;
    let resumed = resume_overruled_commit(&cluster, keeper, &[(T, own[0]), (T, other[0])]);
    drop(recovery);
    until(&cluster.session(2)?, "count(*) = 0 FROM pg_prepared_xacts")?;
    ensure_changed(&one, T, &[]).and(resumed)
}

/// The coordinator's recovery has read the decision row of the lost commit, and stands still while its node returns.
#[test]
fn recovery_does_not_follow_a_row_that_was_deleted_since() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    let (two, three) = (cluster.superuser(2)?, cluster.superuser(3)?);
    let _participant = pause_worker(&two, "recovery worker")?;
    let [recovery, queue, keeper] =
        ["recovery worker", "schema worker", "keeper"].map(|worker| pause_worker(&three, worker));
    let (recovery, queue) = (recovery?, queue?);
    resume_overruled_commit(&cluster, keeper?, &[(T, own[0]), (T, other[0])])?;
    let failpoint = Failpoint::arm(&cluster, "recovery-worker-of-3-reads-log")?;
    drop(recovery);
    let recovery = failpoint.reached()?;
    drop(queue);
    until(&one, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    drop(recovery);
    until(&two, "count(*) = 0 FROM pg_prepared_xacts")?;
    ensure_changed(&one, T, &[])
}

#[test]
fn an_operator_cannot_overrule_the_failover_of_a_coordinator() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let two = cluster.superuser(2)?;
    let (own, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    let recovery = pause_worker(&two, "recovery worker")?;
    let failpoint = Failpoint::arm(&cluster, "failover-fenced")?;
    kill_during_commits(&cluster, 3, &[(T, own[0]), (T, other[0])], &[(T, own[1]), (T, other[1])])?;
    let resolve = |decision: &str, order: &str| {
        let gid = format!("SELECT gid FROM pg_prepared_xacts ORDER BY prepared {order} LIMIT 1");
        let refusal =
            two.failure(&format!("SELECT shardman.resolve_in_doubt(({gid}), '{decision}')"))?;
        ensure!(refusal.code().code() == "55000", "{refusal:?}");
        Ok(())
    };
    let driver = failpoint.reached()?;
    resolve("abort", "ASC")?;
    drop(driver);
    until_failed_over(&two, 3)?;
    resolve("abort", "ASC").and(resolve("commit", "DESC"))?;
    drop(recovery);
    until(&two, "count(*) = 0 FROM pg_prepared_xacts")?;
    ensure_changed(&one, T, &[own[0], other[0]])
}

/// The second phase begins seconds after the vote whenever the lost node was also a follower of another participant.
#[test]
fn a_late_second_phase_does_not_hold_up_the_failover_of_its_participant() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let keys = [keys_on_node(&cluster, T, 1)?[0], keys_on_node(&cluster, T, 3)?[0]];
    let client = cluster.session(1)?;
    client
        .run(&format!("BEGIN; UPDATE {T} SET v = v + 1 WHERE id IN ({}, {})", keys[0], keys[1]))?;
    let decided = Failpoint::arm(&cluster, "commit-decided")?;
    let commit = std::thread::spawn(move || client.run("COMMIT").map(|()| client));
    let coordinator = decided.reached()?;
    let fenced = Failpoint::arm(&cluster, "failover-fenced")?;
    cluster.on_node("kill", 3)?;
    let driver = fenced.reached()?;
    coordinator.resume();
    driver.resume();
    // The failover would have terminated a backend that kept it waiting.
    commit.join().expect("no panic")?.run("SELECT")?;
    until_failed_over(&one, 3)?;
    ensure_changed(&one, T, &keys)
}

/// Node 2 takes part with a partition that fails over and with one that waits for it.
#[test]
fn a_participant_that_fails_with_its_coordinator_gets_the_same_outcome() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(4)?;
    create(&one, "u", 4, 0)?;
    let (own, other) = (keys_on_node(&cluster, T, 4)?, keys_on_node(&cluster, T, 2)?);
    let plain = keys_on_node(&cluster, "u", 2)?;
    let rows = |at: usize| [(T, own[at]), (T, other[at]), ("u", plain[at])];
    let recovery = pause_worker(&cluster.superuser(2)?, "recovery worker")?;
    kill_during_commits(&cluster, 4, &rows(0), &rows(1))?;
    cluster.on_node("kill", 2)?;
    drop(recovery);
    until_failed_over(&one, 4)?;
    until_failed_over(&one, 2)?;
    ensure_changed(&one, T, &[own[0], other[0]])?;
    // The log forgets the outcome when the coordinator is back.
    restart(&cluster, 4, &one)?;
    restart(&cluster, 2, &one)?;
    until(&cluster.session(2)?, "count(*) = 0 FROM pg_prepared_xacts")?;
    ensure_changed(&one, "u", &[plain[0]])
}

#[test]
fn a_fenced_participant_that_is_back_neither_loses_its_part_nor_keeps_others_from_returning()
-> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    ensure!(one.integer("SELECT node_id FROM shardman.replicas WHERE source = 2")? == 3);
    let (coordinator, victim) = (cluster.superuser(1)?, cluster.superuser(2)?);
    let keys = [keys_on_node(&cluster, T, 1)?[0], keys_on_node(&cluster, T, 2)?[0]];
    // Node 3 receives node 2's PREPARE, but not its COMMIT PREPARED.
    let keeper = pause_worker(&coordinator, "keeper")?;
    let _keeper = pause_worker(&victim, "keeper")?;
    let sender = pause(&coordinator, "backend_type = 'walsender'")?;
    let (_, commit) = commit_unacknowledged(&cluster, 1, &[(T, keys[0]), (T, keys[1])])?;
    let _sender = pause(&victim, "backend_type = 'walsender'")?;
    drop(sender);
    let runs = |condition: &str| format!("count(*) > 0 FROM pg_stat_activity WHERE {condition}");
    until(&victim, &runs("wait_event = 'SyncRep' AND query LIKE 'COMMIT PREPARED%'"))?;
    // This part is still prepared when node 2 is back, and its row stays locked until the failover is over.
    let writer = cluster.session(1)?;
    let prepared = std::thread::spawn(move || writer.run("INSERT INTO r VALUES (1)"));
    until(
        &victim,
        "count(*) = 2 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%PREPARE%'",
    )?;
    let failpoint = Failpoint::arm(&cluster, "failover-fenced")?;
    // Any node may drive the failover, and this leaves it to node 1.
    let _launcher = pause_worker(&cluster.superuser(3)?, "job launcher")?;
    cluster.on_node("kill", 2)?;
    drop(keeper);
    commit.join().expect("no panic")?;
    ensure!(prepared.join().expect("no panic").is_err(), "the commit was acknowledged");
    let driver = failpoint.reached()?;
    eventually("writers leave node 2 out", BOUND, || {
        one.run("INSERT INTO r VALUES (1)").map(Some)
    })?;
    cluster.on_node("start", 2)?;
    eventually("node 2 knows that it is down", BOUND, || {
        let state = cluster.superuser(2)?.value("SELECT state FROM shardman.nodes WHERE id = 2")?;
        Ok((state == "down").then_some(()))
    })?;

    // Node 3 needs the replicated table's writer lock to return, and the failover needs node 3. Its driver would lift the
    // fence if it noticed.
    cluster.on_node("kill", 3)?;
    until(&coordinator, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    // Recovery does nothing until node 1's followers have all of its commits.
    one.run(&format!("UPDATE {T} SET v = v WHERE id = {}", keys[0]))?;
    coordinator.run("SELECT shardman.recover_xacts()")?;
    restart(&cluster, 3, &one)?;
    drop(driver);
    until_failed_over(&one, 2)?;
    ensure_changed(&one, T, &keys)
}

#[test]
fn a_statement_keeps_its_snapshot_on_a_node_that_gets_another_partition() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (admin, key) = (cluster.superuser(2)?, keys_on_node(&cluster, T, 1)?[0]);
    // Both statements have read the row on node 1 when they come to this, and go back to it afterwards.
    let waits = "length(pg_advisory_xact_lock_shared(v - v)::text)";
    let statements = [
        format!("UPDATE {T} SET v = v + 1 + {waits} WHERE id = {key} RETURNING v"),
        format!(
            "SELECT (SELECT v FROM {T} WHERE id = {key} AND v >= zero)
               FROM (SELECT CASE WHEN again THEN {waits} ELSE -1 END AS zero
                       FROM (VALUES (false, 0), (true, 0)) AS turns (again, v) OFFSET 0) AS turns"
        ),
    ];
    admin.run("SELECT pg_advisory_lock(0)")?;
    let mut running = Vec::new();
    for sql in statements {
        let session = cluster.session(2)?;
        running.push(std::thread::spawn(move || session.rows(&sql)));
    }
    until(&admin, "count(*) = 2 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")?;
    one.run(&format!("UPDATE {T} SET v = 10 WHERE id = {key}"))?;
    cluster.on_node("kill", 3)?;
    until_failed_over(&one, 3)?;
    admin.run("SELECT pg_advisory_unlock(0)")?;
    let values = running.into_iter().map(|it| Ok(it.join().expect("no panic")?.concat()));
    let values = values.collect::<anyhow::Result<Vec<_>>>()?;
    let values: Vec<_> = values.concat().into_iter().flatten().collect();
    ensure!(values == ["11", "0", "0"], "{values:?}");
    Ok(())
}

#[test]
fn replicas_of_a_node_stay_together_after_another_has_joined() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    cluster.dev(&["add"])?;
    create(&one, "u", 4, 1)?;
    let nodes =
        "SELECT string_agg(DISTINCT node_id::text, ' ') FROM shardman.replicas WHERE source = 3";
    let nodes = one.value(nodes)?;
    ensure!(nodes == "1", "the replicas of node 3 are on nodes {nodes}");
    Ok(())
}

/// Kills node 3, which has one replica on each other node, and checks that `health()` has warned of that and that its
/// failover waits. `one_lags` takes the replica on node 2 out of sync first.
fn fail_with_scattered_replicas(one_lags: bool) -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(3)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    create(&one, T, 6, 0)?;
    let parts = one.rows("SELECT part_name FROM shardman.parts WHERE node_id = 3")?;
    for (node, part) in (1..).zip(parts.into_iter().flatten().flatten()) {
        let job = cluster
            .superuser(1)?
            .integer(&format!("SELECT shardman.create_replica('{part}', {node})"))?;
        regress::jobs::succeeded(&cluster, job)?;
    }
    until(&one, "count(*) = 2 FROM shardman.replicas WHERE in_sync")?;
    // Node 1 would bring the replicas together.
    let launcher = pause(&cluster.superuser(1)?, "backend_type = 'shardman job launcher'")?;
    cluster.superuser(2)?.run(&format!("SELECT shardman.set_replevel('{T}', 1)"))?;
    let admin = cluster.superuser(2)?;
    admin.run("SELECT shardman.set_zone(id, 'zone ' || id) FROM generate_series(1, 3) AS id")?;
    assert_eq!(
        admin.value("SELECT string_agg(detail, '; ' ORDER BY \"check\") FROM shardman.health() WHERE NOT ok")?
            .split("; ")
            .filter(|it| it.contains("node 3"))
            .collect::<Vec<_>>(),
        [
            "no one node outside of zone \"zone 3\" has all replicas of node 3",
            "node 3 cannot fail over: its replicas are spread over nodes 1, 2"
        ]
    );
    let mut sender = Vec::new();
    if one_lags {
        sender = pause(&cluster.superuser(3)?, "application_name LIKE 'shardman_replica_2%'")?;
        one.run(&format!("UPDATE {T} SET v = 1"))?;
        until(&one, "in_sync = '{1}' FROM shardman.replica_holders WHERE node_id = 3")?;
    }
    cluster.on_node("kill", 3)?;
    drop(sender);
    let job = "FROM shardman.cmd_log WHERE cmd_type = 'replace_node'";
    until(
        &two,
        &format!(
            "bool_or(status IN ('success', 'done') OR message LIKE '%promotes them anyway') {job}"
        ),
    )?;
    drop(launcher);
    ensure!(two.integer("SELECT count(*) FROM shardman.parts WHERE node_id = 3")? == 2);
    Ok(cluster)
}

#[test]
fn scattered_replicas_are_promoted_only_by_force() -> anyhow::Result<()> {
    let cluster = fail_with_scattered_replicas(false)?;
    let removal = cluster.superuser(2)?.integer("SELECT shardman.rm_node(3, force => true)")?;
    let (status, message) = regress::jobs::ended(&cluster, removal)?;
    ensure!(status == "done", "{status}: {message}");
    ensure!(cluster.session(2)?.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
    Ok(())
}

/// A node that returns to a waiting failover passes through this state, too.
#[test]
fn scattered_replicas_are_not_promoted_in_part_when_some_are_out_of_sync() -> anyhow::Result<()> {
    let cluster = fail_with_scattered_replicas(true)?;
    let two = cluster.session(2)?;
    restart(&cluster, 3, &two)?;
    ensure!(two.integer("SELECT count(*) FROM shardman.parts WHERE node_id = 3")? == 2);
    ensure_changed(&two, T, &Vec::from_iter(1..=100))
}

#[test]
fn nothing_is_promoted_while_a_partition_of_the_node_lacks_its_replica() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    // No job can build this index for a replica.
    one.run(
        "CREATE FUNCTION for_clients(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql
             AS $$BEGIN PERFORM current_setting('app.is_client'); RETURN id; END$$;
         CREATE TABLE u (id int) WITH (distributed_by = 'id', num_parts = 6);
         CREATE INDEX ON u (for_clients(id))",
    )?;
    one.run("SET app.is_client = on; INSERT INTO u SELECT generate_series(1, 100)")?;
    let admin = cluster.superuser(1)?;
    admin.run("SELECT shardman.set_replevel('u', 1)")?;
    cluster.on_node("kill", 3)?;
    let job = eventually("the failover begins", BOUND, || {
        admin.integer("SELECT id FROM shardman.cmd_log WHERE cmd_type = 'replace_node'").map(Some)
    })?;
    regress::jobs::says(&cluster, job, "only a part of its last commits")?;
    restart(&cluster, 3, &one)?;
    assert_eq!(one.integer("SELECT count(*) FROM shardman.parts WHERE node_id = 3")?, 3);
    Ok(())
}

#[test]
fn a_failover_does_not_wait_for_the_replicas_of_a_redistribution() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let (client, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    let failpoint = regress::Failpoint::arm(&cluster, "move-Copy")?;
    let client =
        std::thread::spawn(move || client.run(&format!("ALTER TABLE {T} SET (num_parts = 2)")));
    let driver = failpoint.reached()?;
    let source = eventually("the stopped build is the only one", BOUND, || {
        admin.integer("SELECT DISTINCT source FROM shardman.move").map(Some)
    })?;
    let lost = cluster.node_with_id(source)?;
    cluster.on_node("kill", lost)?;
    driver.resume();
    let survivor = cluster.session(lost % 3 + 1)?;
    until_failed_over(&survivor, lost)?;
    assert_eq!(survivor.integer(&format!("SELECT count(*) FROM {T}"))?, 100);
    until(&survivor, "count(*) = 0 FROM pg_namespace WHERE nspname LIKE 'shardman_new%'")?;
    assert!(client.join().is_ok_and(|answer| answer.is_err()), "the job has not succeeded");
    assert_eq!(survivor.integer(&format!("SELECT count(*) FROM {T}"))?, 100);
    Ok(())
}

#[test]
fn removing_a_node_by_force_promotes_its_replicas_first() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let remove = || {
        let job = cluster.superuser(1)?.integer("SELECT shardman.rm_node(3, force => true)")?;
        regress::jobs::ended(&cluster, job)
    };
    let (status, message) = remove()?;
    ensure!(status == "failed" && message.contains("promote => true"), "{status}: {message}");
    cluster.on_node("kill", 3)?;
    let (status, message) = remove()?;
    ensure!(status == "done", "{status}: {message}");
    ensure!(one.integer("SELECT count(*) FROM shardman.lost_parts")? == 0);
    ensure!(one.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
    Ok(())
}

#[test]
fn a_schema_change_drops_no_replicas_of_a_node_that_has_just_died() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    cluster.on_node("kill", 3)?;
    // It succeeds if the failover was faster.
    if let Err(error) = one.run(&format!("ALTER TABLE {T} ADD note text")) {
        let refusal = db_error(&error).context("the server has answered")?;
        ensure!(["55000", "40001"].contains(&refusal.code().code()), "{refusal:?}");
    }
    until_failed_over(&one, 3)?;
    ensure!(one.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
    Ok(())
}

#[test]
fn a_failover_waits_for_a_replica_node_that_is_down() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(4)?;
    drop(one);
    // Node 4 must not notice that node 1 dies a moment before it.
    let keeper = pause_worker(&cluster.superuser(4)?, "keeper")?;
    cluster.on_node("kill", 1)?;
    cluster.on_node("kill", 4)?;
    drop(keeper);
    let two = cluster.session(2)?;
    let job = "FROM shardman.cmd_log WHERE cmd_type = 'replace_node' AND cmd_opts::text = '{4}'";
    until(
        &two,
        &format!("bool_or(status = 'success' OR message LIKE 'waits for replicas%') {job}"),
    )?;
    restart(&cluster, 1, &two)?;
    until_failed_over(&two, 4)?;
    ensure!(two.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
    Ok(())
}

/// The backup has no replication slots, which must not be taken for lost changes.
#[test]
fn an_old_backup_at_the_address_of_a_dead_node_leaves_its_replicas_to_be_promoted()
-> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let backup = Server::backup_of(&cluster, 3, 3)?;
    one.run(&format!("UPDATE {T} SET v = 1"))?;
    until(&one, "bool_and(in_sync) FROM shardman.replicas")?;
    cluster.on_node("kill", 3)?;
    backup.start()?;
    until_failed_over(&one, 3)?;
    assert_eq!(cluster.session(1)?.integer(&format!("SELECT sum(v) FROM {T}"))?, 100);
    Ok(())
}

#[test]
fn the_only_survivor_promotes_its_replicas_when_the_cluster_is_restored() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    create(&cluster.session(2)?, T, 3, 2)?;
    let _keepers = [1, 3]
        .map(|node| pause_worker(&cluster.superuser(node)?, "keeper"))
        .into_iter()
        .collect::<anyhow::Result<Vec<_>>>()?;
    let keeper = pause_worker(&cluster.superuser(2)?, "keeper")?;
    cluster.on_node("kill", 1)?;
    cluster.on_node("kill", 3)?;
    drop(keeper);
    // A node that is cut off ends its sessions once.
    poll_slowly("the survivor has no leader", BOUND, || {
        cluster.superuser(2)?.run("SELECT shardman.restore_cluster(lost => '{1, 3}')").map(Some)
    })?;
    let two = cluster.superuser(2)?;
    until_failed_over(&two, 1)?;
    until_failed_over(&two, 3)?;
    eventually("the table can be written", BOUND, || {
        two.run(&format!("UPDATE {T} SET v = 1")).map(Some)
    })?;
    ensure!(two.integer(&format!("SELECT sum(v) FROM {T}"))? == 100);
    Ok(())
}

#[test]
fn a_restore_is_not_canceled_by_the_failover_of_its_lost_nodes() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(4)?;
    let client = cluster.session(2)?;
    cluster.on_node("kill", 1)?;
    cluster.on_node("kill", 3)?;
    ensure!(client.run("SELECT pg_sleep(60)").is_err(), "the survivor has kept its clients");
    // Node 2 has the replica of node 1, and promotes it while node 4 is still being admitted.
    let two = cluster.superuser(2)?;
    two.run("SELECT shardman.restore_cluster(lost => '{1, 3}')")?;
    until_failed_over(&two, 1)?;
    until_failed_over(&two, 3)?;
    until(&two, &format!("count(*) = 100 FROM {T}"))
}

#[test]
fn a_failover_ends_the_transactions_that_block_it() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    create(&one, "u", 3, 0)?;
    let (here, there) = (keys_on_node(&cluster, T, 1)?[0], keys_on_node(&cluster, T, 2)?[0]);
    let (idle, busy, changer) = (cluster.session(1)?, cluster.session(1)?, cluster.session(2)?);
    idle.run(&format!("BEGIN; UPDATE {T} SET v = 1 WHERE id = {here}"))?;
    busy.run(&format!("BEGIN; UPDATE {T} SET v = 1 WHERE id = {there}"))?;
    changer.run("BEGIN; CREATE TABLE w (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    let bystander = cluster.session(1)?;
    bystander.run(&format!(
        "BEGIN; UPDATE u SET v = 1 WHERE id = {}",
        keys_on_node(&cluster, "u", 1)?[0]
    ))?;
    let sleeper = std::thread::spawn(move || busy.failure("SELECT pg_sleep(600)"));
    cluster.on_node("kill", 3)?;
    until_failed_over(&one, 3)?;
    let canceled = sleeper.join().expect("no panic")?;
    ensure!(canceled.code().code() == "40001", "{canceled:?}");
    ensure!(idle.run("COMMIT").is_err() && changer.run("COMMIT").is_err());
    bystander.run("COMMIT")?;
    ensure_changed(&one, T, &[])
}

#[test]
fn a_failover_ends_a_schema_change_that_its_replicas_follow() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let idle = cluster.session(2)?;
    idle.run(&format!("BEGIN; ALTER TABLE {T} ADD n int"))?;
    cluster.on_node("kill", 3)?;
    until(
        &cluster.superuser(1)?,
        "status = 'success' FROM shardman.cmd_log WHERE cmd_type = 'replace_node'",
    )?;
    assert!(idle.run("COMMIT").is_err());
    assert_eq!(
        one.value(&format!("SELECT (count(*), min(t::text) FILTER (WHERE id = 1)) FROM {T} AS t"))?,
        "(100,\"(1,0)\")"
    );
    Ok(())
}

#[test]
fn a_table_that_is_dropped_while_changes_are_applied_leaves_other_replicas() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    create(&one, "u", 3, 1)?;
    let admin = cluster.superuser(1)?;
    let replica = "SELECT 'shardman_replica.' || part_name FROM shardman.replicas WHERE rel = 'u'::regclass AND node_id = 1";
    let replica = admin.value(replica)?;
    let identity = format!("SELECT '{replica}'::regclass::oid");
    let (before, key) = (admin.value(&identity)?, keys_on_node(&cluster, "u", 3)?[0]);
    until(&admin, "bool_and(ended IS NOT NULL) FROM shardman.cmd_log")?;
    let failpoint = regress::Failpoint::arm(&cluster, "replica-target-3-1")?;
    // The invalidation makes the worker reload its targets.
    admin.run(
        "UPDATE pg_class SET relname = relname WHERE oid = 'shardman.held_replica'::regclass",
    )?;
    one.run(&format!("UPDATE u SET v = 1 WHERE id = {key}"))?;
    let worker = failpoint.reached()?;
    one.run(&format!("DROP TABLE {T}"))?;
    worker.resume();
    until(&admin, &format!("sum(v) = 1 FROM {replica}"))?;
    assert_eq!(admin.value(&identity)?, before, "the replica was not rebuilt");
    Ok(())
}

#[test]
fn a_frozen_node_fails_over_while_statements_wait_for_it() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (frozen, other) = (keys_on_node(&cluster, T, 3)?, keys_on_node(&cluster, T, 2)?);
    let (reader, writer) = (cluster.session(1)?, cluster.session(2)?);
    let read = format!("SELECT v FROM {T} WHERE id = {}", frozen[0]);
    reader.run(&format!("SET shardman.failover_wait = 0; {read}"))?;
    writer
        .run(&format!("BEGIN; UPDATE {T} SET v = 1 WHERE id IN ({}, {})", frozen[1], other[0]))?;
    cluster.on_node("pause", 3)?;
    let reader = std::thread::spawn(move || reader.failure(&read));
    let writer = std::thread::spawn(move || writer.failure("COMMIT"));
    let failed_over = until_failed_over(&one, 3);
    // Both have to be answered while the server is still frozen.
    let failures = [reader, writer].map(|client| client.join().expect("no panic"));
    cluster.on_node("resume", 3)?;
    failed_over?;
    for failure in failures {
        let failure = failure?;
        ensure!(["08006", "40001"].contains(&failure.code().code()), "{failure:?}");
    }
    until(&one, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    ensure_changed(&one, T, &[])
}

fn part_on(session: &Session, table: &str, node: u16) -> anyhow::Result<String> {
    session.value(&format!(
        "SELECT part_name FROM shardman.parts WHERE rel = '{table}'::regclass AND node_id = {node}"
    ))
}

/// The processes without which a node's commits wait for its replicas.
const SENDERS: &str = "backend_type IN ('shardman keeper', 'walsender')";

/// Kills node 3 when it has committed the switch of its partition of `h`, and no other node knows that.
fn kill_during_switch() -> anyhow::Result<(TestCluster, Session)> {
    let (cluster, one) = cluster_of(3)?;
    create(&one, "h", 3, 0)?;
    let (reader, two, three) = (cluster.session(2)?, cluster.superuser(2)?, cluster.superuser(3)?);
    reader.run("BEGIN ISOLATION LEVEL READ COMMITTED; LOCK h IN ACCESS SHARE MODE")?;
    three.run(&format!("SELECT shardman.move_part('{}', 2)", part_on(&one, "h", 3)?))?;
    until(&two, "is_indexed FROM shardman.move")?;
    let participant = pause(&cluster.superuser(1)?, SENDERS)?;
    reader.run("COMMIT")?;
    until(&two, "count(*) > 0 FROM pg_prepared_xacts")?;
    let _senders = pause(&three, SENDERS)?;
    drop(participant);
    until(
        &three,
        "count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND backend_type ~ 'job'",
    )?;
    cluster.on_node("kill", 3)?;
    until(
        &two,
        "ended IS NOT NULL OR message ~ 'only it knows' FROM shardman.cmd_log WHERE cmd_type = 'replace_node'",
    )?;
    Ok((cluster, one))
}

#[test]
fn a_failover_does_not_wait_for_a_node_that_was_creating_a_table_with_a_unique_column()
-> anyhow::Result<()> {
    let create = "CREATE TABLE u (id int PRIMARY KEY, mail text UNIQUE) WITH (distributed_by = 'id', num_parts = 3)";
    for (before, interrupted) in [("", create), (create, "ALTER TABLE u SET (num_parts = 2)")] {
        let (cluster, one) = cluster_of(3)?;
        let three = cluster.session(3)?;
        one.run(before)?;
        let accepted = Failpoint::arm(&cluster, "ddl-accepted")?;
        let client = std::thread::spawn(move || three.run(interrupted));
        let coordinator = accepted.reached()?;
        cluster.on_node("kill", 3)?;
        drop(coordinator);
        ensure!(client.join().expect("no panic").is_err());
        until_failed_over(&one, 3)?;
        restart(&cluster, 3, &one)?;
        until(&one, "count(*) = 0 FROM shardman.cmd_log WHERE ended IS NULL")?;
        let three = cluster.session(3)?;
        three.run("INSERT INTO u SELECT i, i FROM generate_series(1, 20) AS i")?;
        ensure!(three.failure("INSERT INTO u VALUES (21, '7')")?.code().code() == "23505");
        ensure!(cluster.superuser(3)?.integer("SELECT count(*) FROM shardman.verify()")? == 0);
    }
    Ok(())
}

#[test]
fn a_failover_does_not_overrule_the_switch_of_a_move() -> anyhow::Result<()> {
    let (cluster, one) = kill_during_switch()?;
    restart(&cluster, 3, &one)?;
    until(&one, "count(*) = 100 FROM h")
}

#[test]
fn a_failover_does_not_wait_for_an_intent_that_another_node_has_committed() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let (key, client) = (keys_on_node(&cluster, T, 3)?[0], cluster.session(3)?);
    client.run(&format!(
        "BEGIN; CREATE TABLE later (id int PRIMARY KEY) WITH (replicated); UPDATE {T} SET v = 1 WHERE id = {key}"
    ))?;
    let _queue = pause_worker(&cluster.superuser(3)?, "schema worker")?;
    let failpoint = regress::Failpoint::arm(&cluster, "intent-ended")?;
    let commit = std::thread::spawn(move || client.run("COMMIT"));
    let _backend = failpoint.reached()?;
    cluster.on_node("kill", 3)?;
    ensure!(commit.join().expect("no panic").is_err());
    until_failed_over(&one, 3)?;
    one.run("INSERT INTO later VALUES (1)")?;
    restart(&cluster, 3, &one)?;
    until(&cluster.session(3)?, "count(*) = 1 FROM later")?;
    ensure_changed(&one, T, &[key])
}

#[test]
fn a_node_that_was_lost_in_the_commit_of_an_intent_is_removed_by_force() -> anyhow::Result<()> {
    let (cluster, one) = kill_during_switch()?;
    cluster.superuser(1)?.run("SELECT shardman.rm_node(3, force => true)")?;
    until(&one, "count(*) = 2 FROM shardman.nodes")?;
    assert_eq!(one.integer(&format!("SELECT count(*) FROM {T}"))?, 100);
    one.run("CREATE TABLE later (id int) WITH (distributed_by = 'id', num_parts = 2)")
}

#[test]
fn views_on_partitions_do_not_hold_up_a_failover() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let part = quote_identifier(&part_on(&one, T, 3)?);
    one.run(&format!("CREATE TEMP VIEW v AS TABLE shardman_remote.{part}"))?;
    cluster.session(3)?.run(&format!("CREATE VIEW v AS TABLE shardman_data.{part}"))?;
    cluster.on_node("kill", 3)?;
    until_failed_over(&one, 3)?;
    restart(&cluster, 3, &one)
}

#[test]
fn a_canceled_failover_leaves_no_transaction_twice_in_a_replica() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    one.run("CREATE TABLE k (id int) WITH (distributed_by = 'id', num_parts = 3, replicas = 1)")?;
    let in_sync = "count(*) = 3 FROM shardman.replicas WHERE in_sync";
    until(&one, in_sync)?;
    // A promotion cannot end this transaction, and so cannot take place.
    admin.run("BEGIN; LOCK shardman.placement IN SHARE MODE; PREPARE TRANSACTION 'obstacle'")?;
    let keys = (keys_on_node(&cluster, "k", 2)?[0], keys_on_node(&cluster, "k", 3)?[0]);
    let (writer, two) = (cluster.session(2)?, cluster.superuser(2)?);
    let waits = format!(
        "wait_event = 'SyncRep' FROM pg_stat_activity WHERE pid = {}",
        writer.value("SELECT pg_backend_pid()")?
    );
    let senders = pause(&two, SENDERS)?;
    let insert = format!("INSERT INTO k VALUES ({}), ({})", keys.0, keys.1);
    let insert = std::thread::spawn(move || writer.run(&insert));
    until(&two, &waits)?;
    cluster.on_node("kill", 3)?;
    drop(senders);
    insert.join().expect("no panic")?;

    let failover = "FROM shardman.cmd_log WHERE cmd_type = 'replace_node'";
    until(&admin, "lost_life <> 0 FROM shardman.replica_source WHERE node_id = 3")?;
    admin.run(&format!("SELECT shardman.cancel_cmd(id) {failover}"))?;
    restart(&cluster, 3, &one)?;
    admin.run("ROLLBACK PREPARED 'obstacle'")?;
    until(&cluster.superuser(3)?, "count(*) = 0 FROM pg_prepared_xacts")?;
    until(&one, in_sync)?;
    admin.run("SELECT shardman.drain_node(3, promote => true)")?;
    until(&one, "count(*) = 0 FROM shardman.parts WHERE node_id = 3")?;
    assert_eq!(one.integer("SELECT count(*) FROM k")?, 2);
    Ok(())
}

#[test]
fn an_owner_cannot_change_a_replica_by_its_name() -> anyhow::Result<()> {
    let (_cluster, one) = cluster_of(2)?;
    let replica = format!("shardman_replica.{}", quote_identifier(&part_on(&one, T, 2)?));
    [
        "TRUNCATE @",
        "DELETE FROM @",
        "DROP TABLE @",
        "ALTER TABLE @ SET UNLOGGED",
        "CREATE INDEX ON @ (v)",
    ]
    .iter()
    .try_for_each(|sql| are_refused(&one, &[(&sql.replace('@', &replica), "42809")]))
}

#[test]
fn a_write_of_a_partition_with_a_single_replica_cannot_be_prepared() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    create(&one, "h", 2, 0)?;
    cluster
        .superuser(1)?
        .run(&format!("SELECT shardman.create_replica('{}', 2)", part_on(&one, "h", 1)?))?;
    until(&one, "in_sync FROM shardman.replicas")?;
    one.run(&format!(
        "BEGIN; UPDATE h SET v = 1 WHERE id = {}",
        keys_on_node(&cluster, "h", 1)?[0]
    ))?;
    are_refused(&one, &[("PREPARE TRANSACTION 'mine'", "0A000")])
}

#[test]
fn a_failover_frees_connections_on_a_replica_node_that_has_none_left() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let two = cluster.superuser(2)?;
    let launchers = [
        pause_worker(&cluster.superuser(1)?, "job launcher")?,
        pause_worker(&two, "job launcher")?,
    ];
    cluster.on_node("kill", 3)?;
    until(&two, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    let _idle: Vec<_> = std::iter::from_fn(|| cluster.session(1).ok()).collect();
    drop(launchers);
    until_failed_over(&two, 3)
}

#[test]
fn replicas_are_promoted_if_the_standby_is_lost_with_its_node() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let standby = super::bank::add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let key = keys_on_node(&cluster, T, 3)?[0];
    one.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    // The failpoint below is in the return of a node that has copies.
    one.run("CREATE TABLE copied (id int PRIMARY KEY) WITH (replicated)")?;
    // Node 3 must not notice that its standby goes a moment before it.
    let _keeper = pause_worker(&cluster.superuser(3)?, "keeper")?;
    standby.stop()?;
    cluster.on_node("kill", 3)?;
    until_failed_over(&one, 3)?;
    ensure_changed(&one, T, &[key])?;

    // The standby is not promoted while the node returns.
    let activation = regress::Failpoint::arm(&cluster, "activation")?;
    standby.start()?;
    cluster.on_node("start", 3)?;
    let returning = activation.reached()?;
    until(&standby.superuser()?, "status = 'streaming' FROM pg_stat_wal_receiver")?;
    for _ in 0..10 {
        ensure!(one.integer("SELECT count(*) FROM shardman.standbys WHERE NOT in_sync")? == 1);
        regress::Failpoint::arm(&cluster, "followers-of-3")?.reached()?;
    }
    drop(returning);
    until(&one, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    until(&one, "in_sync FROM shardman.standbys WHERE node_id = 3")?;
    ensure_changed(&cluster.session(3)?, T, &[key])
}
