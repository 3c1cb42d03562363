//! A publication sends the changes of its own node, which for a sharded table are only some of them. A subscriber
//! may listen to every node, so it gets a warning and is not refused.

use pg::guc::search_path;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::syscache::schema_of;
use pg::{Report, warn};
use pgrx::pg_sys::PublicationObjSpecType::{PUBLICATIONOBJ_TABLE, PUBLICATIONOBJ_TABLES_IN_SCHEMA};
use pgrx::prelude::*;

use crate::catalog::registry;

/// Warns if a statement is about to add a sharded table to a publication.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn warn_of_sharded_table(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: each arm casts to the struct that the tag names.
    let (has_all, objects) = unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_CreatePublicationStmt => {
                let create = &*statement.cast::<pg_sys::CreatePublicationStmt>();
                (create.for_all_tables, create.pubobjects)
            }
            pg_sys::NodeTag::T_AlterPublicationStmt => {
                let alter = &*statement.cast::<pg_sys::AlterPublicationStmt>();
                if alter.action == pg_sys::AlterPublicationAction::AP_DropObjects {
                    return Ok(());
                }
                (false, alter.pubobjects)
            }
            _ => return Ok(()),
        }
    };
    let (mut tables, mut schemas) = (Vec::new(), Vec::new());
    // SAFETY: the grammar gives each object the table or the name that its kind needs.
    unsafe {
        for object in cells::<pg_sys::PublicationObjSpec>(objects) {
            match (*object).pubobjtype {
                PUBLICATIONOBJ_TABLE => tables.extend(relation_of((*(*object).pubtable).relation)),
                PUBLICATIONOBJ_TABLES_IN_SCHEMA => {
                    schemas.push(pg_sys::get_namespace_oid((*object).name, true))
                }
                // CURRENT_SCHEMA is one of these.
                _ => schemas.extend(search_path()),
            }
        }
    }
    let is_published =
        |rel: &pg_sys::Oid| has_all || tables.contains(rel) || schemas.contains(&schema_of(*rel));
    if let Some(rel) = registry()?.tables().iter().map(|table| table.rel).find(is_published) {
        warn(
            format!("the publication has only a part of sharded table {}", printed_name(rel)),
            "Changes of partitions on other nodes are not sent to its subscribers.",
            "To copy all rows, use COPY or shardmanctl dump.",
        );
    }
    Ok(())
}
