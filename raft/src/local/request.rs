//! The requests of the local protocol.

use std::sync::Arc;

use cluster::ddl_log::{Accepted, DdlPosition, Fate};
use cluster::metadata::{
    Decided, LogVersion, Metadata, MetadataCommand, NodeRecord, NodeState, Outcome, ReplicaCommand,
    ReplicaNodes, Standby, StandbyCommand,
};
use cluster::restored_server::Claim;
use cluster::row_log::{Accepted as AcceptedRows, RowLogId, RowLogPosition};
use cluster::{ClusterId, Credential, Identity, LogIndex, NodeId, TokenId};
use serde::{Deserialize, Serialize};

use super::{DdlView, RaftStatus, RowLogsView};

/// What a backend asks of its node's worker. Each is answered by a
/// `Result<Response, RaftError>`; the variant names the response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Creates a cluster whose only node is this one: starts its log, proposes
    /// `CreateCluster` and keeps the identity. Answers [`Response::Done`], or
    /// `AlreadyMember`. Either all of it happened or nothing.
    Found {
        /// The new cluster's id and credential, this node's id and system
        /// identifier.
        identity: Identity,
        /// This node's record, with the same id and system identifier.
        first: NodeRecord,
    },
    /// Makes this node a member whose log is to come from the leader. Answers
    /// [`Response::Done`], or `AlreadyMember`.
    Adopt {
        /// The identity assigned by the cluster: `AddNode` was accepted under its node id.
        identity: Identity,
    },
    /// What this node's copy of the log says, and how far it goes, whether Raft runs or not.
    /// Answers [`Response::Decided`].
    Recollect,
    /// Sets the credentials for logging in to peers, the likeliest first. Answers [`Response::Done`].
    LogInWith(Vec<Credential>),
    /// Has this node leave the cluster that it is in and be a member of another one, whose
    /// log it begins with `decided`, or gets from the leader. Either all of it happens or
    /// nothing. Answers [`Response::Done`].
    Restore {
        /// The identity of this data directory in the new cluster.
        identity: Identity,
        /// The state that the log begins with.
        decided: Option<Box<Decided>>,
    },
    /// Takes an `Adopt` back, as long as nothing of the log has arrived.
    /// Answers [`Response::Done`], or `LogReceived`.
    Forget {
        /// The cluster of the identity to remove.
        cluster_id: ClusterId,
    },
    /// Drops the identity and the log of a node that the cluster has removed:
    /// the caller has seen `RemoveMember` done. The id is never given again, so
    /// that the votes which are forgotten here do not count anywhere. Answers
    /// [`Response::Done`].
    Leave {
        /// The cluster of the identity to remove.
        cluster_id: ClusterId,
    },
    /// Appends a command, through the leader, and waits until it is applied
    /// there. Answers [`Response::Proposed`]; `NoLeader` if nothing was
    /// appended, `OutcomeUnknown` if it may have been.
    Propose(MetadataCommand),
    /// Makes a node that has adopted its identity receive the log, waits until
    /// it has caught up, and makes it a voter if
    /// [`cluster::next_voter_change`] wants one. May be repeated. Answers [`Response::Done`]. After
    /// a `Timeout` the node is still a learner or may become one: repeat, or
    /// `RemoveMember`.
    AddMember {
        /// The node's id and where it is reached.
        node: NodeRecord,
    },
    /// Takes a node out of the log's membership; a learner that has caught up
    /// takes a voter's place. May be repeated; a node that is no member counts
    /// as removed. Answers [`Response::Done`], or `LastVoter`.
    RemoveMember {
        /// The node concerned.
        node: NodeId,
    },
    /// Gives a node's place to a server with a copy of its data directory, if the copy
    /// lacks nothing or was accepted: takes the node out of the log's membership, so that
    /// votes which the copy has forgotten do not count. May be repeated. Answers
    /// [`Response::Done`], or `Incomplete`, `Copy` or `Elsewhere`.
    TakeBack(Claim),
    /// Sends the log to a server that was taken back and has emptied its store; otherwise
    /// as `AddMember`.
    SendLog(Claim),
    /// Accepts the restored server that answers where the cluster looks for the node, whatever it lacks. Answers
    /// [`Response::Done`], or `Elsewhere`.
    AcceptCopy {
        /// The node concerned.
        node: NodeId,
    },
    /// Makes another voter the leader of the log: `to`, or the next that is fit. What is
    /// proposed meanwhile waits for it. Answers [`Response::Leader`], or `Unfit`.
    TransferLeadership {
        /// The new leader; `None` for any.
        to: Option<NodeId>,
    },
    /// What this node has applied, which may be behind the cluster. Answers
    /// [`Response::Metadata`].
    Metadata,
    /// The metadata, once this node has applied an entry after `beyond` or the timeout expires. Answers
    /// [`Response::Metadata`].
    AwaitMetadata {
        /// What the caller has seen.
        beyond: LogIndex,
        /// The timeout in milliseconds.
        timeout_ms: u64,
    },
    /// The standbys of all nodes, as far as this node has applied the log. Answers [`Response::Standbys`], or
    /// `EarlierIncarnation` if another server has this node's place.
    Standbys,
    /// Nodes with replicas of others' partitions, as far as this node has applied the log. Answers
    /// [`Response::ReplicaNodes`].
    #[serde(rename = "replica_holders")]
    ReplicaNodes,
    /// Waits until this node has applied everything that was committed anywhere
    /// when the request came. Answers [`Response::Confirmed`].
    Confirm,
    /// The state of managed DDL here, once this node has applied more than `after`, or when the time is over. Answers
    /// [`Response::Ddl`].
    WatchDdl {
        /// What the caller has seen.
        after: LogIndex,
        /// How long to wait for more.
        limit_ms: u64,
    },
    /// The first entry after a position, as far as this node has applied the log. Answers [`Response::NextDdl`].
    NextDdl {
        /// What the caller has done.
        after: DdlPosition,
    },
    /// What becomes of transactions, as far as this node has applied the log.
    /// Answers [`Response::Fates`], in the same order.
    Fates(Vec<TokenId>),
    /// The tails of all row logs, once a majority has confirmed that this node
    /// knows them: whatever was acknowledged before the request came is in.
    /// Answers [`Response::RowLogTails`].
    RowLogTails,
    /// Entries of a row log after a position, some at a time, as soon as there are any or the time is over. The last
    /// may be an intent that is not settled; asked again after the entries before it, the answer comes when it is.
    /// Answers [`Response::RowEntries`].
    RowEntries {
        /// The row log.
        log: RowLogId,
        /// What the caller has applied.
        after: RowLogPosition,
        /// How long to wait for more.
        limit_ms: u64,
    },
    /// The state of all row logs, as far as this node has applied the log. Answers [`Response::RowLogs`].
    RowLogs,
    /// The state of Raft on this node. Always answered, with [`Response::Status`].
    Status,
    /// The state of Raft on the leader, which knows how far everybody is. Answers [`Response::Status`].
    LeaderStatus,
    /// A frame from a peer, as `shardman.raft_rpc` got it. Answers
    /// [`Response::Rpc`]: refusals are inside of that frame.
    #[serde(skip)]
    Rpc(Vec<u8>),
}

