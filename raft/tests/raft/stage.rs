//! Several nodes in one process.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use cluster::metadata::{Metadata, MetadataCommand, NodeRecord, NodeState, Outcome};
use cluster::restored_server::WalPosition;
use cluster::txn::Incarnation;
use cluster::{ClusterId, Credential, Identity, LogIndex, NodeId, SystemIdentifier};
use crossbeam_channel::Receiver;
use raft::{
    BoxFuture, Client, Config, Event, FrameReader, PeerAddress, PeerConnection, PeerConnector,
    RaftError, RaftState, RaftStatus, RaftThread, Request, Response, SOCKET_NAME, Timing,
    decode_response, encode_request,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// Each start of a node has its own, and a later one a larger one.
static INCARNATIONS: AtomicU64 = AtomicU64::new(1);

/// For whatever must happen sooner or later on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn timing() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(150),
        election: Duration::from_millis(3000),
        leader_lease: Duration::from_millis(2000),
        vote: Duration::from_millis(1000),
        proposal: Duration::from_secs(5),
        membership: Duration::from_secs(30),
        ..Timing::default()
    }
}

/// Polls until `look` finds something.
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Where the nodes are, and who is cut off from all others.
#[derive(Default)]
pub struct Net {
    places: Mutex<HashMap<String, PathBuf>>,
    cut_off: Mutex<HashSet<String>>,
    /// Nodes that can call others but cannot be called.
    deaf: Mutex<HashSet<String>>,
    /// Nodes that can be called but cannot call others.
    mute: Mutex<HashSet<String>>,
    /// The settings of all nodes.
    pub limits: Arc<raft::Limits>,
    /// Nodes whose calls and answers never arrive.
    frozen: Mutex<HashSet<String>>,
    /// The node whose next call hangs, and what that call holds until its connection is given up.
    trap: Mutex<Option<(String, Arc<()>)>>,
    calls: Mutex<Vec<Call>>,
    /// The bandwidth of each connection; unlimited if 0.
    pub bytes_per_milli: AtomicU64,
}

/// A question that was answered.
#[derive(Clone)]
pub struct Call {
    pub from: String,
    pub to: String,
    pub begun: Instant,
    pub answered: Instant,
}

impl Net {
    fn allows(&self, from: &str, to: &str) -> io::Result<()> {
        let cut_off = self.cut_off.lock().expect("not poisoned");
        let is_deaf = self.deaf.lock().expect("not poisoned").contains(to);
        let is_mute = self.mute.lock().expect("not poisoned").contains(from);
        if cut_off.contains(from) || cut_off.contains(to) || is_deaf || is_mute {
            return Err(io::Error::new(io::ErrorKind::HostUnreachable, "cut off"));
        }
        Ok(())
    }

    pub fn cut_off(&self, node: u32) {
        self.cut_off.lock().expect("not poisoned").insert(connstr(node));
    }

    pub fn freeze(&self, node: u32) {
        self.frozen.lock().expect("not poisoned").insert(connstr(node));
    }

    pub fn deafen(&self, node: u32) {
        self.deaf.lock().expect("not poisoned").insert(connstr(node));
    }

    pub fn mute(&self, node: u32) {
        self.mute.lock().expect("not poisoned").insert(connstr(node));
    }

    /// Lets the next call to a node hang. The result can be upgraded until the caller gives that connection up.
    pub fn hang_next_call_to(&self, node: u32) -> Weak<()> {
        let held = Arc::new(());
        let watched = Arc::downgrade(&held);
        *self.trap.lock().expect("not poisoned") = Some((connstr(node), held));
        watched
    }

    /// Those that began and were answered in that time.
    pub fn calls_within(&self, from: Instant, to: Instant) -> Vec<Call> {
        let calls = self.calls.lock().expect("not poisoned");
        calls.iter().filter(|call| call.begun >= from && call.answered <= to).cloned().collect()
    }

    pub fn heal(&self) {
        self.cut_off.lock().expect("not poisoned").clear();
    }
}

/// One node's view of the net: straight to the peer's socket, as the peer's
/// `shardman.raft_rpc` would.
struct Plug {
    net: Arc<Net>,
    own: String,
}

