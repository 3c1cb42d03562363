//! The coordinator's side of replicas that are copied before a transaction commits: those of new tables, and those that
//! cannot follow a change of their table. The partitions thus have replicas from the commit on.

use std::collections::BTreeMap;

use cluster::ddl::NodeCommand;
use cluster::rebalance::{CopyWork, EmptyReplica, RowBatch, StoredPart};
use cluster::{NodeId, TableId};
use fdw::session::Everywhere;
use pg::Report;
use pg::json::{read_answer, to_json};
use pg::relation::printed_name;
use pg::session::is_background_worker;
use pg::transaction::{ignoring_read_only, in_subtransaction};
use pg::txn_local::{InTransaction, TxnLocal};
use pgrx::prelude::*;
use serde::de::DeserializeOwned;

use super::copy_work;
use super::reconciler::{LocalReplica, places_for_new_group};
use super::sql::drop_all_for_change;
use crate::catalog::replica_levels::levels;
use crate::catalog::{ActingAs, ShardedTable, registry};
use crate::node::identity::my_identity;
use crate::node::serving::has_catalog_0_3;
use crate::partitions::lookup::owner_of;
use crate::rpc::peers;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::{self, send};
use crate::settings;

/// Why a colocation group needs a copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// The replicas of one of its tables were set aside.
    Changed,
    /// It is new.
    Created,
    /// It is new, and replaces tables that had replicas.
    Redistributed,
}

thread_local! {
    /// A rollback to a savepoint may leave groups here that need nothing.
    static GROUPS: TxnLocal<BTreeMap<TableId, Reason>> = const { TxnLocal::unset() };
}

/// Whether replicas may be copied in this transaction.
pub fn is_possible() -> bool {
    settings::copy_replicas() && has_catalog_0_3()
}

fn note(group: TableId, reason: Reason) {
    GROUPS.with_current(|groups| {
        let noted = groups.entry(group).or_insert(reason);
        *noted = reason.max(*noted);
    });
}

/// Has a new group get its replicas with the commit. Jobs fill their tables later, and wait for replicas themselves.
pub fn note_created(group: TableId) {
    if !is_background_worker() {
        note(group, Reason::Created);
    }
}

/// Has the commit warn if a group is new and lacks a replica, since it replaces other tables.
pub fn note_redistributed(group: TableId) {
    if GROUPS.with_current(|groups| groups.get(&group) == Some(&Reason::Created)) {
        note(group, Reason::Redistributed);
    }
}

/// Drops the tables of a table's replicas on all nodes, until the commit. Its streams must be drained.
pub fn set_aside(table: &ShardedTable) -> Result<(), Report> {
    note(table.group_id, Reason::Changed);
    let table = table.table_id;
    let command = NodeCommand::SetReplicasAside { table };
    send::send_to_all_while(&command, || copy_work::set_aside_here(table))
}

/// Copies the replicas that the transaction owes.
///
/// # Safety
/// Called by PostgreSQL at the end of a transaction.
#[allow(unsafe_code)]
pub unsafe fn copy_before_commit(event: pg_sys::XactEvent::Type) {
    if event != pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT || schema_change::current().is_none() {
        return;
    }
    // SAFETY: PRE_COMMIT may raise, this frame has nothing to drop, and an abort pops the snapshot.
    unsafe {
        pg::callback(|| {
            for (group, reason) in GROUPS.with_current(std::mem::take) {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                ignoring_read_only(|| copy_or_drop(group, reason))?;
                pg_sys::PopActiveSnapshot();
            }
            Ok(())
        });
    }
}

