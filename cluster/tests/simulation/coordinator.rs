//! The steps of a commit on simulated servers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use cluster::NodeId;
use cluster::commit::{self, Coordinator, Ending, Request, Unfinished, Vote};
use cluster::ddl_log::{DdlCommand, EntryKind};
use cluster::recovery::Decision;
use cluster::txn::{Gid, Incarnation, TransactionName};

use crate::executor::Time;
use crate::faults::Moment;
use crate::postgres::{Backend, Partition, Record, Row, Writes, decision};
use crate::process::{Call, Error, Process, require};
use crate::schema::Change;
use crate::world::Safeguard;

/// After this time a participant notices that its coordinator has gone.
const SESSION_TIMEOUT: Time = 10_000;

/// A client's transaction or a schema change, on its coordinator.
pub struct Transaction {
    process: Process,
    xid: u64,
    own: Writes,
    decision: Option<Decision>,
    /// Whether the log was asked to accept an intent.
    is_intent: bool,
    participants: BTreeMap<NodeId, Participant>,
}

struct Participant {
    session: Session,
    has_written: bool,
    ending: Ending,
}

impl Transaction {
    pub fn begin(process: &Process, own: Writes) -> Result<Transaction, Error> {
        let xid = begin(process, own.clone())?;
        Ok(Transaction::new(process, xid, own))
    }

    fn new(process: &Process, xid: u64, own: Writes) -> Transaction {
        let (process, participants) = (process.clone(), BTreeMap::new());
        Transaction { process, xid, own, decision: None, is_intent: false, participants }
    }

    /// Begins a schema change with this node's part. Jobs, which move and promote partitions, are background workers.
    pub async fn begin_change(process: &Process, change: &Change) -> Result<Transaction, Error> {
        let (own, is_worker) = (process.begin_part(change).await?, !change.transfers.is_empty());
        let xid =
            process.node().begin(Backend { writes: own.clone(), is_worker, ..Backend::default() });
        Ok(Transaction::new(process, xid, own))
    }

    fn change(&self) -> Change {
        self.own.part.as_ref().expect("a schema change").change.clone()
    }

    /// Makes the rows a partition of this node.
    pub fn attach(&mut self, partition: Partition, rows: BTreeSet<Row>) {
        let part = Rc::make_mut(self.own.part.as_mut().expect("a schema change"));
        part.attached.insert(partition, rows);
    }

    pub async fn work_on(&mut self, node: NodeId, writes: Writes) -> Result<(), Error> {
        let has_written = !writes.partitions.is_empty();
        self.open(node, has_written, async |it| begin(it, writes)).await
    }

    pub async fn change_on(&mut self, node: NodeId) -> Result<(), Error> {
        let (change, after) = (self.change(), self.process.after);
        let begin_part = async move |it: &Process| {
            it.reach(after).await?;
            let writes = it.begin_part(&change).await?;
            Ok(it.node().begin(Backend { writes, ..Backend::default() }))
        };
        self.open(node, true, begin_part).await
    }

    async fn open(
        &mut self,
        node: NodeId,
        has_written: bool,
        begin: impl AsyncFnOnce(&Process) -> Result<u64, Error> + 'static,
    ) -> Result<(), Error> {
        let open = async |it: Process| begin(&it).await.map(|xid| Session::open(it, xid));
        let session = self.process.call(node, open).await;
        let session = session.map_err(|_| Error::Refused("a statement has failed"))?;
        self.participants.insert(node, Participant { session, has_written, ending: Ending::None });
        Ok(())
    }

    /// Takes the steps up to the local commit.
    pub async fn commit(&mut self) -> Result<(), Error> {
        self.prepare().await?;
        if self.own.partitions.is_empty() && self.decision.is_none() {
            return Ok(());
        }
        self.commit_here().await
    }

    /// Takes the steps up to the local commit of a schema change, as `pg_ext/src/schema_change/decision.rs` does.
    pub async fn commit_change(&mut self, kind: EntryKind) -> Result<(), Error> {
        self.prepare().await?;
        self.is_intent = kind == EntryKind::Intent;
        let is_accepted =
            self.process.ask_ddl_log(DdlCommand::Append(self.change().entry(kind))).await;
        self.process.step_at(Moment::SchemaChange).await;
        match is_accepted {
            Ok(true) if self.is_intent => self.commit_here().await,
            // The log has decided, so the queues commit the parts if this backend does not.
            Ok(true) => self.commit_here().await.map_err(|_| Error::NoAnswer),
            Err(error) if !self.is_intent => Err(error),
            Ok(false) | Err(_) => Err(Error::Refused("the log has not accepted the change")),
        }
    }

