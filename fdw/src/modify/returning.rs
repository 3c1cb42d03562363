//! Rows that come back from a modification.
#![allow(unsafe_code)]

use pg::Error;
use pg::attributes::Attribute;
use pg::memory::ContextGuard;
use pg::tuples::form_tuple;
use pgrx::pg_sys;

use crate::placement::Placement;
use crate::transport::RowBuffer;
use crate::types::RowReader;

/// Puts the row that a remote RETURNING brought into a slot.
pub struct Returning {
    rows: RowReader,
    descriptor: pg_sys::TupleDesc,
    values: Vec<pg_sys::Datum>,
    nulls: Vec<bool>,
}

impl Returning {
    /// Creates a reader for the rows of another node.
    ///
    /// # Safety
    /// `descriptor` and `context` outlive the value.
    pub unsafe fn new(
        attributes: &[Attribute],
        columns: &[i32],
        descriptor: pg_sys::TupleDesc,
        context: pg_sys::MemoryContext,
    ) -> Returning {
        let from = Placement::Node(cluster::NodeId(0));
        // SAFETY: `descriptor` and `context` outlive the value.
        unsafe { Returning::from(from, attributes, columns, descriptor, context) }
    }

    /// Creates a reader for the rows of a node or a foreign server.
    ///
    /// # Safety
    /// `descriptor` and `context` outlive the value.
    pub unsafe fn from(
        from: Placement,
        attributes: &[Attribute],
        columns: &[i32],
        descriptor: pg_sys::TupleDesc,
        context: pg_sys::MemoryContext,
    ) -> Returning {
        // SAFETY: `descriptor` is a valid tuple descriptor.
        let natts = unsafe { (*descriptor).natts } as usize;
        Returning {
            // SAFETY: `descriptor` and `context` outlive the value.
            rows: unsafe { RowReader::new(from, attributes, columns, natts, context) },
            descriptor,
            values: vec![pg_sys::Datum::from(0usize); natts],
            nulls: vec![true; natts],
        }
    }

    /// Result format codes.
    pub fn formats(&self) -> Vec<i16> {
        self.rows.formats()
    }

    /// Stores the first of `rows`; false if there is none. Columns that were
    /// not asked for become NULL. The tuple lives until the next call.
    ///
    /// # Safety
    /// `slot` has the relation's descriptor.
    pub unsafe fn store(
        &mut self,
        rows: &RowBuffer,
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        // SAFETY: `slot` has the relation's descriptor.
        unsafe { self.store_next(rows, &mut 0, slot) }
    }

    /// Stores and materializes each of `rows` in its own slot, and returns their number.
    ///
    /// # Safety
    /// There are at least as many slots, which have the relation's descriptor.
    pub unsafe fn store_all(
        &mut self,
        rows: &RowBuffer,
        slots: *mut *mut pg_sys::TupleTableSlot,
    ) -> Result<usize, Error> {
        let (mut position, mut count) = (0, 0);
        // SAFETY: there is a slot with the relation's descriptor for each row.
        unsafe {
            while self.store_next(rows, &mut position, *slots.add(count))? {
                pg_sys::ExecMaterializeSlot(*slots.add(count));
                count += 1;
                if count == rows.len() {
                    break;
                }
            }
        }
        Ok(count)
    }

    /// SAFETY: `slot` has the relation's descriptor.
    unsafe fn store_next(
        &mut self,
        rows: &RowBuffer,
        position: &mut usize,
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        let Some(body) = rows.next_row(position) else { return Ok(false) };
        // SAFETY: arrays of natts entries; the formed tuple is in the rows'
        // context and the slot does not free it.
        unsafe {
            let system = self.rows.read(body, self.values.as_mut_ptr(), self.nulls.as_mut_ptr())?;
            let _context = ContextGuard::enter(self.rows.context());
            let (values, nulls) = (self.values.as_mut_ptr(), self.nulls.as_mut_ptr());
            let tuple = form_tuple(self.descriptor, values, nulls, system);
            pg_sys::ExecForceStoreHeapTuple(tuple, slot, false);
            if let Some(ctid) = system.ctid {
                (*slot).tts_tid = ctid;
            }
        }
        Ok(true)
    }
}
