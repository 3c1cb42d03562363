//! Making a copy a partition of its sharded table.
#![allow(unsafe_code)]

use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA, quote_identifier};
use pgrx::prelude::*;

use super::leaves::{Leaf, find};
use crate::catalog::{plans, qualified_name};
use crate::ddl::{Flip, run_generated};
use crate::lists::text;
use crate::report::Report;

/// Of the check that spares ATTACH a look at every row.
const BOUND: &str = "shardman_bound";

/// Which rows of its parent a leaf has.
pub struct Bound {
    parent: pg_sys::Oid,
    /// `FOR VALUES …`
    pub clause: String,
    condition: String,
}

impl Bound {
    /// Of a leaf that is attached.
    pub fn of(leaf: &Leaf) -> Result<Bound, Report> {
        let (clause, condition) = Spi::get_two_with_args::<String, String>(
            "SELECT pg_catalog.pg_get_expr(relpartbound, oid), pg_catalog.pg_get_partition_constraintdef(oid)
             FROM pg_catalog.pg_class WHERE oid OPERATOR(pg_catalog.=) $1",
            &[leaf.oid.into()],
        )?;
        let (clause, condition) = (clause.unwrap_or_default(), condition.unwrap_or_default());
        Ok(Bound { parent: leaf.parent, clause, condition })
    }

    /// Attaches a copy in the leaf's place, which is free. No row is looked at: they all come from a
    /// partition of the same bound, which has checked them.
    pub fn attach(&self, copy: pg_sys::Oid) -> Result<(), Report> {
        let Bound { parent, clause, condition } = self;
        let (name, table) = (qualified_name(*parent), qualified_name(copy));
        Spi::run(&format!(
            "ALTER TABLE {table} ADD CONSTRAINT {BOUND} CHECK ({condition}) NOT VALID"
        ))?;
        add_missing_checks(*parent, copy)?;
        // Also those that were validated on the partition since the copy has them.
        Spi::run_with_args(
            "UPDATE pg_catalog.pg_constraint SET convalidated = true
             WHERE conrelid OPERATOR(pg_catalog.=) $1 AND NOT convalidated
               AND conname OPERATOR(pg_catalog.=) ANY (
                   SELECT $2::pg_catalog.name UNION ALL SELECT conname FROM pg_catalog.pg_constraint
                   WHERE conrelid OPERATOR(pg_catalog.=) $3 AND convalidated)",
            &[copy.into(), BOUND.into(), (*parent).into()],
        )?;
        // SAFETY: the table exists and is locked by the ALTER TABLE.
        unsafe {
            pg_sys::CacheInvalidateRelcacheByRelid(copy);
            pg_sys::CommandCounterIncrement();
        }
        let flip = Flip::over_foreign_keys(*parent)?;
        Spi::run(&format!("ALTER TABLE {name} ATTACH PARTITION {table} {clause}"))?;
        flip.back()?;
        Ok(Spi::run(&format!("ALTER TABLE {table} DROP CONSTRAINT {BOUND}"))?)
    }
}

/// Those that were NOT VALID when the copy was made.
fn add_missing_checks(parent: pg_sys::Oid, copy: pg_sys::Oid) -> Result<(), Report> {
    let (parent, copy) = (parent.to_u32(), copy.to_u32());
    run_generated(&format!(
        "SELECT pg_catalog.format('ALTER TABLE %s ADD CONSTRAINT %I %s %s', {copy}::pg_catalog.regclass, k.conname,
                                  pg_catalog.pg_get_constraintdef(k.oid), CASE WHEN k.convalidated THEN 'NOT VALID' END)
         FROM pg_catalog.pg_constraint AS k
              LEFT JOIN pg_catalog.pg_attribute AS a ON (a.attrelid, a.attnum) OPERATOR(pg_catalog.=) (k.conrelid, k.conkey[1])
         WHERE k.conrelid OPERATOR(pg_catalog.=) {parent}
           AND CASE k.contype
                   WHEN 'c' THEN k.conname OPERATOR(pg_catalog.<>) ALL (
                       SELECT conname FROM pg_catalog.pg_constraint WHERE conrelid OPERATOR(pg_catalog.=) {copy})
                   WHEN 'n' THEN a.attname OPERATOR(pg_catalog.<>) ALL (
                       SELECT attname FROM pg_catalog.pg_attribute WHERE attrelid OPERATOR(pg_catalog.=) {copy} AND attnotnull)
               END"
    ))
}

/// Before a copy goes to the schema of leaves. PostgreSQL shortens the names that it chooses for indexes,
/// so those of two partitions may be the same in two schemas.
pub fn rename_taken_indexes(copy: pg_sys::Oid) -> Result<(), Report> {
    let indexes = plans::look_up::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT indexrelid FROM pg_catalog.pg_index WHERE indrelid OPERATOR(pg_catalog.=) $1)",
        &[copy.into()],
    )?;
    for index in indexes.unwrap_or_default() {
        // SAFETY: a syscache look-up; a palloc'd name or null.
        let name = unsafe { text(pg_sys::get_rel_name(index)) };
        if find(LEAF_SCHEMA, &name).is_some() {
            let (index, name) = (qualified_name(index), quote_identifier(&free_name(&name)));
            Spi::run(&format!("ALTER INDEX {index} RENAME TO {name}"))?;
        }
    }
    Ok(())
}

/// This name for an index of a copy, unless another leaf's has it here: it has to go to the schema
/// of leaves.
pub fn free_name(wanted: &str) -> String {
    let schemas = [LEAF_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA];
    let is_free = |name: &str| schemas.iter().all(|schema| find(schema, name).is_none());
    if is_free(wanted) {
        return wanted.to_owned();
    }
    let mut room = wanted.len().min(58);
    while !wanted.is_char_boundary(room) {
        room -= 1;
    }
    (1..).map(|n| format!("{}_{n}", &wanted[..room])).find(|name| is_free(name)).unwrap_or_default()
}
