//! A local or remote partition that is written via its parent, whose columns may have other numbers.
#![allow(unsafe_code)]

use std::ptr::null_mut;
use std::rc::Rc;

use fdw::{RemoteWriter, RowChange, Writing};
use pg::{Error, compat, tuples};
use pgrx::pg_sys::TM_Result::TM_Ok;
use pgrx::pg_sys::{
    self, AttrMap, ItemPointerData, LockTupleMode, Oid, Relation, TM_FailureData, TM_Result,
    TupleTableSlot,
};

use super::local::LocalWriter;

enum Writer {
    Local(LocalWriter),
    Remote(Box<RemoteWriter>),
}

/// A partition with its current row. Its methods take rows in the parent's layout.
pub struct Partition {
    rel: Oid,
    writer: Writer,
    returns_system_columns: bool,
    from_parent: *mut AttrMap,
    to_parent: *mut AttrMap,
    /// The row that was last locked or written, in the partition's layout.
    pub row: *mut TupleTableSlot,
}

impl Partition {
    /// # Safety
    /// `rel` is a locked partition of the open `parent`. The statement's query context is current.
    pub unsafe fn open(
        writing: Rc<Writing>,
        parent: Relation,
        rel: Oid,
    ) -> Result<Partition, Error> {
        let estate = writing.estate;
        // SAFETY: the executor keeps the relation and the slot until the statement ends.
        unsafe {
            let relation =
                (*pg_sys::ExecGetTriggerResultRel(estate, rel, null_mut())).ri_RelationDesc;
            let row = pg_sys::table_slot_create(relation, &raw mut (*estate).es_tupleTable);
            Ok(Partition {
                rel,
                returns_system_columns: writing.returns_system_columns,
                writer: match (*(*relation).rd_rel).relkind as u8 {
                    pg_sys::RELKIND_FOREIGN_TABLE => {
                        Writer::Remote(Box::new(RemoteWriter::new(writing, relation, row)?))
                    }
                    _ => Writer::Local(LocalWriter::new(&writing, relation, row)),
                },
                from_parent: compat::full_attribute_map((*parent).rd_att, (*relation).rd_att),
                to_parent: compat::full_attribute_map((*relation).rd_att, (*parent).rd_att),
                row,
            })
        }
    }

    /// Makes the row current that a scan has found at `ctid` with the value `whole`, and stores it in `old`.
    ///
    /// # Safety
    /// `whole` is a value of the parent's row type, and `old` has the parent's columns.
    pub unsafe fn begin_row(
        &mut self,
        ctid: ItemPointerData,
        whole: pg_sys::Datum,
        old: *mut TupleTableSlot,
    ) -> Result<(), Error> {
        // SAFETY: the slot gets its own copy of the values.
        unsafe {
            match &mut self.writer {
                // Unlike `whole`, the stored row refers to its TOAST values, which an update then leaves in place.
                Writer::Local(local) => {
                    local.begin_row(ctid)?;
                    self.copy_to_parent(old);
                }
                Writer::Remote(remote) => {
                    remote.begin_row(ctid);
                    pg_sys::ExecStoreHeapTupleDatum(whole, old);
                    pg_sys::ExecMaterializeSlot(old);
                    ((*old).tts_tid, (*old).tts_tableOid) = (ctid, self.rel);
                }
            }
        }
        Ok(())
    }

    /// Locks the current row as `table_tuple_lock()` does. A newer version replaces `old`.
    ///
    /// # Safety
    /// `old` has the parent's columns, and `failure` can be written.
    pub unsafe fn lock(
        &mut self,
        mode: LockTupleMode::Type,
        flags: u8,
        failure: *mut TM_FailureData,
        old: *mut TupleTableSlot,
    ) -> Result<TM_Result::Type, Error> {
        // SAFETY: a writer that has followed an update has put the new version into `self.row`.
        unsafe {
            let result = match &mut self.writer {
                Writer::Local(local) => local.lock(mode, flags, failure),
                Writer::Remote(remote) => remote.lock(mode, failure)?,
            };
            if result == TM_Ok && (*failure).traversed {
                self.copy_to_parent(old);
            }
            Ok(result)
        }
    }

    /// Inserts a row or changes the current one. `row` gets the system columns of the result.
    ///
    /// # Safety
    /// `row` holds the new row, the old one for a deletion, or is null for a move. Unless the change is an insertion,
    /// `failure` can be written.
    pub unsafe fn write(
        &mut self,
        change: RowChange,
        row: *mut TupleTableSlot,
        failure: *mut TM_FailureData,
    ) -> Result<TM_Result::Type, Error> {
        // SAFETY: the map is for these two layouts.
        unsafe {
            if change.has_new_row() {
                pg_sys::execute_attr_map_slot(self.from_parent, row, self.row);
            }
            let result = match &mut self.writer {
                Writer::Local(local) => local.write(change, failure),
                Writer::Remote(remote) => remote.write(change, failure)?,
            };
            if result == TM_Ok && !row.is_null() {
                self.copy_system_columns(row);
            }
            Ok(result)
        }
    }

    /// Inserts a row, unless it conflicts with one in the statement's arbiters. For DO UPDATE that row becomes current
    /// and is stored in `old`.
    ///
    /// # Safety
    /// `new` holds a row of the table. `old` has the same columns, or is `None` for DO NOTHING.
    pub unsafe fn try_insert(
        &mut self,
        new: *mut TupleTableSlot,
        old: Option<*mut TupleTableSlot>,
    ) -> Result<bool, Error> {
        // SAFETY: the map is for these two layouts, and after a conflict `self.row` has the row for DO UPDATE.
        unsafe {
            pg_sys::execute_attr_map_slot(self.from_parent, new, self.row);
            let is_inserted = match &mut self.writer {
                Writer::Local(local) => local.try_insert()?,
                Writer::Remote(remote) => remote.try_insert()?,
            };
            if is_inserted {
                self.copy_system_columns(new);
            } else if let Some(old) = old {
                self.copy_to_parent(old);
            }
            Ok(is_inserted)
        }
    }

    /// Waits until the partition's node has made all changes.
    pub fn flush(&mut self) -> Result<(), Error> {
        match &mut self.writer {
            Writer::Local(_) => Ok(()),
            Writer::Remote(remote) => remote.flush(),
        }
    }

    /// SAFETY: `self.row` is filled, and `row` has the parent's columns.
    unsafe fn copy_to_parent(&self, row: *mut TupleTableSlot) {
        // SAFETY: the map is for these two layouts.
        unsafe {
            pg_sys::execute_attr_map_slot(self.to_parent, self.row, row);
            pg_sys::ExecMaterializeSlot(row);
            self.copy_system_columns(row);
        }
    }

    /// SAFETY: `row` is filled, and so is `self.row` if the statement returns system columns.
    unsafe fn copy_system_columns(&self, row: *mut TupleTableSlot) {
        // SAFETY: only the header of the materialized tuple is changed, which belongs to its slot.
        unsafe {
            if self.returns_system_columns {
                let stored = pg_sys::ExecFetchSlotHeapTuple(self.row, false, null_mut());
                let own = pg_sys::ExecFetchSlotHeapTuple(row, true, null_mut());
                tuples::copy_system_columns(stored, own);
            }
            ((*row).tts_tid, (*row).tts_tableOid) = ((*self.row).tts_tid, self.rel);
        }
    }
}
