//! SKIP LOCKED on replicated tables, row by row.
//!
//! Only the home node knows which rows are locked. So the writer lock of each row is requested there before the row is
//! locked here, and the row is skipped if another transaction holds it. In the reverse order the row would stay locked
//! here, where the other transaction's change has to be applied.

use std::cell::RefCell;

use cluster::TableId;
use cluster::replication::WriterLock;
use pg::Report;
use pg::lists::cells;
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::key_locks::{Unique, locking_node};
use super::lock::try_take;

#[allow(unsafe_code)]
type Fetch = unsafe extern "C-unwind" fn(*mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot;

/// Rows that a running statement is to lock.
struct Skipping {
    table: TableId,
    unique: Unique,
    /// The plan node that finds the rows; `fetch` is its original function.
    source: *mut pg_sys::PlanState,
    fetch: Fetch,
    /// The number of the column with the ctid.
    ctid: i16,
    relation: pg_sys::Relation,
    /// A slot for a row as it is stored in the table.
    row: *mut pg_sys::TupleTableSlot,
}

thread_local! {
    /// The table and key of the statement that is about to start, if it skips rows one by one.
    static NEXT: RefCell<Option<(TableId, Unique)>> = const { RefCell::new(None) };
    /// The states of all running statements, each in its statement's memory.
    static RUNNING: RefCell<Vec<*mut Skipping>> = const { RefCell::new(Vec::new()) };
}

impl Drop for Skipping {
    fn drop(&mut self) {
        // Called when the statement's memory goes: never panics.
        let _ = RUNNING.try_with(|running| {
            if let Ok(mut running) = running.try_borrow_mut() {
                running.retain(|it| !std::ptr::eq(*it, self));
            }
        });
    }
}

/// Prepares to request a statement's locks row by row. Returns false if it does more than lock rows of one table.
///
/// # Safety
/// `statement` is about to be started and has a row mark for the table, `rel`.
#[allow(unsafe_code)]
pub unsafe fn prepare(statement: *mut pg_sys::QueryDesc, table: TableId, rel: pg_sys::Oid) -> bool {
    // SAFETY: `statement` has a plan with row marks; the relation is locked.
    unsafe {
        if locking_node(statement).is_none() || (*(*(*statement).plannedstmt).rowMarks).length != 1
        {
            return false;
        }
        let relation = pg_sys::table_open(rel, pg_sys::NoLock as i32);
        let unique = Unique::of(relation);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        let next = unique.map(|unique| (table, unique));
        let can_be = next.is_some();
        NEXT.set(next);
        can_be
    }
}

/// Discards what [`prepare`] has left for an earlier statement. Raises nothing.
pub fn forget() {
    NEXT.with(|next| drop(next.take()));
}

/// Whether [`prepare`] has prepared for the statement that is being started. Raises nothing.
pub fn is_prepared() -> bool {
    NEXT.with_borrow(Option::is_some)
}

/// Installs the filter for locked rows in a statement that has been started.
///
/// # Safety
/// [`is_prepared`] is true of `statement`.
#[allow(unsafe_code)]
pub unsafe fn begin(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    let Some((table, unique)) = NEXT.take() else { return Ok(()) };
    // SAFETY: `prepare` has found the LockRows node; casts follow the tags. The relation is open as long as the
    // statement runs.
    unsafe {
        let mut node = (*statement).planstate;
        while (*node).type_ == pg_sys::NodeTag::T_LimitState {
            node = (*node).lefttree;
        }
        let locking: *mut pg_sys::LockRowsState = node.cast();
        let source = (*node).lefttree;
        let Some(mark) = cells::<pg_sys::ExecAuxRowMark>((*locking).lr_arowMarks).next() else {
            return Ok(());
        };
        let Some(fetch) = (*source).ExecProcNode else { return Ok(()) };
        let relation = (*(*mark).rowmark).relation;
        let estate = (*statement).estate;
        let mut home = PgMemoryContexts::For((*estate).es_query_cxt);
        let row = home
            .switch_to(|_| pg_sys::table_slot_create(relation, &raw mut (*estate).es_tupleTable));
        let ctid = (*mark).ctidAttNo;
        let skipping = Skipping { table, unique, source, fetch, ctid, relation, row };
        let skipping = home.leak_and_drop_on_delete(skipping);
        RUNNING.with_borrow_mut(|running| running.push(skipping));
        (*source).ExecProcNode = Some(next_free);
    }
    Ok(())
}

/// Returns the next row that no other transaction has locked. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn next_free(
    source: *mut pg_sys::PlanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: called by the executor, for a plan of which `begin` has changed the pointer; no
    // destructor is live here.
    unsafe {
        let skipping = RUNNING
            .with_borrow(|running| running.iter().copied().find(|it| (**it).source == source));
        let Some(skipping) = skipping else { return std::ptr::null_mut() };
        loop {
            (*source).ExecProcNode = Some((*skipping).fetch);
            let slot = ((*skipping).fetch)(source);
            // The first call finds out how the next ones are to be made.
            if let Some(fetch) = (*source).ExecProcNode {
                (*skipping).fetch = fetch;
            }
            (*source).ExecProcNode = Some(next_free);
            let is_end =
                slot.is_null() || u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0;
            if is_end || pg::callback(|| Ok((*skipping).take(slot)?)) {
                return slot;
            }
        }
    }
}

impl Skipping {
    /// Tries to take the writer lock of a row, and returns whether the row may be returned.
    ///
    /// SAFETY: a row of the plan.
    #[allow(unsafe_code)]
    unsafe fn take(&self, found: *mut pg_sys::TupleTableSlot) -> Result<bool, Report> {
        // SAFETY: `found` has the ctid column; the table's rows are fetched as its access method does.
        unsafe {
            let mut is_null = false;
            let ctid = pg_sys::slot_getattr(found, i32::from(self.ctid), &raw mut is_null);
            let Some(fetch) = (*(*self.relation).rd_tableam).tuple_fetch_row_version else {
                return Ok(true);
            };
            let any = &raw mut pg_sys::SnapshotAnyData;
            if is_null || !fetch(self.relation, ctid.cast_mut_ptr(), any, self.row) {
                return Ok(true);
            }
            let Some(key) = self.unique.hash_of_row(self.row) else { return Ok(true) };
            pg_sys::ExecClearTuple(self.row);
            try_take(&[WriterLock::Key(self.table, key)])
        }
    }
}
