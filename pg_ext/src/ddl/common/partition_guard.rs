//! Refuses statements about leaves, and new relations in their schemas.
#![allow(unsafe_code)]

use cluster::sharding::{LEAF_SCHEMA, LeafName, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pg::lists::cells;
use pg::relation::relation_of;
use pg::session::is_background_worker;
use pg::strings::text_of;
use pg::{Report, syscache};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::catalog::relation::is_leaf_schema;
use crate::node::session_kind::is_node_session;
use crate::tables::replicated;

/// Whether this session must not change a relation by its name: a leaf, or a replica, which belongs to its table's owner.
pub fn is_off_limits(rel: pg_sys::Oid) -> bool {
    // SAFETY: the calls take no pointer.
    let is_replica_of_user = || unsafe {
        syscache::schema_name_of(rel) == REPLICA_SCHEMA
            && !pg_sys::superuser_arg(pg_sys::GetOuterUserId())
    };
    is_leaf_schema(rel) || !is_background_worker() && !is_node_session() && is_replica_of_user()
}

/// The error for DDL or DML on a leaf.
pub fn direct_change_error(rel: pg_sys::Oid) -> Report {
    let name = syscache::relation_name(rel);
    let parent = LeafName::parse(&name).and_then(|leaf| {
        let registry = registry().ok()?;
        let parent = registry.table(leaf.table)?.rel;
        Some(syscache::relation_name(parent))
    });
    let report = Report::new(
        PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
        format!("cannot change \"{name}\" directly"),
    )
    .detail("It is a partition of a sharded table.");
    match parent {
        Some(parent) => report.hint(format!("Use the table \"{parent}\" instead.")),
        None => report.hint("Use the sharded table instead."),
    }
}

/// Refuses statements about leaves; lets everything else pass.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn check(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::NodeTag;
    // SAFETY: each arm casts to the struct that the tag names.
    unsafe {
        match (*statement).type_ {
            NodeTag::T_TruncateStmt => {
                let truncate: *mut pg_sys::TruncateStmt = statement.cast();
                cells((*truncate).relations).try_for_each(|range| not_a_leaf(range))
            }
            NodeTag::T_CopyStmt => {
                let copy: *mut pg_sys::CopyStmt = statement.cast();
                if (*copy).is_from { not_a_leaf((*copy).relation) } else { Ok(()) }
            }
            NodeTag::T_CreateForeignTableStmt => {
                let create: *mut pg_sys::CreateForeignTableStmt = statement.cast();
                if replicated::parent_in(&raw mut (*create).base)?.is_some() {
                    return Err(Report::new(
                        PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
                        "a foreign table cannot be a partition of a replicated table",
                    )
                    .detail("Every node stores all rows of a replicated table."));
                }
                not_in_leaf_schemas((*create).base.relation)
            }
            _ => Ok(()),
        }
    }
}

/// Refuses a relation in the schemas of leaves. A node session's own statement (TRUNCATE of a leaf) is allowed.
unsafe fn not_a_leaf(range: *mut pg_sys::RangeVar) -> Result<(), Report> {
    // SAFETY: `range` is null or a valid RangeVar.
    match unsafe { relation_of(range) } {
        Some(rel) if is_off_limits(rel) && !is_node_session() => Err(direct_change_error(rel)),
        _ => Ok(()),
    }
}

/// Refuses new relations in the schemas of leaves.
pub unsafe fn not_in_leaf_schemas(range: *mut pg_sys::RangeVar) -> Result<(), Report> {
    // SAFETY: `range` is the RangeVar of a running CREATE statement.
    unsafe {
        let schema = text_of((*range).schemaname);
        if ![LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA].contains(&schema.as_str()) {
            return Ok(());
        }
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!("cannot create \"{}\" in schema \"{schema}\"", text_of((*range).relname)),
        )
        .detail("The schema holds partitions of sharded tables only.")
        .hint("Choose another schema."))
    }
}
