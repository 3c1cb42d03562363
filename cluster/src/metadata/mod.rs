//! The replicated metadata: its commands and the state machine they drive.

mod command;
mod ddl;
mod decided;
mod failover;
#[cfg(test)]
mod founded;
mod limits;
mod node;
mod replicas;
mod restored;
mod sequence;
mod standby;
mod state;
mod version;

pub use command::{MetadataCommand, Outcome, Refusal};
pub use ddl::{
    Accepted, DDL_FORMAT, DdlAnswer, DdlCommand, DdlEntry, DdlLog, DdlPosition, DdlRefusal,
    DdlStep, DdlTail, EntryKind, Fate, Settlement, Token, TokenHolder, TokenId,
};
pub use decided::Decided;
pub use failover::{FailoverOutcome, RemovalObstacle};
pub use limits::LogLimits;
pub use node::{NodeRecord, NodeState};
pub use replicas::{ReplicaCommand, ReplicaHolders};
pub use restored::{Survivor, Unrestorable, restore};
pub use sequence::{Exhausted, SequenceBlock, SequenceBounds, SequencePosition};
pub use standby::{Standby, StandbyCommand};
pub use state::Metadata;
pub use version::LogVersion;
