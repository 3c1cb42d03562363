//! Statements that a query over the catalogues writes.

use pg::{Report, rows};
use pgrx::prelude::*;

/// Runs each text that the query's first column holds, in order; the query has
/// ended by then.
pub fn run_generated(query: &str) -> Result<(), Report> {
    let statements = rows::select::<Option<String>>(query, &[])?;
    Ok(statements.iter().flatten().try_for_each(|sql| Spi::run(sql))?)
}
