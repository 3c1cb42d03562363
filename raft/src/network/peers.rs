//! Connections to the peers, kept between calls.
//!
//! A call runs in a task of its own: the answer to a heartbeat is given up
//! much sooner than a login to a busy server may take, and a
//! connection that is nearly there must not be thrown away for that. So calls
//! outlive their callers, and each peer has a limit of them.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cluster::metadata::LogVersion;
use cluster::txn::Incarnation;
use cluster::{Credential, Identity, NodeId};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::places::{ByPlace, Place};
use super::{PeerAddress, PeerConnection, PeerConnector};
use crate::event::{Announcer, Level};

/// Calls to one peer at a time. Requests of clients have their own limit, so
/// that a slow one does not hold up heartbeats.
const RAFT_CALLS: usize = 4;
const FORWARDED_CALLS: usize = 8;
/// The most idle connections to a peer, each of which is a backend on the peer. Two are kept in any case, for
/// replication and the rest; more while they are used.
const IDLE_CONNECTIONS: usize = 6;
const KEPT_CONNECTIONS: usize = 2;
const KEPT_UNUSED: Duration = Duration::from_secs(10);
/// While a peer keeps failing, a reason other than the last is logged this often at most.
const ERROR_REPEATED_AFTER: Duration = Duration::from_secs(60);

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// A message of Raft, of no use if it has to wait.
    Raft,
    /// A client's request.
    Forward,
}

/// Why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// Nothing was sent.
    #[error("{0}")]
    Unreachable(io::Error),
    /// Nothing was sent: the calls before this one have no answer yet.
    #[error("too many calls without an answer")]
    Busy,
    /// The peer may have received the frame.
    #[error("connection lost: {0}")]
    Broken(io::Error),
    /// The peer may have received the frame.
    #[error("no answer in time")]
    TimedOut,
}

/// What this node logs in to others with, the likeliest first; see [`crate::Config`].
pub(crate) type Credentials = Arc<RwLock<Vec<Credential>>>;

pub(crate) struct Peers {
    connector: Arc<dyn PeerConnector>,
    /// The identity's credential, tried after all of `credentials`.
    first_credential: Credential,
    credentials: Credentials,
    origin: NodeId,
    connect_timeout: Duration,
    announcer: Arc<Announcer>,
    lines: Mutex<ByPlace<Arc<Line>>>,
    heard: Mutex<HashMap<NodeId, Instant>>,
    /// When each peer has last answered, and what it could read of the log then.
    answers: Mutex<HashMap<NodeId, (Instant, LogVersion)>>,
    /// The members without a vote.
    learners: Mutex<HashSet<NodeId>>,
    incarnation: Incarnation,
    /// The last frame number. It starts from the clock, since the worker may restart within one incarnation.
    sent: AtomicU64,
    /// Whether a member has reported that this node was removed.
    is_removed: AtomicBool,
}

/// Everything about one peer at one address.
struct Line {
    node: NodeId,
    announcer: Arc<Announcer>,
    /// What went wrong last, if the peer has not answered since, and when that
    /// was logged.
    last_error: Mutex<Option<(String, Instant)>>,
    /// Idle connections, the most recently used last.
    idle: Mutex<Vec<(Instant, Box<dyn PeerConnection>)>>,
    raft: Arc<Semaphore>,
    forwarded: Arc<Semaphore>,
}

