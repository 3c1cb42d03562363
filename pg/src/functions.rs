//! Finding the extension's own functions and their calls in trees, and checking their arguments.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_void};

use pgrx::{PgSqlErrorCode, pg_sys};

use crate::Report;
use crate::lists::{cells, list_of};
use crate::walk::{Step, walk_tree};

/// A function of the schema `shardman`; `None` if the extension in this database is missing or too old.
pub fn own_function(name: &CStr, arguments: &[pg_sys::Oid]) -> Option<pg_sys::Oid> {
    // SAFETY: guarded lookups; the list and its strings are made here.
    let oid = unsafe {
        if pg_sys::get_namespace_oid(c"shardman".as_ptr(), true) == pg_sys::InvalidOid {
            return None;
        }
        let string = |part: &CStr| pg_sys::makeString(pg_sys::pstrdup(part.as_ptr()));
        let name = list_of([string(c"shardman"), string(name)]);
        pg_sys::LookupFuncName(name, arguments.len() as i32, arguments.as_ptr(), true)
    };
    (oid != pg_sys::InvalidOid).then_some(oid)
}

/// Whether an expression or a query, with its sub-selects, calls a function for which `is_one` is true.
///
/// # Safety
/// `tree` is null or valid.
pub unsafe fn calls_any(tree: *mut pg_sys::Node, is_one: fn(pg_sys::Oid) -> bool) -> bool {
    // SAFETY: `tree` is null or valid, and the walk passes its nodes.
    unsafe { walk_tree(tree, |node, _| Step::found_if(node_calls(node, &mut |it| is_one(it)))) }
}

/// Whether a node itself, apart from its arguments, calls a function for which `is_one` is true.
///
/// # Safety
/// `node` is valid.
pub unsafe fn node_calls(
    node: *mut pg_sys::Node,
    mut is_one: &mut dyn FnMut(pg_sys::Oid) -> bool,
) -> bool {
    // SAFETY: the context points to `is_one`, which outlives the call.
    unsafe { pg_sys::check_functions_in_node(node, Some(check), (&raw mut is_one).cast()) }
}

/// The arguments of type `oid` that a built-in function takes for objects of its database, although it is declared
/// immutable or only reads a value. None if the node is no call of such a function.
///
/// # Safety
/// `node` is a valid part of an expression.
pub unsafe fn oids_looked_up(node: *mut pg_sys::Node) -> Vec<*mut pg_sys::Node> {
    // SAFETY: the cast follows the tag; the arguments of a call are expressions.
    unsafe {
        if !crate::nodes::is_a(node, pg_sys::NodeTag::T_FuncExpr) {
            return Vec::new();
        }
        let call = &*node.cast::<pg_sys::FuncExpr>();
        let leading = match call.funcid.to_u32() {
            pg_sys::F_ACLDEFAULT
            | pg_sys::F_MAKEACLITEM
            | pg_sys::F_ARRAY_IN
            | pg_sys::F_DOMAIN_IN
            | pg_sys::F_ENUM_IN
            | pg_sys::F_MULTIRANGE_IN
            | pg_sys::F_RANGE_IN
            | pg_sys::F_RECORD_IN => 2,
            pg_sys::F_PG_INDEXAM_PROGRESS_PHASENAME
            | pg_sys::F_SATISFIES_HASH_PARTITION
            | pg_sys::F_TS_PARSE_OID_TEXT => 1,
            _ => usize::from(call.funcid == pg_sys::F_TS_TOKEN_TYPE_OID),
        };
        // The planner of MERGE gives satisfies_hash_partition() a `regclass`, which is sent as a name.
        let is_oid = |it: &*mut pg_sys::Node| pg_sys::exprType(*it) == pg_sys::OIDOID;
        cells(call.args).take(leading).filter(is_oid).collect()
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check(function: pg_sys::Oid, is_one: *mut c_void) -> bool {
    // SAFETY: `node_calls` has put this closure into the context.
    unsafe { (*is_one.cast::<&mut dyn FnMut(pg_sys::Oid) -> bool>())(function) }
}

/// Gives the calls of users' functions in an expression or a query all their arguments, as the planner does later.
/// A default may be volatile, read tables or depend on the session, whatever its function is declared to be.
/// Returns `tree`.
///
/// # Safety
/// `tree` is null or analysed, and the caller may change it.
pub unsafe fn spell_out_defaults(tree: *mut pg_sys::Node) -> *mut pg_sys::Node {
    // SAFETY: the tree is valid; casts follow the tags; `get_func_nargs` has found the function.
    unsafe {
        walk_tree(tree, |node, tag| {
            if tag == pg_sys::NodeTag::T_FuncExpr
                && let call = &mut *node.cast::<pg_sys::FuncExpr>()
                && call.funcid.to_u32() >= pg_sys::FirstNormalObjectId
                && cells::<pg_sys::Node>(call.args).count()
                    < pg_sys::get_func_nargs(call.funcid) as usize
            {
                let function = pg_sys::SearchSysCache1(
                    pg_sys::SysCacheIdentifier::PROCOID as i32,
                    call.funcid.into(),
                );
                let declared =
                    &*pg_sys::GETSTRUCT!(function).get().cast::<pg_sys::FormData_pg_proc>();
                // The default of a variadic argument is the whole array.
                call.funcvariadic |= declared.provariadic != pg_sys::InvalidOid;
                call.args = pg_sys::expand_function_arguments(
                    call.args,
                    false,
                    call.funcresulttype,
                    function,
                );
                pg_sys::ReleaseSysCache(function);
            }
            Step::Enter
        })
    };
    tree
}

/// The value of an argument that must not be null, for a function that cannot be STRICT because of its other ones.
pub fn not_null<T>(argument: Option<T>, what: &str) -> Result<T, Report> {
    argument.ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_NULL_VALUE_NOT_ALLOWED,
            format!("{what} must not be null"),
        )
        .hint("Pass a value for that argument.")
    })
}

/// The elements of an array argument, none of which may be null.
pub fn elements<T>(array: Vec<Option<T>>) -> Result<Vec<T>, Report> {
    array.into_iter().map(|element| not_null(element, "an element of the array")).collect()
}
