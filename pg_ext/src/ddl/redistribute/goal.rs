//! Which tables are rebuilt, and with which options and partitions.

use cluster::identifier::quote_identifier;
use cluster::jobs::{Goal, Present, Redistribution};
use cluster::metadata::LogVersion;
use cluster::redistribution::Wanted;
use cluster::sharding::{
    LEAF_SCHEMA, Layout, MAX_PARTITIONS, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA,
    TableDefinition,
};
use pg::relation::{owner_of, printed_name};
use pg::{Report, syscache};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::{ShardedTable, queries, ranges, registry, replica_levels};
use crate::ddl::common::distributed_schemas;
use crate::ddl::common::in_use::changes_in;
use crate::ddl::common::placement::{check_pins, pins};
use crate::node::identity::my_identity;
use crate::node::serving::needs_version;
use crate::partitions::lookup::role_name;

/// The table that is named, if it is a sharded one that is still there.
pub fn sharded(wanted: &Redistribution) -> Result<Option<ShardedTable>, Report> {
    let Present::Sharded(table) = wanted.table else { return Ok(None) };
    Ok(registry()?.table(table).cloned())
}

/// The table that is named, and the colocated ones that are repartitioned with it.
pub fn affected_tables(wanted: &Redistribution) -> Result<Vec<pg_sys::Oid>, Report> {
    if let Present::Ordinary(node, rel) = wanted.table {
        return Ok((node == my_identity()?.node_id).then_some(rel.into()).into_iter().collect());
    }
    let Some(table) = sharded(wanted)? else { return Ok(Vec::new()) };
    // Tables of a group have as many partitions as each other.
    let is_along = |it: &&ShardedTable| {
        it.rel == table.rel
            || wanted.is_of_group() && it.group_id == table.group_id && changes_in(it).is_none()
    };
    let all: Vec<_> = registry()?.tables().iter().filter(is_along).map(|it| it.rel).collect();
    // A distributed schema keeps its partitioning.
    let schemas =
        all.iter().map(|rel| is_in_distributed_schema(*rel)).collect::<Result<Vec<_>, _>>()?;
    Ok(if schemas.contains(&true) { vec![table.rel] } else { all })
}

/// Whether a table is in a distributed schema.
pub fn is_in_distributed_schema(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(distributed_schemas::find_home(syscache::schema_of(rel))?.is_some())
}

/// Refuses a table whose ranges the new one could not have.
pub fn check_ranges(rel: pg_sys::Oid, goal: &Goal) -> Result<(), Report> {
    let Some(level) = ranges::of_relation(rel)? else { return Ok(()) };
    if matches!(goal, Goal::Ordinary(_) | Goal::Replicated) {
        return Err(refused(
            rel,
            "Its partitions are divided into ranges.",
            "Create another table, and copy the rows with INSERT … SELECT.",
        ));
    }
    if level.subparts.iter().any(|it| it.is_detached) {
        return Err(refused(
            rel,
            "The rows of its detached subpartitions would be lost.",
            "Use shardman.attach_subpart() or shardman.drop_subpart() first.",
        ));
    }
    // Earlier releases would capture no changes of ranges.
    needs_version(LogVersion(3), "redistributing a table with subpartitions")
}

