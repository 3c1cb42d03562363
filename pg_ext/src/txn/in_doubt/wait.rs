//! Waits for participants in doubt before a statement reads.

use std::ptr::null_mut;
use std::time::{Duration, Instant};

use cluster::txn::IN_DOUBT_WAIT;
use pg::lists::cells;
use pg::{Report, locks, plans, session, syscache, transaction};
use pgrx::prelude::*;

use super::late_commits;
use super::participants::{
    InDoubt, began_before_last_check, in_doubt_on, is_any_prepared, is_check_due, prepared_on,
};
use crate::catalog::database;
use crate::node::serving;
use crate::txn::snapshot;
use crate::txn::statement_snapshot::{self, renew_snapshot};

/// Whether a participant may be in doubt, or may have been when a snapshot in use was taken. Reads only three words of
/// shared memory: after a check has found none, the next one is not due for a few seconds.
pub fn may_be_any() -> bool {
    is_check_due() || began_before_last_check() || late_commits::may_be_missed()
}

/// Waits, with a timeout, for participants in doubt that have locked relations of the statement, and gives it a
/// snapshot that sees them.
///
/// # Safety
/// `statement` is about to be started.
#[allow(unsafe_code)]
pub unsafe fn before_reading(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: the statement has its plan and its snapshot, and has read nothing yet.
    unsafe {
        wait_and_renew(
            &tables_of((*statement).plannedstmt),
            || (*statement).snapshot,
            || statement_snapshot::is_in_use(statement),
            || renew_snapshot(statement),
        )
    }
}

/// Waits as [`before_reading`] does for COPY … TO, which reads a table without the executor.
#[allow(unsafe_code)]
pub fn before_copy_to(rel: pg_sys::Oid) -> Result<(), Report> {
    if !may_be_any() || !is_user_table(rel) {
        return Ok(());
    }
    // SAFETY: the active snapshot is valid, if there is one.
    unsafe {
        let active =
            || if pg_sys::ActiveSnapshotSet() { pg_sys::GetActiveSnapshot() } else { null_mut() };
        wait_and_renew(&[rel], active, || false, statement_snapshot::renew_active_snapshot)
    }
}

/// `is_named`: whether the reader's snapshot is shared with other requests. `renew` gives it a new one, if it can.
///
/// SAFETY: `own_snapshot` returns null or a valid snapshot.
#[allow(unsafe_code)]
unsafe fn wait_and_renew(
    relations: &[pg_sys::Oid],
    own_snapshot: impl FnOnce() -> pg_sys::Snapshot,
    is_named: impl FnOnce() -> bool,
    renew: impl FnOnce() -> bool,
) -> Result<(), Report> {
    // A standby lists no prepared transactions. A check there would put off the first one after its promotion.
    if relations.is_empty() || !database::in_cluster_database() || session::is_standby() {
        return Ok(());
    }
    let is_fixed = transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ;
    if is_fixed && snapshot::is_of_the_cluster() {
        // The snapshot was taken while no commit was half finished.
        return Ok(());
    }
    let found = match is_check_due() {
        true => in_doubt_on(relations, is_fixed)?,
        false => Vec::new(),
    };
    let deadline = Instant::now() + IN_DOUBT_WAIT;
    for participant in &found {
        wait_for(participant, deadline)?;
    }
    // Renew even if none was found: a participant may have ended between the snapshot and the check.
    let must_keep_snapshot = is_fixed || (found.is_empty() && is_named());
    if !must_keep_snapshot && renew() {
        return Ok(());
    }
    if let Some(first) = found.first() {
        return Err(in_doubt_error(first, "It was finished after the statement had begun."));
    }
    let since =
        if is_fixed { session::transaction_start() } else { transaction::statement_start() };
    // SAFETY: the caller's function returns null or a valid snapshot.
    if unsafe { late_commits::is_missed(own_snapshot(), relations, since) }? {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "could not read rows with a snapshot that was taken while a transaction was in doubt",
        )
        .detail("That transaction may have been acknowledged before the snapshot, and was committed on this node after it.")
        .hint("Run the transaction again."));
    }
    Ok(())
}

/// Waits for all participants that have locked some of the relations for writing and are prepared. What
/// reads after that with a new snapshot sees each transaction that has given up a lock elsewhere, since
/// it does so only when it is prepared everywhere.
pub fn wait_for_prepared(relations: &[pg_sys::Oid]) -> Result<(), Report> {
    if !is_any_prepared()? {
        return Ok(());
    }
    let deadline = Instant::now() + IN_DOUBT_WAIT;
    let prepared = prepared_on(relations, false, Duration::ZERO, None)?;
    prepared.iter().try_for_each(|participant| wait_for(participant, deadline))
}

/// What a statement may read here of users' rows: tables with rows, and, if it
/// finds its partition only when it runs, partitioned tables.
#[allow(unsafe_code)]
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
            .filter(|rel| is_user_table(*rel))
            .collect()
    }
}

/// The extension's own tables do not count: recovery reads them to end what is in doubt, which has locked them too.
fn is_user_table(rel: pg_sys::Oid) -> bool {
    rel.to_u32() >= pg_sys::FirstNormalObjectId && syscache::schema_name_of(rel) != "shardman"
}

/// Waits on the participant's transaction id, so that the deadlock detector sees the wait.
fn wait_for(participant: &InDoubt, deadline: Instant) -> Result<(), Report> {
    if !serving::is_serving() {
        // A server that has been replaced or removed would wait in vain.
        serving::check_membership()?;
    }
    let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let _timeout = LockTimeout::at_most(left);
    PgTryBuilder::new(|| {
        locks::wait_for_transaction(participant.xid);
        Ok(())
    })
    .catch_when(PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE, |_| {
        let why = "The node that decides about it did not come back in time.";
        Err(in_doubt_error(participant, why))
    })
    // A failover has canceled the wait. Only an error that is returned lets the statement run again.
    .catch_when(PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE, |canceled| Err(canceled.into()))
    .execute()
}

/// Caps `lock_timeout` until it is dropped.
struct LockTimeout(i32);

impl LockTimeout {
    #[allow(unsafe_code)]
    fn at_most(timeout: Duration) -> LockTimeout {
        let timeout = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
        // SAFETY: the backend's own variable, read when a wait begins.
        unsafe {
            let before = pg_sys::LockTimeout;
            pg_sys::LockTimeout = if before == 0 { timeout } else { before.min(timeout) };
            LockTimeout(before)
        }
    }
}

impl Drop for LockTimeout {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        // SAFETY: only this backend's main thread uses the variable.
        unsafe { pg_sys::LockTimeout = self.0 };
    }
}

fn in_doubt_error(participant: &InDoubt, why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not read rows that a transaction in doubt may have written",
    )
    .detail(format!("Transaction \"{}\" is prepared on this node. {why}", participant.gid))
    .hint("Run the statement again. Look at shardman.in_doubt if this persists.")
}
