//! What PlanForeignModify leaves for execution.
#![allow(unsafe_code)]

use pg::lists::{cells, int_list, ints, list_of};
use pgrx::pg_sys;

/// The contents of a modification's `fdw_private`, in the order of the list.
pub struct ModifyPrivate {
    /// Columns that are assigned.
    pub targets: Vec<i32>,
    /// Columns to bring back; negative for a system column.
    pub returning: Vec<i32>,
    /// ON CONFLICT DO NOTHING.
    pub does_nothing_on_conflict: bool,
}

impl ModifyPrivate {
    /// Converts the fields to a list that PostgreSQL can copy.
    pub fn to_list(&self) -> *mut pg_sys::List {
        let flags = [i32::from(self.does_nothing_on_conflict)];
        let parts = [int_list(&self.targets), int_list(&self.returning), int_list(&flags)];
        list_of(parts)
    }

    /// # Safety
    /// `list` was made by [`ModifyPrivate::to_list`].
    pub unsafe fn from_list(list: *const pg_sys::List) -> ModifyPrivate {
        // SAFETY: `to_list` has built `list` from three integer lists.
        unsafe {
            let mut parts = cells::<pg_sys::List>(list).map(|l| ints(l));
            let targets = parts.next().unwrap_or_default();
            let returning = parts.next().unwrap_or_default();
            let flags = parts.next().unwrap_or_default();
            ModifyPrivate { targets, returning, does_nothing_on_conflict: flags == [1] }
        }
    }
}
