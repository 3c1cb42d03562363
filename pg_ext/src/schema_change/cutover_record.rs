//! Records on every node that tables were filled with rows that older snapshots do not see.
//!
//! `txn::old_snapshots` refuses such snapshots.

use cluster::ddl::NodeCommand;
use pg::Report;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::send;
use crate::catalog::database::is_upgraded;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, note_changed_placement};

/// Has all nodes refuse snapshots from before this transaction for `table`, which is a qualified name.
pub fn record_cutover(table: &str) -> Result<(), Report> {
    note_by(run_everywhere, table)
}

/// Has this node alone refuse snapshots from before this transaction for `table`.
pub fn record_cutover_here(table: &str) -> Result<(), Report> {
    note_by(run_here, table)
}

fn note_by(run: fn(&str) -> Result<(), Report>, table: &str) -> Result<(), Report> {
    if !is_upgraded() {
        return Ok(());
    }
    run(&format!(
        "DELETE FROM shardman.switched_table AS s
         WHERE s.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass({0})::pg_catalog.oid
            OR NOT EXISTS (SELECT FROM pg_catalog.pg_class AS c WHERE c.oid OPERATOR(pg_catalog.=) s.rel);
         INSERT INTO shardman.switched_table
         SELECT rel, pg_catalog.pg_current_xact_id() FROM pg_catalog.to_regclass({0}) AS rel WHERE rel IS NOT NULL",
        quote_literal(table)
    ))?;
    note_changed_placement()
}

fn run_here(statement: &str) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    Ok(Spi::run(statement)?)
}

/// Runs a statement of the extension's own on each node.
pub fn run_everywhere(statement: &str) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    Spi::run(statement)?;
    let statement = statement.to_owned();
    send::send_to_all(&NodeCommand::Drop { tables: Vec::new(), statement })
}
