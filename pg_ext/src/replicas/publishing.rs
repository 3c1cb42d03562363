//! The side of the node that writes a partition: what it sends to nodes with replicas.

use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::ddl::DroppedReplicas;
use cluster::rebalance::{Lsn, Relocation};
use cluster::sharding::LEAF_SCHEMA;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::output;
use crate::catalog::{ActingAs, Member};
use crate::compat;
use crate::copies::{create_slot, drop_slot, leaves, leaves_of, lock_leaves, sleep};
use crate::ddl::run_generated;
use crate::membership::{Dialog, my_identity};
use crate::report::Report;

/// What names of publications and slots for replicas begin with.
pub const PREFIX: &str = "shardman_replica_";

/// Of the publication, the slot and the connection for one holder of replicas. One that was
/// restored or promoted has a timeline of its own, and may lack what its predecessor has confirmed.
pub fn name_of(holder: NodeId, timeline: u32) -> String {
    format!("{PREFIX}{holder}_{timeline}")
}

/// The holder that a stream is for.
pub fn holder_of(name: &str) -> Option<NodeId> {
    let (holder, _) = name.strip_prefix(PREFIX)?.split_once('_')?;
    holder.parse().ok().map(NodeId)
}

/// What a node sends by a stream.
#[derive(serde::Deserialize)]
pub struct Sent {
    /// The leaves whose changes it brings.
    pub leaves: Vec<String>,
    /// Of its slot.
    pub plugin: String,
}

/// What a node sends by the stream of this name; none if it does not keep changes for it any more.
pub fn sent_by(member: &Member, name: &str) -> Result<Option<Sent>, Report> {
    let mut session = Dialog::open_bounded_member_session(member, Duration::from_secs(3))?;
    let sent = session.value(&format!(
        "SELECT pg_catalog.json_build_object('plugin', plugin, 'leaves',
                    (SELECT coalesce(pg_catalog.json_agg(tablename), '[]')
                     FROM pg_catalog.pg_publication_tables
                     WHERE pubname OPERATOR(pg_catalog.=) slot_name))::pg_catalog.text
         FROM pg_catalog.pg_replication_slots
         WHERE slot_name OPERATOR(pg_catalog.=) {0} AND wal_status OPERATOR(pg_catalog.<>) 'lost'
         UNION ALL SELECT '' LIMIT 1",
        quote_literal(name)
    ))?;
    Ok(serde_json::from_str(&sent).ok())
}

/// What this node has decided as a coordinator, as JSON.
pub fn decisions() -> Result<String, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let decisions = Spi::get_one_with_args::<String>(
        "SELECT coalesce(pg_catalog.jsonb_agg(pg_catalog.to_jsonb(d)), '[]')::pg_catalog.text
         FROM shardman.commit_decision AS d WHERE coordinator OPERATOR(pg_catalog.=) $1",
        &[(my_identity()?.node_id.0 as i32).into()],
    )?;
    Ok(decisions.unwrap_or_default())
}

/// Waits until nodes with replicas have received all that is written here by now.
pub fn wait_for_holders(holders: &[NodeId]) -> Result<(), Report> {
    const BOUND: Duration = Duration::from_secs(10);
    const PAUSE_MS: i64 = 10;
    let _acting = ActingAs::owner_of_the_catalogs();
    let (begun, holders) =
        (Instant::now(), holders.iter().map(|holder| format!("{PREFIX}{holder}_")));
    let holders: Vec<_> = holders.collect();
    let written = flush_all().to_string();
    while Spi::get_one_with_args::<bool>(
        "SELECT EXISTS (
             SELECT FROM pg_catalog.unnest($1) AS h(prefix)
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_stat_replication
                               WHERE pg_catalog.starts_with(application_name, prefix)
                                 AND flush_lsn OPERATOR(pg_catalog.>=) $2::pg_catalog.pg_lsn))",
        &[holders.clone().into(), written.clone().into()],
    )? == Some(true)
    {
        if begun.elapsed() > BOUND {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                "nodes with replicas have not received the last changes in time",
            ));
        }
        sleep(PAUSE_MS);
        // A holder may connect meanwhile, and a transaction keeps the list of processes that it has seen first.
        Spi::run("SELECT pg_catalog.pg_stat_clear_snapshot()")?;
    }
    Ok(())
}

