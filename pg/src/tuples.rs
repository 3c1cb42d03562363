//! Heap tuples made of remote values, and their system columns.
#![allow(unsafe_code)]

use std::ops::RangeInclusive;

use pgrx::pg_sys;

/// The numbers of cmax, xmax, cmin and xmin, which only the header of a heap tuple has room for.
pub const HEADER_COLUMNS: RangeInclusive<i32> =
    pg_sys::MaxCommandIdAttributeNumber..=pg_sys::MinTransactionIdAttributeNumber;

/// The name and type of ctid or of one of the [`HEADER_COLUMNS`].
pub fn system_column(number: i32) -> (&'static str, pg_sys::Oid) {
    match number {
        pg_sys::MinTransactionIdAttributeNumber => ("xmin", pg_sys::XIDOID),
        pg_sys::MaxTransactionIdAttributeNumber => ("xmax", pg_sys::XIDOID),
        pg_sys::MinCommandIdAttributeNumber => ("cmin", pg_sys::CIDOID),
        pg_sys::MaxCommandIdAttributeNumber => ("cmax", pg_sys::CIDOID),
        _ => ("ctid", pg_sys::TIDOID),
    }
}

/// The system columns that came with a remote row. Numbers that did not come are 0.
#[derive(Clone, Copy, Default)]
pub struct SystemColumns {
    /// Where the row is in its partition.
    pub ctid: Option<pg_sys::ItemPointerData>,
    xmin: u32,
    xmax: u32,
    /// cmin and cmax are one field.
    command: u32,
}

impl SystemColumns {
    /// Takes the value of the system column with this number.
    ///
    /// # Safety
    /// `value` has the type that [`system_column`] gives.
    pub unsafe fn set(&mut self, number: i32, value: pg_sys::Datum) {
        let id = value.value() as u32;
        match number {
            pg_sys::MinTransactionIdAttributeNumber => self.xmin = id,
            pg_sys::MaxTransactionIdAttributeNumber => self.xmax = id,
            pg_sys::MinCommandIdAttributeNumber | pg_sys::MaxCommandIdAttributeNumber => {
                self.command = id
            }
            // SAFETY: a tid is passed by reference.
            _ => self.ctid = Some(unsafe { *value.cast_mut_ptr() }),
        }
    }
}

/// A tuple of these values in the current context.
///
/// # Safety
/// Both arrays have an entry for each attribute of `descriptor`.
pub unsafe fn form_tuple(
    descriptor: pg_sys::TupleDesc,
    values: *mut pg_sys::Datum,
    nulls: *mut bool,
    system: SystemColumns,
) -> pg_sys::HeapTuple {
    // SAFETY: the header belongs to the fresh tuple. Forming leaves the fields of a row value where xmin, xmax and cid
    // are looked for.
    unsafe {
        let tuple = pg_sys::heap_form_tuple(descriptor, values, nulls);
        let heap = &raw mut (*(*tuple).t_data).t_choice.t_heap;
        (*heap).t_xmin = system.xmin.into();
        (*heap).t_xmax = system.xmax.into();
        (*heap).t_field3.t_cid = system.command;
        mark_as_stored(tuple, system.ctid.unwrap_or((*tuple).t_self));
        tuple
    }
}

/// Gives a formed tuple the system columns of another one.
///
/// # Safety
/// `from` is a stored tuple or was made by [`form_tuple`], and `to` may be modified.
pub unsafe fn copy_system_columns(from: pg_sys::HeapTuple, to: pg_sys::HeapTuple) {
    // SAFETY: both tuples have a header.
    unsafe {
        (*(*to).t_data).t_choice = (*(*from).t_data).t_choice;
        mark_as_stored(to, (*from).t_self);
    }
}

/// SAFETY: `tuple` is valid and may be modified.
unsafe fn mark_as_stored(tuple: pg_sys::HeapTuple, ctid: pg_sys::ItemPointerData) {
    // SAFETY: the header belongs to the tuple.
    unsafe {
        // Recent minor releases mark a row value by these two bits, and keep its type's version in `t_ctid`.
        (*(*tuple).t_data).t_infomask &=
            !(pg_sys::HEAP_XMAX_COMMITTED | pg_sys::HEAP_XMAX_INVALID) as u16;
        ((*tuple).t_self, (*(*tuple).t_data).t_ctid) = (ctid, ctid);
    }
}

/// The version of a row that the running statement sees, given an older one that a snapshot still keeps. For a deleted
/// row that is `ctid` itself, and `None` for one that has moved to another partition.
#[allow(unsafe_code)]
pub fn newest_version(
    rel: pg_sys::Oid,
    ctid: pg_sys::ItemPointerData,
) -> Option<pg_sys::ItemPointerData> {
    /// The offset that stands for the successor of a moved row.
    const MOVED: u16 = 0xfffd;
    // SAFETY: `heap_fetch` checks the ctid, and leaves the buffer pinned if there is a tuple. Only this transaction
    // changes the successor of a row that it has locked.
    unsafe {
        let table = pgrx::PgRelation::with_lock(rel, pg_sys::AccessShareLock as i32);
        let mut tuple = pg_sys::HeapTupleData { t_self: ctid, ..Default::default() };
        loop {
            pgrx::check_for_interrupts();
            let (snapshot, mut buffer) = (pg_sys::GetActiveSnapshot(), 0);
            let is_visible =
                pg_sys::heap_fetch(table.as_ptr(), snapshot, &raw mut tuple, &raw mut buffer, true);
            let Some(mut next) = tuple.t_data.as_ref().map(|header| header.t_ctid) else {
                return Some(ctid);
            };
            pg_sys::ReleaseBuffer(buffer);
            if is_visible {
                return Some(tuple.t_self);
            } else if next.ip_posid == MOVED {
                return None;
            } else if pg_sys::ItemPointerEquals(&raw mut next, &raw mut tuple.t_self) {
                return Some(ctid);
            }
            tuple.t_self = next;
        }
    }
}
