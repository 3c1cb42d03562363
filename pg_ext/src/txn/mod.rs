//! Distributed transactions: snapshots, the commit gate, recovery of prepared transactions, deadlocks and
//! advisory locks.

pub mod advisory;
pub mod counters;
pub mod deadlock;
pub mod failover_wait;
pub mod gate;
pub mod held_cursors;
pub mod in_doubt;
pub mod lasting_effects;
pub mod old_snapshots;
pub mod postmaster_death;
pub mod recovery;
pub mod snapshot;
pub mod statement_snapshot;
pub mod sync_commit;
pub mod table_locks;
