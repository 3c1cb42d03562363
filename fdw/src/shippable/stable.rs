//! Functions that are not immutable but give the same result on every node, since node sessions have this session's
//! settings.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::ptr::null_mut;

use pg::functions::{calls_any, node_calls};
use pg::lists::{cells, list_of};
use pg::plan_dependencies;
use pg::strings::text_of;
use pgrx::pg_sys::{self, Node, NodeTag, Oid};

use crate::cluster_map;
use crate::types::{Format, all_within, base_type, is_builtin, names_an_object, wire_format};

/// Functions whose results depend only on TimeZone and on their input.
const FOLLOW_SETTINGS: &[u32] = &[
    pg_sys::F_DATE_TRUNC_TEXT_TIMESTAMPTZ,
    pg_sys::F_DATE_TRUNC_TEXT_TIMESTAMPTZ_TEXT,
    pg_sys::F_DATE_PART_TEXT_TIMESTAMPTZ,
    pg_sys::F_EXTRACT_TEXT_TIMESTAMPTZ,
    pg_sys::F_DATE_TIMESTAMPTZ,
    pg_sys::F_TIME_TIMESTAMPTZ,
    pg_sys::F_TIMETZ_TIMESTAMPTZ,
    pg_sys::F_TIMETZ_TIME,
    pg_sys::F_TIMESTAMP_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMPTZ_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_DATE,
    pg_sys::F_TIMESTAMPTZ_DATE_TIME,
    pg_sys::F_TIMESTAMPTZ_PL_INTERVAL,
    pg_sys::F_TIMESTAMPTZ_MI_INTERVAL,
    pg_sys::F_INTERVAL_PL_TIMESTAMPTZ,
    pg_sys::F_TIMEZONE_TEXT_TIMETZ,
    pg_sys::F_MAKE_TIMESTAMPTZ_INT4_INT4_INT4_INT4_INT4_FLOAT8,
    pg_sys::F_MAKE_TIMESTAMPTZ_INT4_INT4_INT4_INT4_INT4_FLOAT8_TEXT,
    pg_sys::F_GENERATE_SERIES_TIMESTAMPTZ_TIMESTAMPTZ_INTERVAL,
    pg_sys::F_OVERLAPS_TIMESTAMPTZ_INTERVAL_TIMESTAMPTZ_INTERVAL,
    pg_sys::F_OVERLAPS_TIMESTAMPTZ_INTERVAL_TIMESTAMPTZ_TIMESTAMPTZ,
    pg_sys::F_OVERLAPS_TIMESTAMPTZ_TIMESTAMPTZ_TIMESTAMPTZ_INTERVAL,
    pg_sys::F_DATE_CMP_TIMESTAMPTZ,
    pg_sys::F_DATE_EQ_TIMESTAMPTZ,
    pg_sys::F_DATE_NE_TIMESTAMPTZ,
    pg_sys::F_DATE_LT_TIMESTAMPTZ,
    pg_sys::F_DATE_LE_TIMESTAMPTZ,
    pg_sys::F_DATE_GT_TIMESTAMPTZ,
    pg_sys::F_DATE_GE_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMPTZ_CMP_DATE,
    pg_sys::F_TIMESTAMPTZ_EQ_DATE,
    pg_sys::F_TIMESTAMPTZ_NE_DATE,
    pg_sys::F_TIMESTAMPTZ_LT_DATE,
    pg_sys::F_TIMESTAMPTZ_LE_DATE,
    pg_sys::F_TIMESTAMPTZ_GT_DATE,
    pg_sys::F_TIMESTAMPTZ_GE_DATE,
    pg_sys::F_TIMESTAMP_CMP_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMP_EQ_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMP_NE_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMP_LT_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMP_LE_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMP_GT_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMP_GE_TIMESTAMPTZ,
    pg_sys::F_TIMESTAMPTZ_CMP_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_EQ_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_NE_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_LT_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_LE_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_GT_TIMESTAMP,
    pg_sys::F_TIMESTAMPTZ_GE_TIMESTAMP,
    pg_sys::F_DATE_IN,
    pg_sys::F_TIME_IN,
    pg_sys::F_TIMETZ_IN,
    pg_sys::F_TIMESTAMP_IN,
    pg_sys::F_TIMESTAMPTZ_IN,
    pg_sys::F_INTERVAL_IN,
    pg_sys::F_ENUM_IN,
    pg_sys::F_ENUM_OUT,
];

