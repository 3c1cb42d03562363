//! The shard map and the members, cached in the backend.
//!
//! Loaded by one read of each catalogue, dropped when any of them changes (relcache invalidation, which the writer must
//! send). Of the shard map, which may be large, only groups are read that are new, until a partition moves.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::CStr;
use std::rc::Rc;
use std::str::FromStr;

use cluster::row_log::RowLogId;
use cluster::sharding::{Bound, Layout};
use cluster::{NodeId, SequenceId, SystemIdentifier, TableId, TokenId};
use pg::rows::{FromRow, TextRow, parse_all};
use pg::{Report, compat};
use pgrx::prelude::*;

use super::queries::read_latest;
use super::{database, find_catalog};

/// The relation that is invalidated when the catalogues of tables are written. It is an index, so that plans that read
/// the catalogue itself stay valid.
pub const TABLES_SIGNAL: &CStr = c"sharded_table_pkey";
/// The relation that is invalidated when partitions have moved.
pub const MOVES_SIGNAL: &CStr = c"placement_pkey";

/// A row of `shardman.sharded_table`.
#[derive(Clone, Debug)]
pub struct ShardedTable {
    /// The table's id, the same on every node.
    pub table_id: TableId,
    /// The parent's OID on this node.
    pub rel: pg_sys::Oid,
    /// Its colocation group.
    pub group_id: TableId,
    /// The distribution columns, in order.
    pub distribution_columns: Vec<String>,
    /// Storage parameters of local partitions, as elements of a WITH list.
    pub leaf_options: Vec<String>,
}

/// A row of `shardman.replicated_table`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicatedTable {
    /// The table's id, the same on every node.
    pub table_id: TableId,
    /// OID on this node.
    pub rel: pg_sys::Oid,
    /// The log that carries the table's changes; `None` if triggers do.
    pub log: Option<RowLogId>,
    /// For a table with a log, the token of the last schema change that altered it.
    pub shape: TokenId,
}

/// A row of `shardman.node`.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// `host`, `port`, `dbname`.
    pub connstr: String,
    /// The system identifier of the node's data directory.
    pub system_identifier: SystemIdentifier,
    /// Whether the node is active, and so holds the schema.
    pub is_active: bool,
    /// Whether a majority cannot reach the node, or it has not caught up since.
    pub is_down: bool,
    /// Whether the node only votes, and holds no tables.
    pub is_witness: bool,
}

/// A row of `shardman.managed_sequence`.
#[derive(Clone, Debug)]
pub struct ManagedSequence {
    /// The sequence's generation, the same on every node.
    pub id: SequenceId,
    /// OID on this node.
    pub rel: pg_sys::Oid,
    /// The first value of this generation.
    pub first: i64,
    /// Values that a node takes at a time.
    pub block_size: u32,
}

/// Where the partitions of a colocation group are.
#[derive(Debug)]
struct Group {
    /// The node of each partition, by partition number.
    nodes: Vec<NodeId>,
    /// The transactions of this node that have moved partitions of the group.
    moved_by: Vec<u64>,
}

/// The part of the shard map that stays cached when the registry is dropped.
#[derive(Default)]
struct CachedShardMap {
    groups: HashMap<TableId, Rc<Group>>,
    /// The value of [`MOVES`] when the groups were read.
    moves: u64,
}

/// Everything this backend needs to know of the cluster to plan a statement.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    /// The bounds of the groups in which single partitions were split or merged.
    bounds: HashMap<TableId, Vec<Bound>>,
    tables: Vec<ShardedTable>,
    by_rel: HashMap<pg_sys::Oid, usize>,
    by_id: HashMap<TableId, usize>,
    groups: HashMap<TableId, Rc<Group>>,
    /// Groups of which partitions have moved, by what transaction of this node.
    moved: Vec<(TableId, u64)>,
    /// Unsharded tables that have replaced another one, each with the transaction of this node that did it.
    switched: HashMap<pg_sys::Oid, u64>,
    /// The latest transaction in `moved` and `switched`.
    last_move: Option<u64>,
    members: Vec<Member>,
    epoch: u64,
    sequences: HashMap<pg_sys::Oid, ManagedSequence>,
    replicated: HashMap<pg_sys::Oid, ReplicatedTable>,
    has_row_logs: bool,
    /// The cached nodes of remote partitions, since finding one takes several lookups by name. A remote partition is
    /// never renamed, and disappears only with its table's row.
    foreign_leaves: RefCell<HashMap<pg_sys::Oid, NodeId>>,
    /// The cached generations of the members' endpoints.
    generations: RefCell<HashMap<NodeId, u64>>,
}

