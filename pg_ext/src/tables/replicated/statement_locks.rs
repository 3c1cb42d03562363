//! Which writer locks a statement takes, before it locks any row.
#![allow(unsafe_code)]

use std::cell::Cell;

use cluster::replication::WriterLock;
use pg::lists::{cells, entry_at};
use pg::session::is_referential_query;
use pg::{Report, compat, relation, syscache};
use pgrx::PgRelation;
use pgrx::prelude::*;

use super::lock::{take, take_to_write, try_take};
use super::partitions::{is_partitioned, referenced_by_partitions, root_of, with_partitions};
use super::{apply, key_locks, serving, skip_locked};
use crate::catalog::own_work::OwnWork;
use crate::catalog::{database, registry};
use crate::node::identity;
use crate::node::session_kind::is_node_session;
use crate::txn::in_doubt;

/// A statement that is about to run and has locked what it will write: its
/// table, and the transaction it belongs to.
#[derive(Clone, Copy)]
struct Ready {
    transaction: pg_sys::LocalTransactionId,
    rel: pg_sys::Oid,
    /// How often the table's trigger will still fire for it.
    fires: u8,
}

thread_local! {
    static READY: Cell<Option<Ready>> = const { Cell::new(None) };
    /// The statement that is about to run may skip rows that are locked, and another node has locked rows of its table:
    /// which ones cannot be determined here.
    static IS_ALL_LOCKED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a statement may write rows or lock them. Cheap: it is asked about
/// every statement.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn concerns(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a statement that is about to start has its plan and its text.
    unsafe {
        (*statement).operation != pg_sys::CmdType::CMD_SELECT
            || serving::is_this_node_down()
            || !(*(*statement).plannedstmt).rowMarks.is_null()
    }
}

/// Whether a client's statement writes a replicated table that has writer locks, or locks rows of one.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn needs_writer_lock(statement: *mut pg_sys::QueryDesc) -> Result<bool, Report> {
    if !database::in_cluster_database() || apply::is_applying() || is_node_session() {
        return Ok(false);
    }
    // SAFETY: `statement` has its plan; a range table holds such entries.
    let entries = unsafe { cells::<pg_sys::RangeTblEntry>((*(*statement).plannedstmt).rtable) };
    // SAFETY: the entries belong to the plan, which outlives this call.
    for entry in entries.map(|entry| unsafe { &*entry }) {
        let is_locked = entry.rellockmode > pg_sys::AccessShareLock as i32;
        if is_locked && registry()?.triggered_of(entry.relid).is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes the locks of a statement that writes a replicated table, or locks rows of
/// some. COPY, and statements that write several tables, take theirs in the table's
/// trigger.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn before_statement(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    READY.set(None);
    IS_ALL_LOCKED.set(false);
    skip_locked::forget();
    if !database::in_cluster_database() || apply::is_applying() {
        return Ok(());
    }
    // SAFETY: `statement` has its plan; range table indexes begin at 1.
    unsafe {
        let planned = (*statement).plannedstmt;
        // Also for other nodes, which may join a copy with a partition here; not
        // for schema changes that it has missed.
        if serving::is_this_node_down() && !OwnWork::is_going_on() {
            let registry = registry()?;
            let mut read = cells::<pg_sys::RangeTblEntry>((*planned).rtable);
            if read.any(|entry| registry.triggered_of((*entry).relid).is_some()) {
                return Err(serving::not_up_to_date(identity::my_identity()?.node_id));
            }
        }
        if is_node_session() {
            return Ok(());
        }
        let written = (*planned).resultRelations;
        if !written.is_null() && (*written).length == 1 {
            let rel = (*entry_at((*planned).rtable, pg_sys::list_nth_int(written, 0))).relid;
            if let Some(table) = registry()?.triggered_of(rel) {
                let lock = root_of(rel)
                    .is_none()
                    .then(|| key_locks::lock_of(statement, table.table_id, rel))
                    .flatten()
                    .unwrap_or(WriterLock::Table(table.table_id));
                let for_keys = || referenced(PgRelation::open(rel).as_ptr());
                let mut locks = for_keys()?;
                locks.push(lock);
                take_to_write(statement, rel, table.table_id, &locks)?;
                // A foreign key may have been added during the wait.
                take(&for_keys()?)?;
                let top: *mut pg_sys::ModifyTable = (*planned).planTree.cast();
                // For the INSERT, and for the UPDATE that it may become.
                let is_upsert = (*top).plan.type_ == pg_sys::NodeTag::T_ModifyTable
                    && (*top).onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_UPDATE;
                let transaction = compat::local_transaction_id();
                let fires = if is_upsert { 2 } else { 1 };
                READY.set(Some(Ready { transaction, rel, fires }));
            }
        }
        // Users' triggers that an action fires run in the same security context as the queries of foreign keys.
        let shares_keys = || {
            cells::<pg_sys::PlanRowMark>((*planned).rowMarks)
                .all(|mark| (*mark).markType >= pg_sys::RowMarkType::ROW_MARK_KEYSHARE)
        };
        // A foreign key's check locks the row on this node alone, since a deletion has to lock it here, too.
        if (*planned).rowMarks.is_null() || is_referential_query() && shares_keys() {
            return Ok(());
        }
        lock_marked(statement)
    }
}

