//! Results for another node whose usual form would not give their values back are sent as text.
//!
//! The other node reads that text as the type that it expects.
//!
//! - Both the output and the send function of `xml` rewrite its declaration. The cast to `text` does not.
//! - A `reg*` value is printed without its schema if that is in the search path. On the other node that name may find
//!   a temporary object, or one that only that node has.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::metadata::LogVersion;
use pg::functions;
use pg::lists::cells;
use pgrx::pg_sys::CoercionForm::{COERCE_EXPLICIT_CALL, COERCE_EXPLICIT_CAST};
use pgrx::pg_sys::{InvalidOid, Node, TargetEntry};
use pgrx::prelude::*;

use crate::node::serving::all_have;

/// Replaces the result columns of such types.
///
/// # Safety
/// `query` is a freshly analysed statement that another node has sent.
pub unsafe fn send_as_text(query: *mut pg_sys::Query) {
    // SAFETY: `query` is freshly analysed, and its lists hold target entries.
    unsafe {
        let results = match (*query).commandType {
            pg_sys::CmdType::CMD_SELECT => &raw mut (*query).targetList,
            _ => &raw mut (*query).returningList,
        };
        let shown: Vec<_> = cells::<TargetEntry>(*results).filter(|it| !(**it).resjunk).collect();
        for entry in shown {
            let value: *mut Node = (*entry).expr.cast();
            // The results of a set operation must stay plain columns; this release sends none with such values.
            let qualified = || (*query).setOperations.is_null().then(|| with_schemas(value))?;
            let Some(text) = stored_xml(value).or_else(qualified) else { continue };
            if (*entry).ressortgroupref != 0 {
                // Sorting, grouping and DISTINCT go on looking at the value itself.
                let key: *mut TargetEntry = pg_sys::copyObjectImpl(entry.cast()).cast();
                (*key).resno = pg_sys::list_length(*results) as i16 + 1;
                (*key).resjunk = true;
                *results = pg_sys::lappend(*results, key.cast());
                (*entry).ressortgroupref = 0;
            }
            (*entry).expr = text.cast();
        }
    }
}

/// The stored text of a value of type `xml` or `xml[]`.
///
/// SAFETY: `value` is a valid expression.
unsafe fn stored_xml(value: *mut Node) -> Option<*mut Node> {
    // SAFETY: `value` is a valid expression, and the new nodes are allocated in the current context.
    unsafe {
        let type_oid = pg_sys::exprType(value);
        let text = match fdw::base_type(type_oid, -1).0 {
            pg_sys::XMLOID => pg_sys::TEXTOID,
            pg_sys::XMLARRAYOID => pg_sys::TEXTARRAYOID,
            _ => return None,
        };
        let (context, form) = (pg_sys::CoercionContext::COERCION_EXPLICIT, COERCE_EXPLICIT_CAST);
        // Release 0.2.0 expects what the send function returns.
        all_have(LogVersion(3)).then(|| {
            pg_sys::coerce_to_target_type(null_mut(), value, type_oid, text, -1, context, form, -1)
        })
    }
}

/// The text of a value that holds `reg*` values, with the schemas of their objects.
///
/// SAFETY: `value` is a valid expression.
unsafe fn with_schemas(value: *mut Node) -> Option<*mut Node> {
    // SAFETY: `value` is a valid expression, and the new nodes are allocated in the current context.
    unsafe {
        fdw::find_within(pg_sys::exprType(value), &fdw::names_an_object)?;
        let function = functions::own_function(c"qualified_text", &[pg_sys::ANYELEMENTOID])?;
        let (arguments, text) = (pg_sys::lappend(null_mut(), value.cast()), pg_sys::TEXTOID);
        let (collation, form) = (pg_sys::DEFAULT_COLLATION_OID, COERCE_EXPLICIT_CALL);
        Some(pg_sys::makeFuncExpr(function, text, arguments, collation, InvalidOid, form).cast())
    }
}
