//! openraft's network trait over [`Peers`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::{Identity, NodeId};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{BasicNode, RaftNetworkFactory, StorageError};
use tokio::time::{Instant, sleep_until, timeout};

use super::{Answer, Appended, Ask, Envelope, Lane, PeerError, Peers, Reply, SnapshotBody};
use crate::error::RaftError;
use crate::timing::Timing;
use crate::type_config::{RaftNodeId, Snapshot, TypeConfig, Vote, node_id};

type CallError = RPCError<TypeConfig>;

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
                peers.record_answer(node, reads);
            }
            peers.log_outcome(node, connstr, None);
            Ok(Ok(reply))
        }
        // The peer did get the frame, and what it did with it is not known.
        Err(e) => Err(PeerError::Broken(io::Error::new(io::ErrorKind::InvalidData, e))),
    }
}

/// Makes a [`PeerNetwork`] for each member.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) identity: Arc<Identity>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) timing: Timing,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: RaftNodeId, node: &BasicNode) -> PeerNetwork {
        let (target, connstr) = (node_id(target), node.addr.clone());
        PeerNetwork { network: self.clone(), target, connstr, is_for_heartbeats: false }
    }

    async fn new_heartbeat_client(&mut self, target: RaftNodeId, node: &BasicNode) -> PeerNetwork {
        PeerNetwork { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

/// openraft's way to one member.
pub(crate) struct PeerNetwork {
    network: Network,
    target: NodeId,
    connstr: String,
    is_for_heartbeats: bool,
}

/// Why Raft's message has no reply.
#[derive(Debug, thiserror::Error)]
enum Silence {
    #[error(transparent)]
    Peer(PeerError),
    #[error(transparent)]
    Refused(RaftError),
}

impl PeerNetwork {
    async fn ask(&self, body: Ask, limit: Duration) -> Result<Reply, Silence> {
        let Network { identity, peers, .. } = &self.network;
        let peer = (self.target, self.connstr.as_str());
        let asked = ask(peers, identity, peer, Lane::Raft, body, limit).await;
        asked.map_err(Silence::Peer)?.map_err(Silence::Refused)
    }
}

/// Everything that fails at once asks for a pause: openraft repeats after a `Network` error immediately.
impl From<Silence> for CallError {
    fn from(silence: Silence) -> Self {
        match silence {
            Silence::Peer(PeerError::Broken(_) | PeerError::TimedOut) => {
                NetworkError::new(&silence).into()
            }
            _ => Unreachable::new(&silence).into(),
        }
    }
}

/// The peer answered something else than it was asked.
fn unexpected_reply() -> Unreachable<TypeConfig> {
    Unreachable::new(&RaftError::malformed("reply of another kind"))
}

impl RaftNetworkV2<TypeConfig> for PeerNetwork {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, CallError> {
        let (is_empty, before, last) = (rpc.entries.is_empty(), rpc.prev_log_id, rpc.last_log_id());
        let timing = &self.network.timing;
        // openraft sends a heartbeat only after the one before has ended. One connection that hangs must not keep the
        // next from going out on another before the peer stands for election.
        let longest = if is_empty { 2 * timing.heartbeat } else { timing.connect + timing.call };
        let next_heartbeat = Instant::now() + timing.heartbeat;
        let reply = timeout(longest, self.ask(Ask::Append(rpc), timing.call)).await;
        // openraft confirms each lease and strong read by a heartbeat to all members, so the calls would grow with the
        // square of their number. A learner's answer does not count, and those that fall due in this pause become one.
        if self.is_for_heartbeats && self.network.peers.is_learner(self.target) {
            sleep_until(next_heartbeat).await;
        }
        match (reply.unwrap_or(Err(Silence::Peer(PeerError::TimedOut))), before) {
            (Ok(Reply::Append(Appended::Success)), _) => Ok(Ok(last)),
            (Ok(Reply::Append(Appended::Conflict)), Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (Ok(Reply::Append(Appended::HigherVote(vote))), _) => {
                Ok(Err(AppendError::HigherVote(vote)))
            }
            (Ok(_), _) => Err(unexpected_reply().into()),
            (Err(silence), _) => Err(silence.into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let is_successor = rpc.leadership_transfer_from.is_some();
        let body = if is_successor { Ask::VoteForSuccessor(rpc) } else { Ask::Vote(rpc) };
        match self.ask(body, self.network.timing.call).await? {
            Reply::Vote(response) => Ok(response),
            _ => Err(unexpected_reply().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let decided = serde_json::from_slice(&snapshot.snapshot).map_err(|e| {
            StorageError::read_snapshot(
                Some(snapshot.meta.signature()),
                TypeConfig::err_from_error(&e),
            )
        })?;
        let body = SnapshotBody { vote, meta: snapshot.meta, decided };
        let reply = tokio::select! {
            closed = cancel => return Err(closed.into()),
            reply = self.ask(Ask::Snapshot(Box::new(body)), self.network.timing.snapshot) => reply,
        };
        match reply {
            Ok(Reply::Snapshot(response)) => Ok(response),
            Ok(_) => Err(unexpected_reply().into()),
            Err(silence) => Err(Unreachable::new(&silence).into()),
        }
    }

    /// A leader that was removed names a successor to all voters. Only the successor is asked: its requests for votes
    /// inform the others.
    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, CallError> {
        if node_id(*rpc.to_node_id()) == self.target {
            let term = rpc.from_leader().leader_id.term;
            self.ask(Ask::StandForElection { term }, self.network.timing.call).await?;
        }
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        let first = std::iter::repeat_n(BACKOFF_FIRST, BACKOFF_FIRST_TIMES);
        Some(Backoff::new(first.chain(std::iter::repeat(BACKOFF_LATER))))
    }
}
