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

mod applier;
mod drain;
mod journal;
mod last_changes;
mod launcher;
mod leases;
mod local;
mod output;
mod prepared;
mod progress;
mod publisher;
mod reads;
mod receiver;
mod reconciler;
mod rows;
mod schema;
mod sql;
mod stream;

use cluster::ddl::DroppedReplicas;
use cluster::rebalance::Relocation;
use pg::Report;

use crate::catalog::replica_levels;
use crate::node::identity::my_identity;
use crate::node::origin::timeline;

pub use drain::{settle, settle_group};
pub use launcher::Launcher;
pub use leases::{LEASES, watch_lease};
pub use local::{adopt, complete, drop_all, note_change};
pub use prepared::at_transaction as check_prepare;
pub use progress::{PROGRESS, are_received};
pub use publisher::{
    add, decisions, hold, holder_of, holders_of, keep_changes, late_holders, name_of, publish,
    streams, wait_for_holders,
};
pub use reads::replicas;
pub use reconciler::{Reconciler, want};
pub use schema::{
    Following, add_table, align, align_everywhere, can_follow, drop_table, replicas_of,
    wait_until_applied,
};
pub use sql::{before_change, is_wanted, keep, set_level};

/// The name of the streams that bring changes to this node.
pub fn own_stream() -> Result<String, Report> {
    Ok(name_of(my_identity()?.node_id, timeline()))
}

/// Whether this node has the replica that a job is to make.
pub fn is_held(relocation: &Relocation) -> Result<bool, Report> {
    let Relocation { group, partition, source, .. } = *relocation;
    Ok(local::all()?.iter().any(|held| {
        held.is_complete && (held.group, held.partition, held.source) == (group, partition, source)
    }))
}

/// Replicas are none any more, on this node or of what it writes, and none are being made.
pub fn let_go(dropped: &DroppedReplicas) -> Result<(), Report> {
    if !replica_levels::are_possible() {
        return Ok(());
    }
    local::end_making(dropped)?;
    if dropped.node.is_none_or(|node| my_identity().is_ok_and(|me| me.node_id == node)) {
        local::let_go(dropped)?;
    }
    publisher::let_go(dropped)
}
