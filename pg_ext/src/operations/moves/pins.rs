//! Partitions that are pinned to a node: `shardman.pin` and `shardman.unpin`, and where others may go.

use cluster::jobs::JobKind;
use cluster::rebalance::{Pin, open_nodes};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::Report;
use pgrx::prelude::*;

use super::sql::submit_campaign;
use crate::catalog::partition_for_value::{partition_of_key, sharded, sql_function};
use crate::catalog::registry;
use crate::ddl::common::placement::pins;
use crate::partitions::lookup::part_name;
use crate::rpc::peers::active;
use crate::schema_change::lock_ddl;
use crate::schema_change::send::note_everywhere;

/// The label of a change of pins in the metadata log.
const LOG_LABEL: &str = "pinned partitions";

sql_function!(pg_finfo_pin_wrapper, pin_wrapper, pin);
sql_function!(pg_finfo_unpin_wrapper, unpin_wrapper, unpin);

/// `shardman.pin(relation regclass, key "any", node integer, alone boolean)`, which is strict.
#[allow(unsafe_code)]
unsafe fn pin(call: pg_sys::FunctionCallInfo) -> Result<pg_sys::Datum, Report> {
    // SAFETY: PostgreSQL passes arguments of these types.
    let ((group, partition), node, is_alone) = unsafe {
        let arguments = (*call).args.as_slice(4);
        (named(call)?, arguments[2].value.value() as i32, arguments[3].value.value() as u8 != 0)
    };
    let node = active(&*registry()?, node)?.id;
    check(&Pin { group, partition, node, is_alone })?;
    let part_name = part_name(group, partition)?;
    let before = pin_of(group, partition)?.map(|pin| (pin.node, pin.is_alone));
    let kind = JobKind::PinPartition { part_name, group, partition, node, is_alone, before };
    Ok(pg_sys::Datum::from(submit_campaign(kind)?))
}

/// Refuses a pin that would leave no node for the partitions that are not pinned.
fn check(pin: &Pin) -> Result<(), Report> {
    let is_other = |other: &Pin| (other.group, other.partition) != (pin.group, pin.partition);
    let pins: Vec<_> = pins()?.into_iter().filter(is_other).chain([*pin]).collect();
    let members = registry()?;
    let active = members.members().iter().filter(|member| member.is_active);
    let active: Vec<_> = active.map(|member| member.id).collect();
    if !pin.is_alone || !open_nodes(&pins, &active).contains(&pin.node) {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!(
            "no node would be left for partitions that are not pinned beside node {}",
            pin.node
        ),
    )
    .hint("Add a node with shardman.add_node(), or leave out alone."))
}

/// Records a pin on all nodes.
pub fn record_pin(pin: &Pin) -> Result<(), Report> {
    lock_ddl()?;
    check_existence(pin)?;
    check(pin)?;
    note_everywhere(LOG_LABEL, vec![statement(pin)])
}

/// Fails if the pin's node or partition has gone since the job was submitted.
fn check_existence(pin: &Pin) -> Result<(), Report> {
    let registry = registry()?;
    active(&registry, pin.node.0 as i32)?;
    let placement = registry.placement(pin.group).unwrap_or_default();
    if usize::from(pin.partition.0) < placement.len() {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
        "the partition does not exist any more",
    )
    .detail("Its table was dropped or redistributed."))
}

/// Restores a partition's previous pin, unless `pin` has been replaced since. If the previous one is no longer
/// possible, the partition is unpinned.
pub fn restore_pin(pin: &Pin, before: Option<&Pin>) -> Result<(), Report> {
    lock_ddl()?;
    if !pins()?.contains(pin) {
        return Ok(());
    }
    match before.filter(|before| check_existence(before).and_then(|()| check(before)).is_ok()) {
        Some(before) => note_everywhere(LOG_LABEL, vec![statement(before)]),
        None => forget(pin.group, pin.partition),
    }
}

/// Removes a partition's pin, if it has one, on all nodes.
fn forget(group: TableId, partition: PartitionNumber) -> Result<(), Report> {
    lock_ddl()?;
    if pin_of(group, partition)?.is_none() {
        return Ok(());
    }
    let partition = partition.0;
    let statement = format!(
        "DELETE FROM shardman.pinned_partition WHERE (group_id, pnum) = ({group}, {partition})"
    );
    note_everywhere(LOG_LABEL, vec![statement])
}

/// Removes the pins to a node that has left the cluster.
pub fn forget_pins_to(node: NodeId) -> Result<(), Report> {
    if !pins()?.iter().any(|pin| pin.node == node) {
        return Ok(());
    }
    lock_ddl()?;
    let statement = format!("DELETE FROM shardman.pinned_partition WHERE node_id = {node}");
    note_everywhere(LOG_LABEL, vec![statement])
}

/// `shardman.unpin(relation regclass, key "any")`, which is strict.
#[allow(unsafe_code)]
unsafe fn unpin(call: pg_sys::FunctionCallInfo) -> Result<pg_sys::Datum, Report> {
    // SAFETY: the function is strict, and its first two arguments are a table and a key.
    let (group, partition) = unsafe { named(call)? };
    if pin_of(group, partition)?.is_none() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
            format!("partition \"{}\" is not pinned", part_name(group, partition)?),
        )
        .hint("Look at shardman.pins."));
    }
    forget(group, partition)?;
    Ok(pg_sys::Datum::from(0))
}

/// The partition that the first two arguments name, a table and a key.
#[allow(unsafe_code)]
unsafe fn named(call: pg_sys::FunctionCallInfo) -> Result<(TableId, PartitionNumber), Report> {
    // SAFETY: the first argument of `call` is a `regclass` that is not null.
    let rel = unsafe { pg_sys::Oid::from((*call).args.as_slice(1)[0].value.value() as u32) };
    let table = sharded(rel)?;
    // SAFETY: the second argument of `call` is a key that is not null.
    let partition = unsafe { partition_of_key(&table, call, 1)? };
    Ok((table.group_id, partition))
}

fn pin_of(group: TableId, partition: PartitionNumber) -> Result<Option<Pin>, Report> {
    Ok(pins()?.into_iter().find(|pin| (pin.group, pin.partition) == (group, partition)))
}

fn statement(pin: &Pin) -> String {
    format!(
        "INSERT INTO shardman.pinned_partition VALUES ({}, {}, {}, {})
         ON CONFLICT (group_id, pnum) DO UPDATE SET node_id = excluded.node_id, is_alone = excluded.is_alone",
        pin.group, pin.partition.0, pin.node, pin.is_alone
    )
}

/// The statements that create the pins on a joining node, once it has the tables.
pub fn pins_for_newcomer() -> Result<Vec<String>, Report> {
    Ok(pins()?.iter().map(statement).collect())
}

/// Refuses to take all partitions off a node to which some are pinned.
pub fn check_nothing_is_pinned(node: NodeId) -> Result<(), Report> {
    let Some(pin) = pins()?.into_iter().find(|pin| pin.node == node) else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("cannot take all partitions off node {node}"),
    )
    .detail(format!("Partition \"{}\" is pinned to it.", part_name(pin.group, pin.partition)?))
    .hint("Look at shardman.pins; shardman.unpin() lets a partition go, shardman.pin() gives it another node."))
}
