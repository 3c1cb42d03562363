//! A fast path of the planner that fails with an internal error declines, so that the general plan runs.
//!
//! That covers panics and the errors that a fast path returns. One that PostgreSQL raises goes on, since only a rollback
//! releases what PostgreSQL holds at that moment.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use pg::{Error, Report, failpoint};
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::prelude::*;

use crate::txn::counters;

/// Runs the fast path `name`, which must not change the query. `None` if it has failed.
pub fn attempt<R>(name: &str, plan: impl FnOnce() -> Result<R, Error>) -> Result<Option<R>, Error> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        failpoint::panic_at(name);
        plan()
    }));
    let reason = match outcome {
        Ok(Err(Error::Refused(report))) if is_internal(&report) => report.message,
        Ok(planned) => return planned.map(Some),
        // PostgreSQL's errors unwind with a payload of pgrx's own.
        Err(payload) => match (payload.downcast_ref::<String>(), payload.downcast_ref::<&str>()) {
            (Some(message), _) => message.clone(),
            (_, Some(message)) => (*message).to_owned(),
            _ => resume_unwind(payload),
        },
    };
    counters::note_planner_failure();
    let message = format!("fast path \"{name}\" has failed: {reason}");
    ErrorReport::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, message, pgrx::function_name!())
        .set_detail("The statement is planned without it.")
        .report(PgLogLevel::LOG);
    Ok(None)
}

fn is_internal(report: &Report) -> bool {
    report.code == PgSqlErrorCode::ERRCODE_INTERNAL_ERROR && report.remote_node().is_none()
}