/// Only WAL that is on disk is sent, and on an idle server nothing else brings it there soon.
#[allow(unsafe_code)]
fn flush_all() -> Lsn {
    // SAFETY: guarded calls on a primary with logical WAL; the first returns the end of a record.
    unsafe {
        let end = pg_sys::LogStandbySnapshot();
        pg_sys::XLogFlush(end);
        Lsn(end)
    }
}

/// Jobs for several partitions open the same stream: one at a time, until its transaction ends.
#[allow(unsafe_code)]
fn take_turn() {
    let (class, mode) = (pg_sys::PublicationRelationId, pg_sys::ExclusiveLock as i32);
    // SAFETY: a guarded call that answers to cancel; any OID can be locked.
    unsafe { pg_sys::LockDatabaseObject(class, pg_sys::InvalidOid, 0, mode) }
}

/// Makes the publication, with nothing but what this node decides. The slot comes in a transaction
/// of its own.
pub fn publish(name: &str) -> Result<(), Report> {
    take_turn();
    let _acting = ActingAs::owner_of_the_catalogs();
    if exists(name)? {
        return Ok(());
    }
    if let Some(holder) = holder_of(name) {
        // Of earlier times of the same server.
        run_generated(&format!(
            "SELECT pg_catalog.format('DROP PUBLICATION %I', pubname) FROM pg_catalog.pg_publication
             WHERE pg_catalog.starts_with(pubname::pg_catalog.text, '{PREFIX}{holder}_')"
        ))?;
    }
    let (me, options) = (my_identity()?.node_id, compat::PUBLISHES_GENERATED);
    Ok(Spi::run(&format!(
        "CREATE PUBLICATION {name} FOR TABLE shardman.commit_decision
             WHERE (coordinator OPERATOR(pg_catalog.=) {me}){options}"
    ))?)
}

/// Makes the slot, if there is none. Those of earlier times of the same server go.
pub fn keep_changes(name: &str) -> Result<(), Report> {
    take_turn();
    let _acting = ActingAs::owner_of_the_catalogs();
    for (slot, _) in streams()? {
        if slot == name {
            return Ok(());
        }
        if holder_of(&slot) == holder_of(name) {
            drop_slot(&slot)?;
        }
    }
    create_slot(name, output::plugin(), true);
    Ok(())
}

/// All streams, and whether they are to bring rows of partitions. The transaction stays one that
/// has not written.
pub fn streams() -> Result<Vec<(String, bool)>, Report> {
    read_streams("wal_status OPERATOR(pg_catalog.<>) 'lost'")
}

/// The same of those from which nobody receives.
pub fn idle() -> Result<Vec<(String, bool)>, Report> {
    read_streams("NOT active")
}

fn read_streams(condition: &str) -> Result<Vec<(String, bool)>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::connect(|client| {
        let rows = client.select(
            &format!(
                "SELECT s.slot_name::pg_catalog.text,
                    EXISTS (SELECT FROM pg_catalog.pg_publication_tables AS t
                            WHERE t.pubname OPERATOR(pg_catalog.=) s.slot_name
                              AND t.schemaname OPERATOR(pg_catalog.=) $2::pg_catalog.name)
             FROM pg_catalog.pg_replication_slots AS s
             WHERE pg_catalog.starts_with(s.slot_name::pg_catalog.text, $1) AND {condition}
             ORDER BY s.slot_name"
            ),
            None,
            &[PREFIX.into(), LEAF_SCHEMA.into()],
        )?;
        rows.map(|row| Ok((row.get::<String>(1)?.unwrap_or_default(), row.get(2)? == Some(true))))
            .collect()
    })
}

/// Keeps no more changes for a stream.
pub fn close(name: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    drop_slot(name)?;
    match exists(name)? {
        true => Ok(Spi::run(&format!("DROP PUBLICATION {name}"))?),
        false => Ok(()),
    }
}

