//! A snapshot that was taken before a partition moved.
//!
//! Such a snapshot sees no row of the partition: on the source the table is gone, on the destination the rows were
//! written after it was taken. Under READ COMMITTED, too, a snapshot may be older than the locks that its statement has
//! waited for (EXECUTE, statements of stable functions). So a statement that uses a table of the group with a snapshot
//! that does not see the move gets a new one, if it may, or fails with a serialization error. The same holds for
//! tables that were filled with the rows of others, and for copies of replicated tables that have caught up
//! (`schema_change::cutover_record`).
#![allow(unsafe_code)]

use cluster::TableId;
use cluster::sharding::LeafName;
use pg::lists::cells;
use pg::relation::relation_of;
use pg::{Report, syscache, transaction};
use pgrx::prelude::*;

use super::statement_snapshot::{is_in_use, renew_snapshot};
use crate::catalog::relation::{changed_concurrently, is_leaf_schema};
use crate::catalog::{Registry, database, last_move_if_known, registry};

/// Whether a move may have come after the statement's snapshot: one comparison where the registry has been read. Raises
/// no error.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn may_be_old(statement: *mut pg_sys::QueryDesc) -> bool {
    let Some(last_move) = last_move_if_known() else { return true };
    let Some(last_move) = last_move else { return false };
    // SAFETY: `statement` is valid, and its snapshot is null or valid.
    let Some(snapshot) = (unsafe { (*statement).snapshot.as_ref() }) else { return false };
    // Ids are compared modulo 2^32. One that is too old to compare leads to the full check.
    let distance = (last_move as u32).wrapping_sub(snapshot.xmin.into_inner());
    distance.cast_signed() >= 0
}

/// Refuses the statement if it uses a table whose partitions have moved since its
/// snapshot was taken.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn check_snapshot(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    if !database::in_cluster_database() {
        return Ok(());
    }
    // SAFETY: a valid plan's range table holds RangeTblEntry nodes.
    unsafe {
        let snapshot = (*statement).snapshot;
        let plan = (*statement).plannedstmt;
        let entries = cells::<pg_sys::RangeTblEntry>((*plan).rtable);
        // Catalogues must not lead to the registry, which is itself loaded by statements.
        let tables: Vec<_> = entries.filter(|entry| may_move(*entry)).collect();
        if snapshot.is_null() || tables.is_empty() {
            return Ok(());
        }
        let registry = registry()?;
        // A statement's later request must read as its first one did, although another partition of the group has moved.
        let has_stayed = |rel| is_in_use(statement) && sees_partition(snapshot, rel);
        for entry in tables {
            if is_too_old(snapshot, &registry, (*entry).relid) && !has_stayed((*entry).relid) {
                let is_fixed = transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ;
                if is_fixed || !renew_snapshot(statement) {
                    return Err(too_old(&registry, (*entry).relid));
                }
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Checks as [`check_snapshot`] does for COPY … TO, which reads without the executor, with its portal's snapshot.
///
/// # Safety
/// `copy` is a valid statement that is about to run.
pub unsafe fn check_snapshot_of_copy(copy: *mut pg_sys::CopyStmt) -> Result<(), Report> {
    // SAFETY: the statement is valid, and so is the active snapshot.
    unsafe {
        let is_read = !(*copy).is_from && pg_sys::ActiveSnapshotSet();
        let Some(rel) = relation_of((*copy).relation).filter(|_| is_read) else { return Ok(()) };
        let was_managed = registry()?.managed_id(rel).is_some();
        // COPY takes the same lock, which also brings in the table's latest invalidations.
        pg_sys::LockRelationOid(rel, pg_sys::AccessShareLock as i32);
        let registry = registry()?;
        // A conversion puts another table in its place, whose rows the snapshot does not see.
        if let Some(now) = relation_of((*copy).relation).filter(|now| *now != rel)
            && registry.table_of(now).is_none()
            && (was_managed || registry.managed_id(now).is_some())
        {
            return Err(changed_concurrently(now));
        }
        // A sharded table is read by a query.
        if registry.table_of(rel).is_none()
            && is_too_old(pg_sys::GetActiveSnapshot(), &registry, rel)
        {
            return Err(too_old(&registry, rel));
        }
    }
    Ok(())
}

/// SAFETY: `snapshot` is valid.
unsafe fn is_too_old(snapshot: pg_sys::Snapshot, registry: &Registry, rel: pg_sys::Oid) -> bool {
    let group = group_of(registry, rel);
    let moves = registry.moved().iter().filter(|(moved, _)| Some(*moved) == group);
    // SAFETY: the snapshot is valid.
    moves
        .map(|(_, by)| *by)
        .chain(registry.switched_by(rel))
        .any(|by| unsafe { !sees(snapshot, by) })
}

/// Whether a relation is a partition that was here when the snapshot was taken. Attaching it changes its row in `pg_class`.
///
/// SAFETY: `snapshot` is valid.
unsafe fn sees_partition(snapshot: pg_sys::Snapshot, rel: pg_sys::Oid) -> bool {
    let defined_by = syscache::relation_xmin(rel).filter(|_| is_leaf_schema(rel));
    // SAFETY: the snapshot is valid.
    defined_by.is_some_and(|xid| unsafe { !pg_sys::XidInMVCCSnapshot(xid, snapshot) })
}

/// Whether an entry is a user's relation, not a catalogue.
///
/// SAFETY: `entry` is valid.
unsafe fn may_move(entry: *mut pg_sys::RangeTblEntry) -> bool {
    // SAFETY: `entry` is valid, and the lookups take any OID.
    unsafe {
        (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
            && (*entry).relid.to_u32() >= pg_sys::FirstNormalObjectId
            && pg_sys::get_rel_namespace((*entry).relid)
                != pg_sys::get_namespace_oid(c"shardman".as_ptr(), true)
    }
}

/// The colocation group of a sharded table or of a leaf.
fn group_of(registry: &Registry, rel: pg_sys::Oid) -> Option<TableId> {
    if let Some(table) = registry.table_of(rel) {
        return Some(table.group_id);
    }
    let name = is_leaf_schema(rel).then(|| syscache::relation_name(rel))?;
    registry.table(LeafName::parse(&name)?.table).map(|table| table.group_id)
}

/// Whether a snapshot sees a transaction of this node that has committed, or is the running one.
///
/// # Safety
/// `snapshot` is valid.
pub unsafe fn sees(snapshot: pg_sys::Snapshot, transaction: u64) -> bool {
    // SAFETY: `snapshot` is valid.
    unsafe {
        let next = transaction::next_xid();
        // Ids that the snapshot could not tell from later ones are long over.
        if next.saturating_sub(transaction) > u64::from(u32::MAX / 4) {
            return true;
        }
        let transaction = pg_sys::TransactionId::from(transaction as u32);
        pg_sys::TransactionIdIsCurrentTransactionId(transaction)
            || !pg_sys::XidInMVCCSnapshot(transaction, snapshot)
    }
}

fn too_old(registry: &Registry, rel: pg_sys::Oid) -> Report {
    let name = syscache::relation_name(rel);
    if registry.replicated_of(rel).is_some() {
        return Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!("could not read replicated table \"{name}\" as of the transaction's snapshot"),
        )
        .detail("This node's copy was filled, or has caught up with the others, since the snapshot was taken.")
        .hint("Run the transaction again.");
    }
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not read \"{name}\" with a snapshot from before a move"),
    )
    .detail("Its rows have moved or failed over to another node since the transaction's snapshot was taken.")
    .hint("Run the transaction again.")
}
