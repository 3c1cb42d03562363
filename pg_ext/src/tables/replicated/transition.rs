//! Reading a transition table.
#![allow(unsafe_code)]

use pgrx::pg_sys;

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
