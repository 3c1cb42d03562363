//! The leaves of one partition on this node.

use cluster::identifier::quote_identifier;
use cluster::rebalance::Relocation;
use cluster::sharding::{LeafName, SecondLevel};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::relation::{printed_name, qualified_name};
use pg::rows::parse_all;
use pg::{Report, locks, query, syscache};
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use crate::catalog::relation::no_such_table;
use crate::catalog::{ActingAs, ShardedTable, queries, ranges, registry};
use crate::node::identity::my_identity;

/// A table of the group, and what stands for the partition here: a table or a
/// foreign table, of the same name on every node.
pub struct Leaf {
    /// The sharded table.
    pub parent: pg_sys::Oid,
    /// Storage parameters.
    pub options: Vec<String>,
    /// The leaf's current OID on this node.
    pub oid: pg_sys::Oid,
    /// The leaf's unqualified name.
    pub name: String,
    /// The first distribution column.
    pub key: String,
}

impl Leaf {
    /// The leaf's name in `schema`, as SQL.
    pub fn within(&self, schema: &str) -> String {
        format!("{schema}.{}", quote_identifier(&self.name))
    }

    /// The leaf's name in `schema`, quoted only where PostgreSQL would quote it.
    pub fn within_unquoted(&self, schema: &str) -> String {
        format!("{schema}.{}", pgrx::spi::quote_identifier(&self.name))
    }

    /// The name of the index by which a transfer target without a primary key finds rows while it catches up. It is
    /// unqualified and needs no quotes.
    pub fn finder(&self) -> String {
        let name = LeafName::parse(&self.name);
        name.map(|leaf| format!("find_{}_{}", leaf.table, leaf.partition)).unwrap_or_default()
    }

    /// The ranges into which the leaf is divided, if any.
    pub fn second_level(&self) -> Result<Option<SecondLevel>, Report> {
        LeafName::parse(&self.name).map_or(Ok(None), |leaf| ranges::of(leaf.table))
    }

    /// The sharded table, as SQL.
    pub fn parent_name(&self) -> String {
        qualified_name(self.parent)
    }
}

/// The leaves of a partition of every table of a group, by table id.
pub fn leaves_of(group: TableId, partition: PartitionNumber) -> Result<Vec<Leaf>, Report> {
    let registry = registry()?;
    let tables = registry.tables().iter().filter(|table| table.group_id == group);
    tables.map(|table| leaf_in(table, partition)).collect()
}

/// The leaf of one partition of a table.
pub fn leaf_of(table: TableId, partition: PartitionNumber) -> Result<Leaf, Report> {
    leaf_in(registry()?.table(table).ok_or_else(|| no_such_table(table))?, partition)
}

/// The local partitions of a table.
pub fn leaves_here(table: TableId) -> Result<Vec<Leaf>, Report> {
    let registry = registry()?;
    let Some(table) = registry.table(table) else { return Ok(Vec::new()) };
    partitions_here(table.group_id)?.into_iter().map(|it| leaf_in(table, it)).collect()
}

/// The partitions of a group that this node writes.
pub fn partitions_here(group: TableId) -> Result<Vec<PartitionNumber>, Report> {
    let (registry, me) = (registry()?, my_identity()?.node_id);
    let placement = registry.placement(group).unwrap_or_default();
    let here = (0u16..).zip(placement).filter(|(_, node)| **node == me);
    Ok(here.map(|(number, _)| PartitionNumber(number)).collect())
}

fn leaf_in(table: &ShardedTable, partition: PartitionNumber) -> Result<Leaf, Report> {
    let (oid, name) = find_child(table.rel, partition)?;
    let options = table.leaf_options.clone();
    let key = table.distribution_columns.first().cloned().unwrap_or_default();
    Ok(Leaf { parent: table.rel, options, oid, name, key })
}

/// What `shardman.parts` calls a partition of the group's oldest table.
pub fn part_name(group: TableId, partition: PartitionNumber) -> Result<String, Report> {
    Ok(leaves_of(group, partition)?.into_iter().next().map(|leaf| leaf.name).unwrap_or_default())
}

