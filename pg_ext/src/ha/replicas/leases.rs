//! Leases of nodes with replicas: as long as one runs, this node acknowledges no commit that the holder
//! lacks. So the holder may answer readers by itself.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use cluster::NodeId;
use pg::clock::now;
use pg::shared_memory::Shared;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::node::serving;
use crate::rpc::node_session::is_called_by_node;

/// In milliseconds. Shorter than a holder may be silent before commits go on without it.
pub const LENGTH: u64 = 500;

/// Of one holder. All zeroes at first.
pub struct Lease {
    /// Its id; 0 if there is none.
    holder: AtomicU32,
    /// Whether commits wait for it, and will.
    may_be_extended: AtomicBool,
    until: AtomicU64,
}

pub static LEASES: Shared<Lease> =
    // SAFETY: atomics.
    unsafe { Shared::zeroed(c"shardman replica leases", || 64) };

fn of(holder: NodeId) -> Option<&'static Lease> {
    LEASES.all().iter().find(|it| it.holder.load(Ordering::Acquire) == holder.0)
}

/// Says whether leases of a holder may be extended, and returns whether one runs. Called by the one
/// worker that decides for whom commits wait.
pub fn watch_lease(holder: NodeId, may_be_extended: bool) -> bool {
    let free = || {
        let free = LEASES.all().iter().find(|it| it.holder.load(Ordering::Relaxed) == 0)?;
        free.holder.store(holder.0, Ordering::Release);
        Some(free)
    };
    let Some(lease) = of(holder).or_else(free) else { return false };
    // In this order, and the other way round in `extend`: one of both sees the other.
    lease.may_be_extended.store(may_be_extended, Ordering::SeqCst);
    now() < lease.until.load(Ordering::SeqCst)
}

fn extend(holder: NodeId) -> bool {
    // By default commits may wait for nobody.
    // SAFETY: reads a variable of the backend.
    let waits = unsafe { pg_sys::synchronous_commit }
        >= pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_WRITE as i32;
    let Some(lease) = of(holder).filter(|_| waits && !serving::is_cut_off()) else {
        return false;
    };
    if !lease.may_be_extended.load(Ordering::SeqCst) {
        return false;
    }
    lease.until.fetch_max(now() + LENGTH, Ordering::SeqCst);
    lease.may_be_extended.load(Ordering::SeqCst)
}

#[pg_extern(sql = false)]
fn lease_replicas(holder: i32) -> bool {
    let is_allowed = is_called_by_node("lease_replicas").then_some(());
    is_allowed
        .ok_or_else(|| {
            Report::new(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                "only nodes ask for leases of replicas",
            )
        })
        .or_raise();
    extend(NodeId(holder.unsigned_abs()))
}
