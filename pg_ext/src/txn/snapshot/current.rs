//! What is known of the running transaction's snapshot.

use std::rc::Rc;

use cluster::NodeId;
use pg::txn_local::{InTransaction, TxnLocal};

/// How the running transaction came to its snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Current {
    /// PostgreSQL's own snapshot of this node.
    #[default]
    Local,
    /// A snapshot of this node and of these others.
    Cluster(Rc<[NodeId]>),
    /// A snapshot that was imported from another session of this node.
    Imported,
    /// A local snapshot of a transaction that has used only one other node.
    OneNode,
}

thread_local! {
    static CURRENT: TxnLocal<Current> = const { TxnLocal::unset() };
}

/// The kind of the running transaction's snapshot.
pub fn current() -> Current {
    CURRENT.with_current(|current| current.clone())
}

/// Records the kind of the running transaction's snapshot.
pub fn remember(known: Current) {
    CURRENT.with_current(|current| *current = known);
}

/// Records that the running transaction's snapshot is part of one that another node takes of the cluster.
pub fn join_cluster_snapshot() {
    remember(Current::Cluster(Rc::default()));
}

/// Whether the running transaction's snapshot is of the cluster.
pub fn is_of_the_cluster() -> bool {
    matches!(current(), Current::Cluster(_))
}