impl Registry {
    /// The sharded table with this parent.
    pub fn table_of(&self, rel: pg_sys::Oid) -> Option<&ShardedTable> {
        self.by_rel.get(&rel).map(|at| &self.tables[*at])
    }

    /// The sharded table with this id.
    pub fn table(&self, id: TableId) -> Option<&ShardedTable> {
        self.by_id.get(&id).map(|at| &self.tables[*at])
    }

    /// All sharded tables, by table id.
    pub fn tables(&self) -> &[ShardedTable] {
        &self.tables
    }

    /// The replicated table of this OID.
    pub fn replicated_of(&self, rel: pg_sys::Oid) -> Option<ReplicatedTable> {
        self.replicated.get(&rel).copied()
    }

    /// The replicated table with this id.
    pub fn replicated(&self, id: TableId) -> Option<ReplicatedTable> {
        self.replicated.values().find(|table| table.table_id == id).copied()
    }

    /// The replicated table of this OID, if triggers carry its changes.
    pub fn triggered_of(&self, rel: pg_sys::Oid) -> Option<ReplicatedTable> {
        self.replicated_of(rel).filter(|table| table.log.is_none())
    }

    /// The replicated table of this OID and its log, if a log carries its changes.
    pub fn logged_of(&self, rel: pg_sys::Oid) -> Option<(ReplicatedTable, RowLogId)> {
        let table = self.replicated_of(rel)?;
        Some((table, table.log?))
    }

    /// Whether any table's changes are carried by a log.
    pub fn has_row_logs(&self) -> bool {
        self.has_row_logs
    }

    /// All replicated tables, by table id.
    pub fn replicated_tables(&self) -> Vec<ReplicatedTable> {
        let mut tables: Vec<_> = self.replicated.values().copied().collect();
        tables.sort_by_key(|table| table.table_id);
        tables
    }

    /// The id of a table that is sharded or replicated.
    pub fn managed_id(&self, rel: pg_sys::Oid) -> Option<TableId> {
        let sharded = self.table_of(rel).map(|table| table.table_id);
        sharded.or_else(|| self.replicated_of(rel).map(|table| table.table_id))
    }

    /// The table of this id on this node, sharded or replicated.
    pub fn managed_rel(&self, id: TableId) -> Option<pg_sys::Oid> {
        let sharded = self.table(id).map(|table| table.rel);
        sharded.or_else(|| self.replicated(id).map(|table| table.rel))
    }

    /// The node of each partition of a group, by partition number.
    pub fn placement(&self, group: TableId) -> Option<&[NodeId]> {
        self.groups.get(&group).map(|group| group.nodes.as_slice())
    }

    /// Whether a node holds a partition of any table.
    pub fn has_partitions(&self, node: NodeId) -> bool {
        self.groups.values().any(|group| group.nodes.contains(&node))
    }

    /// How many partitions of colocation groups a node owns.
    pub fn count_partitions(&self, node: NodeId) -> usize {
        self.groups.values().flat_map(|group| group.nodes.iter()).filter(|it| **it == node).count()
    }

    /// The hashes of a group's partitions; empty if their numbers are the remainders of one modulus.
    pub fn bounds(&self, group: TableId) -> &[Bound] {
        self.bounds.get(&group).map_or(&[], Vec::as_slice)
    }

    /// The partitions of a group.
    pub fn layout(&self, group: TableId) -> Layout {
        Layout::new(self.placement(group).unwrap_or_default(), self.bounds(group))
    }

