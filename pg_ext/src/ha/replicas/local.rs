//! Replicas that are on this node.
#![allow(unsafe_code)]

use pg::syscache;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use cluster::ddl::DroppedReplicas;
use cluster::rebalance::{Lsn, Relocation};
use cluster::sharding::{LeafName, MOVING_SCHEMA, REPLICA_SCHEMA};
use cluster::{NodeId, PartitionNumber, TableId, identifier};
use pg::Report;
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::replica_levels::are_possible;
use crate::catalog::{ActingAs, find_catalog, forget_registry, queries, registry};
use crate::partitions::lookup::{Leaf, find, leaves, leaves_of};

/// A partition of every table of a colocation group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    pub group: TableId,
    pub partition: PartitionNumber,
    /// The node that writes it.
    pub source: NodeId,
    /// Changes from here on are not in the copy that it began as.
    pub since: Lsn,
    /// Whether the source has said that it sends all changes.
    pub is_complete: bool,
    /// The transaction of this node that has made it so.
    pub changed_by: u64,
}

static HAVE_CHANGED: AtomicBool = AtomicBool::new(true);

/// Has this process hear of changes.
pub fn watch() {
    static WATCHES: Once = Once::new();
    // SAFETY: a plain function that raises nothing.
    WATCHES.call_once(|| unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_invalidation), pg_sys::Datum::from(0));
    });
}

unsafe extern "C-unwind" fn on_invalidation(_argument: pg_sys::Datum, rel: pg_sys::Oid) {
    let source = pg_sys::Oid::from(SOURCE.load(Ordering::Relaxed));
    if rel == pg_sys::InvalidOid || rel == source {
        HAVE_CHANGED.store(true, Ordering::Relaxed);
    }
}

/// OID of the catalogue, once it was looked at.
static SOURCE: AtomicU32 = AtomicU32::new(0);

/// Whether there may be others than at the last question.
pub fn have_changed() -> bool {
    HAVE_CHANGED.swap(false, Ordering::Relaxed)
}

/// The answer to the last question was not made use of.
pub fn note_missed() {
    HAVE_CHANGED.store(true, Ordering::Relaxed);
}

/// Tells the processes that watch, also of other owners.
pub fn note_change() {
    if let Some(source) = find_catalog(c"held_replica") {
        syscache::invalidate_relation(source);
    }
}

/// The transaction of this node that has an id now, with the id's epoch.
pub fn in_full(xid: u32) -> u64 {
    // SAFETY: reads shared memory.
    let next = unsafe { pg_sys::ReadNextFullTransactionId().value };
    next - u64::from((next as u32).wrapping_sub(xid))
}

/// All of them.
pub fn all() -> Result<Vec<Held>, Report> {
    let Some(source) = find_catalog(c"held_replica") else { return Ok(Vec::new()) };
    SOURCE.store(source.to_u32(), Ordering::Relaxed);
    let rows = queries::read_latest(
        source,
        "SELECT group_id, pnum, source, since, is_complete, xmin FROM shardman.held_replica",
        &[],
    )?;
    let held = rows.iter().map(|row| {
        let text = |at: usize| row[at].as_deref().unwrap_or_default();
        Held {
            group: TableId(text(0).parse().unwrap_or_default()),
            partition: PartitionNumber(text(1).parse().unwrap_or_default()),
            source: NodeId(text(2).parse().unwrap_or_default()),
            since: text(3).parse().unwrap_or_default(),
            is_complete: text(4) == "t",
            changed_by: in_full(text(5).parse().unwrap_or_default()),
        }
    });
    Ok(held.collect())
}

/// Makes the copies of a partition, which have everything before `since`, its replica.
pub fn adopt(relocation: &Relocation, since: Lsn) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let is_wanted = Spi::get_one_with_args::<bool>(
        // A change of the schema may be about to take it away.
        "SELECT EXISTS (SELECT FROM (
             SELECT FROM shardman.move
             WHERE group_id OPERATOR(pg_catalog.=) $1 AND pnum OPERATOR(pg_catalog.=) $2
               AND job_id OPERATOR(pg_catalog.=) $3 FOR SHARE) AS m)",
        &[
            (relocation.group.0 as i64).into(),
            i32::from(relocation.partition.0).into(),
            relocation.job.into(),
        ],
    )?;
    if is_wanted != Some(true) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "the tables were changed while a replica was being made",
        ));
    }
    for leaf in leaves(relocation)? {
        if find(REPLICA_SCHEMA, &leaf.name).is_some() {
            Spi::run(&format!("DROP TABLE {}", leaf.within(REPLICA_SCHEMA)))?;
        }
        Spi::run(&format!(
            "ALTER TABLE {} SET SCHEMA {REPLICA_SCHEMA}",
            leaf.within(MOVING_SCHEMA)
        ))?;
    }
    note_change();
    Ok(Spi::run_with_args(
        "INSERT INTO shardman.held_replica (group_id, pnum, source, since, is_complete)
         VALUES ($1, $2, $3, $4::pg_catalog.pg_lsn, false)
         ON CONFLICT (group_id, pnum) DO UPDATE
             SET source = excluded.source, since = excluded.since, is_complete = false, made = excluded.made",
        &[
            (relocation.group.0 as i64).into(),
            i32::from(relocation.partition.0).into(),
            (relocation.source.0 as i32).into(),
            since.to_string().into(),
        ],
    )?)
}

