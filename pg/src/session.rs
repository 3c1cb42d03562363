//! Facts about the current process and its session.

use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::compat::raw;
use crate::error::report::Report;
use crate::strings;

/// Whether this server only follows another one.
#[allow(unsafe_code)]
pub fn is_standby() -> bool {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::RecoveryInProgress() }
}

/// Whether a background worker makes the change, and not a client.
#[allow(unsafe_code)]
pub fn is_background_worker() -> bool {
    // SAFETY: reads a variable of the process.
    unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_BG_WORKER }
}

/// `now()`, in microseconds since 2000.
#[allow(unsafe_code)]
pub fn transaction_start() -> i64 {
    // SAFETY: reads the backend's transaction state.
    unsafe { pg_sys::GetCurrentTransactionStartTimestamp() }
}

/// The current user's name.
#[allow(unsafe_code)]
pub fn current_user() -> String {
    // SAFETY: a palloc'd name.
    unsafe { strings::text_of(pg_sys::GetUserNameFromId(pg_sys::GetUserId(), false)) }
}

/// Refuses a function whose effect does not roll back, or that waits for what
/// the transaction may hold.
#[allow(unsafe_code)]
pub fn not_in_a_block(function: &str) -> Result<(), Report> {
    // SAFETY: reads backend state.
    if unsafe { pg_sys::IsTransactionBlock() } {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            format!("{function} cannot run inside a transaction block"),
        ));
    }
    Ok(())
}

/// Whether this server is started by `pg_upgrade`.
#[allow(unsafe_code)]
pub fn is_major_upgrade() -> bool {
    // SAFETY: a variable of the postmaster, set before libraries are loaded.
    unsafe { pg_sys::IsBinaryUpgrade }
}

/// Triggers that run each other's statements.
#[allow(unsafe_code)]
pub fn trigger_depth() -> i32 {
    // SAFETY: reads a variable of the backend.
    unsafe { raw::pg_trigger_depth(std::ptr::null_mut()).value() as i32 }
}

/// The current user.
#[allow(unsafe_code)]
pub fn user_id() -> Oid {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::GetUserId() }
}

/// Whether the current user is a superuser.
#[allow(unsafe_code)]
pub fn is_superuser() -> bool {
    // SAFETY: the function takes no pointer, and pgrx guards the call against errors.
    unsafe { pg_sys::superuser() }
}

/// This process's id.
#[allow(unsafe_code)]
pub fn process_id() -> i32 {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::MyProcPid }
}

/// Whether the script of an extension is running.
#[allow(unsafe_code)]
pub fn is_creating_extension() -> bool {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::creating_extension }
}
