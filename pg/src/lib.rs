//! Wrappers around PostgreSQL's C interface, for the crates `fdw` and `pg_ext`.
//!
//! Nothing here knows of shards or of the metadata log. Differences between PostgreSQL's major versions are
//! in [`compat`].

pub mod attributes;
pub mod clock;
pub mod compat;
pub mod copy_progress;
pub mod error;
pub mod error_context;
pub mod executor;
pub mod failpoint;
pub mod functions;
pub mod guc;
pub mod interrupts;
pub mod json;
pub mod length_checks;
pub mod lists;
pub mod locks;
pub mod memory;
pub mod nodes;
pub mod plan_dependencies;
pub mod plans;
pub mod privileges;
pub mod query;
pub mod random;
pub mod ready;
pub mod relation;
pub mod restart;
pub mod routing;
pub mod rows;
pub mod session;
pub mod shared_memory;
pub mod strings;
pub mod syscache;
pub mod transaction;
pub mod transition;
pub mod tuples;
pub mod txn_local;
pub mod wait;
pub mod wal;
pub mod walk;
pub mod worker;

// The macro behind `#[pg_guard] extern` blocks expands to `crate::ffi::…`.
#[allow(unused_imports)]
use pgrx::pg_sys::ffi;

pub use error::report::{OrRaise, Report, warn};
pub use error::{Error, RemoteError, SqlState, callback, emit, quietly, raise};
