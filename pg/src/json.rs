//! Values as JSON, for other nodes and for the catalogues.

use pgrx::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::report::Report;

/// The JSON text of a value.
pub fn to_json(value: &impl Serialize) -> Result<String, Report> {
    serde_json::to_string(value).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, "could not write a value as JSON")
            .detail(error.to_string())
    })
}

/// The value in the JSON text with which a node has answered.
pub fn read_answer<T: DeserializeOwned>(text: &str) -> Result<T, Report> {
    serde_json::from_str(text).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "could not read a node's answer")
            .detail(error.to_string())
            .hint("All nodes must run the same version of shardman.")
    })
}
