//! Exclusive locks on catalogues, on a node whose commits wait for followers.
//!
//! A commit keeps its locks while it waits. The walsenders that would end the wait read PostgreSQL's catalogues, and
//! the supervisor that would go on without a follower reads shardman's, too. That closes two cycles which no deadlock
//! detector sees:
//!
//! - The waiting commit holds the exclusive lock itself, as that of `VACUUM FULL pg_class` does. Such a
//!   commit does not wait if it has written no rows, and is refused if it has.
//! - It holds a weak lock, a statement waits for the exclusive one, and the walsender queues behind that
//!   statement. So such a statement gives up after a timeout.

use std::cell::Cell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use pg::compat::{self, raw};
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::wait;
use crate::catalog::database;

const CHECK_EVERY_MS: i32 = 250;
/// The number of checks after which a wait for a catalogue ends, which is before a silent follower is given up.
const MAX_CHECKS: u32 = 8;

/// The catalogue that the last check found this backend waiting for, and for how many checks it has.
static AWAITED: AtomicU32 = AtomicU32::new(0);
static CHECKS: AtomicU32 = AtomicU32::new(0);
/// Whether the next cancel is the one that ends such a wait.
static HAS_TIMED_OUT: AtomicBool = AtomicBool::new(false);

thread_local! {
    static TIMER: Cell<Option<u32>> = const { Cell::new(None) };
}

/// What the locks of the running transaction say about it.
#[derive(Default)]
struct Locks {
    /// One of PostgreSQL's catalogues, or an index of one, that it has locked exclusively.
    catalog: Option<pg_sys::Oid>,
    /// Whether it has locked a relation of schema `shardman` exclusively.
    has_own_catalog: bool,
    /// Whether it may have changed rows outside of PostgreSQL's catalogues.
    has_written: bool,
}

/// Limits the waits for exclusive locks on catalogues, until the client's statement is over.
pub fn limit_waits() {
    let timer = TIMER.get().unwrap_or_else(|| compat::register_timeout(check_wait));
    TIMER.set(Some(timer));
    AWAITED.store(0, Ordering::Relaxed);
    compat::enable_timeout_every(timer, CHECK_EVERY_MS);
}

/// Cancels a wait for a catalogue that has lasted too long. Runs in a signal handler.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn check_wait() {
    // SAFETY: a backend has a PGPROC. Its `waitLock` is null or points into the shared lock table, whose
    // memory is never unmapped; a stale tag costs one check.
    let awaited = unsafe {
        let lock = (&raw const (*pg_sys::MyProc).waitLock).read_volatile();
        let mode = (&raw const (*pg_sys::MyProc).waitLockMode).read_volatile();
        let is_exclusive = !lock.is_null() && mode == pg_sys::AccessExclusiveLock as i32;
        is_exclusive.then(|| (&raw const (*lock).tag).read_volatile())
    };
    let awaited = awaited.as_ref().and_then(relation_of).filter(is_built_in);
    let awaited = awaited.map_or(0, pg_sys::Oid::to_u32);
    if AWAITED.swap(awaited, Ordering::Relaxed) != awaited || awaited == 0 {
        CHECKS.store(1, Ordering::Relaxed);
    } else if CHECKS.fetch_add(1, Ordering::Relaxed) == MAX_CHECKS {
        HAS_TIMED_OUT.store(true, Ordering::Relaxed);
        // SAFETY: `raise` is async-signal-safe.
        unsafe { libc::raise(libc::SIGINT) };
    }
}

/// Turns the cancel that has ended a wait for a catalogue into its reason. A frame without destructors.
///
/// # Safety
/// Called by `errfinish` with a report open.
#[allow(unsafe_code)]
pub unsafe fn explain_timeout() {
    // SAFETY: a report is open, and the setters copy their arguments.
    unsafe {
        if raw::geterrcode() == PgSqlErrorCode::ERRCODE_QUERY_CANCELED as c_int
            && HAS_TIMED_OUT.swap(false, Ordering::Relaxed)
        {
            raw::errcode(PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE as c_int);
            raw::errmsg(c"could not lock a system catalog exclusively in time".as_ptr());
            raw::errdetail_internal(
                c"Another transaction uses the catalog. Replication and commits of this node stand still while a statement waits for it.".as_ptr(),
            );
            raw::errhint(c"Run the statement again when that transaction has ended.".as_ptr());
        }
    }
}

