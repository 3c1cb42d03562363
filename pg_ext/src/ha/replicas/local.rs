//! Replicas that are on this node.

use std::collections::BTreeSet;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use cluster::ddl::DroppedReplicas;
use cluster::identifier::Qualified;
use cluster::rebalance::{Lsn, Relocation};
use cluster::sharding::{LeafName, MOVING_SCHEMA, REPLICA_SCHEMA};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::query::{Access, Query};
use pg::rows::{self, Required};
use pg::{Report, query, syscache};
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::{decisions, expected};
use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::{find_by_name, find_relation};
use crate::catalog::replica_levels::are_possible;
use crate::catalog::{ActingAs, find_catalog, forget_registry, queries, registry};
use crate::partitions::lookup::{Leaf, leaves, leaves_of};
use crate::transfer::{has_publication, lock_leftovers, set_schema};

/// A replica on this node, which covers one partition of every table of a colocation group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    pub group: TableId,
    pub partition: PartitionNumber,
    /// The node that has the partition itself.
    pub source: NodeId,
    /// The position from which on changes are missing from the initial copy.
    pub since: Lsn,
    /// Whether the source has said that it sends all changes.
    pub is_complete: bool,
    /// The local transaction that last changed the replica's catalogue row.
    pub changed_by: u64,
}

static HAVE_CHANGED: AtomicBool = AtomicBool::new(true);
/// The OID of `shardman.held_replica`, once it has been read.
static SOURCE: AtomicU32 = AtomicU32::new(0);

/// Registers the invalidation callback on which [`have_changed`] depends.
#[allow(unsafe_code)]
pub fn watch() {
    static WATCHES: Once = Once::new();
    // SAFETY: the callback only uses atomics, and raises no error.
    WATCHES.call_once(|| unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_invalidation), pg_sys::Datum::from(0));
    });
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn on_invalidation(_argument: pg_sys::Datum, rel: pg_sys::Oid) {
    let source = pg_sys::Oid::from(SOURCE.load(Ordering::Relaxed));
    if rel == pg_sys::InvalidOid || rel == source {
        HAVE_CHANGED.store(true, Ordering::Relaxed);
    }
}

/// Whether the replicas may have changed since the last call.
pub fn have_changed() -> bool {
    HAVE_CHANGED.swap(false, Ordering::Relaxed)
}

/// Makes the next [`have_changed`] return true, after a reload has failed.
pub fn mark_stale() {
    HAVE_CHANGED.store(true, Ordering::Relaxed);
}

/// Notifies the processes that [`watch`] of a change of the replicas or their owners.
pub fn note_change() {
    if let Some(source) = find_catalog(c"held_replica") {
        syscache::invalidate_relation(source);
    }
}

/// All replicas on this node.
pub fn all() -> Result<Vec<Held>, Report> {
    let Some(source) = find_catalog(c"held_replica") else { return Ok(Vec::new()) };
    SOURCE.store(source.to_u32(), Ordering::Relaxed);
    let rows = queries::read_latest(
        source,
        "SELECT group_id, pnum, source, since, is_complete, xmin FROM shardman.held_replica",
        &[],
    )?;
    let rows = rows::parse_all::<(u64, u16, u32, String, bool, u32)>(&rows)?;
    let held = rows.into_iter().map(|(group, partition, source, since, is_complete, xmin)| {
        Ok(Held {
            group: TableId(group),
            partition: PartitionNumber(partition),
            source: NodeId(source),
            since: since.parse().ok().required("the start position of a replica")?,
            is_complete,
            changed_by: pg::transaction::full_xid(xmin),
        })
    });
    held.collect()
}

/// The nodes that this one has to follow, for replicas or for their decisions alone.
pub fn sources() -> Result<BTreeSet<NodeId>, Report> {
    Ok(&(&sources_of_replicas()? | &decisions::wanted()?) | &decisions::copied()?)
}

/// The nodes whose partitions have replicas here, or are about to get some by a move.
pub fn sources_of_replicas() -> Result<BTreeSet<NodeId>, Report> {
    // A cutover may commit in between, and turns the one kind into the other.
    let expected = expected::sources()?;
    Ok(all()?.into_iter().map(|held| held.source).chain(expected).collect())
}

