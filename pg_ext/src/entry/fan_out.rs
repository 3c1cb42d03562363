//! `shardman.fan_out`: reports the statements that are not limited to one partition of a table.
#![allow(unsafe_code)]

use pg::Report;
use pgrx::prelude::*;

use crate::catalog::database;
use crate::catalog::own_work::is_own_work;
use crate::node::session_kind::is_node_session;
use crate::schema_change;
use crate::settings::{self, FanOut};

/// Logs or refuses a client's statement that fans out.
///
/// # Safety
/// `statement` has been started, and is going to run.
pub unsafe fn check(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    let is_clients = settings::fan_out() != FanOut::Allow
        && pg::session::backend_type() == pg_sys::BackendType::B_BACKEND
        && database::in_cluster_database()
        && !is_node_session()
        && !is_own_work()
        // Building a key reads the whole table.
        && !schema_change::is_going_on();
    // SAFETY: `statement` has been started.
    if !is_clients || !unsafe { fdw::fans_out(statement) } {
        return Ok(());
    }
    if settings::fan_out() == FanOut::Log {
        // SAFETY: a statement's text is null or a C string.
        log!("shardman: statement fans out: {}", unsafe {
            pg::strings::text_of((*statement).sourceText)
        });
        return Ok(());
    }
    Err(Report::new(PgSqlErrorCode::ERRCODE_STATEMENT_TOO_COMPLEX, "the statement is not limited to one partition of a table")
        .detail("shardman.fan_out is set to error.")
        .hint("Name one value of each table's distribution columns, or set shardman.fan_out to allow for this statement."))
}
