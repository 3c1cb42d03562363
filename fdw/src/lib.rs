//! How a statement reaches partitions on other nodes: the wrapper
//! `shardman_fdw`, its driver and its remote transactions.
//!
//! Folders are layers, each knowing only those below. From above: `calls` (functions that run on the node of their key),
//! `node_statement` (one statement per node), `router`
//! (statements about one key), `modify`, `scan` and `analyze` (callbacks of foreign tables), `deparse` and `shippable`
//! (what can be sent, and how), `session` (one remote transaction per backend and endpoint), `row_triggers`, `types`
//! (values on the wire), `transport` (the wire protocol without blocking), `options`. Errors are returned up to
//! [`pg::callback`], which raises them.

mod analyze;
pub mod calls;
mod cluster_map;
mod custom_scan;
mod deparse;
mod explain;
mod fan_out;
mod handler;
mod images;
mod import;
mod modify;
mod nested;
pub mod node_statement;
mod options;
mod placement;
pub mod router;
mod row_triggers;
mod scan;
pub mod session;
mod shippable;
mod transport;
mod types;

// The macro behind `#[pg_guard] extern` blocks expands to `crate::ffi::…`.
#[allow(unused_imports)]
use pgrx::pg_sys::ffi;

pub use cluster_map::{
    ClusterMap, Ended, Endpoint, Family, PreparedParticipant, Reading, UniqueKey, register,
};
pub use fan_out::fans_out;
pub use handler::handler;
pub use images::{ImageReader, ImageWriter, RowDigest, digest};
pub use modify::{
    ChangedRows, Readers, RemoteWriter, RowChange, Writing, affected_twice, begin_counting,
    end_counting, flush_inserts, has_effects, modified_by_trigger, note_readers_of_copy,
    process_reports, process_reports_now, within_trigger,
};
pub use options::{OPTIONS, validate_options};
pub use placement::Placement;
pub use router::column_ref::OwnColumn;
pub use row_triggers::{
    FiredBySender, columns_of, event_of, fire_before, report, report_rows, triggers_assign,
    triggers_in,
};
pub use scan::{borrow_statistics, choose_row_locks, restore_row_locks};
pub use session::{
    LookingAhead, RESERVED as RESERVED_NAMES, at_subtransaction, at_transaction, init,
    leave_prepared,
};
pub use transport::{
    CALL_COMMITS, CALL_DECLINED, CHANGED_ROW, CONNECTION_SHORTAGE, ConnectionsLeft, Outage, Phase,
    end_watch, learn_outages_from, wait_in_kernel, watch,
};
pub use types::{
    TransmissionModes, all_within, base_type, equality_operator, find_inconsistent_hash,
    find_within, has_names, is_builtin, is_stored_as_oid, names_an_object, scalars_of,
};
