//! Statements within CREATE SCHEMA. They have no text of their own that could be sent to other nodes.

use pg::Report;
use pg::lists::cells;
use pgrx::pg_sys::NodeTag::{T_CreateSchemaStmt, T_CreateSeqStmt, T_CreateTrigStmt, T_GrantStmt};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::target::sharded_target;
use crate::ddl::sequences::names_managed_sequence;
use crate::node::session_kind::is_node_session;
use crate::settings;

/// Refuses elements that would not have on all nodes the effect that they have as statements of their own.
///
/// # Safety
/// `statement` is a valid utility statement; `is_part` says whether it runs as a part of another.
#[allow(unsafe_code)]
pub unsafe fn check(statement: *mut pg_sys::Node, is_part: bool) -> Result<(), Report> {
    // SAFETY: the statement is valid and the cast follows its tag; `creating_extension` is a backend variable.
    let detail = unsafe {
        if pg_sys::creating_extension || is_node_session() || is_broadcasting() {
            return Ok(());
        }
        match (*statement).type_ {
            T_CreateSchemaStmt if settings::broadcast_ddl() => {
                let mut all = cells((*statement.cast::<pg_sys::CreateSchemaStmt>()).schemaElts);
                all.any(|it| pg::nodes::is_a(it, T_CreateSeqStmt))
                    .then_some("Its sequence would give the same values on each node.")
            }
            T_GrantStmt | T_CreateTrigStmt
                if is_part && settings::sync_schema() && !settings::broadcast_ddl() =>
            {
                (sharded_target(statement)?.is_some() || names_managed_sequence(statement)?)
                    .then_some("Its GRANT or CREATE TRIGGER would hold on this node only.")
            }
            _ => None,
        }
    };
    match detail {
        Some(detail) if !registry()?.members().is_empty() => {
            Err(Report::not_supported("cannot run this statement as an element of CREATE SCHEMA")
                .detail(detail)
                .hint("Create the schema first, and run the statement by itself."))
        }
        _ => Ok(()),
    }
}
