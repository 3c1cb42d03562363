//! The settings under which a copy is written.

use pg::Report;
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::relation::find_by_name;
use crate::node::worker::default_search_path;
use crate::partitions::lookup::Leaf;

/// Sets the formats in which the source prints values. Users' functions get the default search path, and the schemas of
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
                -- A reload must not change these two while the source prints values with them.
                pg_catalog.set_config('timezone', pg_catalog.current_setting('timezone'), $2),
                pg_catalog.set_config('lc_monetary', pg_catalog.current_setting('lc_monetary'), $2),
                pg_catalog.set_config('datestyle', 'ISO', $2),
                pg_catalog.set_config('intervalstyle', 'postgres', $2),
                pg_catalog.set_config('extra_float_digits', '3', $2),
                pg_catalog.set_config('bytea_output', 'hex', $2),
                pg_catalog.set_config('standard_conforming_strings', 'on', $2)",
        &[tables.into(), is_local.into(), default_search_path().into()],
    )?;
    Ok(())
}
