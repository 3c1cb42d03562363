//! The state of the row logs: what `shardman.logs` is made of.

use cluster::NodeId;
use cluster::row_log::{RowLogId, RowLogPosition, RowLogs};
use cluster::txn::TransactionName;
use serde::{Deserialize, Serialize};

/// All row logs, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowLogsView {
    /// One view for each log.
    pub logs: Vec<RowLogView>,
    /// The transactions whose intents are not settled.
    pub pending: Vec<TransactionName>,
}

/// One row log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowLogView {
    /// The log's id.
    pub id: RowLogId,
    /// The log's name.
    pub name: String,
    /// The log's last entry.
    pub tail: RowLogPosition,
    /// Entries up to here are gone.
    pub truncated: RowLogPosition,
    /// The position that each member has reported as applied.
    pub applied: Vec<(NodeId, RowLogPosition)>,
    /// Why members cannot apply the log.
    #[serde(rename = "troubles")]
    pub errors: Vec<(NodeId, String)>,
    /// The members whose copies may have rows of aborted intents, each with the last of these.
    pub overruled: Vec<(NodeId, RowLogPosition)>,
}

impl RowLogsView {
    /// The view of all row logs, without their entries.
    pub(crate) fn of(logs: &RowLogs) -> Self {
        let pending = logs.pending().collect();
        let logs = logs.all().map(|(id, log)| RowLogView {
            id,
            name: log.name().to_owned(),
            tail: log.tail(),
            truncated: log.truncated(),
            applied: log.all_applied().collect(),
            errors: log.errors().map(|(node, why)| (node, why.to_owned())).collect(),
            overruled: log.overruled().collect(),
        });
        RowLogsView { logs: logs.collect(), pending }
    }

    /// The log of that name.
    pub fn named(&self, name: &str) -> Option<&RowLogView> {
        self.logs.iter().find(|log| log.name == name)
    }
}

impl RowLogView {
    /// The last aborted intent whose rows a member's copies may have.
    pub fn overruled_of(&self, node: NodeId) -> Option<RowLogPosition> {
        self.overruled.iter().find(|(of, _)| *of == node).map(|(_, position)| *position)
    }
}
