//! Foreign scans of base, joined and grouped relations: sizes, paths and plans, and their execution through a portal in
//! chunks, concurrently under Append.

mod asynchronous;
mod callbacks;
mod effort;
mod evaluated;
mod explain;
mod facts;
mod grouping;
mod join;
mod limit;
mod merge_append;
mod notes;
mod order;
mod parameterised;
mod path;
mod plan;
mod private;
mod relation;
mod remote_estimate;
mod rescans;
mod row_marks;
mod run;
mod source;
mod state;
mod statistics;
mod timing;
mod upper;
mod waits;

pub use asynchronous::{configure_wait, is_async_capable, notify, request};
pub use callbacks::{begin, end, iterate, recheck, rescan};
pub use effort::Effort;
pub use evaluated::Evaluated;
pub use explain::explain_scan;
pub use join::get_join_paths;
pub use notes::Notes;
pub use path::get_paths;
pub use plan::get_plan;
pub use private::ScanPrivate;
pub use relation::get_rel_size;
pub use rescans::is_written_elsewhere;
pub use row_marks::{choose_row_locks, is_for_cursor, restore_row_locks, row_mark_type};
pub use run::FIRST_ROWS;
pub use state::{Effects, ScanState, statement_writes};
pub use statistics::borrow_statistics;
pub use upper::get_upper_paths;
