//! What a backend or worker needs to know of managed DDL at every step: small,
//! unlike the metadata.

use cluster::ddl_log::{DdlPosition, DdlTail, Token, TokenHolder};
use cluster::metadata::{Metadata, NodeState};
use cluster::{LogIndex, NodeId, TokenId};
use serde::{Deserialize, Serialize};

/// The state of managed DDL on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DdlView {
    /// What of the log has been applied here.
    pub index: LogIndex,
    /// The current grant of the DDL lock.
    pub token: Option<Token>,
    /// Backends that wait for the DDL lock, in order.
    pub line: Vec<TokenHolder>,
    /// The intent that is not settled, and its coordinator's node.
    pub pending: Option<(TokenId, NodeId)>,
    /// The last entry.
    pub tail: DdlTail,
    /// Entries that some member has not applied.
    pub kept: u64,
    /// Sequence generations of which values were handed out.
    pub sequences: u64,
    /// Each member, its state, and the position that it has reported as applied.
    pub members: Vec<(NodeId, NodeState, DdlPosition)>,
}

impl DdlView {
    /// The view of the metadata after `index`.
    pub(crate) fn of(index: LogIndex, metadata: &Metadata) -> Self {
        let ddl = metadata.ddl();
        let pending = ddl.pending();
        let members = metadata.nodes().map(|node| (node.id, node.state, ddl.applied(node.id)));
        DdlView {
            index,
            token: ddl.token(),
            line: ddl.line().collect(),
            pending: pending.map(|(_, intent)| (intent.entry.token, intent.coordinator)),
            tail: ddl.tail(),
            kept: ddl.kept() as u64,
            sequences: metadata.sequences().count() as u64,
            members: members.collect(),
        }
    }

    /// A member's state.
    pub fn state_of(&self, node: NodeId) -> Option<NodeState> {
        self.members.iter().find(|(id, ..)| *id == node).map(|(_, state, _)| *state)
    }

    /// The position that a member has reported as applied.
    pub fn applied(&self, node: NodeId) -> DdlPosition {
        let member = self.members.iter().find(|(id, ..)| *id == node);
        member.map(|(.., position)| *position).unwrap_or_default()
    }
}
