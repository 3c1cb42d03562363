//! Stands between an UPDATE or DELETE and the plan that gives it its rows.
//!
//! At the end of the rows it waits for the changes that went `ahead`. And it leaves out a row of another node
//! that a join repeats after it was changed: PostgreSQL notices that of its own rows before their BEFORE
//! triggers fire, but fires those of a foreign table without a look.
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
    /// Where its rows come from, and how that is asked.
    source: *mut PlanState,
    fetch: Fetch,
    /// The partitions that need it.
    partitions: Vec<(Oid, *mut ModifyState)>,
}

thread_local! {
    /// All of them. They are in the statements' memory.
    static RUNNING: RefCell<Vec<*mut Watched>> = const { RefCell::new(Vec::new()) };
}

impl Drop for Watched {
    fn drop(&mut self) {
        // Called when the statement's memory goes: never panics.
        let _ = RUNNING.try_with(|running| {
            if let Ok(mut running) = running.try_borrow_mut() {
                running.retain(|it| !std::ptr::eq(*it, self));
            }
        });
    }
}

/// Has the statement's rows pass by, for the sake of one partition.
///
/// # Safety
/// `node` is the executor's, of an UPDATE or DELETE, and `state` is that of the partition `relid`.
pub unsafe fn watch(node: *mut ModifyTableState, relid: Oid, state: *mut ModifyState) {
    // SAFETY: per the contract. The plan's nodes are asked through this pointer, which ExecInitNode has set.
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

/// The next row of the plan; at the end all answers are there. A plain-old frame.
unsafe extern "C-unwind" fn next(source: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: called by the executor, for a plan of which `watch` has changed the pointer; no
    // destructor is live here.
    unsafe {
        let Some(watched) = watching(source) else { return null_mut() };
        loop {
            (*source).ExecProcNode = Some((*watched).fetch);
            let row = ((*watched).fetch)(source);
            // The first call finds out how the next ones are to be made.
            if let Some(fetch) = (*source).ExecProcNode {
                (*watched).fetch = fetch;
            }
            (*source).ExecProcNode = Some(next);
            if row.is_null() || u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0 {
                callback(|| (*watched).partitions.iter().try_for_each(|it| (*it.1).settle()));
                reported::take_up((*source).state);
                return row;
            }
            if !callback(|| (*watched).has_changed(row)) {
                return row;
            }
        }
    }
}

impl Watched {
    /// SAFETY: `row` is one of the plan.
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
    /// Notes that the row of the plan has been changed, if a join may repeat it.
    ///
    /// # Safety
    /// `row` is one of the plan, for this partition.
    pub unsafe fn note_changed(&mut self, row: *mut TupleTableSlot) -> Result<(), Error> {
        // SAFETY: per the contract.
        let place = self.changed.is_some().then(|| unsafe { self.place_of(row) }).transpose()?;
        self.changed.iter_mut().for_each(|changed| changed.extend(place));
        Ok(())
    }

    /// The block and offset of a row of the plan.
    ///
    /// # Safety
    /// As for `note_changed`.
    pub unsafe fn place_of(&self, row: *mut TupleTableSlot) -> Result<(u32, u16), Error> {
        // SAFETY: a ctid is passed by reference.
        let ctid = unsafe { *self.ctid_of(row)?.cast_mut_ptr::<pg_sys::ItemPointerData>() };
        Ok(pgrx::itemptr::item_pointer_get_both(ctid))
    }
}
