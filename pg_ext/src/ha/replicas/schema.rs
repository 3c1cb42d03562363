//! Applies schema changes to the replicas on this node, in the transaction that changes their tables. Their streams
//! have been drained by then: see `drain`.

use std::time::Instant;

use cluster::ddl::{DroppedReplicas, NodeCommand};
use cluster::sharding::{LeafName, REPLICA_SCHEMA};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::relation::qualified_name;
use pg::wait::WaitEvent;
use pg::{Report, locks, wait};
use pgrx::prelude::*;

use super::local::{self, Held};
use super::{progress, publisher, receiver};
use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::printed::as_printed;
use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, find_catalog, queries, registry, replica_levels};
use crate::partitions::lookup::{Leaf, leaf_of, owner_of, with_subpartitions};
use crate::partitions::row_triggers::RowTriggers;
use crate::partitions::schema_rights::SchemaRights;
use crate::schema_change::{self, send};
use crate::timeouts::{REPLICA_APPLY_POLL_INTERVAL, REPLICA_APPLY_TIMEOUT};
use crate::transfer::{
    Bound, create_lookup_index, drop_refusing_checks, has_key, make_like_parent,
};

/// The replicas of a table, which are its partitions while an ALTER TABLE runs: PostgreSQL does to them
/// what it does to the others.
pub struct Following {
    parent: pg_sys::Oid,
    replicas: Vec<(pg_sys::Oid, Bound)>,
}

/// Whether replicas of a table can follow an ALTER TABLE. Without a primary key rows are found by all their
/// columns, and ATTACH builds another index for each exclusion constraint.
pub fn can_follow(rel: pg_sys::Oid) -> Result<bool, Report> {
    let sql = "SELECT true FROM pg_index WHERE indrelid = $1 AND indisexclusion";
    let excludes = queries::look_up_pinned::<bool>(sql, &[rel.into()])?;
    Ok(excludes.is_none() && has_key(rel)?)
}

impl Following {
    /// Finds the local replicas of `parent`. Must be called before its remote partitions are hidden.
    pub fn of(parent: pg_sys::Oid) -> Result<Following, Report> {
        let table = registry()?.table_of(parent).map(|table| table.table_id);
        let replicas = table.map(up_to_date).transpose()?.unwrap_or_default().into_iter();
        let replicas = replicas.map(|(replica, leaf)| Ok((replica, Bound::of(&leaf)?)));
        Ok(Following { parent, replicas: replicas.collect::<Result<_, Report>>()? })
    }

    /// Attaches the replicas in place of the remote partitions, which must be hidden.
    pub fn attach(&self) -> Result<(), Report> {
        if self.replicas.is_empty() {
            return Ok(());
        }
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        let triggers = RowTriggers::hide(self.parent)?;
        self.replicas.iter().try_for_each(|(replica, bound)| bound.attach(*replica))?;
        triggers.back()
    }

    /// Detaches the replicas again.
    pub fn detach(&self) -> Result<(), Report> {
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        self.replicas.iter().try_for_each(|(replica, _)| {
            let (parent, name) = (qualified_name(self.parent), qualified_name(*replica));
            Spi::run(&format!("ALTER TABLE {parent} DETACH PARTITION {name}"))?;
            drop_refusing_checks(self.parent, *replica)
        })
    }
}

/// Publishes a new table like the others of its colocation group, and creates empty replicas where those have replicas.
pub fn add_table(table: TableId) -> Result<(), Report> {
    if !replica_levels::are_possible() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    publisher::add_table(table)?;
    drop_if_replaying(table)?;
    for held in held_of(table)? {
        // If another table's replicas are set aside, this one's are copied with them.
        let is_there = |leaf: &Leaf| find_by_name(REPLICA_SCHEMA, &leaf.name).is_some();
        if local::tables_of(&held)?.iter().filter(|leaf| !is_there(leaf)).count() == 1 {
            create_table(table, held.partition)?;
        }
    }
    Ok(())
}

/// Creates the empty replica of one table's partition. Changes for it wait for this transaction.
pub fn create_table(table: TableId, partition: PartitionNumber) -> Result<(), Report> {
    lock_definition(table, pg_sys::ExclusiveLock);
    let leaf = leaf_of(table, partition)?;
    make_like_parent(&leaf, REPLICA_SCHEMA, "INCLUDING INDEXES")?;
    if !has_key(leaf.parent)? {
        create_lookup_index(&leaf, REPLICA_SCHEMA)?;
    }
    local::note_change();
    Ok(())
}

/// Drops the local replicas of a table before the table itself, since they may depend on its sequences.
pub fn drop_table(table: TableId) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    replicas_of(table)?.iter().try_for_each(|(replica, _)| {
        // The worker waits for this lock and then reloads its targets, instead of failing to open the table.
        lock_definition(table, pg_sys::ExclusiveLock);
        local::note_change();
        Ok(Spi::run(&format!("DROP TABLE {}", qualified_name(*replica)))?)
    })
}

/// Aligns the indexes of a table's replicas on all nodes, after an index of the table was created or dropped.
pub fn align_everywhere(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some(table) = registry()?.managed_id(rel) else { return Ok(()) };
    send::send_to_all_while(&NodeCommand::AlignReplicas { table }, || align(table))
}

