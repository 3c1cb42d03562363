//! ExecutorFinish_hook: after a statement's triggers have fired, flushes the changes of unique keys that they have
//! recorded, and checks those of foreign keys.

use pg::compat::raw;
use pgrx::prelude::*;

use crate::tables::triggers::postponed::{coordinator, participant};
use crate::tables::triggers::{self, actions};
use crate::tables::{references, unique};

static mut PREVIOUS: pg_sys::ExecutorFinish_hook_type = None;

#[allow(unsafe_code)]
pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::ExecutorFinish_hook;
        pg_sys::ExecutorFinish_hook = Some(finish);
    }
}

/// Finishes a statement, unless the hook of `ExecutorRun` has done that.
///
/// SAFETY: the statement has run, and the caller is a frame without destructors.
#[allow(unsafe_code)]
pub unsafe extern "C-unwind" fn finish(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: a statement that has run has its executor's state, and this frame has no destructors.
    unsafe {
        if (*(*statement).estate).es_finished {
            return;
        }
        if actions::concerns(statement) {
            pg::callback(|| Ok(actions::check_statement(statement)?));
        }
        participant::postpone(statement);
        // As in PostgreSQL, forced row security applies again when the AFTER triggers of an action fire.
        let (mut user, mut context) = (pg_sys::InvalidOid, 0);
        let is_action = references::is_acting();
        if is_action {
            pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut context);
            pg_sys::SetUserIdAndSecContext(user, context & !(pg_sys::SECURITY_NOFORCE_RLS as i32));
        }
        match PREVIOUS {
            Some(previous) => previous(statement),
            None => raw::standard_ExecutorFinish(statement),
        }
        if is_action {
            pg_sys::SetUserIdAndSecContext(user, context);
        }
        coordinator::after_triggers((*statement).estate);
        triggers::end_statement();
        unique::end_statement((*(*statement).estate).es_query_cxt);
        // COMMIT closes portals without a snapshot, after deferred triggers have fired. Their changes are flushed next.
        if !pg_sys::ActiveSnapshotSet() {
            return;
        }
        if unique::has_pending_changes() {
            pg::callback(|| Ok(unique::flush_statement()?));
        }
        if references::has_pending_changes() {
            pg::callback(|| Ok(references::enforce_pending()?));
        }
    }
}
