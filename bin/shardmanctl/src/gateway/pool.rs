//! A node, and the sessions that clients share on it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cluster::NodeId;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::protocol::scram::Keys;
use super::protocol::wire::Problem;
use super::server::{Dialer, Failure, Login, Server};

/// How long a node that has not served gets no work.
const AVOIDANCE: Duration = Duration::from_secs(1);
/// A session that nobody has used for so long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Node {
    pub id: NodeId,
    pub connstr: String,
    address: (String, u16),
    size: usize,
    /// A place for each session that a transaction uses.
    places: Arc<Semaphore>,
    /// The session that was used last is at the end.
    idle: Mutex<Vec<Server>>,
    is_up: AtomicBool,
    avoided_until: Mutex<Option<Instant>>,
    loss: Notify,
}

/// A session that a client has borrowed. Dropping it closes the session.
pub struct Lease {
    pub node: Arc<Node>,
    pub server: Server,
    /// A pinned session has no place, so that other clients do not wait for it forever.
    pub place: Option<OwnedSemaphorePermit>,
}

impl Node {
    pub fn new(id: NodeId, connstr: String, address: (String, u16), size: usize) -> Node {
        Node {
            id,
            connstr,
            address,
            size,
            places: Arc::new(Semaphore::new(size)),
            idle: Mutex::default(),
            is_up: AtomicBool::new(true),
            avoided_until: Mutex::default(),
            loss: Notify::new(),
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Server>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the node is worth a try.
    pub fn is_usable(&self) -> bool {
        let avoided_until = *self.avoided_until.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_up.load(Ordering::Relaxed) && avoided_until.is_none_or(|it| it < Instant::now())
    }

    pub fn avoid(&self) {
        *self.avoided_until.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Instant::now() + AVOIDANCE);
    }

    /// Takes the cluster's word. The sessions on a node that is down may never answer, and are given up.
    pub fn set_up(&self, is_up: bool) {
        if self.is_up.swap(is_up, Ordering::Relaxed) && !is_up {
            self.loss.notify_waiters();
            self.idle().clear();
        }
    }

    /// Completes when the node is marked down after this call.
    pub fn loss(&self) -> Notified<'_> {
        self.loss.notified()
    }

    /// The error for a client whose session on this node has ended.
    pub fn lost(&self, cause: impl std::fmt::Display) -> Problem {
        Problem::new("08006", format!("the gateway has lost its connection to node {}", self.id))
            .detail(cause)
    }

    pub async fn open(
        &self,
        dialer: &Dialer,
        login: &Arc<Login>,
        keys: Option<&Keys>,
    ) -> Result<Server, Failure> {
        dialer.open((&self.address.0, self.address.1), login, keys).await
    }

    /// Waits for a place, and returns an idle session or a new one. It may have other settings than `settings`.
    pub async fn borrow(
        self: &Arc<Self>,
        dialer: &Dialer,
        (login, keys): (&Arc<Login>, Option<&Keys>),
        settings: &[u8],
    ) -> Result<Lease, Failure> {
        // The semaphore is never closed, so there is always a permit.
        let place = self.places.clone().acquire_owned().await.ok();
        let server = match self.take_idle(login, settings) {
            Some(server) => server,
            None => {
                self.make_room(0);
                Box::pin(self.open(dialer, login, keys)).await?
            }
        };
        Ok(Lease { node: self.clone(), server, place })
    }

    fn take_idle(&self, login: &Arc<Login>, settings: &[u8]) -> Option<Server> {
        loop {
            let mut idle = self.idle();
            let fits = |server: &Server| server.login == *login;
            let is_ready = |server: &Server| *server.state.settings == *settings && fits(server);
            let at = idle.iter().rposition(is_ready).or_else(|| idle.iter().position(fits))?;
            let mut server = idle.remove(at);
            drop(idle);
            if server.is_silent() {
                return Some(server);
            }
        }
    }

    /// Closes the longest unused sessions until the pool has room for `more` beside those that have a place.
    fn make_room(&self, more: usize) {
        let mut idle = self.idle();
        let excess =
            (idle.len() + more).saturating_sub(self.places.available_permits()).min(idle.len());
        let closed: Vec<_> = idle.drain(..excess).collect();
        drop((idle, closed));
    }

    /// Takes a session that was opened without a place, if the pool has room for it.
    pub fn adopt(&self, server: Server) {
        if self.places.available_permits() > 0 {
            self.make_room(1);
            self.keep(server);
        }
    }

    fn keep(&self, mut server: Server) {
        server.idle_since = Instant::now();
        server.socket.shrink();
        let mut idle = self.idle();
        if idle.len() < self.size && self.is_up.load(Ordering::Relaxed) {
            idle.push(server);
        }
    }

    pub fn close_unused_sessions(&self) {
        self.idle().retain_mut(|it| it.idle_since.elapsed() < IDLE_TIMEOUT && it.is_silent());
    }
}

impl Lease {
    /// Gives an idle session back.
    pub fn release(self) {
        self.node.keep(self.server);
    }
}
