//! Having the partitions of a node go on from their replicas while it is there: in a moment, instead
//! of moving rows.

use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::rebalance::MoveWork;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::promotion::{choose, finish, promote};
use crate::catalog::registry;
use crate::jobs::driver::Driving;
use crate::jobs::kind::{Kind, Next};
use crate::operations::moves::{have_done, keep_users_off};
use crate::rpc::autonomous::AutonomousConnection;
use crate::schema_change::lock_ddl;
use crate::settings;

/// A replica may be out of sync for a moment.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(30);

/// The node.
pub struct RelieveNode {
    pub node: NodeId,
}

/// Partitions that are still on the node.
struct Left {
    all: i64,
    /// Those that are to have some.
    with_replicas: i64,
}

impl Kind for RelieveNode {
    fn step(&self, driving: &mut Driving) -> Result<Next, Report> {
        let node = self.node;
        if !driving.active_nodes().contains(&node) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("node {node} is not active"),
            ));
        }
        let begun = Instant::now();
        let left = loop {
            let holders = in_sync(driving, node);
            let left = transaction::in_transaction(|| {
                self.hand_over(&holders)?;
                self.partitions_left()
            })?;
            let timeout = CATCHES_UP_WITHIN.saturating_sub(begun.elapsed());
            if left.with_replicas == 0 || timeout.is_zero() {
                break left.all;
            }
            driving.tell("waits for replicas to be in sync")?;
            while in_sync(driving, node) == holders && begun.elapsed() < CATCHES_UP_WITHIN {
                driving.wait_for_news(timeout)?;
            }
        };
        Ok(Next::Finished(match left {
            0 => String::new(),
            left => format!("{left} partitions without a replica in sync are still on node {node}"),
        }))
    }
}

fn in_sync(driving: &Driving, node: NodeId) -> Vec<NodeId> {
    driving.metadata().in_sync_replica_nodes(node)
}

impl RelieveNode {
    fn hand_over(&self, holders: &[NodeId]) -> Result<(), Report> {
        lock_ddl()?;
        // What is found now stays so: nothing else changes the schema.
        let chosen = choose(self.node, &finish(self.node, holders)?)?;
        let member = registry()?.member(self.node).cloned();
        if let Some(member) = member.filter(|_| !chosen.is_empty()) {
            let taking_over = chosen.iter().map(|it| it.destination).collect();
            let work = MoveWork::WaitForHolders { holders: taking_over };
            let mut source = AutonomousConnection::open_member_session(&member)?;
            // `finish` has stopped the receivers. Commits keep their locks until those run again.
            have_done(&mut source, &work)?;
            for relocation in &chosen {
                keep_users_off(*relocation, settings::move_lock_timeout())?;
            }
            have_done(&mut source, &work)?;
            let complete = finish(self.node, holders)?;
            if !chosen
                .iter()
                .all(|it| complete.contains(&(it.group.0, it.partition.0, it.destination)))
            {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                    format!("a replica of node {} has turned out to be incomplete", self.node),
                ));
            }
        }
        promote(&chosen)
    }

    fn partitions_left(&self) -> Result<Left, Report> {
        let (all, with_replicas) = Spi::get_two_with_args::<i64, i64>(
            "SELECT pg_catalog.count(*), pg_catalog.count(l.group_id)
             FROM shardman.sharded_table AS t
                  JOIN shardman.placement AS p ON p.group_id OPERATOR(pg_catalog.=) t.group_id
                  LEFT JOIN shardman.replica_level AS l
                      ON l.group_id OPERATOR(pg_catalog.=) t.group_id AND l.replicas OPERATOR(pg_catalog.>) 0
             WHERE p.node_id OPERATOR(pg_catalog.=) $1",
            &[(self.node.0 as i32).into()],
        )?;
        let (all, with_replicas) = (all.unwrap_or_default(), with_replicas.unwrap_or_default());
        Ok(Left { all, with_replicas })
    }
}
