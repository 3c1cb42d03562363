//! The writer lock: a lock of the distributed transaction on the table's home,
//! the active node with the lowest id.
//!
//! It is an advisory lock of PostgreSQL's with a class of its own, so that it
//! outlives PREPARE, shows in `pg_locks` and is seen by the deadlock detectors.

use cluster::replication::WriterLock;
use cluster::{NodeId, TableId};
use fdw::session::{self, Call, Calling, Everywhere};
use pg::rows::parse_first;
use pg::transaction::Subtransaction;
use pg::txn_local::{InTransaction, TxnLocal};
use pg::{OrRaise, Report, compat, syscache};
use pgrx::prelude::*;

use super::lock_release::ReleasedLock;
use super::partitions::root_of;
use super::ship::needs_all_nodes;
use super::{activation, epoch, overlap, serving};
use crate::catalog::registry;
use crate::node::identity;
use crate::rpc::node_session::is_called_by_node;

/// Our lock classes, for the field of an advisory lock's tag that distinguishes one key from two.
const TABLES: u16 = 0x5354;
const KEYS: u16 = 0x534b;

/// The writer locks of this transaction, so that each is requested once.
#[derive(Default)]
struct Held {
    locks: Vec<WriterLock>,
    /// The tables that the transaction may have written, even if savepoints have released their locks.
    tables: Vec<TableId>,
}

thread_local! {
    static HELD: TxnLocal<Held> = const { TxnLocal::unset() };
}

pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, sub: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        overlap::forget_since(sub.id);
        HELD.with_current(|held| held.locks.clear());
    }
}

/// The node where writers queue up; `None` before there is an active node.
fn home() -> Result<Option<NodeId>, Report> {
    let registry = registry()?;
    Ok(registry.members().iter().find(|member| member.is_active).map(|member| member.id))
}

/// Locks a table for writing any of its rows.
pub fn lock_table(table: TableId) -> Result<(), Report> {
    take(&[WriterLock::Table(table)])
}

/// Takes locks until the transaction ends. They are all of tables with one home.
/// Waits for other writers; a deadlock is found as any other.
pub fn take(wanted: &[WriterLock]) -> Result<(), Report> {
    take_if(wanted, true).map(drop)
}

/// Takes locks without waiting. Returns false if another transaction holds one of them.
pub fn try_take(wanted: &[WriterLock]) -> Result<bool, Report> {
    take_if(wanted, false)
}

/// A table with partitions has one lock for all of them.
fn of_root(lock: WriterLock) -> Result<WriterLock, Report> {
    let registry = registry()?;
    let root = registry
        .replicated(lock.table())
        .and_then(|table| registry.replicated_of(root_of(table.rel)?));
    Ok(root.map_or(lock, |root| WriterLock::Table(root.table_id)))
}

fn take_if(wanted: &[WriterLock], waits: bool) -> Result<bool, Report> {
    let wanted = wanted.iter().copied().map(of_root).collect::<Result<Vec<_>, _>>()?;
    let missing: Vec<_> = HELD.with_current(|held| {
        let is_held = |lock: &WriterLock| held.locks.iter().any(|own| own.covers(*lock));
        wanted.iter().copied().filter(|lock| !is_held(lock)).collect()
    });
    if missing.is_empty() {
        return Ok(true);
    }
    let me = identity::my_identity()?.node_id;
    serving::check(me)?;
    loop {
        let Some(home) = home()? else { return Ok(true) };
        let epoch = registry()?.epoch();
        if home == me {
            if !take_here(&missing, waits) {
                return Ok(false);
            }
        } else if !waits {
            let locks = WriterLock::print(&missing);
            let there = session::for_node(home).map_err(needs_all_nodes)?;
            let sql = "SELECT shardman.try_lock_writers($1, $2)";
            let answer = there.query(sql, &[Some(&me.to_string()), Some(&locks)]);
            if !parse_first::<bool>(&answer.map_err(needs_all_nodes)?)? {
                return Ok(false);
            }
        } else {
            let call = Call::new("SELECT shardman.lock_writers($1, $2)");
            let call = call.text(&me.to_string()).text(&WriterLock::print(&missing));
            let home = Everywhere::open(&[home]).map_err(needs_all_nodes)?;
            home.call(call, false).and_then(Calling::collect).map_err(needs_all_nodes)?;
        }
        // A node that joined during the wait is a member now.
        syscache::accept_invalidations();
        activation::withdraw_announcement()?;
        if registry()?.epoch() == epoch {
            break;
        }
    }
    epoch::begin_writing()?;
    HELD.with_current(|held| {
        held.tables.extend(missing.iter().map(|lock| lock.table()));
        held.locks.extend(missing);
    });
    Ok(true)
}

