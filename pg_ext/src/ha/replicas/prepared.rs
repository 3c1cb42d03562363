//! A user's PREPARE TRANSACTION is refused if the transaction has used a table with replicas, or one that a foreign key
//! ties to such a table.
//!
//! Replicas get a transaction when it commits, and a failover finishes only those that nodes have prepared. A user's
//! would be committed later into partitions that the failover has replaced, and its locks would keep the node from returning.
//! A promotion also locks the other table of each foreign key.

use cluster::TableId;
use pg::Report;
use pg::compat::{holds_lock, relation_tag};
use pg::relation::printed_name;
use pg::rows::parse_all;
use pgrx::prelude::*;

use super::publisher::replica_nodes_of;
use crate::catalog::replica_levels::levels;
use crate::catalog::{database, is_installed, queries, registry};
use crate::node::session_kind::is_node_session;
use crate::partitions::lookup::{leaves_of, partitions_here};

/// The transaction callback that refuses PREPARE TRANSACTION. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn check_prepare(event: pg_sys::XactEvent::Type) {
    if event == pg_sys::XactEvent::XACT_EVENT_PRE_PREPARE {
        // SAFETY: this event may raise, and this frame has nothing to drop.
        unsafe { pg::callback(|| Ok(check()?)) }
    }
}

#[allow(unsafe_code)]
fn check() -> Result<(), Report> {
    if !database::in_cluster_database() || is_node_session() || !is_installed() {
        return Ok(());
    }
    // SAFETY: the transaction is still open; the snapshot is popped below, or by the abort.
    unsafe { pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot()) };
    let checked = check_locked_tables();
    // SAFETY: the active snapshot is the one that this function has pushed.
    unsafe { pg_sys::PopActiveSnapshot() };
    checked
}

fn check_locked_tables() -> Result<(), Report> {
    let (registry, levels) = (registry()?, levels()?);
    if levels.is_empty() {
        return Ok(());
    }
    let has_replicas = |rel| {
        let Some(group) = registry.table_of(rel).map(|it| it.group_id) else { return Ok(false) };
        levels
            .get(&group)
            .map_or(Ok(false), |level| Ok::<_, Report>(*level > 0 || is_published(group)?))
    };
    for table in registry.tables().iter().filter(|it| is_locked(it.rel)) {
        if has_replicas(table.rel)? {
            return Err(Report::not_supported(format!(
                "cannot PREPARE a transaction that has used table {}",
                printed_name(table.rel)
            ))
            .detail("The table has replicas, and a failover would lose the prepared transaction.")
            .hint("Use COMMIT instead."));
        }
    }
    for (used, other) in foreign_keys()?.into_iter().flat_map(|(from, to)| [(from, to), (to, from)])
    {
        if is_locked(used) && has_replicas(other)? {
            let (used, other) = (printed_name(used), printed_name(other));
            return Err(Report::not_supported(format!(
                "cannot PREPARE a transaction that has locked table {used}"
            ))
            .detail(format!(
                "A foreign key ties it to table {other}, whose failover would wait for the prepared transaction."
            ))
            .hint("Use COMMIT instead."));
        }
    }
    Ok(())
}

/// The referencing and the referenced table of each foreign key.
fn foreign_keys() -> Result<Vec<(pg_sys::Oid, pg_sys::Oid)>, Report> {
    let rows = queries::read_latest(
        pg_sys::ConstraintRelationId,
        "SELECT conrelid, confrelid FROM pg_catalog.pg_constraint
         WHERE contype OPERATOR(pg_catalog.=) 'f' AND conparentid OPERATOR(pg_catalog.=) 0",
        &[],
    )?;
    parse_all(&rows)
}

/// Whether a partition of this node has a replica, as `create_replica()` makes them for any group.
fn is_published(group: TableId) -> Result<bool, Report> {
    for partition in partitions_here(group)? {
        for leaf in leaves_of(group, partition)? {
            if !replica_nodes_of(&leaf.name)?.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Whether this transaction has a lock of any mode on a table.
fn is_locked(rel: pg_sys::Oid) -> bool {
    let tag = relation_tag(rel);
    (pg_sys::AccessShareLock..=pg_sys::AccessExclusiveLock)
        .any(|mode| holds_lock(&tag, mode as i32))
}
