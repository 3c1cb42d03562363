//! Remote transactions: one session per backend and endpoint, its transaction
//! following the local one through savepoints to one- or two-phase commit.

mod api;
mod autocommit;
mod callbacks;
mod calls;
mod commit;
mod connection;
mod coordinator;
mod copy_in;
mod copy_out;
mod definitions;
mod everywhere;
mod exchange;
mod idle;
mod late_cancel;
mod opening;
mod pool;
mod properties;
mod registry;
#[allow(clippy::module_inception)]
mod session;
mod slot;
mod statement_snapshot;
mod statements;
mod subtransaction;
mod supply;
mod target;
mod variables;
mod waiting;

pub use api::{
    OpenSession, Remote, answers, disconnect, execute_on_all, execute_on_all_beside, for_node,
    is_back, is_open, node_writers, nodes_in_transaction, open_sessions, unreachable,
};
pub use autocommit::LookingAhead;
pub(crate) use autocommit::{
    Autocommit, belongs_to_cursor, is_unbegun_transaction, is_whole_transaction, reads_alone,
    reads_committed,
};
pub use callbacks::{at_subtransaction, at_transaction, init};
pub(crate) use calls::{Delegated, delegate};
pub use calls::{declined_call, may_be_owed_to_session};
pub use commit::leave_prepared;
pub use connection::AutonomousConnection;
pub use copy_out::CopyOut;
pub(crate) use definitions::note_relations;
pub use everywhere::{Call, Calling, Everywhere};
pub(crate) use exchange::{collect, forget_portal};
pub use idle::IDLE_TIMEOUT;
pub use opening::Login;
pub use pool::close_unwanted_sessions;
pub(crate) use properties::OutputStyle;
pub use properties::{
    COORDINATOR_FIRES_TRIGGERS, FOR_CALLS, OWN_STYLES, POSTPONING_STATEMENT, UNCHECKED_SETTINGS,
};
pub(crate) use registry::{acquire, announce, open_announced, slots};
pub use registry::{node_participants, take_lost_nodes};
pub use session::{BEGAN, RESERVED};
pub(crate) use session::{Request, Session};
pub(crate) use slot::Slot;
pub use statement_snapshot::{
    StatementSnapshot, are_snapshots_wanted_first, calls_functions, share_active_snapshot,
    share_snapshot_with_functions, take_snapshots_first,
};
pub(crate) use statement_snapshot::{ahead_of_run, has_nested_writes};
pub(crate) use statements::Statement;
pub use supply::{close_suppliers, copy_from, end_level};
pub(crate) use target::Target;
pub use variables::{Value, Variable, all as all_variables};
pub(crate) use waiting::Waiting;
