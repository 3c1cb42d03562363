//! What can go wrong between a callback and the other server.

use super::remote::RemoteError;
use super::report::Report;
use super::sqlstate::SqlState;

/// A failure that has not been raised yet.
#[derive(Clone, Debug)]
pub enum Error {
    /// Refused here, before anything was sent.
    Refused(Box<Report>),
    /// The remote server answered with an error.
    Remote {
        /// Node or server name.
        node: String,
        /// The command that failed.
        command: String,
        /// The server's error.
        error: Box<RemoteError>,
    },
    /// No session could be opened.
    CouldNotConnect {
        /// Node or server name.
        node: String,
        /// The reason, without any secret.
        reason: String,
        /// What the server answered, if it got that far.
        error: Option<Box<RemoteError>>,
    },
    /// An established session is gone.
    ConnectionLost {
        /// Node or server name.
        node: String,
        /// What ended the session.
        reason: String,
    },
    /// The one participant's COMMIT was sent and its answer never came.
    OutcomeUnknown {
        /// Node or server name.
        node: String,
        /// What ended the wait.
        reason: String,
    },
}

impl Error {
    /// Whether a server has refused a connection because it has none left.
    pub fn is_too_many_connections(&self) -> bool {
        matches!(self, Error::CouldNotConnect { error: Some(error), .. }
            if error.sqlstate == Some(SqlState::TOO_MANY_CONNECTIONS))
    }
}
