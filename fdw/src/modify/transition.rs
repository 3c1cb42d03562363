//! Transition tables hold the rows of other nodes, too.
//!
//! PostgreSQL collects changed rows in a capture, which it refuses to do for foreign tables.
//! So the rows are handed to the capture here, for a relation that does not look foreign,
//! and the capture seems to want nothing while PostgreSQL goes on with the row. That ends
//! when the plan is asked for the next one.
//!
//! COPY has no plan. There the wrapper reports each row as skipped, so that PostgreSQL goes on to the next, and counts
//! the rows itself.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ptr::null_mut;

use pg::compat::raw;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, CmdType, PlanState, ResultRelInfo, TransitionCaptureState, TupleTableSlot,
};

/// Which rows a capture collects: deleted, old updated, new updated, inserted.
type Wants = [bool; 4];

type Fetch = unsafe extern "C-unwind" fn(*mut PlanState) -> *mut TupleTableSlot;

/// The capture of a running statement that changes rows on other nodes.
pub struct Transition {
    capture: *mut TransitionCaptureState,
    /// The plan that the rows come from.
    source: *mut PlanState,
    /// The original `ExecProcNode` of `source` and the capture's flags, while the capture is hidden.
    hidden: Option<(Fetch, Wants)>,
}

thread_local! {
    /// Rows of the running COPY that it has not counted.
    static COPIED: Cell<u64> = const { Cell::new(0) };
    /// The captures of all running statements. Each lives in its statement's memory.
    static RUNNING: RefCell<Vec<*mut Transition>> = const { RefCell::new(Vec::new()) };
}

impl Drop for Transition {
    fn drop(&mut self) {
        // This runs while the statement's memory is deleted, so it must not panic.
        let _ = RUNNING.try_with(|running| {
            if let Ok(mut running) = running.try_borrow_mut() {
                running.retain(|transition| !std::ptr::eq(*transition, self));
            }
        });
    }
}

/// The transition capture of the statement that `node` belongs to; null if it has no capture or no subplan.
///
/// # Safety
/// `node` belongs to a running statement.
pub unsafe fn of(node: *mut pg_sys::ModifyTableState) -> *mut Transition {
    // SAFETY: `node` is running, and an entry removes itself from `RUNNING` when it is dropped. COPY's node has no
    // plan.
    unsafe {
        let capture = (*node).mt_transition_capture;
        let source = (*node).ps.lefttree;
        if capture.is_null() || source.is_null() {
            return null_mut();
        }
        let find = |running: &Vec<*mut Transition>| {
            running.iter().copied().find(|transition| (**transition).capture == capture)
        };
        RUNNING.with_borrow(find).unwrap_or_else(|| {
            let mut home = PgMemoryContexts::For((*(*node).ps.state).es_query_cxt);
            let made = home.leak_and_drop_on_delete(Transition { capture, source, hidden: None });
            RUNNING.with_borrow_mut(|running| running.push(made));
            made
        })
    }
}

/// Hands a changed row to the capture, and has PostgreSQL not do the same. A frame without destructors.
///
/// # Safety
/// `info` belongs to `estate`, and `transition` is null or a result of [`of`]. `old` and `new` are null or have the
/// columns of the relation.
pub unsafe fn collect(
    transition: *mut Transition,
    operation: CmdType::Type,
    estate: *mut pg_sys::EState,
    info: *mut ResultRelInfo,
    old: *mut pg_sys::HeapTupleData,
    new: *mut TupleTableSlot,
) {
    // SAFETY: the capture and `info` live as long as the statement, and PostgreSQL keeps no pointer to `plain`.
    unsafe {
        let Some(transition) = transition.as_mut() else { return };
        transition.show();
        let capture = transition.capture;
        let mut plain = *info;
        plain.ri_FdwRoutine = null_mut();
        // Row triggers are queued separately.
        plain.ri_TrigDesc = null_mut();
        let plain = &raw mut plain;
        // The other node may have changed the row.
        (*capture).tcs_original_insert_tuple = null_mut();
        match operation {
            CmdType::CMD_INSERT => {
                raw::ExecARInsertTriggers(estate, plain, new, null_mut(), capture);
            }
            CmdType::CMD_DELETE if !old.is_null() => {
                raw::ExecARDeleteTriggers(estate, plain, null_mut(), old, capture, false);
            }
            CmdType::CMD_UPDATE => after_update(estate, plain, (old, new), capture),
            _ => {}
        }
        transition.hide();
    }
}

