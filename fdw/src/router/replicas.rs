//! Replicas on this node, in which a statement finds what it would ask the partition's node for.
#![allow(unsafe_code)]

use std::rc::Rc;

use pg::compat;
use pg::lists::cells;
use pgrx::pg_sys;

use super::levels::Levels;
use crate::{cluster_map, session};

/// Snapshots that are older than so many transactions are no more.
const OLDEST: u64 = 1 << 30;

/// Whether a routed statement means the same on replicas: system columns tell of the partition.
///
/// # Safety
/// `query` is a routed statement.
pub unsafe fn reads_only_columns(query: *mut pg_sys::Query) -> bool {
    let first = -pg_sys::FirstLowInvalidHeapAttributeNumber;
    // SAFETY: the caller's; entries of the range tables, and sets of column numbers.
    unsafe {
        Levels::of(query).iter().all(|(_, level)| {
            cells((*level.query).rtable).all(|entry| {
                let permissions = compat::permissions(level.query, entry);
                permissions.is_null() || {
                    let column = pg_sys::bms_next_member((*permissions).selectedCols, -1);
                    column < 0 || column >= first
                }
            })
        })
    }
}

/// Those in the places of foreign leaves, locked; `None` if the leaves' node has to be asked.
///
/// # Safety
/// `estate` is the executor's, running.
pub unsafe fn in_place_of(
    leaves: &[pg_sys::Oid],
    estate: *mut pg_sys::EState,
) -> Option<Rc<[pg_sys::Oid]>> {
    let map = cluster_map::map().filter(|map| map.reads_replicas())?;
    // SAFETY: the caller's. A snapshot of PostgreSQL's kind for queries.
    unsafe {
        // A function that shares the snapshot may have to ask the partition's node, and would see a later moment there.
        if !session::reads_committed(estate) || session::StatementSnapshot::of(estate).is_shared() {
            return None;
        }
        let sees = |xid: u64| {
            let next = pg_sys::ReadNextFullTransactionId().value;
            next.saturating_sub(xid) > OLDEST
                || !pg_sys::XidInMVCCSnapshot((xid as u32).into(), (*estate).es_snapshot)
        };
        let replicas = map.replicas(leaves, &sees)?;
        let lock = pg_sys::AccessShareLock as i32;
        // One that is locked is about to be dropped.
        if !replicas.iter().all(|it| pg_sys::ConditionalLockRelationOid(*it, lock)) {
            return None;
        }
        // Or it was just before.
        map.replicas(leaves, &sees).filter(|same| *same == replicas)
    }
}
