//! A process of a server: its steps, its calls to other nodes and its commits.

use std::cell::{Cell, RefMut};
use std::rc::Rc;

use cluster::ddl_log::DdlTail;
use cluster::metadata::MetadataCommand;
use cluster::recovery::Failure;
use cluster::txn::Incarnation;
use cluster::{NodeId, TokenId};

use crate::executor::Time;
use crate::faults::{self, Moment};
use crate::log::Entry;
use crate::postgres::{Backend, Node, Record};
use crate::schema::Schema;
use crate::world::{Safeguard, World};

const CALL_TIMEOUT: Time = 3000;
/// How long a commit that waits for followers defers a termination.
const TERMINATION_DELAY: Time = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// No answer came, so anything may have happened.
    NoAnswer,
    /// Nothing has happened, for this reason.
    Refused(&'static str),
}

impl Failure for Error {
    fn message(&self) -> &str {
        match self {
            Error::NoAnswer => "no answer",
            Error::Refused(reason) => reason,
        }
    }

    fn is_unreachable(&self) -> bool {
        *self == Error::NoAnswer
    }
}

pub fn require(condition: bool, otherwise: &'static str) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Refused(otherwise)) }
}

/// A request to another node whose answer is outstanding.
pub struct Call<T> {
    to: NodeId,
    incarnation: Incarnation,
    answer: Rc<Cell<Option<Result<T, Error>>>>,
}

#[derive(Clone)]
pub struct Process {
    pub world: Rc<World>,
    pub id: NodeId,
    /// The list of members and the schema as of the start of the process's transaction.
    pub catalog: Rc<Entry>,
    pub schema: Rc<Schema>,
    /// The fencing token of the DDL lock, while the process believes to hold it.
    pub token: Option<TokenId>,
    /// The last change before that of the token.
    pub after: DdlTail,
}

impl Process {
    pub fn new(world: &Rc<World>, id: NodeId) -> Process {
        let catalog = world.raft.borrow().entries[world.node(id).disk.catalog].clone();
        let schema = world.node(id).disk.tables.schema.clone();
        Process {
            world: world.clone(),
            id,
            catalog,
            schema,
            token: None,
            after: DdlTail::default(),
        }
    }

    /// The same process in a new transaction.
    pub fn again(&self) -> Process {
        Process::new(&self.world, self.id)
    }

    pub fn spawn(self, work: impl AsyncFnOnce(Process) + 'static) {
        let (world, owner) = (self.world.clone(), (self.id, self.node().incarnation));
        world.executor.spawn(Some(owner), async move { work(self).await });
    }

