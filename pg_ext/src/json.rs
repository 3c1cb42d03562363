//! Values as JSON, for other nodes and for the catalogues.

use pgrx::prelude::*;
use serde::Serialize;

use crate::report::Report;

/// The JSON text of a value.
pub fn to_json(value: &impl Serialize) -> Result<String, Report> {
    serde_json::to_string(value).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, "could not write a value as JSON")
            .detail(error.to_string())
    })
}