impl PeerConnector for Plug {
    fn connect(
        &self,
        address: PeerAddress,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerConnection>>> {
        let (net, own) = (self.net.clone(), self.own.clone());
        Box::pin(async move {
            net.allows(&own, &address.connstr)?;
            let place = net.places.lock().expect("not poisoned").get(&address.connstr).cloned();
            let place = place.ok_or(io::ErrorKind::NotFound)?;
            let stream = UnixStream::connect(place.join(SOCKET_NAME)).await?;
            let wire = Wire { net, own, peer: address.connstr, stream, broken: false };
            Ok(Box::new(wire) as Box<dyn PeerConnection>)
        })
    }
}

struct Wire {
    net: Arc<Net>,
    own: String,
    peer: String,
    stream: UnixStream,
    broken: bool,
}

impl Wire {
    async fn exchange(&mut self, frame: Vec<u8>) -> io::Result<Vec<u8>> {
        self.net.allows(&self.own, &self.peer)?;
        let trap = self.net.trap.lock().expect("not poisoned").take_if(|(to, _)| *to == self.peer);
        let is_frozen = [&self.own, &self.peer]
            .iter()
            .any(|it| self.net.frozen.lock().expect("not poisoned").contains(*it));
        if trap.is_some() || is_frozen {
            std::future::pending::<()>().await;
        }
        let bandwidth = self.net.bytes_per_milli.load(Ordering::Relaxed);
        if let Some(millis) = (frame.len() as u64).checked_div(bandwidth) {
            tokio::time::sleep(Duration::from_millis(millis)).await;
        }
        let bytes = encode_request(&Request::Rpc(frame)).map_err(io::Error::other)?;
        self.stream.write_all(&bytes).await?;
        let (mut reader, mut chunk) = (FrameReader::new(), [0; 4096]);
        loop {
            if let Some(frame) = reader.next_frame().map_err(io::Error::other)? {
                self.net.allows(&self.own, &self.peer)?;
                return match decode_response(&frame).map_err(io::Error::other)? {
                    Response::Rpc(reply) => Ok(reply),
                    other => Err(io::Error::other(format!("{other:?}"))),
                };
            }
            match self.stream.read(&mut chunk).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => reader.extend(&chunk[..n]),
            }
        }
    }
}

impl PeerConnection for Wire {
    fn call(&mut self, frame: Vec<u8>) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let begun = Instant::now();
            let reply = self.exchange(frame).await;
            self.broken = reply.is_err();
            let call = Call {
                from: self.own.clone(),
                to: self.peer.clone(),
                begun,
                answered: Instant::now(),
            };
            self.net.calls.lock().expect("not poisoned").push(call);
            reply
        })
    }

    fn is_closed(&self) -> bool {
        let peeked = self.stream.try_read(&mut [0]);
        let is_quiet = matches!(peeked, Err(e) if e.kind() == io::ErrorKind::WouldBlock);
        self.broken || !is_quiet
    }
}

pub fn connstr(node: u32) -> String {
    format!("host=n{node} port=5432 dbname=postgres")
}

pub fn cluster_id() -> ClusterId {
    ClusterId("c0ffee".into())
}

pub fn identity(node: u32) -> Identity {
    Identity {
        cluster_id: cluster_id(),
        node_id: NodeId(node),
        system_identifier: SystemIdentifier(1000 + u64::from(node)),
        credential: Credential("secret".into()),
    }
}

pub fn record(node: u32) -> NodeRecord {
    NodeRecord {
        id: NodeId(node),
        name: format!("node{node}"),
        connstr: connstr(node),
        system_identifier: SystemIdentifier(1000 + u64::from(node)),
        state: NodeState::Active,
    }
}

/// A node and its directory, running or not.
pub struct Node {
    pub number: u32,
    pub dir: PathBuf,
    net: Arc<Net>,
    snapshot_after: u64,
    /// What the data directory has had, as the server's own file would say.
    pub incarnations: Vec<Incarnation>,
    /// Where its WAL has left the timeline of the server that it is a copy of.
    pub copied: Option<WalPosition>,
    /// Whether the first read of `incarnations` after each start fails.
    pub has_read_error: bool,
    /// It runs where nobody looks for the node.
    is_elsewhere: bool,
    thread: Option<RaftThread>,
    pub events: Option<Receiver<Event>>,
}