/// Takes locks for a statement that is about to write `rel`, without blocking DDL on the table while it waits.
///
/// # Safety
/// The statement is about to be started.
#[allow(unsafe_code)]
pub unsafe fn take_to_write(
    statement: *mut pg_sys::QueryDesc,
    rel: pg_sys::Oid,
    table: TableId,
    wanted: &[WriterLock],
) -> Result<(), Report> {
    let table = of_root(WriterLock::Table(table))?.table();
    if HELD.with_current(|held| held.tables.contains(&table)) {
        return take(wanted);
    }
    // SAFETY: the statement is about to start, and `HELD` shows that the transaction has not written the table.
    let released = unsafe { ReleasedLock::begin(rel) };
    take(wanted)?;
    // SAFETY: the statement is about to be started.
    released.map_or(Ok(()), |it| unsafe { it.end(statement) })
}

/// Takes the writer lock before a schema change, so that writers wait at the home node, where they hold nothing that
/// the change needs. Does nothing unless the user owns the table: PostgreSQL will refuse, and nobody should wait.
pub fn before_change(rel: pg_sys::Oid) -> Result<(), Report> {
    owned(rel)?.map_or(Ok(()), lock_table)
}

/// Takes the writer lock for LOCK TABLE … NOWAIT, if the user owns the table.
pub fn lock_at_once(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some(table) = owned(rel)? else { return Ok(()) };
    if try_take(&[WriterLock::Table(table)])? {
        return Ok(());
    }
    let name = syscache::relation_name(rel);
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        format!("could not obtain lock on relation \"{name}\""),
    ))
}

/// A table with writer locks, if the user owns it.
fn owned(rel: pg_sys::Oid) -> Result<Option<TableId>, Report> {
    let is_owner = || compat::owns_relation(rel);
    Ok(registry()?.triggered_of(rel).filter(|_| is_owner()).map(|table| table.table_id))
}

/// Acquires locks on this node. Returns whether all were granted, which is certain only with `waits`.
fn take_here(locks: &[WriterLock], waits: bool) -> bool {
    locks.iter().all(|lock| {
        let table = lock.table().0 as u32;
        let acquire = |class, key, mode| acquire(class, table, key, mode, waits);
        match lock {
            WriterLock::Table(_) => acquire(TABLES, 0, pg_sys::ExclusiveLock),
            WriterLock::Referrer(_) => acquire(TABLES, 0, pg_sys::ShareLock),
            WriterLock::Key(_, key) => {
                acquire(TABLES, 0, pg_sys::RowExclusiveLock)
                    && acquire(KEYS, *key, pg_sys::ExclusiveLock)
            }
        }
    })
}

#[allow(unsafe_code)]
fn acquire(class: u16, table: u32, key: u32, mode: u32, waits: bool) -> bool {
    // SAFETY: a complete tag; the guarded call waits, answering to cancel, or does not.
    unsafe {
        let tag = pg::locks::advisory_tag(class, table, key);
        let outcome = pg_sys::LockAcquire(&raw const tag, mode as i32, false, !waits);
        outcome != pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
    }
}

#[pg_extern(sql = false)]
fn lock_writers(coordinator: i32, tables: &str) {
    lock_for_another(NodeId(coordinator as u32), tables, true).map(drop).or_raise()
}

#[pg_extern(sql = false)]
fn try_lock_writers(coordinator: i32, tables: &str) -> bool {
    lock_for_another(NodeId(coordinator as u32), tables, false).or_raise()
}

fn lock_for_another(coordinator: NodeId, tables: &str, waits: bool) -> Result<bool, Report> {
    let is_allowed = is_called_by_node(if waits { "lock_writers" } else { "try_lock_writers" });
    let locks = WriterLock::parse(tables).filter(|_| is_allowed).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "writer locks are taken by other nodes only",
        )
        .hint("Use LOCK TABLE to block the writers of a replicated table.")
    })?;
    serving::check(coordinator)?;
    let is_taken = take_here(&locks, waits);
    // The coordinator may have been marked down while it waited.
    syscache::accept_invalidations();
    serving::check(coordinator)?;
    Ok(is_taken)
}