/// Functions that may print values, so that their results depend on DateStyle and similar settings.
const PRINT: &[u32] = &[
    pg_sys::F_DATE_OUT,
    pg_sys::F_TIMESTAMP_OUT,
    pg_sys::F_TIMESTAMPTZ_OUT,
    pg_sys::F_INTERVAL_OUT,
    pg_sys::F_FLOAT4OUT,
    pg_sys::F_FLOAT8OUT,
    pg_sys::F_POINT_OUT,
    pg_sys::F_LINE_OUT,
    pg_sys::F_LSEG_OUT,
    pg_sys::F_BOX_OUT,
    pg_sys::F_PATH_OUT,
    pg_sys::F_POLY_OUT,
    pg_sys::F_CIRCLE_OUT,
    pg_sys::F_ARRAY_OUT,
    pg_sys::F_CONCAT,
    pg_sys::F_CONCAT_WS,
    pg_sys::F_FORMAT_TEXT,
    pg_sys::F_FORMAT_TEXT_ANY,
    pg_sys::F_TEXTANYCAT,
    pg_sys::F_ANYTEXTCAT,
    pg_sys::F_ARRAY_TO_STRING_ANYARRAY_TEXT,
    pg_sys::F_ARRAY_TO_STRING_ANYARRAY_TEXT_TEXT,
    pg_sys::F_QUOTE_LITERAL_ANYELEMENT,
    pg_sys::F_QUOTE_NULLABLE_ANYELEMENT,
    pg_sys::F_TO_JSON,
    pg_sys::F_TO_JSONB,
    pg_sys::F_ARRAY_TO_JSON_ANYARRAY,
    pg_sys::F_JSON_BUILD_ARRAY_ANY,
    pg_sys::F_JSON_BUILD_OBJECT_ANY,
    pg_sys::F_JSONB_BUILD_ARRAY_ANY,
    pg_sys::F_JSONB_BUILD_OBJECT_ANY,
    pg_sys::F_JSON_AGG,
    pg_sys::F_JSONB_AGG,
    pg_sys::F_JSON_OBJECT_AGG,
    pg_sys::F_JSONB_OBJECT_AGG,
];

/// Functions that take a date pattern, whose words may depend on the server's locale.
const FOLLOW_DATE_PATTERN: &[u32] = &[
    pg_sys::F_TO_CHAR_TIMESTAMPTZ_TEXT,
    pg_sys::F_TO_CHAR_TIMESTAMP_TEXT,
    pg_sys::F_TO_CHAR_INTERVAL_TEXT,
    pg_sys::F_TO_DATE,
    pg_sys::F_TO_TIMESTAMP_TEXT_TEXT,
];

/// Functions that take a number pattern, whose symbols may depend on the server's locale.
const FOLLOW_NUMBER_PATTERN: &[u32] = &[
    pg_sys::F_TO_CHAR_INT4_TEXT,
    pg_sys::F_TO_CHAR_INT8_TEXT,
    pg_sys::F_TO_CHAR_NUMERIC_TEXT,
    pg_sys::F_TO_CHAR_FLOAT4_TEXT,
    pg_sys::F_TO_CHAR_FLOAT8_TEXT,
    pg_sys::F_TO_NUMBER,
];

/// Whether what a node calls, by itself and not by its arguments, gives the same on every node.
///
/// # Safety
/// `node` is a valid expression.
pub unsafe fn is_same_everywhere(node: *mut Node) -> bool {
    // SAFETY: `node` is a valid expression.
    unsafe { !node_calls(node, &mut |function| differs(function, node)) }
}

