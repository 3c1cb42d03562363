//! What becomes of a new table without options in a distributed schema.
#![allow(unsafe_code)]

use cluster::sharding::RequestedDistribution;
use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, locks};
use pgrx::prelude::*;

use crate::catalog::key_types::check_key_type;
use crate::ddl::alter_table::add_serial::is_serial;
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::distributed_schemas::find_home;
use crate::ddl::common::keyless::possible_columns;

/// The distribution that colocates a new table with its distributed schema; `None` if it belongs to no such schema.
///
/// # Safety
/// `statement` is a valid CreateStmt.
pub unsafe fn by_default(
    statement: *mut pg_sys::CreateStmt,
) -> Result<Option<RequestedDistribution>, Report> {
    // SAFETY: `statement` is a valid CreateStmt.
    unsafe {
        let Some(schema) = distributed_schema((*statement).relation)? else { return Ok(None) };
        if !(*statement).partbound.is_null() {
            return Ok(None);
        }
        let is_unlogged =
            (*(*statement).relation).relpersistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
        let column = key_column(statement)?;
        let obstacle = if !(*statement).partspec.is_null() {
            "A table of a distributed schema has no partitions of its own."
        } else if !(*statement).inhRelations.is_null() {
            "A table of a distributed schema inherits from no other."
        } else if is_unlogged {
            "A table of a distributed schema is permanent: it moves between nodes by way of the WAL."
        } else if column.is_none() {
            "It has no column that can be hashed."
        } else {
            return Ok(Some(within(schema, column.into_iter().collect())));
        };
        let name = text_of((*(*statement).relation).relname);
        Err(Report::not_supported(format!(
            "cannot create table \"{name}\" in distributed schema \"{schema}\""
        ))
        .detail(obstacle)
        .hint("Create it WITH (is_local) to have it on this node only."))
    }
}

/// The default distribution for CREATE TABLE AS in a distributed schema. The columns are not known yet.
///
/// # Safety
/// `relation` is a valid RangeVar, of a table that is being created.
pub unsafe fn by_default_as(
    relation: *mut pg_sys::RangeVar,
) -> Result<Option<RequestedDistribution>, Report> {
    // SAFETY: `relation` is a valid RangeVar.
    let schema = unsafe { distributed_schema(relation) }?;
    Ok(schema.map(|schema| within(schema, Vec::new())))
}

/// A distribution that is colocated with a schema, not with a particular table.
pub fn within(schema: String, columns: Vec<String>) -> RequestedDistribution {
    let colocate_with = Some((Some(schema), String::new()));
    RequestedDistribution { columns, colocate_with, ..Default::default() }
}

/// The distributed schema that a new relation is created in.
///
/// SAFETY: a valid RangeVar.
unsafe fn distributed_schema(relation: *mut pg_sys::RangeVar) -> Result<Option<String>, Report> {
    // SAFETY: `relation` is a valid RangeVar; the lookup raises what CREATE TABLE itself would.
    unsafe {
        if (*relation).relpersistence as u8 == pg_sys::RELPERSISTENCE_TEMP
            || pg_sys::creating_extension
            || is_broadcasting()
        {
            return Ok(None);
        }
        let schema = pg_sys::RangeVarGetCreationNamespace(relation);
        if pg_sys::isAnyTempNamespace(schema) {
            return Ok(None);
        }
        // CREATE TABLE takes this lock later. It waits for a transaction that distributes the schema.
        locks::lock_object(pg_sys::NamespaceRelationId, schema, pg_sys::AccessShareLock);
        Ok(find_home(schema)?.map(|_| text_of(pg_sys::get_namespace_name(schema))))
    }
}

/// The first column of the primary key, else the first that can be hashed. With one partition it makes
/// no difference. `None` if the statement names no such column.
///
/// SAFETY: a valid CreateStmt.
unsafe fn key_column(statement: *mut pg_sys::CreateStmt) -> Result<Option<String>, Report> {
    use pg_sys::ConstrType::CONSTR_PRIMARY;
    let mut primary = None;
    let mut columns = Vec::new();
    // SAFETY: `statement` is a valid CreateStmt; each cast follows the tag; an unknown type raises what CREATE TABLE
    // would.
    unsafe {
        if !(*statement).ofTypename.is_null() {
            let of = pg_sys::typenameTypeId(std::ptr::null_mut(), (*statement).ofTypename);
            columns.extend(possible_columns(pg_sys::get_typ_typrelid(of))?);
        }
        for element in cells::<pg_sys::Node>((*statement).tableElts) {
            match (*element).type_ {
                pg_sys::NodeTag::T_ColumnDef => {
                    let column: *mut pg_sys::ColumnDef = element.cast();
                    let name = text_of((*column).colname);
                    let mut constraints = cells::<pg_sys::Constraint>((*column).constraints);
                    if constraints.any(|it| (*it).contype == CONSTR_PRIMARY) {
                        primary = Some(name.clone());
                    }
                    // A typed table lists only options for the columns of its type.
                    if (*column).typeName.is_null() {
                        continue;
                    }
                    let is_generated = cells::<pg_sys::Constraint>((*column).constraints)
                        .any(|it| (*it).contype == pg_sys::ConstrType::CONSTR_GENERATED);
                    let can_be = is_serial(column)
                        || !is_generated && {
                            let type_oid =
                                pg_sys::typenameTypeId(std::ptr::null_mut(), (*column).typeName);
                            check_key_type(&name, type_oid).is_ok()
                        };
                    if can_be {
                        columns.push(name);
                    }
                }
                pg_sys::NodeTag::T_Constraint => {
                    let constraint: *mut pg_sys::Constraint = element.cast();
                    if (*constraint).contype == CONSTR_PRIMARY {
                        let first = cells::<pg_sys::String>((*constraint).keys).next();
                        primary = first.map(|key| text_of((*key).sval));
                    }
                }
                pg_sys::NodeTag::T_TableLikeClause => {
                    let like: *mut pg_sys::TableLikeClause = element.cast();
                    if let Some(rel) = relation_of((*like).relation) {
                        columns.extend(possible_columns(rel)?);
                    }
                }
                _ => {}
            }
        }
    }
    Ok(primary.filter(|it| columns.contains(it)).or_else(|| columns.into_iter().next()))
}
