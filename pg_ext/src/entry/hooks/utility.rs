//! ProcessUtility_hook: managed DDL, and the commands that nodes send each other.
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ptr;

use fdw::calls::Call;
use fdw::node_statement;
use pg::compat::raw;
use pg::restart::UtilityRestart;
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::repeat::repeat;
use super::{calls, changed_names, copy, guarded, truncate};
use crate::catalog::event_triggers::EventTriggers;
use crate::ddl::{self, Finish, Reach, Received, Step};
use crate::entry::{gateway, utility};
use crate::rpc::{call_session, first_node};
use crate::tables::references;
use crate::tables::unique::{self, KeyMaintenance};
use crate::txn::statement_snapshot::CopySnapshot;
use crate::txn::sync_commit::wait;
use crate::txn::{advisory, failover_wait, held_cursors, lasting_effects};

/// The hook that was there before us.
static mut PREVIOUS: pg_sys::ProcessUtility_hook_type = None;

/// Disables JIT until it is dropped. The extension's queries read the catalogues, where the planner expects many rows
/// from functions that return one: compiling them takes seconds, running them almost no time.
struct JitDisabled {
    was_enabled: bool,
}

impl JitDisabled {
    fn begin() -> JitDisabled {
        // SAFETY: only this backend's main thread uses the variables behind settings.
        unsafe {
            let was_enabled = pg_sys::jit_enabled;
            pg_sys::jit_enabled = false;
            JitDisabled { was_enabled }
        }
    }
}

impl Drop for JitDisabled {
    fn drop(&mut self) {
        // SAFETY: only this backend's main thread uses the variables behind settings.
        unsafe { pg_sys::jit_enabled = self.was_enabled };
    }
}

/// What the guarded part decided, as plain data.
#[derive(Clone, Copy)]
#[repr(C)]
struct Decision {
    /// The statement to run; null if there is nothing left to run.
    statement: *mut pg_sys::PlannedStmt,
    /// Whether `statement` is the caller's own tree.
    is_original: bool,
    /// The command tag to report if nothing is left to run.
    tag: pg_sys::CommandTag::Type,
    /// The kind of statement on leaves, if another node has sent one.
    received: Option<Received>,
    /// The nodes on which the statement takes effect.
    reach: Reach,
    /// What to do afterwards; null for nothing. Freed with its memory context.
    finish: *mut Finish,
    /// What to do for unique keys after `finish`; null for nothing. Freed with its memory context.
    later: *mut KeyMaintenance,
}

pub fn install() {
    // SAFETY: hooks are set while the postmaster loads libraries, before any
    // backend exists.
    unsafe {
        PREVIOUS = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(process_utility);
    }
}

#[allow(clippy::too_many_arguments)]
unsafe extern "C-unwind" fn process_utility(
    pstmt: *mut pg_sys::PlannedStmt,
    query_string: *const c_char,
    read_only_tree: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    params: pg_sys::ParamListInfo,
    query_env: *mut pg_sys::QueryEnvironment,
    dest: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: the arguments are PostgreSQL's own; the frame holds plain data only, so an error may jump over it.
    unsafe {
        let attempt = |pstmt| {
            run(pstmt, query_string, read_only_tree, context, params, query_env, dest, completion)
        };
        if is_begin((*pstmt).utilityStmt) {
            return attempt(pstmt);
        }
        let mut restart = None;
        if context != pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL {
            lasting_effects::note_utility((*(*pstmt).utilityStmt).type_);
        } else if pg::callback(|| Ok(failover_wait::may_utility_wait())) {
            restart = UtilityRestart::begin(pstmt);
        }
        failover_wait::note_work();
        match restart {
            Some(restart) => {
                if let Some(error) = failover_wait::catch_curable(&restart, || attempt(pstmt)) {
                    repeat(restart, error, |restart| restart.start().map(attempt).is_some());
                }
            }
            None => attempt(pstmt),
        }
        // A procedure may have begun another transaction.
        failover_wait::note_work();
    }
}