fn exists(name: &str) -> Result<bool, Report> {
    let found = Spi::get_one_with_args::<bool>(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_publication WHERE pubname OPERATOR(pg_catalog.=) $1::pg_catalog.name)",
        &[name.into()],
    )?;
    Ok(found == Some(true))
}

/// Keeps writers off a partition until the transaction ends. Returns a position: everything that
/// was committed there is before it, and whatever will be is behind it.
pub fn hold(relocation: &Relocation, timeout_ms: u32) -> Result<Lsn, Report> {
    lock_leaves(relocation, timeout_ms, pg_sys::ShareRowExclusiveLock)?;
    let at =
        Spi::get_one::<String>("SELECT pg_catalog.pg_current_wal_insert_lsn()::pg_catalog.text")?;
    Ok(at.and_then(|at| at.parse().ok()).unwrap_or_default())
}

/// Has a stream bring the changes of a partition from the end of this transaction on.
pub fn add(relocation: &Relocation, name: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    for leaf in leaves(relocation)? {
        if !is_published(name, &leaf.name)? {
            Spi::run(&format!("ALTER PUBLICATION {name} ADD TABLE {}", leaf.within(LEAF_SCHEMA)))?;
        }
    }
    Ok(())
}

fn is_published(name: &str, leaf: &str) -> Result<bool, Report> {
    let found = Spi::get_one_with_args::<bool>(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_publication_tables
             WHERE pubname OPERATOR(pg_catalog.=) $1::pg_catalog.name
               AND schemaname OPERATOR(pg_catalog.=) $2::pg_catalog.name
               AND tablename OPERATOR(pg_catalog.=) $3::pg_catalog.name)",
        &[name.into(), LEAF_SCHEMA.into(), leaf.into()],
    )?;
    Ok(found == Some(true))
}

/// Whether some stream brings the changes of a leaf.
pub fn has_followers(leaf: &str) -> Result<bool, Report> {
    let found = Spi::get_one_with_args::<bool>(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_publication_tables
             WHERE pg_catalog.starts_with(pubname::pg_catalog.text, $1)
               AND schemaname OPERATOR(pg_catalog.=) $2::pg_catalog.name
               AND tablename OPERATOR(pg_catalog.=) $3::pg_catalog.name)",
        &[PREFIX.into(), LEAF_SCHEMA.into(), leaf.into()],
    )?;
    Ok(found == Some(true))
}

/// Sends changes of these partitions no more.
pub fn let_go(dropped: &DroppedReplicas) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let names = Spi::get_one_with_args::<Vec<String>>(
        "SELECT pg_catalog.array_agg(pubname::pg_catalog.text) FROM pg_catalog.pg_publication
         WHERE pg_catalog.starts_with(pubname::pg_catalog.text, $1)",
        &[PREFIX.into()],
    )?;
    let names = names.unwrap_or_default().into_iter();
    let names: Vec<_> = names
        .filter(|name| dropped.node.is_none_or(|node| holder_of(name) == Some(node)))
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    for partition in partitions_here(dropped)? {
        for leaf in leaves_of(dropped.group, partition)? {
            for name in &names {
                if is_published(name, &leaf.name)? {
                    let table = leaf.within(LEAF_SCHEMA);
                    Spi::run(&format!("ALTER PUBLICATION {name} DROP TABLE {table}"))?;
                }
            }
        }
    }
    Ok(())
}

/// Those that this node writes.
fn partitions_here(dropped: &DroppedReplicas) -> Result<Vec<cluster::PartitionNumber>, Report> {
    let me = my_identity()?.node_id;
    let registry = crate::catalog::registry()?;
    let placement = registry.placement(dropped.group).unwrap_or_default();
    let here = (0u16..).zip(placement).filter(|(_, node)| **node == me);
    let here = here.map(|(number, _)| cluster::PartitionNumber(number));
    Ok(here.filter(|it| dropped.partition.is_none_or(|partition| partition == *it)).collect())
}
