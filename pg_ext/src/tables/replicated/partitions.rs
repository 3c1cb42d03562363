//! Replicated tables with partitions.
//!
//! Each table of the tree is a replicated table of its own, and its rows are sent, compared and copied as
//! such. What a statement has changed through a partitioned one is sorted by partitions before it is sent
//! (`ship`). Writers of all of them queue up for the writer lock of the root.

use pg::compat::partition_parent;
use pg::lists::cells;
use pg::relation::relation_of;
use pg::rows::Required;
use pg::{Report, syscache};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::catalog::{ReplicatedTable, queries, registry};

/// Whether a table has partitions instead of rows.
pub fn is_partitioned(rel: Oid) -> bool {
    syscache::relation_kind(rel) == pg_sys::RELKIND_PARTITIONED_TABLE
}

/// The ancestors of a partition, the root last.
pub fn ancestors(rel: Oid) -> impl Iterator<Item = Oid> {
    let parent = |rel: &Oid| syscache::is_partition(*rel).then(|| partition_parent(*rel));
    std::iter::successors(parent(&rel), parent)
}

/// The root of a table's tree; none if it neither has partitions nor is one.
pub fn root_of(rel: Oid) -> Option<Oid> {
    ancestors(rel).last().or(is_partitioned(rel).then_some(rel))
}

/// A table and all its partitions, each after its parent. None of them is locked.
pub fn with_partitions(rel: Oid) -> Result<Vec<Oid>, Report> {
    if !is_partitioned(rel) {
        return Ok(vec![rel]);
    }
    let all = queries::look_up(
        "WITH RECURSIVE tree(rel) AS (
             SELECT $1 UNION ALL
             SELECT i.inhrelid FROM tree JOIN pg_catalog.pg_inherits AS i ON i.inhparent OPERATOR(pg_catalog.=) tree.rel)
         SELECT ARRAY(TABLE tree)",
        &[rel.into()],
    )?;
    all.required("the list of tables")
}

/// The tables that store the rows of `rel`: its partitions, or itself.
pub fn with_rows(rel: Oid) -> Result<Vec<Oid>, Report> {
    Ok(with_partitions(rel)?.into_iter().filter(|rel| !is_partitioned(*rel)).collect())
}

/// The tables that a table or one of its partitions refers to.
pub fn referenced_by_partitions(rel: Oid) -> Result<Vec<Oid>, Report> {
    let all = queries::look_up(
        "SELECT ARRAY(SELECT DISTINCT confrelid FROM pg_catalog.pg_constraint
                      WHERE conrelid OPERATOR(pg_catalog.=) ANY ($1) AND contype OPERATOR(pg_catalog.=) 'f')",
        &[with_partitions(rel)?.into()],
    )?;
    all.required("the list of tables")
}

/// All replicated tables, each after the one that it is a partition of.
pub fn parents_first() -> Result<Vec<ReplicatedTable>, Report> {
    let mut tables = registry()?.replicated_tables();
    tables.sort_by_cached_key(|table| ancestors(table.rel).count());
    Ok(tables)
}

/// The replicated table that a statement creates a partition of.
///
/// # Safety
/// A valid CreateStmt.
#[allow(unsafe_code)]
pub unsafe fn parent_in(statement: *mut pg_sys::CreateStmt) -> Result<Option<Oid>, Report> {
    // SAFETY: `statement` is a valid CreateStmt, whose parents are RangeVars.
    let parent = unsafe {
        let named = cells((*statement).inhRelations).find(|_| !(*statement).partbound.is_null());
        named.and_then(|name| relation_of(name))
    };
    let Some(parent) = parent else { return Ok(None) };
    Ok(registry()?.replicated_of(parent).map(|table| table.rel))
}

/// Whether a partitioned table has a default partition, which must hold no rows that belong to a new partition.
pub fn has_default(rel: Oid) -> Result<bool, Report> {
    let found = queries::look_up_pinned::<Oid>(
        "SELECT partdefid FROM pg_partitioned_table WHERE partrelid = $1",
        &[rel.into()],
    )?;
    Ok(found.is_some_and(|it| it != pg_sys::InvalidOid))
}
