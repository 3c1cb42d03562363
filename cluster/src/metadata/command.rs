//! What can be proposed to the metadata log, and what comes of it.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    Decided, LogVersion, NodeRecord, NodeState, ReplicaCommand, SequenceBlock, SequenceBounds,
    StandbyCommand,
};
use crate::ddl_log::{DdlAnswer, DdlCommand, DdlPosition, DdlRefusal};
use crate::ids::TokenId;
use crate::jobs::{JobAnswer, JobCommand, JobRefusal};
use crate::log_limits::LogLimits;
use crate::restored_server::{Claim, Lack, WalPosition};
use crate::row_log::{RowLogAnswer, RowLogCommand, RowLogRefusal};
use crate::txn::Incarnation;
use crate::{ClusterId, NodeId, SequenceId, SystemIdentifier};

/// An entry of the metadata log. Variants are only ever added: an old log must
/// replay under a new version. [`MetadataCommand::since`] says which version knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetadataCommand {
    /// The first entry: the cluster exists and `first` is its only node.
    CreateCluster {
        /// Drawn by the node that creates the cluster.
        cluster_id: ClusterId,
        /// The node's record, active from the start.
        first: NodeRecord,
        /// The limits for the lifetime of the cluster.
        #[serde(default)]
        limits: LogLimits,
    },
    /// The first entry of a restored log, with the whole state.
    Restore(Box<Decided>),
    /// Admits a node in state joining; the outcome carries its id.
    AddNode {
        /// As in [`NodeRecord::name`]; the log picks `node<id>` if empty.
        name: String,
        /// As in [`NodeRecord::connstr`].
        connstr: String,
        /// As in [`NodeRecord::system_identifier`].
        system_identifier: SystemIdentifier,
    },
    /// Admits a server that only votes; the outcome carries its id.
    AddWitness {
        /// As in [`NodeRecord::connstr`].
        connstr: String,
        /// As in [`NodeRecord::system_identifier`].
        system_identifier: SystemIdentifier,
    },
    /// The node holds the schema and serves from now on.
    ActivateNode {
        /// The node concerned.
        node: NodeId,
    },
    /// The node is no longer a member. Its id is not given again.
    RemoveNode {
        /// The node concerned.
        node: NodeId,
    },
    /// Hands out the next values of a sequence: never the same ones again,
    /// unless it cycles or is set back. A sequence that was never asked about
    /// stands at its first value.
    TakeSequenceBlock {
        /// The sequence.
        sequence: SequenceId,
        /// The sequence's parameters on the requesting node.
        bounds: SequenceBounds,
        /// How many values at most.
        count: u32,
    },
    /// Puts a sequence elsewhere and hands out the values from there.
    SetSequence {
        /// The sequence.
        sequence: SequenceId,
        /// The sequence's parameters on the requesting node.
        bounds: SequenceBounds,
        /// The next value to be given; none if it is at its end.
        next: Option<i64>,
        /// How many values at most.
        count: u32,
    },
    /// The node got the schema from the holder of this token and serves from
    /// now on. Refused if the schema may have changed meanwhile.
    AdmitNode {
        /// The node concerned.
        node: NodeId,
        /// The token under which the schema was copied.
        token: TokenId,
    },
    /// A majority cannot reach an active node: schema changes continue without it, and what it holds is void.
    MarkDown {
        /// The node concerned.
        node: NodeId,
    },
    /// A node that was down is back.
    ReturnNode {
        /// The node concerned.
        node: NodeId,
        /// What the node has applied; it must be everything.
        position: DdlPosition,
        /// Whether the node has deleted the decision rows that its failover has overruled. It must have if there is one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        follows_outcome: bool,
    },
    /// Begins another epoch with the same active nodes, to announce an activation or to withdraw the announcement.
    AdvanceEpoch {
        /// Whether a node is to become active in the new epoch.
        announces: bool,
    },
    /// A command that is refused in any other epoch than this one.
    InEpoch(u64, Box<MetadataCommand>),
    /// The node is reached elsewhere from now on.
    SetAddress {
        /// The node concerned.
        node: NodeId,
        /// As in [`NodeRecord::connstr`].
        connstr: String,
    },
    /// The node's server is being shut down cleanly: nothing more is committed there.
    NoteStop {
        /// The node concerned.
        node: NodeId,
        /// The incarnation that ends.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// How far its WAL has come.
        written: WalPosition,
    },
    /// An operator lets a restored server replace a node, whatever data it lacks.
    AcceptCopy {
        /// The node concerned.
        node: NodeId,
        /// The current incarnation of the restored server.
        #[serde(rename = "life")]
        incarnation: Incarnation,
    },
    /// A server with a copy of the node's data directory replaces the node, if it lacks nothing or was accepted. It has
    /// to catch up like a node that was down.
    TakeBack(Claim),
    /// About the standby of a node.
    Standby {
        /// The node concerned.
        node: NodeId,
        /// The change to apply.
        command: StandbyCommand,
    },
    /// About replicas of a node's partitions.
    Replicas {
        /// The node concerned.
        node: NodeId,
        /// The change to apply.
        command: ReplicaCommand,
    },
    /// Changes of the schema.
    Ddl(DdlCommand),
    /// About jobs.
    Job(JobCommand),
    /// About row logs, of which [`super::Decided`] keeps track.
    RowLog(RowLogCommand),
    /// What a node's server is: another data directory and PostgreSQL version than before after
    /// `pg_upgrade`.
    NoteServer {
        /// The node concerned.
        node: NodeId,
        /// As in [`NodeRecord::system_identifier`].
        system_identifier: SystemIdentifier,
        /// PostgreSQL's major version.
        major: u32,
    },
    /// Puts a node's server into a zone.
    SetZone {
        /// The node concerned.
        node: NodeId,
        /// The zone's name; `None` for no zone.
        zone: Option<String>,
    },
    /// All members can read entries of this version.
    RaiseVersion {
        /// The new version; ignored if the log has a later one.
        to: LogVersion,
    },
}