    /// The node for each remainder of a group's greatest modulus.
    pub fn nodes_by_remainder(&self, group: TableId) -> Rc<[NodeId]> {
        match self.bounds(group) {
            [] => self.placement(group).unwrap_or_default().into(),
            _ => self.layout(group).nodes_by_remainder().into(),
        }
    }

    /// Groups of which partitions have moved, with the transaction of this node
    /// that took part in it.
    pub fn moved(&self) -> &[(TableId, u64)] {
        &self.moved
    }

    /// The transaction of this node by which a table that is not sharded has taken the place of another one.
    pub fn switched_by(&self, rel: pg_sys::Oid) -> Option<u64> {
        self.switched.get(&rel).copied()
    }

    /// The node of a remote partition, if it is cached.
    pub fn foreign_leaf(&self, leaf: pg_sys::Oid) -> Option<NodeId> {
        self.foreign_leaves.borrow().get(&leaf).copied()
    }

    /// Caches the node of a remote partition until the registry is dropped.
    pub fn note_foreign_leaf(&self, leaf: pg_sys::Oid, node: NodeId) {
        self.foreign_leaves.borrow_mut().insert(leaf, node);
    }

    /// The generation of a member's endpoint, if it is cached.
    pub fn generation(&self, node: NodeId) -> Option<u64> {
        self.generations.borrow().get(&node).copied()
    }

    /// Caches the generation of a member's endpoint until the registry is dropped.
    pub fn note_generation(&self, node: NodeId, generation: u64) {
        self.generations.borrow_mut().insert(node, generation);
    }

    /// The managed sequence with this OID.
    pub fn sequence(&self, rel: pg_sys::Oid) -> Option<&ManagedSequence> {
        self.sequences.get(&rel)
    }

    /// All managed sequences.
    pub fn sequences(&self) -> impl Iterator<Item = &ManagedSequence> {
        self.sequences.values()
    }

    /// Whether no sequence is managed.
    pub fn has_no_sequences(&self) -> bool {
        self.sequences.is_empty()
    }

    /// All managed tables and sequences.
    pub fn relations(&self) -> Vec<pg_sys::Oid> {
        let tables = self.tables.iter().map(|table| table.rel);
        tables
            .chain(self.replicated.keys().copied())
            .chain(self.sequences.keys().copied())
            .collect()
    }

    /// All members, by id.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The ids of the active members.
    pub fn active_nodes(&self) -> Vec<NodeId> {
        self.members().iter().filter(|member| member.is_active).map(|member| member.id).collect()
    }

