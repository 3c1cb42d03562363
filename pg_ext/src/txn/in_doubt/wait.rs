//! Before a statement reads.
#![allow(unsafe_code)]

use pg::syscache;
use std::time::{Duration, Instant};

use cluster::txn::IN_DOUBT_WAIT;
use pg::lists::cells;
use pg::{Report, plans, transaction};
use pgrx::prelude::*;

use super::participants::{
    InDoubt, in_doubt_on, is_any_prepared, is_look_due, may_be_any, prepared_on,
};
use crate::catalog::database;
use crate::node::serving;
use crate::txn::snapshot;
use crate::txn::statement_snapshot::{self, renew_snapshot};

/// Waits, bounded, for participants in doubt that have locked relations of the
/// statement, and gives it a snapshot that sees them.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn before_reading(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: the statement has its plan and its snapshot, and has read nothing yet.
    unsafe {
        wait_and_renew(
            &tables_of((*statement).plannedstmt),
            || statement_snapshot::is_in_use(statement),
            || renew_snapshot(statement),
        )
    }
}

/// The same for COPY … TO, which reads a table without the executor.
pub fn before_copy_to(rel: pg_sys::Oid) -> Result<(), Report> {
    if !may_be_any() || !is_of_users(rel) {
        return Ok(());
    }
    wait_and_renew(&[rel], || false, statement_snapshot::renew_active_snapshot)
}

/// `is_named`: whether the reader's snapshot is shared with other requests. `renew` gives it a new one, if it can.
fn wait_and_renew(
    relations: &[pg_sys::Oid],
    is_named: impl FnOnce() -> bool,
    renew: impl FnOnce() -> bool,
) -> Result<(), Report> {
    if relations.is_empty() || !database::in_cluster_database() {
        return Ok(());
    }
    let is_fixed = transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ;
    if is_fixed && snapshot::is_of_the_cluster() {
        // Taken while nothing was half carried out.
        return Ok(());
    }
    let found = match is_look_due() {
        true => in_doubt_on(relations, is_fixed)?,
        false => Vec::new(),
    };
    if found.is_empty() && is_named() {
        return Ok(());
    }
    let deadline = Instant::now() + IN_DOUBT_WAIT;
    for one in &found {
        wait_for(one, deadline)?;
    }
    // Also if none was found: it may have ended between the snapshot and the look.
    let sees_them = !is_fixed && renew();
    match found.first() {
        Some(first) if !sees_them => {
            Err(failed(first, "It was finished after the statement had begun."))
        }
        _ => Ok(()),
    }
}

/// Waits for all participants that have locked some of the relations for writing and are prepared. What
/// reads after that with a new snapshot sees each transaction that has given up a lock elsewhere, since
/// it does so only when it is prepared everywhere.
pub fn wait_for_prepared(relations: &[pg_sys::Oid]) -> Result<(), Report> {
    if !is_any_prepared()? {
        return Ok(());
    }
    let deadline = Instant::now() + IN_DOUBT_WAIT;
    let prepared = prepared_on(relations, false, Duration::ZERO)?;
    prepared.iter().try_for_each(|one| wait_for(one, deadline))
}

/// What a statement may read here of users' rows: tables with rows, and, if it
/// finds its partition only when it runs, partitioned tables.
unsafe fn tables_of(plan: *mut pg_sys::PlannedStmt) -> Vec<pg_sys::Oid> {
    // SAFETY: a valid plan; its range table holds RangeTblEntry nodes.
    unsafe {
        let mut is_routed = false;
        for tree in cells((*plan).subplans).chain([(*plan).planTree]) {
            plans::for_each_plan_node(tree, &mut |node| {
                is_routed |= (*node).type_ == pg_sys::NodeTag::T_CustomScan;
            });
        }
        cells::<pg_sys::RangeTblEntry>((*plan).rtable)
            .filter(|entry| {
                let kind = (**entry).relkind as u8;
                (**entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                    && (kind == pg_sys::RELKIND_RELATION
                        || (is_routed && kind == pg_sys::RELKIND_PARTITIONED_TABLE))
            })
            .map(|entry| (*entry).relid)
            .filter(|rel| is_of_users(*rel))
            .collect()
    }
}

/// The extension's own tables do not count: recovery reads them to end what is in doubt, which has locked them too.
fn is_of_users(rel: pg_sys::Oid) -> bool {
    rel.to_u32() >= pg_sys::FirstNormalObjectId && syscache::schema_name_of(rel) != "shardman"
}

/// Waits for its end as for any transaction's, so that the deadlock detector
/// sees the wait.
fn wait_for(one: &InDoubt, deadline: Instant) -> Result<(), Report> {
    if !serving::is_serving() {
        // A server that has lost its place waits in vain.
        serving::check_membership()?;
    }
    let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let waited = {
        let _bound = LockTimeout::at_most(left);
        PgTryBuilder::new(|| {
            // SAFETY: guarded; an id of this node's.
            unsafe {
                pg_sys::XactLockTableWait(
                    one.xid,
                    std::ptr::null_mut(),
                    std::ptr::null_mut(),
                    pg_sys::XLTW_Oper::XLTW_None,
                )
            };
            true
        })
        .catch_when(PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE, |_| false)
        .execute()
    };
    match waited {
        true => Ok(()),
        false => Err(failed(one, "The node that decides about it did not come back in time.")),
    }
}

/// While alive, waits for locks are bounded.
struct LockTimeout(i32);

impl LockTimeout {
    fn at_most(bound: Duration) -> LockTimeout {
        let bound = i32::try_from(bound.as_millis()).unwrap_or(i32::MAX);
        // SAFETY: the backend's own variable, read when a wait begins.
        unsafe {
            let before = pg_sys::LockTimeout;
            pg_sys::LockTimeout = if before == 0 { bound } else { before.min(bound) };
            LockTimeout(before)
        }
    }
}

impl Drop for LockTimeout {
    fn drop(&mut self) {
        // SAFETY: as above.
        unsafe { pg_sys::LockTimeout = self.0 };
    }
}

fn failed(one: &InDoubt, why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not read rows that a transaction in doubt may have written",
    )
    .detail(format!("Transaction \"{}\" is prepared on this node. {why}", one.gid))
    .hint("Run the statement again. Look at shardman.in_doubt if this persists.")
}
