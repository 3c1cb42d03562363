//! The hooks through which PostgreSQL calls the extension.
//!
//! Rule one: a hook is a *frame without destructors*. Our part runs first, guarded; the standard function is called
//! raw, with nothing alive that has a destructor. A guard around the standard function would turn every error of the
//! database into a Rust panic and back, and lose its constraint name, table name and PL/pgSQL context on the way.
//!
//! Rule two: nothing raises where it must not: not in Drop, not in COMMIT
//! callbacks, not across a live RefCell borrow.

mod action_depth;
mod analyze;
mod builtin_names;
mod calls;
mod changed_names;
mod check_plans;
mod copy;
mod ctid;
mod exact_results;
mod executor_finish;
mod executor_run;
mod executor_start;
mod explain;
mod fast_paths;
mod merge;
mod null_rows;
mod object_access;
mod only;
mod parallel;
mod partial_state;
mod partition_check;
mod partitionwise;
mod planner;
mod repeat;
mod row_requests;
mod scrolling;
mod sender_triggers;
mod steady;
pub mod trigger_calls;
mod truncate;
mod upper_paths;
mod users_functions;
mod utility;

pub use partitionwise::{at_subtransaction, at_transaction};

/// Installs all hooks. Called once, at load.
pub fn install() {
    analyze::install();
    object_access::install();
    executor_finish::install();
    executor_run::install();
    executor_start::install();
    explain::install();
    only::install();
    partitionwise::install();
    planner::install();
    upper_paths::install();
    users_functions::install();
    utility::install();
}

/// Installs the only hook that `pg_upgrade` needs: nothing else of shardman runs meanwhile.
pub fn install_for_major_upgrade() {
    utility::install();
}

/// Runs a step of a hook that returns no error, under the guard of [`pg::callback`].
///
/// SAFETY: the caller is a frame without destructors, in which an error may be raised.
#[allow(unsafe_code)]
unsafe fn guarded(step: impl FnOnce()) {
    // SAFETY: `step` moves into the guard, so this frame has no destructors either.
    unsafe {
        pg::callback(|| {
            step();
            Ok(())
        })
    }
}
