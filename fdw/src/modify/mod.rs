//! INSERT, UPDATE, DELETE, COPY FROM and TRUNCATE of foreign tables.

mod buffer;
mod callbacks;
mod columns;
mod conflict;
mod conflict_resolver;
mod copy;
mod delegated;
mod direct;
mod direct_plan;
mod explain;
mod insert;
mod pipeline;
mod plan;
mod policies;
mod private;
mod readers;
mod recheck;
mod remote_triggers;
mod remote_writer;
mod reported;
mod returning;
mod row_locker;
mod row_movement;
mod source;
mod state;
mod transition;
mod trigger_depth;
mod truncate;
mod update;

pub use buffer::flush_inserts;
pub use callbacks::{
    batch_insert, batch_size, begin_insert, begin_modify, delete, end_insert, end_modify, insert,
    update,
};
pub use conflict::affected_twice;
pub use direct::iterate_direct;
pub use direct_plan::plan_direct;
pub use explain::explain_modify;
pub use pipeline::modified_by_trigger;
pub use plan::{add_update_targets, is_updatable, plan_modify};
pub use readers::{Readers, has_effects, note_readers_of_copy};
pub use remote_writer::{ChangedRows, RemoteWriter, RowChange, Writing};
pub use reported::{process_reports, process_reports_now};
pub use row_locker::refetch;
pub use transition::{begin_counting, end_counting};
pub use trigger_depth::within_trigger;
pub use truncate::truncate;
