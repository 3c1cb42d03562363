//! Functions, domains and casts that a plan depends on, although PostgreSQL's cache of plans does not see that.
//!
//! Planning inlines functions and leaves out the check of a domain that has no constraint. PostgreSQL does not record
//! that for what is inside the extension's plan nodes, so all plans are invalidated if one of them changes.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;
use std::ptr::null_mut;

use pgrx::pg_sys;
use pgrx::pg_sys::SysCacheIdentifier::{CASTSOURCETARGET, PROCOID, TYPEOID};

use crate::lists::cells;

thread_local! {
    /// The cache id and hash value of each object that a plan depends on.
    static WATCHED: RefCell<HashSet<(i32, u32)>> = RefCell::default();
}

/// Registers the invalidation callbacks. Called while the library is preloaded.
pub fn init() {
    for cache in [PROCOID, TYPEOID, CASTSOURCETARGET] {
        // SAFETY: the function lives as long as the process.
        unsafe {
            pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(on_change), 0usize.into())
        };
    }
}

/// Plans an expression that a plan node evaluates by itself.
///
/// # Safety
/// `expression` is valid and has no sub-select.
pub unsafe fn plan_expression(expression: *mut pg_sys::Node) -> *mut pg_sys::Node {
    let (mut relations, mut items) = (null_mut(), null_mut());
    // SAFETY: the call fills `items` with PlanInvalItems.
    unsafe {
        let planned = pg_sys::expression_planner_with_deps(
            expression.cast(),
            &raw mut relations,
            &raw mut items,
        );
        watch(items);
        planned.cast()
    }
}

/// Records what a plan within a plan node depends on.
///
/// # Safety
/// `items` is a list of PlanInvalItems.
pub unsafe fn watch(items: *mut pg_sys::List) {
    // SAFETY: `items` is a list of PlanInvalItems.
    let items =
        unsafe { cells::<pg_sys::PlanInvalItem>(items).map(|it| ((*it).cacheId, (*it).hashValue)) };
    WATCHED.with_borrow_mut(|watched| watched.extend(items));
}

/// Records that a plan depends on whether there is a cast between two types.
pub fn watch_cast(source: pg_sys::Oid, target: pg_sys::Oid) {
    let cache = CASTSOURCETARGET as i32;
    // SAFETY: the cache has these two keys.
    let hash = unsafe {
        pg_sys::GetSysCacheHashValue(cache, source.into(), target.into(), 0.into(), 0.into())
    };
    WATCHED.with_borrow_mut(|watched| watched.insert((cache, hash)));
}

/// A hash of 0 stands for all entries of the cache. Raises no error.
unsafe extern "C-unwind" fn on_change(_argument: pg_sys::Datum, cache: i32, hash: u32) {
    let is_watched = |watched: &HashSet<_>| hash == 0 || watched.contains(&(cache, hash));
    if WATCHED.with_borrow(is_watched) {
        // SAFETY: only marks plans as invalid, as PostgreSQL's own callbacks of this kind do.
        unsafe { pg_sys::ResetPlanCache() };
    }
}
