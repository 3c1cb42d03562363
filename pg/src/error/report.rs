//! Errors as values until the border: a [`Report`] is what PostgreSQL's error
//! style guide asks for, and [`Report::raise`] is where it becomes one.

use pgrx::pg_sys::panic::{CaughtError, ErrorReport};
use pgrx::prelude::*;

use super::{Error, ErrorFields, SqlState};

/// A complete refusal or failure.
#[derive(Clone, Debug)]
pub struct Report {
    /// The most specific standard class.
    pub code: PgSqlErrorCode,
    /// One line, lower case start, no full stop.
    pub message: String,
    /// Facts, in full sentences.
    pub detail: Option<String>,
    /// Advice, in full sentences.
    pub hint: Option<String>,
    /// What another node answered, with the fields that only a hook's border
    /// can pass on: schema, table, constraint, context.
    remote: Option<Box<Error>>,
    /// The SQLSTATE that `code` was made from, which may be one that pgrx does not know.
    original: Option<SqlState>,
}

impl Report {
    /// A report without detail and hint.
    pub fn new(code: PgSqlErrorCode, message: impl Into<String>) -> Self {
        Report {
            code,
            message: message.into(),
            detail: None,
            hint: None,
            remote: None,
            original: None,
        }
    }

    /// A report with SQLSTATE 0A000. A planner that fails with it leaves the statement to the next one.
    pub fn not_supported(message: impl Into<String>) -> Self {
        Report::new(PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED, message)
    }

    /// A report with SQLSTATE XX000, for what only a bug can cause.
    pub fn internal(message: impl Into<String>) -> Self {
        Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, message)
    }

    /// Makes another node's error this node's own, so that no caller takes it for a failure of its connection.
    pub fn into_local(self) -> Self {
        Report { remote: None, ..self }
    }

    /// Replaces the SQLSTATE.
    pub fn code(self, code: PgSqlErrorCode) -> Self {
        Report { code, ..self }
    }

    /// Replaces the SQLSTATE by any, such as one that a user has raised.
    pub fn with_sqlstate(self, sqlstate: SqlState) -> Self {
        Report { code: PgSqlErrorCode::from(sqlstate.packed()), original: Some(sqlstate), ..self }
    }

    /// The SQLSTATE, also if `code` cannot hold it.
    pub fn sqlstate(&self) -> SqlState {
        let original = self.original.filter(|it| PgSqlErrorCode::from(it.packed()) == self.code);
        original.unwrap_or(SqlState::from_packed(self.code as i32))
    }

    /// Sets the detail.
    pub fn detail(self, detail: impl Into<String>) -> Self {
        Report { detail: Some(detail.into()), ..self }
    }

    /// Sets the hint.
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Report { hint: Some(hint.into()), ..self }
    }

    /// Replaces the hint, also in a remote error that is forwarded.
    pub fn replace_hint(mut self, hint: &str) -> Self {
        if let Some(Error::Remote { error, .. }) = self.remote.as_deref_mut() {
            error.hint = Some(hint.as_bytes().to_vec());
        }
        self.hint(hint)
    }

    /// The SQLSTATE that the other server gave, or ours if it gave none.
    pub fn first_code(&self) -> String {
        let theirs = match self.remote.as_deref() {
            Some(Error::CouldNotConnect { error: Some(error), .. }) => error.sqlstate,
            _ => None,
        };
        theirs.unwrap_or(self.sqlstate()).as_str().to_owned()
    }

    /// The name of the node that raised the error, if it is a remote one.
    pub fn remote_node(&self) -> Option<&str> {
        match self.remote.as_deref()? {
            Error::Remote { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Raises ERROR. Never call it from Drop or from a COMMIT callback.
    pub fn raise(self) -> ! {
        let sqlstate = self.sqlstate();
        if let Some(remote) = self.remote {
            ErrorFields::from(*remote).note();
        } else if sqlstate.packed() != self.code as i32 {
            ErrorFields::error(sqlstate, self.message.as_str()).note();
        }
        let report = ErrorReport::new(self.code, self.message, "shardman");
        let report = match self.detail {
            Some(detail) => report.set_detail(detail),
            None => report,
        };
        let report = match self.hint {
            Some(hint) => report.set_hint(hint),
            None => report,
        };
        report.report(PgLogLevel::ERROR);
        unreachable!("a report at level ERROR does not return")
    }
}

/// Raises the [`Report`] of a failed result.
pub trait OrRaise<T> {
    /// The value, or an ERROR.
    fn or_raise(self) -> T;
}

impl<T> OrRaise<T> for Result<T, Report> {
    fn or_raise(self) -> T {
        self.unwrap_or_else(|report| report.raise())
    }
}

impl From<pgrx::spi::Error> for Report {
    /// Our own queries on our own catalogues failed: no user's mistake.
    fn from(error: pgrx::spi::Error) -> Self {
        Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, "could not query the shardman catalogs")
            .detail(error.to_string())
    }
}

impl From<ErrorFields> for Report {
    fn from(fields: ErrorFields) -> Self {
        Report {
            detail: fields.detail(),
            hint: fields.hint(),
            ..Report::internal(fields.message())
        }
        .with_sqlstate(SqlState::from_packed(fields.packed_sqlstate()))
    }
}

impl From<Error> for Report {
    fn from(error: Error) -> Self {
        let report = Report::from(ErrorFields::from(error.clone()));
        Report { remote: Some(Box::new(error)), ..report }
    }
}

impl cluster::recovery::Failure for Report {
    fn message(&self) -> &str {
        &self.message
    }

    fn is_unreachable(&self) -> bool {
        matches!(
            self.code,
            PgSqlErrorCode::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION
                | PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE
                | PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW
                | PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN
                | PgSqlErrorCode::ERRCODE_CRASH_SHUTDOWN
        )
    }
}

impl From<CaughtError> for Report {
    /// Converts an error that was raised and caught.
    fn from(caught: CaughtError) -> Self {
        Report::from(ErrorFields::from(caught))
    }
}

impl From<Report> for Error {
    fn from(report: Report) -> Self {
        match report.remote {
            Some(remote) => *remote,
            None => Error::Refused(Box::new(report)),
        }
    }
}

/// Sends a warning with detail and hint.
pub fn warn(message: String, detail: &str, hint: &str) {
    let warning =
        ErrorReport::new(PgSqlErrorCode::ERRCODE_WARNING, message, pgrx::function_name!());
    warning.set_detail(detail).set_hint(hint).report(PgLogLevel::WARNING);
}
