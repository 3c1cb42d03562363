//! Arrays whose elements are the values of a column, a row each.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::NodeId;
use pgrx::pg_sys;

use super::private::Cut;
use crate::router::partition_key::hash_of_values;

/// The datum of a NULL.
const NOTHING: pg_sys::Datum = pg_sys::Datum::null();

/// How many elements an array has.
///
/// # Safety
/// `array` is a valid array.
pub unsafe fn length(array: pg_sys::Datum) -> usize {
    // SAFETY: `array` is a valid array; the dimensions follow the header.
    unsafe {
        let array: *mut pg_sys::ArrayType = pg_sys::pg_detoast_datum(array.cast_mut_ptr()).cast();
        let dimensions = array.add(1).cast::<i32>();
        pg_sys::ArrayGetNItems((*array).ndim, dimensions) as usize
    }
}

/// The length, by-value flag and alignment of an element type.
unsafe fn layout(element: pg_sys::Oid) -> (i32, bool, std::ffi::c_char) {
    let (mut length, mut is_by_value, mut align) = (0, false, 0);
    // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors.
    unsafe { pg_sys::get_typlenbyvalalign(element, &mut length, &mut is_by_value, &mut align) };
    (i32::from(length), is_by_value, align)
}

/// The elements of an array, which point into it.
///
/// # Safety
/// `array` is a valid array. Copies are made in the current memory context.
pub unsafe fn elements(array: pg_sys::Datum) -> Vec<Option<pg_sys::Datum>> {
    // SAFETY: `array` is a valid array. Copies are made in the current memory context.
    unsafe {
        let array: *mut pg_sys::ArrayType = pg_sys::pg_detoast_datum(array.cast_mut_ptr()).cast();
        let (length, is_by_value, align) = layout((*array).elemtype);
        let (mut values, mut nulls, mut count) = (null_mut(), null_mut(), 0);
        pg_sys::deconstruct_array(
            array,
            (*array).elemtype,
            length,
            is_by_value,
            align,
            &mut values,
            &mut nulls,
            &mut count,
        );
        let element = |at: usize| (!*nulls.add(at)).then(|| *values.add(at));
        (0..count as usize).map(element).collect()
    }
}

/// An array of some elements of another one.
///
/// # Safety
/// `array` is a valid array.
pub unsafe fn part_of(array: pg_sys::Datum, is_wanted: impl Fn(usize) -> bool) -> pg_sys::Datum {
    // SAFETY: `array` is a valid array.
    unsafe {
        let element =
            (*pg_sys::pg_detoast_datum(array.cast_mut_ptr()).cast::<pg_sys::ArrayType>()).elemtype;
        let all = elements(array).into_iter().enumerate();
        let wanted: Vec<_> = all.filter(|(at, _)| is_wanted(*at)).map(|(_, value)| value).collect();
        if wanted.is_empty() {
            return pg_sys::Datum::from(pg_sys::construct_empty_array(element));
        }
        let mut values: Vec<_> = wanted.iter().map(|value| value.unwrap_or(NOTHING)).collect();
        let mut nulls: Vec<_> = wanted.iter().map(Option::is_none).collect();
        let (length, is_by_value, align) = layout(element);
        let (mut count, mut first) = (wanted.len() as i32, 1);
        pg_sys::Datum::from(pg_sys::construct_md_array(
            values.as_mut_ptr(),
            nulls.as_mut_ptr(),
            1,
            &raw mut count,
            &raw mut first,
            element,
            length,
            is_by_value,
            align,
        ))
    }
}

/// Finds the nodes of rows by what their distribution columns hold.
pub struct Owners<'a> {
    functions: Vec<pg_sys::FmgrInfo>,
    collations: Vec<pg_sys::Oid>,
    placement: &'a [NodeId],
}

impl Owners<'_> {
    /// Takes the hash function and collation of each column.
    pub fn of(
        parts: impl Iterator<Item = (pg_sys::Oid, pg_sys::Oid)>,
        placement: &[NodeId],
    ) -> Owners<'_> {
        let (mut functions, mut collations) = (Vec::new(), Vec::new());
        for (function, collation) in parts {
            // SAFETY: zeroed memory that is filled in.
            functions.push(unsafe {
                let mut call = std::mem::zeroed();
                pg_sys::fmgr_info(function, &raw mut call);
                call
            });
            collations.push(collation);
        }
        Owners { functions, collations, placement }
    }

    /// # Safety
    /// `values` has a valid value for each column, or `None` for NULL.
    pub unsafe fn owner(&mut self, values: &[Option<pg_sys::Datum>]) -> NodeId {
        // SAFETY: `values` has a valid value for each column, or `None` for NULL.
        let hash = unsafe { self.hash(values) };
        self.placement[(hash % self.placement.len() as u64) as usize]
    }

    /// The hash whose remainder decides the partition.
    ///
    /// # Safety
    /// `values` has a valid value for each column, or `None` for NULL.
    pub unsafe fn hash(&mut self, values: &[Option<pg_sys::Datum>]) -> u64 {
        const MOST: usize = pg_sys::PARTITION_MAX_KEYS as usize;
        let (mut datums, mut nulls, count) = ([NOTHING; MOST], [false; MOST], values.len());
        for (at, value) in values.iter().enumerate() {
            (datums[at], nulls[at]) = (value.unwrap_or(NOTHING), value.is_none());
        }
        let (functions, collations) = (self.functions.as_mut_ptr(), self.collations.as_mut_ptr());
        // SAFETY: each of the four arrays has an entry for each column.
        unsafe { hash_of_values(&mut datums[..count], &mut nulls[..count], functions, collations) }
    }
}

/// The node of each row of a source.
///
/// # Safety
/// `columns` are the arrays of all sources, and whether they are NULL.
pub unsafe fn owners_of(
    cut: &Cut,
    columns: &[(pg_sys::Datum, bool)],
    placement: &[NodeId],
) -> Vec<NodeId> {
    let array = |column: usize| {
        // The array is NULL if the source has no rows.
        let (array, is_null) = columns[column];
        // SAFETY: `columns` are the arrays of all sources, and whether they are NULL.
        if is_null { Vec::new() } else { unsafe { elements(array) } }
    };
    let arrays: Vec<_> = cut.key.iter().map(|part| array(part.column)).collect();
    let parts = cut.key.iter().map(|part| (part.function, part.collation));
    let mut owners = Owners::of(parts, placement);
    let rows = arrays.first().map_or(0, Vec::len);
    // SAFETY: an entry for each column of the key.
    let owner = |row: usize| unsafe {
        owners.owner(&arrays.iter().map(|array| array[row]).collect::<Vec<_>>())
    };
    (0..rows).map(owner).collect()
}