impl Node {
    pub fn start(&mut self) {
        self.start_as(SystemIdentifier(1000 + u64::from(self.number)));
    }

    pub fn start_as(&mut self, system_identifier: SystemIdentifier) {
        let incarnation = Incarnation(INCARNATIONS.fetch_add(1, Ordering::Relaxed));
        self.incarnations.push(incarnation);
        self.start_in(incarnation, system_identifier);
    }

    /// Starts it again in the incarnation that it had.
    pub fn resume(&mut self) {
        let incarnation = *self.incarnations.last().expect("it has lived");
        self.start_in(incarnation, SystemIdentifier(1000 + u64::from(self.number)));
    }

    fn start_in(&mut self, incarnation: Incarnation, system_identifier: SystemIdentifier) {
        let (events, receiver) = crossbeam_channel::unbounded();
        let own = connstr(self.number);
        if !self.is_elsewhere {
            self.net.places.lock().expect("not poisoned").insert(own.clone(), self.dir.clone());
        }
        let mut config = Config::new(self.dir.clone(), system_identifier, events, Box::new(|| ()));
        config.timing = timing();
        config.limits = self.net.limits.clone();
        config.snapshot_after = self.snapshot_after;
        config.incarnation = incarnation;
        let incarnations = self.incarnations.clone();
        config.is_copy = self.copied.is_some();
        config.left = self.copied.into_iter().collect();
        let is_readable = std::sync::atomic::AtomicBool::new(!self.has_read_error);
        config.remembers =
            Box::new(move |incarnation| match is_readable.swap(true, Ordering::Relaxed) {
                true => Ok(incarnations.contains(&incarnation)),
                false => Err(std::io::Error::other("too many open files")),
            });
        config.connector = Arc::new(Plug { net: self.net.clone(), own });
        self.thread = Some(raft::spawn(config).expect("the thread starts"));
        self.events = Some(receiver);
    }

    pub fn stop(&mut self) {
        if let Some(thread) = self.thread.take() {
            assert!(!thread.is_finished());
            thread.shutdown().expect("an orderly end");
            // A shutdown does not wait long for a slow disk. A worker's process ends then and so releases
            // the store; here the process goes on, and a restart would find the store locked.
            if let Ok(store) = std::fs::File::open(self.dir.join("raft.redb")) {
                eventually("the store is closed", || store.try_lock().ok());
            }
        }
    }

    pub fn call(&self, request: Request) -> Result<Response, RaftError> {
        let mut client = Client::connect(&self.dir, TIMEOUT).expect("the socket is there");
        client.call(&request).expect("an answer")
    }

    pub fn done(&self, request: Request) {
        assert_eq!(self.call(request), Ok(Response::Done));
    }

    pub fn propose(&self, command: MetadataCommand) -> Result<(LogIndex, Outcome), RaftError> {
        match self.call(Request::Propose(command))? {
            Response::Proposed { index, outcome } => Ok((index, outcome)),
            other => panic!("not an answer to a proposal: {other:?}"),
        }
    }

    /// Proposes that `node` is added; the log gives ids in order.
    pub fn admit(&self, node: u32) -> LogIndex {
        let NodeRecord { name, connstr, system_identifier, .. } = record(node);
        let command = MetadataCommand::AddNode { name, connstr, system_identifier };
        let (index, outcome) = self.propose(command).expect("proposed");
        assert_eq!(outcome, Outcome::NodeAdded { id: NodeId(node) });
        index
    }

    pub fn metadata(&self) -> (LogIndex, Metadata) {
        match self.call(Request::Metadata) {
            Ok(Response::Metadata { index, metadata }) => (index, Arc::unwrap_or_clone(metadata)),
            other => panic!("not metadata: {other:?}"),
        }
    }

    pub fn confirm(&self) -> Result<LogIndex, RaftError> {
        match self.call(Request::Confirm)? {
            Response::Confirmed { index } => Ok(index),
            other => panic!("not a confirmation: {other:?}"),
        }
    }

    pub fn status(&self) -> RaftStatus {
        match self.call(Request::Status) {
            Ok(Response::Status(status)) => status,
            other => panic!("not a status: {other:?}"),
        }
    }

