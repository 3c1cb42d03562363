//! Reads local replicas in place of remote partitions.
#![allow(unsafe_code)]

use std::rc::Rc;

use pg::compat;
use pg::lists::cells;
use pgrx::pg_sys;

use super::levels::Levels;
use crate::{cluster_map, session};

/// No snapshot is older than this number of transactions.
const MAX_SNAPSHOT_AGE: u64 = 1 << 30;

/// Whether a routed statement reads no system column, and so means the same on replicas.
///
/// # Safety
/// `query` is a routed statement.
pub unsafe fn reads_only_columns(query: *mut pg_sys::Query) -> bool {
    let first = -pg_sys::FirstLowInvalidHeapAttributeNumber;
    // SAFETY: `query` is a routed statement; entries of the range tables, and sets of column numbers.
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

/// Locks and returns the local replicas of remote partitions; `None` if the partitions' node has to be asked.
///
/// # Safety
/// `estate` is the executor's, running.
pub unsafe fn in_place_of(
    leaves: &[pg_sys::Oid],
    estate: *mut pg_sys::EState,
) -> Option<Rc<[pg_sys::Oid]>> {
    let map = cluster_map::map().filter(|map| map.reads_replicas())?;
    // SAFETY: `estate` is running, and its snapshot is an MVCC snapshot.
    unsafe {
        // A function that shares the snapshot may have to ask the partition's node, and would see a later moment there.
        if !session::reads_committed(estate) || session::StatementSnapshot::of(estate).is_shared() {
            return None;
        }
        let sees = |xid: u64| {
            let next = pg_sys::ReadNextFullTransactionId().value;
            next.saturating_sub(xid) > MAX_SNAPSHOT_AGE
                || !pg_sys::XidInMVCCSnapshot((xid as u32).into(), (*estate).es_snapshot)
        };
        let replicas = map.replicas(leaves, &sees)?;
        let lock = pg_sys::AccessShareLock as i32;
        // A replica that cannot be locked is about to be dropped.
        if !replicas.iter().all(|it| pg_sys::ConditionalLockRelationOid(*it, lock)) {
            return None;
        }
        // A replica may also have been dropped just before we locked it.
        map.replicas(leaves, &sees).filter(|same| *same == replicas)
    }
}