    /// How often the set of active nodes had changed when the members were read.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The member with this id.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

thread_local! {
    static LOADED: RefCell<Option<Rc<Registry>>> = const { RefCell::new(None) };
    /// OIDs of what is invalidated when the registry's catalogues change.
    static SOURCES: Cell<[pg_sys::Oid; 4]> = const { Cell::new([pg_sys::InvalidOid; 4]) };
    /// How many invalidations of [`SOURCES`] this backend has received.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
    /// How often this backend has learned that partitions of existing groups have moved.
    static MOVES: Cell<u64> = const { Cell::new(0) };
    static SHARD_MAP: RefCell<CachedShardMap> = RefCell::default();
    /// The last transaction of this backend that has written what the registry is loaded from.
    static WRITTEN_IN: Cell<pg_sys::LocalTransactionId> = const { Cell::new(0) };
}

/// Registers the callback that drops the cache. Called once, at load.
#[allow(unsafe_code)]
pub fn init() {
    // SAFETY: the callback is a plain function that raises nothing.
    unsafe { pg_sys::CacheRegisterRelcacheCallback(Some(on_invalidation), pg_sys::Datum::from(0)) }
}

/// Records that the running transaction writes the catalogues: what is new in them then may be rolled back, and its ids
/// given again.
pub fn note_written() {
    WRITTEN_IN.set(compat::local_transaction_id());
}

/// Drops the cached registry without waiting for an invalidation.
pub fn forget_registry() {
    LOADED.with(|loaded| loaded.try_borrow_mut().ok().and_then(|mut slot| slot.take()));
}

/// Drops the cached registry and also the shard map, which is otherwise kept until a move is announced.
pub fn forget_shard_map() {
    MOVES.set(MOVES.get().wrapping_add(1));
    forget_registry();
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn on_invalidation(_argument: pg_sys::Datum, rel: pg_sys::Oid) {
    if rel == pg_sys::InvalidOid || SOURCES.get().contains(&rel) {
        CHANGES.set(CHANGES.get().wrapping_add(1));
        let [_, _, placement, _] = SOURCES.get();
        if rel == pg_sys::InvalidOid || rel == placement {
            forget_shard_map();
        } else {
            forget_registry();
        }
    }
}

/// The cluster as the catalogues of this node have it. Empty outside the
/// cluster's database or before CREATE EXTENSION. Must run in a transaction.
pub fn registry() -> Result<Rc<Registry>, Report> {
    if let Some(loaded) = loaded_registry() {
        return Ok(loaded);
    }
    let Some(sources) = sources() else { return Ok(Rc::default()) };
    // Set before the read, which takes locks and so accepts invalidations. A change that arrives after its catalogue
    // was read is missing from the result and is not announced again, so such a result is not cached.
    SOURCES.set(sources);
    let changes = CHANGES.get();
    let loaded = Rc::new(load(sources)?);
    if CHANGES.get() == changes {
        LOADED.with(|slot| *slot.borrow_mut() = Some(loaded.clone()));
    }
    Ok(loaded)
}

/// The registry, if it is cached.
pub fn loaded_registry() -> Option<Rc<Registry>> {
    LOADED.with(|loaded| loaded.borrow().clone())
}

/// The last transaction of this node that took part in a move, if the registry
/// need not be read for that. Raises nothing.
pub fn last_move_if_known() -> Option<Option<u64>> {
    LOADED.with(|loaded| loaded.borrow().as_ref().map(|registry| registry.last_move))
}

/// Whether the extension exists in this database.
pub fn is_installed() -> bool {
    sources().is_some()
}

fn sources() -> Option<[pg_sys::Oid; 4]> {
    if !database::in_cluster_database() {
        return None;
    }
    Some([
        find_catalog(c"node")?,
        find_catalog(TABLES_SIGNAL)?,
        find_catalog(MOVES_SIGNAL)?,
        find_catalog(c"replicated_table")?,
    ])
}

fn load(sources: [pg_sys::Oid; 4]) -> Result<Registry, Report> {
    let [node, sharded_table, placement, replicated_table] = sources;
    let mut registry = Registry::default();
    for (table, rel, group, columns, options, bounds) in
        read::<(_, _, _, String, String, Option<String>)>(
            sharded_table,
            "SELECT table_id, rel, group_id, pg_catalog.array_to_json(distribution_columns),
                pg_catalog.array_to_json(leaf_options),
                -- Release 0.1.0 lacks the column.
                pg_catalog.to_jsonb(t) OPERATOR(pg_catalog.->>) 'bounds'
         FROM shardman.sharded_table AS t ORDER BY table_id",
        )?
    {
        let table = ShardedTable {
            table_id: TableId(table),
            rel,
            group_id: TableId(group),
            distribution_columns: list(&columns)?,
            leaf_options: list(&options)?,
        };
        if let Some(bounds) = bounds {
            registry.bounds.insert(table.group_id, list(&bounds)?);
        }
        registry.by_rel.insert(table.rel, registry.tables.len());
        registry.by_id.insert(table.table_id, registry.tables.len());
        registry.tables.push(table);
    }
    registry.groups = read_groups(placement, &registry.tables)?;
    for (id, group) in &registry.groups {
        registry.moved.extend(group.moved_by.iter().map(|by| (*id, *by)));
    }
    // Release 0.1.0 lacks the table.
    if let Some(switched) = find_catalog(c"switched_table") {
        registry.switched = read(switched, "TABLE shardman.switched_table")?.into_iter().collect();
    }
    let moves = registry.moved.iter().map(|(_, by)| by);
    registry.last_move = moves.chain(registry.switched.values()).copied().max();
    let replicated =
        "SELECT table_id, rel, coalesce(log_id, 0), shape FROM shardman.replicated_table";
    for (table, rel, log, shape) in read(replicated_table, replicated)? {
        let log = Some(RowLogId(log)).filter(|log| *log != RowLogId(0));
        let table = ReplicatedTable { table_id: TableId(table), rel, log, shape: TokenId(shape) };
        registry.has_row_logs |= log.is_some();
        registry.replicated.insert(rel, table);
    }
    for (id, name, connstr, system, state, epoch) in read::<(_, _, _, i64, String, _)>(
        node,
        "SELECT n.id, n.name, n.connstr, n.system_identifier, n.state, e.epoch
         FROM shardman.node AS n, shardman.node_epoch AS e ORDER BY n.id",
    )? {
        registry.epoch = epoch;
        registry.members.push(Member {
            id: NodeId(id),
            name,
            connstr,
            // A bigint column: the same 64 bits.
            system_identifier: SystemIdentifier(system as u64),
            is_active: state == "active",
            is_down: state == "down",
            is_witness: state == "witness",
        });
    }
    let sequences =
        "SELECT sequence_id, rel, first_value, block_size FROM shardman.managed_sequence";
    for (id, rel, first, block_size) in read(sharded_table, sequences)? {
        let sequence = ManagedSequence { id: SequenceId(id), rel, first, block_size };
        registry.sequences.insert(rel, sequence);
    }
    Ok(registry)
}

/// The groups of these tables; what is known of them is not read again.
fn read_groups(
    placement: pg_sys::Oid,
    tables: &[ShardedTable],
) -> Result<HashMap<TableId, Rc<Group>>, Report> {
    let moves = MOVES.get();
    let kept = SHARD_MAP.take();
    let kept = if kept.moves == moves { kept.groups } else { HashMap::new() };
    let mut groups: HashMap<TableId, Rc<Group>> = HashMap::new();
    let mut new = Vec::new();
    for table in tables {
        match kept.get(&table.group_id) {
            Some(group) => {
                groups.insert(table.group_id, group.clone());
            }
            None => new.push(table.group_id.0 as i64),
        }
    }
    let known = groups.clone();
    if !new.is_empty() {
        // One row a group: there may be many thousand partitions.
        let rows = read_latest(
            placement,
            "SELECT group_id, pg_catalog.string_agg(node_id::pg_catalog.text, ' ' ORDER BY pnum),
                    pg_catalog.string_agg(moved_by::pg_catalog.text, ' ')
             FROM shardman.placement WHERE group_id OPERATOR(pg_catalog.=) ANY ($1)
             GROUP BY group_id",
            &[new.into()],
        )?;
        for (group, nodes, moved_by) in parse_all::<(_, String, Option<String>)>(&rows)? {
            let nodes = numbers(&nodes)?.into_iter().map(NodeId).collect();
            let moved_by = numbers(&moved_by.unwrap_or_default())?;
            groups.insert(TableId(group), Rc::new(Group { nodes, moved_by }));
        }
    }
    let is_committed = WRITTEN_IN.get() != compat::local_transaction_id();
    if MOVES.get() == moves {
        SHARD_MAP.set(CachedShardMap {
            groups: if is_committed { groups.clone() } else { known },
            moves,
        });
    }
    Ok(groups)
}

fn read<R: FromRow<TextRow>>(source: pg_sys::Oid, query: &'static str) -> Result<Vec<R>, Report> {
    parse_all(&read_latest(source, query, &[])?)
}

fn numbers<N: FromStr>(text: &str) -> Result<Vec<N>, Report> {
    text.split_ascii_whitespace().map(|word| word.parse().map_err(|_| damaged(word))).collect()
}

fn list<T: serde::de::DeserializeOwned>(json: &str) -> Result<Vec<T>, Report> {
    serde_json::from_str(json).map_err(|_| damaged(json))
}

fn damaged(value: &str) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, "the shardman catalogs are damaged")
        .detail(format!("Unexpected value \"{value}\"."))
}