/// Runs the statement once.
///
/// SAFETY: the arguments are those of `ProcessUtility`.
#[allow(clippy::too_many_arguments)]
unsafe fn run(
    pstmt: *mut pg_sys::PlannedStmt,
    query_string: *const c_char,
    read_only_tree: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    params: pg_sys::ParamListInfo,
    query_env: *mut pg_sys::QueryEnvironment,
    dest: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: the frame holds plain data only, so an error may jump over it.
    unsafe {
        if call_session::is_calling() {
            pg::callback(|| Ok(call_session::check_utility((*pstmt).utilityStmt)?));
        }
        let is_top_level = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL;
        if first_node::is_gateway_session() {
            pg::callback(|| Ok(gateway::before_utility((*pstmt).utilityStmt, is_top_level)?));
        }
        let decision = before(pstmt, query_string, context);
        if is_top_level
            && let Some(call) = Call::of_utility(pstmt, params, dest)
            && calls::before_top_level(Some(call))
        {
            return;
        }
        if let Some(received) = decision.received {
            let statement = (*pstmt).utilityStmt;
            match received {
                Received::Copy => copy::receive(statement.cast(), query_string, completion),
                Received::Truncate => truncate::receive(statement.cast(), completion),
            }
        } else if !decision.statement.is_null() {
            let read_only = read_only_tree && decision.is_original;
            let next = match PREVIOUS {
                Some(previous) => previous,
                None => raw::standard_ProcessUtility,
            };
            // A ROLLBACK may free its own statement.
            let outdates_plans = changed_names::outdates_plans((*decision.statement).utilityStmt);
            let held_cursor = held_cursors::declared_by((*decision.statement).utilityStmt);
            // An error leaves this as it is: the next statement sets it again.
            let outer = ddl::enter(decision.reach);
            let copied = fdw::begin_counting();
            let snapshot =
                pg::callback(|| Ok(CopySnapshot::begin((*decision.statement).utilityStmt)));
            next(
                decision.statement,
                query_string,
                read_only,
                EventTriggers::context_for(context),
                params,
                query_env,
                dest,
                completion,
            );
            if let Some(snapshot) = snapshot {
                guarded(|| snapshot.end());
            }
            if let Some(name) = held_cursor {
                held_cursors::record(name);
            }
            if outdates_plans {
                guarded(changed_names::invalidate_plans);
            }
            // COPY fires triggers by itself.
            if unique::has_pending_changes() {
                pg::callback(|| Ok(unique::flush_statement()?));
            }
            if references::has_pending_changes() {
                pg::callback(|| Ok(references::enforce_pending()?));
            }
            ddl::enter(outer);
            let copied = fdw::end_counting(copied);
            if !completion.is_null() {
                (*completion).nprocessed += copied;
            }
        } else if !completion.is_null() {
            (*completion).commandTag = decision.tag;
            (*completion).nprocessed = 0;
        }
        if !decision.finish.is_null() {
            // `before` has leaked both into a context that outlives the statement.
            pg::callback(|| {
                let _no_jit = JitDisabled::begin();
                Ok((*decision.finish).run()?)
            });
        }
        if !decision.later.is_null() {
            pg::callback(|| {
                let _no_jit = JitDisabled::begin();
                Ok((*decision.later).run()?)
            });
        }
    }
}

