//! A plan that calls a function which may read tables runs without parallel workers.
//!
//! A worker does not share its leader's sessions with other nodes. There it would have other snapshots, miss what
//! the transaction has written, and wait for the transaction's own locks.

use fdw::session;
use pg::Report;
use pg::lists::cells;
use pgrx::prelude::*;

use crate::catalog::table_readers::reading_of;
use crate::catalog::{database, is_installed, queries};

/// The users' functions that workers may call, unless they are in C. An aggregate is always listed as internal.
const CANDIDATES: &str = "
    SELECT ARRAY(
        SELECT oid FROM pg_catalog.pg_proc
        WHERE oid OPERATOR(pg_catalog.>=) 16384::pg_catalog.oid AND proparallel OPERATOR(pg_catalog.=) 's'
          AND pronamespace OPERATOR(pg_catalog.<>) 'shardman'::pg_catalog.regnamespace::pg_catalog.oid
          AND (prokind OPERATOR(pg_catalog.=) 'a' OR prolang OPERATOR(pg_catalog.<>) ALL (
              SELECT oid FROM pg_catalog.pg_language WHERE lanname OPERATOR(pg_catalog.=) ANY ('{c,internal}'))))";

/// Whether [`keep_in_leader`] has to check a plan. Raises no error.
///
/// # Safety
/// `planned` is a valid plan.
#[allow(unsafe_code)]
pub unsafe fn concerns(planned: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the plan is valid.
    unsafe { (*planned).parallelModeNeeded && session::calls_functions(planned) }
}

/// Has the leader run the whole plan if it calls such a function, as it does when no worker is free.
///
/// # Safety
/// `planned` has just been made by the planner.
#[allow(unsafe_code)]
pub unsafe fn keep_in_leader(planned: *mut pg_sys::PlannedStmt) -> Result<(), Report> {
    if !database::in_cluster_database() || !is_installed() {
        return Ok(());
    }
    let candidates = queries::look_up::<Vec<pg_sys::Oid>>(CANDIDATES, &[])?.unwrap_or_default();
    let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
    // SAFETY: the cache has one key, and `invalItems` is a list of PlanInvalItems.
    unsafe {
        let dependencies = (*planned).invalItems;
        let is_called = |function: pg_sys::Oid| {
            let hash =
                pg_sys::GetSysCacheHashValue(cache, function.into(), 0.into(), 0.into(), 0.into());
            cells::<pg_sys::PlanInvalItem>(dependencies)
                .any(|item| ((*item).cacheId, (*item).hashValue) == (cache, hash))
        };
        for function in candidates.into_iter().filter(|function| is_called(*function)) {
            (*planned).parallelModeNeeded &= reading_of(function)? == fdw::Reading::Nothing;
        }
    }
    Ok(())
}
