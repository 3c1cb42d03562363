//! What distributing a table and redistributing one have in common.

use pg::rows::Required;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::broadcast_state::is_broadcasting;
use crate::catalog::ActingAs;
use crate::node::identity;
use crate::node::session_kind::is_node_session;

/// Fails unless this session may convert tables into sharded ones.
pub fn check_session() -> Result<(), Report> {
    identity::my_identity()?;
    let level = transaction::isolation();
    if is_node_session() || is_broadcasting() {
        return Err(Report::not_supported(
            "cannot distribute a table in a statement that runs on another node or in a broadcast",
        )
        .hint("Connect to the node that has the table, and distribute it there."));
    }
    if level >= pg_sys::XACT_REPEATABLE_READ {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "cannot distribute a table under REPEATABLE READ or SERIALIZABLE",
        )
        .detail("Rows that were committed since the transaction began would be left behind.")
        .hint("Use READ COMMITTED."));
    }
    Ok(())
}

/// A table's storage parameters, as elements of a WITH list.
pub fn storage_of(rel: pg_sys::Oid) -> Result<Vec<String>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = Spi::get_one_with_args::<Vec<String>>(
        "SELECT ARRAY(SELECT pg_catalog.jsonb_array_elements_text(
                          shardman.describe_table($1) OPERATOR(pg_catalog.->) 'storage'))",
        &[rel.into()],
    )?;
    found.required("the list of storage parameters")
}

/// Gathers statistics of a table that has just got its rows. Those of a small one would soon mislead the planner.
pub fn analyze_unless_small(table: &str) -> Result<(), Report> {
    const SMALL: u32 = 1000;
    let probe = format!("SELECT EXISTS (SELECT FROM {table} LIMIT 1 OFFSET {SMALL})");
    if Spi::get_one::<bool>(&probe)? == Some(true) {
        Spi::run(&format!("ANALYZE {table}"))?;
    }
    Ok(())
}
