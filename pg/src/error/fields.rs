//! The fields of an `ereport`, owned by Rust.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{CStr, c_char};

use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::ErrorData;
use pgrx::pg_sys::panic::{CaughtError, ErrorReport};

use super::kinds::Error;
use super::remote::RemoteError;
use super::sqlstate::SqlState;

/// Everything PostgreSQL shows of an error, as bytes in the database encoding.
#[derive(Clone, Debug, Default)]
pub struct ErrorFields {
    pub(super) level: i32,
    pub(super) sqlstate: i32,
    pub(super) message: Vec<u8>,
    pub(super) detail: Option<Vec<u8>>,
    pub(super) hint: Option<Vec<u8>>,
    pub(super) context: Option<Vec<u8>>,
    pub(super) schema: Option<Vec<u8>>,
    pub(super) table: Option<Vec<u8>>,
    pub(super) column: Option<Vec<u8>>,
    pub(super) datatype: Option<Vec<u8>>,
    pub(super) constraint: Option<Vec<u8>>,
}

const ERROR: i32 = pgrx::pg_sys::PGERROR as i32;

impl ErrorFields {
    /// PostgreSQL's packed SQLSTATE.
    pub fn packed_sqlstate(&self) -> i32 {
        self.sqlstate
    }

    /// The primary message.
    pub fn message(&self) -> String {
        text(&self.message)
    }

    /// The DETAIL field.
    pub fn detail(&self) -> Option<String> {
        self.detail.as_deref().map(text)
    }

    /// The HINT field.
    pub fn hint(&self) -> Option<String> {
        self.hint.as_deref().map(text)
    }

    /// An ERROR with a message of our own.
    pub fn error(sqlstate: SqlState, message: impl Into<Vec<u8>>) -> ErrorFields {
        ErrorFields {
            level: ERROR,
            sqlstate: sqlstate.packed(),
            message: message.into(),
            ..ErrorFields::default()
        }
    }

    /// A WARNING with a message of our own.
    pub fn warning(sqlstate: SqlState, message: impl Into<Vec<u8>>) -> ErrorFields {
        ErrorFields { level: pgrx::pg_sys::WARNING as i32, ..ErrorFields::error(sqlstate, message) }
    }

    /// Sets the detail.
    pub fn with_detail(mut self, detail: impl Into<Vec<u8>>) -> ErrorFields {
        self.detail = Some(detail.into());
        self
    }

    /// Sets the hint.
    pub fn with_hint(mut self, hint: impl Into<Vec<u8>>) -> ErrorFields {
        self.hint = Some(hint.into());
        self
    }

    /// Lowers the level to WARNING, for an error in a place where nothing may raise.
    pub fn as_warning(mut self) -> ErrorFields {
        self.level = pgrx::pg_sys::WARNING as i32;
        self
    }

    /// A remote NOTICE or WARNING, to be shown at the level it had there.
    pub fn notice(node: &str, notice: RemoteError) -> ErrorFields {
        let level = match notice.severity.as_str() {
            "WARNING" => pgrx::pg_sys::WARNING,
            "NOTICE" => pgrx::pg_sys::NOTICE,
            "INFO" => pgrx::pg_sys::INFO,
            "LOG" => pgrx::pg_sys::LOG,
            _ => pgrx::pg_sys::DEBUG1,
        };
        let default = SqlState::parse("00000").map_or(0, SqlState::packed);
        let where_ = format!("remote message of node \"{node}\"");
        ErrorFields { level: level as i32, ..ErrorFields::of_remote(notice, default, &where_) }
    }

    fn of_remote(error: RemoteError, default_sqlstate: i32, where_: &str) -> ErrorFields {
        let context = match error.context {
            Some(mut inner) => {
                inner.push(b'\n');
                inner.extend_from_slice(where_.as_bytes());
                inner
            }
            None => where_.as_bytes().to_vec(),
        };
        ErrorFields {
            level: ERROR,
            sqlstate: error.sqlstate.map_or(default_sqlstate, SqlState::packed),
            message: error.message,
            detail: error.detail,
            hint: error.hint,
            context: Some(context),
            schema: error.schema,
            table: error.table,
            column: error.column,
            datatype: error.datatype,
            constraint: error.constraint,
        }
    }
}

impl From<Error> for ErrorReport {
    /// For `#[pg_extern]` functions, which raise by panic: keeps SQLSTATE, message, detail and hint. Frames without
    /// destructors with [`callback`](super::callback) keep everything.
    fn from(error: Error) -> ErrorReport {
        let report = ErrorFields::from(error);
        report.clone().note();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let sqlstate = PgSqlErrorCode::from(report.sqlstate);
        let mut ereport = ErrorReport::new(sqlstate, text(report.message), "shardman");
        let context = report.context.map(text);
        let detail = match (report.detail.map(text), context) {
            (Some(detail), Some(context)) => Some(format!("{detail}\n{context}")),
            (detail, context) => detail.or(context),
        };
        if let Some(detail) = detail {
            ereport = ereport.set_detail(detail);
        }
        if let Some(hint) = report.hint.map(text) {
            ereport = ereport.set_hint(hint);
        }
        ereport
    }
}

