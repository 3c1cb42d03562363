//! Expressions that may read or write tables, so that it matters whether and when they are evaluated.
#![allow(unsafe_code)]

use pg::functions::calls_any;
use pg::lists::cells;
use pg::syscache;
use pgrx::pg_sys;

use crate::cluster_map::{self, Reading};
use crate::types::is_builtin;

/// Whether a function is neither PostgreSQL's nor the extension's.
fn is_users(function: pg_sys::Oid) -> bool {
    !is_builtin(function)
        && syscache::function_schema(function) != syscache::find_schema(c"shardman")
}

/// Whether a function is user-defined and volatile.
pub fn is_users_volatile(function: pg_sys::Oid) -> bool {
    // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors.
    is_users(function)
        && unsafe { pg_sys::func_volatile(function) } as u8 == pg_sys::PROVOLATILE_VOLATILE
}

/// Whether an expression may hold the result of a sub-select that calls a user's volatile function. A value that is
/// sent is computed first, whereas PostgreSQL runs the sub-select only if a row needs it.
///
/// # Safety
/// `root` is the planner's; `expression` is null or valid.
pub unsafe fn may_run_sub_select(
    root: *const pg_sys::PlannerInfo,
    expression: *mut pg_sys::Node,
) -> bool {
    // SAFETY: guarded walks. The list has the state of each sub-select that has been planned, or null.
    unsafe {
        let mut planned =
            cells::<pg_sys::PlannerInfo>((*(*root).glob).subroots).filter_map(|it| it.as_ref());
        !pg_sys::pull_paramids(expression.cast()).is_null()
            && planned.any(|it| calls_any(it.parse.cast(), is_users_volatile))
    }
}

/// Whether a function may see the rows that its statement has inserted, or change the settings for their triggers.
/// A function that is not volatile reads under its statement's snapshot, but may call one that is.
pub fn sees_inserted_rows(function: pg_sys::Oid) -> bool {
    // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors. Every aggregate is listed as
    // immutable.
    let is_immutable = || unsafe {
        pg_sys::func_volatile(function) as u8 == pg_sys::PROVOLATILE_IMMUTABLE
            && pg_sys::get_func_prokind(function) as u8 != pg_sys::PROKIND_AGGREGATE
    };
    function.to_u32() == pg_sys::F_SET_CONFIG
        || is_users(function)
            && !is_immutable()
            && match cluster_map::map().map_or(Reading::Unknown, |map| map.reading_of(function)) {
                Reading::Nothing => false,
                Reading::Tables => is_users_volatile(function),
                Reading::Unknown => true,
            }
}
