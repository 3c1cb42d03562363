//! A warning for ordinary tables that `shardman.broadcast_ddl` creates everywhere: their rows look like the
//! cluster's and stay on one node. That works for a program that always uses the same node, so it is not refused.

use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, warn};
use pgrx::prelude::*;

use crate::ddl::common::options::read_options;
use crate::settings;

/// The names of the ordinary tables that a statement is about to create. Left out are partitions,
/// whose parent has had the warning, and tables that are declared `WITH (is_local)`.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn new_ordinary_tables(statement: *mut pg_sys::Node) -> Result<Vec<String>, Report> {
    let mut names = Vec::new();
    // SAFETY: the casts follow the tags; the elements of CREATE SCHEMA are statements.
    unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_CreateSchemaStmt => {
                for element in cells((*statement.cast::<pg_sys::CreateSchemaStmt>()).schemaElts) {
                    names.extend(new_ordinary_tables(element)?);
                }
            }
            pg_sys::NodeTag::T_CreateStmt => {
                let create = &*statement.cast::<pg_sys::CreateStmt>();
                let asked = read_options(create.options)?;
                let says_where =
                    asked.is_local || asked.is_replicated || asked.distribution.is_some();
                let exists = create.if_not_exists && relation_of(create.relation).is_some();
                if !says_where && !exists && create.partbound.is_null() {
                    names.push(text_of((*create.relation).relname));
                }
            }
            _ => {}
        }
    }
    Ok(names)
}

/// Called when the tables of [`new_ordinary_tables`] have been created on all nodes.
pub fn after_ordinary_tables(names: &[String]) {
    for name in names.iter().filter(|_| settings::broadcast_ddl()) {
        warn(
            format!("table \"{name}\" is a separate table on each node"),
            "Rows that are written through one node are not seen through the others, and keys are unique on each node only.",
            "For one table, use WITH (distributed_by = ...) or WITH (replicated). WITH (is_local) creates separate tables without this warning.",
        );
    }
}
