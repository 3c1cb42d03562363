//! Money that moves while servers are lost, and the standbys that take over.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use regress::{Session, TestCluster, eventually, poll_slowly};

use super::server::Server;

pub const BOUND: Duration = Duration::from_secs(90);
pub const ACCOUNTS: i64 = 60;

/// Waits until a counter has grown by `steps`. The timeout applies to each step, so no rate is required.
pub fn grows_by(what: &str, counter: &AtomicI64, steps: i64) -> anyhow::Result<()> {
    let first = counter.load(Ordering::Relaxed);
    (1..=steps).try_for_each(|step| {
        eventually(what, BOUND, || {
            Ok((counter.load(Ordering::Relaxed) >= first + step).then_some(()))
        })
    })
}

/// Makes a standby of the server of a node, registers it, and waits until it is in sync.
/// `of` is how a superuser reaches that server.
pub fn add_standby(cluster: &TestCluster, of: &str, place: u16) -> anyhow::Result<Server> {
    let standby = Server::standby_at(cluster, of, place)?;
    standby.start()?;
    let session = Session::open(of)?;
    let id = session.value("SELECT shardman.my_id()")?;
    session
        .run(&format!("SELECT shardman.add_standby({id}, '{}')", standby.superuser_connstr()))?;
    let in_sync =
        format!("SELECT count(*) FROM shardman.standbys WHERE node_id = {id} AND in_sync");
    eventually("the standby is in sync", BOUND, || {
        Ok((session.integer(&in_sync)? == 1).then_some(()))
    })?;
    Ok(standby)
}

pub fn bank(cluster: &TestCluster) -> anyhow::Result<Session> {
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE account (id integer PRIMARY KEY, balance integer) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE done (id bigint PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO account SELECT i, 1000 FROM generate_series(1, {ACCOUNTS}) AS i"
    ))?;
    Ok(session)
}

/// Moves money through one node until it is told to stop, whatever fails. Returns the
/// transfers that were acknowledged.
fn transfer(
    connstr: &str,
    stop: &AtomicBool,
    next: &AtomicI64,
    acknowledged: &AtomicI64,
) -> Vec<i64> {
    // A client runs at full speed until well after a test's action has begun, and then leaves the CPU to that action.
    const AT_FULL_SPEED: usize = 200;
    const PAUSE: Duration = Duration::from_millis(20);
    const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);
    let (mut done, mut session) = (Vec::new(), None);
    while !stop.load(Ordering::Relaxed) {
        let Some(open) = &session else {
            session = Session::open(connstr).ok();
            if session.is_none() {
                std::thread::sleep(PAUSE_AFTER_FAILURE);
            }
            continue;
        };
        let id = next.fetch_add(1, Ordering::Relaxed);
        let (one, two) = (1 + id * 7 % ACCOUNTS, 1 + (id * 7 + 13) % ACCOUNTS);
        let moved = open.run(&format!(
            "SET statement_timeout = '5s'; BEGIN;
             UPDATE account SET balance = balance - 1 WHERE id = {};
             UPDATE account SET balance = balance + 1 WHERE id = {};
             INSERT INTO done VALUES ({id}); COMMIT",
            one.min(two),
            one.max(two)
        ));
        if moved.is_ok() {
            done.push(id);
            acknowledged.fetch_add(1, Ordering::Relaxed);
            if done.len() > AT_FULL_SPEED {
                std::thread::sleep(PAUSE);
            }
        } else {
            if open.run("ROLLBACK").is_err() {
                session = None;
            }
            std::thread::sleep(PAUSE_AFTER_FAILURE);
        }
    }
    done
}

/// All transfers that were acknowledged are there, and no money is lost or made.
fn is_whole(session: &Session, done: &[i64]) -> anyhow::Result<()> {
    eventually("all nodes serve", BOUND, || {
        let sum = session.integer("SELECT sum(balance) FROM account")?;
        ensure!(sum == ACCOUNTS * 1000, "{sum} on all accounts");
        Ok(Some(()))
    })?;
    let ids: Vec<_> = done.iter().map(i64::to_string).collect();
    let missing = session.value(&format!(
        "SELECT coalesce(string_agg(id::text, ' '), '') FROM unnest('{{{}}}'::bigint[]) AS a(id)
         WHERE id NOT IN (SELECT id FROM done)",
        ids.join(",")
    ))?;
    ensure!(missing.is_empty(), "acknowledged transfers are missing: {missing}");
    Ok(())
}

/// Does something while money moves through some nodes, and looks whether all is there afterwards.
pub fn amid_transfers<T>(
    through: &[String],
    act: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let witness = Session::open(&through[0])?;
    let first = witness.integer("SELECT greatest(max(id), 0) + 1 FROM done")?;
    let (stop, next) = (AtomicBool::new(false), AtomicI64::new(first));
    let acknowledged = AtomicI64::new(0);
    let (done, acted) = std::thread::scope(|scope| {
        let clients: Vec<_> = through
            .iter()
            .map(|it| scope.spawn(|| transfer(it, &stop, &next, &acknowledged)))
            .collect();
        let acted = grows_by("money moves", &acknowledged, 100)
            .and_then(|()| act())
            .and_then(|acted| grows_by("money moves again", &acknowledged, 100).map(|()| acted));
        stop.store(true, Ordering::Relaxed);
        let done: Vec<_> =
            clients.into_iter().flat_map(|it| it.join().expect("no panic")).collect();
        (done, acted)
    });
    let acted = acted?;
    is_whole(&witness, &done)?;
    Ok(acted)
}

/// Rows for all partitions, which no transfer waits for and which wait for none.
const WRITE_EVERYWHERE: &str =
    "INSERT INTO done SELECT -(random() * 1e15)::bigint FROM generate_series(1, 50)";

/// Kills the server of a node, and has its standby go on. Returns how long its place was empty.
pub fn lose(
    standby: &Server,
    kill: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    kill()?;
    poll_slowly("the standby has the place", BOUND, || {
        standby.session()?.run(WRITE_EVERYWHERE).map(Some)
    })?;
    Ok(begun.elapsed())
}
