//! `List` of PostgreSQL.
#![allow(unsafe_code)]

use pgrx::pg_sys;

/// The pointers of a list, in order; nothing for NIL.
///
/// # Safety
/// `list` is NIL or a valid pointer list whose cells are `T`s, unchanged while
/// the iterator lives.
pub unsafe fn cells<T>(list: *const pg_sys::List) -> impl Iterator<Item = *mut T> {
    // SAFETY: a list that is not NIL is valid, and has `length` cells that hold pointers.
    let len = if list.is_null() { 0 } else { unsafe { (*list).length as usize } };
    (0..len).map(move |i| unsafe { (*(*list).elements.add(i)).ptr_value.cast::<T>() })
}

/// The integers of an integer list.
///
/// # Safety
/// `list` is NIL or a valid integer list.
pub unsafe fn ints(list: *const pg_sys::List) -> Vec<i32> {
    // SAFETY: a list that is not NIL is valid, and has `length` cells that hold integers.
    let len = if list.is_null() { 0 } else { unsafe { (*list).length as usize } };
    (0..len).map(|i| unsafe { (*(*list).elements.add(i)).int_value }).collect()
}

/// The OIDs of an OID list.
///
/// # Safety
/// `list` is NIL or a valid OID list.
pub unsafe fn oids(list: *const pg_sys::List) -> Vec<pg_sys::Oid> {
    // SAFETY: a list that is not NIL is valid, and has `length` cells that hold OIDs.
    let len = if list.is_null() { 0 } else { unsafe { (*list).length as usize } };
    (0..len).map(|i| unsafe { (*(*list).elements.add(i)).oid_value }).collect()
}

/// A fresh integer list in the current context.
pub fn int_list(values: &[i32]) -> *mut pg_sys::List {
    // SAFETY: guarded calls that only allocate.
    values.iter().fold(std::ptr::null_mut(), |list, v| unsafe { pg_sys::lappend_int(list, *v) })
}

/// A fresh list of nodes in the current context; NIL if there are none.
pub fn list_of<T>(items: impl IntoIterator<Item = *mut T>) -> *mut pg_sys::List {
    let items = items.into_iter();
    // SAFETY: guarded calls that only allocate.
    items.fold(std::ptr::null_mut(), |list, item| unsafe { pg_sys::lappend(list, item.cast()) })
}

/// The entry of a range table with this index, which begins with 1. PostgreSQL's nodes have such indexes both signed
/// and unsigned.
///
/// # Safety
/// `range_table` is valid, and has that many entries.
pub unsafe fn entry_at(
    range_table: *const pg_sys::List,
    index: impl Into<i64>,
) -> *mut pg_sys::RangeTblEntry {
    // SAFETY: the index lies within the list.
    unsafe { pg_sys::list_nth(range_table, index.into() as i32 - 1).cast() }
}
