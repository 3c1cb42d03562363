//! Whether another node comes to the same result as the client's session, where ALTER TABLE computes
//! an expression for each row. Of PostgreSQL's functions only those pass that are known to.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::strings::text_of;
use pgrx::pg_sys::{Node, NodeTag, Oid};
use pgrx::prelude::*;

use crate::catalog::used_objects::{casts_between_object_and_number, is_among};

/// Stable functions that convert or print their arguments, under settings that every node is given.
/// A star at one end stands for any text.
const CONVERTING: &str = "*_in *_out reg* aclitemin aclitemout age anytextcat array_* concat* \
    convert* date* enum_* extract format interval_* json* length make_timestamptz money numeric \
    overlaps quote_* row_to_json textanycat time* to_char to_date to_json* to_number to_timestamp \
    to_tsvector *to_tsquery ts_headline ts_match_* xml xml_is_well_formed";

/// Volatile functions whose values are as good from one node as from another.
const DRAWING: &str = "array_sample array_shuffle clock_timestamp gen_random_uuid nextval pg_sleep* \
    random* timeofday uuidv*";

/// A sentence that says why a node would come to a result of its own, if it would.
///
/// # Safety
/// `expression` is analysed, and its calls have all their arguments.
pub unsafe fn node_dependence(expression: *mut Node) -> Option<String> {
    let mut reason = None::<String>;
    // SAFETY: `expression` is a valid expression; the context has the type that the walker expects.
    unsafe { depends_on_node(expression, (&raw mut reason).cast()) };
    reason
}

/// An expression walker. `reason` points to an `Option<String>` that receives the explanation.
#[pg_guard]
unsafe extern "C-unwind" fn depends_on_node(node: *mut Node, reason: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: PostgreSQL passes valid nodes, and the context of `node_dependence`; the cast follows the tag.
    unsafe {
        let why = if (*node).type_ == NodeTag::T_Var && (*node.cast::<pg_sys::Var>()).varattno < 0 {
            "System columns have values of the partition and its node."
        } else if casts_between_object_and_number(node) {
            "An object has another OID on each node."
        } else {
            return pg_sys::check_functions_in_node(node, Some(reads_session), reason)
                || pg_sys::expression_tree_walker(node, Some(depends_on_node), reason);
        };
        *reason.cast() = Some(why.to_owned());
        true
    }
}

/// Whether a function may read more than its arguments and the settings that every node is given.
/// Stable ones of extensions in C convert or print a value. A user's volatile function runs on the
/// node of the row, as the manual says.
#[pg_guard]
unsafe extern "C-unwind" fn reads_session(function: Oid, reason: *mut c_void) -> bool {
    // SAFETY: `function` exists; the context is that of `node_dependence`.
    unsafe {
        let name = text_of(pg_sys::get_func_name(function));
        let is_builtin = function.to_u32() < pg_sys::FirstNormalObjectId;
        let why = match pg_sys::func_volatile(function) as u8 {
            pg_sys::PROVOLATILE_VOLATILE if is_builtin && !is_among(DRAWING, &name) => {
                "is volatile"
            }
            pg_sys::PROVOLATILE_STABLE => {
                let converts = match is_builtin {
                    // These write text in the client's encoding.
                    true if name.ends_with("send") => {
                        pg_sys::pg_get_client_encoding() == pg_sys::GetDatabaseEncoding()
                    }
                    true => is_among(CONVERTING, &name) && function.to_u32() != pg_sys::F_AGE_XID,
                    false => is_written_in_c(function),
                };
                if converts {
                    return false;
                }
                "is stable and has other arguments for each row"
            }
            _ => return false,
        };
        *reason.cast() =
            Some(format!("Function {name} {why}, so it would run in a session between nodes."));
        true
    }
}

/// SAFETY: the function exists.
unsafe fn is_written_in_c(function: Oid) -> bool {
    // SAFETY: `function` exists, so there is a tuple.
    unsafe {
        let tuple =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        let language = (*pg_sys::heap_tuple_get_struct::<pg_sys::FormData_pg_proc>(tuple)).prolang;
        pg_sys::ReleaseSysCache(tuple);
        ["c", "internal"].contains(&text_of(pg_sys::get_language_name(language, false)).as_str())
    }
}
