//! openraft's network trait over [`Peers`].

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::{Identity, NodeId};
use openraft::error::{
    Fatal, InstallSnapshotError, NetworkError, PayloadTooLarge, RPCError, ReplicationClosed,
    StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, StorageIOError, Vote};
use tokio::time::Instant;

use super::{Answer, Ask, Envelope, Lane, PeerError, Peers, Reply, SnapshotBody};
use crate::error::RaftError;
use crate::store::Journal;
use crate::timing::Timing;
use crate::type_config::{LogId, RaftNodeId, Snapshot, TypeConfig, node_id};

type OpenraftError<E> = openraft::error::RaftError<RaftNodeId, E>;
type CallError<E> = RPCError<RaftNodeId, BasicNode, OpenraftError<E>>;

/// The pause after a peer was unreachable: short at first, for a server that is being restarted, but always within an
/// election timeout.
const BACKOFF_FIRST: Duration = Duration::from_millis(200);
const BACKOFF_FIRST_TIMES: usize = 10;
const BACKOFF_LATER: Duration = Duration::from_millis(1000);

/// Asks a peer and answers its reply, or why there is none.
///
/// The inner error is what this node or the peer found wrong with the frame;
/// nothing came of the question then.
pub(crate) async fn ask(
    peers: &Peers,
    identity: &Identity,
    (node, connstr): (NodeId, &str),
    lane: Lane,
    body: Ask,
    limit: Duration,
) -> Result<Result<Reply, RaftError>, PeerError> {
    let envelope = Envelope::new(identity, peers.stamp(), node, body);
    let frame = match envelope.encode() {
        Ok(frame) => frame,
        Err(e) => return Ok(Err(e)),
    };
    let reply = peers.call(lane, node, connstr, frame, limit).await?;
    let answer = Answer::decode(&reply);
    let reads = answer.as_ref().map(|answer| answer.reads).unwrap_or_default();
    match answer.map(|answer| answer.reply) {
        Ok(Reply::Refused(e)) => {
            if e == (RaftError::Removed { node: identity.node_id }) {
                peers.record_removal();
            }
            if let RaftError::Replayed { last, .. } = &e {
                peers.count_from(*last);
            }
            peers.log_outcome(node, connstr, Some(e.to_string()));
            Ok(Err(e))
        }
        Ok(reply) => {
            // A restored server that waits to replace the node reports its incarnation, too.
            if !matches!(reply, Reply::Incarnation(_)) {
                peers.heard(node);
                peers.record_version(node, reads);
            }
            peers.log_outcome(node, connstr, None);
            Ok(Ok(reply))
        }
        // The peer did get the frame, and what it did with it is not known.
        Err(e) => Err(PeerError::Broken(io::Error::new(io::ErrorKind::InvalidData, e))),
    }
}

/// Makes a [`PeerNetwork`] for each member.
pub(crate) struct Network {
    pub(crate) identity: Arc<Identity>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) timing: Timing,
    /// The last term in which this node is the leader's successor.
    pub(crate) successor_in: Arc<AtomicU64>,
    pub(crate) journal: Journal,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: RaftNodeId, node: &BasicNode) -> PeerNetwork {
        PeerNetwork {
            identity: self.identity.clone(),
            peers: self.peers.clone(),
            timing: self.timing.clone(),
            successor_in: self.successor_in.clone(),
            journal: self.journal.clone(),
            target: node_id(target),
            connstr: node.addr.clone(),
            unanswered: None,
        }
    }
}

/// openraft's way to one member.
pub(crate) struct PeerNetwork {
    identity: Arc<Identity>,
    peers: Arc<Peers>,
    timing: Timing,
    successor_in: Arc<AtomicU64>,
    journal: Journal,
    target: NodeId,
    connstr: String,
    unanswered: Option<Unanswered>,
}

/// Entries that were sent without an answer. openraft waits for one heartbeat only, and then has them sent again.
/// Entries that take longer would never be confirmed that way, so the peer is first asked whether it has them.
#[derive(Clone, Copy)]
struct Unanswered {
    last: LogId,
    sent: Instant,
    /// The entries are sent again after this long. It doubles, so that a slow peer is not flooded with copies.
    timeout: Duration,
}

/// Why Raft's message has no reply.
enum Silence {
    Peer(PeerError),
    Refused(RaftError),
}

impl PeerNetwork {
    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<RaftNodeId>, CallError<openraft::error::Infallible>> {
        let entries = rpc.entries.len() as u64;
        if let Some(committed) = rpc.leader_commit {
            // A majority has it only if this node does not forget it.
            let on_disk = self.journal.on_disk(committed.index).await;
            on_disk.map_err(|e| CallError::from(Unreachable::new(&e)))?;
        }
        match self.ask(Ask::Append(rpc), self.timing.call).await {
            Ok(Reply::Append(response)) => Ok(response),
            Ok(_) => Err(unexpected_reply()),
            Err(Silence::Refused(RaftError::TooLarge { .. })) if entries > 1 => {
                Err(PayloadTooLarge::new_entries_hint(entries / 2).into())
            }
            Err(e) => Err(e.into_rpc()),
        }
    }