/// The source sends all changes from now on. These are its decisions, as JSON.
pub fn complete(relocation: &Relocation, decisions: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    note_change();
    // The stream may be bringing the same.
    Spi::run("LOCK TABLE shardman_replica.commit_decision IN SHARE ROW EXCLUSIVE MODE")?;
    Spi::run_with_args(
        "INSERT INTO shardman_replica.commit_decision
         SELECT * FROM pg_catalog.jsonb_populate_recordset(NULL::shardman_replica.commit_decision, $1::pg_catalog.jsonb)
         ON CONFLICT DO NOTHING",
        &[decisions.into()],
    )?;
    Ok(Spi::run_with_args(
        "UPDATE shardman.held_replica SET is_complete = true
         WHERE group_id OPERATOR(pg_catalog.=) $1 AND pnum OPERATOR(pg_catalog.=) $2
           AND source OPERATOR(pg_catalog.=) $3",
        &[
            (relocation.group.0 as i64).into(),
            i32::from(relocation.partition.0).into(),
            (relocation.source.0 as i32).into(),
        ],
    )?)
}

/// Has jobs begin anew that make replicas of these partitions: the tables change.
pub fn end_making(dropped: &DroppedReplicas) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run_with_args(
        "DELETE FROM shardman.move
         WHERE stays AND group_id OPERATOR(pg_catalog.=) $1
           AND ($2 IS NULL OR pnum OPERATOR(pg_catalog.=) $2)
           AND ($3 IS NULL OR destination OPERATOR(pg_catalog.=) $3)",
        &arguments(dropped),
    )?)
}

/// Group, partition and node for a query.
pub fn arguments(dropped: &DroppedReplicas) -> [DatumWithOid<'static>; 3] {
    [
        (dropped.group.0 as i64).into(),
        dropped.partition.map(|partition| i32::from(partition.0)).into(),
        dropped.node.map(|node| node.0 as i32).into(),
    ]
}

/// Replicas are none any more, and their tables go: types and roles that they need may be about to.
pub fn let_go(dropped: &DroppedReplicas) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    let is_dropped = |held: &&Held| {
        held.group == dropped.group && dropped.partition.is_none_or(|it| it == held.partition)
    };
    let mut tables = Vec::new();
    for held in all()?.iter().filter(is_dropped) {
        let leaves = tables_of(held)?.into_iter();
        let leaves = leaves.filter(|leaf| find(REPLICA_SCHEMA, &leaf.name).is_some());
        tables.extend(leaves.map(|leaf| leaf.within(REPLICA_SCHEMA)));
    }
    if !tables.is_empty() {
        Spi::run(&format!("DROP TABLE {} CASCADE", tables.join(", ")))?;
    }
    note_change();
    Ok(Spi::run_with_args(
        "DELETE FROM shardman.held_replica
         WHERE group_id OPERATOR(pg_catalog.=) $1 AND ($2 IS NULL OR pnum OPERATOR(pg_catalog.=) $2)",
        &[
            (dropped.group.0 as i64).into(),
            dropped.partition.map(|partition| i32::from(partition.0)).into(),
        ],
    )?)
}

/// Drops the replicas of a node that lack a table, or whose changes the node no longer publishes.
pub fn let_go_broken(source: NodeId, sent: &[String]) -> Result<(), Report> {
    let is_whole =
        |leaf: &Leaf| sent.contains(&leaf.name) && find(REPLICA_SCHEMA, &leaf.name).is_some();
    for held in all()?.iter().filter(|held| held.source == source && held.is_complete) {
        if !tables_of(held)?.iter().all(is_whole) {
            let (group, partition) = (held.group, Some(held.partition));
            let_go(&DroppedReplicas { group, partition, node: None })?;
        }
    }
    Ok(())
}

