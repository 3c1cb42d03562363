//! Fails a waiting transaction, as PostgreSQL's own detector would: with 40P01 at the place where it waits.
//!
//! A backend can raise an error in another one only by cancelling its statement. So a verdict is stored in the victim's
//! slot, its statement is cancelled, and [`rewrite_cancel_error`] rewrites the resulting "canceling statement" error.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int};
use std::sync::atomic::Ordering;

use pg::clock::EPOCH;
use pg::compat::{self, raw};
use pgrx::prelude::*;

use crate::node::backend_slot::{
    LONGEST_DETAIL, backends_with_slots, cut, my_backend_slot, slot_of, slot_of_pid,
};
use crate::node::serving;
use crate::txn::counters::note_deadlock;

/// No verdict.
const NONE: u32 = 0;
/// A verdict is being written.
const WRITING: u32 = 1;
/// A verdict is ready to be read.
const GIVEN: u32 = 2;

/// Ends a wait for a lock, or for the DDL lock, with 40P01, if the process still waits as it did `since` (microseconds
/// of the Unix epoch). False if it does not, or if another process is ending it already.
pub fn end_wait(pid: i32, since: i64, detail: &str) -> bool {
    // SAFETY: finds the PGPROC or null; PGPROCs are never freed, and what is read may change any time, which is why the
    // backend checks again.
    unsafe {
        let process = pg_sys::BackendPidGetProc(pid);
        if process.is_null() {
            return false;
        }
        let transaction = compat::transaction_of(process);
        // The leader of a parallel query stands for its workers' waits.
        let waits_for_schema =
            slot_of(process).is_some_and(|slot| slot.schema_since() == Some(since));
        let still_waits = waits_for_schema
            || backends_with_slots().any(|(_, other, _)| {
                (other == process || (*other).lockGroupLeader == process)
                    && !(*other).waitLock.is_null()
                    && waiting_since(other) == since
            });
        transaction != 0 && still_waits && cancel_with_verdict(process, since, detail)
    }
}

/// Cancels the statement of a process with 40001, to free its locks. False if another process is doing so already.
pub fn cancel_statement(pid: i32, detail: &str) -> bool {
    // SAFETY: finds the PGPROC or null; PGPROCs are never freed.
    unsafe {
        let process = pg_sys::BackendPidGetProc(pid);
        !process.is_null() && cancel_with_verdict(process, 0, detail)
    }
}

/// Whether a process has appended changes to a log.
pub fn has_asked_log(pid: i32) -> bool {
    slot_of_pid(pid).is_some_and(|slot| slot.asked_log.load(Ordering::Acquire) != 0)
}

/// Stores a verdict and cancels the statement.
///
/// SAFETY: a valid PGPROC.
unsafe fn cancel_with_verdict(process: *mut pg_sys::PGPROC, since: i64, detail: &str) -> bool {
    // SAFETY: `process` is a valid PGPROC. Its fields may change at any time, so the victim checks the verdict again.
    unsafe {
        let transaction = compat::transaction_of(process);
        if transaction == 0 {
            return false;
        }
        let Some(slot) = slot_of(process) else { return false };
        let verdict = &slot.verdict;
        let state = verdict.state.load(Ordering::Acquire);
        let is_this = verdict.transaction.load(Ordering::Relaxed) == transaction
            && verdict.since.load(Ordering::Relaxed) == since;
        if state == WRITING || (state == GIVEN && is_this) {
            return false;
        }
        let (acquire, relaxed) = (Ordering::Acquire, Ordering::Relaxed);
        if verdict.state.compare_exchange(state, WRITING, acquire, relaxed).is_err() {
            return false;
        }
        let detail = cut(detail);
        for (to, from) in verdict.detail.iter().zip(detail.as_bytes()) {
            to.store(*from, relaxed);
        }
        verdict.length.store(detail.as_bytes().len() as u32, relaxed);
        verdict.since.store(since, relaxed);
        verdict.transaction.store(transaction, relaxed);
        verdict.state.store(GIVEN, Ordering::Release);
        libc::kill((*process).pid, libc::SIGINT) == 0
    }
}

