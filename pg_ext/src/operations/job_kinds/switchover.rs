//! Planned switchover: promotes the replicas of a running node, which is much faster than moving its partitions.

use std::time::Instant;

use cluster::NodeId;
use cluster::rebalance::MoveWork;
use pg::rows::Required;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::promotion::{choose, finish, promote};
use crate::catalog::registry;
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::operations::moves::{lock_partition, run_work};
use crate::rpc::autonomous::AutonomousConnection;
use crate::schema_change::lock_ddl;
use crate::settings;
use crate::timeouts::SWITCHOVER_REPLICA_SYNC_TIMEOUT;

/// The job that switches a node's partitions over to their replicas.
pub struct RelieveNode {
    pub node: NodeId,
}

impl Kind for RelieveNode {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let node = self.node;
        if !driving.active_nodes().contains(&node) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("node {node} is not active"),
            ));
        }
        let begun = Instant::now();
        let left = loop {
            let replica_nodes = driving.metadata().in_sync_replica_nodes(node);
            let (left, with_replicas) = transaction::in_transaction(|| {
                self.hand_over(&replica_nodes)?;
                self.partitions_left()
            })?;
            let timeout = SWITCHOVER_REPLICA_SYNC_TIMEOUT.saturating_sub(begun.elapsed());
            if with_replicas == 0 || timeout.is_zero() {
                break left;
            }
            driving.set_message("waits for replicas to be in sync")?;
            while driving.metadata().in_sync_replica_nodes(node) == replica_nodes
                && begun.elapsed() < SWITCHOVER_REPLICA_SYNC_TIMEOUT
            {
                driving.wait_for_log(timeout)?;
            }
        };
        Ok(Next::Finished(match left {
            0 => String::new(),
            left => format!("{left} partitions without a replica in sync are still on node {node}"),
        }))
    }
}

impl RelieveNode {
    fn hand_over(&self, replica_nodes: &[NodeId]) -> Result<(), Report> {
        lock_ddl()?;
        // The DDL lock keeps this choice valid.
        let chosen = choose(self.node, &finish(self.node, replica_nodes)?)?;
        let member = registry()?.member(self.node).cloned();
        if let Some(member) = member.filter(|_| !chosen.is_empty()) {
            let taking_over = chosen.iter().map(|it| it.destination).collect();
            let work = MoveWork::WaitForHolders { holders: taking_over };
            let mut source = AutonomousConnection::to_member(&member, None)?;
            // `finish` has stopped the receivers. Commits keep their locks until those run again.
            run_work(&mut source, &work)?;
            for relocation in &chosen {
                lock_partition(*relocation, settings::move_lock_timeout())?;
            }
            run_work(&mut source, &work)?;
            let complete = finish(self.node, replica_nodes)?;
            if !chosen
                .iter()
                .all(|it| complete.contains(&((it.group, it.partition), it.destination)))
            {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                    format!("a replica of node {} has turned out to be incomplete", self.node),
                )
                .hint("Try again when shardman.replicas shows the replicas as in sync."));
            }
        }
        promote(&chosen)
    }

    /// How many partitions are still on the node, and how many of those should have replicas.
    fn partitions_left(&self) -> Result<(i64, i64), Report> {
        let (all, with_replicas) = Spi::get_two_with_args::<i64, i64>(
            "SELECT pg_catalog.count(*), pg_catalog.count(l.group_id)
             FROM shardman.sharded_table AS t
                  JOIN shardman.placement AS p ON p.group_id OPERATOR(pg_catalog.=) t.group_id
                  LEFT JOIN shardman.replica_level AS l
                      ON l.group_id OPERATOR(pg_catalog.=) t.group_id AND l.replicas OPERATOR(pg_catalog.>) 0
             WHERE p.node_id OPERATOR(pg_catalog.=) $1",
            &[(self.node.0 as i32).into()],
        )?;
        all.zip(with_replicas).required("the number of partitions")
    }
}
