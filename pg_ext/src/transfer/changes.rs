//! Applies the changes of a partition to its copy, as SQL statements.

use std::ffi::CString;

use cluster::rebalance::{DomainValue, Relation, Statement};
use pg::{Report, syscache};
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::input::{Input, domains_of};
use crate::catalog::ActingAs;
use crate::catalog::relation::find_by_name;
use crate::node::worker::default_search_path;
use crate::partitions::lookup::Leaf;

/// Sets the formats in which the source prints literals, and extends the default search path to find the operators of
/// the copies' column types. With `is_local` the settings last for the transaction, else for the session.
pub fn set_apply_settings(schema: &str, leaves: &[Leaf], is_local: bool) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let tables: Vec<_> =
        leaves.iter().filter_map(|leaf| find_by_name(schema, &leaf.name)).collect();
    Spi::run_with_args(
        "SELECT pg_catalog.set_config('search_path', pg_catalog.array_to_string(ARRAY[$3, (
                    SELECT pg_catalog.string_agg(DISTINCT pg_catalog.quote_ident(n.nspname), ', ')
                    FROM (SELECT t.typnamespace FROM pg_catalog.pg_attribute AS a
                               JOIN pg_catalog.pg_type AS t ON t.oid OPERATOR(pg_catalog.=) a.atttypid
                          WHERE a.attrelid OPERATOR(pg_catalog.=) ANY ($1)
                          UNION ALL
                          -- A domain in a key has the operators of its base type.
                          SELECT o.opcnamespace FROM pg_catalog.pg_index AS i
                               JOIN pg_catalog.pg_opclass AS o ON o.oid OPERATOR(pg_catalog.=) ANY (i.indclass)
                          WHERE i.indrelid OPERATOR(pg_catalog.=) ANY ($1) AND i.indisprimary) AS used(id)
                         JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) used.id)], ', '), $2),
                pg_catalog.set_config('datestyle', 'ISO', $2),
                pg_catalog.set_config('intervalstyle', 'postgres', $2),
                pg_catalog.set_config('extra_float_digits', '3', $2),
                pg_catalog.set_config('bytea_output', 'hex', $2),
                pg_catalog.set_config('standard_conforming_strings', 'on', $2)",
        &[tables.into(), is_local.into(), default_search_path().into()],
    )?;
    Ok(())
}

/// Changes a copy as its owner.
pub fn execute(statement: &Statement, owner: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::user(owner);
    let changed = Spi::connect_mut(|client| -> Result<usize, Report> {
        let parameters =
            statement.parameters.iter().map(parameter).collect::<Result<Vec<_>, _>>()?;
        Ok(client.update(&statement.sql, None, &parameters)?.len())
    })?;
    match statement.rows {
        Some(expected) if expected != changed as u64 => Err(Report::new(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            "the copy of a partition differs from the partition",
        )
        .detail(format!("A change of {expected} rows found {changed}."))),
        _ => Ok(()),
    }
}

/// A parameter that has the domain's type already, so that no constraint is checked. It lives in the
/// current memory context.
#[allow(unsafe_code)]
fn parameter(value: &DomainValue) -> Result<DatumWithOid<'static>, Report> {
    let domain = pg_sys::Oid::from(value.domain);
    let Some(text) = &value.text else { return Ok(DatumWithOid::null_oid(domain)) };
    let text = CString::new(text.as_str()).map_err(|_| {
        Report::new(PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, "a changed value contains a zero byte")
    })?;
    // SAFETY: the function is looked up in the context in which it is called, and a value of a
    // domain has the representation of its base type.
    Ok(unsafe { DatumWithOid::new(Input::of(domain, -1).read(&text), domain) })
}

/// Marks in `relation` the generated and domain columns of its copy in `schema`, and whether that copy is partitioned.
pub fn mark_generated(schema: &str, relation: &mut Relation) -> Result<(), Report> {
    let Some(table) = find_by_name(schema, &relation.name) else { return Ok(()) };
    let _acting = ActingAs::owner_of_the_catalogs();
    let generated = Spi::get_one_with_args::<Vec<String>>(
        "SELECT pg_catalog.array_agg(attname::pg_catalog.text) FROM pg_catalog.pg_attribute
         WHERE attrelid OPERATOR(pg_catalog.=) $1 AND attgenerated OPERATOR(pg_catalog.<>) ''",
        &[table.into()],
    )?
    .unwrap_or_default();
    relation.has_ranges = syscache::relation_kind(table) == pg_sys::RELKIND_PARTITIONED_TABLE;
    let domains = domains_of(table)?;
    for column in &mut relation.columns {
        let domain = domains.iter().find(|(name, _)| *name == column.name);
        column.domain = domain.map(|(_, domain)| domain.to_u32());
        column.is_generated = generated.contains(&column.name);
    }
    Ok(())
}
