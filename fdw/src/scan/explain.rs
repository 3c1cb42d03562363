//! What EXPLAIN shows of a foreign scan: node and remote SQL, what was not sent
//! and why, and after it ran what it has asked for and waited for.
#![allow(unsafe_code)]

use pg::callback;
use pgrx::pg_sys;

use super::{Effort, Notes, ScanPrivate, ScanState};
use crate::explain::{integer, node, text};
use crate::placement::Placement;

/// A plain-old frame.
pub unsafe extern "C-unwind" fn explain_scan(
    state: *mut pg_sys::ForeignScanState,
    es: *mut pg_sys::ExplainState,
) {
    // SAFETY: called by EXPLAIN with the executor's pointers; no destructor here.
    unsafe {
        callback(|| {
            if (*es).verbose {
                let plan: *mut pg_sys::ForeignScan = (*state).ss.ps.plan.cast();
                let private = ScanPrivate::from_list((*plan).fdw_private);
                node(es, Placement::of_all(&private.relations)?);
                text(es, c"Remote SQL", &private.sql);
                for note in Notes::of((*plan).fdw_private) {
                    text(es, c"Not Shipped", &note);
                }
                if (*es).analyze && !(*state).fdw_state.is_null() {
                    ran(es, ScanState::of(state).effort());
                }
            }
            Ok(())
        })
    }
}

/// Chunks, rows in them, and the time that was waited for them.
unsafe fn ran(es: *mut pg_sys::ExplainState, effort: &Effort) {
    // SAFETY: `es` is EXPLAIN's; guarded.
    unsafe {
        integer(es, c"Remote Requests", effort.requests() as i64);
        integer(es, c"Remote Rows", effort.rows() as i64);
        if (*es).timing {
            let milliseconds = effort.waited().as_secs_f64() * 1000.0;
            pg_sys::ExplainPropertyFloat(
                c"Remote Time".as_ptr(),
                c"ms".as_ptr(),
                milliseconds,
                3,
                es,
            );
        }
    }
}
