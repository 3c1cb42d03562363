//! Whether a transaction has done anything that the log could not run again.
//!
//! What is known to be harmless is listed; anything else makes the entry an
//! intent, which costs an entry more and is always right.

use std::cell::Cell;

use pg::{compat, transaction};
use pgrx::prelude::*;

use super::other_than_logs;
use crate::catalog::own_work::is_own_work;

thread_local! {
    /// The last transaction that has done work which the log could not replay.
    static DONE_IN: Cell<pg_sys::LocalTransactionId> = const { Cell::new(0) };
}

/// Whether the current transaction has done work that the log could not replay.
pub fn is_done() -> bool {
    let isolation = transaction::isolation();
    // A serializable transaction may still fail when everything is decided.
    DONE_IN.get() == compat::local_transaction_id() || isolation == pg_sys::XACT_SERIALIZABLE
}

/// Records other work if the statement that is about to be executed is a user's write.
///
/// # Safety
/// `statement` is a valid QueryDesc.
#[allow(unsafe_code)]
pub unsafe fn note_query(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: `statement` is a valid QueryDesc, and each has a planned statement.
    let changes_nothing = unsafe {
        let plan = (*statement).plannedstmt;
        (*plan).commandType == pg_sys::CmdType::CMD_SELECT && !(*plan).hasModifyingCTE
    };
    if !changes_nothing && !is_own_work() {
        DONE_IN.set(compat::local_transaction_id());
        // SAFETY: `statement` is about to be started, and has just been found to write.
        if !unsafe { other_than_logs::writes_nothing_else(statement) } {
            other_than_logs::note_other_work();
        }
    }
}

/// Records other work for a utility statement that PostgreSQL runs as it is, unless it is known to be harmless.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn note_utility(
    statement: *mut pg_sys::Node,
    context: pg_sys::ProcessUtilityContext::Type,
) {
    use pg_sys::NodeTag::*;
    let is_part = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND;
    if is_part || is_own_work() {
        return;
    }
    // SAFETY: `statement` is a valid node, which begins with its tag.
    let is_harmless = matches!(
        unsafe { (*statement).type_ },
        T_TransactionStmt
            | T_VariableSetStmt
            | T_VariableShowStmt
            | T_ExplainStmt
            | T_PrepareStmt
            | T_ExecuteStmt
            | T_DeallocateStmt
            | T_DeclareCursorStmt
            | T_FetchStmt
            | T_ClosePortalStmt
            | T_DiscardStmt
            | T_LoadStmt
            | T_LockStmt
            | T_ConstraintsSetStmt
            | T_CheckPointStmt
            // The statements that these run are checked one by one.
            | T_DoStmt
            | T_CallStmt
    );
    // SAFETY: `statement` is a valid utility statement.
    if unsafe { other_than_logs::is_bulk_write(statement) } {
        DONE_IN.set(compat::local_transaction_id());
    } else if !is_harmless {
        note_other_work();
    }
}

/// Records that the current transaction does work that the log could not replay.
pub fn note_other_work() {
    DONE_IN.set(compat::local_transaction_id());
    other_than_logs::note_other_work();
}