    async fn commit_here(&mut self) -> Result<(), Error> {
        self.process.commit(self.xid, Record::Commit(self.own.clone(), self.decision.take())).await
    }

    async fn prepare(&mut self) -> Result<(), Error> {
        let (process, nodes) = (self.process.clone(), self.participants.keys().copied());
        let (writers, others): (Vec<_>, Vec<_>) =
            nodes.partition(|it| self.participants[it].has_written);
        let (lockers, readers) = others.iter().partition(|_| process.world.executor.one_in(2));
        let has_written_here = !self.own.partitions.is_empty() || self.own.part.is_some();
        let is_serializable = process.world.executor.one_in(4);
        process.step().await;
        let all =
            commit::Transaction { writers, lockers, readers, has_written_here, is_serializable };
        commit::before_commit(self, all).await
    }

    /// Takes the steps after the local commit or abort.
    pub async fn end(mut self, result: Result<(), Error>) {
        self.process.node().memory.backends.remove(&self.xid);
        let open = self.participants.iter().map(|(node, it)| (*node, it.ending.clone()));
        let open: Vec<_> = open.collect();
        match result {
            Ok(()) => commit::after_commit(&mut self, open).await.expect("sessions are at hand"),
            // The backend was terminated in its commit, or nothing is prepared.
            Err(Error::NoAnswer) => {
                open.iter().for_each(|(node, _)| drop(self.request(*node, Request::Rollback)))
            }
            Err(Error::Refused(_)) => {
                for (node, ending) in &open {
                    let (first, last) = ending.rollback();
                    for request in first.into_iter().chain([last]) {
                        // Recovery or the session's timeout ends a transaction that does not get this.
                        self.await_end(self.request(*node, request)).await.ok();
                    }
                }
            }
        }
        let Some(token) = self.own.token().filter(|_| result != Err(Error::NoAnswer)) else {
            return;
        };
        let (by, is_committed) = (self.process.id, result.is_ok());
        self.process.world.history.borrow_mut().changes.push((token, is_committed));
        if self.is_intent {
            // This node's queue reports the outcome if the log does not get it now.
            self.process.ask_ddl_log(DdlCommand::Settle { token, by, is_committed }).await.ok();
        }
    }

    fn request(&self, node: NodeId, request: Request<'_>) -> Call<()> {
        let (process, session) = (&self.process, self.participants[&node].session);
        let parse = |text| Gid::parse(text).expect("a gid");
        match request {
            Request::Commit => process.request(node, async move |it| session.commit(&it).await),
            Request::Rollback => process.request(node, async move |it| session.close(&it)),
            Request::Prepare(gid) => {
                let gid = parse(gid);
                process.request(node, async move |it| session.prepare(&it, gid).await)
            }
            Request::CommitPrepared(gid) | Request::RollbackPrepared(gid) => {
                let (gid, commits) = (parse(gid), matches!(request, Request::CommitPrepared(_)));
                process.request(node, async move |it| it.finish_here(gid, commits).await)
            }
        }
    }
}

impl Coordinator for Transaction {
    type Session = NodeId;
    type Sent = Call<()>;
    type Error = Error;

    fn set_ending(&mut self, node: &NodeId, ending: Ending) -> Result<(), Error> {
        self.participants.get_mut(node).expect("a participant").ending = ending;
        Ok(())
    }

    async fn send(&mut self, to: &NodeId, request: Request<'_>) -> Result<Call<()>, Error> {
        self.process.step().await;
        Ok(self.request(*to, request))
    }

    fn discard(&mut self, node: &NodeId) -> Result<(), Error> {
        self.request(*node, Request::Rollback);
        Ok(())
    }

    async fn check_locks(&mut self, locker: &NodeId) -> Result<(), Error> {
        let session = self.participants[locker].session;
        let writes = self.process.call(*locker, async move |it| session.writes(&it)).await;
        writes.map(drop).map_err(|_| Error::Refused("the locks are lost"))
    }