/// Decides how the statement runs. A frame without destructors, so errors keep all their fields.
unsafe fn before(
    pstmt: *mut pg_sys::PlannedStmt,
    query_string: *const c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Decision {
    let untouched = Decision {
        statement: pstmt,
        is_original: true,
        tag: pg_sys::CommandTag::CMDTAG_SET,
        received: None,
        reach: Reach::ThisNode,
        finish: ptr::null_mut(),
        later: ptr::null_mut(),
    };
    let decide = || {
        // SAFETY: pstmt is a valid utility statement for the duration of the call.
        unsafe { wait::before_utility((*pstmt).utilityStmt) };
        // SAFETY: `pstmt` holds a valid utility statement for the duration of the call.
        if unsafe { discards_all((*pstmt).utilityStmt) } {
            let at_top = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL;
            // SAFETY: a guarded call. It raises what the statement would, which must leave the locks held.
            unsafe { pg_sys::PreventInTransactionBlock(at_top, c"DISCARD ALL".as_ptr()) };
            advisory::release_all()?;
        }
        // SAFETY: `pstmt` holds a valid utility statement for the duration of the call.
        if unsafe { rolls_back((*pstmt).utilityStmt) } {
            node_statement::roll_back();
        }
        // SAFETY: `pstmt` holds a valid utility statement for the duration of the call.
        let later = unsafe { unique::before((*pstmt).utilityStmt) }?;
        let later = later.map_or(ptr::null_mut(), |later| {
            PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(later)
        });
        // SAFETY: pstmt is a valid utility statement for the duration of the call.
        let step = unsafe { utility::before_utility(pstmt, query_string, context) }?;
        let untouched = Decision { reach: step.reach(), later, ..untouched };
        Ok(match step {
            Step::Pass => untouched,
            Step::Receive(received) => Decision { received: Some(received), ..untouched },
            Step::Done => Decision { statement: ptr::null_mut(), ..untouched },
            Step::Only(finish) => {
                let finish = PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(finish);
                let tag = pg_sys::CommandTag::CMDTAG_VACUUM;
                Decision { statement: ptr::null_mut(), tag, finish, ..untouched }
            }
            Step::DoneAs(tag) => Decision { statement: ptr::null_mut(), tag, ..untouched },
            Step::Run { statement, finish } => {
                let is_original = statement.is_null();
                let statement = if statement.is_null() { pstmt } else { statement };
                let finish = finish.map_or(ptr::null_mut(), |finish| {
                    PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(finish)
                });
                Decision { statement, is_original, finish, ..untouched }
            }
        })
    };
    // SAFETY: this frame and its callers hold nothing that has a destructor.
    unsafe { pg::callback(decide) }
}

/// Whether the statement is ROLLBACK or ROLLBACK TO SAVEPOINT.
///
/// SAFETY: a valid statement.
unsafe fn rolls_back(statement: *const pg_sys::Node) -> bool {
    use pg_sys::TransactionStmtKind::{TRANS_STMT_ROLLBACK, TRANS_STMT_ROLLBACK_TO};
    // SAFETY: the cast follows the tag.
    unsafe {
        (*statement).type_ == pg_sys::NodeTag::T_TransactionStmt
            && matches!(
                (*statement.cast::<pg_sys::TransactionStmt>()).kind,
                TRANS_STMT_ROLLBACK | TRANS_STMT_ROLLBACK_TO
            )
    }
}

/// Whether the statement is DISCARD ALL.
///
/// SAFETY: a valid statement.
unsafe fn discards_all(statement: *const pg_sys::Node) -> bool {
    // SAFETY: the cast follows the tag.
    unsafe {
        (*statement).type_ == pg_sys::NodeTag::T_DiscardStmt
            && (*statement.cast::<pg_sys::DiscardStmt>()).target == pg_sys::DiscardMode::DISCARD_ALL
    }
}

/// SAFETY: a valid statement.
unsafe fn is_begin(statement: *mut pg_sys::Node) -> bool {
    use pg_sys::TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_START};
    // SAFETY: the cast follows the tag.
    unsafe {
        pg::nodes::is_a(statement, pg_sys::NodeTag::T_TransactionStmt)
            && matches!(
                (*statement.cast::<pg_sys::TransactionStmt>()).kind,
                TRANS_STMT_BEGIN | TRANS_STMT_START
            )
    }
}
