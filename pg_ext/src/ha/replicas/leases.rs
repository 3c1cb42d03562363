//! Leases of replica nodes. While one is valid, this node acknowledges no commit that the replica node lacks, so that
//! node may serve reads from its replicas.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use cluster::NodeId;
use pg::Report;
use pg::clock::now;
use pg::shared_memory::Shared;
use pgrx::prelude::*;

use crate::node::serving;
use crate::rpc::node_session::is_called_by_node;

/// The length of a lease in milliseconds; less than a replica node may be silent before commits stop waiting for it.
pub const LENGTH: u64 = 500;

/// The lease of one replica node, initially all zeroes.
pub struct Lease {
    /// The replica node's id; 0 if the entry is free.
    replica_node: AtomicU32,
    /// Whether commits wait for the replica node, and will continue to.
    may_be_extended: AtomicBool,
    until: AtomicU64,
}

#[allow(unsafe_code)]
pub static LEASES: Shared<Lease> =
    // SAFETY: `Lease` consists of atomics, for which all zeroes are valid.
    unsafe { Shared::zeroed(c"shardman replica leases", || 64) };

fn of(replica_node: NodeId) -> Option<&'static Lease> {
    LEASES.all().iter().find(|it| it.replica_node.load(Ordering::Acquire) == replica_node.0)
}

/// Sets whether a replica node's lease may be extended, and returns whether it is valid now. Called only by the worker
/// that decides which nodes commits wait for.
pub fn watch_lease(replica_node: NodeId, may_be_extended: bool) -> bool {
    let free = || {
        let free = LEASES.all().iter().find(|it| it.replica_node.load(Ordering::Relaxed) == 0)?;
        free.replica_node.store(replica_node.0, Ordering::Release);
        Some(free)
    };
    let Some(lease) = of(replica_node).or_else(free) else { return false };
    // `extend` stores and loads in the opposite order, so at least one of the two sees the other's store.
    lease.may_be_extended.store(may_be_extended, Ordering::SeqCst);
    now() < lease.until.load(Ordering::SeqCst)
}

#[allow(unsafe_code)]
fn extend(replica_node: NodeId) -> bool {
    // The default of `synchronous_commit` may be too low for commits to wait.
    // SAFETY: only this process's main thread writes the variable.
    let waits = unsafe { pg_sys::synchronous_commit }
        >= pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_WRITE as i32;
    let Some(lease) = of(replica_node).filter(|_| waits && !serving::is_cut_off()) else {
        return false;
    };
    if !lease.may_be_extended.load(Ordering::SeqCst) {
        return false;
    }
    lease.until.fetch_max(now() + LENGTH, Ordering::SeqCst);
    lease.may_be_extended.load(Ordering::SeqCst)
}

#[pg_extern(sql = false)]
fn lease_replicas(replica_node: i32) -> bool {
    if !is_called_by_node("lease_replicas") {
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "only nodes ask for leases of replicas",
        )
        .raise()
    }
    extend(NodeId(replica_node.unsigned_abs()))
}
