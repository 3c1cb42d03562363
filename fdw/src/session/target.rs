//! The other end of a session: a node of the cluster, or a foreign server.

use cluster::NodeId;
use pgrx::pg_sys;

use crate::placement::Placement;

/// The key of a session, with what is needed to open it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A node; the session logs in as the node role.
    Node(NodeId),
    /// A node, for calls that are delegated to it. The session never takes part in a transaction of this node.
    Calls(NodeId),
    /// A foreign server, through a user's mapping.
    Server {
        /// Foreign server.
        server: pg_sys::Oid,
        /// The local user whose mapping applies.
        user: pg_sys::Oid,
    },
}

impl Placement {
    /// The session to use. `user` decides the mapping of a foreign server.
    pub fn target(self, user: pg_sys::Oid) -> Target {
        match self {
            Placement::Node(node) => Target::Node(node),
            Placement::Server(server) => Target::Server { server, user },
        }
    }
}
