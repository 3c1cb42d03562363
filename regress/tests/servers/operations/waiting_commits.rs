//! Commits that wait for replicas: nothing shows them early, and nothing makes them wait for ever.

use std::time::Duration;

use anyhow::ensure;
use regress::{PausedProcess, Session, TestCluster, db_error, eventually};

use super::bank::BOUND;
use super::lost_disk::{are_equal, have_replicas};
use crate::waiting::pause_worker;

pub const TABLE: &str = "\"Bestellübersicht 注文\"";

/// A table with one partition and one replica.
pub struct Replicated {
    pub cluster: TestCluster,
    /// The node with the partition.
    pub source: u16,
    /// The node with the replica.
    pub replica: u16,
}

impl Replicated {
    /// No node is marked down, however long a restart takes.
    pub fn set_up(cluster: TestCluster) -> anyhow::Result<Replicated> {
        for node in 1..=3 {
            let session = cluster.superuser(node)?;
            session.run("ALTER SYSTEM SET shardman.node_timeout = '10min'")?;
            session.run("SELECT pg_reload_conf()")?;
        }
        let session = cluster.session(1)?;
        session.run(&format!(
            "CREATE TABLE {TABLE} (id int PRIMARY KEY, v text)
                 WITH (distributed_by = 'id', num_parts = 1, replicas = 1)"
        ))?;
        let mut stage = Replicated { cluster, source: 0, replica: 0 };
        stage.in_sync()?;
        let node = |column: &str| {
            let id = session.integer(&format!("SELECT {column} FROM shardman.replicas"))?;
            stage.cluster.node_with_id(id)
        };
        (stage.source, stage.replica) = (node("source")?, node("node_id")?);
        Ok(stage)
    }

    /// Waits until the replica is in sync and equal to its partition.
    pub fn in_sync(&self) -> anyhow::Result<()> {
        let all = [self.cluster.session(1)?, self.cluster.session(2)?, self.cluster.session(3)?];
        have_replicas(&all.each_ref())?;
        are_equal(&all.each_ref())
    }

    /// Stops a background worker of a node.
    pub fn pause(&self, node: u16, worker: &str) -> anyhow::Result<PausedProcess> {
        pause_worker(&self.cluster.superuser(node)?, worker)
    }

    /// Runs `meanwhile` with the process id of a backend whose commit waits, and will for as long as that runs.
    fn while_commit_waits(
        &self,
        (before, commit): (&str, &str),
        meanwhile: impl FnOnce(&Session, i64) -> anyhow::Result<()>,
    ) -> anyhow::Result<anyhow::Result<()>> {
        self.in_sync()?;
        let (writer, other) =
            (self.cluster.session(self.source)?, self.cluster.session(self.source)?);
        let pid = writer.integer("SELECT pg_backend_pid()")?;
        writer.run(before)?;
        std::thread::scope(|scope| {
            let paused =
                (self.pause(self.source, "keeper")?, self.pause(self.replica, "replica worker")?);
            let client = scope.spawn(move || writer.run(commit));
            eventually("the commit waits", BOUND, || Ok(waits(&other, pid)?.then_some(())))?;
            meanwhile(&other, pid)?;
            drop(paused);
            Ok(client.join().expect("no panic"))
        })
    }
}

fn waits(session: &Session, pid: i64) -> anyhow::Result<bool> {
    let waiting =
        format!("SELECT FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'SyncRep'");
    Ok(session.value(&format!("SELECT EXISTS ({waiting})"))? == "t")
}

/// Whether a row is seen. A node that makes the reader wait shows nothing.
fn is_seen(session: &Session, table: &str, id: i64) -> anyhow::Result<bool> {
    session.run("SET statement_timeout = '2s'")?;
    match session.integer(&format!("SELECT count(*) FROM {table} WHERE id = {id}")) {
        Err(error) if db_error(&error).is_some_and(|it| it.code().code() == "57014") => Ok(false),
        count => Ok(count? == 1),
    }
}