unsafe fn differs(function: Oid, node: *mut Node) -> bool {
    let number = function.to_u32();
    // SAFETY: guarded lookups; `node` is a valid call of `function`.
    unsafe {
        if pg_sys::func_volatile(function) as u8 == pg_sys::PROVOLATILE_IMMUTABLE
            && !is_wrongly_immutable(function)
        {
            return false;
        }
        if !is_builtin(function) {
            return !is_agreed_stable(function);
        }
        if FOLLOW_SETTINGS.contains(&number) {
            return false;
        }
        let arguments = arguments(node);
        if PRINT.contains(&number) {
            return cells::<Node>(arguments).any(|it| prints_names(it) || has_cast_to_json(it));
        }
        let is_date = FOLLOW_DATE_PATTERN.contains(&number);
        if !is_date && !FOLLOW_NUMBER_PATTERN.contains(&number) {
            return true;
        }
        !pattern(arguments).is_some_and(|pattern| is_of_no_language(&pattern, is_date))
    }
}

/// Whether a function of an extension is STABLE, and yet known to do the same on every node.
fn is_agreed_stable(function: Oid) -> bool {
    // SAFETY: guarded lookups of a function that exists.
    unsafe {
        let is_agreed = pg_sys::func_volatile(function) as u8 == pg_sys::PROVOLATILE_STABLE
            && cluster_map::map()
                .is_some_and(|map| map.is_agreed_on(pg_sys::ProcedureRelationId, function));
        if is_agreed {
            // This loads the library, whose settings can be forwarded only once it has defined them.
            pg_sys::fmgr_info(function, &mut pg_sys::FmgrInfo::default());
        }
        is_agreed
    }
}

/// PostgreSQL declares `jsonb_object_agg` and its variants immutable, though they print values as `to_jsonb` does.
/// So it does with some send functions that write text in the client's encoding.
fn is_wrongly_immutable(function: Oid) -> bool {
    use pg_sys::{F_JSON_SEND, F_JSONB_SEND, F_JSONPATH_SEND, F_TSQUERYSEND, F_TSVECTORSEND};
    if matches!(
        function.to_u32(),
        F_JSON_SEND | F_JSONB_SEND | F_JSONPATH_SEND | F_TSQUERYSEND | F_TSVECTORSEND
    ) {
        return true;
    }
    // SAFETY: guarded lookups of a function that exists; its name is a C string.
    unsafe {
        pg_sys::get_func_rettype(function) == pg_sys::JSONBOID
            && text_of(pg_sys::get_func_name(function)).starts_with("jsonb_object_agg")
    }
}

unsafe fn arguments(node: *mut Node) -> *mut pg_sys::List {
    // SAFETY: casts follow the tags.
    unsafe {
        match (*node).type_ {
            NodeTag::T_FuncExpr => (*node.cast::<pg_sys::FuncExpr>()).args,
            NodeTag::T_OpExpr => (*node.cast::<pg_sys::OpExpr>()).args,
            NodeTag::T_WindowFunc => (*node.cast::<pg_sys::WindowFunc>()).args,
            NodeTag::T_CoerceViaIO => {
                pg_sys::lappend(null_mut(), (*node.cast::<pg_sys::CoerceViaIO>()).arg.cast())
            }
            NodeTag::T_Aggref => {
                let entries = cells::<pg_sys::TargetEntry>((*node.cast::<pg_sys::Aggref>()).args);
                list_of(entries.map(|entry| (*entry).expr))
            }
            _ => null_mut(),
        }
    }
}

/// Whether an argument is printed as the name of an object, or has values in it that may be.
unsafe fn prints_names(argument: *mut Node) -> bool {
    // SAFETY: a valid expression.
    unsafe {
        all_within(pg_sys::exprType(argument)).into_iter().any(|value| {
            names_an_object(value)
                || pg_sys::get_typtype(value) as u8 == pg_sys::TYPTYPE_COMPOSITE
                || value == pg_sys::RECORDOID
        })
    }
}

