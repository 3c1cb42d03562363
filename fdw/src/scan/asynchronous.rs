//! Async Append: scans of several nodes run at the same time.
//!
//! All scans of one node share its session, each with a portal of its own; their
//! chunks come back in the order in which they were asked for. So only the scan
//! whose chunk comes first watches the socket, and the scan that reads from the socket
//! hands out what arrived to all. A scan is reported pending only when its chunk
//! is not in user space: the socket would never announce that one again.
#![allow(unsafe_code)]

use pg::callback;
use pg::compat::{Clauses, raw};
use pgrx::pg_sys;

use super::relation::RelationPlan;
use super::source::Source;
use super::state::ScanState;
use super::upper::upper_is_async;
use super::waits::ready_request;
use crate::placement::Placement;

/// Whether scans of a relation may run at the same time as others: by default
/// on nodes of the cluster, where `async_capable` says so on other servers.
///
/// Never if rows are locked in the order in which they come: two statements that lock
/// the same rows of several nodes must go through the nodes in the same order.
pub fn may_run_asynchronously(
    placement: Placement,
    options: &crate::options::OptionList,
    locks_in_scan_order: bool,
) -> bool {
    let by_default = matches!(placement, Placement::Node(_));
    !locks_in_scan_order && options.get_bool("async_capable").unwrap_or(by_default)
}

/// Whether a query is part of a subquery that picks rows by their order. A plan may run that several
/// times for the same values, and has to get the same rows each time.
///
/// # Safety
/// `root` is being planned.
pub unsafe fn must_repeat_its_rows(root: *const pg_sys::PlannerInfo) -> bool {
    // SAFETY: the queries around one that is being planned are being planned, too.
    unsafe {
        let Some(parent) = (*root).parent_root.as_ref() else { return false };
        Clauses::of_query(&*(*root).parse).picks_rows() || must_repeat_its_rows(parent)
    }
}

/// IsForeignPathAsyncCapable. A frame without destructors.
pub unsafe extern "C-unwind" fn is_async_capable(path: *mut pg_sys::ForeignPath) -> bool {
    use pg_sys::RelOptKind::{RELOPT_BASEREL, RELOPT_OTHER_MEMBER_REL};
    use pg_sys::RelOptKind::{RELOPT_JOINREL, RELOPT_OTHER_JOINREL};
    // SAFETY: called by the planner; base relations carry a RelationPlan.
    unsafe {
        let rel = (*path).path.parent;
        match (*rel).reloptkind {
            RELOPT_BASEREL | RELOPT_OTHER_MEMBER_REL => {
                (*(*rel).fdw_private.cast::<RelationPlan>()).is_async
            }
            RELOPT_JOINREL | RELOPT_OTHER_JOINREL => {
                (*(*rel).fdw_private.cast::<Source>()).is_async
            }
            _ => upper_is_async(rel),
        }
    }
}

/// ForeignAsyncRequest: returns the next row if it has arrived, and otherwise requests its chunk.
pub unsafe extern "C-unwind" fn request(request: *mut pg_sys::AsyncRequest) {
    // SAFETY: called by Append; this frame has no destructors.
    unsafe { produce(request) }
}

/// ForeignAsyncConfigureWait: adds the socket to the wait set, unless another scan of the same Append does.
///
/// A row's conditions may hold sub-selects, which read from the same sessions: they may
/// bring in what other scans wait for, and the socket would be silent about that for ever.
/// So the first of an Append's scans to come here hands out all that has arrived. From
/// then on nothing is read until the Append waits, and each session has one scan that
/// watches it.
pub unsafe extern "C-unwind" fn configure_wait(request: *mut pg_sys::AsyncRequest) {
    // SAFETY: called by Append while it builds its wait set; this frame has no destructors.
    unsafe {
        deliver_to_all((*request).requestor, std::ptr::null_mut());
        if !(*request).callback_pending {
            return;
        }
        let node = (*request).requestee.cast();
        let (socket, events) = callback(|| Ok(ScanState::of(node).socket_to_watch()));
        if events != 0 {
            let append: *mut pg_sys::AppendState = (*request).requestor.cast();
            raw::AddWaitEventToSet(
                (*append).as_eventset,
                events,
                socket,
                std::ptr::null_mut(),
                request.cast(),
            );
        }
    }
}

/// ForeignAsyncNotify. The data on the socket may be for this scan or for others, and may be incomplete.
pub unsafe extern "C-unwind" fn notify(request: *mut pg_sys::AsyncRequest) {
    // SAFETY: called by Append; this frame has no destructors.
    unsafe {
        let node = (*request).requestee.cast();
        callback(|| ScanState::of(node).receive());
        produce(request);
        // Append takes the answer to this one itself.
        deliver_to_all((*request).requestor, request);
    }
}

/// Delivers the chunks that have arrived for the scans of an Append, except for the request `but`.
///
/// # Safety
/// `append` is running. May longjmp.
unsafe fn deliver_to_all(append: *mut pg_sys::PlanState, but: *mut pg_sys::AsyncRequest) {
    loop {
        // SAFETY: `append` is running, and `request` is pending in it; this frame has no destructors.
        unsafe {
            let request = callback(|| Ok(ready_request(append, but)));
            if request.is_null() {
                return;
            }
            deliver(request);
        }
    }
}

/// Completes the request or leaves it pending.
///
/// # Safety
/// `request` is Append's, to a scan that has begun. May longjmp.
unsafe fn produce(request: *mut pg_sys::AsyncRequest) {
    // SAFETY: the requestee is one of our scans and has begun. ExecProcNodeReal applies local conditions and the
    // projection to the rows that `iterate` finds.
    unsafe {
        let node: *mut pg_sys::ForeignScanState = (*request).requestee.cast();
        callback(|| {
            ScanState::of(node).clear_waiting();
            Ok(())
        });
        let Some(next) = (*node).ss.ps.ExecProcNodeReal else { return };
        let slot = next(&raw mut (*node).ss.ps);
        let is_row = !slot.is_null() && u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0;
        if is_row {
            raw::ExecAsyncRequestDone(request, slot);
        } else if callback(|| ScanState::of(node).register_waiting(request)) {
            raw::ExecAsyncRequestPending(request);
        } else {
            raw::ExecAsyncRequestDone(request, std::ptr::null_mut());
        }
    }
}

/// Does what Append's own notification does, for a request that Append is not processing.
///
/// # Safety
/// `request` is pending. May longjmp.
unsafe fn deliver(request: *mut pg_sys::AsyncRequest) {
    // SAFETY: `request` is pending in a running Append; this frame has no destructors.
    unsafe {
        (*request).callback_pending = false;
        produce(request);
        raw::ExecAsyncResponse(request);
        let instrument = (*(*request).requestee).instrument;
        if !instrument.is_null() && (*request).request_complete && !(*request).result.is_null() {
            raw::InstrUpdateTupleCount(instrument, 1.0);
        }
    }
}
