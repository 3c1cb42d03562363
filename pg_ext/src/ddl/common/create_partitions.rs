//! Creates the leaves of a parent on this node.

use cluster::sharding::TableDefinition;
use pg::Report;
use pgrx::prelude::*;

use super::keyless::hash_enums_by_label;
use crate::catalog::grantors::run_attachment;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::parent_of_definition;
use crate::catalog::{ActingAs, queries, ranges, register_table, registry};
use crate::ha::replicas;
use crate::node::identity;
use crate::partitions::created_leaf::take_default_rights;
use crate::partitions::flip::Flip;
use crate::partitions::hide::Hidden;
use crate::partitions::schema_rights::SchemaRights;
use crate::tables::replicated;

/// Gives the parent, which exists and belongs to the current user, its leaves and registers it. The DDL lock is held.
/// Leaves belong to the same user and are created with that user's privileges: their indexes may hold the user's
/// expressions.
pub fn create_from_definition(definition: &TableDefinition) -> Result<(), Report> {
    let me = identity::my_identity()?.node_id;
    let _own_work = OwnWork::begin();
    let rel = parent_of_definition(definition)?;
    if definition.is_replicated() {
        return replicated::register(definition.table_id, rel, definition.log);
    }
    hash_enums_by_label(rel)?;
    let borrowed = SchemaRights::borrow()?;
    for statement in definition.local_leaf_statements(me) {
        Spi::run(&statement)?;
    }
    make_foreign_leaves(definition, rel)?;
    borrowed.give_back()?;
    register_table(definition, rel)?;
    if let Some(level) = &definition.second_level {
        ranges::register(definition.table_id, rel, level)?;
    }
    replicas::add_table(definition.table_id)
}

/// Gives the parent `rel` its remote partitions. The caller has CREATE on their schema.
pub fn make_foreign_leaves(definition: &TableDefinition, rel: pg_sys::Oid) -> Result<(), Report> {
    let me = identity::my_identity()?.node_id;
    // Remote partitions cannot be attached while the parent has unique indexes.
    let flip = Flip::over(rel)?;
    for statement in definition.foreign_leaf_statements(me) {
        Spi::run(&statement)?;
    }
    flip.back()
}

/// Adds what belongs to the parent besides columns, keys and indexes; the node where the table was created has it
/// already. The table gets the privileges of the definition, whatever default privileges this node has.
pub fn attach(definition: &TableDefinition) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    take_default_rights(&definition.qualified_name())?;
    definition.column_settings.iter().try_for_each(|sql| Spi::run(sql))?;
    if !definition.column_settings.is_empty() {
        inherit_compression(parent_of_definition(definition)?)?;
    }
    let of_sequences = definition.sequences.iter().flat_map(|sequence| &sequence.attachments);
    of_sequences.into_iter().try_for_each(|sql| run_attachment(sql))?;
    let (checks, attachments) = definition.checks_and_attachments();
    checks.iter().try_for_each(|sql| Spi::run(sql))?;
    if attachments.is_empty() || definition.is_replicated() {
        return attachments.iter().try_for_each(|sql| run_attachment(sql));
    }
    let hidden = Hidden::hide(parent_of_definition(definition)?)?;
    for sql in attachments {
        let _acting = TableDefinition::keeps_unique_key(sql).then(ActingAs::owner_of_the_catalogs);
        run_attachment(sql)?;
    }
    hidden.show()
}

/// Gives the local partitions and replicas of a sharded table its compression methods, which PostgreSQL does not pass
/// on. A value that fits an index under one method may not fit under another.
pub fn inherit_compression(parent: pg_sys::Oid) -> Result<(), Report> {
    let Some(table) = registry()?.table_of(parent).map(|it| it.table_id) else { return Ok(()) };
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    let replicas = replicas::relations_of(table)?;
    let statements = queries::look_up_pinned::<Vec<String>>(
        "SELECT array_agg(format('ALTER TABLE ONLY %s ALTER %I SET COMPRESSION %s', c.oid::regclass, a.attname,
                                 CASE p.attcompression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' ELSE 'default' END))
         FROM pg_class AS c
              JOIN pg_attribute AS a ON a.attrelid = c.oid AND NOT a.attisdropped
              JOIN pg_attribute AS p ON p.attrelid = $1 AND p.attname = a.attname
         WHERE c.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_tree($1)) || $2)
           AND c.relkind <> 'f' AND a.attcompression <> p.attcompression",
        &[parent.into(), replicas.into()],
    )?;
    Ok(statements.iter().flatten().try_for_each(|sql| Spi::run(sql))?)
}
