//! The source's side of replicas: a *stream*, which is a publication and a slot, for each replica node.
//!
//! No query here reads `pg_publication_tables`. From PostgreSQL 16 on, that view locks the published tables, and the
//! holder of such a lock may be waiting for the supervisor or the receiver that asks.

use cluster::ddl::DroppedReplicas;
use cluster::rebalance::{Lsn, MoveWork, Relocation};
use cluster::sharding::{LEAF_SCHEMA, LeafName};
use cluster::{NodeId, TableId};
use pg::json::to_json;
use pg::rows::{self, Required};
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pg::{Report, compat, locks, query, wait};
use pgrx::prelude::*;

use super::output;
use super::reconciler::may_have_replicas;
use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, Member, queries, registry};
use crate::node::identity::my_identity;
use crate::partitions::lookup::{
    Leaf, leaves, leaves_here, leaves_of, lock_leaves, part_name, partitions_here,
};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::{
    REPLICA_DRAIN_POLL_INTERVAL, REPLICA_DRAIN_TIMEOUT, STREAM_CREATION_TIMEOUT,
    STREAM_QUERY_TIMEOUT,
};
use crate::transfer::{
    create_slot, drop_publication, drop_slot, ensure_replica_identity, flush_wal, has_publication,
};

/// What names of publications and slots for replicas begin with.
pub const PREFIX: &str = "shardman_replica_";

/// The name of the publication, the slot and the connection for a replica node. A server that was restored or promoted
/// has its own timeline, and may lack what its predecessor has confirmed.
pub fn name_of(replica_node: NodeId, timeline: u32) -> String {
    format!("{PREFIX}{replica_node}_{timeline}")
}

/// The replica node that a stream is for.
pub fn replica_node_of(name: &str) -> Option<NodeId> {
    let (replica_node, _) = name.strip_prefix(PREFIX)?.split_once('_')?;
    replica_node.parse().ok().map(NodeId)
}

/// What a node sends by a stream.
#[derive(serde::Deserialize)]
pub struct Sent {
    /// The names of the published leaves.
    pub leaves: Vec<String>,
    /// The output plugin of the stream's slot.
    pub plugin: String,
}

/// Asks `member` about the stream `name`; `None` if its slot is gone or invalidated.
pub fn sent_by(member: &Member, name: &str) -> Result<Option<Sent>, Report> {
    let mut session =
        AutonomousConnection::to_member(member, STREAM_QUERY_TIMEOUT)?.if_recognised(member)?;
    let sql = "SELECT pg_catalog.json_build_object('plugin', plugin, 'leaves',
                    (SELECT coalesce(pg_catalog.json_agg(c.relname), '[]')
                     FROM pg_catalog.pg_publication AS p
                          JOIN pg_catalog.pg_publication_rel AS r ON r.prpubid OPERATOR(pg_catalog.=) p.oid
                          JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) r.prrelid
                     WHERE pubname OPERATOR(pg_catalog.=) slot_name))::pg_catalog.text
         FROM pg_catalog.pg_replication_slots
         WHERE slot_name OPERATOR(pg_catalog.=) $1 AND wal_status OPERATOR(pg_catalog.<>) 'lost'";
    let sent = session.ask(RemoteQuery::new(sql, &[&name]))?;
    if sent.is_empty() { Ok(None) } else { sent.json() }
}

/// Has `member` keep the stream `name`, and returns the [`decisions`] that it has then. Needs no transaction.
pub fn open_for_decisions(member: &Member, name: &str) -> Result<String, Report> {
    let mut session = in_transaction(|| {
        AutonomousConnection::to_member(member, STREAM_CREATION_TIMEOUT)?.if_recognised(member)
    })?;
    session.ask("SET client_connection_check_interval = '1s'")?;
    let mut run = |work: MoveWork| session.call("move_work", &[&to_json(&work)?]);
    run(MoveWork::OpenStream { name: name.to_owned() })?;
    run(MoveWork::KeepChanges { name: name.to_owned() })?;
    run(MoveWork::Decisions)?.json()
}

/// What this node has decided as a coordinator, as JSON.
pub fn decisions() -> Result<String, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let decisions = query::get_one::<String>(
        "SELECT coalesce(jsonb_agg(to_jsonb(d)), '[]')::text
         FROM shardman.commit_decision AS d WHERE coordinator = $1",
        &[(my_identity()?.node_id.0 as i32).into()],
    )?;
    decisions.required("the list of commit decisions")
}

/// Waits until nodes with replicas have received all that is written here by now.
pub fn wait_for_replica_nodes(replica_nodes: &[NodeId]) -> Result<(), Report> {
    match lagging_replica_nodes(replica_nodes)?.is_empty() {
        true => Ok(()),
        false => Err(Report::new(
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            "nodes with replicas have not received the last changes in time",
        )
        .hint("The job tries again by itself. Check the lag of the replica nodes in shardman.gv_stat_replication.")),
    }
}