/// A replica that cannot be copied must not prevent the change of its table, so it is rebuilt afterwards.
fn copy_or_drop(group: TableId, reason: Reason) -> Result<(), Report> {
    let (registry, level) = (registry()?, levels()?.get(&group).copied());
    let tables: Vec<_> = registry.tables().iter().filter(|it| it.group_id == group).collect();
    // Replicas that were made by hand belong to a group that wants none.
    let has_replicas = level.is_some_and(|level| level > 0 || reason == Reason::Changed);
    let Some(first) = tables.first().filter(|_| has_replicas) else { return Ok(()) };
    let copied = match reason {
        Reason::Changed => in_subtransaction(|| copy_tables(&tables, true).map(|()| true)),
        _ if is_possible() => in_subtransaction(|| begin_replicas(first, &tables)),
        _ => Ok(false),
    };
    let detail = match copied {
        Ok(is_complete) if is_complete || reason == Reason::Created => return Ok(()),
        Ok(_) => "They are made after this transaction has committed.".to_owned(),
        Err(report) if report.code == PgSqlErrorCode::ERRCODE_QUERY_CANCELED => return Err(report),
        Err(report) => {
            drop_all_for_change(group)?;
            format!("They could not be copied: {}.", report.message)
        }
    };
    ereport!(
        PgLogLevel::WARNING,
        PgSqlErrorCode::ERRCODE_WARNING,
        format!("table {} lacks its replicas until they are rebuilt", printed_name(first.rel)),
        format!("{detail} shardman.replicas shows when they are in sync.")
    );
    Ok(())
}

/// Makes the replicas of a new group on the nodes that follow their sources already. Returns whether these are all.
fn begin_replicas(first: &ShardedTable, tables: &[&ShardedTable]) -> Result<bool, Report> {
    let mut known = Vec::new();
    for node in taking_part()? {
        known.push((node, ask::<Vec<LocalReplica>>(node, first, CopyWork::List)?));
    }
    let (places, mut begun) = (places_for_new_group(first.group_id, &known)?, 0);
    for (place, is_in_sync) in &places {
        let takes_part = |node| known.iter().any(|(it, _)| *it == node);
        if *is_in_sync && takes_part(place.source) && takes_part(place.destination) {
            let work = CopyWork::Begin { partition: place.partition, source: place.source };
            begun += usize::from(ask::<bool>(place.destination, first, work)?);
        }
    }
    if begun > 0 {
        copy_tables(tables, false)?;
    }
    Ok(begun == places.len())
}

/// Creates and fills the replicas that tables lack on the nodes that have those of their group.
fn copy_tables(tables: &[&ShardedTable], needs_mark: bool) -> Result<(), Report> {
    for node in taking_part()? {
        for table in tables {
            for replica in ask::<Vec<EmptyReplica>>(node, table, CopyWork::CreateTables)? {
                let EmptyReplica { partition, source, .. } = replica;
                for name in
                    ask::<Vec<String>>(source, table, CopyWork::Publish { replica, needs_mark })?
                {
                    copy_rows(table, &StoredPart { partition, name }, source, node)?;
                }
            }
        }
    }
    Ok(())
}

fn copy_rows(
    table: &ShardedTable,
    part: &StoredPart,
    source: NodeId,
    to: NodeId,
) -> Result<(), Report> {
    let mut next = Some(0);
    while let Some(from) = next {
        let batch: RowBatch = ask(source, table, CopyWork::Read { part: part.clone(), from })?;
        next = batch.next;
        if !batch.rows.is_empty() {
            ask::<()>(to, table, CopyWork::Write { part: part.clone(), batch })?;
        }
        pg::failpoint::reach("replica-batch-copied");
    }
    Ok(())
}

/// This node and the others that take part in the schema change.
fn taking_part() -> Result<Vec<NodeId>, Report> {
    let others = schema_change::present(&schema_change::missing_members()?)?;
    Ok([&[my_identity()?.node_id], &others[..]].concat())
}

/// Has a node take a step within the transaction, as the table's owner.
fn ask<T: DeserializeOwned>(
    node: NodeId,
    table: &ShardedTable,
    work: CopyWork,
) -> Result<T, Report> {
    let _acting = ActingAs::client(owner_of(table.rel)?);
    if node == my_identity()?.node_id {
        return read_answer(&copy_work::run(table.table_id, work)?);
    }
    let (id, work) = (table.table_id.0, to_json(&work)?);
    let asked = peers::allowing_ddl(|| {
        RemoteQuery::call("copy_replica", &[&id, &work]).send_to(&Everywhere::open(&[node])?, true)
    })?;
    read_answer(&asked.answers()?.concat())
}