    pub fn node(&self) -> RefMut<'_, Node> {
        self.world.node(self.id)
    }

    pub fn now(&self) -> Time {
        self.world.now()
    }

    /// The metadata log as far as this node has applied it.
    pub fn applied(&self) -> Rc<Entry> {
        self.world.raft.borrow().entries[self.node().disk.applied].clone()
    }

    pub async fn sleep(&self, time: Time) {
        self.world.executor.sleep(time + self.world.executor.within(0..4)).await;
    }

    /// Lets other things happen between two steps of a protocol. Faults are aimed at these moments.
    pub async fn step(&self) {
        self.step_at(Moment::Any).await;
    }

    pub async fn step_at(&self, moment: Moment) {
        self.sleep(faults::at_step(&self.world, self.id, moment)).await;
    }

    /// Has a new process of another node do some work, which goes on if the caller has given up.
    pub fn request<T: 'static>(
        &self,
        to: NodeId,
        work: impl AsyncFnOnce(Process) -> Result<T, Error> + 'static,
    ) -> Call<T> {
        let (from, world, answer) = (self.id, &self.world, Rc::new(Cell::new(None)));
        let incarnation = world.node(to).incarnation;
        if world.node(to).is_running && world.can_send(from, to) {
            let answer = answer.clone();
            Process::new(world, to).spawn(async move |callee| {
                callee.sleep(0).await;
                let result = work(callee.again()).await;
                answer.set(callee.world.can_send(to, from).then_some(result));
            });
        }
        Call { to, incarnation, answer }
    }

    pub async fn answer_to<T>(&self, call: Call<T>) -> Result<T, Error> {
        let (world, mut result) = (&self.world, None);
        let is_over = || {
            result = call.answer.take();
            let callee = world.node(call.to);
            result.is_some() || !callee.is_running || callee.incarnation != call.incarnation
        };
        world.executor.wait_until(CALL_TIMEOUT, is_over).await;
        result.unwrap_or(Err(Error::NoAnswer))
    }

    pub async fn call<T: 'static>(
        &self,
        to: NodeId,
        work: impl AsyncFnOnce(Process) -> Result<T, Error> + 'static,
    ) -> Result<T, Error> {
        self.answer_to(self.request(to, work)).await
    }

    /// Has the leader append a command, or without one say what is committed, and applies the log up to there.
    pub async fn ask_leader(&self, command: Option<MetadataCommand>) -> Result<bool, Error> {
        let world = &self.world;
        self.sleep(0).await;
        if !world.executor.wait_until(CALL_TIMEOUT, || world.reaches_log(self.id)).await {
            return Err(Error::NoAnswer);
        }
        let is_applied = command.is_none_or(|command| world.append(command));
        let index = world.raft.borrow().entries.len() - 1;
        world.raft.borrow_mut().heard.insert(self.id, self.now());
        self.sleep(0).await;
        if !world.reaches_log(self.id) {
            return Err(Error::NoAnswer);
        }
        let applied = &mut self.node().disk.applied;
        *applied = index.max(*applied);
        Ok(is_applied)
    }

    /// Whether this node has applied all schema changes, and none is under way.
    pub fn is_current(&self) -> bool {
        let latest = self.world.latest();
        latest.metadata.ddl().token().is_none()
            && latest.metadata.ddl().pending().is_none()
            && self.node().disk.tables.schema.changes == latest.schema.changes
    }

    pub fn has_lease(&self) -> bool {
        self.now() < self.node().memory.lease_until
    }

    pub fn is_serving(&self) -> bool {
        let may_lack_commits = self.node().may_lack_commits();
        self.has_lease()
            && self.again().catalog.is_active(self.id)
            && !(may_lack_commits && self.world.has(Safeguard::UnconfirmedIsHidden))
    }

    /// Writes the record that ends a transaction, waits for the followers, and makes it visible.
    pub async fn commit(&self, xid: u64, record: Record) -> Result<(), Error> {
        let position = self.write(xid, &record)?;
        let terminated_at = || self.node().memory.backends[&xid].terminated_at;
        let is_cut_short = || terminated_at().is_some_and(|at| self.now() > at + TERMINATION_DELAY);
        let moment = match &record {
            Record::Commit(writes, _) if writes.part.is_some() => Moment::SchemaChange,
            Record::Finish(gid, _) if gid.token.is_some() => Moment::SchemaChange,
            Record::Commit(_, Some(_)) | Record::Finish(..) => Moment::Commit,
            _ => Moment::Any,
        };
        self.step_at(moment).await;
        let mut is_flushed = false;
        let is_over = || {
            is_flushed = self.node().followers_have(position + 1);
            is_flushed || is_cut_short()
        };
        self.world.executor.wait_until(Time::MAX, is_over).await;
        if !is_flushed {
            let unconfirmed = &mut self.node().memory.unconfirmed;
            *unconfirmed = (position + 1).max(*unconfirmed);
        }
        self.step().await;
        let may_be_overruled = terminated_at().is_some()
            && !self.has_lease()
            && self.world.has(Safeguard::SilenceAfterTermination);
        let mut node = self.node();
        if node.disk.waiting.remove(&position) {
            node.make_visible(record, self.now());
        }
        node.memory.backends.remove(&xid);
        if is_flushed && !may_be_overruled { Ok(()) } else { Err(Error::NoAnswer) }
    }

    fn write(&self, xid: u64, record: &Record) -> Result<usize, Error> {
        let mut node = self.node();
        let backend = node.memory.backends.get_mut(&xid);
        backend.ok_or(Error::Refused("the session was terminated"))?.is_committing = true;
        let disk = &mut node.disk;
        let position = disk.wal.len();
        disk.wal.push(record.clone());
        disk.last_xid = disk.last_xid.max(xid);
        match record {
            Record::Prepare(..) => disk.tables.apply(record.clone(), self.now()),
            _ => drop(disk.waiting.insert(position)),
        }
        Ok(position)
    }

    /// Runs a transaction that writes no partition.
    pub async fn commit_as(&self, backend: Backend, record: Record) -> Result<(), Error> {
        let xid = self.node().begin(backend);
        self.commit(xid, record).await
    }
}