impl Peers {
    pub(crate) fn new(
        connector: Arc<dyn PeerConnector>,
        identity: &Identity,
        credentials: Credentials,
        connect_timeout: Duration,
        incarnation: Incarnation,
        announcer: Arc<Announcer>,
    ) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Peers {
            connector,
            first_credential: identity.credential.clone(),
            credentials,
            origin: identity.node_id,
            connect_timeout,
            announcer,
            lines: Mutex::new(ByPlace::new()),
            heard: Mutex::default(),
            answers: Mutex::default(),
            learners: Mutex::default(),
            incarnation,
            sent: AtomicU64::new(now.as_micros() as u64),
            is_removed: AtomicBool::new(false),
        }
    }

    /// What a new frame is stamped with: this server's incarnation and its number there.
    pub(crate) fn stamp(&self) -> (Incarnation, u64) {
        (self.incarnation, self.sent.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Continues counting after a number that a peer has seen: the clock may have been set back between two starts of
    /// the worker.
    pub(crate) fn count_from(&self, number: u64) {
        self.sent.fetch_max(number, Ordering::Relaxed);
    }

    /// Records that a member has reported this node's removal.
    pub(crate) fn record_removal(&self) {
        if !self.is_removed.swap(true, Ordering::Relaxed) {
            let message = "this node was removed from the cluster".to_owned();
            self.announcer.log(Level::Warning, message);
        }
    }

    /// Whether a member has reported that this node was removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Records that a request or a reply has arrived from a peer.
    pub(crate) fn heard(&self, node: NodeId) {
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        heard.insert(node, Instant::now());
    }

    /// When a request or a reply last arrived from a peer.
    pub(crate) fn last_heard(&self, node: NodeId) -> Option<Instant> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner).get(&node).copied()
    }

    /// Records that a peer has answered a call, and what it can read of the log.
    pub(crate) fn record_answer(&self, node: NodeId, version: LogVersion) {
        self.heard(node);
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.insert(node, (Instant::now(), version));
    }

    /// When a peer has last answered a call.
    pub(crate) fn last_answer_of(&self, node: NodeId) -> Option<Instant> {
        self.answer_of(node).map(|(at, _)| at)
    }

    /// The log version that a peer can read, if it has answered since this process started.
    pub(crate) fn version_of(&self, node: NodeId) -> Option<LogVersion> {
        self.answer_of(node).map(|(_, version)| version)
    }

    fn answer_of(&self, node: NodeId) -> Option<(Instant, LogVersion)> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner).get(&node).copied()
    }

    /// Records which members have no vote.
    pub(crate) fn record_learners(&self, learners: HashSet<NodeId>) {
        *self.learners.lock().unwrap_or_else(PoisonError::into_inner) = learners;
    }

    /// Whether a peer is known to have no vote.
    pub(crate) fn is_learner(&self, node: NodeId) -> bool {
        self.learners.lock().unwrap_or_else(PoisonError::into_inner).contains(&node)
    }

    /// Drops what concerns nodes that are `members` no more, or not at that
    /// address. Calls under way are not affected.
    pub(crate) fn keep(&self, members: HashSet<Place>) {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).keep(members);
    }

    /// Records how a peer took a frame, for the server's log: it answered, or refused it for a reason.
    pub(crate) fn log_outcome(&self, node: NodeId, connstr: &str, refusal: Option<String>) {
        self.line(node, connstr).log_outcome(refusal);
    }

    /// Sends a frame and answers the reply, which the peer has `limit` to give.
    pub(crate) async fn call(
        &self,
        lane: Lane,
        node: NodeId,
        connstr: &str,
        frame: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let line = self.line(node, connstr);
        let permit = match lane {
            Lane::Raft => line.raft.clone().try_acquire_owned().map_err(|_| PeerError::Busy)?,
            Lane::Forward => {
                let permit = timeout(limit, line.forwarded.clone().acquire_owned()).await;
                permit.ok().and_then(Result::ok).ok_or(PeerError::Busy)?
            }
        };
        let mut credentials =
            self.credentials.read().unwrap_or_else(PoisonError::into_inner).clone();
        if !credentials.contains(&self.first_credential) {
            credentials.push(self.first_credential.clone());
        }
        let (connstr, origin) = (connstr.to_owned(), self.origin);
        let address = PeerAddress { node, origin, connstr, credentials };
        let (connector, connect_timeout) = (self.connector.clone(), self.connect_timeout);
        let (answer, answered) = oneshot::channel();
        tokio::spawn(async move {
            let reply = line.call(&*connector, address, connect_timeout, frame, limit).await;
            drop(permit);
            if let Err(e) = &reply {
                line.log_outcome(Some(e.to_string()));
            }
            // Nobody waits any more if the caller gave up.
            answer.send(reply).ok();
        });
        // The task is gone only if the runtime is.
        answered.await.unwrap_or(Err(PeerError::TimedOut))
    }

    fn line(&self, node: NodeId, connstr: &str) -> Arc<Line> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.get((node, connstr.to_owned()), || {
            Arc::new(Line {
                node,
                announcer: self.announcer.clone(),
                last_error: Mutex::default(),
                idle: Mutex::default(),
                raft: Arc::new(Semaphore::new(RAFT_CALLS)),
                forwarded: Arc::new(Semaphore::new(FORWARDED_CALLS)),
            })
        })
    }
}

impl Line {
    async fn call(
        &self,
        connector: &dyn PeerConnector,
        address: PeerAddress,
        connect_timeout: Duration,
        frame: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => match timeout(connect_timeout, connector.connect(address)).await {
                Ok(connected) => connected.map_err(PeerError::Unreachable)?,
                Err(_) => return Err(PeerError::Unreachable(io::ErrorKind::TimedOut.into())),
            },
        };
        // A connection whose answer is missing is not used again: the answer
        // would be taken for that of the next call.
        let reply = timeout(limit, connection.call(frame)).await;
        let reply = reply.map_err(|_| PeerError::TimedOut)?.map_err(PeerError::Broken)?;
        self.keep(connection);
        Ok(reply)
    }

    /// Logs when calls to the peer begin to fail, and when they succeed again.
    fn log_outcome(&self, reason: Option<String>) {
        let mut last_error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        let (node, now) = (self.node, Instant::now());
        match (reason, &*last_error) {
            (None, None) => {}
            (None, Some(_)) => {
                *last_error = None;
                self.announcer.log(Level::Log, format!("node {node} answers again"));
            }
            (Some(reason), Some((last, at)))
                if reason == *last || now.duration_since(*at) < ERROR_REPEATED_AFTER => {}
            (Some(reason), _) => {
                let message = format!("no answer from node {node}: {reason}");
                *last_error = Some((reason, now));
                self.announcer.log(Level::Warning, message);
            }
        }
    }

    fn take_idle(&self) -> Option<Box<dyn PeerConnection>> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|(_, connection)| !connection.is_closed());
        idle.pop().map(|(_, connection)| connection)
    }

    fn keep(&self, connection: Box<dyn PeerConnection>) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if idle.len() < IDLE_CONNECTIONS {
            idle.push((now, connection));
        }
        let is_old = |used: &Instant| now.duration_since(*used) > KEPT_UNUSED;
        if idle.len() > KEPT_CONNECTIONS && idle.first().is_some_and(|(used, _)| is_old(used)) {
            idle.remove(0);
        }
    }
}
