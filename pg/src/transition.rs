//! Reading a transition table.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::pg_sys;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;

use crate::compat::raw;

/// The rows of a transition table, from the start.
pub struct Rows {
    store: *mut pg_sys::Tuplestorestate,
    slot: *mut pg_sys::TupleTableSlot,
}

impl Rows {
    /// Begins to read a transition table; `None` if `store` is null.
    ///
    /// # Safety
    /// `store` is null or valid; so is the descriptor.
    pub unsafe fn of(
        descriptor: pg_sys::TupleDesc,
        store: *mut pg_sys::Tuplestorestate,
    ) -> Option<Rows> {
        if store.is_null() {
            return None;
        }
        // SAFETY: `store` and `descriptor` are valid. A read pointer of our own leaves those of other triggers where
        // they are.
        unsafe {
            let slot =
                pg_sys::MakeSingleTupleTableSlot(descriptor, &raw const pg_sys::TTSOpsMinimalTuple);
            let pointer =
                pg_sys::tuplestore_alloc_read_pointer(store, pg_sys::EXEC_FLAG_REWIND as i32);
            pg_sys::tuplestore_select_read_pointer(store, pointer);
            pg_sys::tuplestore_rescan(store);
            Some(Rows { store, slot })
        }
    }

    /// Returns the next row, which is valid until the next call.
    ///
    /// # Safety
    /// The table exists still.
    #[allow(clippy::should_implement_trait)]
    pub unsafe fn next(&mut self) -> Option<*mut pg_sys::TupleTableSlot> {
        // SAFETY: the store still exists, and the slot was made for its rows.
        unsafe {
            pg_sys::tuplestore_gettupleslot(self.store, true, false, self.slot).then_some(self.slot)
        }
    }

    /// Releases the slot, and selects the store's original read pointer.
    pub fn end(self) {
        // SAFETY: the slot is ours; pointer 0 is the one that was selected.
        unsafe {
            pg_sys::ExecDropSingleTupleTableSlot(self.slot);
            pg_sys::tuplestore_select_read_pointer(self.store, 0);
        }
    }
}

/// Whether a table has stored generated columns.
///
/// # Safety
/// `table` is open.
pub unsafe fn has_stored_generated(table: pg_sys::Relation) -> bool {
    // SAFETY: an open table has a descriptor, whose constraints are null or valid.
    unsafe { (*(*table).rd_att).constr.as_ref().is_some_and(|it| it.has_generated_stored) }
}

/// Computes the stored generated columns of an inserted row, if it has any.
///
/// PostgreSQL captures the row as it was before tuple routing. That lacks these values if the partition has another
/// layout than its parent, as it does if only one of them has a dropped column.
///
/// # Safety
/// `row` has the layout of `table`, a result relation of `estate`.
pub unsafe fn compute_generated(
    estate: *mut pg_sys::EState,
    table: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: a result relation is open, and the call is guarded against errors.
    unsafe {
        if has_stored_generated((*table).ri_RelationDesc) {
            (*row).tts_tableOid = (*(*table).ri_RelationDesc).rd_id;
            pg_guard_ffi_boundary(|| {
                raw::ExecComputeStoredGenerated(table, estate, row, pg_sys::CmdType::CMD_INSERT)
            });
        }
    }
}

/// Copies the transition table of an INSERT, with [`compute_generated`] for the rows that have no generated value.
/// The caller ends the copy.
///
/// # Safety
/// `table` is open, and `inserted` is its transition table.
pub unsafe fn with_generated(
    table: pg_sys::Relation,
    inserted: *mut pg_sys::Tuplestorestate,
) -> *mut pg_sys::Tuplestorestate {
    // SAFETY: each row has an entry for every attribute of the descriptor. An abort releases what is begun here.
    unsafe {
        let Some(mut rows) = Rows::of((*table).rd_att, inserted) else { return null_mut() };
        let columns = pgrx::PgTupleDesc::from_pg_unchecked((*table).rd_att);
        let generated = columns.iter().enumerate().filter(|(_, it)| it.attgenerated != 0);
        let generated: Vec<_> = generated.map(|(at, _)| at).collect();
        let estate = pg_sys::CreateExecutorState();
        let context = pg_sys::MakePerTupleExprContext(estate);
        let mut result = pg_sys::ResultRelInfo::default();
        pg_sys::InitResultRelInfo(&raw mut result, table, 0, null_mut(), 0);
        let copy = pg_sys::tuplestore_begin_heap(false, false, pg_sys::work_mem);
        while let Some(row) = rows.next() {
            pgrx::check_for_interrupts();
            pg_sys::slot_getsomeattrs_int(row, columns.len() as i32);
            if generated.iter().all(|at| *(*row).tts_isnull.add(*at)) {
                compute_generated(estate, &raw mut result, row);
            }
            pg_sys::tuplestore_puttupleslot(copy, row);
            pg_sys::MemoryContextReset((*context).ecxt_per_tuple_memory);
        }
        rows.end();
        pg_sys::FreeExecutorState(estate);
        copy
    }
}
