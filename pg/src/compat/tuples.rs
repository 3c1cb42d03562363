//! Descriptors of tuples.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, FormData_pg_attribute, TupleDesc};

use super::raw;

/// The first of a descriptor's attributes.
///
/// # Safety
/// `descriptor` is valid.
unsafe fn first_attribute(descriptor: TupleDesc) -> *mut FormData_pg_attribute {
    // SAFETY: `descriptor` is valid. In PostgreSQL 18 the compact attributes come first.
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
    // SAFETY: a valid descriptor has `natts` attributes, and outlives the slice.
    unsafe { std::slice::from_raw_parts(first_attribute(descriptor), (*descriptor).natts as usize) }
}

/// A mutable pointer to the attribute at index `at`, counted from 0.
///
/// # Safety
/// `descriptor` is valid and has more than `at` attributes.
pub unsafe fn attribute(descriptor: TupleDesc, at: usize) -> *mut FormData_pg_attribute {
    // SAFETY: `descriptor` is valid and has more than `at` attributes.
    unsafe { first_attribute(descriptor).add(at) }
}

/// Forms a minimal tuple. Unguarded: its errors pass over the caller's frame.
///
/// # Safety
/// A value for each attribute of a valid descriptor; the caller is a frame without destructors.
pub unsafe fn form_minimal_tuple(
    descriptor: TupleDesc,
    values: *mut pg_sys::Datum,
    nulls: *mut bool,
) -> pg_sys::MinimalTuple {
    // SAFETY: both arrays have an entry for each attribute, and this frame has no destructors.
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

/// The map between the columns of two descriptors, by name; null if the layouts agree.
///
/// # Safety
/// Both are valid.
pub unsafe fn attribute_map(from: TupleDesc, to: TupleDesc) -> *mut pg_sys::AttrMap {
    // SAFETY: both descriptors are valid.
    unsafe {
        pg_sys::build_attrmap_by_name_if_req(
            from,
            to,
            #[cfg(not(feature = "pg15"))]
            false,
        )
    }
}

/// Like [`attribute_map`], but never null.
///
/// # Safety
/// Both are valid.
pub unsafe fn full_attribute_map(from: TupleDesc, to: TupleDesc) -> *mut pg_sys::AttrMap {
    // SAFETY: the descriptors are only read.
    unsafe {
        pg_sys::build_attrmap_by_name(
            from,
            to,
            #[cfg(not(feature = "pg15"))]
            false,
        )
    }
}
