//! Random numbers that are fit for secrets.

use pgrx::PgSqlErrorCode;

use crate::error::report::Report;

/// Bytes from the operating system's generator.
pub fn bytes<const N: usize>() -> Result<[u8; N], Report> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map(|()| bytes).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_SYSTEM_ERROR, "could not draw a random number")
            .hint("Check the operating system's source of random numbers.")
            .detail(error.to_string())
    })
}