/// Locks what FOR UPDATE and FOR SHARE ask for, following the wait policy: rows that another node has locked are not
/// locked here.
///
/// SAFETY: `statement` is about to be started.
unsafe fn lock_marked(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    let registry = registry()?;
    let (mut awaited, mut at_once) = (Vec::new(), Vec::new());
    // SAFETY: `statement` has its plan; a list of PlanRowMark.
    unsafe {
        for mark in cells::<pg_sys::PlanRowMark>((*(*statement).plannedstmt).rowMarks) {
            let rel = (*entry_at((*(*statement).plannedstmt).rtable, (*mark).rti)).relid;
            let Some(table) = registry.triggered_of(rel) else { continue };
            if (*mark).markType >= pg_sys::RowMarkType::ROW_MARK_REFERENCE {
                continue;
            }
            let is_alone = root_of(rel).is_none();
            let pinned = is_alone
                .then(|| key_locks::lock_of_marked(statement, table.table_id, mark))
                .flatten();
            let skips = is_alone && (*mark).waitPolicy == pg_sys::LockWaitPolicy::LockWaitSkip;
            if pinned.is_none() && skips && skip_locked::prepare(statement, table.table_id, rel) {
                continue;
            }
            let lock = pinned.unwrap_or(WriterLock::Table(table.table_id));
            match (*mark).waitPolicy {
                pg_sys::LockWaitPolicy::LockWaitBlock => awaited.push(lock),
                policy => at_once.push((lock, rel, policy)),
            }
        }
    }
    take(&awaited)?;
    for (lock, rel, policy) in at_once {
        if try_take(&[lock])? {
            continue;
        }
        if policy == pg_sys::LockWaitPolicy::LockWaitSkip {
            // SAFETY: a statement that is about to start has its plan and its text.
            if unsafe { key_locks::locking_node(statement) }.is_some() {
                IS_ALL_LOCKED.set(true);
            } else {
                // The rest of the statement depends on more than these rows.
                take(&[lock])?;
            }
            continue;
        }
        let name = syscache::relation_name(rel);
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            format!("could not obtain lock on row in relation \"{name}\""),
        ));
    }
    Ok(())
}

