//! Replicas of partitions: other nodes keep the same rows, and are promoted when the partition's node fails.
//!
//! That node, the *source*, publishes the partition's changes (`publisher`), and its commits wait until the *replica
//! nodes* have them (`crate::ha::standby`). A worker on each replica node (`receiver`) flushes them to disk (`journal`)
//! and then applies them to the tables in schema `shardman_replica` (`applier`). `crate::operations::moves` builds new
//! replicas. When a node is down, a failover job has its last changes applied (`last_changes`) and promotes its
//! replicas; missing ones are rebuilt (`reconciler`). Statements may read a local replica (`reads`) as long as the
//! source's commits wait for it (`leases`). Before a table's definition changes, its replicas get all its rows
//! (`drain`), and then change with it (`schema`) or are copied before the commit
//! (`commit_copy`, `copy_work`). A partition that moves has new replicas from its cutover on
//! (`expected`, `moved`). Every stream brings the source's commit decisions, and a node without partitions has streams for
//! these alone (`decisions`).

mod applier;
mod commit_copy;
mod copy_work;
mod decisions;
mod drain;
mod expected;
mod journal;
mod last_changes;
mod launcher;
mod leases;
mod local;
mod moved;
mod output;
mod prepared;
mod progress;
mod publisher;
mod reads;
mod receiver;
mod reconciler;
mod schema;
mod sql;
mod stream;

use cluster::ddl::DroppedReplicas;
use cluster::rebalance::Relocation;
use pg::Report;

use crate::catalog::replica_levels;
use crate::node::identity::{my_identity, my_identity_if_any};
use crate::node::origin::timeline;
use crate::node::worker;

pub use commit_copy::{copy_before_commit, note_created, note_redistributed};
pub use copy_work::set_aside_here;
pub use decisions::followers as decision_followers;
pub use drain::{copy_at_commit, drain_streams, drop_unable_to_follow};
pub use expected::{expect, replica_nodes as expected_replica_nodes};
pub use launcher::Launcher;
pub use leases::{LEASES, watch_lease};
pub use local::{adopt, complete, drop_all, note_change};
pub use moved::{begin_after_move, does_not_follow};
pub use prepared::check_prepare;
pub use progress::PROGRESS;
pub use publisher::{
    add, create_stream_slot, decisions, hold, lagging_replica_nodes, name_of, publish,
    replica_node_of, replica_nodes_of, streams, wait_for_replica_nodes,
};
pub use reads::replicas;
pub use reconciler::{
    Reconciler, may_have_replicas, nodes_after_move, partitions_needing, set_wanted_count,
};
pub use schema::{
    Following, add_table, align, align_everywhere, can_follow, drop_table, lock_replicas,
    relations_of, up_to_date, wait_until_applied,
};
pub use sql::{
    check_version_for_ranges, drop_all_for_change, is_wanted, set_group_level, set_level,
};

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

/// This node's part in dropping replicas: stops their builds, drops the local ones, and stops publishing to the others.
pub fn drop_replicas(dropped: &DroppedReplicas) -> Result<(), Report> {
    if !replica_levels::are_possible() {
        return Ok(());
    }
    local::restart_builds(dropped)?;
    if dropped.node.is_none() || dropped.node == my_identity_if_any()?.map(|me| me.node_id) {
        local::drop_replicas(dropped)?;
    }
    publisher::drop_replicas(dropped)
}

/// Ends replication from and to a server that has left its cluster. Its streams and journals belong to its former node
/// id, and would be taken for the new one's if it joined again.
pub fn disconnect() -> Result<(), Report> {
    worker::end_all(receiver::TYPE)?;
    journal::remove_all()?;
    let sql = "SELECT pubname::text FROM pg_publication WHERE starts_with(pubname, $1)";
    let streams = pg::query::select::<String>(sql, &[publisher::PREFIX.into()])?;
    streams.iter().try_for_each(|name| publisher::close(name))
}
