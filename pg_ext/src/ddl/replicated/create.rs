//! Making a table a replicated one.

use cluster::TokenId;
use cluster::ddl::{NodeCommand, TableLock};
use cluster::row_log::{RowLogId, TableLog};
use cluster::sharding::TableDefinition;
use pg::Report;
use pgrx::prelude::*;

use super::alter::check_result;
use crate::catalog::{ReplicatedTable, definition_of_replicated, next_table_id};
use crate::ddl::common::options::without_shardman_options;
use crate::ddl::common::parse_tree::NewRelation;
use crate::ddl::common::partition_key;
use crate::ddl::common::step::{Finish, Step};
use crate::ddl::common::table_kind::REPLICATED;
use crate::ddl::foreign_keys::{fence_referenced, refuse_reference_from_outside};
use crate::ddl::sequences::options::share_used_sequences;
use crate::ddl::sequences::register_owned_sequences;
use crate::ddl::tablespace::common_tablespace_of;
use crate::node::identity;
use crate::node::serving::needs_upgrade;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::schema_change::{self, send};
use crate::tables::replicated::partitions::{has_default, parent_in};
use crate::tables::replicated::{before_change, register};
use crate::tables::row_log;

/// Looks at a CREATE TABLE that asks for a replicated table.
///
/// # Safety
/// `pstmt` is valid and `statement` its CreateStmt.
#[allow(unsafe_code)]
pub unsafe fn before_create(
    pstmt: *mut pg_sys::PlannedStmt,
    statement: *mut pg_sys::CreateStmt,
    log: Option<&str>,
) -> Result<Step, Report> {
    // SAFETY: `pstmt` is valid and `statement` is its CreateStmt, so the copy of `pstmt` has a CreateStmt, too.
    unsafe {
        let parent = parent_in(statement)?;
        if parent.is_some() || !(*statement).partspec.is_null() {
            check_partitions(log.is_some())?;
        }
        REPLICATED.check(statement, parent.is_some())?;
        refuse_reference_from_outside(statement.cast())?;
        identity::my_identity()?;
        let new = NewRelation::resolve((*statement).relation);
        if new.is_temporary {
            return Err(REPLICATED.not_permanent("a temporary"));
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let create: *mut pg_sys::CreateStmt = (*copy).utilityStmt.cast();
        (*create).options = without_shardman_options((*create).options);
        if !new.claim()? {
            // PostgreSQL reports the existing table by an error, or a notice under IF NOT EXISTS.
            return Ok(Step::Run { statement: copy, finish: None });
        }
        let log = log.map(row_log::id_of).transpose()?;
        if let Some(parent) = parent {
            if has_default(parent)? {
                all_nodes_present("create a partition beside a default one")?;
            }
            lock_on_all_nodes(parent, TableLock::AccessExclusive)?;
            before_change(parent)?;
        }
        if log.is_some() {
            fence_referenced(statement.cast())?;
        }
        let finish = Finish::everywhere(move || {
            let table = register_new(new.created(), log)?;
            register_owned_sequences(table.rel)?;
            share_used_sequences(table.rel)?;
            make_elsewhere(table)
        });
        Ok(Step::Run { statement: copy, finish: Some(finish) })
    }
}

/// Registers a table of this node as a replicated one. The caller holds the DDL lock.
pub fn register_new(rel: pg_sys::Oid, log: Option<RowLogId>) -> Result<ReplicatedTable, Report> {
    let shape = TokenId::default();
    let table = ReplicatedTable { table_id: next_table_id()?, rel, log, shape };
    register(table.table_id, rel, log.map(|log| TableLog { log, shape }))?;
    if log.is_some() {
        row_log::check_table(rel)?;
        row_log::record_creation(table.table_id);
    }
    Ok(table)
}

/// The definition from which another node makes its copy. A tablespace of this server alone is no part of it.
pub fn definition_for_others(table: ReplicatedTable) -> Result<TableDefinition, Report> {
    let tablespace = common_tablespace_of(table.rel)?;
    Ok(TableDefinition { tablespace, ..definition_of_replicated(table)? })
}

/// Makes a table that is registered here on all other nodes, without rows.
pub fn make_elsewhere(table: ReplicatedTable) -> Result<(), Report> {
    check_result(table)?;
    partition_key::check_partition_key(table.rel)?;
    let definition = definition_for_others(table)?;
    let foreign_keys = definition.foreign_keys.clone();
    send::send_to_all(&NodeCommand::CreateTable(definition))?;
    if foreign_keys.is_empty() {
        return Ok(());
    }
    send::send_to_all(&NodeCommand::AddForeignKeys { table: table.table_id, foreign_keys })
}

/// Refuses partitions where they cannot be kept.
pub fn check_partitions(has_log: bool) -> Result<(), Report> {
    if has_log {
        return Err(Report::not_supported("a table with a log cannot be partitioned")
            .hint("Leave out PARTITION BY, or the log."));
    }
    needs_upgrade("a replicated table with partitions")
}

/// Fails if a node is down or unreachable; for changes that need the rows, and so cannot be applied later.
pub fn all_nodes_present(what: &str) -> Result<(), Report> {
    let missing = schema_change::missing_members()?;
    let Some(node) = missing.first() else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("cannot {what} while node {node} is away"),
    )
    .hint("Retry when the node is back; shardman.nodes shows the state of all nodes."))
}
