//! The steps that sources and replica nodes take for `commit_copy`, in the transaction that changes the table.

use cluster::rebalance::{CopyWork, EmptyReplica, Lsn, StoredPart};
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA, mark_name};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::json::{read_answer, to_json};
use pg::relation::{check_owner, printed_name};
use pg::{OrRaise, Report, locks, syscache, transaction};
use pgrx::prelude::*;

use super::{decisions, local, own_stream, publisher, schema};
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::{find_by_name, find_relation, no_such_table};
use crate::catalog::{ActingAs, ShardedTable, queries, registry};
use crate::partitions::lookup::{leaf_of, leaves_here, owner_of, with_subpartitions};
use crate::rpc::node_session::{for_nodes_only, is_called_by_node};
use crate::transfer::{ensure_replica_identity, read_batch, write_batch};

/// Drops the tables of a table's local replicas, once they have applied what was received, and stops publishing its
/// local partitions.
pub fn set_aside_here(table: TableId) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    schema::up_to_date(table)?;
    schema::drop_table(table)?;
    leaves_here(table)?.iter().try_for_each(|leaf| publisher::remove_leaf(leaf, None))
}

#[pg_extern(sql = false)]
fn copy_replica(table: i64, work: &str) -> String {
    let answer = match is_called_by_node("copy_replica") {
        true => read_answer(work).and_then(|work| run(TableId(table as u64), work)),
        false => Err(for_nodes_only()),
    };
    answer.or_raise()
}

/// Takes a step for the table's owner, and returns the answer as JSON.
pub fn run(table: TableId, work: CopyWork) -> Result<String, Report> {
    let registry = registry()?;
    let table = registry.table(table).ok_or_else(|| no_such_table(table))?;
    check_owner(table.rel)?;
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    transaction::next_command();
    match work {
        CopyWork::List => {
            let sql = "SELECT shardman.local_replicas()::pg_catalog.text";
            Ok(queries::look_up(sql, &[])?.unwrap_or_default())
        }
        CopyWork::Begin { partition, source } => to_json(&begin(table, partition, source)?),
        CopyWork::CreateTables => to_json(&create_tables(table)?),
        CopyWork::Publish { replica, needs_mark } => {
            to_json(&publish(table.table_id, &replica, needs_mark)?)
        }
        CopyWork::Read { part, from } => {
            let stored = part_of(table, LEAF_SCHEMA, &part)?;
            let _owner = ActingAs::restricted(owner_of(table.rel)?);
            to_json(&read_batch(stored, from)?)
        }
        CopyWork::Write { part, batch } => {
            let stored = part_of(table, REPLICA_SCHEMA, &part)?;
            let _owner = ActingAs::restricted(owner_of(table.rel)?);
            to_json(&write_batch(stored, &batch)?)
        }
    }
}

/// Registers a replica of a new group, if this node has the source's decisions and keeps them until the commit.
fn begin(table: &ShardedTable, partition: PartitionNumber, source: NodeId) -> Result<bool, Report> {
    let follows = decisions::lock(source)?;
    if follows {
        local::register(table.group_id, partition, source, Lsn(0), true)?;
    }
    Ok(follows)
}

fn create_tables(table: &ShardedTable) -> Result<Vec<EmptyReplica>, Report> {
    let mut created = Vec::new();
    for held in local::all()?.into_iter().filter(|held| held.group == table.group_id) {
        let (partition, source) = (held.partition, held.source);
        if find_by_name(REPLICA_SCHEMA, &leaf_of(table.table_id, partition)?.name).is_none() {
            schema::create_table(table.table_id, partition)?;
            created.push(EmptyReplica { partition, source, stream: own_stream()? });
        }
    }
    Ok(created)
}

/// Blocks the writers of a local partition and adds it to a stream. Returns the tables that store its rows.
fn publish(
    table: TableId,
    replica: &EmptyReplica,
    needs_mark: bool,
) -> Result<Vec<String>, Report> {
    let (leaf, stream) = (leaf_of(table, replica.partition)?, &replica.stream);
    if publisher::streams()?.iter().all(|(name, _)| name != stream) {
        let message = format!("replication slot \"{stream}\" is lost");
        return Err(Report::new(PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE, message)
            .hint("No action is needed: the replicas are rebuilt."));
    }
    let mut stored = with_subpartitions(vec![leaf.oid])?;
    stored.iter().for_each(|rel| locks::lock_relation(*rel, pg_sys::ShareLock));
    if leaf.second_level()?.is_some() {
        stored.remove(0);
    }
    ensure_replica_identity(&leaf)?;
    publisher::add_leaf(&leaf, stream)?;
    if needs_mark {
        let mark = format!("{MOVING_SCHEMA}.{}", mark_name(table, replica.partition));
        Spi::run(&format!("CREATE TABLE {mark} () USING heap"))?;
        Spi::run(&format!("ALTER PUBLICATION {stream} ADD TABLE {mark}"))?;
        Spi::run(&format!("INSERT INTO {mark} DEFAULT VALUES"))?;
        Spi::run(&format!("DROP TABLE {mark}"))?;
    }
    Ok(stored.into_iter().map(syscache::relation_name).collect())
}

/// Looks up a leaf or range in `schema`, which must belong to `table`.
fn part_of(table: &ShardedTable, schema: &str, part: &StoredPart) -> Result<pg_sys::Oid, Report> {
    let StoredPart { partition, name } = part;
    let leaf = find_relation(schema, &leaf_of(table.table_id, *partition)?.name)?;
    let mut stored = with_subpartitions(vec![leaf])?.into_iter();
    if let Some(found) = stored.find(|rel| syscache::relation_name(*rel) == *name) {
        return Ok(found);
    }
    let message = format!("\"{name}\" is not a part of table {}", printed_name(table.rel));
    Err(Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, message)
        .hint("All nodes must run the same version of shardman."))
}
