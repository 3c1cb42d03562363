//! For tests: a cluster of one node.

use super::{Metadata, MetadataCommand, NodeRecord, NodeState};
use crate::ddl_log::DdlCommand;
use crate::log_limits::LogLimits;
use crate::txn::Incarnation;
use crate::{ClusterId, NodeId, SystemIdentifier};

/// The metadata of a cluster that node 1 has just created.
pub fn founded() -> Metadata {
    let mut metadata = Metadata::default();
    let first = NodeRecord {
        id: NodeId(1),
        name: "node1".into(),
        connstr: "host=one".into(),
        system_identifier: SystemIdentifier(1),
        state: NodeState::Active,
    };
    let (cluster_id, limits) = (ClusterId("c".into()), LogLimits::default());
    metadata.apply(MetadataCommand::CreateCluster { cluster_id, first, limits });
    metadata
}

/// The cluster of [`founded`], with its node in incarnation 10.
pub fn started() -> Metadata {
    let (mut metadata, incarnation) = (founded(), Incarnation(10));
    let begin = DdlCommand::BeginIncarnation { node: NodeId(1), incarnation };
    metadata.apply(MetadataCommand::Ddl(begin));
    metadata
}
