//! The table of a copy, empty and like its parent.

use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName, subpart_statement};
use pg::{Report, query};
use pgrx::prelude::*;

use super::checks;
use crate::catalog::ActingAs;
use crate::catalog::relation::find_by_name;
use crate::catalog::tablespaces::tablespace_clause;
use crate::partitions::lookup::{Leaf, owner_of, role_name};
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
    Spi::run(&format!(
        "CREATE TABLE {name} (LIKE {parent} INCLUDING DEFAULTS INCLUDING GENERATED
             INCLUDING CONSTRAINTS INCLUDING STORAGE INCLUDING COMPRESSION {more}){with}{}",
        tablespace_clause(leaf.parent)
    ))?;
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
    let settings = query::get_one::<Vec<String>>(
        "SELECT array_agg(format('ALTER COLUMN %I SET STATISTICS %s', attname, attstattarget))
         FROM pg_attribute WHERE attrelid = $1 AND attnum > 0
           AND NOT attisdropped AND attstattarget >= 0",
        &[leaf.parent.into()],
    )?;
    if let Some(settings) = settings {
        Spi::run(&format!("ALTER TABLE {name} {}", settings.join(", ")))?;
    }
    Ok(())
}
