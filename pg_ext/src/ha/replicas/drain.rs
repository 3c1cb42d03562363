//! Drains the streams before a schema change, so that replicas have all rows that were written under the old
//! definition. Replicas that cannot get them are copied before the commit, or dropped and rebuilt.

use std::collections::BTreeSet;

use cluster::ddl::DroppedReplicas;
use cluster::metadata::LogVersion;
use cluster::{NodeId, PartitionNumber, TableId};
use fdw::session::Everywhere;
use pg::{OrRaise, Report, compat, locks, rows};
use pgrx::prelude::*;

use super::commit_copy;
use super::publisher::{lagging_replica_nodes, replica_nodes_of};
use super::reconciler::may_have_replicas;
use super::sql::{drop_all_for_change, drop_for_change};
use crate::catalog::{find_catalog, queries, registry};
use crate::node::serving;
use crate::partitions::lookup::{leaves_here, with_subpartitions};
use crate::rpc::node_session::{for_nodes_only, is_called_by_node};
use crate::rpc::peers;
use crate::rpc::query::RemoteQuery;
use crate::schema_change;

/// The answer of a node on which the transaction has written the table. No node has this id.
const IS_WRITTEN: NodeId = NodeId(0);

/// Drains the streams of a table before a change that its replicas are to follow. Returns false if no replica can. The
/// current transaction must hold the DDL lock, and block writers of the parent on all nodes.
pub fn drain_streams(rel: pg_sys::Oid) -> Result<bool, Report> {
    drain(rel, true)
}

/// Like [`drain_streams`], before a change that the replicas cannot follow.
pub fn copy_at_commit(rel: pg_sys::Oid) -> Result<(), Report> {
    drain(rel, false).map(drop)
}

fn drain(rel: pg_sys::Oid, can_follow: bool) -> Result<bool, Report> {
    let registry = registry()?;
    let Some(table) = registry.table_of(rel) else { return Ok(false) };
    let (group, can_copy) = (table.group_id, commit_copy::is_possible());
    if !can_follow && !can_copy {
        return drop_all_for_change(group).map(|()| false);
    }
    // PostgreSQL refuses the change, and writers are not kept off.
    if !compat::owns_relation(rel) || !drop_unable_to_follow(group)? {
        return Ok(false);
    }
    let present = schema_change::present(&schema_change::missing_members()?)?;
    let id = table.table_id.0;
    let asked = peers::allowing_ddl(|| {
        RemoteQuery::call("settle_replicas", &[&id]).send_to(&Everywhere::open(&present)?, false)
    })?;
    let mut late: BTreeSet<_> = settle_here(table.table_id)?.into_iter().collect();
    for node in asked.answers()? {
        late.insert(NodeId(rows::parse(&node)?));
    }
    let can_follow = !late.remove(&IS_WRITTEN) && can_follow;
    if !can_follow && !can_copy {
        return drop_all_for_change(group).map(|()| false);
    }
    for node in late {
        drop_for_change(DroppedReplicas { group, partition: None, node: Some(node) })?;
    }
    if !can_follow {
        commit_copy::set_aside(table)?;
    }
    Ok(can_follow)
}

/// Before any change of a group's tables that replicas are to follow: drops those that are being made, and
/// those of nodes that take no part in it. False if none is left.
pub fn drop_unable_to_follow(group: TableId) -> Result<bool, Report> {
    if !may_have_replicas(group)? {
        return Ok(false);
    }
    let missing = schema_change::missing_members()?;
    if registry()?.placement(group).unwrap_or_default().iter().any(|it| missing.contains(it)) {
        return drop_all_for_change(group).map(|()| false);
    }
    let being_made = queries::read_latest(
        find_catalog(c"move").unwrap_or_default(),
        "SELECT pnum, destination FROM shardman.move WHERE stays AND group_id OPERATOR(pg_catalog.=) $1",
        &[(group.0 as i64).into()],
    )?;
    let being_made = rows::parse_all::<(u16, u32)>(&being_made)?.into_iter();
    let being_made = being_made.map(|(number, node)| (Some(PartitionNumber(number)), NodeId(node)));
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

/// Waits until the replica nodes have all changes of the table's local partitions. Returns those that lack some, and
/// [`IS_WRITTEN`] if this transaction has written one.
fn settle_here(table: TableId) -> Result<Vec<NodeId>, Report> {
    let (mut replica_nodes, mut is_written) = (Vec::new(), false);
    for leaf in leaves_here(table)? {
        for rel in with_subpartitions(vec![leaf.oid])? {
            // Waits for transactions that are prepared.
            locks::lock_relation(rel, pg_sys::ShareLock);
            is_written |= compat::is_written_by_transaction(rel);
        }
        replica_nodes.extend(replica_nodes_of(&leaf.name)?);
    }
    replica_nodes.sort_unstable();
    replica_nodes.dedup();
    // This transaction's own writes are sent at its end, when the definition that they were made under is gone. A
    // coordinator of release 0.2.0 can only drop the replicas then.
    if replica_nodes.is_empty() || (is_written && !serving::all_have(LogVersion(3))) {
        return Ok(replica_nodes);
    }
    let late = lagging_replica_nodes(&replica_nodes)?.into_iter();
    Ok(late.chain(is_written.then_some(IS_WRITTEN)).collect())
}
