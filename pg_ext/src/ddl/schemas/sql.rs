//! The SQL-callable functions of distributed schemas, and their setting.

use cluster::PartitionNumber;
use pg::strings::text_of;
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::convert::convert;
use super::undo::undistribute;
use crate::catalog::{queries, registry};
use crate::ddl::common::conversion::check_session;
use crate::ddl::common::dependents;
use crate::ddl::common::distributed_schemas::{Home, find_home, found, not_distributed, note};
use crate::partitions::lookup::part_name;
use crate::rpc::peers::active;
use crate::schema_change::lock_ddl;

static SCHEMA_BASED_SHARDING: GucSetting<bool> = GucSetting::<bool>::new(false);

/// Defines `shardman.schema_based_sharding`.
pub fn define_setting() {
    GucRegistry::define_bool_guc(
        c"shardman.schema_based_sharding",
        c"Sets whether CREATE SCHEMA makes a distributed schema.",
        c"All tables of such a schema are together on one node, and every node can use them. New schemas are spread over the nodes evenly.",
        &SCHEMA_BASED_SHARDING,
        GucContext::Userset,
        GucFlags::default(),
    );
}

/// Whether CREATE SCHEMA makes a distributed one.
pub fn is_by_default() -> bool {
    SCHEMA_BASED_SHARDING.get()
}

#[pg_extern(sql = false)]
fn distribute_schema(schema: Option<pg_sys::Oid>, node: Option<i32>) {
    let Some(schema) = schema else { return };
    distribute(schema, node).or_raise();
}

fn distribute(schema: pg_sys::Oid, node: Option<i32>) -> Result<(), Report> {
    check_session()?;
    let name = owned_schema(schema)?;
    if name.starts_with("pg_") || ["information_schema", "shardman"].contains(&name.as_str()) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("cannot distribute schema \"{name}\""),
        )
        .detail("It belongs to the system."));
    }
    lock_ddl()?;
    dependents::hold_schema(schema)?;
    let node = node.map(|node| Ok::<_, Report>(active(&*registry()?, node)?.id)).transpose()?;
    match (find_home(schema)?, node) {
        (None, _) => found(schema, &name, node)?,
        (Some(home), Some(node)) if home.node != node => {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("schema \"{name}\" is distributed already, on node {}", home.node),
            )
            .hint("shardman.move_schema() moves it to another node."));
        }
        _ => {}
    }
    convert(schema)
}

/// A schema's name; an error unless the current user owns it.
#[allow(unsafe_code)]
fn owned_schema(schema: pg_sys::Oid) -> Result<String, Report> {
    let owner = queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT nspowner FROM pg_namespace WHERE oid = $1",
        &[schema.into()],
    )?;
    let Some(owner) = owner else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_SCHEMA_NAME,
            format!("schema with OID {} does not exist", schema.to_u32()),
        ));
    };
    // SAFETY: catalogue lookups; the schema exists.
    let (may, name) = unsafe {
        let may = pg_sys::has_privs_of_role(pg_sys::GetUserId(), owner);
        (may, text_of(pg_sys::get_namespace_name(schema)))
    };
    if may {
        return Ok(name);
    }
    let denied = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
    Err(Report::new(denied, format!("must be owner of schema {name}")))
}

#[pg_extern(sql = false)]
fn undistribute_schema(schema: pg_sys::Oid) {
    owned_schema(schema).and_then(|name| undistribute(schema, &name)).or_raise();
}

#[pg_extern(sql = false)]
fn move_schema(schema: Option<pg_sys::Oid>, node: Option<i32>) -> Option<i64> {
    let (schema, node) = (schema?, node?);
    move_to(schema, node).or_raise()
}

/// Moves a distributed schema to a node. Returns the job's id, or `None` if there was no table to move.
fn move_to(schema: pg_sys::Oid, node: i32) -> Result<Option<i64>, Report> {
    let name = owned_schema(schema)?;
    let destination = active(&*registry()?, node)?.id;
    let home = find_home(schema)?.ok_or_else(|| not_distributed(&name))?;
    if home.node == destination {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("schema \"{name}\" is on node {node} already"),
        )
        .hint("To move the schema, name another node."));
    }
    if registry()?.placement(home.group).is_none() {
        lock_ddl()?;
        let is_same = find_home(schema)?.is_some_and(|now| now.group == home.group);
        if !is_same || registry()?.placement(home.group).is_some() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("schema \"{name}\" was changed concurrently"),
            )
            .hint("Call shardman.move_schema() again."));
        }
        note(&name, Home { node: destination, ..home })?;
        return Ok(None);
    }
    let part = part_name(home.group, PartitionNumber(0))?;
    queries::select_one("SELECT shardman.move_part($1, $2)", &[part.into(), node.into()])
}
