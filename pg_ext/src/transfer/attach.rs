//! Making a copy a partition of its sharded table.
#![allow(unsafe_code)]

use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName, MOVING_SCHEMA, REPLICA_SCHEMA};
use pg::Report;
use pg::relation::qualified_name;
use pg::strings::text_of;
use pgrx::pg_sys::AsPgCStr;
use pgrx::prelude::*;

use super::checks;
use crate::catalog::queries;
use crate::partitions::flip::Flip;
use crate::partitions::lookup::{Leaf, find};

/// Of the check that spares ATTACH a look at every row.
const BOUND: &str = "shardman_bound";
/// PostgreSQL cuts the names that it chooses to 63 bytes, between characters of up to 4 bytes. A name
/// of this length may therefore have lost the partition's number.
const MAY_BE_CUT: usize = 59;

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
        checks::add_missing(*parent, copy)?;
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

/// Before a copy goes to the schema of leaves. PostgreSQL shortens the names that it chooses for indexes,
/// so those of two partitions may be the same in two schemas.
pub fn rename_taken_indexes(copy: pg_sys::Oid) -> Result<(), Report> {
    let indexes = queries::look_up::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT indexrelid FROM pg_catalog.pg_index WHERE indrelid OPERATOR(pg_catalog.=) $1)",
        &[copy.into()],
    )?;
    for index in indexes.unwrap_or_default() {
        // SAFETY: a syscache look-up; a palloc'd name or null.
        let name = unsafe { text_of(pg_sys::get_rel_name(index)) };
        if find(LEAF_SCHEMA, &name).is_some() {
            let (index, name) = (qualified_name(index), quote_identifier(&free_name(&name)));
            Spi::run(&format!("ALTER INDEX {index} RENAME TO {name}"))?;
        }
    }
    Ok(())
}

/// Gives the array type of a copy in this schema a name that no other partition's has in any schema.
/// The name that PostgreSQL chooses is unique only within one, and SET SCHEMA refuses a duplicate.
pub fn rename_array_type(leaf: &Leaf, schema: &str) -> Result<(), Report> {
    let (Some(copy), Some(own)) = (find(schema, &leaf.name), LeafName::parse(&leaf.name)) else {
        return Ok(());
    };
    if leaf.name.len() < MAY_BE_CUT {
        return Ok(());
    }
    let name = format!("_shard_{}_{}", own.table, own.partition);
    let array = queries::look_up::<pg_sys::Oid>(
        "SELECT a.oid FROM pg_catalog.pg_class AS c
              JOIN pg_catalog.pg_type AS t ON t.oid OPERATOR(pg_catalog.=) c.reltype
              JOIN pg_catalog.pg_type AS a ON a.oid OPERATOR(pg_catalog.=) t.typarray
         WHERE c.oid OPERATOR(pg_catalog.=) $1 AND a.typname::pg_catalog.text OPERATOR(pg_catalog.<>) $2",
        &[copy.into(), name.as_str().into()],
    )?;
    let Some(array) = array else { return Ok(()) };
    // SAFETY: guarded calls; the name is a palloc'd C string, and an array type is in the schema of
    // its table. ALTER TYPE would refuse to rename it.
    unsafe {
        pg_sys::RenameTypeInternal(array, name.as_pg_cstr(), pg_sys::get_rel_namespace(copy));
        pg_sys::CommandCounterIncrement();
    }
    Ok(())
}

/// The name for an index of a copy that is called `at_source` on the partition. A long one gets the
/// partition's number, because copies that are made at the same time cannot see each other's names.
pub fn index_name(leaf: &Leaf, at_source: &str) -> String {
    const KEPT: usize = 50;
    match LeafName::parse(&leaf.name).filter(|_| at_source.len() >= MAY_BE_CUT) {
        Some(own) => free_name(&format!("{}_p{}", cut(at_source, KEPT), own.partition)),
        None => free_name(at_source),
    }
}

fn cut(name: &str, bytes: usize) -> &str {
    let end = (0..=bytes.min(name.len())).rfind(|end| name.is_char_boundary(*end));
    &name[..end.unwrap_or(0)]
}

/// This name for an index of a copy, unless another leaf's has it here: it has to go to the schema
/// of leaves.
fn free_name(wanted: &str) -> String {
    let schemas = [LEAF_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA];
    let is_free = |name: &str| schemas.iter().all(|schema| find(schema, name).is_none());
    if is_free(wanted) {
        return wanted.to_owned();
    }
    (1..).map(|n| format!("{}_{n}", cut(wanted, 58))).find(|name| is_free(name)).unwrap_or_default()
}
