//! openraft's types, filled in. [`cluster::NodeId`] stays outside of openraft:
//! its conformance suite asks for ids that come from `u64`.

use std::time::Duration;

use cluster::metadata::{MetadataCommand, Outcome};
use cluster::{LogIndex, NodeId};
use openraft::type_config::alias;
use openraft::{BasicNode, Instant};

openraft::declare_raft_types!(
    /// What the log carries (`D`) and what applying it answers (`R`).
    pub(crate) TypeConfig:
        D = MetadataCommand,
        R = Outcome,
);

/// A node's id as openraft counts it.
pub(crate) type RaftNodeId = u64;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<RaftNodeId, BasicNode>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// Its data is [`cluster::metadata::Decided`] in JSON.
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type MetricsReceiver = alias::WatchReceiverOf<TypeConfig, RaftMetrics>;

/// The id under which openraft knows `node`.
pub(crate) fn raft_id(node: NodeId) -> RaftNodeId {
    RaftNodeId::from(node.0)
}

/// The inverse of [`raft_id`]. Ids enter openraft only through that function,
/// or in the frames of a peer, where one that does not fit names no node.
pub(crate) fn node_id(id: RaftNodeId) -> NodeId {
    NodeId(u32::try_from(id).unwrap_or(u32::MAX))
}

/// The leader, unless it has given up its vote: openraft names it until it has stepped down, but it may append nothing.
pub(crate) fn voting_leader(metrics: &RaftMetrics) -> Option<RaftNodeId> {
    let votes = |id: &RaftNodeId| metrics.membership_config.voter_ids().any(|voter| voter == *id);
    metrics.current_leader.filter(votes)
}

/// How long ago a majority has last answered this node as its leader. A single voter is that majority itself.
pub(crate) fn quorum_silence(metrics: &RaftMetrics) -> Option<Duration> {
    if metrics.state.is_leader() && metrics.membership_config.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

/// The index that users of this crate see; the membership that `initialize`
/// writes has openraft's index 0, which is our "nothing applied yet".
pub(crate) fn log_index(log_id: Option<LogId>) -> LogIndex {
    LogIndex(log_id.map_or(0, |id| id.index))
}
