//! Descriptors of tuples.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, FormData_pg_attribute, TupleDesc};

use super::raw;

/// The first of a descriptor's attributes.
///
/// # Safety
/// `descriptor` is valid.
unsafe fn first_attribute(descriptor: TupleDesc) -> *mut FormData_pg_attribute {
    // SAFETY: per the contract. In 18 a short form of each comes before them.
    unsafe {
        #[cfg(feature = "pg18")]
        {
            let short = &raw mut (*descriptor).compact_attrs;
            short.cast::<pg_sys::CompactAttribute>().add((*descriptor).natts as usize).cast()
        }
        #[cfg(not(feature = "pg18"))]
        {
            (&raw mut (*descriptor).attrs).cast()
        }
    }
}

/// A descriptor's attributes, dropped ones included.
///
/// # Safety
/// `descriptor` is valid as long as the result is used.
pub unsafe fn attributes<'a>(descriptor: TupleDesc) -> &'a [FormData_pg_attribute] {
    // SAFETY: per the contract.
    unsafe { std::slice::from_raw_parts(first_attribute(descriptor), (*descriptor).natts as usize) }
}

/// One of them, from 0 on, to be changed.
///
/// # Safety
/// `descriptor` is valid and has it.
pub unsafe fn attribute(descriptor: TupleDesc, at: usize) -> *mut FormData_pg_attribute {
    // SAFETY: per the contract.
    unsafe { first_attribute(descriptor).add(at) }
}

/// A row by itself. Unguarded: its errors pass over the caller's frame.
///
/// # Safety
/// A value for each attribute of a valid descriptor; the caller is a plain-old frame.
pub unsafe fn form_minimal_tuple(
    descriptor: TupleDesc,
    values: *mut pg_sys::Datum,
    nulls: *mut bool,
) -> pg_sys::MinimalTuple {
    // SAFETY: per the contract.
    unsafe {
        raw::heap_form_minimal_tuple(
            descriptor,
            values,
            nulls,
            #[cfg(feature = "pg18")]
            0,
        )
    }
}

/// How rows of one descriptor become rows of another, by the names of columns; null if they are
/// the same.
///
/// # Safety
/// Both are valid.
pub unsafe fn attribute_map(from: TupleDesc, to: TupleDesc) -> *mut pg_sys::AttrMap {
    // SAFETY: per the contract; guarded.
    unsafe {
        pg_sys::build_attrmap_by_name_if_req(
            from,
            to,
            #[cfg(not(feature = "pg15"))]
            false,
        )
    }
}