impl From<Error> for ErrorFields {
    fn from(error: Error) -> ErrorFields {
        match error {
            Error::Refused(refusal) => {
                let fields = ErrorFields::error(refusal.sqlstate(), refusal.message);
                let [detail, hint] = [refusal.detail, refusal.hint].map(|it| it.map(String::into_bytes));
                ErrorFields { detail, hint, ..fields }
            }
            Error::Remote { node, command, error } => ErrorFields::of_remote(
                *error,
                SqlState::INTERNAL.packed(),
                &context_of(&node, &command),
            ),
            Error::CouldNotConnect { node, reason, error } => {
                let message = format!("could not connect to node \"{node}\"");
                let mut report = ErrorFields::error(SqlState::UNABLE_TO_ESTABLISH_CONNECTION, message);
                match error {
                    Some(error) => {
                        report.detail = Some(error.message);
                        report.hint = error.hint;
                    }
                    None => report.detail = Some(reason.into_bytes()),
                }
                report
            }
            Error::ConnectionLost { node, reason } => ErrorFields::error(
                SqlState::CONNECTION_FAILURE,
                format!("connection to node \"{node}\" was lost"),
            )
            .with_detail(reason),
            Error::OutcomeUnknown { node, reason } => ErrorFields::error(
                SqlState::TRANSACTION_RESOLUTION_UNKNOWN,
                format!("outcome of the transaction on node \"{node}\" is unknown"),
            )
            .with_detail(reason)
            .with_hint("Look on that node whether the transaction's effects are there before repeating it."),
        }
    }
}

/// The context line of a remote error. Internal commands between nodes mean nothing to a user, and are not shown.
fn context_of(node: &str, command: &str) -> String {
    match command.starts_with("SET shardman.") {
        true => format!("the same on node \"{node}\""),
        false => format!("remote command on node \"{node}\": {command}"),
    }
}

impl From<CaughtError> for ErrorFields {
    fn from(caught: CaughtError) -> ErrorFields {
        let ereport = match &caught {
            CaughtError::PostgresError(e) | CaughtError::ErrorReport(e) => e,
            CaughtError::RustPanic { ereport, .. } => ereport,
        };
        ErrorFields {
            level: (ereport.level() as i32).max(ERROR),
            sqlstate: ereport.sql_error_code() as i32,
            message: ereport.message().as_bytes().to_vec(),
            detail: ereport.detail().map(|d| d.as_bytes().to_vec()),
            hint: ereport.hint().map(|h| h.as_bytes().to_vec()),
            ..ErrorFields::default()
        }
        .with_noted_fields()
    }
}

thread_local! {
    /// SQLSTATE, message and names of the error that was raised last.
    static NOTED: RefCell<Option<ErrorFields>> = const { RefCell::new(None) };
}

/// Records the SQLSTATE of an error that is being raised, and which schema, table, column, type and constraint it names.
/// Where pgrx catches an error it loses the names, and turns a SQLSTATE that it does not know into XX000. Returns the
/// SQLSTATE that the error had at first.
///
/// # Safety
/// A valid report.
pub unsafe fn note_error(report: &ErrorData) -> i32 {
    // SAFETY: the fields of a valid report are null or C strings.
    let copy = |text: *const c_char| unsafe {
        (!text.is_null()).then(|| CStr::from_ptr(text).to_bytes().to_vec())
    };
    let fields = ErrorFields {
        sqlstate: report.sqlerrcode,
        message: copy(report.message).unwrap_or_default(),
        schema: copy(report.schema_name),
        table: copy(report.table_name),
        column: copy(report.column_name),
        datatype: copy(report.datatype_name),
        constraint: copy(report.constraint_name),
        ..ErrorFields::default()
    };
    let sqlstate = fields.original().map_or(fields.sqlstate, |it| it.sqlstate);
    ErrorFields { sqlstate, ..fields }.note();
    sqlstate
}

impl ErrorFields {
    /// Records an error that is about to pass through pgrx.
    pub(super) fn note(self) {
        NOTED.set(Some(self));
    }

    /// The error that was recorded last, if this one is what pgrx has made of it.
    fn original(&self) -> Option<ErrorFields> {
        NOTED.with_borrow(Clone::clone).filter(|noted| {
            let codes = [noted.sqlstate, PgSqlErrorCode::from(noted.sqlstate) as i32];
            codes.contains(&self.sqlstate) && noted.message == self.message
        })
    }

    fn with_noted_fields(self) -> ErrorFields {
        let Some(original) = self.original() else { return self };
        let ErrorFields { level, detail, hint, context, .. } = self;
        ErrorFields { level, detail, hint, context, ..original }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