impl Request {
    /// Whether the request may take long.
    pub(crate) fn changes_membership(&self) -> bool {
        matches!(
            self,
            Request::AddMember { .. }
                | Request::RemoveMember { .. }
                | Request::TakeBack(_)
                | Request::SendLog(_)
        )
    }

    /// Whether the request says which of this node's standby and replica nodes are in sync.
    pub(crate) fn reports_followers(&self) -> bool {
        matches!(
            self,
            Request::Propose(
                MetadataCommand::Replicas { command: ReplicaCommand::NoteSync { .. }, .. }
                    | MetadataCommand::Standby { command: StandbyCommand::NoteSync { .. }, .. }
            )
        )
    }

    /// The first version of the library whose leader can serve it.
    pub(crate) fn since(&self) -> LogVersion {
        match self {
            Request::Propose(command) => command.since(),
            Request::TakeBack(_) | Request::SendLog(_) | Request::AcceptCopy { .. } => {
                LogVersion(2)
            }
            _ => LogVersion::FIRST,
        }
    }

    /// The bytes of rows in it.
    pub(crate) fn size(&self) -> usize {
        match self {
            Request::Propose(MetadataCommand::RowLog(command)) => command.size(),
            _ => 0,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The request succeeded and has no result.
    Done,
    /// This node leads the log now.
    Leader(NodeId),
    /// The command is committed, and applied on the leader. This node may apply
    /// it a moment later.
    Proposed {
        /// Where the command is in the log.
        index: LogIndex,
        /// What the state machine answered, possibly a refusal.
        outcome: Outcome,
    },
    /// This node's state.
    Metadata {
        /// The last index applied, 0 if none.
        index: LogIndex,
        /// The state after it.
        metadata: Arc<Metadata>,
    },
    /// Nodes with their states and standbys.
    Standbys(Vec<(NodeId, NodeState, Standby)>),
    /// Nodes with their states and replica nodes.
    #[serde(rename = "replica_holders")]
    ReplicaNodes(Vec<(NodeId, NodeState, ReplicaNodes)>),
    /// All that the log has decided up to `index`.
    Decided {
        /// The last entry in it, 0 if there is no log.
        index: LogIndex,
        /// The state after it.
        decided: Box<Decided>,
    },
    /// This node has applied the log up to `index` at least.
    Confirmed {
        /// What was committed when the request came.
        index: LogIndex,
    },
    /// The state of managed DDL on a node.
    Ddl(DdlView),
    /// An entry and its position, if there is one.
    NextDdl(Option<(DdlPosition, Accepted)>),
    /// The outcome for each token.
    Fates(Vec<Fate>),
    /// The last entry of each row log.
    RowLogTails(Vec<(RowLogId, RowLogPosition)>),
    /// Entries, in order.
    RowEntries {
        /// Everything up to here is gone; a caller that has not applied it needs
        /// a copy.
        truncated: RowLogPosition,
        /// The log's last entry.
        tail: RowLogPosition,
        /// Settled entries, and then perhaps one that is not.
        entries: Vec<(RowLogPosition, AcceptedRows)>,
        /// The log is gone.
        is_gone: bool,
    },
    /// The state of the row logs.
    RowLogs(RowLogsView),
    /// The state of Raft.
    Status(RaftStatus),
    /// What goes back to the peer.
    #[serde(skip)]
    Rpc(Vec<u8>),
}
