//! What EXPLAIN shows of a foreign scan: node and remote SQL, what was not sent
//! and why, and after it ran what it has asked for and waited for.
#![allow(unsafe_code)]

use pg::callback;
use pgrx::pg_sys;

use super::{Effort, Notes, ScanPrivate, ScanState};
use crate::explain::{integer, node, text};
use crate::placement::Placement;

/// ExplainForeignScan and ExplainDirectModify. A frame without destructors.
pub unsafe extern "C-unwind" fn explain_scan(
    state: *mut pg_sys::ForeignScanState,
    es: *mut pg_sys::ExplainState,
) {
    // SAFETY: called by EXPLAIN with the executor's pointers; this frame has no destructors.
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
                    explain_effort(es, ScanState::of(state).effort());
                }
            }
            Ok(())
        })
    }
}

/// Shows the number of chunks and rows, and the time spent waiting for them.
unsafe fn explain_effort(es: *mut pg_sys::ExplainState, effort: &Effort) {
    // SAFETY: `es` is the state of the running EXPLAIN.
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
