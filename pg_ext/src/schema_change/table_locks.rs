//! Locks a sharded table on all nodes before it changes on any.
//!
//! A statement that uses the table has locked its own node's parent and goes on to partitions, or to
//! the parent, on other nodes. A change that locked one node as a whole and then the next would wait
//! for the statement, and the statement for the change. So parents are locked first, on all nodes or
//! on none: what cannot be had soon is given up, and tried again after a moment. Partitions follow
//! when no statement is left that has begun.

use std::time::{Duration, Instant};

use cluster::TableId;
use cluster::ddl::{Coverage, Locks, NodeCommand, TableLock};
use cluster::metadata::LogVersion;
use fdw::session;
use pg::wait::{WaitEvent, pause};
use pg::{Report, compat, locks, privileges, transaction};
use pgrx::prelude::*;

use super::participants;
use crate::catalog::registry;
use crate::node::serving::all_have;
use crate::rpc::peers;
use crate::txn::snapshot;

/// The lock timeout of the first attempt, long enough for short statements to end.
const SHORTEST_TRY_MS: u32 = 25;
/// The lock timeout of the last attempts: shorter than `deadlock_timeout`, or the wait would be taken for a deadlock.
const LONGEST_TRY_MS: u32 = 400;

/// The lock that a statement will take on its table, if that lock blocks writers.
///
/// # Safety
/// `statement` is a valid utility statement of the kind `coverage`.
#[allow(unsafe_code)]
pub unsafe fn lock_of(statement: *mut pg_sys::Node, coverage: &Coverage) -> Option<TableLock> {
    use pg_sys::NodeTag::*;
    match coverage.locks() {
        Locks::Nothing => return None,
        Locks::With(lock) => return Some(lock),
        Locks::AsWritten => {}
    }
    // SAFETY: `statement` is valid, its tag names the struct, and the grammar makes `cmds` a list of commands.
    let mode = unsafe {
        match (*statement).type_ {
            T_AlterTableStmt => {
                pg_sys::AlterTableGetLockLevel((*statement.cast::<pg_sys::AlterTableStmt>()).cmds)
            }
            T_LockStmt => (*statement.cast::<pg_sys::LockStmt>()).mode,
            // Another name or schema.
            _ => pg_sys::AccessExclusiveLock as i32,
        }
    };
    [
        TableLock::AccessExclusive,
        TableLock::Exclusive,
        TableLock::ShareRowExclusive,
        TableLock::Share,
    ]
    .into_iter()
    .filter(|lock| *lock != TableLock::Exclusive || all_have(LogVersion(3)))
    .find(|lock| mode_of(*lock) <= mode)
}

/// Locks the parents of a sharded table everywhere; nothing for other tables, or if the user
/// does not own the table: PostgreSQL will refuse the statement, which must not block others meanwhile.
pub fn lock_on_all_nodes(rel: pg_sys::Oid, lock: TableLock) -> Result<(), Report> {
    let Some(table) = registry()?.table_of(rel).map(|table| table.table_id) else { return Ok(()) };
    if !compat::owns_relation(rel) {
        return Ok(());
    }
    lock_parents(table, lock, LONGEST_TRY_MS, participants::send_to_present)
}

/// Locks the parents of a sharded table on all nodes for TRUNCATE. Statements lock partitions only when they have their
/// snapshots, so they have to wait at the parent.
pub fn lock_for_truncate(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some((table, group)) = registry()?.table_of(rel).map(|it| (it.table_id, it.group_id))
    else {
        return Ok(());
    };
    if !privileges::has_any(rel, pg_sys::ACL_TRUNCATE) {
        return Ok(());
    }
    // The last try has no limit: the deadlock detector follows short tries only for schema changes.
    lock_parents(table, TableLock::AccessExclusive, 0, |command| {
        if transaction::isolation() < pg_sys::XACT_REPEATABLE_READ || snapshot::is_of_the_cluster()
        {
            return participants::send_to_present(command);
        }
        // The transaction may be limited to one node, so it uses only those with partitions.
        let (registry, mut nodes) = (registry()?, peers::others()?);
        nodes.retain(|node| registry.placement(group).is_some_and(|it| it.contains(node)));
        Ok(session::execute_on_all(&nodes, &peers::statement(command)?)?)
    })
}

