//! What a foreign scan's plan carries in `fdw_private`.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::lists::{cells, int_list, ints, list_of, oids};
use pg::strings::{c_string_node, string_node};
use pgrx::pg_sys;

/// The contents of a scan's `fdw_private`, in the order of the list.
pub struct ScanPrivate {
    /// Remote SQL.
    pub sql: Vec<u8>,
    /// Attribute number, in the scan's tuple, of each result column; negative for a system column.
    pub columns: Vec<i32>,
    /// The most rows that are fetched at once; 0 for no limit.
    pub fetch_size: i32,
    /// System columns besides ctid and tableoid are wanted: rows must be stored
    /// as heap tuples.
    pub needs_heap_tuples: bool,
    /// The foreign tables that the rows come from. They were colocated at planning, which execution checks again.
    pub relations: Vec<pg_sys::Oid>,
    /// Whose privileges and user mapping are used; invalid for the current user.
    pub user: pg_sys::Oid,
}

impl ScanPrivate {
    /// Converts the fields to a list that PostgreSQL can copy.
    pub fn to_list(&self) -> *mut pg_sys::List {
        let numbers = [self.fetch_size, i32::from(self.needs_heap_tuples)];
        // SAFETY: each call extends null or the result of the previous call, in the planner's memory context.
        let oids = std::iter::once(&self.user)
            .chain(&self.relations)
            .fold(null_mut(), |list, oid| unsafe { pg_sys::lappend_oid(list, *oid) });
        let parts: [*mut std::ffi::c_void; 4] = [
            string_node(&self.sql).cast(),
            int_list(&self.columns).cast(),
            int_list(&numbers).cast(),
            oids.cast(),
        ];
        list_of(parts)
    }

    /// # Safety
    /// `list` was made by [`ScanPrivate::to_list`].
    pub unsafe fn from_list(list: *const pg_sys::List) -> ScanPrivate {
        // SAFETY: `to_list` has built `list` from a String, two integer lists and a list of OIDs.
        unsafe {
            let mut parts = cells::<pg_sys::Node>(list);
            let sql = parts.next().map(|n| c_string_node(n)).unwrap_or_default();
            let columns = parts.next().map(|n| ints(n.cast())).unwrap_or_default();
            let numbers = parts.next().map(|n| ints(n.cast())).unwrap_or_default();
            let mut oids = parts.next().map(|n| oids(n.cast())).unwrap_or_default().into_iter();
            ScanPrivate {
                sql,
                columns,
                fetch_size: numbers.first().copied().unwrap_or(0),
                needs_heap_tuples: numbers.get(1) == Some(&1),
                user: oids.next().unwrap_or(pg_sys::InvalidOid),
                relations: oids.collect(),
            }
        }
    }
}
