//! What a client knows about its transaction after COMMIT.

use crate::session::db_error;

/// The outcome of a transaction, as it was reported to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// COMMIT succeeded.
    Committed,
    /// An error says that the transaction was rolled back.
    Aborted,
    /// The connection was lost, or the server did not know.
    Unknown,
}

impl Outcome {
    /// Classifies the result of statements that end with COMMIT.
    pub fn of(result: anyhow::Result<()>) -> Self {
        let Err(error) = result else { return Outcome::Committed };
        match db_error(&error) {
            Some(error) if error.code().code() != "08007" && error.severity() == "ERROR" => {
                Outcome::Aborted
            }
            _ => Outcome::Unknown,
        }
    }
}
