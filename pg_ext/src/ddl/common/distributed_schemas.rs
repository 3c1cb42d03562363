//! Which schemas are distributed, and where each is.

use std::ffi::CString;

use cluster::ddl::ObjectAddress;
use cluster::schemas::choose_node;
use cluster::{NodeId, TableId};
use pg::Report;
use pg::rows::Required;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::placement::{no_active_node, nodes_for_new_partitions};
use crate::catalog::{find_catalog, next_table_id, queries, registry};
use crate::schema_change;
use crate::schema_change::send::{note_everywhere, schema_everywhere};

/// Where the tables of a distributed schema are.
#[derive(Clone, Copy, Debug)]
pub struct Home {
    /// The colocation group of the tables.
    pub group: TableId,
    /// The node of the group's only partition; while there is no table, the node that will get the first.
    pub node: NodeId,
}

impl Home {
    fn from_pair(pair: &[i64]) -> Option<Home> {
        let [group, node] = *pair else { return None };
        Some(Home { group: TableId(group as u64), node: NodeId(node as u32) })
    }
}

/// The home of a schema; `None` if it is not distributed.
pub fn find_home(schema: pg_sys::Oid) -> Result<Option<Home>, Report> {
    // The catalogue of an earlier release has no such table.
    if find_catalog(c"distributed_schema").is_none() {
        return Ok(None);
    }
    let found = queries::look_up_pinned::<Vec<i64>>(
        "SELECT ARRAY[s.group_id, coalesce(p.node_id, s.node_id)]
         FROM shardman.distributed_schema AS s
              JOIN pg_namespace AS n ON n.nspname = s.schema
              LEFT JOIN shardman.placement AS p ON p.group_id = s.group_id
         WHERE n.oid = $1",
        &[schema.into()],
    )?;
    Ok(found.as_deref().and_then(Home::from_pair))
}

/// Where a new table of the distributed schema with that name goes.
#[allow(unsafe_code)]
pub fn home_of(schema: &str) -> Result<Home, Report> {
    let name = CString::new(schema).unwrap_or_default();
    // SAFETY: `name` outlives the lookup, which raises an error if there is no such schema.
    let oid = unsafe { pg_sys::get_namespace_oid(name.as_ptr(), false) };
    let home = find_home(oid)?.ok_or_else(|| not_distributed(schema))?;
    let registry = registry()?;
    // A schema without tables does not keep its node from being removed.
    if registry.placement(home.group).is_none() && registry.member(home.node).is_none() {
        return Ok(Home { node: choose_home_node(home.group)?, ..home });
    }
    Ok(home)
}

/// The error for a schema that is not distributed.
pub fn not_distributed(schema: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("schema \"{schema}\" is not distributed"),
    )
    .hint("Look at shardman.distributed_schemas; shardman.distribute_schema() makes it one.")
}

/// Marks a schema as distributed on every node, without converting its ordinary tables. The DDL lock is held.
pub fn found(schema: pg_sys::Oid, name: &str, node: Option<NodeId>) -> Result<(), Report> {
    if let Some(home) = present_home(schema)?.filter(|home| node.is_none_or(|it| it == home.node)) {
        return note(name, home);
    }
    let group = next_table_id()?;
    let node = match node {
        Some(node) => node,
        None => choose_home_node(group)?,
    };
    schema_everywhere(schema)?;
    note(name, Home { group, node })
}

/// The home of a schema's sharded tables with one partition, if they are colocated, as after restoring a dump.
fn present_home(schema: pg_sys::Oid) -> Result<Option<Home>, Report> {
    let found = queries::look_up_pinned::<Vec<i64>>(
        "SELECT ARRAY[min(t.group_id), min(p.node_id)]
         FROM shardman.sharded_table AS t
              JOIN pg_class AS c ON c.oid = t.rel
              JOIN shardman.placement AS p ON p.group_id = t.group_id
         WHERE c.relnamespace = $1 AND t.num_parts = 1
           AND NOT EXISTS (SELECT FROM shardman.distributed_schema AS s WHERE s.group_id = t.group_id)
         HAVING count(DISTINCT t.group_id) = 1",
        &[schema.into()],
    )?;
    Ok(found.as_deref().and_then(Home::from_pair))
}