/// Replicas of a node's partitions are none any more: changes are missing. Their tables go later, and
/// what is received counts anew.
pub fn let_go_all_of(source: NodeId) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::run_with_args(
        "DELETE FROM shardman_replica.commit_decision WHERE coordinator OPERATOR(pg_catalog.=) $1",
        &[(source.0 as i32).into()],
    )?;
    note_change();
    Spi::run_with_args(
        "DELETE FROM shardman.held_replica WHERE source OPERATOR(pg_catalog.=) $1",
        &[(source.0 as i32).into()],
    )?;
    reset_position(source)
}

/// What is received of a node is about to begin with the first piece. What it has decided is not
/// known here any more.
pub fn reset_position(source: NodeId) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run_with_args(
        "UPDATE shardman.replica_source SET applied = 0, lost_life = 0
         WHERE node_id OPERATOR(pg_catalog.=) $1",
        &[(source.0 as i32).into()],
    )?)
}

/// Whether a node is active again after a failover has ended its prepared transactions in the replicas here. It would
/// end them a second time.
pub fn has_returned_from_failover(source: NodeId) -> Result<bool, Report> {
    let found = queries::look_up::<bool>(
        "SELECT true FROM shardman.replica_source
         WHERE node_id OPERATOR(pg_catalog.=) $1 AND lost_life OPERATOR(pg_catalog.<>) 0
           AND EXISTS (SELECT FROM shardman.node
                       WHERE id OPERATOR(pg_catalog.=) $1 AND state OPERATOR(pg_catalog.=) 'active')",
        &[(source.0 as i32).into()],
    )?;
    Ok(found.is_some())
}

/// Whether something that was received of a node is in replicas.
pub fn has_applied(source: NodeId) -> Result<bool, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let has_applied = Spi::get_one_with_args::<bool>(
        "SELECT EXISTS (SELECT FROM shardman.replica_source
                        WHERE node_id OPERATOR(pg_catalog.=) $1 AND applied OPERATOR(pg_catalog.>) 0)",
        &[(source.0 as i32).into()],
    )?;
    Ok(has_applied == Some(true))
}

/// Drops everything that this server has as a member of a cluster.
pub fn drop_all() -> Result<(), Report> {
    if !are_possible() {
        return Ok(());
    }
    run_generated(&format!(
        "SELECT pg_catalog.format('DROP TABLE {REPLICA_SCHEMA}.%I', relname) FROM pg_catalog.pg_class
         WHERE relkind OPERATOR(pg_catalog.=) 'r' AND relname OPERATOR(pg_catalog.<>) 'commit_decision'
           AND relnamespace OPERATOR(pg_catalog.=) '{REPLICA_SCHEMA}'::pg_catalog.regnamespace"
    ))?;
    for table in [
        "shardman.replica_level",
        "shardman.held_replica",
        "shardman.replica_source",
        "shardman_replica.commit_decision",
    ] {
        Spi::run(&format!("DELETE FROM {table}"))?;
    }
    Ok(())
}

/// Drops tables of replicas that are none any more, if nobody uses them.
pub fn sweep() -> Result<(), Report> {
    const TIMEOUT: &str = "SET LOCAL lock_timeout = '100ms'";
    if !are_possible() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::run(TIMEOUT)?;
    // No replica begins between the two looks.
    Spi::run("LOCK TABLE shardman.held_replica IN SHARE ROW EXCLUSIVE MODE")?;
    let held = all()?;
    let names = Spi::get_one_with_args::<Vec<String>>(
        "SELECT pg_catalog.array_agg(relname::pg_catalog.text) FROM pg_catalog.pg_class
         WHERE relkind OPERATOR(pg_catalog.=) 'r'
           AND relnamespace OPERATOR(pg_catalog.=) $1::pg_catalog.regnamespace",
        &[REPLICA_SCHEMA.into()],
    )?;
    Spi::run(
        "DELETE FROM shardman.replica_level AS l
         WHERE NOT EXISTS (SELECT FROM shardman.placement AS p WHERE p.group_id OPERATOR(pg_catalog.=) l.group_id)",
    )?;
    // A commit shows its new tables before it invalidates caches, and its second phase lies in between.
    forget_registry();
    let registry = registry()?;
    for name in names.unwrap_or_default() {
        let Some(leaf) = LeafName::parse(&name) else { continue };
        let group = registry.table(leaf.table).map(|table| table.group_id);
        if held.iter().any(|it| Some(it.group) == group && it.partition == leaf.partition) {
            continue;
        }
        Spi::run(&format!(
            "DROP TABLE {REPLICA_SCHEMA}.{} CASCADE",
            identifier::quote_identifier(&name)
        ))?;
    }
    Ok(())
}

/// The tables of a replica, and what they are replicas of.
pub fn tables_of(held: &Held) -> Result<Vec<Leaf>, Report> {
    leaves_of(held.group, held.partition)
}
