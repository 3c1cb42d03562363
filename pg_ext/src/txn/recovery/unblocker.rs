//! Ends the transactions on this node that keep a failover or this node's return waiting.
//!
//! A process that works for either marks itself with a lock that SQL cannot take. While any node is failing over or
//! this one is behind, the supervisor looks for what blocks the marked processes.

use std::collections::HashMap;
use std::ffi::CStr;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::sharding::{AwaitedLock, Eviction, eviction};
use pg::Report;
use pg::locks::lock_object;
use pg::rows::parse_all;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use raft::{Request, Response};

use super::abandoned::Abandoned;
use super::headroom::free_connections;
use crate::catalog::{catalog, find_catalog, queries};
use crate::node::log_client::{self, local_metadata};
use crate::node::serving::{Serving, serving};
use crate::timeouts::FAILOVER_UNBLOCK_INTERVAL;
use crate::txn::deadlock::cancel_statement;

/// The catalogue that serves as the class of marker locks. No other lock may have it: its holder would never be ended.
const MARKER_CLASS: &CStr = c"replica_source";

/// Marks the current transaction as part of a promotion, return or restore. Transactions that block it are ended, and it
/// is not ended for others.
pub fn evict_blockers() -> Result<(), Report> {
    // The catalogues of 0.1.0 lack the class.
    find_catalog(MARKER_CLASS).map_or(Ok(()), |_| take_marker(0, pg_sys::AccessShareLock))
}

/// Marks the current transaction as [`evict_blockers`] does, and waits until no other one applies the
/// last changes of `source`. Two of them would apply the same changes twice.
pub fn mark_finishing(source: NodeId) -> Result<(), Report> {
    take_marker(source.0, pg_sys::ExclusiveLock)
}

fn take_marker(object: u32, mode: u32) -> Result<(), Report> {
    lock_object(catalog(MARKER_CLASS)?, object.into(), mode);
    Ok(())
}

/// A process whose transaction holds a lock that a failover needs.
struct Blocker {
    pid: i32,
    /// The start of its transaction, as text: tells its transactions apart.
    transaction: String,
    has_ddl_lock: bool,
    is_cancelable: bool,
}

/// Ends the transactions that block a failover, and remembers since when each has done so.
#[derive(Default)]
pub struct Unblocker {
    first_seen: HashMap<(i32, String), Instant>,
    /// Since when a failover has been waiting for the DDL lock.
    ddl_lock_awaited_since: Option<Instant>,
    abandoned: Abandoned,
}

impl Unblocker {
    /// Checks once for blockers, outside a transaction. While there may be any, returns the time until the next check.
    pub fn look(&mut self) -> Result<Option<Duration>, Report> {
        self.abandoned.end_sessions()?;
        free_connections()?;
        if serving() != Serving::Behind && !is_any_failing_over()? {
            self.first_seen.clear();
            self.ddl_lock_awaited_since = None;
            return Ok(None);
        }
        in_transaction(|| {
            let awaits_ddl_lock = local_metadata()?.failover_awaits_ddl_lock();
            self.ddl_lock_awaited_since =
                awaits_ddl_lock.then(|| self.ddl_lock_awaited_since.unwrap_or_else(Instant::now));
            blockers(awaits_ddl_lock)?.into_iter().try_for_each(|blocker| self.evict(blocker))
        })?;
        Ok(Some(FAILOVER_UNBLOCK_INTERVAL))
    }

    fn evict(&mut self, blocker: Blocker) -> Result<(), Report> {
        let Blocker { pid, transaction, has_ddl_lock, is_cancelable } = blocker;
        let since = self.first_seen.entry((pid, transaction)).or_insert_with(Instant::now);
        let lock = match self.ddl_lock_awaited_since.filter(|_| has_ddl_lock) {
            Some(awaited) => {
                AwaitedLock::Ddl { for_others: since.saturating_duration_since(awaited) }
            }
            None => AwaitedLock::Local,
        };
        match eviction(lock, since.elapsed(), is_cancelable) {
            Eviction::Wait => {}
            Eviction::Cancel => {
                let why = "A failover or a node's return needs a lock that the transaction holds.";
                if cancel_statement(pid, why) {
                    log!("shardman: canceling process {pid}, which blocks a failover or return");
                }
            }
            Eviction::Terminate => {
                log!("shardman: terminating process {pid}, which blocks a failover or return");
                queries::write_pinned("SELECT pg_terminate_backend($1)", &[pid.into()])?;
            }
        }
        Ok(())
    }
}

/// Whether any node is failing over; false on a server that takes no part in the metadata log.
fn is_any_failing_over() -> Result<bool, Report> {
    let Ok(Response::ReplicaNodes(all)) = log_client::try_ask(&Request::ReplicaNodes)? else {
        return Ok(false);
    };
    Ok(all.iter().any(|(.., it)| it.are_taking_over))
}

/// The blocking clients, and blocking workers of the kinds that are restarted. Prepared transactions have no process.
fn blockers(awaits_ddl_lock: bool) -> Result<Vec<Blocker>, Report> {
    let Some(class) = find_catalog(MARKER_CLASS) else { return Ok(Vec::new()) };
    let rows = queries::read_latest(
        class,
        "WITH marked AS (
             SELECT pid FROM pg_catalog.pg_locks
             WHERE locktype OPERATOR(pg_catalog.=) 'object' AND classid OPERATOR(pg_catalog.=) $1)
         SELECT a.pid, a.xact_start, b.is_ddl_lock,
                a.backend_type OPERATOR(pg_catalog.=) 'client backend' AND a.state OPERATOR(pg_catalog.=) 'active'
         FROM (SELECT pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)), false FROM marked
               UNION
               SELECT pid, true FROM shardman.schema_waits() WHERE $2 AND since OPERATOR(pg_catalog.=) 0
              ) AS b(pid, is_ddl_lock)
              JOIN pg_catalog.pg_stat_activity AS a ON a.pid OPERATOR(pg_catalog.=) b.pid
         WHERE a.pid OPERATOR(pg_catalog.<>) ALL (SELECT pid FROM marked)
           AND a.backend_type OPERATOR(pg_catalog.=) ANY (ARRAY['client backend', 'autovacuum worker',
               'shardman job worker', 'shardman statistics worker', 'shardman retention worker'])",
        &[class.into(), awaits_ddl_lock.into()],
    )?;
    let rows = parse_all::<(i32, Option<String>, bool, Option<bool>)>(&rows)?;
    let blockers = rows.into_iter().map(|(pid, start, has_ddl_lock, is_cancelable)| Blocker {
        pid,
        // The start is not shown if `track_activities` is off.
        transaction: start.unwrap_or_else(|| "unknown".to_owned()),
        has_ddl_lock,
        is_cancelable: is_cancelable == Some(true),
    });
    Ok(blockers.collect())
}