/// The new partitions, if they come of the present ones by splitting or merging.
pub fn layout(wanted: &Redistribution) -> Result<Option<Layout>, Report> {
    let Some(table) = sharded(wanted)?.filter(|_| wanted.is_of_group()) else { return Ok(None) };
    let present = registry()?.layout(table.group_id);
    let (changed, why) = match wanted.goal {
        Goal::Split(partition, node) => (
            present.split(partition, node),
            format!(
                "The halves of partition {partition} would have a modulus of more than {MAX_PARTITIONS}."
            ),
        ),
        Goal::Merged(partition) => (
            present.merge(partition),
            format!("No partition is the other half of partition {partition}."),
        ),
        _ => {
            return Ok(wanted
                .num_parts
                .and_then(|count| present.with_count(count.try_into().ok()?)));
        }
    };
    if pins()?.iter().any(|pin| pin.group == table.group_id) {
        return Err(refused(
            table.rel,
            "Some of its partitions are pinned.",
            "Let them go with shardman.unpin(), and pin their keys again afterwards.",
        ));
    }
    if let Goal::Split(partition, Some(node)) = wanted.goal {
        if registry()?.member(node).is_none() {
            return Err(refused(
                table.rel,
                &format!("Node {node} was removed."),
                "Choose one of shardman.nodes.",
            ));
        }
        check_pins(table.group_id, partition, node)?;
    }
    changed.map(Some).ok_or_else(|| refused(table.rel, &why, "Look at shardman.part_bounds."))
}

/// What the WITH lists of new tables have to say, one after the other.
pub fn options<'a>(
    wanted: &'a Redistribution,
    schema: &'a str,
) -> impl FnMut(pg_sys::Oid, &TableDefinition) -> Result<Wanted, Report> + use<'a> {
    let mut first = wanted.colocate_with.clone();
    move |rel, definition| {
        match wanted.goal {
            Goal::Ordinary(_) => {
                let (owner, shared_sequences) = (role_name(owner_of(rel)), shared_sequences(rel)?);
                return Ok(Wanted::Ordinary { owner, shared_sequences });
            }
            Goal::Replicated => return Ok(Wanted::Managed(vec!["replicated".to_owned()])),
            _ => {}
        }
        let keys = wanted.distributed_by.clone().unwrap_or_else(|| definition.distributed_by());
        let mut options = vec![format!("distributed_by = {}", quote_literal(keys))];
        options.extend(
            definition
                .second_level
                .iter()
                .map(|it| format!("partition_by = {}", quote_literal(it.key()))),
        );
        match &first {
            Some(first) => options.push(format!("colocate_with = {}", quote_literal(first))),
            None => {
                let count = layout(wanted)?
                    .map_or(definition.placement.len(), |it| it.partitions().count());
                options.push(format!("num_parts = {}", wanted.num_parts.unwrap_or(count as i32)));
                let level = replica_levels::levels()?.get(&definition.group_id).copied();
                let level = wanted.replicas.or(level.map(i32::from)).unwrap_or(0);
                options.push(format!("replicas = {level}"));
                first = Some(format!("{schema}.{}", quote_identifier(&definition.name)));
            }
        }
        Ok(Wanted::Managed(options))
    }
}

/// The names of a table's sequences on which more depends than the default of their own column. That
/// default is repeated in partitions and their copies.
fn shared_sequences(rel: pg_sys::Oid) -> Result<Vec<String>, Report> {
    let names = queries::look_up_pinned::<Vec<String>>(
        "SELECT ARRAY(
             SELECT DISTINCT s.relname::text
             FROM shardman.owned_sequences($1) AS o(id)
                  JOIN pg_class AS s ON s.oid = o.id
                  JOIN pg_depend AS own ON own.objid = s.oid
                       AND own.classid = s.tableoid AND own.refobjsubid > 0
                  JOIN pg_depend AS d ON d.refobjid = s.oid AND d.refclassid = s.tableoid
             WHERE NOT EXISTS (
                 SELECT FROM pg_attrdef AS a JOIN pg_class AS c ON c.oid = a.adrelid
                 WHERE d.classid = a.tableoid AND d.objid = a.oid
                   AND (c.oid = $1 AND a.adnum = own.refobjsubid
                        OR c.relnamespace::regnamespace::text = ANY ($2))))",
        &[rel.into(), vec![LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA].into()],
    )?;
    Ok(names.into_iter().flatten().collect())
}

/// The error for a table that cannot be redistributed.
pub fn refused(rel: pg_sys::Oid, why: &str, hint: &str) -> Report {
    Report::not_supported(format!("cannot redistribute table {}", printed_name(rel)))
        .detail(why.to_owned())
        .hint(hint.to_owned())
}
