//! Reading a transition table.
#![allow(unsafe_code)]

use pgrx::pg_sys;

/// The rows of a transition table, from the start.
pub struct Rows {
    store: *mut pg_sys::Tuplestorestate,
    slot: *mut pg_sys::TupleTableSlot,
}

impl Rows {
    /// None if there is no such table.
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
        // SAFETY: the caller's. A read pointer of our own leaves those of other
        // triggers where they are.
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

    /// The next one, valid until it is asked for another.
    ///
    /// # Safety
    /// The table exists still.
    #[allow(clippy::should_implement_trait)]
    pub unsafe fn next(&mut self) -> Option<*mut pg_sys::TupleTableSlot> {
        // SAFETY: valid since `of`.
        unsafe {
            pg_sys::tuplestore_gettupleslot(self.store, true, false, self.slot).then_some(self.slot)
        }
    }

    /// To be called when all is read.
    pub fn end(self) {
        // SAFETY: the slot is ours; pointer 0 is the one that was selected.
        unsafe {
            pg_sys::ExecDropSingleTupleTableSlot(self.slot);
            pg_sys::tuplestore_select_read_pointer(self.store, 0);
        }
    }
}