/// Has a statement that has been started skip rows that another node has locked.
///
/// # Safety
/// [`before_statement`] was called for it.
pub unsafe fn skip_locked_rows(statement: *mut pg_sys::QueryDesc) {
    unsafe extern "C-unwind" fn no_row(_: *mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot {
        std::ptr::null_mut()
    }
    if skip_locked::is_prepared() {
        // SAFETY: `statement` has been started; no destructor in this frame.
        unsafe { pg::callback(|| Ok(skip_locked::begin(statement)?)) }
    }
    if IS_ALL_LOCKED.replace(false) {
        // SAFETY: `statement` has been started; the node is asked for rows through this pointer alone.
        unsafe { (*(*statement).planstate).ExecProcNode = Some(no_row) }
    }
}

/// The locks on the replicated tables that a table references. Each writer needs them: a foreign key is checked on the
/// writer's node alone, so other nodes must not delete the referenced rows. They precede write locks, by table id.
///
/// # Safety
/// `relation` is open and locked.
unsafe fn referenced(relation: pg_sys::Relation) -> Result<Vec<WriterLock>, Report> {
    let registry = registry()?;
    // SAFETY: `relation` is open and locked; a list of the relation cache, read at once.
    let (rel, mut referenced): (_, Vec<_>) = unsafe {
        let keys = cells::<pg_sys::ForeignKeyCacheInfo>(pg_sys::RelationGetFKeyList(relation));
        ((*relation).rd_id, keys.map(|key| (*key).confrelid).collect())
    };
    if is_partitioned(rel) {
        referenced = referenced_by_partitions(rel)?;
    }
    let tables =
        referenced.into_iter().filter(|it| *it != rel).filter_map(|it| registry.triggered_of(it));
    let mut locks: Vec<_> = tables.map(|table| WriterLock::Referrer(table.table_id)).collect();
    locks.sort_by_key(|lock| lock.table());
    locks.dedup();
    Ok(locks)
}

/// Takes the writer locks in a table's BEFORE STATEMENT trigger, unless the statement has them already.
///
/// # Safety
/// `relation` is open and locked.
pub unsafe fn before_writing(relation: pg_sys::Relation) -> Result<(), Report> {
    // SAFETY: `relation` is open and locked.
    let rel = unsafe { (*relation).rd_id };
    let transaction = compat::local_transaction_id();
    if let Some(ready) = READY.take()
        && (ready.rel, ready.transaction) == (rel, transaction)
    {
        if ready.fires > 1 {
            READY.set(Some(Ready { fires: ready.fires - 1, ..ready }));
        }
        return Ok(());
    }
    match registry()?.replicated_of(rel) {
        // With a log the first committer wins, and nobody waits.
        Some(table) if table.log.is_some() => Ok(()),
        Some(table) => {
            // SAFETY: `relation` is open and locked.
            let mut locks = unsafe { referenced(relation) }?;
            locks.push(WriterLock::Table(table.table_id));
            take(&locks)
        }
        None => Ok(()),
    }
}

/// Waits for prepared writers of referencing tables, before rows of `relation` are changed or deleted. A writer of a
/// referencing table has left the home, and may still be prepared here, where it holds no lock on the referenced row.
/// The keys' triggers would miss its rows.
///
/// # Safety
/// `relation` is open and locked.
pub unsafe fn wait_for_referrers(relation: pg_sys::Relation) -> Result<(), Report> {
    let registry = registry()?;
    // SAFETY: the relation's description has as many triggers as it says, and they are read at once.
    let mut referrers: Vec<_> = unsafe {
        let triggers =
            (*relation).trigdesc.as_ref().into_iter().flat_map(|it| fdw::triggers_in(it));
        let is_of_referenced = |it: &&pg_sys::Trigger| {
            pg_sys::RI_FKey_trigger_type(it.tgfoid) == pg_sys::RI_TRIGGER_PK as i32
        };
        triggers.filter(is_of_referenced).map(|it| it.tgconstrrelid).collect()
    };
    referrers.retain(|rel| registry.triggered_of(*rel).is_some());
    referrers.dedup();
    referrers.into_iter().try_for_each(|rel| in_doubt::wait_for_prepared(&with_partitions(rel)?))
}

/// Takes the writer locks for a TRUNCATE, which locks its tables before their triggers could do so.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn before_truncate(statement: *mut pg_sys::TruncateStmt) -> Result<(), Report> {
    if is_node_session() {
        return Ok(());
    }
    let registry = registry()?;
    // SAFETY: `statement` is a valid TruncateStmt, whose relations are RangeVars.
    let named = unsafe {
        cells::<pg_sys::RangeVar>((*statement).relations)
            .filter_map(|range| relation::relation_of(range))
            .collect::<Vec<_>>()
    };
    let tables = named.into_iter().filter_map(|rel| registry.triggered_of(rel));
    let mut tables: Vec<_> = tables.map(|table| table.table_id).collect();
    // All transactions lock tables in this order.
    tables.sort_unstable();
    take(&tables.into_iter().map(WriterLock::Table).collect::<Vec<_>>())
}
