//! A statement that waits for the lock of another transaction.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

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
