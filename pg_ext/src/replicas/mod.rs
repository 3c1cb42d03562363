//! Replicas of partitions: other nodes have the same rows, and go on with them when the node that
//! writes the partition is lost.
//!
//! That node publishes the partition's changes (`publishing`) and has PostgreSQL wait with each
//! commit until the *holders* of its replicas have them (`crate::standby`). A worker of each holder
//! (`receiver`) brings them to disk first (`journal`) and into the tables of schema
//! `shardman_replica` then (`applying`). `crate::moving` makes new replicas. When a node is down a
//! job has its partitions go on from theirs, with the last changes in them (`finishing`); what is
//! missing is made anew (`keeping`). Statements may read a replica on their own node (`reading`), as long
//! as the partition's node waits for that one with each commit (`leases`). Before a table changes its replicas get
//! all its rows (`settling`), and then change with it (`following`).

mod applying;
mod finishing;
mod following;
mod held;
mod journal;
mod keeping;
mod launcher;
mod leases;
mod output;
mod prepared;
mod progress;
mod publishing;
mod reading;
mod receiver;
mod rows;
mod settling;
mod sql;
mod stream;

use cluster::ddl::DroppedReplicas;
use cluster::rebalance::Relocation;

pub use finishing::decision_of_lost;
pub use following::{
    Following, add_table, align, align_everywhere, can_follow, drop_table, replicas_of,
    wait_until_applied,
};
pub use held::{adopt, are_possible, complete, drop_all, note_change};
pub use keeping::{Keeper, levels, want};
pub use launcher::Launcher;
pub use leases::{LEASES, watch as watch_lease};
pub use prepared::at_transaction as check_prepare;
pub use progress::{PROGRESS, are_received};
pub use publishing::{
    add, decisions, hold, holder_of, holders_of, keep_changes, late_holders, name_of, publish,
    streams, wait_for_holders,
};
pub use reading::replicas;
pub use settling::{settle, settle_group};
pub use sql::{before_change, is_wanted, keep, set_level};

use crate::membership::my_identity;
use crate::recovery::timeline;
use crate::report::Report;

/// The name of the streams that bring changes to this node.
pub fn own_stream() -> Result<String, Report> {
    Ok(name_of(my_identity()?.node_id, timeline()))
}

/// Whether this node has the replica that a job is to make.
pub fn is_held(relocation: &Relocation) -> Result<bool, Report> {
    let Relocation { group, partition, source, .. } = *relocation;
    Ok(held::all()?.iter().any(|held| {
        held.is_complete && (held.group, held.partition, held.source) == (group, partition, source)
    }))
}

/// Replicas are none any more, on this node or of what it writes, and none are being made.
pub fn let_go(dropped: &DroppedReplicas) -> Result<(), Report> {
    if !held::are_possible() {
        return Ok(());
    }
    held::end_making(dropped)?;
    if dropped.node.is_none_or(|node| my_identity().is_ok_and(|me| me.node_id == node)) {
        held::let_go(dropped)?;
    }
    publishing::let_go(dropped)
}
