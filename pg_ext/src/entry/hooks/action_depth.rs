//! The action of a foreign key between nodes changes rows at the depth of triggers that PostgreSQL's would.
//!
//! Users' triggers tell a cascade from a direct change by `pg_trigger_depth()`, and one that leaves a row
//! of a cascade alone breaks the key. Only the plan runs deeper: PostgreSQL fires the AFTER triggers of an
//! action with those of the statement that has caused it.

use pgrx::pg_sys::{CmdType, PlanState, QueryDesc, TupleTableSlot};

use crate::tables::references;

/// Has the statement's plan run one level deeper, if it is an action. Raises no error.
///
/// # Safety
/// `statement` has been started, and has not run yet.
#[allow(unsafe_code)]
pub unsafe fn run_within_trigger(statement: *mut QueryDesc) {
    // SAFETY: a started statement has its plan state.
    unsafe {
        if matches!((*statement).operation, CmdType::CMD_UPDATE | CmdType::CMD_DELETE)
            && references::is_acting()
        {
            (*(*statement).planstate).ExecProcNode = Some(next_row);
        }
    }
}

/// Runs the plan node one trigger level deeper. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn next_row(node: *mut PlanState) -> *mut TupleTableSlot {
    let mut row = std::ptr::null_mut();
    // SAFETY: the executor calls this for a node of a running statement, which keeps its own function.
    unsafe {
        if let Some(own) = (*node).ExecProcNodeReal {
            fdw::within_trigger((*node).state, &mut || row = own(node));
        }
    }
    row
}
