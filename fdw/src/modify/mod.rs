//! INSERT, UPDATE, DELETE, COPY FROM and TRUNCATE of foreign tables.

mod ahead;
mod buffer;
mod callbacks;
mod columns;
mod conflict;
mod copy;
mod deeper;
mod direct;
mod direct_plan;
mod explain;
mod insert;
mod leaving;
mod left;
mod locking;
mod looking_again;
mod moving;
mod plan;
mod policies;
mod private;
mod readers;
mod reported;
mod resolving;
mod returning;
mod source;
mod state;
mod transition;
mod truncate;
mod update;

pub use ahead::modified_by_trigger;
pub use callbacks::{
    batch_insert, batch_size, begin_insert, begin_modify, delete, end_insert, end_modify, insert,
    update,
};
pub use deeper::within_trigger;
pub use direct::iterate_direct;
pub use direct_plan::plan_direct;
pub use explain::explain_modify;
pub use locking::refetch;
pub use plan::{add_update_targets, is_updatable, plan_modify};
pub use readers::{Readers, note_readers_of_copy};
pub use reported::{take_up_alone, take_up_reports};
pub use transition::{begin_counting, end_counting};
pub use truncate::truncate;
