//! The table of a copy: creates it like its parent, and aligns its settings.

use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName, subpart_statement};
use pg::{Report, locks, query};
use pgrx::prelude::*;

use super::attach::MAY_BE_CUT;
use super::checks;
use crate::catalog::ActingAs;
use crate::catalog::relation::find_by_name;
use crate::catalog::tablespaces::tablespace_clause;
use crate::partitions::lookup::{Leaf, owner_of, role_name, with_subpartitions};
use crate::partitions::schema_rights::SchemaRights;

/// Creates the empty copy of a leaf in `schema`. It has no indexes unless the LIKE options in `more` include them.
pub fn make_like_parent(leaf: &Leaf, schema: &str, more: &str) -> Result<(), Report> {
    let (name, parent) = (leaf.within(schema), leaf.parent_name());
    let level = leaf.second_level()?;
    let with = match (&level, leaf.options.as_slice()) {
        (Some(level), _) => level.clause(),
        (None, []) => String::new(),
        (None, options) => format!(" WITH ({})", options.join(", ")),
    };
    pg::failpoint::reach(format_args!("before-table-like-parent"));
    if leaf.name.len() >= MAY_BE_CUT {
        // Two copies that are created at the same time would get the same truncated name for their array types.
        locks::lock_schema(schema, pg_sys::ShareUpdateExclusiveLock);
    }
    Spi::run(&format!(
        "CREATE TABLE {name} (LIKE {parent} INCLUDING DEFAULTS INCLUDING GENERATED
             INCLUDING CONSTRAINTS INCLUDING STORAGE INCLUDING COMPRESSION {more}){with}{}",
        tablespace_clause(leaf.parent)
    ))?;
    pg::failpoint::reach("after-table-like-parent");
    find_by_name(schema, &leaf.name)
        .map_or(Ok(()), |copy| checks::drop_refusing_checks(leaf.parent, copy))?;
    let owner = owner_of(leaf.parent)?;
    Spi::run(&format!("ALTER TABLE {name} OWNER TO {}", role_name(owner)))?;
    if let (Some(level), Some(own)) = (&level, LeafName::parse(&leaf.name)) {
        // Reading a bound runs the checks of the column's domain, which are the owner's code.
        let _acting = ActingAs::restricted(owner);
        let rights = SchemaRights::borrow()?;
        // Detached ranges come first, since they may overlap others.
        for subpart in level.subparts.iter().filter(|it| it.is_detached) {
            Spi::run(&subpart_statement(subpart, LEAF_SCHEMA, &own, &name, &leaf.options))?;
            let range = quote_identifier(&own.subpart(subpart.number));
            Spi::run(&format!("ALTER TABLE {name} DETACH PARTITION {LEAF_SCHEMA}.{range}"))?;
        }
        for subpart in level.attached() {
            Spi::run(&subpart_statement(subpart, schema, &own, &name, &leaf.options))?;
        }
        rights.give_back()?;
    }
    find_by_name(schema, &leaf.name).map_or(Ok(()), |copy| align_statistics_targets(leaf, copy))
}

/// Gives a copy and its ranges the storage parameters and statistics targets that their table has now. A change of
/// these does not reach copies, since its lock lets writers go on.
pub fn align_settings(leaf: &Leaf, copy: pg_sys::Oid) -> Result<(), Report> {
    let tables = query::select::<(String, Option<String>)>(
        "SELECT c.oid::regclass::text,
                (SELECT string_agg(name, ', ')
                 FROM (SELECT quote_ident(option_name) FROM pg_options_to_table(c.reloptions)
                       UNION ALL
                       SELECT 'toast.' || quote_ident(option_name) FROM pg_options_to_table(t.reloptions)) AS o(name))
         FROM pg_class AS c LEFT JOIN pg_class AS t ON t.oid = c.reltoastrelid
         WHERE c.oid = ANY ($1) AND c.relkind = 'r'",
        &[with_subpartitions(vec![copy])?.into()],
    )?;
    for (table, present) in tables {
        if let Some(present) = present {
            Spi::run(&format!("ALTER TABLE {table} RESET ({present})"))?;
        }
        if !leaf.options.is_empty() {
            Spi::run(&format!("ALTER TABLE {table} SET ({})", leaf.options.join(", ")))?;
        }
    }
    align_statistics_targets(leaf, copy)
}

fn align_statistics_targets(leaf: &Leaf, copy: pg_sys::Oid) -> Result<(), Report> {
    let changes = query::select::<String>(
        "SELECT format('ALTER TABLE %s ALTER COLUMN %I SET STATISTICS %s', own.attrelid::regclass, attname,
                       coalesce(wanted.attstattarget, -1))
         FROM pg_attribute AS wanted JOIN pg_attribute AS own USING (attname)
         WHERE wanted.attrelid = $1 AND own.attrelid = $2 AND own.attnum > 0 AND NOT own.attisdropped
           AND coalesce(own.attstattarget, -1) <> coalesce(wanted.attstattarget, -1)",
        &[leaf.parent.into(), copy.into()],
    )?;
    changes.iter().try_for_each(|sql| Ok(Spi::run(sql)?))
}
