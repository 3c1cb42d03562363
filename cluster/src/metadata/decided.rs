//! Everything that the log has decided.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Metadata, MetadataCommand, Outcome, Refusal};
use crate::NodeId;
use crate::ddl_log::DdlLog;
use crate::log_limits::LogLimits;
use crate::row_log::{ClusterState, RowLogs};
use crate::txn::TransactionName;

/// The metadata, and row logs beside it: those change with every transaction of
/// users and hold rows, while the metadata is looked at as a whole and copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// The metadata, shared with its readers.
    pub metadata: Arc<Metadata>,
    /// The row logs, which are not shared.
    #[serde(default)]
    pub row_logs: RowLogs,
}

impl ClusterState for Metadata {
    fn limits(&self) -> &LogLimits {
        Metadata::limits(self)
    }

    fn ddl(&self) -> &DdlLog {
        Metadata::ddl(self)
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.node(node).is_some()
    }

    fn nodes_with_schema(&self) -> Vec<NodeId> {
        self.nodes().filter(|member| member.state.holds_schema()).map(|member| member.id).collect()
    }

    fn decided_by_failover(&self, transaction: TransactionName) -> Option<bool> {
        self.failover_outcome(transaction.coordinator).map(|it| it.commits(transaction))
    }
}

impl Decided {
    /// Applies one committed entry. A refusal leaves everything as it was.
    pub fn apply(&mut self, command: MetadataCommand) -> Outcome {
        let command = match command {
            MetadataCommand::RowLog(command) => command,
            MetadataCommand::Restore(restored) if self.metadata.cluster_id().is_none() => {
                *self = *restored;
                return Outcome::Applied;
            }
            command => {
                // Copies the metadata only if somebody holds the last state.
                let outcome = Arc::make_mut(&mut self.metadata).apply(command);
                self.row_logs.follow(&*self.metadata);
                return outcome;
            }
        };
        if self.metadata.cluster_id().is_none() {
            return Outcome::Refused(Refusal::NoCluster);
        }
        match self.row_logs.apply(command, &*self.metadata) {
            Ok(None) => Outcome::Applied,
            Ok(Some(answer)) => Outcome::RowLog(answer),
            Err(refusal) => Outcome::Refused(Refusal::RowLog(refusal)),
        }
    }
}
