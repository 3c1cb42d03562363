//! Keeps the names that a job for an index relies on.
//!
//! CREATE INDEX CONCURRENTLY knows its columns by name, and DROP INDEX CONCURRENTLY its index. On one server their
//! locks keep these from changing, but a job holds no lock between its steps.

use cluster::jobs::JobKind;
use pg::Report;
use pg::lists::cells;
use pg::relation::{printed_name, qualified_name, relation_of, table_of_index};
use pgrx::pg_sys::{AlterTableType, NodeTag, ObjectType};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::in_use::in_use;
use crate::node::log_client::local_metadata;
use crate::node::session_kind::is_node_session;

/// Refuses to rename an index that is being dropped, and to rename or drop a column of a table that is being indexed.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn check(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: casts follow the tags, and ALTER TABLE has a list of AlterTableCmd.
    let (rel, is_column) = unsafe {
        match (*statement).type_ {
            NodeTag::T_RenameStmt => {
                let rename = &*statement.cast::<pg_sys::RenameStmt>();
                (relation_of(rename.relation), rename.renameType == ObjectType::OBJECT_COLUMN)
            }
            NodeTag::T_AlterTableStmt => {
                let alter = &*statement.cast::<pg_sys::AlterTableStmt>();
                let drops = cells::<pg_sys::AlterTableCmd>(alter.cmds)
                    .any(|it| (*it).subtype == AlterTableType::AT_DropColumn);
                (drops.then(|| relation_of(alter.relation)).flatten(), true)
            }
            _ => return Ok(()),
        }
    };
    let Some(rel) = rel.filter(|_| !is_node_session()) else { return Ok(()) };
    let Some(table) = registry()?.managed_id(if is_column { rel } else { table_of_index(rel) })
    else {
        return Ok(());
    };
    for job in
        local_metadata()?.jobs().all().filter(|job| !job.status.is_over() && job.ending.is_none())
    {
        let work = match &job.kind {
            JobKind::CreateIndex(build) if is_column && build.table == table => {
                "building an index on"
            }
            JobKind::DropIndex { index } if *index == qualified_name(rel) => "dropping",
            _ => continue,
        };
        return Err(in_use(
            &format!("cannot alter {}", printed_name(rel)),
            &format!("Job {} is {work} it.", job.id),
        ));
    }
    Ok(())
}
