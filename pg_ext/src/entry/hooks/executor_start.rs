//! ExecutorStart_hook: gives a statement the right snapshot. The statement waits for transactions in doubt, reads each
//! node at one instant, and takes the writer lock of a replicated table that it writes.

use std::cell::Cell;
use std::ffi::c_int;

use fdw::session;
use pg::Error;
use pg::compat::raw;
use pg::restart::QueryRestart;
use pgrx::prelude::*;

use super::{action_depth, check_plans, guarded, partition_check, row_requests, sender_triggers};
use crate::entry::{fan_out, gateway};
use crate::node::serving;
use crate::rpc::{call_session, effective_user, first_node, forwarded_time};
use crate::schema_change;
use crate::settings::{self, FanOut};
use crate::tables::references::moving_actions;
use crate::tables::replicated::{self, late_actions};
use crate::tables::triggers::postponed::{coordinator, participant};
use crate::tables::triggers::row_moves;
use crate::tables::{row_log, via_parent};
use crate::txn::old_snapshots::{check_snapshot, may_be_old};
use crate::txn::snapshot::{self, Taken};
use crate::txn::{advisory, failover_wait, in_doubt, statement_snapshot};

static mut PREVIOUS: pg_sys::ExecutorStart_hook_type = None;

#[allow(unsafe_code)]
pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
    }
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn start(statement: *mut pg_sys::QueryDesc, flags: c_int) {
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if effective_user::is_to_be_resumed() {
            pg::callback(|| Ok(effective_user::resume()?));
        }
        if forwarded_time::has_forwarded_start() {
            guarded(forwarded_time::use_forwarded_start);
        }
        if call_session::is_calling() {
            pg::callback(|| Ok(call_session::check_tables((*statement).plannedstmt)?));
        }
        if first_node::is_gateway_session() {
            pg::callback(|| Ok(gateway::check_relations((*statement).plannedstmt)?));
        }
        if advisory::is_check_due() {
            pg::callback(|| Ok(advisory::check_locks()?));
        }
        let is_run = flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0;
        // Read before any wait, because the statement already has its snapshot.
        let was_serving = serving::serves_clients();
        if is_run && let Some(query) = check_plans::query_of(statement) {
            pg::callback(|| Ok(check_plans::compare(&*statement, query)?));
        }
        let restart =
            (is_run && failover_wait::may_wait()).then(|| QueryRestart::of(statement)).flatten();
        if failover_wait::has_postponed(statement) {
            // The error is that of a portal that was never run.
            guarded(|| drop(failover_wait::take_postponed(statement)));
        }
        let or_postpone = |error| match restart {
            Some(_) => failover_wait::postpone(statement, error),
            None => Err(error),
        };
        let has_named_snapshot = statement_snapshot::concerns(statement);
        if has_named_snapshot {
            pg::callback(|| Ok(statement_snapshot::before_checks(statement)?));
        }
        let taken = Cell::new(None);
        let begin = || {
            if is_run {
                taken.set(wait_for_rows(statement, was_serving, or_postpone));
            }
            if statement_snapshot::is_latest_wanted() {
                guarded(|| statement_snapshot::take_latest(statement));
            }
            if has_named_snapshot {
                pg::callback(|| Ok(statement_snapshot::after_checks(statement)?));
            }
            // These calls raise no error, and need no guard.
            schema_change::note_query(statement);
            if let Some(taken) = taken.get() {
                taken.before_start(statement);
            }
            match PREVIOUS {
                Some(previous) => previous(statement, flags),
                None => raw::standard_ExecutorStart(statement, flags),
            }
        };
        // A failover may cancel the waits of a write, and its plan opens its sessions when it is initialized.
        match restart.filter(|it| it.runs_at_once()) {
            Some(restart) => {
                if let Some(error) = failover_wait::catch_curable(&restart, begin) {
                    // The hooks of other extensions expect the executor's state.
                    if (*statement).estate.is_null() {
                        (*statement).estate = pg_sys::CreateExecutorState();
                    }
                    return failover_wait::note_failed_start(statement, error);
                }
            }
            None => begin(),
        }
        if let Some(taken) = taken.get() {
            guarded(|| taken.after_start((*statement).estate));
        }
        if is_run && settings::fan_out() != FanOut::Allow {
            pg::callback(|| Ok(fan_out::check(statement)?));
        }
        if has_named_snapshot {
            pg::callback(|| Ok(statement_snapshot::after_start(statement)?));
        }
        if is_run && session::calls_functions((*statement).plannedstmt) {
            guarded(|| session::share_snapshot_with_functions((*statement).estate));
        }
        if session::are_snapshots_wanted_first() {
            pg::callback(|| {
                session::take_snapshots_first((*statement).estate).or_else(or_postpone)
            });
        }
        replicated::skip_locked_rows(statement);
        if is_run && replicated::locks_for_update(statement) {
            pg::callback(|| Ok(replicated::lock_in_all_copies(statement)?));
        }
        if is_run && late_actions::are_possible() {
            pg::callback(|| Ok(late_actions::after_start(statement)?));
        }
        if is_run && moving_actions::concerns(statement) {
            pg::callback(|| Ok(moving_actions::after_start(statement)?));
        }
        sender_triggers::disable_triggers(statement);
        participant::fire_if_asked(statement);
        row_requests::follow_comments(statement);
        action_depth::run_within_trigger(statement);
        if row_moves::concerns(statement) {
            pg::callback(|| Ok(row_moves::watch(statement)?));
        }
        let is_via_parent = is_run && via_parent::concerns(statement);
        if is_via_parent {
            pg::callback(|| via_parent::begin(statement));
        }
        if is_run && coordinator::concerns(statement, is_via_parent) {
            pg::callback(|| Ok(coordinator::begin(statement, is_via_parent)?));
        }
        if partition_check::concerns(statement) {
            pg::callback(|| Ok(partition_check::disable(statement)?));
        }
    }
}

