//! Errors of workers, as values and as what the log keeps of them.

use cluster::NodeId;
use pg::Report;
use pgrx::prelude::*;

/// Precedes the SQLSTATE at the end of a message.
const CODE: &str = " (SQLSTATE ";
/// Precedes the hint. The hint stands before the SQLSTATE, so that version 0.2.0 reads it as part of the message.
const HINT: &str = " (HINT: ";

/// Formats an error as the one line that the metadata log keeps.
pub fn line(report: &Report) -> String {
    let detail = report.detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default();
    let code = report.sqlstate();
    let code = code.as_str();
    let hint = report.hint.as_ref().map_or(String::new(), |hint| format!("{HINT}{hint})"));
    format!("{}{detail}{hint}{CODE}{code})", report.message)
}

/// Splits the result of [`line()`] into SQLSTATE, message and hint. The detail remains part of the message.
pub fn from_line(line: &str) -> Report {
    let unknown = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let Some((message, rest)) = line.rsplit_once(CODE) else { return Report::new(unknown, line) };
    let report = match message.strip_suffix(')').and_then(|it| it.rsplit_once(HINT)) {
        // A hint that another SQLSTATE follows belongs to the quoted error of another job.
        Some((message, hint)) if !hint.contains(CODE) => Report::new(unknown, message).hint(hint),
        _ => Report::new(unknown, message),
    };
    match pg::SqlState::parse(rest.trim_end_matches(')')) {
        Some(sqlstate) => report.with_sqlstate(sqlstate),
        None => report,
    }
}

/// Whether a retry may succeed: a node or the leader was unreachable, or another transaction conflicted.
pub fn is_transient(report: &Report) -> bool {
    use PgSqlErrorCode::*;
    matches!(
        report.code,
        ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION
            | ERRCODE_CONNECTION_EXCEPTION
            | ERRCODE_CONNECTION_FAILURE
            | ERRCODE_CONNECTION_DOES_NOT_EXIST
            | ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN
            | ERRCODE_CANNOT_CONNECT_NOW
            | ERRCODE_ADMIN_SHUTDOWN
            | ERRCODE_CRASH_SHUTDOWN
            | ERRCODE_T_R_SERIALIZATION_FAILURE
            | ERRCODE_T_R_DEADLOCK_DETECTED
            | ERRCODE_LOCK_NOT_AVAILABLE
            | ERRCODE_TOO_MANY_CONNECTIONS
    )
}

/// The error for a node id that no member has.
pub fn unknown_node(node: NodeId) -> Report {
    let code = PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT;
    Report::new(code, format!("node {node} does not exist")).hint("Look at shardman.nodes.")
}
