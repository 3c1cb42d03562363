//! Stands between an UPDATE or DELETE and the plan that gives it its rows.
//!
//! After the last row it waits for the pipelined changes. It also skips a remote row that a join repeats after the row
//! was changed: PostgreSQL detects this for local rows before their BEFORE triggers fire, but fires those of a foreign
//! table without checking.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;
use std::ptr::null_mut;

use pg::{Error, callback};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, ModifyTableState, Oid, PlanState, TupleTableSlot};

use super::reported;
use super::state::ModifyState;

type Fetch = unsafe extern "C-unwind" fn(*mut PlanState) -> *mut TupleTableSlot;

/// The block and offset of each row of a partition that a statement has changed.
pub type Changed = HashSet<(u32, u16)>;

/// A running statement.
struct Watched {
    node: *mut ModifyTableState,
    /// The subplan, whose original `ExecProcNode` is `fetch`.
    source: *mut PlanState,
    fetch: Fetch,
    /// The partitions that pipeline their changes or have to skip repeated rows.
    partitions: Vec<(Oid, *mut ModifyState)>,
}

thread_local! {
    /// All watched statements. Each entry lives in its statement's memory.
    static RUNNING: RefCell<Vec<*mut Watched>> = const { RefCell::new(Vec::new()) };
}

impl Drop for Watched {
    fn drop(&mut self) {
        // This runs while the statement's memory is deleted, so it must not panic.
        let _ = RUNNING.try_with(|running| {
            if let Ok(mut running) = running.try_borrow_mut() {
                running.retain(|it| !std::ptr::eq(*it, self));
            }
        });
    }
}

/// Intercepts the rows of the statement's subplan on behalf of one partition.
///
/// # Safety
/// `node` is the executor's, of an UPDATE or DELETE, and `state` is that of the partition `relid`.
pub unsafe fn watch(node: *mut ModifyTableState, relid: Oid, state: *mut ModifyState) {
    // SAFETY: an UPDATE or DELETE has a subplan, whose `ExecProcNode` ExecInitNode has set.
    unsafe {
        let source = (*node).ps.lefttree;
        let watched = watching(source).unwrap_or_else(|| {
            let fetch = (*source).ExecProcNode.replace(next).unwrap_unchecked();
            let mut home = PgMemoryContexts::For((*(*node).ps.state).es_query_cxt);
            let made = home.leak_and_drop_on_delete(Watched {
                node,
                source,
                fetch,
                partitions: Vec::new(),
            });
            RUNNING.with_borrow_mut(|all| all.push(made));
            made
        });
        (*watched).partitions.push((relid, state));
    }
}

fn watching(source: *mut PlanState) -> Option<*mut Watched> {
    // SAFETY: an entry takes itself out of the list when it is dropped.
    RUNNING.with_borrow(|all| all.iter().copied().find(|it| unsafe { (**it).source } == source))
}

/// Returns the subplan's next row; after the last one, waits for all replies. A frame without destructors.
unsafe extern "C-unwind" fn next(source: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: called by the executor, for a plan of which `watch` has changed the pointer; no
    // destructor is live here.
    unsafe {
        let Some(watched) = watching(source) else { return null_mut() };
        loop {
            (*source).ExecProcNode = Some((*watched).fetch);
            let row = ((*watched).fetch)(source);
            // At its first call, `ExecProcNode` replaces itself.
            if let Some(fetch) = (*source).ExecProcNode {
                (*watched).fetch = fetch;
            }
            (*source).ExecProcNode = Some(next);
            if row.is_null() || u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0 {
                callback(|| {
                    (*watched).partitions.iter().try_for_each(|it| (*it.1).await_pipelined())
                });
                reported::process_reports((*source).state);
                return row;
            }
            if !callback(|| (*watched).has_changed(row)) {
                return row;
            }
        }
    }
}

impl Watched {
    /// SAFETY: `row` is a row of the subplan.
    unsafe fn has_changed(&self, row: *mut TupleTableSlot) -> Result<bool, Error> {
        // SAFETY: a statement with several result relations has a junk column for the row's, which is not null.
        unsafe {
            let (column, mut is_null) = ((*self.node).mt_resultOidAttno, false);
            let relid = (column > 0).then(|| pg_sys::slot_getattr(row, column, &raw mut is_null));
            let is_its = |it: Oid| relid.is_none_or(|relid| relid.value() as u32 == it.to_u32());
            let state = self.partitions.iter().find(|it| is_its(it.0)).map(|it| &*it.1);
            match state.and_then(|state| Some((state, state.changed.as_ref()?))) {
                Some((state, changed)) => Ok(changed.contains(&state.place_of(row)?)),
                None => Ok(false),
            }
        }
    }
}

impl ModifyState {
    /// Records that the row of the plan has been changed, if a join may repeat it.
    ///
    /// # Safety
    /// `row` is a row of the subplan for this partition.
    pub unsafe fn note_changed(&mut self, row: *mut TupleTableSlot) -> Result<(), Error> {
        // SAFETY: `row` is a row of the subplan.
        let place = self.changed.is_some().then(|| unsafe { self.place_of(row) }).transpose()?;
        self.changed.iter_mut().for_each(|changed| changed.extend(place));
        Ok(())
    }

    /// The block and offset of a row of the plan.
    ///
    /// # Safety
    /// `row` is a row of the subplan for this partition.
    pub unsafe fn place_of(&self, row: *mut TupleTableSlot) -> Result<(u32, u16), Error> {
        // SAFETY: a ctid is passed by reference.
        let ctid = unsafe { *self.ctid_of(row)?.cast_mut_ptr::<pg_sys::ItemPointerData>() };
        Ok(pgrx::itemptr::item_pointer_get_both(ctid))
    }
}