/// Waits for what a statement needs before it reads: transactions in doubt, writer locks and logs. Returns the snapshots
/// that other nodes have taken for it. A frame without destructors.
///
/// SAFETY: `statement` is about to be started and run.
#[allow(unsafe_code)]
unsafe fn wait_for_rows(
    statement: *mut pg_sys::QueryDesc,
    was_serving: bool,
    or_postpone: impl Fn(Error) -> Result<(), Error> + Copy,
) -> Option<Taken> {
    // SAFETY: the statement has its plan and its snapshot, and has read nothing yet.
    unsafe {
        let wait_for_participants = || {
            if pg_sys::ParallelWorkerNumber < 0 && in_doubt::may_be_any() {
                pg::callback(|| {
                    in_doubt::before_reading(statement).or_else(|it| or_postpone(it.into()))
                });
            }
        };
        let was_standby = !was_serving && pg::session::is_standby();
        wait_for_participants();
        if pg_sys::ParallelWorkerNumber < 0 && may_be_old(statement) {
            pg::callback(|| Ok(check_snapshot(statement)?));
        }
        let mut taken = None;
        // A query's WITH takes its writer lock later, in the table's trigger.
        if replicated::concerns(statement) || (*(*statement).plannedstmt).hasModifyingCTE {
            taken = pg::callback(|| match replicated::needs_writer_lock(statement)? {
                true => snapshot::before_waiting(statement)
                    .or_else(|report| or_postpone(report.into()).map(|()| None)),
                false => Ok(None),
            });
        }
        if replicated::concerns(statement) {
            pg::callback(|| {
                replicated::before_statement(statement).or_else(|it| or_postpone(it.into()))
            });
        }
        if !(was_serving && serving::serves_clients()) && pg_sys::ParallelWorkerNumber < 0 {
            pg::callback(|| match serving::check_query(statement) {
                Ok(()) => Ok(replicated::renew_snapshot_after_catch_up(statement)?),
                Err(refusal) => or_postpone(refusal.into()),
            });
        }
        // Participants can be seen only now, if the server was promoted meanwhile.
        if was_standby && !pg::session::is_standby() {
            wait_for_participants();
        }
        if row_log::concerns(statement) {
            pg::callback(|| Ok(row_log::before_statement(statement)?));
        }
        if pg_sys::ParallelWorkerNumber < 0 && snapshot::may_concern(statement) {
            taken = pg::callback(|| {
                snapshot::before_statement(statement, &|| row_log::is_up_to_date(statement))
                    .or_else(|report| or_postpone(report.into()).map(|()| None))
            })
            .or(taken);
        }
        taken
    }
}