/// Records on every node where a schema without tables is to be.
pub fn note(name: &str, home: Home) -> Result<(), Report> {
    note_everywhere(&format!("distributed schema {name}"), vec![note_statement(name, home)])
}

fn note_statement(name: &str, Home { group, node }: Home) -> String {
    format!("SELECT shardman.note_schema({}, {group}, {node})", quote_literal(name))
}

/// Records the new name of a distributed schema on every node.
pub fn note_new_name(old: &str, new: &str) -> Result<(), Report> {
    let (old, new) = (quote_literal(old), quote_literal(new));
    let statement =
        format!("UPDATE shardman.distributed_schema SET schema = {new} WHERE schema = {old}");
    note_everywhere("distributed schemas", vec![statement])
}

/// Records on every node that a schema is an ordinary one.
pub fn forget(name: &str) -> Result<(), Report> {
    let name = quote_literal(name);
    let statement = format!("DELETE FROM shardman.distributed_schema WHERE schema = {name}");
    note_everywhere("distributed schemas", vec![statement])
}

/// Removes the entries of dropped schemas on every node.
pub fn note_dropped() -> Result<(), Report> {
    let statement = "SELECT shardman.forget_dropped_schemas()".to_owned();
    note_everywhere("distributed schemas", vec![statement])
}

/// The statements that record the distributed schemas on a joining node, once it has created them.
pub fn statements_for_joining_node() -> Result<Vec<String>, Report> {
    if find_catalog(c"distributed_schema").is_none() {
        return Ok(Vec::new());
    }
    let statements = queries::look_up_pinned::<Vec<String>>(
        "SELECT ARRAY(
             SELECT format('SELECT shardman.note_schema(%L, %s, %s)', s.schema, s.group_id, s.node_id)
             FROM shardman.distributed_schema AS s
             ORDER BY s.group_id)",
        &[],
    )?;
    statements.required("the list of distributed schemas")
}

/// The distributed schemas of this node.
pub fn all() -> Result<Vec<pg_sys::Oid>, Report> {
    if find_catalog(c"distributed_schema").is_none() {
        return Ok(Vec::new());
    }
    let all = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT n.oid FROM shardman.distributed_schema AS s
                           JOIN pg_namespace AS n ON n.nspname = s.schema)",
        &[],
    )?;
    all.required("the list of distributed schemas")
}

/// The distributed schemas, as addresses in `pg_namespace`.
pub fn distributed_schemas() -> Result<Vec<ObjectAddress>, Report> {
    let address = |schema: pg_sys::Oid| (pg_sys::NamespaceRelationId.to_u32(), schema.to_u32());
    Ok(all()?.into_iter().map(address).collect())
}

fn choose_home_node(group: TableId) -> Result<NodeId, Report> {
    let missing = schema_change::missing_members()?;
    let registry = registry()?;
    let members = registry.members().iter();
    let nodes = members.filter(|it| it.is_active && !missing.contains(&it.id)).map(|it| it.id);
    let homes = queries::look_up_pinned::<Vec<i32>>(
        "SELECT ARRAY(
             SELECT coalesce(p.node_id, s.node_id) FROM shardman.distributed_schema AS s
                  LEFT JOIN shardman.placement AS p ON p.group_id = s.group_id)",
        &[],
    )?;
    let homes = homes.required("the list of distributed schemas")?;
    let homes: Vec<_> = homes.into_iter().map(|node| NodeId(node as u32)).collect();
    let nodes = nodes_for_new_partitions(nodes.collect())?;
    choose_node(group, &homes, &nodes).ok_or_else(no_active_node)
}
