//! What the thread is started with.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::lease::Leases;
use cluster::restored_server::WalPosition;
use cluster::txn::Incarnation;
use cluster::{Credential, NodeId, SystemIdentifier};
use crossbeam_channel::Sender;

use crate::event::Event;
use crate::network::{PeerConnector, PostgresConnector};
use crate::timing::Timing;

/// Everything the Raft thread needs to know.
pub struct Config {
    /// `<data directory>/shardman`; created with mode 0700 if absent. Unless it
    /// is below the working directory, its path must leave room for the socket's name:
    /// a Unix socket's path is short (about 100 bytes).
    pub dir: PathBuf,
    /// The system identifier of this data directory: an identity made for another is not run.
    pub system_identifier: SystemIdentifier,
    /// PostgreSQL's major version.
    pub major: u32,
    /// How long things may take.
    pub timing: Timing,
    /// A snapshot is taken after this many entries, and half as many are kept
    /// behind it for peers that lag.
    pub snapshot_after: u64,
    /// The server's current incarnation.
    pub incarnation: Incarnation,
    /// Whether this data directory has run an incarnation, or has replaced the server that did. If the log knows any
    /// other, another copy of the directory ran it.
    pub remembers: Box<dyn Fn(Incarnation) -> io::Result<bool> + Send + Sync>,
    /// Whether the data directory was made from a copy since it last took part: by a
    /// promotion or a restore.
    pub is_copy: bool,
    /// Where the server's WAL has left each timeline that it was on.
    pub left: Vec<WalPosition>,
    /// Called when the cluster has given the node's place to this server, with a copy,
    /// before it takes part.
    pub taken_back: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
    /// Called when this server has all that was decided before its start, and before the log records its incarnation.
    /// Until then a copy has to ask for its place again after a restart.
    pub caught_up: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
    /// The other nodes as the database knows them, and where they are reached.
    pub others: Vec<(NodeId, String)>,
    /// The credentials for logging in to peers, the likeliest first; the credential of its identity need not be there.
    /// [`crate::Request::LogInWith`] changes it.
    pub credentials: Vec<Credential>,
    /// Whether a transaction of this server still wants what it asked the log
    /// for under this number. Called from the Raft thread.
    pub is_wanted: Box<dyn Fn(u64) -> bool + Send + Sync>,
    /// Called with the end of a lease whenever a majority has confirmed that
    /// this node is one of them, and with none while no lease is needed. From the
    /// Raft thread.
    pub renew_lease: Box<dyn Fn(Option<Instant>) + Send + Sync>,
    /// Times that may change while the thread runs.
    pub limits: Arc<Limits>,
    /// Where [`Event`]s go. Use an unbounded channel: a full one would hold up
    /// the log.
    pub events: Sender<Event>,
    /// Called after each event, from the Raft thread: sets the worker's latch,
    /// by a means that is allowed outside of the main thread.
    pub wake: Box<dyn Fn() + Send + Sync>,
    /// How peers are reached.
    pub connector: Arc<dyn PeerConnector>,
}

impl Config {
    /// A configuration with default timing, whose peers are reached through
    /// PostgreSQL connections.
    pub fn new(
        dir: PathBuf,
        system_identifier: SystemIdentifier,
        events: Sender<Event>,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> Self {
        let root_certificates = dir.join("root.crt");
        Config {
            dir,
            system_identifier,
            major: 0,
            timing: Timing::default(),
            snapshot_after: 1000,
            incarnation: Incarnation(0),
            remembers: Box::new(|_| Ok(true)),
            is_copy: false,
            left: Vec::new(),
            taken_back: Box::new(|| Ok(())),
            caught_up: Box::new(|| Ok(())),
            others: Vec::new(),
            credentials: Vec::new(),
            is_wanted: Box::new(|_| false),
            renew_lease: Box::new(|_| ()),
            limits: Arc::default(),
            events,
            wake,
            connector: Arc::new(PostgresConnector { root_certificates }),
        }
    }
}

/// Times that may change while the thread runs.
#[derive(Debug)]
pub struct Limits {
    node_timeout_ms: AtomicU64,
    /// The lease in milliseconds, or [`AUTO`].
    lease_ms: AtomicU64,
}

/// Stands for a lease that depends on the cluster's size.
const AUTO: u64 = u64::MAX;

impl Default for Limits {
    fn default() -> Self {
        Limits { node_timeout_ms: AtomicU64::new(10_000), lease_ms: AtomicU64::new(0) }
    }
}

impl Limits {
    /// The times of leases and failovers, as they are now.
    pub fn leases(&self) -> Leases {
        let node_timeout = Duration::from_millis(self.node_timeout_ms.load(Ordering::Relaxed));
        let lease_ms = self.lease_ms.load(Ordering::Relaxed);
        Leases {
            node_timeout,
            setting: (lease_ms != AUTO).then(|| Duration::from_millis(lease_ms)),
        }
    }

    /// Changes [`Leases::setting`].
    pub fn set_lease(&self, lease: Option<Duration>) {
        let millis = lease.map(|lease| u64::try_from(lease.as_millis()).unwrap_or(AUTO - 1));
        self.lease_ms.store(millis.unwrap_or(AUTO), Ordering::Relaxed);
    }

    /// Changes the time after which a member is marked down.
    pub fn set_node_timeout(&self, timeout: Duration) {
        let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self.node_timeout_ms.store(millis, Ordering::Relaxed);
    }
}
