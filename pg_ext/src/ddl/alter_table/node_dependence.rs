//! Whether another node comes to the same result as the client's session, where ALTER TABLE computes
//! an expression for each row. Of PostgreSQL's functions only those pass that are known to.
#![allow(unsafe_code)]

use pg::functions::node_calls;
use pg::strings::text_of;
use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{Node, NodeTag, Oid};
use pgrx::prelude::*;

use crate::catalog::oids::{OTHER_OID, casts_between_object_and_number};
use crate::catalog::used_objects::is_among;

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
    let mut reason = None;
    // SAFETY: `expression` is valid, so the functions that it calls exist; the cast follows the tag.
    unsafe {
        walk_expression(expression, |node, tag| {
            if tag == NodeTag::T_Var && (*node.cast::<pg_sys::Var>()).varattno < 0 {
                reason = Some("System columns have values of the partition and its node.".into());
            } else if casts_between_object_and_number(node) {
                reason = Some(OTHER_OID.into());
            } else {
                node_calls(node, &mut |function| {
                    reason = session_dependence(function);
                    reason.is_some()
                });
            }
            Step::found_if(reason.is_some())
        });
    }
    reason
}

/// Whether a function may read more than its arguments and the settings that every node is given.
/// Stable ones of extensions in C convert or print a value. A user's volatile function runs on the
/// node of the row, as the manual says.
unsafe fn session_dependence(function: Oid) -> Option<String> {
    // SAFETY: `function` exists.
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
                    return None;
                }
                "is stable and has other arguments for each row"
            }
            _ => return None,
        };

        Some(format!("Function {name} {why}, so it would run in a session between nodes."))
    }
}

/// SAFETY: the function exists.
unsafe fn is_written_in_c(function: Oid) -> bool {
    // SAFETY: `function` exists, so there is a tuple.
    unsafe {
        let tuple =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        let language =
            (*pg_sys::GETSTRUCT!(tuple).get().cast::<pg_sys::FormData_pg_proc>()).prolang;
        pg_sys::ReleaseSysCache(tuple);
        ["c", "internal"].contains(&text_of(pg_sys::get_language_name(language, false)).as_str())
    }
}
