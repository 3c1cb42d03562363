//! Moving partitions: what to move where, in which steps, and what the changes
//! that happen meanwhile mean for the copy.

mod campaign;
mod change;
mod commit_copy;
mod copied;
mod cutover;
mod pins;
mod plan;
mod relocation;
mod rounds;
mod step;
mod units;
mod work;

pub use campaign::{Campaign, CampaignStep};
pub use change::{Change, Malformed, Relation, Tuple, Value, decode};
pub use commit_copy::{CopyWork, EmptyReplica, RowBatch, StoredPart};
pub use copied::CopiedSnapshot;
pub use cutover::{Cutover, cut_over, lock_order};
pub use pins::{Pin, open_nodes, owed_to_pins, plan_around};
pub use plan::{Balance, Group, PlannedMove, choose_next};
pub use relocation::{Lsn, Relocation};
pub use rounds::{CatchUpGoal, Rounds};
pub use step::{Observed, ObservedDestination, ObservedSource, Step, next_step};
pub use units::{Cutter, Piece, ends_unit, messages};
pub use work::{
    CaughtUp, Index, LeafDescription, MoveCommand, MoveWork, NewReplicas, SourceDescription,
};