/// The last step that may refuse a commit before the metadata log decides. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::*;
    // SAFETY: the variables belong to this backend. PRE_ events may raise, and this frame has nothing
    // to drop.
    unsafe {
        match event {
            XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE
                if pg_sys::MyXactFlags as u32 & pg_sys::XACT_FLAGS_ACQUIREDACCESSEXCLUSIVELOCK
                    != 0 =>
            {
                pg::callback(|| Ok(before_commit(event == XACT_EVENT_PRE_PREPARE)?));
            }
            // VACUUM commits while it runs.
            XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE
                if pg_sys::ActivePortal.is_null() =>
            {
                if let Some(timer) = TIMER.get().filter(|it| compat::is_timeout_enabled(*it)) {
                    compat::disable_timeout(timer);
                }
                HAS_TIMED_OUT.store(false, Ordering::Relaxed);
            }
            _ => {}
        }
    }
}

fn before_commit(is_prepare: bool) -> Result<(), Report> {
    if !wait::may_wait_for_followers() {
        return Ok(());
    }
    let Locks { catalog, has_own_catalog, has_written } = locks();
    let needs_followers = is_prepare || has_written || wait::is_wait_required();
    match catalog {
        Some(catalog) if needs_followers => {
            let name = syscache::relation_name(catalog);
            Err(Report::not_supported(format!("cannot commit changes while system catalog \"{name}\" is locked exclusively"),
            )
            .detail("The commit has to wait for this node's replicas or standby, and replication needs the catalog.")
            .hint("Lock, cluster or reindex system catalogs in a transaction of their own."))
        }
        _ => {
            if !needs_followers && (catalog.is_some() || has_own_catalog) {
                wait::commit_locally();
            }
            Ok(())
        }
    }
}

#[allow(unsafe_code)]
fn locks() -> Locks {
    const EXCLUSIVE: i32 = 1 << pg_sys::AccessExclusiveLock;
    const WRITING: i32 = 1 << pg_sys::RowExclusiveLock;
    // SAFETY: PostgreSQL returns a copy of the lock table, with `nelements` entries, in the current
    // memory context.
    let (all, me) = unsafe {
        let data = pg_sys::GetLockStatusData();
        (std::slice::from_raw_parts((*data).locks, (*data).nelements as usize), pg_sys::MyProcPid)
    };
    let mut locks = Locks::default();
    for lock in all.iter().filter(|it| it.pid == me && it.holdMask & (EXCLUSIVE | WRITING) != 0) {
        let Some(relation) = relation_of(&lock.locktag) else { continue };
        if is_built_in(&relation) {
            let is_shared = lock.locktag.locktag_field1 == 0;
            if lock.holdMask & EXCLUSIVE != 0 && (is_shared || database::in_cluster_database()) {
                locks.catalog = Some(relation);
            }
            continue;
        }
        let schema = syscache::schema_name_of(relation);
        match schema.as_str() {
            // A rewrite leaves locks on its dropped copy and on TOAST tables.
            "" | "pg_toast" => {}
            "shardman" if lock.holdMask & WRITING == 0 => locks.has_own_catalog = true,
            // An exclusive lock may be that of TRUNCATE.
            _ => locks.has_written = true,
        }
    }
    locks
}

fn relation_of(tag: &pg_sys::LOCKTAG) -> Option<pg_sys::Oid> {
    let is_relation = u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_RELATION;
    is_relation.then(|| pg_sys::Oid::from(tag.locktag_field2))
}

fn is_built_in(relation: &pg_sys::Oid) -> bool {
    relation.to_u32() < pg_sys::FirstNormalObjectId
}
