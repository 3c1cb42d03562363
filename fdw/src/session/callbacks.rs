//! PostgreSQL's transaction callbacks. COMMIT and ABORT must not raise, and
//! with an xid an error there is a PANIC: their bodies run `quietly`.
#![allow(unsafe_code)]

use pg::error::{self, ErrorFields};
use pg::transaction::Subtransaction;
use pg::{Error, Report, callback, emit, quietly};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, SubXactEvent, XactEvent};

use super::{commit, definitions, idle, late_cancel, pool, properties, registry, subtransaction};
use crate::row_triggers;

/// Registers callbacks of the caches, and makes what all processes share; once, at load.
pub fn init() {
    if let Err(error) = pool::init() {
        let refusal = Report::new(
            PgSqlErrorCode::ERRCODE_SYSTEM_ERROR,
            "backends cannot share their sessions with other nodes",
        );
        emit(&ErrorFields::from(Error::from(refusal.detail(error.to_string()))).as_warning());
    }
    definitions::init();
    properties::init();
    row_triggers::init();
}

/// Has all sessions terminated cleanly when this process exits. Called once, with the first session.
pub fn terminate_at_exit() {
    // SAFETY: the function lives as long as the process.
    unsafe { pg_sys::on_proc_exit(Some(at_exit), pg_sys::Datum::from(0usize)) }
}

/// Sends Terminate on all sessions. A frame without destructors.
unsafe extern "C-unwind" fn at_exit(_code: i32, _arg: pg_sys::Datum) {
    let _ = quietly(|| {
        idle::begin_use();
        for slot in registry::slots() {
            if let Ok(Some(mut session)) = slot.try_lease() {
                session.connection.terminate();
            }
        }
        Ok(())
    });
}

/// The transaction callback. A frame without destructors.
///
/// # Safety
/// PostgreSQL is calling its transaction callbacks.
pub unsafe fn at_transaction(event: XactEvent::Type) {
    if registry::is_unused() {
        return;
    }
    if matches!(event, XactEvent::XACT_EVENT_COMMIT | XactEvent::XACT_EVENT_ABORT) {
        registry::forget_announced();
        late_cancel::resume_cancel(event == XactEvent::XACT_EVENT_COMMIT);
        row_triggers::forget();
    }
    match event {
        // SAFETY: PRE_ events may raise; nothing here has a destructor.
        XactEvent::XACT_EVENT_PRE_COMMIT => unsafe { callback(before_commit) },
        // SAFETY: PRE_ events may raise; nothing here has a destructor.
        XactEvent::XACT_EVENT_PRE_PREPARE => unsafe { callback(refuse_prepare) },
        XactEvent::XACT_EVENT_COMMIT => {
            if let Err(report) = quietly(commit::after_commit) {
                warn(&report);
            }
            if let Err(report) = quietly(idle::transaction_ended) {
                warn(&report);
            }
        }
        XactEvent::XACT_EVENT_ABORT => {
            if let Err(report) = quietly(commit::after_abort) {
                warn(&report);
            }
            if let Err(report) = quietly(idle::transaction_ended) {
                warn(&report);
            }
        }
        _ => {}
    }
}

/// The subtransaction callback. A frame without destructors.
///
/// # Safety
/// PostgreSQL is calling its subtransaction callbacks.
pub unsafe fn at_subtransaction(event: SubXactEvent::Type, _: Subtransaction) {
    if registry::is_unused() {
        return;
    }
    match event {
        // SAFETY: PRE_COMMIT_SUB may raise; nothing here has a destructor.
        SubXactEvent::SUBXACT_EVENT_PRE_COMMIT_SUB => unsafe {
            callback(subtransaction::before_release)
        },
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            row_triggers::forget();
            if let Err(report) = quietly(subtransaction::after_abort) {
                warn(&report);
            }
        }
        _ => {}
    }
}

fn before_commit() -> Result<(), Error> {
    row_triggers::check_all_fired()?;
    commit::before_commit()
}

fn warn(report: &error::ErrorFields) {
    let _ = quietly(|| {
        emit(&report.clone().as_warning());
        Ok(())
    });
}

/// PREPARE TRANSACTION by a user: the participants' second phase could not be
/// tied to a COMMIT PREPARED that comes at any time from any session.
fn refuse_prepare() -> Result<(), Error> {
    if registry::participants().is_empty() {
        return Ok(());
    }
    Err(Report::not_supported("cannot PREPARE a transaction that has used tables of other nodes")
        .hint("COMMIT it: a transaction over several nodes is committed in two phases by itself.")
        .into())
}
