//! Orders a promotion after the commits that rely on row locks of the former node, which its replicas do not have.
//!
//! Such a commit takes a lock here before it checks that the node has had no outage, and the promotion takes the same
//! lock on every node. So the commit either is visible before the partition is served elsewhere, or fails.

use cluster::NodeId;
use pg::locks::lock_object;
use pgrx::pg_sys;

use crate::catalog::find_catalog;

/// Keeps replicas of the node's partitions from being promoted until this transaction has ended.
pub fn hold_off_promotion(node: NodeId) {
    lock(node, pg_sys::ShareLock);
}

/// Waits for the commits that [hold off](hold_off_promotion) a promotion, and has later ones wait for this transaction.
pub fn wait_for_lockers(node: NodeId) {
    lock(node, pg_sys::ExclusiveLock);
}

fn lock(node: NodeId, mode: u32) {
    // The catalogues of 0.1.0 lack the class, and replicas.
    if let Some(class) = find_catalog(c"replica_level") {
        lock_object(class, node.0.into(), mode);
    }
}
