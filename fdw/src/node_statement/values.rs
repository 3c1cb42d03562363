//! The parameter values of a fragment: which come from sources, and which rarely change.
#![allow(unsafe_code)]

use std::hash::{DefaultHasher, Hasher};

use cluster::sharding::Steady;
use pg::Error;
use pg::nodes::{has_parameter, mentions_of};
use pg::strings::bytes_of;
use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{self, Node, NodeTag, Query};

use crate::router::decision::refuse;
use crate::router::gather::FIRST;
use crate::router::routed::Key;
use crate::types::is_builtin;

/// Whether the parameter of a key is one of the first `count`, which are sent, and stands in one place.
///
/// # Safety
/// `sent` is the caller's own copy.
pub unsafe fn is_read_once(sent: *mut Query, key: &[Key], count: usize) -> bool {
    let [Key { parameter: Some(at), .. }] = key else { return false };
    // SAFETY: `sent` is a valid query.
    *at < count && unsafe { mentions_of(sent, *at as i32 + 1) } == 1
}

/// Whether a value is an `ARRAY[…]` that loses nothing as a parameter: its type is built in and has no collation.
///
/// # Safety
/// `value` is a valid expression.
pub unsafe fn is_list_of_expressions(value: *mut Node) -> bool {
    // SAFETY: `value` is a valid expression.
    unsafe {
        (*value).type_ == NodeTag::T_ArrayExpr
            && is_builtin(pg_sys::exprType(value))
            && pg_sys::exprCollation(value) == pg_sys::InvalidOid
    }
}

/// An SQL comment that names the values which are read first, or computed without any parameter of the client.
///
/// # Safety
/// `values` are valid expressions.
pub unsafe fn steady(values: &[*mut Node]) -> String {
    let (mut parameters, mut hasher) = (Vec::new(), DefaultHasher::new());
    for (number, value) in (1..).zip(values) {
        // SAFETY: the values are valid expressions.
        unsafe {
            let is_computed = pg_sys::contain_mutable_functions(*value) && !has_parameter(*value);
            if is_computed || reads_source(*value) {
                parameters.push(number);
                hasher.write(&bytes_of(pg_sys::nodeToString(value.cast())));
            }
        }
    }
    Steady { parameters, digest: hasher.finish() }.to_string()
}

/// Which values are columns of sources.
///
/// # Safety
/// `values` are valid expressions.
pub unsafe fn from_sources(values: &[*mut Node]) -> Result<Vec<(usize, usize)>, Error> {
    let mut found = Vec::new();
    for (at, value) in values.iter().enumerate() {
        // SAFETY: valid expressions; the cast follows the tag.
        unsafe {
            let parameter = value.cast::<pg_sys::Param>();
            if (**value).type_ == NodeTag::T_Param {
                if (*parameter).paramid >= FIRST {
                    found.push((at, ((*parameter).paramid - FIRST) as usize));
                }
            } else if reads_source(*value) {
                return refuse("it computes a value from a sub-select");
            }
        }
    }
    Ok(found)
}

unsafe fn reads_source(node: *mut Node) -> bool {
    // SAFETY: `node` is null or valid, and casts follow the tags.
    unsafe {
        walk_expression(node, |node, tag| match tag {
            NodeTag::T_Param if (*node.cast::<pg_sys::Param>()).paramid >= FIRST => Step::Found,
            _ => Step::Enter,
        })
    }
}
