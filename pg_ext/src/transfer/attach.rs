//! Making a copy a partition of its sharded table.

use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName, MOVING_SCHEMA, REPLICA_SCHEMA};
use pg::relation::qualified_name;
use pg::rows::Required;
use pg::{Report, query, syscache, transaction};
use pgrx::pg_sys::AsPgCStr;
use pgrx::prelude::*;

use super::checks;
use crate::catalog::queries;
use crate::catalog::relation::find_by_name;
use crate::partitions::flip::Flip;
use crate::partitions::lookup::{Leaf, with_subpartitions};

/// The name of the temporary CHECK constraint that lets ATTACH PARTITION skip its scan.
const BOUND_CONSTRAINT: &str = "shardman_bound";
/// PostgreSQL cuts the names that it chooses to 63 bytes, between characters of up to 4 bytes. A name
/// of this length may therefore have lost the partition's number.
pub const MAY_BE_CUT: usize = 59;

/// Which rows of its parent a leaf has.
pub struct Bound {
    parent: pg_sys::Oid,
    /// `FOR VALUES …`
    pub clause: String,
    condition: String,
}

impl Bound {
    /// Reads the bound of an attached leaf.
    pub fn of(leaf: &Leaf) -> Result<Bound, Report> {
        let (clause, condition) = Spi::get_two_with_args::<String, String>(
            "SELECT pg_catalog.pg_get_expr(relpartbound, oid), pg_catalog.pg_get_partition_constraintdef(oid)
             FROM pg_catalog.pg_class WHERE oid OPERATOR(pg_catalog.=) $1",
            &[leaf.oid.into()],
        )?;
        let clause = clause.required("the bound of a partition")?;
        let condition = condition.required("the constraint of a partition")?;
        Ok(Bound { parent: leaf.parent, clause, condition })
    }

    /// Attaches a copy with this bound, which no partition may have now. The rows are not scanned: they all come from a
    /// partition with the same bound, which has checked them.
    pub fn attach(&self, copy: pg_sys::Oid) -> Result<(), Report> {
        let Bound { parent, clause, condition } = self;
        let (name, table) = (qualified_name(*parent), qualified_name(copy));
        Spi::run(&format!(
            "ALTER TABLE {table} ADD CONSTRAINT {BOUND_CONSTRAINT} CHECK ({condition}) NOT VALID"
        ))?;
        checks::add_missing(*parent, copy)?;
        // This includes constraints that were validated on the partition after the copy got them.
        query::update(
            "UPDATE pg_constraint SET convalidated = true WHERE conrelid = $1 AND NOT convalidated
               AND conname = ANY (
                   SELECT $2::name UNION ALL SELECT conname FROM pg_constraint
                   WHERE conrelid = $3 AND convalidated)",
            &[copy.into(), BOUND_CONSTRAINT.into(), (*parent).into()],
        )?;
        syscache::invalidate_relation(copy);
        transaction::next_command();
        let flip = Flip::over_foreign_keys(*parent)?;
        Spi::run(&format!("ALTER TABLE {name} ATTACH PARTITION {table} {clause}"))?;
        flip.back()?;
        Ok(Spi::run(&format!("ALTER TABLE {table} DROP CONSTRAINT {BOUND_CONSTRAINT}"))?)
    }
}

/// Moves a copy and its ranges to another schema.
pub fn set_schema(copy: pg_sys::Oid, schema: &str) -> Result<(), Report> {
    // Release 0.2.0 creates the ranges of a move's copy in their final schema.
    for table in with_subpartitions(vec![copy])?
        .into_iter()
        .filter(|it| syscache::schema_name_of(*it) != schema)
    {
        rename_taken_indexes(table, schema)?;
        rename_array_type(table)?;
        Spi::run(&format!("ALTER TABLE {} SET SCHEMA {schema}", qualified_name(table)))?;
    }
    Ok(())
}

/// Renames those indexes of a copy whose names are taken in `schema`. PostgreSQL truncates the names that it chooses,
/// so indexes of two partitions in different schemas may have the same name.
fn rename_taken_indexes(copy: pg_sys::Oid, schema: &str) -> Result<(), Report> {
    let sql = "SELECT ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = $1)";
    let indexes = queries::look_up_pinned::<Vec<pg_sys::Oid>>(sql, &[copy.into()])?;
    for index in indexes.unwrap_or_default() {
        let name = syscache::relation_name(index);
        if find_by_name(schema, &name).is_some() {
            let (index, name) = (qualified_name(index), quote_identifier(&free_name(&name)));
            Spi::run(&format!("ALTER INDEX {index} RENAME TO {name}"))?;
        }
    }
    Ok(())
}

/// Gives the array type of a copy a name that no other partition's has in any schema.
/// The name that PostgreSQL chooses is unique only within one, and SET SCHEMA refuses a duplicate.
#[allow(unsafe_code)]
fn rename_array_type(copy: pg_sys::Oid) -> Result<(), Report> {
    let table = syscache::relation_name(copy);
    let Some(label) = LeafName::label(&table).filter(|_| table.len() >= MAY_BE_CUT) else {
        return Ok(());
    };
    let name = format!("_shard_{label}");
    let array = queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT a.oid FROM pg_class AS c
              JOIN pg_type AS t ON t.oid = c.reltype
              JOIN pg_type AS a ON a.oid = t.typarray WHERE c.oid = $1 AND a.typname::text <> $2",
        &[copy.into(), name.as_str().into()],
    )?;
    let Some(array) = array else { return Ok(()) };
    // SAFETY: the name is a palloc'd C string, and an array type is in the schema of its table. ALTER TYPE would refuse
    // to rename it.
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

/// `wanted`, or a numbered variant of it, such that no index of a leaf, copy or replica on this node has the name.
fn free_name(wanted: &str) -> String {
    let schemas = [LEAF_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA];
    let is_free = |name: &str| schemas.iter().all(|schema| find_by_name(schema, name).is_none());
    if is_free(wanted) {
        return wanted.to_owned();
    }
    (1..).map(|n| format!("{}_{n}", cut(wanted, 58))).find(|name| is_free(name)).unwrap_or_default()
}