/// Captures a row that ON CONFLICT has updated. It belongs in the transition tables of the UPDATE, and not in that of
/// the INSERT. A frame without destructors.
///
/// # Safety
/// The contract of [`collect`] holds, and `node` is the running INSERT.
pub unsafe fn collect_conflicting(
    transition: *mut Transition,
    node: *mut pg_sys::ModifyTableState,
    estate: *mut pg_sys::EState,
    info: *mut ResultRelInfo,
    old: *mut pg_sys::HeapTupleData,
    new: *mut TupleTableSlot,
) {
    // SAFETY: the capture and `info` live as long as the statement, and PostgreSQL keeps no pointer to `plain`.
    unsafe {
        let capture = (*node).mt_oc_transition_capture;
        if !capture.is_null() {
            let mut plain = *info;
            plain.ri_FdwRoutine = null_mut();
            plain.ri_TrigDesc = null_mut();
            after_update(estate, &raw mut plain, (old, new), capture);
        }
        if let Some(transition) = transition.as_mut() {
            transition.show();
            transition.hide();
        }
    }
}

/// Captures a row of COPY and queues its triggers. Returns the null that COPY is to receive. A frame without
/// destructors.
///
/// # Safety
/// `capture`, `estate` and `info` belong to the running COPY, and `row` has the columns of `info`.
pub unsafe fn collect_copied(
    capture: *mut TransitionCaptureState,
    estate: *mut pg_sys::EState,
    info: *mut ResultRelInfo,
    row: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    let (none, nobody) = (null_mut(), null_mut());
    // SAFETY: the capture and `info` live as long as the statement, and PostgreSQL keeps no pointer to `plain`.
    unsafe {
        let mut plain = *info;
        plain.ri_FdwRoutine = null_mut();
        plain.ri_TrigDesc = null_mut();
        (*capture).tcs_original_insert_tuple = null_mut();
        raw::ExecARInsertTriggers(estate, &raw mut plain, row, none, capture);
        raw::ExecARInsertTriggers(estate, info, row, none, nobody);
    }
    COPIED.set(COPIED.get() + 1);
    null_mut()
}

/// Starts counting captured COPY rows for a statement. Returns the argument for [`end_counting`]. Raises nothing.
pub fn begin_counting() -> u64 {
    COPIED.replace(0)
}

/// Returns the number of rows of the finished COPY that PostgreSQL has not counted. Raises nothing.
pub fn end_counting(outer: u64) -> u64 {
    COPIED.replace(outer)
}

impl Transition {
    /// SAFETY: the statement is still running.
    unsafe fn hide(&mut self) {
        // SAFETY: the capture and the subplan live as long as the statement.
        unsafe {
            let capture = &mut *self.capture;
            let wants = [
                capture.tcs_delete_old_table,
                capture.tcs_update_old_table,
                capture.tcs_update_new_table,
                capture.tcs_insert_new_table,
            ];
            if let Some(fetch) = (*self.source).ExecProcNode {
                self.hidden = Some((fetch, wants));
                (*self.source).ExecProcNode = Some(fetch_next);
                self.set([false; 4]);
            }
        }
    }

    /// SAFETY: the statement is still running.
    unsafe fn show(&mut self) {
        if let Some((fetch, wants)) = self.hidden.take() {
            // SAFETY: the capture and the subplan live as long as the statement.
            unsafe {
                (*self.source).ExecProcNode = Some(fetch);
                self.set(wants);
            }
        }
    }

    /// SAFETY: the statement is still running.
    unsafe fn set(&mut self, wants: Wants) {
        // SAFETY: the capture and the subplan live as long as the statement.
        let capture = unsafe { &mut *self.capture };
        [
            capture.tcs_delete_old_table,
            capture.tcs_update_old_table,
            capture.tcs_update_new_table,
            capture.tcs_insert_new_table,
        ] = wants;
    }
}

/// Restores the capture's flags, then fetches the subplan's next row. A frame without destructors.
unsafe extern "C-unwind" fn fetch_next(source: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: called by the executor, for a plan of which `hide` has changed the pointer.
    unsafe {
        let of_source = RUNNING.with_borrow(|running| {
            running.iter().copied().find(|transition| (**transition).source == source)
        });
        if let Some(transition) = of_source {
            (*transition).show();
        }
        match (*source).ExecProcNode {
            Some(fetch) if !std::ptr::fn_addr_eq(fetch, fetch_next as Fetch) => fetch(source),
            _ => null_mut(),
        }
    }
}

/// Queues the AFTER UPDATE triggers of a remote row, and captures it. A frame without destructors.
///
/// # Safety
/// `estate`, `info` and `capture`, which may be null, belong to the running statement; the rows fit `info`.
pub unsafe fn after_update(
    estate: *mut pg_sys::EState,
    info: *mut ResultRelInfo,
    (old, new): (*mut pg_sys::HeapTupleData, *mut TupleTableSlot),
    capture: *mut TransitionCaptureState,
) {
    let (none, tid, recheck) = (null_mut(), null_mut(), null_mut());
    // SAFETY: the old row is given as a tuple, so PostgreSQL needs no position of it.
    unsafe {
        raw::ExecARUpdateTriggers(estate, info, none, none, tid, old, new, recheck, capture, false)
    }
}
