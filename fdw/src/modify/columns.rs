//! The columns that a remote modification has to return.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::attributes::Attribute;
use pgrx::pg_sys;

use crate::placement::Placement;

/// The columns that expressions look at, as `RETURNING` must bring them; system
/// columns are negative. `whole` asks for all.
///
/// # Safety
/// `expressions` are valid expression lists; `varnos` the range table indexes
/// that may stand for the relation in them.
pub unsafe fn referenced_columns(
    placement: Placement,
    expressions: &[*mut pg_sys::List],
    varnos: &[u32],
    attributes: &[Attribute],
    whole: bool,
) -> Vec<i32> {
    let mut used: *mut pg_sys::Bitmapset = null_mut();
    for list in expressions {
        for varno in varnos {
            // SAFETY: `list` is a valid expression list.
            unsafe { pg_sys::pull_varattnos((*list).cast(), *varno, &raw mut used) };
        }
    }
    // SAFETY: `used` is null or a set of attribute numbers plus 7 that `pull_varattnos` has built.
    let is_used = |number: i32| unsafe {
        pg_sys::bms_is_member(number - pg_sys::FirstLowInvalidHeapAttributeNumber, used)
    };
    let whole = whole || is_used(0);
    let mut columns: Vec<i32> =
        attributes.iter().map(|a| i32::from(a.number)).filter(|n| whole || is_used(*n)).collect();
    columns.extend(placement.system_columns().filter(|n| is_used(*n)));
    columns
}