    /// The next event that is no line for the server's log.
    pub fn next_news(&self) -> Event {
        let events = std::iter::repeat_with(|| self.next_event());
        events.into_iter().find(|event| !matches!(event, Event::Log { .. })).expect("endless")
    }

    pub fn next_event(&self) -> Event {
        let events = self.events.as_ref().expect("started");
        events.recv_timeout(TIMEOUT).expect("an event")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Node `n` is at index `n - 1`.
pub struct Stage {
    pub net: Arc<Net>,
    pub nodes: Vec<Node>,
    // After the nodes, which write into it until they are dropped.
    root: TempDir,
}

impl Stage {
    /// `count` running nodes without a cluster.
    pub fn outside(count: u32) -> Self {
        Stage::with_snapshots(count, 1000)
    }

    pub fn with_snapshots(count: u32, snapshot_after: u64) -> Self {
        let root = tempfile::tempdir().expect("temporary directory");
        let net = Arc::<Net>::default();
        let nodes = (1..=count).map(|number| {
            let dir = root.path().join(format!("n{number}"));
            let net = net.clone();
            let (incarnations, thread, events) = (Vec::new(), None, None);
            let (copied, is_elsewhere) = (None, false);
            let mut node = Node {
                number,
                dir,
                net,
                snapshot_after,
                incarnations,
                copied,
                has_read_error: false,
                is_elsewhere,
                thread,
                events,
            };
            node.start();
            node
        });
        let nodes = nodes.collect();
        Stage { net, nodes, root }
    }

    /// A cluster of `count` nodes, made the way `add_node` makes it.
    pub fn cluster(count: u32) -> Self {
        let stage = Stage::outside(count);
        stage.found();
        (2..=count).for_each(|node| stage.join(node));
        for node in 1..=count {
            eventually("the log knows of the node's start", || stage.node(node).confirm().ok());
        }
        stage
    }

    pub fn root(&self) -> &Path {
        self.root.path()
    }

    pub fn node(&self, number: u32) -> &Node {
        &self.nodes[number as usize - 1]
    }

    pub fn node_mut(&mut self, number: u32) -> &mut Node {
        &mut self.nodes[number as usize - 1]
    }

    /// A node whose data directory is a copy of that one's, to be started beside it.
    pub fn copy_of(&self, number: u32, dir: PathBuf) -> Node {
        let Node { net, snapshot_after, incarnations, .. } = self.node(number);
        Node {
            number,
            dir,
            net: net.clone(),
            snapshot_after: *snapshot_after,
            incarnations: incarnations.clone(),
            copied: None,
            has_read_error: false,
            is_elsewhere: true,
            thread: None,
            events: None,
        }
    }

    pub fn found(&self) {
        self.node(1).done(Request::Found { identity: identity(1), first: record(1) });
    }

    pub fn join(&self, node: u32) {
        self.node(1).admit(node);
        self.node(node).done(Request::Adopt { identity: identity(node) });
        self.node(1).done(Request::AddMember { node: record(node) });
    }

    /// The node that leads, seen by itself.
    pub fn leader_among(&self, numbers: &[u32]) -> u32 {
        eventually("one of the nodes leads", || {
            let leads = |n: &&u32| self.node(**n).status().state == RaftState::Leader;
            numbers.iter().find(leads).copied()
        })
    }

    /// Waits until all of them have applied `index` and stand at the same entry, and
    /// answers their state. Nodes write to the log by themselves, too.
    pub fn agreed(&self, numbers: &[u32], index: LogIndex) -> Metadata {
        eventually(&format!("nodes {numbers:?} have applied {index}"), || {
            let mut states = numbers.iter().map(|number| {
                // One that has just been started says nothing yet.
                match self.node(*number).call(Request::Metadata) {
                    Ok(Response::Metadata { index, metadata }) => {
                        Some((index, Arc::unwrap_or_clone(metadata)))
                    }
                    _ => None,
                }
            });
            let (at, first) = states.next().expect("at least one node")?;
            for state in states {
                let (also_at, state) = state?;
                if also_at != at {
                    return None;
                }
                assert_eq!(state, first, "the nodes differ at entry {at}");
            }
            (at >= index).then_some(first)
        })
    }
}