/// Waits until replica nodes have received all that is written here by now. Returns those that time out.
pub fn lagging_replica_nodes(replica_nodes: &[NodeId]) -> Result<Vec<NodeId>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let (written, mut late) = (flush_wal().to_string(), replica_nodes.to_vec());
    let (timeout, interval) = (REPLICA_DRAIN_TIMEOUT, REPLICA_DRAIN_POLL_INTERVAL);
    wait::wait_until(WaitEvent::ReplicaApply, timeout, interval, || {
        // A replica node may connect meanwhile, and a transaction keeps the list of processes that it saw first.
        Spi::run("SELECT pg_catalog.pg_stat_clear_snapshot()")?;
        let done = query::get_one::<Vec<String>>(
            "SELECT ARRAY(SELECT application_name FROM pg_stat_replication
                          WHERE flush_lsn >= $1::pg_lsn)",
            &[written.as_str().into()],
        )?;
        let done: Vec<_> = done.iter().flatten().filter_map(|name| replica_node_of(name)).collect();
        late.retain(|replica_node| !done.contains(replica_node));
        Ok(late.is_empty())
    })?;
    Ok(late)
}

/// Serializes the jobs that open streams, until the transaction ends: several may open the same one.
fn lock_streams() {
    locks::lock_object(pg_sys::PublicationRelationId, pg_sys::InvalidOid, pg_sys::ExclusiveLock);
}

/// Creates a stream's publication, with only this node's commit decisions. The slot needs a transaction of its own.
pub fn publish(name: &str) -> Result<(), Report> {
    lock_streams();
    let _acting = ActingAs::owner_of_the_catalogs();
    if has_publication(name)? && !has_gap(name)? {
        return Ok(());
    }
    if let Some(replica_node) = replica_node_of(name) {
        // Drop the publications of the replica node's earlier timelines, and one whose slot is lost. The replica node
        // drops the replicas whose partitions the new publication lacks.
        let sql = "SELECT pubname::text FROM pg_publication WHERE starts_with(pubname, $1)";
        for old in query::select::<String>(sql, &[format!("{PREFIX}{replica_node}_").into()])? {
            drop_publication(&old)?;
        }
    }
    let (me, options) = (my_identity()?.node_id, compat::PUBLISHES_GENERATED);
    Ok(Spi::run(&format!(
        "CREATE PUBLICATION {name} FOR TABLE shardman.commit_decision
             WHERE (coordinator OPERATOR(pg_catalog.=) {me}){options}"
    ))?)
}

/// Whether a publication has partitions but no usable slot, so that their replicas have missed changes.
fn has_gap(name: &str) -> Result<bool, Report> {
    Ok(streams()?.iter().all(|(slot, _)| slot != name) && publishes_partitions(name)?)
}

fn publishes_partitions(name: &str) -> Result<bool, Report> {
    let partitions = queries::read_latest(
        pg_sys::PublicationRelationId,
        "SELECT 1 FROM pg_catalog.pg_publication AS p
              JOIN pg_catalog.pg_publication_rel AS r ON r.prpubid OPERATOR(pg_catalog.=) p.oid
              JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) r.prrelid
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
         WHERE p.pubname OPERATOR(pg_catalog.=) $1::pg_catalog.name
           AND n.nspname OPERATOR(pg_catalog.=) $2::pg_catalog.name LIMIT 1",
        &[name.into(), LEAF_SCHEMA.into()],
    )?;
    Ok(!partitions.is_empty())
}

/// Makes the slot, if there is no usable one. Slots of the same replica node that are invalidated or
/// belong to an earlier timeline are dropped.
pub fn create_stream_slot(name: &str) -> Result<(), Report> {
    lock_streams();
    let _acting = ActingAs::owner_of_the_catalogs();
    if streams()?.iter().any(|(slot, _)| slot == name) {
        return Ok(());
    }
    if has_gap(name)? {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!("replication slot \"{name}\" was lost while a replica was being made"),
        )
        .hint("This is tried again. Raise max_slot_wal_keep_size if it happens often."));
    }
    for (slot, _) in read_streams("true")? {
        if replica_node_of(&slot) == replica_node_of(name) {
            drop_slot(&slot)?;
        }
    }
    create_slot(name, output::plugin(), true)
}

/// The names of all usable streams, and whether each publishes partitions. Assigns no transaction id.
pub fn streams() -> Result<Vec<(String, bool)>, Report> {
    read_streams("wal_status OPERATOR(pg_catalog.<>) 'lost'")
}

/// The names of the streams without a receiver, and whether each publishes partitions.
pub fn idle() -> Result<Vec<(String, bool)>, Report> {
    read_streams("NOT active")
}

