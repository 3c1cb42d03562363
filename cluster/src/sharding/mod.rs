//! Sharded tables: what a user may ask for, where partitions go, what their
//! leaves are called and which SQL makes them.

mod bounds;
mod cascade;
mod decisions;
mod definition;
mod exchange;
mod failover;
mod leaf_name;
mod marks;
mod options;
mod placement;
mod polarx_options;
mod replicas;
mod sequence;
mod share;
mod steady;
mod subparts;

pub use bounds::{Bound, Layout};
pub use cascade::cascade_batches;
pub use decisions::{decision_followers, with_former_followers};
pub use definition::{
    ColumnDefinition, ConstraintDefinition, ForeignKeyDefinition, NOT_VALID, TableDefinition,
};
pub use exchange::{Exchange, Kept};
pub use failover::{
    AwaitedLock, DecisionCopy, Eviction, FailoverPlan, PROMOTION_LOCK_TIMEOUT, Survey,
    can_take_all, eviction, plan_failover, plan_without_partitions,
};
pub use leaf_name::{
    LEAF_SCHEMA, LONGEST_NAME, LeafName, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA,
};
pub use marks::{mark_name, marked_partition};
pub use options::{
    MAX_PARTITIONS, MAX_REPLICAS, OptionError, Requested, RequestedDistribution, RequestedRanges,
    StorageParameter, separate_options,
};
pub use placement::place;
pub use replicas::{
    Place, Replicated, after_move, depending_on, missing, promotions_after_loss, surplus,
};
pub use sequence::SequenceDefinition;
pub use share::Share;
pub use steady::Steady;
pub use subparts::{Range, Retention, SecondLevel, Subpart, SubpartBound, subpart_statement};

/// The comment in front of a DELETE whose row is inserted into another partition next. A node that does
/// not know it deletes the row all the same.
pub const MOVES_ROW: &str = "/* moves the row */ ";

/// The comment in front of the statements that a write via the parent causes. For a partition, it leaves the actions of
/// foreign keys to the sender, and precedes [`MOVES_ROW`]. A statement for a sharded table writes via the parent, too.
pub const VIA_PARENT: &str = "/* via the parent */ ";
