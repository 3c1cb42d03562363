//! Clients, and the commits of their transactions in the order of `fdw/src/session/commit.rs`.

use std::collections::BTreeMap;

use cluster::NodeId;
use cluster::txn::{Gid, TransactionName};

use crate::executor::Time;
use crate::postgres::{Backend, Record, Writes, decision};
use crate::process::{Error, Process, require};
use crate::world::{LIFETIME, Safeguard};

/// After this time a participant notices that its coordinator has gone.
const SESSION_TIMEOUT: Time = 10_000;

/// Writes to one to three partitions in a transaction, and reads the local ones, again and again.
pub async fn work(process: Process) {
    let (world, executor) = (&process.world, &process.world.executor);
    while process.now() < LIFETIME {
        process.sleep(executor.within(0..1000)).await;
        if !process.is_serving() {
            continue;
        }
        read(&process);
        let count = world.ids.len() as u64;
        let mut partitions: Vec<_> =
            (0..executor.within(1..4)).map(|_| executor.within(0..count) as usize).collect();
        partitions.sort_unstable();
        partitions.dedup();
        let row = world.history.borrow_mut().begin(&partitions);
        process.again().spawn(async move |backend| {
            let result = run(&backend, Writes { row, partitions }).await;
            backend.world.event(format!("transaction {row}: {result:?}"));
            backend.world.history.borrow_mut().end(row, result);
        });
    }
}

fn read(process: &Process) {
    let (node, latest) = (process.node(), process.world.latest());
    let mut history = process.world.history.borrow_mut();
    for (partition, rows) in &node.disk.tables.rows {
        if latest.placement[*partition] != process.id {
            history.fail(format!(
                "node {} serves partition {partition} after its failover",
                process.id
            ));
        }
        history.see(rows);
    }
}

/// Begins a transaction that writes partitions of this node.
fn begin(process: &Process, writes: Writes) -> Result<u64, Error> {
    require(process.is_serving(), "the node does not serve")?;
    let mut node = process.node();
    let has_all = writes.partitions.iter().all(|it| node.disk.tables.rows.contains_key(it));
    require(has_all, "the partition has moved")?;
    Ok(node.begin(Backend { writes, ..Backend::default() }))
}

async fn run(process: &Process, Writes { row, partitions }: Writes) -> Result<(), Error> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    partitions
        .iter()
        .for_each(|it| by_node.entry(process.catalog.placement[*it]).or_default().push(*it));
    process.world.event(format!("transaction {row} on node {} writes {by_node:?}", process.id));
    let own = Writes { row, partitions: by_node.remove(&process.id).unwrap_or_default() };
    let xid = begin(process, own.clone())?;
    let mut sessions = Vec::new();
    let result = async {
        for (node, partitions) in by_node {
            let writes = Writes { row, partitions };
            let session = process.call(node, async |it| open_session(it, writes)).await;
            sessions.push((node, session.map_err(|_| Error::Refused("a write has failed"))?));
        }
        commit(process, xid, own, &sessions).await
    };
    let result = result.await;
    process.node().memory.backends.remove(&xid);
    for (node, session) in sessions {
        // A session that does not get this ends by its timeout.
        process.call(node, async move |it| session.close(&it)).await.ok();
    }
    result
}

/// A remote transaction.
#[derive(Clone, Copy)]
struct Session(cluster::txn::Incarnation, u64);

impl Session {
    /// What the transaction has written; an error if the session is gone.
    fn writes(self, process: &Process) -> Result<Writes, Error> {
        let node = process.node();
        let backend = node.memory.backends.get(&self.1).filter(|_| node.incarnation == self.0);
        backend.map(|it| it.writes.clone()).ok_or(Error::Refused("the session is gone"))
    }

    fn close(self, process: &Process) -> Result<(), Error> {
        self.writes(process)?;
        process.node().memory.backends.retain(|xid, it| *xid != self.1 || it.is_committing);
        Ok(())
    }
}

fn open_session(process: Process, writes: Writes) -> Result<Session, Error> {
    let xid = begin(&process, writes)?;
    let session = Session(process.node().incarnation, xid);
    process.spawn(async move |it| {
        it.sleep(SESSION_TIMEOUT).await;
        session.close(&it).ok();
    });
    Ok(session)
}

async fn commit(
    process: &Process,
    xid: u64,
    own: Writes,
    sessions: &[(NodeId, Session)],
) -> Result<(), Error> {
    process.step().await;
    match *sessions {
        [] => return process.commit(xid, Record::Commit(own, None)).await,
        [(node, session)] if own.partitions.is_empty() => {
            let commit = async move |it: Process| {
                it.commit(session.1, Record::Commit(session.writes(&it)?, None)).await
            };
            return process.call(node, commit).await;
        }
        _ => {}
    }
    let incarnation = process.node().incarnation;
    let transaction = TransactionName { coordinator: process.id, incarnation, xid };
    let nodes: Vec<_> = sessions.iter().map(|(node, _)| *node).collect();
    let gids: Vec<_> = (0..nodes.len() as u32).map(|n| Gid::new(transaction, n, &nodes)).collect();
    process.node().memory.backends.entry(xid).and_modify(|it| it.decides = Some(transaction));
    process.world.event(format!("transaction {} is {}", own.row, gids[0]));
    let mut result = Ok(());
    for (&(node, session), gid) in sessions.iter().zip(&gids) {
        let gid = gid.clone();
        if process.call(node, async move |it| prepare(&it, session, gid).await).await.is_err() {
            result = Err(Error::Refused("a PREPARE has failed"));
            break;
        }
        process.step().await;
    }
    if result.is_ok() {
        result = process.commit(xid, Record::Commit(own, Some(decision(&gids[0], true)))).await;
    }
    if result != Err(Error::NoAnswer) {
        for (node, gid) in nodes.into_iter().zip(gids) {
            process.step().await;
            // Recovery finishes a part that does not get this.
            process
                .call(node, async move |it| it.finish_here(gid, result.is_ok()).await)
                .await
                .ok();
        }
    }
    result
}

async fn prepare(process: &Process, session: Session, gid: Gid) -> Result<(), Error> {
    process.step().await;
    let writes = session.writes(process)?;
    let has_row = process.node().disk.tables.decisions.contains_key(&gid.transaction);
    let is_promised = has_row || process.is_row_locked(gid.transaction);
    require(!is_promised || !process.world.has(Safeguard::PromiseBinds), "the part was given up")?;
    process.commit(session.1, Record::Prepare(gid, writes)).await
}
