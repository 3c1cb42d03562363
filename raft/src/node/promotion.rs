//! The leader's check before a standby replaces a node's server.
//!
//! The old server loses its vote with the promotion, and the new one gets its own from a majority. If the old server
//! still runs, as in a switchover, it may itself complete the majority that decides the promotion, and none is left.

use cluster::metadata::MetadataCommand;
use cluster::{NodeId, has_majority_without};
use openraft::rt::WatchReceiver;
use tokio::time::timeout;

use super::member::Member;
use super::membership::matched;
use crate::error::RaftError;
use crate::local::Response;
use crate::type_config::{RaftMetrics, node_id, raft_id};

impl Member {
    /// Appends `promotion` of the standby of `node` if a majority does not need that node. Otherwise the standby gets an
    /// error, and asks again.
    pub(super) async fn promote_standby(
        &self,
        node: NodeId,
        promotion: MetadataCommand,
    ) -> Result<Response, RaftError> {
        let _one_at_a_time = self.promoting.lock().await;
        self.check_leading()?;
        let last = self.metrics().last_log_index;
        let mut metrics = self.raft.metrics();
        let majority = metrics.wait_until(|it| self.can_do_without(node, it, last));
        timeout(2 * self.timing.heartbeat, majority)
            .await
            .map_err(|_| {
                RaftError::timeout(&format!("waiting for a majority without node {node}"))
            })?
            .map_err(|_| self.stop_reason())?;
        self.append(promotion).await
    }

    /// Whether a majority without `node` has the log up to `last`, on servers that have not been replaced.
    fn can_do_without(&self, node: NodeId, metrics: &RaftMetrics, last: Option<u64>) -> bool {
        let metadata = self.applied.borrow().metadata.clone();
        // The replaced server of another node still acknowledges entries, until the voters change.
        let takes_part = |id: NodeId| {
            !metadata.awaits_new_server(id)
                && (id == self.identity.node_id || matched(metrics, raft_id(id)) >= last)
        };
        // An earlier promotion that is not applied yet may replace one of them.
        let is_applied = metrics.last_applied.map(|it| it.index) >= last;
        is_applied
            && metrics.membership_config.membership().get_joint_config().iter().all(|voters| {
                let voters: Vec<_> = voters.iter().copied().map(node_id).collect();
                has_majority_without(node, &voters, takes_part)
            })
    }
}