    async fn await_readers(
        &mut self,
        sent: Vec<Call<()>>,
        is_committed: bool,
    ) -> Result<(), Error> {
        for call in sent {
            let has_ended = self.process.answer_to(call).await.is_ok();
            require(has_ended || is_committed, "a reader has failed")?;
        }
        Ok(())
    }

    async fn commit_in_one_phase(&mut self, writer: &NodeId) -> Result<(), Error> {
        self.process.answer_to(self.request(*writer, Request::Commit)).await
    }

    async fn record_decision(&mut self, writers: &[NodeId]) -> Result<Vec<String>, Error> {
        let (process, xid) = (&self.process, self.xid);
        let incarnation = process.node().incarnation;
        let transaction = TransactionName { coordinator: process.id, incarnation, xid };
        let token = self.own.token();
        let gid = |n| Gid { token, ..Gid::new(transaction, n as u32, writers) };
        process.node().memory.backends.entry(xid).and_modify(|it| it.decides = Some(transaction));
        process.world.event(format_args!("transaction {} is {}", self.own.row, gid(0)));
        self.decision = Some(decision(&gid(0), true));
        Ok((0..writers.len()).map(|n| gid(n).to_string()).collect())
    }

    async fn await_vote(&mut self, sent: Call<()>) -> Result<Vote<Error>, Error> {
        let answer = self.process.answer_to(sent).await;
        self.process.step().await;
        match answer {
            Ok(()) => Ok(Vote::Prepared),
            Err(Error::NoAnswer) => Err(Error::Refused("a PREPARE got no answer")),
            Err(refusal) => Ok(Vote::RolledBack(refusal)),
        }
    }

    async fn await_end(&mut self, sent: Call<()>) -> Result<(), Error> {
        self.process.answer_to(sent).await
    }

    /// The recovery workers find the parts by themselves.
    async fn leave_to_recovery(&mut self, _: Vec<Unfinished<NodeId, Error>>) -> Result<(), Error> {
        Ok(())
    }
}

/// Begins a transaction that writes partitions of this node.
fn begin(process: &Process, writes: Writes) -> Result<u64, Error> {
    require(process.is_serving(), "the node does not serve")?;
    let mut node = process.node();
    require(!node.is_table_locked(), "a schema change has locked the table")?;
    let has_all = writes.partitions.iter().all(|it| node.disk.tables.rows.contains_key(it));
    require(has_all, "the partition has moved")?;
    Ok(node.begin(Backend { writes, ..Backend::default() }))
}

/// A transaction on a participant.
#[derive(Clone, Copy)]
struct Session {
    incarnation: Incarnation,
    xid: u64,
}

impl Session {
    fn open(process: Process, xid: u64) -> Session {
        let session = Session { incarnation: process.node().incarnation, xid };
        process.spawn(async move |it| {
            it.sleep(SESSION_TIMEOUT).await;
            session.close(&it).ok();
        });
        session
    }

    /// What the transaction has written; an error if the session is gone.
    fn writes(self, process: &Process) -> Result<Writes, Error> {
        let node = process.node();
        let backend =
            node.memory.backends.get(&self.xid).filter(|_| node.incarnation == self.incarnation);
        backend.map(|it| it.writes.clone()).ok_or(Error::Refused("the session is gone"))
    }

    fn close(self, process: &Process) -> Result<(), Error> {
        self.writes(process)?;
        process.node().memory.backends.retain(|xid, it| *xid != self.xid || it.is_committing);
        Ok(())
    }

    async fn commit(self, process: &Process) -> Result<(), Error> {
        match self.writes(process)? {
            writes if writes.partitions.is_empty() => self.close(process),
            writes => process.commit(self.xid, Record::Commit(writes, None)).await,
        }
    }

    async fn prepare(self, process: &Process, gid: Gid) -> Result<(), Error> {
        process.step().await;
        let writes = self.writes(process)?;
        let has_row = process.node().disk.tables.decisions.contains_key(&gid.transaction);
        let is_promised = has_row || process.is_row_locked(gid.transaction);
        require(
            !is_promised || !process.world.has(Safeguard::PromiseBinds),
            "the part was given up",
        )?;
        process.commit(self.xid, Record::Prepare(gid, writes)).await
    }
}