/// Locks the parents of a sharded table for a client's LOCK TABLE, on the nodes that the statement will reach.
pub fn lock_for_lock_table(rel: pg_sys::Oid, lock: TableLock) -> Result<(), Report> {
    let Some(table) = registry()?.table_of(rel).map(|table| table.table_id) else { return Ok(()) };
    if !privileges::has_any(rel, pg_sys::ACL_UPDATE | pg_sys::ACL_DELETE | pg_sys::ACL_TRUNCATE) {
        return Ok(());
    }
    lock_parents(table, lock, 0, |command| peers::send_command(&peers::others()?, command))
}

/// Locks a table's parent on all nodes, in attempts whose timeout grows and ends at `last_try_ms`; 0 is no limit.
#[allow(unsafe_code)]
fn lock_parents(
    table: TableId,
    lock: TableLock,
    last_try_ms: u32,
    send: impl Fn(&NodeCommand) -> Result<(), Report>,
) -> Result<(), Report> {
    let began = Instant::now();
    // SAFETY: only this backend's main thread writes the setting, which is in milliseconds.
    let limit = u64::try_from(unsafe { pg_sys::LockTimeout }).unwrap_or(0);
    let mut within = SHORTEST_TRY_MS;
    loop {
        let tried = transaction::in_subtransaction(|| {
            let within = if within < LONGEST_TRY_MS { within } else { last_try_ms };
            lock_parent(table, lock, within)?;
            send(&NodeCommand::LockTable { table, lock, within })
        });
        let is_over = limit > 0 && began.elapsed() >= Duration::from_millis(limit);
        match tried {
            Err(report)
                if report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE && !is_over => {}
            tried => return tried,
        }
        pause(WaitEvent::TableLock, Duration::from_millis(u64::from(within)));
        within = (2 * within).min(LONGEST_TRY_MS);
    }
}

/// Locks a table's parent on this node with a timeout of `within` milliseconds; 0 is no limit.
pub fn lock_parent(table: TableId, lock: TableLock, within: u32) -> Result<(), Report> {
    if let Some(rel) = registry()?.managed_rel(table) {
        let _limit = LockLimit::enter(within);
        locks::lock_relation(rel, mode_of(lock) as u32);
    }
    Ok(())
}

/// A `lock_timeout` for one lock; what was in force before is so again when it is dropped.
struct LockLimit {
    lock_timeout: i32,
    deadlock_timeout: i32,
}

#[allow(unsafe_code)]
impl LockLimit {
    fn enter(milliseconds: u32) -> LockLimit {
        // SAFETY: the variables behind the settings, read when a wait begins.
        unsafe {
            let former = LockLimit {
                lock_timeout: pg_sys::LockTimeout,
                deadlock_timeout: pg_sys::DeadlockTimeout,
            };
            if milliseconds > 0 {
                pg_sys::LockTimeout = milliseconds as i32;
            }
            // PostgreSQL looks for a deadlock once in each wait, and would in none of the tries.
            if milliseconds == LONGEST_TRY_MS {
                pg_sys::DeadlockTimeout = former.deadlock_timeout.min(milliseconds as i32 / 2);
            }
            former
        }
    }
}

#[allow(unsafe_code)]
impl Drop for LockLimit {
    fn drop(&mut self) {
        // SAFETY: both are plain variables of this backend, which PostgreSQL reads when a wait begins.
        unsafe {
            pg_sys::LockTimeout = self.lock_timeout;
            pg_sys::DeadlockTimeout = self.deadlock_timeout;
        }
    }
}

fn mode_of(lock: TableLock) -> pg_sys::LOCKMODE {
    let mode = match lock {
        TableLock::Share => pg_sys::ShareLock,
        TableLock::ShareRowExclusive => pg_sys::ShareRowExclusiveLock,
        TableLock::Exclusive => pg_sys::ExclusiveLock,
        TableLock::AccessExclusive => pg_sys::AccessExclusiveLock,
    };
    mode as pg_sys::LOCKMODE
}
