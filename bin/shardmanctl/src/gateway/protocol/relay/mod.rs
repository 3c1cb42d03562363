//! Carries a client's messages to a node's session and the answers back, until that session is idle again.
//!
//! The session may lack the client's prepared statements, so `requests` adds messages of its own, and `replies` hides
//! their answers. For that the relay keeps the queue of all requests that are not answered yet.

mod replies;
mod requests;

use std::collections::VecDeque;
use std::hash::DefaultHasher;
use std::sync::Arc;

use cluster::gateway::Effects;

use super::opening::Work;
use super::routes::Routes;
use super::statements::{ClientState, SessionState, Slot, Statement};
use super::wire::Problem;

/// Why a relay cannot go on. Its session is of no further use.
#[derive(Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The node does not serve. Nothing has been done, so the work may go to another.
    Unavailable(Problem),
    /// The work needs the first node, and nothing has been done.
    NeedsFirstNode(Problem),
    /// The BEGIN that was held back has failed, and nothing has been done.
    NotBegun(Problem),
    /// The client's connection has to end.
    Fatal(Problem),
}

impl From<Problem> for Interruption {
    fn from(problem: Problem) -> Interruption {
        Interruption::Fatal(problem)
    }
}

/// The origin of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asker {
    Client,
    /// The gateway, for a message of the client that follows. The client gets only an error.
    Gateway,
    /// The gateway, perhaps before a Query. After an error the server would wait for a Sync that never comes.
    Preamble,
}

enum Request {
    Query(Arc<Statement>),
    /// Sync or FunctionCall.
    Ready {
        is_sync: bool,
    },
    Parse(Slot, Option<Arc<Statement>>),
    Bind(Option<Arc<Statement>>),
    DescribeStatement(Slot, Arc<Statement>),
    /// Execute, Close, or Describe of something that the gateway does not keep.
    Other,
    /// A request that is bound to fail, so that the transaction does. The client gets this error instead.
    Refusal(Problem),
}

/// A change of the client's prepared statements, which is made when its request is sent.
struct Change {
    /// The number of the request.
    request: u64,
    name: Box<[u8]>,
    before: Option<Arc<Statement>>,
    is_parse: bool,
}

/// What the relay is to know beside its work.
#[derive(Clone, Copy)]
pub struct Circumstances {
    pub is_first_node: bool,
    /// Whether the work only prepares statements, while the client takes a transaction for open that is held back.
    pub is_beside_transaction: bool,
}

pub struct Relay<'a> {
    client: &'a mut ClientState,
    session: &'a mut SessionState,
    routes: &'a Routes,
    work: &'a Work,
    circumstances: Circumstances,
    /// The opener that has been read already, until its message comes.
    read_ahead: Option<&'a Arc<Statement>>,

    queue: VecDeque<(Asker, Request)>,
    /// How many requests have been sent.
    sent: u64,
    /// No more messages are taken before so many requests are answered.
    awaited: u64,
    changes: Vec<Change>,
    /// The last request that has changed a prepared statement.
    last_change: u64,
    /// The same, before the last Sync. If it fails, the server still runs what follows that Sync.
    last_change_before_sync: u64,
    /// Whether the unnamed statement has been parsed since the last Sync.
    is_unnamed_fresh: bool,
    /// Whether a message has been sent since the last Sync or Query.
    lacks_sync: bool,
    /// Whether the server ignores all messages until the next Sync.
    is_skipping: bool,
    is_copying_in: bool,
    /// Whether a statement has been bound whose outcome decides what later messages mean.
    awaits_executions: bool,
    /// Whether a statement that was just parsed again has other types than the client knows.
    is_outdated: bool,
    /// The client's statement that a DEALLOCATE is about to remove.
    deallocated: Option<Box<[u8]>>,
    /// How many empty statements the session may have under names of the client, which no DEALLOCATE has removed.
    stand_ins: usize,
    /// Whether a statement has been sent since the last Sync that ends a transaction.
    ends_transaction: bool,

    /// The status of the session's transaction.
    status: u8,
    shape: DefaultHasher,
    /// The request whose route has been learned.
    routed: u64,
    /// Why the transaction needs the first node, if it does.
    confinement: Option<String>,
    /// Whether the queue began with a BEGIN that was held back.
    begins: bool,
    has_failed: bool,
    /// Whether the client has seen nothing yet, and nothing but the opening has been sent.
    may_repeat: bool,
    /// Lines for the gateway's log.
    pub remarks: Vec<String>,
}

impl<'a> Relay<'a> {
    pub fn new(
        client: &'a mut ClientState,
        session: &'a mut SessionState,
        routes: &'a Routes,
        work: &'a Work,
        circumstances: Circumstances,
    ) -> Relay<'a> {
        Relay {
            client,
            session,
            routes,
            work,
            circumstances,
            read_ahead: work.opener.as_ref().filter(|_| work.is_opener_new),
            queue: VecDeque::new(),
            sent: 0,
            awaited: 0,
            changes: Vec::new(),
            last_change: 0,
            last_change_before_sync: 0,
            is_unnamed_fresh: false,
            lacks_sync: false,
            is_skipping: false,
            is_copying_in: false,
            awaits_executions: false,
            is_outdated: false,
            deallocated: None,
            stand_ins: 0,
            ends_transaction: false,
            status: b'I',
            shape: routes.hasher(),
            routed: 0,
            confinement: None,
            begins: false,
            has_failed: false,
            may_repeat: true,
            remarks: Vec::new(),
        }
    }

    fn answered(&self) -> u64 {
        self.sent - self.queue.len() as u64
    }

    /// Whether the session may go to another client.
    pub fn is_over(&self) -> bool {
        self.sent > 0
            && self.owes_nothing()
            && !self.lacks_sync
            && self.status == b'I'
            && !self.session.is_pinned
    }

    /// Whether all that was sent is answered.
    pub fn owes_nothing(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether the session has no statement under a name of this client.
    pub fn has_left_nothing(&self) -> bool {
        self.stand_ins == 0
    }

    pub fn is_pinned(&self) -> bool {
        self.session.is_pinned
    }

    /// Whether the client has been given an error.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether the input may still be needed for another attempt.
    pub fn may_repeat(&self) -> bool {
        self.may_repeat
    }

    /// Rules out another attempt, because answers go out to the client.
    pub fn commit_to_node(&mut self) {
        self.may_repeat = false;
    }

    /// What follows from the loss of the session.
    pub fn lose(&self, problem: Problem) -> Interruption {
        match self.may_repeat && self.work.effects == Some(Effects::None) {
            true => Interruption::Unavailable(problem),
            false => Interruption::Fatal(problem),
        }
    }

    /// Gives the client the prepared statements that it had before, for another attempt.
    pub fn undo(&mut self) {
        for Change { name, before, .. } in std::mem::take(&mut self.changes).into_iter().rev() {
            self.set_statement(name, before);
        }
    }

    fn set_statement(
        &mut self,
        name: Box<[u8]>,
        statement: Option<Arc<Statement>>,
    ) -> Option<Arc<Statement>> {
        match statement {
            Some(statement) => self.client.statements.insert(name, statement),
            None => self.client.statements.remove(&name),
        }
    }
}