/// openraft's traces name entries this way. They leave out the content, which may be users' rows.
impl fmt::Display for MetadataCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a command of the metadata log")
    }
}

/// What applying a command answered, the same on every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Done.
    Applied,
    /// `AddNode` was accepted under this id.
    NodeAdded {
        /// The new node's id.
        id: NodeId,
    },
    /// What a job's command answered.
    Job(JobAnswer),
    /// These values of a sequence are the requester's.
    SequenceBlock(SequenceBlock),
    /// Nothing changed, for this reason.
    Refused(Refusal),
    /// A `Ddl` was accepted.
    Ddl(DdlAnswer),
    /// A `RowLog` was accepted.
    RowLog(RowLogAnswer),
}

/// Why the state machine left a command without effect.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// A second `CreateCluster`.
    #[error("the cluster already exists")]
    ClusterExists,
    /// Any other command before `CreateCluster`.
    #[error("there is no cluster yet")]
    NoCluster,
    /// The data directory is a member already.
    #[error("node {id} is this data directory")]
    AlreadyMember {
        /// The id it has.
        id: NodeId,
    },
    /// Another member is reached under this connection string.
    #[error("node {id} has this address")]
    AddressTaken {
        /// The id of the member that has it.
        id: NodeId,
    },
    /// Another member has this name.
    #[error("node {id} has the name \"{name}\"")]
    NameTaken {
        /// The id of the member that has it.
        id: NodeId,
        /// The name.
        name: String,
    },
    /// No such member.
    #[error("node {id} does not exist")]
    UnknownNode {
        /// The node.
        id: NodeId,
    },
    /// A later incarnation of its server has begun.
    #[error("a later start of the server of node {id} is known")]
    #[serde(rename = "earlier_life")]
    EarlierIncarnation {
        /// The node.
        id: NodeId,
    },
    /// A restored server that may lack data cannot replace the node.
    #[error("the data directory of node {id} comes from a copy: {lack}")]
    Incomplete {
        /// The node concerned.
        id: NodeId,
        /// What the copy lacks.
        lack: Lack,
    },
    /// The node has no standby, or a different one.
    #[error("node {id} has no such standby")]
    NoStandby {
        /// The node concerned.
        id: NodeId,
    },
    /// The node's last commits may be missing on its standby.
    #[error("the standby of node {id} is not in sync")]
    StandbyBehind {
        /// The node concerned.
        id: NodeId,
    },
    /// The node is failing over to its replicas.
    #[error("replicas take over the partitions of node {id}")]
    TakenOver {
        /// The node concerned.
        id: NodeId,
    },
    /// The epoch of `InEpoch` is over.
    #[error("another node has changed its state, or a replicated table was written meanwhile")]
    OtherEpoch,
    /// No value of the sequence is left.
    #[error("the sequence is at its end")]
    SequenceExhausted,
    /// The node is not in the state that the command requires.
    #[error("node {id} is not {wanted}")]
    NotInState {
        /// The node.
        id: NodeId,
        /// The state it should be in.
        wanted: NodeState,
    },
    /// A [`DdlCommand`] was refused.
    #[error(transparent)]
    Ddl(#[from] DdlRefusal),
    /// A job's command was refused.
    #[error(transparent)]
    Job(JobRefusal),
    /// A [`RowLogCommand`] was refused.
    #[error(transparent)]
    RowLog(RowLogRefusal),
}