/// Makes the copies of a partition, which have everything before `since`, its replica.
pub fn adopt(relocation: &Relocation, since: Lsn) -> Result<(), Report> {
    let (group, number, _) = columns_of(relocation);
    let _acting = ActingAs::owner_of_the_catalogs();
    let is_wanted = query::get_one::<bool>(
        // A schema change may be about to delete the row.
        "SELECT EXISTS (SELECT FROM (
             SELECT FROM shardman.move WHERE group_id = $1 AND pnum = $2
               AND job_id = $3 FOR SHARE) AS m)",
        &[group.into(), number.into(), relocation.job.into()],
    )?;
    if is_wanted != Some(true) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "the tables were changed while a replica was being made",
        )
        .hint("The job tries again by itself."));
    }
    for leaf in leaves(relocation)? {
        if find_by_name(REPLICA_SCHEMA, &leaf.name).is_some() {
            Spi::run(&format!("DROP TABLE {}", leaf.within(REPLICA_SCHEMA)))?;
        }
        set_schema(find_relation(MOVING_SCHEMA, &leaf.name)?, REPLICA_SCHEMA)?;
    }
    register(relocation.group, relocation.partition, relocation.source, since, false)
}

/// Records a replica in the catalogue, in place of an earlier one of the partition.
pub fn register(
    group: TableId,
    partition: PartitionNumber,
    source: NodeId,
    since: Lsn,
    is_complete: bool,
) -> Result<(), Report> {
    let (group, number, source) = (group.0 as i64, i32::from(partition.0), source.0 as i32);
    note_change();
    query::update(
        "INSERT INTO shardman.held_replica (group_id, pnum, source, since, is_complete)
         VALUES ($1, $2, $3, $4::pg_lsn, $5)
         ON CONFLICT (group_id, pnum) DO UPDATE
             SET source = excluded.source, since = excluded.since, is_complete = $5, made = excluded.made",
        &[group.into(), number.into(), source.into(), since.to_string().into(), is_complete.into()],
    )
}

/// Records that the source now streams all changes of the replica, and stores its commit `decisions`, given as JSON.
pub fn complete(relocation: &Relocation, decisions: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    decisions::store(relocation.source, decisions)?;
    mark_complete(relocation)
}

/// Records that the source streams all changes of the replica.
pub fn mark_complete(relocation: &Relocation) -> Result<(), Report> {
    let (group, number, source) = columns_of(relocation);
    note_change();
    query::update(
        "UPDATE shardman.held_replica SET is_complete = true WHERE group_id = $1 AND pnum = $2
           AND source = $3",
        &[group.into(), number.into(), source.into()],
    )
}

/// The group, partition and source of a replica, in the types of the catalogue's columns.
fn columns_of(replica: &Relocation) -> (i64, i32, i32) {
    (replica.group.0 as i64, replica.partition.0.into(), replica.source.0 as i32)
}

/// Restarts the jobs that are building these replicas, by deleting their registrations.
pub fn restart_builds(dropped: &DroppedReplicas) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let sql =
        "DELETE FROM shardman.move WHERE stays AND group_id = $1 AND ($2 IS NULL OR pnum = $2)
           AND ($3 IS NULL OR destination = $3) RETURNING pnum";
    let partitions: Vec<i32> =
        Query::Pinned(sql)
            .run(Access::Write, &arguments(dropped), |rows| rows.typed().collect())?;
    // A published table that loses its primary key could not be updated until the job notices.
    for partition in partitions {
        let name = Relocation::name_of((dropped.group, PartitionNumber(partition as u16)));
        lock_leftovers();
        if has_publication(&name)? {
            Spi::run(&format!("ALTER PUBLICATION {name} SET (publish = '')"))?;
        }
    }
    Ok(())
}

/// Group, partition and node for a query.
pub fn arguments(dropped: &DroppedReplicas) -> [DatumWithOid<'static>; 3] {
    [
        (dropped.group.0 as i64).into(),
        dropped.partition.map(|partition| i32::from(partition.0)).into(),
        dropped.node.map(|node| node.0 as i32).into(),
    ]
}

/// Drops replicas with their tables at once, since types and roles that these depend on may be dropped next.
pub fn drop_replicas(dropped: &DroppedReplicas) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    let is_dropped = |held: &&Held| {
        held.group == dropped.group && dropped.partition.is_none_or(|it| it == held.partition)
    };
    let mut tables = Vec::new();
    for held in all()?.iter().filter(is_dropped) {
        let leaves = tables_of(held)?.into_iter();
        let leaves = leaves.filter(|leaf| find_by_name(REPLICA_SCHEMA, &leaf.name).is_some());
        tables.extend(leaves.map(|leaf| leaf.within(REPLICA_SCHEMA)));
    }
    if !tables.is_empty() {
        Spi::run(&format!("DROP TABLE {} CASCADE", tables.join(", ")))?;
    }
    note_change();
    let sql = "DELETE FROM shardman.held_replica WHERE group_id = $1 AND ($2 IS NULL OR pnum = $2)";
    query::update(sql, &arguments(dropped)[..2])
}

/// Drops one replica.
pub fn drop_held(&Held { group, partition, .. }: &Held) -> Result<(), Report> {
    drop_replicas(&DroppedReplicas { group, partition: Some(partition), node: None })
}