/// Since when a process has been waiting for a lock, in microseconds of the
/// Unix epoch.
///
/// # Safety
/// `process` is a valid PGPROC.
pub unsafe fn waiting_since(process: *const pg_sys::PGPROC) -> i64 {
    // SAFETY: `process` is valid; the field is eight aligned bytes, which others may be writing.
    let since = unsafe { std::ptr::read_volatile(&raw const (*process).waitStart.value) };
    since as i64 + EPOCH
}

/// Rewrites the cancel error that a verdict has caused into the verdict's error. A frame without destructors.
///
/// # Safety
/// Called by errfinish with a report open.
pub unsafe fn rewrite_cancel_error() {
    const CANCELED: c_int = PgSqlErrorCode::ERRCODE_QUERY_CANCELED as c_int;
    const SERIALIZATION: c_int = PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE as c_int;
    const DEADLOCK: c_int = PgSqlErrorCode::ERRCODE_T_R_DEADLOCK_DETECTED as c_int;
    const NOT_FOUND: [c_int; 5] = [
        PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE as c_int,
        PgSqlErrorCode::ERRCODE_UNDEFINED_COLUMN as c_int,
        PgSqlErrorCode::ERRCODE_UNDEFINED_FUNCTION as c_int,
        PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT as c_int,
        PgSqlErrorCode::ERRCODE_INVALID_SCHEMA_NAME as c_int,
    ];
    // SAFETY: a report is open, and the setters copy their arguments.
    unsafe {
        let code = raw::geterrcode();
        if NOT_FOUND.contains(&code) && serving::may_lack_names(raw::geterrposition() > 0) {
            raw::errcode(SERIALIZATION);
            raw::errdetail_internal(
                c"This node has not applied all changes of the schema yet.".as_ptr(),
            );
            raw::errhint(c"Retry the transaction.".as_ptr());
        }
        if code != CANCELED {
            return;
        }
        let mut detail = [0u8; LONGEST_DETAIL + 1];
        if let Some(is_deadlock) = take_verdict(&mut detail) {
            if is_deadlock {
                note_deadlock();
                raw::errcode(DEADLOCK);
                raw::errmsg(c"deadlock detected".as_ptr());
            } else {
                raw::errcode(SERIALIZATION);
                raw::errmsg(
                    c"could not serialize access due to a concurrent change on another node"
                        .as_ptr(),
                );
            }
            let detail = CStr::from_bytes_until_nul(&detail).unwrap_or_default();
            let verbatim: *const c_char = c"%s".as_ptr();
            raw::errdetail_internal(verbatim, detail.as_ptr());
        }
    }
}

/// Discards a cancel whose verdict came while its transaction was being rolled back. Raises nothing.
pub fn discard_late_cancel() {
    if let Some(slot) = my_backend_slot()
        && slot
            .verdict
            .state
            .compare_exchange(GIVEN, NONE, Ordering::AcqRel, Ordering::Relaxed)
            .is_ok()
    {
        // SAFETY: the flag is a `sig_atomic_t` variable of this process.
        unsafe { pg_sys::QueryCancelPending = 0 };
    }
}

/// Consumes the verdict on this backend's running transaction, if any. Returns whether it is about a deadlock.
fn take_verdict(detail: &mut [u8; LONGEST_DETAIL + 1]) -> Option<bool> {
    let slot = my_backend_slot()?;
    let verdict = &slot.verdict;
    if verdict.state.load(Ordering::Acquire) != GIVEN {
        return None;
    }
    let is_meant = verdict.transaction.load(Ordering::Relaxed) == compat::local_transaction_id();
    let length = verdict.length.load(Ordering::Relaxed) as usize;
    for (to, from) in detail.iter_mut().zip(&verdict.detail).take(length) {
        *to = from.load(Ordering::Relaxed);
    }
    let is_deadlock = verdict.since.load(Ordering::Relaxed) != 0;
    verdict.state.store(NONE, Ordering::Release);
    is_meant.then_some(is_deadlock)
}