/// The colocation group and the number of a partition that a user names as `shardman.parts` does, and
/// where it is.
pub fn partition_of(part_name: &str) -> Result<(TableId, PartitionNumber, NodeId), Report> {
    let unknown = || {
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
            format!("partition \"{part_name}\" does not exist"),
        )
        .hint("Look at shardman.parts.")
    };
    let leaf = LeafName::parse(part_name).ok_or_else(unknown)?;
    let registry = registry()?;
    let group = registry.table(leaf.table).ok_or_else(unknown)?.group_id;
    let placement = registry.placement(group).unwrap_or_default();
    let at = *placement.get(usize::from(leaf.partition.0)).ok_or_else(unknown)?;
    match leaves_of(group, leaf.partition)?.iter().any(|known| known.name == part_name) {
        true => Ok((group, leaf.partition, at)),
        false => Err(unknown()),
    }
}

/// The leaves of the partition that a move relocates.
pub fn leaves(relocation: &Relocation) -> Result<Vec<Leaf>, Report> {
    leaves_of(relocation.group, relocation.partition)
}

fn find_child(
    parent: pg_sys::Oid,
    partition: PartitionNumber,
) -> Result<(pg_sys::Oid, String), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = query::select::<(pg_sys::Oid, String)>(
        "SELECT c.oid, c.relname::text
             FROM pg_inherits AS i
                  JOIN pg_class AS c ON c.oid = i.inhrelid
             WHERE i.inhparent = $1",
        &[parent.into()],
    )?;
    let is_it = |name: &str| LeafName::parse(name).is_some_and(|leaf| leaf.partition == partition);
    found.into_iter().find(|(_, name)| is_it(name)).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("{} has no partition {partition}", printed_name(parent)),
        )
        .hint("Look at shardman.parts.")
    })
}

/// The result of a pinned `array_agg()` query, which runs as the catalogues' owner and assigns a transaction id.
pub fn catalog_list<T>(text: &'static str, arguments: &[DatumWithOid<'_>]) -> Result<Vec<T>, Report>
where
    Vec<T>: FromDatum + IntoDatum,
{
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(query::get_one(text, arguments)?.unwrap_or_default())
}

/// The owner of a relation.
pub fn owner_of(rel: pg_sys::Oid) -> Result<pg_sys::Oid, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let owner = "SELECT (SELECT relowner FROM pg_class WHERE oid = $1)";
    query::get_one(owner, &[rel.into()])?.ok_or_else(|| {
        let message = format!("relation with OID {} does not exist", rel.to_u32());
        Report::new(PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE, message)
            .detail("Another session has dropped or replaced the table meanwhile.")
    })
}

/// A role as SQL.
pub fn role_name(role: pg_sys::Oid) -> String {
    quote_identifier(&syscache::role_name(role))
}

/// The tables, followed by their subpartitions. The action of a foreign key writes a subpartition without a lock on
/// the table above it.
pub fn with_subpartitions(tables: Vec<pg_sys::Oid>) -> Result<Vec<pg_sys::Oid>, Report> {
    let below = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent OPERATOR(pg_catalog.=) ANY ($1) ORDER BY 1",
        &[tables.clone().into()],
    )?;
    Ok([tables, parse_all(&below)?].concat())
}

/// Locks the leaves of a moving partition with their subpartitions, but not their parents.
pub fn lock_leaves(relocation: &Relocation, timeout_ms: u32, mode: u32) -> Result<(), Report> {
    let leaves = leaves(relocation)?.iter().map(|leaf| leaf.oid).collect();
    lock_all(with_subpartitions(leaves)?.into_iter(), timeout_ms, mode)
}

/// Locks relations in `mode`, waiting at most `timeout_ms` for each.
pub fn lock_all(
    relations: impl Iterator<Item = pg_sys::Oid>,
    timeout_ms: u32,
    mode: u32,
) -> Result<(), Report> {
    Spi::run(&format!("SET LOCAL lock_timeout = '{timeout_ms}ms'"))?;
    for rel in relations {
        locks::lock_relation(rel, mode);
    }
    Ok(())
}