/// Creates and drops indexes of a table's local replicas until they match the table's.
pub fn align(table: TableId) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let Some(parent) = registry()?.table(table).map(|table| table.rel) else { return Ok(()) };
    let replicas = up_to_date(table)?;
    // Indexes may have expressions of the owner's.
    let _acting = ActingAs::user(owner_of(parent)?);
    let rights = SchemaRights::borrow()?;
    for (replica, leaf) in replicas {
        let (parent, replica, finder) = (parent.to_u32(), replica.to_u32(), leaf.finder());
        let differences =
            format!("SELECT shardman.index_differences({parent}, {replica}, '{finder}')");
        as_printed(|| run_generated(&differences))?;
    }
    rights.give_back()
}

/// The local replicas of a table, and their subpartitions.
pub fn relations_of(table: TableId) -> Result<Vec<pg_sys::Oid>, Report> {
    with_subpartitions(replicas_of(table)?.into_iter().map(|(replica, _)| replica).collect())
}

/// The replicas of a table that are here, and the leaves that they stand for.
fn replicas_of(table: TableId) -> Result<Vec<(pg_sys::Oid, Leaf)>, Report> {
    let mut replicas = Vec::new();
    for held in held_of(table)? {
        let leaf = leaf_of(table, held.partition)?;
        replicas.extend(find_by_name(REPLICA_SCHEMA, &leaf.name).map(|replica| (replica, leaf)));
    }
    Ok(replicas)
}

/// A table's local replicas, once they have applied all that was received. Later changes wait for this transaction.
pub fn up_to_date(table: TableId) -> Result<Vec<(pg_sys::Oid, Leaf)>, Report> {
    drop_if_replaying(table)?;
    let deadline = Instant::now() + REPLICA_APPLY_TIMEOUT;
    let mut sources: Vec<(NodeId, bool)> = Vec::new();
    for held @ Held { source, is_complete, .. } in held_of(table)? {
        if sources.iter().all(|(node, _)| *node != source) {
            sources.push((source, wait_until_applied(source, deadline)?));
        }
        if !is_complete || sources.contains(&(source, false)) {
            log!("shardman: a replica of node {source} is behind, and is rebuilt");
            local::drop_held(&held)?;
        }
    }
    lock_replicas(table)
}

/// A table's local replicas, whatever they have applied. Further changes wait for this transaction.
pub fn lock_replicas(table: TableId) -> Result<Vec<(pg_sys::Oid, Leaf)>, Report> {
    drop_if_replaying(table)?;
    if !held_of(table)?.is_empty() {
        lock_definition(table, pg_sys::ExclusiveLock);
        local::note_change();
    }
    replicas_of(table)
}

/// Has changes for the replicas of a colocation group wait for this transaction.
pub fn lock_group(group: TableId) -> Result<(), Report> {
    for table in registry()?.tables().iter().filter(|table| table.group_id == group) {
        lock_definition(table.table_id, pg_sys::ExclusiveLock);
    }
    Ok(())
}

/// Drops the group's replicas if this node replays the schema change late: rows of the new definition may have arrived.
fn drop_if_replaying(table: TableId) -> Result<(), Report> {
    match held_of(table)?.first().filter(|_| schema_change::is_replaying()) {
        Some(&Held { group, .. }) => {
            local::drop_replicas(&DroppedReplicas { group, partition: None, node: None })
        }
        None => Ok(()),
    }
}

/// Waits until all that has been received from `source` is applied. Returns false if that does not happen in time.
pub fn wait_until_applied(source: NodeId, deadline: Instant) -> Result<bool, Report> {
    let Some(progress) = progress::of(source) else { return Ok(false) };
    let received = progress.received();
    while !progress.has_applied(received) {
        // An earlier statement may have dropped replicas that are still written.
        if Instant::now() > deadline || receiver::waits_for_this_session(source)? {
            return Ok(false);
        }
        wait::pause(WaitEvent::ReplicaApply, REPLICA_APPLY_POLL_INTERVAL);
    }
    Ok(true)
}

fn held_of(table: TableId) -> Result<Vec<Held>, Report> {
    let group = registry()?.table(table).map(|table| table.group_id);
    Ok(local::all()?.into_iter().filter(|held| Some(held.group) == group).collect())
}

/// Locks the definition of a leaf's replica before changes are applied. They may need a schema change that is only
/// prepared on this node. If the replicas have changed, this fails, and the changes are applied again.
pub fn wait_for_definition(leaf: &str) -> Result<(), Report> {
    if let Some(leaf) = LeafName::parse(leaf) {
        lock_definition(leaf.table, pg_sys::ShareLock);
    }
    match local::have_changed() {
        false => Ok(()),
        true => Err(Report::new(
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            "replicas have changed while rows were brought into them",
        )
        .hint("No action is needed: the changes are applied again.")),
    }
}

/// Locks the definition of a table's replicas until the transaction ends, even of those that others cannot see yet.
fn lock_definition(table: TableId, mode: u32) {
    let class = find_catalog(c"held_replica").unwrap_or_default();
    locks::lock_object(class, (table.0 as u32).into(), mode);
}
