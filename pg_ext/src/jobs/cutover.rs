//! The short transaction, on all nodes, that ends a long job.

use std::ffi::CString;

use fdw::session;
use pg::Report;
use pgrx::PgTryBuilder;
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::rpc::peers;

/// Limits the lock waits of a cutover, because all later requests for the lock queue behind it.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '1s'";

/// Runs managed DDL as the job's owner, in the current transaction. Fails with the transient 55P03 if a lock is not
/// granted in time, or a partition is being moved.
pub fn run_as(owner: &str, sql: &str) -> Result<(), Report> {
    let _acting = ActingAs::user(role_of(owner)?);
    set_short_lock_timeout()?;
    PgTryBuilder::new(|| Ok(Spi::run(sql)?))
        .catch_when(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE, |error| {
            let mut report = Report::from(error);
            report.code = PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE;
            Err(report)
        })
        .execute()
}

/// The role that a job belongs to.
#[allow(unsafe_code)]
pub fn role_of(owner: &str) -> Result<pg_sys::Oid, Report> {
    let name = CString::new(owner).unwrap_or_default();
    // SAFETY: `name` is a C string that outlives the call.
    let role = unsafe { pg_sys::get_role_oid(name.as_ptr(), true) };
    if role == pg_sys::InvalidOid {
        let code = PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT;
        return Err(Report::new(code, format!("role \"{owner}\" does not exist any more"))
            .hint("A job runs as the role that submitted it. Submit it again as another role."));
    }
    Ok(role)
}

/// Sets a short `lock_timeout` for the current transaction on all active nodes.
pub fn set_short_lock_timeout() -> Result<(), Report> {
    let others = peers::others()?;
    Spi::run(LOCK_TIMEOUT)?;
    Ok(session::execute_on_all(&others, LOCK_TIMEOUT)?)
}
