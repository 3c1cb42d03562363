//! Sends commands to all other nodes, and the objects that managed tables depend on.

use std::collections::BTreeSet;

use cluster::ddl::{NeededObject, NodeCommand, ObjectAddress};
use pg::Report;
use pgrx::prelude::*;

use super::dependencies::{
    DEFAULT_PRIVILEGES, aligning_steps, always, describe, lock_definition, needed_besides,
    needed_by, needed_for, provide, read_needs, with_definitions,
};
use super::{participants, transaction};
use crate::catalog::objects::{query_json_array, relation_address, with_portable_printing};
use crate::rpc::peers::{others, send_several_while};

/// Has every other active node carry out a command. If it changes the schema and the transaction holds the DDL lock, it
/// is recorded with its dependencies for the nodes that are down, too.
pub fn send_to_all(command: &NodeCommand) -> Result<(), Report> {
    send_to_all_while(command, || Ok(()))
}

/// Sends a command as [`send_to_all`] does, and runs `own_part` meanwhile.
pub fn send_to_all_while(
    command: &NodeCommand,
    own_part: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    if command.is_schema_change() && transaction::is_going_on() {
        let objects = needed_for(command)?;
        if !objects.is_empty() {
            participants::send_to_all_while(
                &NodeCommand::Provide { objects, is_decided: false },
                || Ok(()),
            )?;
        }
        return participants::send_to_all_while(command, own_part);
    }
    send_several_while(&others()?, &[command], own_part)
}

/// Creates a table's current dependencies on the other nodes. The caller holds the DDL lock.
pub fn send_dependencies(table: pg_sys::Oid) -> Result<(), Report> {
    bring_objects(&BTreeSet::from([relation_address(table)]))
}

/// Creates the dependencies of objects on the other nodes, and the objects themselves unless they are tables.
pub fn bring_objects(wanted: &BTreeSet<ObjectAddress>) -> Result<(), Report> {
    if wanted.is_empty() {
        return Ok(());
    }
    let objects = with_portable_printing(|| needed_by(&Vec::from_iter(wanted.iter().copied())))?;
    provide_elsewhere(objects)
}

/// Creates on the other nodes the dependencies of an object that has changed here and is about to change there.
pub fn bring_needs_of(changed: ObjectAddress) -> Result<(), Report> {
    provide_elsewhere(with_portable_printing(|| needed_besides(&[changed], Some(changed)))?)
}

/// Has the other nodes create those of `objects` that they lack.
pub fn provide_elsewhere(objects: Vec<NeededObject>) -> Result<(), Report> {
    if objects.is_empty() {
        return Ok(());
    }
    send_to_all(&NodeCommand::Provide { objects, is_decided: false })
}

/// Creates a schema on the nodes that lack it, with the same privileges on all. The caller holds the DDL lock.
pub fn schema_everywhere(schema: pg_sys::Oid) -> Result<(), Report> {
    let address = (pg_sys::NamespaceRelationId.to_u32(), schema.to_u32());
    lock_definition(address);
    let objects = with_portable_printing(|| {
        Ok([describe(&BTreeSet::from([address]), &[])?, aligning_steps(&[address])?].concat())
    })?;
    provide_elsewhere(objects)
}

/// Creates a schema's objects other than tables and sequences, with their dependencies, on the nodes that lack them.
pub fn objects_everywhere(schema: pg_sys::Oid) -> Result<(), Report> {
    let objects = with_portable_printing(|| {
        let own: Vec<ObjectAddress> =
            query_json_array(include_str!("in_schema.sql"), &[schema.into()])?;
        if own.is_empty() {
            return Ok(Vec::new());
        }
        let (defaults, own): (Vec<_>, _) =
            own.into_iter().partition(|it| it.0 == DEFAULT_PRIVILEGES);
        // Default privileges come last: what is made before has its own privileges.
        Ok([with_dependencies(&own)?, describe(&defaults.into_iter().collect(), &[])?].concat())
    })?;
    provide_elsewhere(objects)
}

/// Creates a function, with its dependencies, on the nodes that lack it. It is an error if one has another definition.
pub fn function_everywhere(function: pg_sys::Oid) -> Result<(), Report> {
    let own = [(pg_sys::ProcedureRelationId.to_u32(), function.to_u32())];
    provide_elsewhere(with_portable_printing(|| with_dependencies(&own))?)
}

/// The steps that create the objects `own` after what they need.
fn with_dependencies(own: &[ObjectAddress]) -> Result<Vec<NeededObject>, Report> {
    let needs = read_needs(own)?;
    let mut made = with_definitions(&needs);
    made.extend(own);
    made.iter().copied().for_each(lock_definition);
    Ok([describe(&made, &needs)?, aligning_steps(own)?].concat())
}

/// Has every node run statements on the extension's catalogues, as part of the current schema change.
pub fn note_everywhere(name: &str, statements: Vec<String>) -> Result<(), Report> {
    let objects = vec![always(name, statements)];
    provide(&objects, false)?;
    provide_elsewhere(objects)
}
