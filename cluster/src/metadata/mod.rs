//! The replicated metadata: its commands and the state machine they drive.

mod command;
mod decided;
mod failover;
#[cfg(test)]
mod founded;
mod node;
mod repetition;
mod replicas;
mod restored;
#[cfg(test)]
mod row_log_properties;
mod sequence;
mod standby;
mod state;
mod version;
mod zones;

pub use command::{MetadataCommand, Outcome, Refusal};
pub use decided::Decided;
pub use failover::{FailoverOutcome, Outlook, RemovalObstacle};
pub use node::{NodeRecord, NodeState};
pub use replicas::{ReplicaCommand, ReplicaNodes};
pub use restored::{Survivor, Unrestorable, restore};
pub use sequence::{Exhausted, SequenceBlock, SequenceBounds, SequencePosition};
pub use standby::{Standby, StandbyCommand};
pub use state::Metadata;
pub use version::LogVersion;
pub use zones::Zones;
