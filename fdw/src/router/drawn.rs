//! Values that are drawn for each row: of sequences, random ones, the time.
//!
//! What a MERGE inserts may have such values in it, which belong to the client's session. They become
//! columns of its source, which is read here. Rows of the source that are not inserted draw some, too;
//! as with ON CONFLICT, they are lost.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg::lists::{cells, entry_at};
use pg::nodes::depends_on_rows;
use pg::strings::string_node;
use pg::walk::replace_nodes;
use pgrx::pg_sys::{self, CmdType, FuncExpr, Node, NodeTag, Query};

use super::merge::{actions, add_columns_of, add_output, select_from_source};
use super::rows::put_subquery;
use crate::types::is_builtin;

/// Volatile functions whose only visible side effect is the number of values drawn.
const DRAW: &[&CStr] = &[
    c"nextval",
    c"random",
    c"random_normal",
    c"gen_random_uuid",
    c"uuidv4",
    c"uuidv7",
    c"clock_timestamp",
    c"timeofday",
];

/// The calls that move into the source, and where their columns begin.
struct Drawn {
    source: i32,
    columns: i16,
    calls: Vec<*mut Node>,
}

/// Has the source of a MERGE bring the values that are drawn for the rows that it inserts.
///
/// # Safety
/// `query` is the caller's own copy, `source` the index of its source.
pub unsafe fn draw_with_source(query: *mut Query, source: u32) {
    // SAFETY: `query` is the caller's own copy, `source` the index of its source; new nodes are allocated here.
    unsafe {
        let (select, inner) = select_from_source(query, source);
        let columns = add_columns_of(select, inner);
        let mut drawn = Drawn { source: source as i32, columns, calls: Vec::new() };
        for action in actions(query).filter(|a| (**a).commandType == CmdType::CMD_INSERT) {
            let before = drawn.calls.len();
            for output in cells::<pg_sys::TargetEntry>((*action).targetList) {
                (*output).expr = replace_drawing_calls((*output).expr.cast(), &mut drawn).cast();
            }
            if drawn.calls.len() > before {
                // A call may fill an identity column, which PostgreSQL has already checked.
                (*action).override_ = pg_sys::OverridingKind::OVERRIDING_SYSTEM_VALUE;
            }
        }
        if drawn.calls.is_empty() {
            return;
        }
        // Policies may contain sub-selects.
        (*select).hasSubLinks = (*query).hasSubLinks;
        (*select).hasRowSecurity = (*query).hasRowSecurity;
        let entry = entry_at((*query).rtable, source);
        put_subquery(entry, select);
        (*entry).eref = pg_sys::copyObjectImpl((*entry).eref.cast()).cast();
        for (number, call) in (columns + 1..).zip(drawn.calls) {
            let name = string_node(format!("drawn{number}").as_bytes());
            add_output(select, call.cast(), number, name.cast());
            (*(*entry).eref).colnames = pg_sys::lappend((*(*entry).eref).colnames, name.cast());
        }
    }
}

/// Puts columns of the source in place of calls that draw values.
unsafe fn replace_drawing_calls(expression: *mut Node, drawn: &mut Drawn) -> *mut Node {
    // SAFETY: `expression` is valid; the cast follows the tag.
    unsafe {
        replace_nodes(expression, |node, tag| {
            (tag == NodeTag::T_FuncExpr && draws(node.cast())).then(|| {
                drawn.calls.push(node);
                let number = drawn.columns + drawn.calls.len() as i16;
                let (kind, collation) = (pg_sys::exprType(node), pg_sys::exprCollation(node));
                pg_sys::makeVar(drawn.source, number, kind, -1, collation, 0).cast()
            })
        })
    }
}

/// Whether a call draws a value and depends on no row.
unsafe fn draws(call: *mut FuncExpr) -> bool {
    // SAFETY: a valid call; the name is copied.
    unsafe {
        let function = (*call).funcid;
        let is_ours = || {
            let ours = pg_sys::get_namespace_oid(c"shardman".as_ptr(), true);
            ours != pg_sys::InvalidOid && pg_sys::get_func_namespace(function) == ours
        };
        if depends_on_rows(call.cast()) || !(is_builtin(function) || is_ours()) {
            return false;
        }
        let name = pg_sys::get_func_name(function);
        !name.is_null() && DRAW.contains(&CStr::from_ptr(name))
    }
}
