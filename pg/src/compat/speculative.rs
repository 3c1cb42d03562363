//! Speculative insertion, by which ON CONFLICT either stores a row or finds the one that is in its way.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, EState, ItemPointerData, List, ResultRelInfo, TupleTableSlot};

/// The outcome of [`insert_speculatively`].
pub enum Speculation {
    /// The row is stored. These deferrable indexes have to be rechecked.
    Inserted(*mut List),
    /// The row at this ctid conflicts with it. That row is committed or this transaction's, and is not locked.
    Conflict(ItemPointerData),
}

/// Inserts a row with its index entries, unless it conflicts in one of the `arbiters`, or in any index without them.
///
/// # Safety
/// `info` is a plain table that `estate` writes, with its indexes open for speculation, and `row` holds a row for it.
pub unsafe fn insert_speculatively(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    row: *mut TupleTableSlot,
    arbiters: *mut List,
) -> Speculation {
    // SAFETY: every table access method has the two functions.
    unsafe {
        let (relation, command) = ((*info).ri_RelationDesc, (*estate).es_output_cid);
        let insert = (*(*relation).rd_tableam).tuple_insert_speculative.unwrap_unchecked();
        let complete = (*(*relation).rd_tableam).tuple_complete_speculative.unwrap_unchecked();
        // Another round is needed only if a concurrent transaction has inserted the same key meanwhile.
        loop {
            pgrx::check_for_interrupts();
            let (mut ctid, mut has_lost) = (ItemPointerData::default(), false);
            if !pg_sys::ExecCheckIndexConstraints(
                info,
                row,
                estate,
                &raw mut ctid,
                #[cfg(feature = "pg18")]
                &mut ItemPointerData::default(),
                arbiters,
            ) {
                return Speculation::Conflict(ctid);
            }
            let xid = pg_sys::GetCurrentTransactionId();
            let token = pg_sys::SpeculativeInsertionLockAcquire(xid);
            pg_guard_ffi_boundary(|| insert(relation, row, command, 0, null_mut(), token));
            let to_recheck = pg_sys::ExecInsertIndexTuples(
                info,
                row,
                estate,
                false,
                true,
                &raw mut has_lost,
                arbiters,
                #[cfg(not(feature = "pg15"))]
                false,
            );
            pg_guard_ffi_boundary(|| complete(relation, row, token, !has_lost));
            pg_sys::SpeculativeInsertionLockRelease(xid);
            if !has_lost {
                return Speculation::Inserted(to_recheck);
            }
        }
    }
}