    async fn ask(&self, body: Ask, limit: Duration) -> Result<Reply, Silence> {
        let peer = (self.target, self.connstr.as_str());
        let asked = ask(&self.peers, &self.identity, peer, Lane::Raft, body, limit).await;
        asked.map_err(Silence::Peer)?.map_err(Silence::Refused)
    }
}

impl Silence {
    /// Everything that fails at once asks for a pause: openraft repeats after a
    /// `Network` error immediately.
    fn into_rpc<E: std::error::Error>(self) -> CallError<E> {
        match self {
            Silence::Peer(e @ (PeerError::Broken(_) | PeerError::TimedOut)) => {
                NetworkError::new(&e).into()
            }
            Silence::Peer(e) => Unreachable::new(&e).into(),
            Silence::Refused(e) => Unreachable::new(&e).into(),
        }
    }
}

/// The peer answered something else than it was asked.
fn unexpected_reply<E: std::error::Error>() -> CallError<E> {
    Unreachable::new(&RaftError::malformed("reply of another kind")).into()
}

impl RaftNetwork<TypeConfig> for PeerNetwork {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftNodeId>, CallError<openraft::error::Infallible>> {
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return self.append(rpc).await;
        };
        let earlier =
            self.unanswered.filter(|it| rpc.entries.iter().any(|entry| entry.log_id == it.last));
        if let Some(earlier) = earlier {
            let prev_log_id = Some(earlier.last);
            match self
                .append(AppendEntriesRequest { prev_log_id, entries: Vec::new(), ..rpc })
                .await?
            {
                AppendEntriesResponse::Success => {
                    self.unanswered = None;
                    return Ok(AppendEntriesResponse::PartialSuccess(prev_log_id));
                }
                AppendEntriesResponse::Conflict if earlier.sent.elapsed() < earlier.timeout => {
                    return Err(Silence::Peer(PeerError::Busy).into_rpc());
                }
                AppendEntriesResponse::Conflict => {}
                other => return Ok(other),
            }
        }
        self.unanswered = Some(Unanswered {
            last: earlier.map_or(last, |it| it.last),
            sent: Instant::now(),
            timeout: earlier.map_or(Duration::ZERO, |it| {
                (2 * it.timeout + self.timing.heartbeat).min(self.timing.call)
            }),
        });
        let answer = self.append(rpc).await;
        // This is not reached if openraft stops waiting.
        self.unanswered = earlier.filter(|_| answer.is_err());
        answer
    }

    /// Snapshots are sent whole, by `full_snapshot`.
    async fn install_snapshot(
        &mut self,
        _rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<RaftNodeId>, CallError<InstallSnapshotError>> {
        let refused = RaftError::malformed("snapshots are not sent in pieces");
        Err(Unreachable::new(&refused).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftNodeId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<RaftNodeId>, CallError<openraft::error::Infallible>> {
        let is_successor = self.successor_in.load(Ordering::Relaxed) == rpc.vote.leader_id().term;
        let body = if is_successor { Ask::VoteForSuccessor(rpc) } else { Ask::Vote(rpc) };
        match self.ask(body, self.timing.call).await {
            Ok(Reply::Vote(response)) => Ok(response),
            Ok(_) => Err(unexpected_reply()),
            Err(e) => Err(e.into_rpc()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<RaftNodeId>,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftNodeId>, StreamingError<TypeConfig, Fatal<RaftNodeId>>> {
        let signature = Some(snapshot.meta.signature());
        let decided = serde_json::from_slice(snapshot.snapshot.get_ref())
            .map_err(|e| StorageIOError::read_snapshot(signature, &e))
            .map_err(openraft::StorageError::from)?;
        let body = SnapshotBody { vote, meta: snapshot.meta, decided };
        let reply = tokio::select! {
            closed = cancel => return Err(closed.into()),
            reply = self.ask(Ask::Snapshot(Box::new(body)), self.timing.snapshot) => reply,
        };
        match reply {
            Ok(Reply::Snapshot(response)) => Ok(response),
            Ok(_) => Err(Unreachable::new(&RaftError::malformed("reply of another kind")).into()),
            Err(Silence::Peer(e)) => Err(Unreachable::new(&e).into()),
            Err(Silence::Refused(e)) => Err(Unreachable::new(&e).into()),
        }
    }

    fn backoff(&self) -> Backoff {
        let first = std::iter::repeat_n(BACKOFF_FIRST, BACKOFF_FIRST_TIMES);
        Backoff::new(first.chain(std::iter::repeat(BACKOFF_LATER)))
    }
}