#[test]
fn an_interrupted_commit_is_not_seen_before_its_replica_has_it() -> anyhow::Result<()> {
    // Nothing announces that a signal has had no effect.
    const TAKES_EFFECT: Duration = Duration::from_millis(500);
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let insert = |id: i64| format!("INSERT INTO {TABLE} VALUES ({id})");
    // A user cannot prepare a write of the table with replicas, but every commit of its node waits.
    stage.cluster.session(stage.source)?.run("CREATE TABLE own (id int)")?;
    let prepare = "BEGIN; INSERT INTO own VALUES (1); PREPARE TRANSACTION 'mine'";
    for (table, statements) in
        [(TABLE, ("SELECT 1", &*insert(1))), ("own", (prepare, "COMMIT PREPARED 'mine'"))]
    {
        let answer = stage.while_commit_waits(statements, |other, pid| {
            other.run(&format!("SELECT pg_cancel_backend({pid})"))?;
            std::thread::sleep(TAKES_EFFECT);
            ensure!(!is_seen(other, table, 1)?, "a cancel has shown {statements:?}");
            ensure!(waits(other, pid)?);
            Ok(())
        })?;
        // It is committed, and the client is told so.
        answer?;
    }

    // A termination ends the backend after a timeout, and the node hides the commit then.
    let answer = stage.while_commit_waits(("SELECT 1", &insert(3)), |other, pid| {
        other.run(&format!("SELECT pg_terminate_backend({pid})"))?;
        std::thread::sleep(TAKES_EFFECT);
        ensure!(!is_seen(other, TABLE, 3)?, "a termination has shown the commit");
        eventually("the backend ends", BOUND, || Ok((!waits(other, pid)?).then_some(())))?;
        std::thread::sleep(TAKES_EFFECT);
        ensure!(!is_seen(other, TABLE, 3)?, "the end of the backend has shown the commit");
        Ok(())
    })?;
    ensure!(answer.is_err(), "a commit that no replica had was acknowledged");
    stage.in_sync()?;
    ensure!(
        stage.cluster.session(stage.source)?.integer(&format!("SELECT count(*) FROM {TABLE}"))?
            == 2
    );
    Ok(())
}

#[test]
fn a_commit_that_a_crash_has_interrupted_is_not_seen_while_a_replica_in_sync_lacks_it()
-> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let insert = format!("INSERT INTO {TABLE} VALUES (1)");
    let answer = stage.while_commit_waits(("SELECT 1", &insert), |_, pid| {
        // The postmaster waits for all its processes, also for the keeper that is stopped.
        let keeper = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'shardman keeper'";
        let keeper = stage.cluster.superuser(stage.source)?.integer(keeper)?;
        stage.cluster.kill_process(keeper)?;
        let session = eventually("the node shows the row", BOUND, || {
            let session = stage.cluster.session(stage.source)?;
            Ok((!waits(&session, pid)? && is_seen(&session, TABLE, 1)?).then_some(session))
        })?;
        session.run("RESET statement_timeout")?;
        let in_sync = "SELECT coalesce(sum(cardinality(in_sync)), 0) FROM shardman.replica_holders";
        ensure!(session.integer(in_sync)? == 0, "a replica without the row would be promoted");
        Ok(())
    })?;
    ensure!(answer.is_err());
    stage.in_sync()
}

#[test]
fn statements_on_system_catalogs_end_on_a_node_with_replicas() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let (session, admin) =
        (stage.cluster.session(stage.source)?, stage.cluster.superuser(stage.source)?);
    let insert = |id: usize| format!("INSERT INTO {TABLE} VALUES ({id})");
    let statements = [
        "VACUUM FULL pg_class",
        "VACUUM FULL pg_publication_rel, pg_attribute, shardman.held_replica",
        "REINDEX TABLE pg_class",
        "CLUSTER pg_namespace USING pg_namespace_oid_index",
        "BEGIN; LOCK pg_class; COMMIT",
    ];
    for (id, statement) in statements.into_iter().enumerate() {
        admin.run(statement)?;
        session.run(&insert(id))?;
    }
    stage.in_sync()?;

    // These would have to wait for the replica with the lock.
    for end in [format!("{}; COMMIT", insert(10)), "PREPARE TRANSACTION 'mine'".into()] {
        let refused = admin.failure(&format!("BEGIN; LOCK pg_publication_rel; {end}"))?;
        ensure!(refused.code().code() == "0A000", "{refused:?}");
        ensure!(refused.message().contains("\"pg_publication_rel\""), "{refused:?}");
    }

    // The commit of this transaction needs the walsender, which would queue behind the VACUUM.
    stage.in_sync()?;
    session.run(&format!("BEGIN; SELECT count(*) FROM pg_class; {}", insert(11)))?;
    let vacuum = stage.cluster.superuser(stage.source)?;
    vacuum.run("SET lock_timeout = 0")?;
    let refused = vacuum.failure("VACUUM FULL pg_class")?;
    ensure!(refused.code().code() == "55P03", "{refused:?}");
    session.run("COMMIT")?;
    ensure!(session.integer(&format!("SELECT count(*) FROM {TABLE}"))? == 6);
    stage.in_sync()
}

#[test]
fn the_others_go_on_when_the_leader_of_the_log_cannot_be_reached() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (leader, two) = (cluster.member_id(1)?, cluster.session(2)?);
    two.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)")?;
    let key = regress::key_on_node(&cluster, "t", 2)?;
    cluster.superuser(2)?.run(&format!("SELECT shardman.transfer_leadership({leader})"))?;
    cluster.proxy(1).refuse(true);
    eventually("another node leads", BOUND, || {
        Ok((two.integer("SELECT leader FROM shardman.raft_status")? != leader).then_some(()))
    })?;
    two.run(&format!("INSERT INTO t VALUES ({key})"))
}