fn read_streams(condition: &str) -> Result<Vec<(String, bool)>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let names: Vec<String> = rows::select(
        &format!(
            "SELECT slot_name::pg_catalog.text FROM pg_catalog.pg_replication_slots AS s
             WHERE pg_catalog.starts_with(slot_name::pg_catalog.text, $1) AND {condition}
             ORDER BY s.slot_name"
        ),
        &[PREFIX.into()],
    )?;
    names.into_iter().map(|name| publishes_partitions(&name).map(|it| (name, it))).collect()
}

/// Drops the slot and the publication of a stream.
pub fn close(name: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    drop_slot(name)?;
    drop_publication(name)
}

/// Blocks the writers of a partition until the transaction ends. Returns a WAL position that separates the partition's
/// past commits from its future ones.
pub fn hold(relocation: &Relocation, timeout_ms: u32) -> Result<Lsn, Report> {
    lock_leaves(relocation, timeout_ms, pg_sys::ShareRowExclusiveLock)?;
    let at = query::get_one::<String>("SELECT pg_current_wal_insert_lsn()::text", &[])?;
    at.and_then(|at| at.parse().ok()).required("the current WAL position")
}

/// Adds a partition to a stream, with effect from the end of this transaction.
pub fn add(relocation: &Relocation, name: &str) -> Result<(), Report> {
    leaves(relocation)?.iter().try_for_each(|leaf| add_leaf(leaf, name))
}

/// Adds the leaves of a new table to the streams of the leaves that they are colocated with.
pub fn add_table(table: TableId) -> Result<(), Report> {
    let Some(group) = registry()?.table(table).map(|table| table.group_id) else { return Ok(()) };
    if !may_have_replicas(group)? {
        return Ok(());
    }
    for leaf in leaves_here(table)? {
        let Some(own) = LeafName::parse(&leaf.name) else { continue };
        for name in streams_of(&part_name(group, own.partition)?)? {
            ensure_replica_identity(&leaf)?;
            add_leaf(&leaf, &name)?;
        }
    }
    Ok(())
}

/// Adds one leaf to a stream, unless it is published there.
pub fn add_leaf(leaf: &Leaf, name: &str) -> Result<(), Report> {
    if streams_of(&leaf.name)?.iter().any(|stream| stream == name) {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    // The changes of a range are sent as those of its leaf. The row lock makes two jobs take turns.
    let by_range = "SELECT EXISTS (SELECT FROM (
        SELECT FROM pg_publication WHERE pubname = $1::name AND NOT pubviaroot FOR UPDATE) AS p)";
    if leaf.second_level()?.is_some() && query::get_one(by_range, &[name.into()])? == Some(true) {
        Spi::run(&format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = true)"))?;
    }
    Ok(Spi::run(&format!("ALTER PUBLICATION {name} ADD TABLE {}", leaf.within(LEAF_SCHEMA)))?)
}

/// The streams that bring the changes of a leaf.
fn streams_of(leaf: &str) -> Result<Vec<String>, Report> {
    let rows = queries::read_latest(
        pg_sys::PublicationRelationId,
        "SELECT p.pubname FROM pg_catalog.pg_publication_rel AS r
              JOIN pg_catalog.pg_publication AS p ON p.oid OPERATOR(pg_catalog.=) r.prpubid
         WHERE r.prrelid OPERATOR(pg_catalog.=) $1 AND pg_catalog.starts_with(p.pubname::pg_catalog.text, $2)",
        &[find_by_name(LEAF_SCHEMA, leaf).into(), PREFIX.into()],
    )?;
    rows::parse_all(&rows)
}

/// The nodes that are sent the changes of a leaf.
pub fn replica_nodes_of(leaf: &str) -> Result<Vec<NodeId>, Report> {
    Ok(streams_of(leaf)?.iter().filter_map(|name| replica_node_of(name)).collect())
}

/// Removes partitions from the streams to their dropped replicas.
pub fn drop_replicas(dropped: &DroppedReplicas) -> Result<(), Report> {
    let here = partitions_here(dropped.group)?.into_iter();
    for partition in here.filter(|it| dropped.partition.is_none_or(|partition| partition == *it)) {
        let leaves = leaves_of(dropped.group, partition)?;
        leaves.iter().try_for_each(|leaf| remove_leaf(leaf, dropped.node))?;
    }
    Ok(())
}

/// Removes a leaf from the stream to one replica node, or from all.
pub fn remove_leaf(leaf: &Leaf, node: Option<NodeId>) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let is_meant = |name: &String| node.is_none_or(|node| replica_node_of(name) == Some(node));
    for name in streams_of(&leaf.name)?.into_iter().filter(is_meant) {
        Spi::run(&format!("ALTER PUBLICATION {name} DROP TABLE {}", leaf.within(LEAF_SCHEMA)))?;
    }
    Ok(())
}
