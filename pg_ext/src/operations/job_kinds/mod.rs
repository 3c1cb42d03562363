//! The kinds of jobs, a file each.

mod create_index;
mod distribute_table;
mod drop_index;
mod failover;
mod indexes;
mod move_partition;
mod pin_partition;
mod promotion;
mod rebalance;
mod redistribute;
mod reindex;
pub mod remove_node;
mod restore_point;
mod switchover;
mod tablespace;

use cluster::jobs::JobKind;
use cluster::rebalance::Pin;

use crate::jobs::kind::Kind;
use distribute_table::DistributeTable;

/// The implementation of a kind of job.
pub fn implementation_of(kind: &JobKind) -> Box<dyn Kind> {
    match kind.clone() {
        JobKind::CreateIndex(build) => Box::new(create_index::CreateIndex(build)),
        JobKind::Reindex { table, index, .. } => Box::new(reindex::Reindex { table, index }),
        JobKind::DropIndex { index } => Box::new(drop_index::DropIndex { index }),
        JobKind::CreateTablespace { name, owner, location, options } => {
            Box::new(tablespace::CreateTablespace { name, owner, location, options })
        }
        JobKind::DropTablespace { name } => Box::new(tablespace::DropTablespace { name }),
        JobKind::MovePartition { group, partition, source, destination, .. }
        | JobKind::CreateReplica { group, partition, source, destination, .. } => {
            let stays = matches!(kind, JobKind::CreateReplica { .. });
            Box::new(move_partition::MovePartition { group, partition, source, destination, stays })
        }
        JobKind::DistributeTable { node, relation, columns, num_parts, stays } => {
            Box::new(DistributeTable { node, relation, columns, num_parts, stays })
        }
        JobKind::PinPartition { group, partition, node, is_alone, before, .. } => {
            let pin = Pin { group, partition, node, is_alone };
            let before = before.map(|(node, is_alone)| Pin { node, is_alone, ..pin });
            Box::new(pin_partition::PinPartition { pin, before })
        }
        JobKind::ReplaceNode { node } => Box::new(failover::ReplaceNode { node }),
        JobKind::RelieveNode { node } => Box::new(switchover::RelieveNode { node }),
        JobKind::Rebalance(goal) => Box::new(rebalance::Rebalance(goal)),
        JobKind::RemoveNode { node, force } => Box::new(remove_node::RemoveNode { node, force }),
        JobKind::Redistribute(wanted) => Box::new(redistribute::Redistribute(wanted)),
        JobKind::CreateRestorePoint => Box::new(restore_point::CreateRestorePoint),
    }
}
