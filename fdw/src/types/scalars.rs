//! Taking a value apart into the scalar values that it contains.

use std::ptr::null_mut;

use pgrx::PgTupleDesc;
use pgrx::pg_sys::{self, Datum, Oid};

use super::format::base_type;
use super::stored::layout_of;

/// The value itself or, at any depth, its elements and fields that are not null, each with its base type.
/// A range counts as scalar. Copies are made in the current memory context.
///
/// # Safety
/// `value` is of the type, and not null.
#[allow(unsafe_code)]
pub unsafe fn scalars_of(type_oid: Oid, value: Datum) -> Vec<(Oid, Datum)> {
    let (base, _) = base_type(type_oid, -1);
    // SAFETY: the catalogue says whether the value is an array or a row, and the types of its parts.
    unsafe {
        let parts = match pg_sys::get_element_type(base) {
            pg_sys::InvalidOid if pg_sys::type_is_rowtype(base) => fields(base, value),
            pg_sys::InvalidOid => return vec![(base, value)],
            element => elements(element, value),
        };
        parts.into_iter().flat_map(|(kind, part)| scalars_of(kind, part)).collect()
    }
}

/// # Safety
/// `row` is a value of the composite type.
#[allow(unsafe_code)]
unsafe fn fields(composite: Oid, row: Datum) -> Vec<(Oid, Datum)> {
    // SAFETY: a row is a varlena.
    let row = unsafe { pg_sys::pg_detoast_datum(row.cast_mut_ptr()) };
    let descriptor = PgTupleDesc::for_composite_type_by_oid(composite);
    let fields = descriptor.iter().flat_map(PgTupleDesc::iter).filter(|it| !it.is_dropped());
    let read = |field: pg_sys::FormData_pg_attribute| {
        let mut is_null = false;
        // SAFETY: the row is detoasted, and its type has this attribute.
        let value =
            unsafe { pg_sys::GetAttributeByNum(row.cast(), field.attnum, &raw mut is_null) };
        (!is_null).then_some((field.atttypid, value))
    };
    fields.filter_map(read).collect()
}

/// # Safety
/// `array` is an array of `element`.
#[allow(unsafe_code)]
unsafe fn elements(element: Oid, array: Datum) -> Vec<(Oid, Datum)> {
    let layout = layout_of(element);
    let (mut values, mut nulls, mut count) = (null_mut(), null_mut(), 0);
    // SAFETY: `deconstruct_array` gives `count` values and as many flags.
    unsafe {
        pg_sys::deconstruct_array(
            pg_sys::pg_detoast_datum(array.cast_mut_ptr()).cast(),
            element,
            layout.typlen.into(),
            layout.typbyval,
            layout.typalign,
            &raw mut values,
            &raw mut nulls,
            &raw mut count,
        );
        let present = (0..count as usize).filter(|at| !*nulls.add(*at));
        present.map(|at| (element, *values.add(at))).collect()
    }
}
