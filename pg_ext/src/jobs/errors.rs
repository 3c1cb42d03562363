//! Errors of workers, as values and as what the log keeps of them.

use pg::Report;
use pgrx::prelude::*;

/// Precedes the SQLSTATE at the end of a message.
const CODE: &str = " (SQLSTATE ";

/// Formats an error as the one line that the metadata log keeps.
pub fn line(report: &Report) -> String {
    let detail = report.detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default();
    let code = pg::SqlState::from_packed(report.code as i32);
    let code = code.as_str();
    format!("{}{detail}{CODE}{code})", report.message)
}

/// Splits the result of [`line()`] into SQLSTATE and message.
pub fn from_line(line: &str) -> (PgSqlErrorCode, String) {
    let unknown = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let Some((message, rest)) = line.rsplit_once(CODE) else { return (unknown, line.to_owned()) };
    let code = pg::SqlState::parse(rest.trim_end_matches(')'));
    let code = code.map_or(unknown, |code| PgSqlErrorCode::from(code.packed()));
    (code, message.to_owned())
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