/// Whether `to_json()` and the like would call a user's cast, which other nodes may lack. Casts of base types come with
/// their extensions.
unsafe fn has_cast_to_json(argument: *mut Node) -> bool {
    // SAFETY: a valid expression.
    unsafe {
        let (mut value, _) = base_type(pg_sys::exprType(argument), -1);
        while pg_sys::get_element_type(value) != pg_sys::InvalidOid {
            value = base_type(pg_sys::get_element_type(value), -1).0;
        }
        if pg_sys::get_typtype(value) as u8 == pg_sys::TYPTYPE_BASE {
            return false;
        }
        plan_dependencies::watch_cast(value, pg_sys::JSONOID);
        pg_sys::get_cast_oid(value, pg_sys::JSONOID, true) != pg_sys::InvalidOid
    }
}

/// The pattern that a function is called with, if it is written in the statement.
unsafe fn pattern(arguments: *mut pg_sys::List) -> Option<Vec<u8>> {
    // SAFETY: a list of two expressions; casts follow the tags; a text constant.
    unsafe {
        let mut last = cells::<Node>(arguments).last()?;
        if (*last).type_ == NodeTag::T_RelabelType {
            last = (*last.cast::<pg_sys::RelabelType>()).arg.cast();
        }
        let constant = last.cast::<pg_sys::Const>();
        if (*last).type_ != NodeTag::T_Const || (*constant).constisnull {
            return None;
        }
        let text = pg_sys::text_to_cstring((*constant).constvalue.cast_mut_ptr());
        Some(CStr::from_ptr(text).to_bytes().to_vec())
    }
}

/// Whether nothing in a pattern for to_char() and the like stands for words or signs of a language.
fn is_of_no_language(pattern: &[u8], is_date: bool) -> bool {
    let mut is_quoted = false;
    let plain: Vec<u8> = pattern
        .iter()
        .filter(|byte| {
            is_quoted ^= **byte == b'"';
            !is_quoted
        })
        .map(u8::to_ascii_uppercase)
        .collect();
    if is_date {
        !plain.windows(2).any(|pair| pair == b"TM")
    } else {
        !plain.iter().any(|byte| b"DGLS".contains(byte))
    }
}

/// Whether a statement prints values, and also returns some in their text form, for which sessions
/// there print in another way.
///
/// # Safety
/// `output` is the target list of `query`, valid and analysed.
pub unsafe fn mixes_forms(query: *mut pg_sys::Query, output: *mut pg_sys::List) -> bool {
    // SAFETY: `output` is the target list of `query`, valid and analysed.
    unsafe {
        let is_text = |entry: *mut pg_sys::TargetEntry| {
            let (base, _) = base_type(pg_sys::exprType((*entry).expr.cast()), -1);
            !(*entry).resjunk && wire_format(base) == Format::Text
        };
        cells::<pg_sys::TargetEntry>(output).any(is_text) && prints(query.cast())
    }
}

/// Whether something prints a value.
///
/// # Safety
/// `node` is null, or a valid expression or query.
pub unsafe fn prints(node: *mut Node) -> bool {
    // SAFETY: the caller's expression is null or valid.
    unsafe { calls_any(node, |function| PRINT.contains(&function.to_u32())) }
}

#[cfg(test)]
mod tests {
    use super::is_of_no_language;

    #[test]
    fn patterns_with_words_of_a_language_are_known() {
        assert!(is_of_no_language(b"YYYY-MM-DD HH24:MI", true));
        assert!(!is_of_no_language(b"DD tmMonth", true));
        assert!(is_of_no_language(b"\"TM\" YYYY", true));
        assert!(is_of_no_language(b"FM999,990.00 \"USD\"", false));
        assert!(!is_of_no_language(b"999g990d00", false));
        assert!(!is_of_no_language(b"L999", false));
    }
}