#[test]
fn a_commit_that_has_logged_nothing_does_not_wait_for_the_wal_writer() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let (session, admin) =
        (stage.cluster.session(stage.source)?, stage.cluster.superuser(stage.source)?);
    session.run("CREATE TEMP TABLE scratch (i int)")?;
    let idle = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'";
    let _paused = eventually("the WAL writer is idle", BOUND, || {
        let paused = PausedProcess::stop(&admin.value(idle)?)?;
        admin.value(idle).map(|_| Some(paused))
    })?;
    // So many that the flushes of others do not carry them all.
    (0..50).try_for_each(|_| session.run("INSERT INTO scratch VALUES (1)"))?;
    assert_eq!(session.integer("SELECT count(*) FROM scratch")?, 50);
    Ok(())
}

#[test]
fn another_node_commits_as_durably_as_the_session_says_at_commit() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let (writer, source) =
        (stage.cluster.session(stage.replica)?, stage.cluster.superuser(stage.source)?);
    writer.run(&format!(
        "BEGIN; SET synchronous_commit = off; INSERT INTO {TABLE} VALUES (1); SET synchronous_commit = on"
    ))?;
    let pid = source.integer(
        "SELECT pid FROM pg_locks JOIN shardman.parts ON relation = format('shardman_data.%I', part_name)::regclass
         WHERE mode = 'RowExclusiveLock'",
    )?;
    std::thread::scope(|scope| {
        let paused =
            (stage.pause(stage.source, "keeper")?, stage.pause(stage.replica, "replica worker")?);
        let client = scope.spawn(move || writer.run("COMMIT"));
        eventually("the commit waits", BOUND, || Ok(waits(&source, pid)?.then_some(())))?;
        drop(paused);
        client.join().expect("no panic")
    })
}

#[test]
fn a_commit_waits_for_a_replica_in_sync_when_the_setting_is_reset() -> anyhow::Result<()> {
    // Nothing announces that a commit has not returned.
    const TAKES_EFFECT: Duration = Duration::from_secs(1);
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let admin = stage.cluster.superuser(stage.source)?;
    let insert = format!("INSERT INTO {TABLE} VALUES (1)");
    stage.while_commit_waits(("SELECT 1", &insert), |other, pid| {
        admin.run("ALTER SYSTEM RESET synchronous_standby_names")?;
        admin.run("SELECT pg_reload_conf()")?;
        eventually("PostgreSQL's wait ends", BOUND, || Ok((!waits(other, pid)?).then_some(())))?;
        std::thread::sleep(TAKES_EFFECT);
        let state =
            other.value(&format!("SELECT state FROM pg_stat_activity WHERE pid = {pid}"))?;
        ensure!(state == "active", "a commit that the replica in sync lacks was acknowledged");
        Ok(())
    })??;
    stage.in_sync()
}

#[test]
fn background_workers_that_are_terminated_start_again() -> anyhow::Result<()> {
    const WORKERS: &str = "FROM pg_stat_activity
        WHERE backend_type ~ '^shardman (keeper|job launcher|deadlock detector|(metadata|recovery|schema) worker)$'";
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let admin = stage.cluster.superuser(stage.source)?;
    assert_eq!(admin.integer(&format!("SELECT count(*) {WORKERS}"))?, 6);
    let before = admin.value(&format!("SELECT array_agg(pid) {WORKERS}"))?;
    admin.run(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid()",
    )?;
    eventually("all workers run again", BOUND, || {
        let new =
            admin.integer(&format!("SELECT count(*) {WORKERS} AND pid <> ALL ('{before}')"))?;
        Ok((new == 6).then_some(()))
    })?;
    stage.in_sync()?;
    // Only the keeper lets a commit go on without a replica that is lost.
    stage.cluster.on_node("kill", stage.replica)?;
    admin.run(&format!("INSERT INTO {TABLE} VALUES (1)"))?;
    assert_eq!(admin.integer(&format!("SELECT count(*) FROM {TABLE}"))?, 1);
    Ok(())
}

#[test]
fn a_commit_ends_although_one_of_two_senders_waits_for_its_lock() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admins = (1..=3).map(|node| cluster.superuser(node)).collect::<anyhow::Result<Vec<_>>>()?;
    let all = Vec::from_iter(&admins);
    // Both other nodes follow each node, and one of them gets values of the type.
    all[0].run(
        "CREATE TYPE pair AS (a int, b int);
         CREATE TABLE twice (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3, replicas = 2);
         CREATE TABLE once (id int PRIMARY KEY, p pair) WITH (distributed_by = 'id', num_parts = 3, replicas = 1)",
    )?;
    have_replicas(&all)?;
    let session = cluster.superuser(1)?;
    let commit = std::thread::spawn(move || {
        session.run(
            "BEGIN; INSERT INTO once SELECT i, (i, i)::pair FROM generate_series(1, 30) AS i;
             ALTER TYPE pair ADD ATTRIBUTE c int; COMMIT",
        )
    });
    eventually("the commit ends", BOUND, || Ok(commit.is_finished().then_some(())))?;
    commit.join().expect("no panic")?;
    have_replicas(&all)?;
    are_equal(&all)
}