/// The replicas of a node that lack a table, or whose changes are not among those `sent`.
pub fn broken(source: NodeId, sent: &[String]) -> Result<Vec<Held>, Report> {
    let is_whole = |leaf: &Leaf| {
        sent.contains(&leaf.name) && find_by_name(REPLICA_SCHEMA, &leaf.name).is_some()
    };
    let mut broken = Vec::new();
    for held in all()?.iter().filter(|held| held.source == source && held.is_complete) {
        if !tables_of(held)?.iter().all(is_whole) {
            broken.push(*held);
        }
    }
    Ok(broken)
}

/// Unregisters all replicas of `source`, which have missed changes, and resets its position. [`sweep`] drops the
/// tables.
pub fn unregister_all_of(source: NodeId) -> Result<(), Report> {
    expected::forget(source)?;
    decisions::release(source)?;
    let _acting = ActingAs::owner_of_the_catalogs();
    let sql = "DELETE FROM shardman_replica.commit_decision WHERE coordinator = $1";
    query::update(sql, &[(source.0 as i32).into()])?;
    note_change();
    let sql = "DELETE FROM shardman.held_replica WHERE source = $1";
    query::update(sql, &[(source.0 as i32).into()])?;
    reset_position(source)
}

/// Resets the applied position for a new journal of `source`, and forgets that its transactions were resolved.
pub fn reset_position(source: NodeId) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let sql = "UPDATE shardman.replica_source SET applied = 0, lost_life = 0 WHERE node_id = $1";
    query::update(sql, &[(source.0 as i32).into()])
}

/// Whether a node is active again after a failover has ended its prepared transactions in the replicas here. It would
/// end them a second time.
pub fn has_returned_from_failover(source: NodeId) -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT true FROM shardman.replica_source WHERE node_id = $1 AND lost_life <> 0
           AND EXISTS (SELECT FROM shardman.node WHERE id = $1 AND state = 'active')",
        &[(source.0 as i32).into()],
    )?;
    Ok(found.is_some())
}

/// Whether any change of `source` has been applied.
pub fn has_applied(source: NodeId) -> Result<bool, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let has_applied = query::get_one::<bool>(
        "SELECT EXISTS (SELECT FROM shardman.replica_source WHERE node_id = $1 AND applied > 0)",
        &[(source.0 as i32).into()],
    )?;
    Ok(has_applied == Some(true))
}

/// Drops all replicas and their catalogue rows when this server leaves its cluster.
pub fn drop_all() -> Result<(), Report> {
    if !are_possible() {
        return Ok(());
    }
    run_generated(&format!(
        "SELECT pg_catalog.format('DROP TABLE {REPLICA_SCHEMA}.%I', relname) FROM pg_catalog.pg_class
         WHERE relkind OPERATOR(pg_catalog.=) ANY ('{{r,p}}') AND NOT relispartition
           AND relname OPERATOR(pg_catalog.<>) 'commit_decision'
           AND relnamespace OPERATOR(pg_catalog.=) '{REPLICA_SCHEMA}'::pg_catalog.regnamespace"
    ))?;
    let tables = [c"replica_level", c"held_replica", c"replica_source", c"copied_decisions"];
    for table in tables.into_iter().filter(|table| find_catalog(table).is_some()) {
        let table = table.to_string_lossy();
        Spi::run(&format!("DELETE FROM shardman.{table}"))?;
    }
    Ok(Spi::run("DELETE FROM shardman_replica.commit_decision")?)
}

/// Drops the tables of former replicas, unless they are in use.
pub fn sweep() -> Result<(), Report> {
    if !are_possible() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::run("SET LOCAL lock_timeout = '100ms'")?;
    // No replica can be added between the two reads below.
    Spi::run("LOCK TABLE shardman.held_replica IN SHARE ROW EXCLUSIVE MODE")?;
    let held = all()?;
    let names = query::get_one::<Vec<String>>(
        "SELECT array_agg(relname::text) FROM pg_class WHERE relkind = ANY ('{r,p}')
           AND relnamespace = $1::regnamespace",
        &[REPLICA_SCHEMA.into()],
    )?;
    query::update(
        "DELETE FROM shardman.replica_level AS l
         WHERE NOT EXISTS (SELECT FROM shardman.placement AS p WHERE p.group_id = l.group_id)",
        &[],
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
        Spi::run(&format!("DROP TABLE {} CASCADE", Qualified(REPLICA_SCHEMA, &name)))?;
    }
    Ok(())
}

/// The tables of a replica, and what they are replicas of.
pub fn tables_of(held: &Held) -> Result<Vec<Leaf>, Report> {
    leaves_of(held.group, held.partition)
}
