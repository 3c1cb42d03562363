//! Runs the transactions of background workers, and controls the current transaction.

use std::panic::AssertUnwindSafe;

use pgrx::PgTryBuilder;
use pgrx::prelude::*;

use crate::error::report::Report;

/// A subtransaction that begins or ends.
#[derive(Clone, Copy)]
pub struct Subtransaction {
    /// Its id. Subtransactions that have begun within it have greater ones.
    pub id: pg_sys::SubTransactionId,
    /// The id of the enclosing (sub)transaction.
    pub parent: pg_sys::SubTransactionId,
}

/// Runs `work` in a transaction of its own with a snapshot. An error, returned
/// or raised, rolls it back and is returned.
pub fn in_transaction<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    own_transaction(true, work)
}

/// Like [`in_transaction`], but the transaction is rolled back even if `work` succeeds.
pub fn in_rolled_back_transaction<R>(
    work: impl FnOnce() -> Result<R, Report>,
) -> Result<R, Report> {
    own_transaction(false, work)
}

#[allow(unsafe_code)]
fn own_transaction<R>(
    commits: bool,
    work: impl FnOnce() -> Result<R, Report>,
) -> Result<R, Report> {
    catching_errors(|| {
        // SAFETY: the worker is in no transaction; after an error `catching_errors` aborts the one that begins here.
        unsafe {
            pg_sys::SetCurrentStatementStartTimestamp();
            pg_sys::StartTransactionCommand();
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        }
        let value = work()?;
        // SAFETY: this function has started the transaction and pushed the snapshot.
        unsafe {
            pg_sys::PopActiveSnapshot();
            match commits {
                true => pg_sys::CommitTransactionCommand(),
                false => pg_sys::AbortCurrentTransaction(),
            }
        }
        Ok(value)
    })
}

/// Runs `work`, which begins and ends its transactions itself. An error rolls
/// back the one that is going on and is returned.
#[allow(unsafe_code)]
pub fn catching_errors<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    let done = PgTryBuilder::new(AssertUnwindSafe(work))
        .catch_others(|error| Err(Report::from(error)))
        .catch_rust_panic(|error| Err(Report::from(error)))
        .execute();
    if done.is_err() {
        // SAFETY: the error was taken off PostgreSQL's stack. Nothing happens if there is no transaction.
        unsafe { pg_sys::AbortCurrentTransaction() };
    }
    done
}

/// Runs `work` in a subtransaction. An error, returned or raised, rolls it back and is returned.
pub fn in_subtransaction<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    subtransaction(true, work)
}

/// Like [`in_subtransaction`], but the subtransaction is rolled back even if `work` succeeds.
pub fn run_and_roll_back<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    subtransaction(false, work)
}

#[allow(unsafe_code)]
fn subtransaction<R>(commits: bool, work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    // SAFETY: the subtransaction ends on every path, and the saved context and resource owner outlive it.
    unsafe {
        let (context, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        pg_sys::BeginInternalSubTransaction(std::ptr::null());
        let done = PgTryBuilder::new(AssertUnwindSafe(work))
            .catch_others(|error| Err(Report::from(error)))
            .execute();
        match done {
            Ok(_) if commits => pg_sys::ReleaseCurrentSubTransaction(),
            _ => pg_sys::RollbackAndReleaseCurrentSubTransaction(),
        }
        pg_sys::MemoryContextSwitchTo(context);
        pg_sys::CurrentResourceOwner = owner;
        done
    }
}

/// Makes the changes of the current command visible to the following ones.
#[allow(unsafe_code)]
pub fn next_command() {
    // SAFETY: the function takes no pointer, and pgrx guards the call against errors.
    unsafe { pg_sys::CommandCounterIncrement() }
}

/// Defers all deferrable constraints, until the transaction ends or [`check_deferred`] is called.
pub fn defer_constraints() {
    set_all_constraints(true);
}

/// Runs the deferred checks as the current user, and makes all constraints immediate.
pub fn check_deferred() {
    set_all_constraints(false);
}

/// Runs `SET CONSTRAINTS ALL DEFERRED` or `IMMEDIATE` on this server alone.
#[allow(unsafe_code)]
pub fn set_all_constraints(is_deferred: bool) {
    // SAFETY: guarded, in a transaction that is not aborted; the node stands for SET
    // CONSTRAINTS ALL and lives through the call.
    unsafe {
        let mut all =
            PgBox::<pg_sys::ConstraintsSetStmt>::alloc_node(pg_sys::NodeTag::T_ConstraintsSetStmt);
        all.constraints = std::ptr::null_mut();
        all.deferred = is_deferred;
        pg_sys::AfterTriggerSetState(all.as_ptr());
    }
}

/// The running transaction's isolation level.
#[allow(unsafe_code)]
pub fn isolation() -> u32 {
    // SAFETY: only this process's main thread writes the state that is read.
    unsafe { pg_sys::XactIsoLevel as u32 }
}

/// The id of the current subtransaction within its transaction.
#[allow(unsafe_code)]
pub fn subtransaction_id() -> pg_sys::SubTransactionId {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::GetCurrentSubTransactionId() }
}

/// 1 in a transaction, and one more for each open subtransaction.
#[allow(unsafe_code)]
pub fn nest_level() -> i32 {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::GetCurrentTransactionNestLevel() }
}

/// Whether a transaction block is open, explicit or implicit.
#[allow(unsafe_code)]
pub fn is_in_block() -> bool {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::IsTransactionBlock() }
}

/// Whether a transaction is open that can read the catalogues.
#[allow(unsafe_code)]
pub fn is_in_progress() -> bool {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::IsTransactionState() }
}

/// Whether the transaction block has failed and waits for ROLLBACK.
#[allow(unsafe_code)]
pub fn has_failed() -> bool {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::IsAbortedTransactionBlockState() }
}

/// Whether the transaction is READ ONLY.
#[allow(unsafe_code)]
pub fn is_read_only() -> bool {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::XactReadOnly }
}

/// Runs `work`, which completes earlier changes, although the transaction may have been made READ ONLY since.
#[allow(unsafe_code)]
pub fn ignoring_read_only<R>(work: impl FnOnce() -> R) -> R {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            // SAFETY: a plain variable of this process.
            unsafe { pg_sys::XactReadOnly = self.0 };
        }
    }
    let _restore = Restore(is_read_only());
    // SAFETY: a plain variable of this process.
    unsafe { pg_sys::XactReadOnly = false };
    work()
}

/// The id of the top transaction; invalid if it has none yet.
#[allow(unsafe_code)]
pub fn xid_if_any() -> pg_sys::TransactionId {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::GetTopTransactionIdIfAny() }
}

/// When the client's current statement began.
#[allow(unsafe_code)]
pub fn statement_start() -> pg_sys::TimestampTz {
    // SAFETY: the function only reads this backend's transaction state.
    unsafe { pg_sys::GetCurrentStatementStartTimestamp() }
}

/// The transaction id that this server will assign next, with its epoch.
#[allow(unsafe_code)]
pub fn next_xid() -> u64 {
    // SAFETY: the function takes no pointer, and reads shared memory under its lock.
    unsafe { pg_sys::ReadNextFullTransactionId().value }
}

/// Extends a recent transaction id of this server with its epoch.
pub fn full_xid(xid: u32) -> u64 {
    let next = next_xid();
    next - u64::from((next as u32).wrapping_sub(xid))
}
