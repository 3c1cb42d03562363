//! Before replicas follow a change of their tables: they get all rows that were written in the old
//! shape. Those that cannot are dropped, and made anew.
#![allow(unsafe_code)]

use std::collections::BTreeSet;

use cluster::ddl::DroppedReplicas;
use cluster::{NodeId, PartitionNumber, TableId};
use fdw::session::{Call, Everywhere};
use pg::{OrRaise, Report, compat};
use pgrx::prelude::*;

use super::publisher::{holders_of, late_holders};
use super::reconciler::may_have_replicas;
use super::sql::{before_change, drop_for_change};
use crate::catalog::{find_catalog, queries, registry};
use crate::partitions::lookup::leaves_here;
use crate::rpc::node_session::{for_nodes_only, is_called_by_node};
use crate::rpc::peers;
use crate::schema_change;

/// Before a change of a table that its replicas are to follow. The transaction changes the schema, and
/// keeps writers off the parent on all nodes. False if there are none that could.
pub fn settle(rel: pg_sys::Oid) -> Result<bool, Report> {
    let registry = registry()?;
    let Some(table) = registry.table_of(rel) else { return Ok(false) };
    // PostgreSQL refuses the change, and writers are not kept off.
    if !compat::owns_relation(rel) || !settle_group(table.group_id)? {
        return Ok(false);
    }
    let present = schema_change::present(&schema_change::missing_members()?)?;
    let call = Call::new("SELECT shardman.settle_replicas($1)").text(&table.table_id.to_string());
    let asked = peers::allowing_ddl(|| Everywhere::open(&present)?.call(call, false))?;
    let mut late: BTreeSet<_> = settle_here(table.table_id)?.into_iter().collect();
    late.extend(asked.answers()?.iter().filter_map(|node| node.parse().ok()).map(NodeId));
    let group = table.group_id;
    for node in late {
        drop_for_change(DroppedReplicas { group, partition: None, node: Some(node) })?;
    }
    Ok(true)
}

/// Before any change of a group's tables that replicas are to follow: drops those that are being made, and
/// those of nodes that take no part in it. False if none is left.
pub fn settle_group(group: TableId) -> Result<bool, Report> {
    if !may_have_replicas(group)? {
        return Ok(false);
    }
    let missing = schema_change::missing_members()?;
    if registry()?.placement(group).unwrap_or_default().iter().any(|it| missing.contains(it)) {
        return before_change(group).map(|()| false);
    }
    let being_made = queries::read_latest(
        find_catalog(c"move").unwrap_or_default(),
        "SELECT pnum, destination FROM shardman.move WHERE stays AND group_id OPERATOR(pg_catalog.=) $1",
        &[(group.0 as i64).into()],
    )?;
    let being_made = being_made.iter().filter_map(|row| {
        let (partition, node) = (row[0].as_ref()?.parse().ok()?, row[1].as_ref()?.parse().ok()?);
        Some((Some(PartitionNumber(partition)), NodeId(node)))
    });
    for (partition, node) in being_made.chain(missing.into_iter().map(|node| (None, node))) {
        drop_for_change(DroppedReplicas { group, partition, node: Some(node) })?;
    }
    Ok(true)
}

#[pg_extern(sql = false)]
fn settle_replicas(table: i64) -> SetOfIterator<'static, i32> {
    let late = match is_called_by_node("settle_replicas") {
        true => settle_here(TableId(table as u64)),
        false => Err(for_nodes_only()),
    };
    SetOfIterator::new(late.or_raise().into_iter().map(|node| node.0 as i32))
}

/// Has the holders of replicas of this node's partitions receive all that was written there. Returns
/// those that lack something.
fn settle_here(table: TableId) -> Result<Vec<NodeId>, Report> {
    let (mut holders, mut is_written) = (Vec::new(), false);
    for leaf in leaves_here(table)? {
        // Waits for transactions that are prepared.
        // SAFETY: a guarded call that answers to cancel; any OID can be locked.
        unsafe { pg_sys::LockRelationOid(leaf.oid, pg_sys::ShareLock as i32) };
        holders.extend(holders_of(&leaf.name)?);
        is_written |= compat::is_written_by_transaction(leaf.oid);
    }
    holders.sort_unstable();
    holders.dedup();
    // What this transaction has written is sent at its end, in a shape that is gone then.
    if is_written || holders.is_empty() { Ok(holders) } else { late_holders(&holders) }
}
