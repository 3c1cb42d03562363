//! Facts about the current process and its session.

use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::compat::raw;
use crate::error::report::Report;
use crate::{syscache, transaction};

/// The role of `session_user`.
#[allow(unsafe_code)]
pub fn session_user_id() -> Oid {
    // SAFETY: reads a variable of the backend.
    unsafe { pg_sys::GetSessionUserId() }
}

/// Whether the server was built with assertions.
pub fn has_assertions() -> bool {
    static IS_ON: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *IS_ON.get_or_init(|| crate::guc::value_of(c"debug_assertions") == "on")
}

/// Whether this server is in recovery.
#[allow(unsafe_code)]
pub fn is_standby() -> bool {
    // SAFETY: the function takes no pointer, and only reads shared memory.
    unsafe { pg_sys::RecoveryInProgress() }
}

/// Whether this server is started by `pg_upgrade`.
#[allow(unsafe_code)]
pub fn is_major_upgrade() -> bool {
    // SAFETY: a variable of the postmaster, set before libraries are loaded.
    unsafe { pg_sys::IsBinaryUpgrade }
}

/// This process's id.
#[allow(unsafe_code)]
pub fn process_id() -> i32 {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::MyProcPid }
}

/// Whether this process is a background worker.
pub fn is_background_worker() -> bool {
    backend_type() == pg_sys::BackendType::B_BG_WORKER
}

/// The current user.
#[allow(unsafe_code)]
pub fn user_id() -> Oid {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::GetUserId() }
}

/// The current user's name.
pub fn current_user() -> String {
    syscache::role_name(user_id())
}

/// Whether the current user is a superuser.
#[allow(unsafe_code)]
pub fn is_superuser() -> bool {
    // SAFETY: the function takes no pointer, and pgrx guards the call against errors.
    unsafe { pg_sys::superuser() }
}

/// Whether the script of an extension is running.
#[allow(unsafe_code)]
pub fn is_creating_extension() -> bool {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::creating_extension }
}

/// The current nesting level of triggers, as `pg_trigger_depth()` returns it.
#[allow(unsafe_code)]
pub fn trigger_depth() -> i32 {
    // SAFETY: only this process's main thread writes the state that is read.
    unsafe { raw::pg_trigger_depth(std::ptr::null_mut()).value() as i32 }
}

/// `now()`, in microseconds since 2000.
#[allow(unsafe_code)]
pub fn transaction_start() -> i64 {
    // SAFETY: reads the backend's transaction state.
    unsafe { pg_sys::GetCurrentTransactionStartTimestamp() }
}

/// Refuses `function` in a transaction block: its effect does not roll back, or it waits for what the block may hold.
pub fn not_in_a_block(function: &str) -> Result<(), Report> {
    if transaction::is_in_block() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            format!("{function} cannot run inside a transaction block"),
        ));
    }
    Ok(())
}

/// The kind of this process.
#[allow(unsafe_code)]
pub fn backend_type() -> pg_sys::BackendType::Type {
    // SAFETY: only this process's main thread writes the variable.
    unsafe { pg_sys::MyBackendType }
}

/// Whether the trigger of a foreign key runs the current query.
#[allow(unsafe_code)]
pub fn is_referential_query() -> bool {
    // SAFETY: reads a variable of this backend.
    unsafe { pg_sys::InNoForceRLSOperation() }
}

/// This server's data directory.
#[allow(unsafe_code)]
pub fn data_directory() -> std::path::PathBuf {
    // SAFETY: DataDir is set before any library is loaded and never changed.
    unsafe { crate::strings::text_of(pg_sys::DataDir) }.into()
}

/// Whether the control file says that the server replays WAL from an archive or a primary, or did so when it crashed.
/// Only for use before recovery begins, while nothing writes that file.
#[allow(unsafe_code)]
pub fn was_in_archive_recovery() -> bool {
    let mut is_intact = false;
    // SAFETY: DataDir is set before any library is loaded; the function returns a palloc'd copy or raises.
    unsafe {
        let control = pg_sys::get_controlfile(pg_sys::DataDir, &raw mut is_intact);
        let state = (*control).state;
        pg_sys::pfree(control.cast());
        is_intact && state == pg_sys::DBState::DB_IN_ARCHIVE_RECOVERY
    }
}

/// Whether the session has a temporary schema, which it keeps when its objects are dropped.
#[allow(unsafe_code)]
pub fn has_temporary_objects() -> bool {
    let (mut temporary, mut toast) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: reads two variables of the backend.
    unsafe { pg_sys::GetTempNamespaceState(&raw mut temporary, &raw mut toast) };
    temporary != pg_sys::InvalidOid
}
