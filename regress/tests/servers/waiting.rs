//! Making a statement wait: for the lock of another transaction, or for a worker.

use std::time::Duration;

use regress::{PausedProcess, Session, TestCluster, eventually};

/// Waits until `SELECT condition` is true.
pub fn until(session: &Session, condition: &str) -> anyhow::Result<()> {
    until_within(session, condition, Duration::from_secs(90))
}

/// Waits until `SELECT condition` is true, with a timeout of the caller's.
pub fn until_within(session: &Session, condition: &str, timeout: Duration) -> anyhow::Result<()> {
    eventually(condition, timeout, || {
        Ok((session.value(&format!("SELECT {condition}"))? == "t").then_some(()))
    })
}

/// Runs `open` in a transaction that commits when `waiting`, in another session of node 1, waits for it.
pub fn beside(cluster: &TestCluster, open: &str, waiting: &str) -> anyhow::Result<Session> {
    beside_in(cluster, open, cluster.session(1)?, waiting)
}

/// The same with a session that is there already.
pub fn beside_in(
    cluster: &TestCluster,
    open: &str,
    second: Session,
    waiting: &str,
) -> anyhow::Result<Session> {
    let first = cluster.session(1)?;
    let process = second.integer("SELECT pg_backend_pid()")?;
    first.run(&format!("BEGIN; {open}"))?;
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || second.run(waiting).map(|()| second));
        let is_blocked = format!("SELECT pg_backend_pid() = ANY (pg_blocking_pids({process}))");
        let waited = eventually(waiting, Duration::from_secs(30), || {
            Ok((first.value(&is_blocked)? == "t").then_some(()))
        });
        first.run("COMMIT")?;
        waited?;
        thread.join().expect("the statement does not panic")
    })
}

/// Runs `waiting` in `second`, and `rest` in `first` as soon as that waits for a lock on the node of `watcher`.
pub fn behind(
    watcher: &Session,
    (first, rest): (&Session, &str),
    (second, waiting): (Session, &str),
) -> anyhow::Result<(Session, anyhow::Result<()>)> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            let outcome = second.run(waiting);
            (second, outcome)
        });
        let waiters = "SELECT count(*) FROM pg_locks WHERE locktype IN ('advisory', 'transactionid') AND NOT granted";
        eventually(waiting, Duration::from_secs(30), || {
            Ok((watcher.integer(waiters)? == 1).then_some(()))
        })?;
        first.run(rest)?;
        Ok(thread.join().expect("the statement does not panic"))
    })
}

/// The SQLSTATE with which a statement has failed.
pub fn code_of(outcome: &anyhow::Result<()>) -> Option<&str> {
    outcome.as_ref().err().and_then(regress::db_error).map(|it| it.code().code())
}

/// Stops a background worker between two of its transactions, where it has no locks. `session` is a superuser's.
pub fn pause_worker(session: &Session, worker: &str) -> anyhow::Result<PausedProcess> {
    let idle = format!(
            "SELECT pid FROM pg_stat_activity
         WHERE backend_type = 'shardman {worker}' AND wait_event_type = 'Extension' AND xact_start IS NULL"
        );
    eventually("the worker is idle", Duration::from_secs(100), || {
        let paused = PausedProcess::stop(&session.value(&idle)?)?;
        session.value(&idle).map(|_| Some(paused))
    })
}
