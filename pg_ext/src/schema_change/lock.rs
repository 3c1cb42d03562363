//! Takes the DDL lock, with which every schema change begins.

use std::cell::Cell;
use std::rc::Weak;

use cluster::ddl::NodeCommand;
use cluster::ddl_log::DdlTail;
use pg::Report;
use pg::lists::cells;
use pgrx::prelude::*;

use super::{applied, participants, token, transaction};

/// A statement that was looked at before the DDL lock was taken.
pub trait CheckAfterWait {
    /// Fails if a schema change that the statement has waited for has changed its meaning.
    fn check(&self) -> Result<(), Report>;
}

thread_local! {
    /// The statement that the utility hook is deciding about. Weak, so that an error ends the check.
    static CHECK: Cell<Option<Weak<dyn CheckAfterWait>>> = const { Cell::new(None) };
}

/// Sets the statement that [`lock_ddl`] checks when it has got the lock.
pub fn check_after_wait(statement: Option<Weak<dyn CheckAfterWait>>) {
    CHECK.set(statement);
}

/// Takes the DDL lock until the transaction ends, and waits until all participants have applied the earlier changes.
/// That comes before anything is locked there, since those changes may need the same locks. The wait can be canceled.
#[allow(unsafe_code)]
pub fn lock_ddl() -> Result<(), Report> {
    if transaction::with(|change| change.is_ready) == Some(true) {
        return Ok(());
    }
    let is_released = release_snapshot();
    let is_alone = is_released && !pg::transaction::is_in_block();
    if is_alone {
        applied::let_index_builds_go_on();
    }
    // A rollback to a savepoint keeps the token, also if what follows has failed.
    let after = match transaction::current() {
        Some((_, after)) => after,
        None => {
            let (token, after) = token::take()?;
            transaction::begin(token, after);
            after
        }
    };
    applied::wait_for(after, is_alone)?;
    let is_released = is_released || release_outdated_snapshot(after)?;
    participants::send_to_present(&NodeCommand::ReachDdl { after, is_alone })?;
    transaction::with(|change| change.is_ready = true);
    if is_released {
        // SAFETY: the statement's portal is the active one, and has no snapshot.
        unsafe { pg_sys::EnsurePortalSnapshotExists() };
    }
    recheck_after_wait()
}

/// Checks the statement that the utility hook is deciding about, if any, after a wait for other schema changes.
pub fn recheck_after_wait() -> Result<(), Report> {
    CHECK.take().and_then(|check| check.upgrade()).map_or(Ok(()), |it| it.check())
}

/// Schema changes read the catalogs by queries, so a REPEATABLE READ snapshot that lacks an earlier change would
/// make them miss its objects. A statement that is its whole transaction goes on under READ COMMITTED then, and any
/// other is refused. Returns whether the portal needs a new snapshot.
#[allow(unsafe_code)]
fn release_outdated_snapshot(after: DdlTail) -> Result<bool, Report> {
    let level = pg::transaction::isolation();
    if level <= pg_sys::XACT_READ_COMMITTED || applied::is_in_snapshot(after)? {
        return Ok(false);
    }
    // SAFETY: the level is a plain variable of the backend, which the next transaction sets again.
    unsafe {
        if level == pg_sys::XACT_REPEATABLE_READ
            && !pg_sys::IsTransactionBlock()
            && is_utility_of_client()
        {
            pg_sys::XactIsoLevel = pg_sys::XACT_READ_COMMITTED as i32;
            return Ok(release_snapshot());
        }
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access due to a concurrent schema change",
    )
    .detail("The schema of the cluster, or the place of a partition or replica, has changed since this transaction took its snapshot.")
    .hint("Run the transaction again, or use READ COMMITTED."))
}

/// Whether the client's statement is a utility statement that runs no others.
#[allow(unsafe_code)]
fn is_utility_of_client() -> bool {
    use pg_sys::NodeTag::{T_CallStmt, T_DoStmt};
    // SAFETY: a portal and its statements are valid while it is active.
    unsafe {
        let Some(portal) = pg_sys::ActivePortal.as_ref() else { return false };
        pg_sys::ActiveSnapshotSet()
            && portal.portalSnapshot == pg_sys::GetActiveSnapshot()
            && cells::<pg_sys::PlannedStmt>(portal.stmts).all(|statement| {
                (*statement)
                    .utilityStmt
                    .as_ref()
                    .is_some_and(|it| !matches!(it.type_, T_CallStmt | T_DoStmt))
            })
    }
}

/// Releases the snapshot of a client's statement where a later one will do, and returns whether it did. A concurrent
/// index build waits for all snapshots, and the changes that this statement waits for may wait for the build's table.
#[allow(unsafe_code)]
fn release_snapshot() -> bool {
    // SAFETY: reads variables of the backend; the snapshot that is taken off is the one that the
    // portal of the running utility statement has put there, with nothing below it.
    unsafe {
        let portal = pg_sys::ActivePortal;
        if pg_sys::XactIsoLevel as u32 > pg_sys::XACT_READ_COMMITTED
            || portal.is_null()
            || !pg_sys::ActiveSnapshotSet()
            || (*portal).portalSnapshot != pg_sys::GetActiveSnapshot()
        {
            return false;
        }
        pg_sys::PopActiveSnapshot();
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            (*portal).portalSnapshot = pg_sys::GetActiveSnapshot();
            return false;
        }
        (*portal).portalSnapshot = std::ptr::null_mut();
        true
    }
}
