//! Reading the text of a value that another node has stored, without the checks of its domains.
//!
//! The input functions of arrays, composites and ranges check every domain within them. That would refuse values that
//! are older than a NOT VALID constraint, and run the code of a domain's owner with the privileges of each reader. So
//! such values are taken apart here, and their parts are read as base types.

use std::ffi::{CStr, CString};
use std::ptr::null_mut;

use pg::lists::list_of;
use pg::{Error, Report, syscache};
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::{PgSqlErrorCode, PgTupleDesc};

use super::contents::has_domain;
use super::format::base_type;

/// The value that an output function has printed as `text`, in the current memory context.
pub(super) fn read(type_oid: Oid, typmod: i32, text: &[u8]) -> Result<Datum, Error> {
    let (base, typmod) = base_type(type_oid, typmod);
    if !has_domain(base) {
        return by_input_function(base, typmod, text);
    }
    match syscache::type_kind(base) {
        pg_sys::TYPTYPE_COMPOSITE => composite(base, text),
        pg_sys::TYPTYPE_RANGE => range(base, text),
        pg_sys::TYPTYPE_MULTIRANGE => multirange(base, text),
        _ => array(base, typmod, text),
    }
}

#[allow(unsafe_code)]
fn by_input_function(base: Oid, typmod: i32, text: &[u8]) -> Result<Datum, Error> {
    let text = CString::new(text).map_err(|_| mismatch())?;
    let (mut input, mut parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: input functions copy from the C string.
    unsafe {
        pg_sys::getTypeInputInfo(base, &raw mut input, &raw mut parameter);
        Ok(pg_sys::OidInputFunctionCall(input, text.as_ptr().cast_mut(), parameter, typmod))
    }
}

#[allow(unsafe_code)]
fn composite(base: Oid, text: &[u8]) -> Result<Datum, Error> {
    let descriptor = PgTupleDesc::for_composite_type_by_oid(base).ok_or_else(mismatch)?;
    let mut texts = items(text).into_iter();
    let (mut values, mut nulls) = (Vec::new(), Vec::new());
    for field in descriptor.iter() {
        let text = if field.is_dropped() { &[] } else { texts.next().ok_or_else(mismatch)? };
        let value = read_item(field.atttypid, field.atttypmod, text)?;
        values.push(value.unwrap_or(Datum::null()));
        nulls.push(value.is_none());
    }
    if texts.next().is_some() {
        return Err(mismatch());
    }
    // SAFETY: both vectors have an entry for each attribute of the descriptor, of its type.
    unsafe {
        let tuple =
            pg_sys::heap_form_tuple(descriptor.as_ptr(), values.as_mut_ptr(), nulls.as_mut_ptr());
        Ok(pg_sys::heap_copy_tuple_as_datum(tuple, descriptor.as_ptr()))
    }
}

#[allow(unsafe_code)]
fn range(base: Oid, text: &[u8]) -> Result<Datum, Error> {
    if text == b"empty" {
        return by_input_function(base, -1, text);
    }
    let [lower, upper] = items(text)[..] else { return Err(mismatch()) };
    let subtype = syscache::range_subtype(base);
    let brackets = by_input_function(pg_sys::TEXTOID, -1, &[text[0], text[text.len() - 1]])?;
    let arguments = [
        (subtype, read_item(subtype, -1, lower)?),
        (subtype, read_item(subtype, -1, upper)?),
        (pg_sys::TEXTOID, Some(brackets)),
    ];
    // SAFETY: this constructor takes two values of the result's subtype and the brackets.
    Ok(unsafe { construct(pg_sys::F_INT4RANGE_INT4_INT4_TEXT, base, &arguments) })
}

#[allow(unsafe_code)]
fn multirange(base: Oid, text: &[u8]) -> Result<Datum, Error> {
    let kind = syscache::multirange_range(base);
    let bounds = items(text);
    let ranges = bounds.as_chunks::<2>().0.iter().map(|pair| range(kind, &pair.join(&b',')));
    let mut ranges = ranges.collect::<Result<Vec<_>, _>>()?;
    let (count, align) = (ranges.len() as i32, layout_of(kind).typalign);
    // SAFETY: ranges are varlenas, and this constructor takes an array of those of its result.
    unsafe {
        let all = pg_sys::construct_array(ranges.as_mut_ptr(), count, kind, -1, false, align);
        let arguments = [(pg_sys::get_array_type(kind), Some(all.into()))];
        Ok(construct(pg_sys::F_INT4MULTIRANGE__INT4RANGE, base, &arguments))
    }
}

/// Calls a constructor of `int4range` or `int4multirange` for another such type. All of them share their C
/// functions, which go by the result type of the call.
///
/// # Safety
/// The arguments, each with its type, are those that the function takes for `result`.
#[allow(unsafe_code)]
unsafe fn construct(function: u32, result: Oid, arguments: &[(Oid, Option<Datum>)]) -> Datum {
    let (none, form) = (pg_sys::InvalidOid, pg_sys::CoercionForm::COERCE_EXPLICIT_CALL);
    // SAFETY: guarded calls on nodes made here; `evaluate_expr` returns a constant.
    unsafe {
        let constants = list_of(arguments.iter().map(|(kind, value)| {
            let pg_sys::ArrayMetaState { typlen, typbyval, .. } = layout_of(*kind);
            let datum = value.unwrap_or(Datum::null());
            pg_sys::makeConst(*kind, -1, none, typlen.into(), datum, value.is_none(), typbyval)
        }));
        let call = pg_sys::makeFuncExpr(function.into(), result, constants, none, none, form);
        (*pg_sys::evaluate_expr(call.cast(), result, -1, none).cast::<pg_sys::Const>()).constvalue
    }
}

#[allow(unsafe_code)]
fn array(base: Oid, typmod: i32, text: &[u8]) -> Result<Datum, Error> {
    let text = CString::new(text).map_err(|_| mismatch())?;
    // SAFETY: `array_in` takes an ArrayMetaState for the element type from `fn_extra`, so it gives a flat array of C
    // strings, whose header is followed by the dimensions and then by the lower bounds.
    unsafe {
        let element = layout_of(pg_sys::get_element_type(base));
        let strings = pg_sys::CSTRINGOID;
        let mut state = pg_sys::ArrayMetaState { typdelim: element.typdelim, ..layout_of(strings) };
        pg_sys::fmgr_info(state.typiofunc, &raw mut state.proc_);
        let mut input = pg_sys::FmgrInfo::default();
        pg_sys::fmgr_info(pg_sys::F_ARRAY_IN.into(), &raw mut input);
        input.fn_extra = (&raw mut state).cast();
        let texts: *mut pg_sys::ArrayType =
            pg_sys::InputFunctionCall(&raw mut input, text.as_ptr().cast_mut(), strings, -1)
                .cast_mut_ptr();
        let (mut values, mut nulls, mut count) = (null_mut(), null_mut(), 0);
        let (length, align) = (state.typlen.into(), state.typalign);
        pg_sys::deconstruct_array(
            texts,
            strings,
            length,
            false,
            align,
            &raw mut values,
            &raw mut nulls,
            &raw mut count,
        );
        for at in (0..count as usize).filter(|at| !*nulls.add(*at)) {
            let text = CStr::from_ptr((*values.add(at)).cast_mut_ptr());
            *values.add(at) = read(element.element_type, typmod, text.to_bytes())?;
        }
        let (rank, dimensions) = ((*texts).ndim, texts.add(1).cast::<i32>());
        Ok(Datum::from(pg_sys::construct_md_array(
            values,
            nulls,
            rank,
            dimensions,
            dimensions.add(rank as usize),
            element.element_type,
            element.typlen.into(),
            element.typbyval,
            element.typalign,
        )))
    }
}

/// How values of a type are stored, and separated in the text of an array.
#[allow(unsafe_code)]
pub(super) fn layout_of(element_type: Oid) -> pg_sys::ArrayMetaState {
    let mut layout = pg_sys::ArrayMetaState { element_type, ..Default::default() };
    // SAFETY: a guarded catalogue lookup that writes to these fields.
    unsafe {
        pg_sys::get_type_io_data(
            element_type,
            pg_sys::IOFuncSelector::IOFunc_input,
            &raw mut layout.typlen,
            &raw mut layout.typbyval,
            &raw mut layout.typalign,
            &raw mut layout.typdelim,
            &raw mut layout.typioparam,
            &raw mut layout.typiofunc,
        );
    }
    layout
}

/// What stands between the outer brackets, split at the commas outside of quotes.
fn items(text: &[u8]) -> Vec<&[u8]> {
    let [_, inner @ .., _] = text else { return Vec::new() };
    let mut is_quoted = false;
    let separates = |byte: &u8| {
        is_quoted ^= *byte == b'"';
        *byte == b',' && !is_quoted
    };
    inner.split(separates).collect()
}

/// A field or a bound; `None` if it is left out. Within quotes, quotes and backslashes are doubled.
fn read_item(type_oid: Oid, typmod: i32, item: &[u8]) -> Result<Option<Datum>, Error> {
    let text = match item {
        [] => return Ok(None),
        [b'"', quoted @ .., b'"'] => {
            let mut bytes = quoted.iter().copied();
            let unescaped = || match bytes.next()? {
                b'"' | b'\\' => bytes.next(),
                byte => Some(byte),
            };
            std::iter::from_fn(unescaped).collect()
        }
        plain => plain.to_vec(),
    };
    read(type_oid, typmod, &text).map(Some)
}

fn mismatch() -> Error {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "a value from another node does not fit its type",
    )
    .hint("Compare the column's type on both nodes.")
    .into()
}
