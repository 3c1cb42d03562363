//! The state with which a metadata log restarts, if the old one is lost or older than the databases: what a copy of it
//! says, brought up to what the databases know.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Decided, Metadata, NodeRecord, NodeState, SequenceBounds};
use crate::ddl_log::DdlPosition;
use crate::jobs::JobId;
use crate::row_log::{RowLogId, RowLogPosition};
use crate::{ClusterId, LogIndex, NodeId, SequenceId, SystemIdentifier};

/// What a server knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// The cluster it belongs to.
    pub cluster_id: ClusterId,
    /// Which node it is.
    pub node: NodeId,
    /// The system identifier of its data directory.
    pub system_identifier: SystemIdentifier,
    /// The schema changes that it has applied.
    pub schema: DdlPosition,
    /// How far it has applied row logs.
    pub row_logs: Vec<(RowLogId, RowLogPosition)>,
    /// The server's blocks of sequences: what they count through, and where the next one that is free for sure begins,
    /// if there is one.
    pub sequences: Vec<(SequenceId, SequenceBounds, Option<i64>)>,
    /// The nodes that its database lists as down.
    #[serde(default)]
    pub down: Vec<NodeId>,
    /// The nodes that its database lists as joining.
    #[serde(default)]
    pub joining: Vec<NodeId>,
    /// The row logs of its tables.
    #[serde(default)]
    pub used_logs: Vec<RowLogId>,
    /// The last job that has registered a move or named an index in its database.
    #[serde(default)]
    pub last_job: Option<JobId>,
    /// The jobs whose new tables are in its database, each with the role that owns these.
    #[serde(default)]
    pub redistributions: Vec<(JobId, String)>,
    /// The server's copy of the log, and how far that goes.
    pub log: Option<(LogIndex, Decided)>,
}

/// Why the metadata log cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unrestorable {
    /// Nobody has a copy that can be read.
    #[error("no server has a readable copy of the metadata log")]
    NoLog,
    /// Two servers are one node.
    #[error("two of the servers are node {node}")]
    Twice {
        /// The node concerned.
        node: NodeId,
    },
    /// A server of another cluster.
    #[error("the server of node {node} belongs to another cluster")]
    OtherCluster {
        /// The node concerned.
        node: NodeId,
    },
    /// A node's server is missing and was not declared lost.
    #[error("the server of node {node} is missing")]
    Missing {
        /// The node concerned.
        node: NodeId,
    },
    /// A node lacks schema changes that no copy of the log has.
    #[error("node {node} lacks changes of the schema that others have")]
    Behind {
        /// The node concerned.
        node: NodeId,
    },
}

/// The state for a new cluster of these servers, with where each is reached. Nodes that are
/// `lost` stay in it as such; a witness that is not among the servers holds nothing that
/// could be missed, and is none any more.
pub fn restore(
    cluster_id: ClusterId,
    servers: &[(Survivor, String)],
    lost: &[NodeId],
) -> Result<Decided, Unrestorable> {
    let logs = servers.iter().filter_map(|(server, _)| server.log.as_ref());
    let (_, newest) = logs.max_by_key(|(index, _)| *index).ok_or(Unrestorable::NoLog)?;
    let mut decided = newest.clone();
    let metadata = std::sync::Arc::make_mut(&mut decided.metadata);
    let schema = servers.iter().map(|(server, _)| server.schema).max().unwrap_or_default();
    let is_witness = |id| metadata.node(id).is_some_and(|it| it.state == NodeState::Witness);
    let witnesses: Vec<_> = metadata.nodes.keys().copied().filter(|id| is_witness(*id)).collect();
    let joining = joining(metadata, servers);
    if schema > metadata.ddl.tail().position {
        let is_behind = |server: &Survivor| {
            server.schema < schema
                && !witnesses.contains(&server.node)
                && !joining.contains(&server.node)
        };
        if let Some((server, _)) = servers.iter().find(|(server, _)| is_behind(server)) {
            return Err(Unrestorable::Behind { node: server.node });
        }
        metadata.ddl.advance_past(schema);
    }
    let behind = behind(metadata, servers, &joining);
    metadata.jobs.cancel_unrepeatable();
    add_later_jobs(metadata, servers);
    for (at, (server, connstr)) in servers.iter().enumerate() {
        let node = server.node;
        if Some(&server.cluster_id) != metadata.cluster_id.as_ref() {
            return Err(Unrestorable::OtherCluster { node });
        }
        if servers.iter().take(at).any(|(other, _)| other.node == node) {
            return Err(Unrestorable::Twice { node });
        }
        // It may have joined since the copy was made.
        let record = metadata.nodes.entry(node).or_insert_with(|| NodeRecord {
            id: node,
            name: format!("node{node}"),
            connstr: String::new(),
            system_identifier: server.system_identifier,
            state: NodeState::Active,
        });
        record.connstr.clone_from(connstr);
        if joining.contains(&node) {
            record.state = NodeState::Joining;
        } else if !witnesses.contains(&node) {
            record.state = if behind.contains(&node) { NodeState::Down } else { NodeState::Active };
        }
        metadata.next_node_id = metadata.next_node_id.max(NodeId(node.0 + 1));
        metadata.incarnations.remove(&node);
        for (sequence, bounds, next) in &server.sequences {
            metadata.raise_sequence(*sequence, bounds, *next);
        }
        for log in &server.used_logs {
            decided.row_logs.add_if_missing(*log);
        }
        for (log, position) in &server.row_logs {
            decided.row_logs.advance_past(*log, *position);
        }
    }
    let is_there = |id| servers.iter().any(|(server, _)| server.node == id);
    metadata.nodes.retain(|id, _| is_there(*id) || !witnesses.contains(id));
    for record in metadata.nodes.values_mut() {
        if is_there(record.id) {
            continue;
        }
        if !lost.contains(&record.id) {
            return Err(Unrestorable::Missing { node: record.id });
        }
        record.state = NodeState::Down;
    }
    metadata.cluster_id = Some(cluster_id);
    metadata.stopped.clear();
    metadata.accepted.clear();
    metadata.standbys.clear();
    // Replicas of lost nodes are all that is left of their partitions: the failover promotes them.
    metadata.replica_nodes.retain(|id, _| !is_there(*id));
    for replicas in metadata.replica_nodes.values_mut() {
        replicas.in_sync.retain(|id| is_there(*id));
    }
    metadata.forget_failovers_of_active_nodes();
    metadata.epoch += 1;
    Ok(decided)
}

/// The servers that have not finished joining, by the log and by the databases of all others.
fn joining(metadata: &Metadata, servers: &[(Survivor, String)]) -> Vec<NodeId> {
    let servers = || servers.iter().map(|(server, _)| server);
    let is_joining = |node: &NodeId| {
        metadata.node(*node).is_none_or(|it| it.state == NodeState::Joining)
            && servers().all(|it| it.node == *node || it.joining.contains(node))
    };
    servers().map(|server| server.node).filter(is_joining).collect()
}

/// Ends the jobs that were submitted after the log was copied, so that what they have made is cleared away.
fn add_later_jobs(metadata: &mut Metadata, servers: &[(Survivor, String)]) {
    let servers = || servers.iter().map(|(server, _)| server);
    let redistributions: BTreeMap<_, _> = servers()
        .flat_map(|it| it.redistributions.iter().map(|(job, owner)| (*job, (owner, it.node))))
        .collect();
    for (job, (owner, home)) in redistributions {
        metadata.jobs.cancel_unknown_redistribution(job, owner, home);
    }
    for job in servers().filter_map(|server| server.last_job) {
        metadata.jobs.advance_past(job);
    }
}

/// The servers that may have missed writes of replicated tables. They begin as down, and catch up as
/// every node does that comes back. If all may have, the others take the copies of one.
fn behind(metadata: &Metadata, servers: &[(Survivor, String)], joining: &[NodeId]) -> Vec<NodeId> {
    let is = |node, state| metadata.node(node).is_some_and(|it| it.state == state);
    let servers = || servers.iter().map(|(server, _)| server);
    let data_nodes = || {
        servers().filter(|server| {
            !is(server.node, NodeState::Witness) && !joining.contains(&server.node)
        })
    };
    let was_down = |node: &NodeId| {
        is(*node, NodeState::Down) || servers().any(|server| server.down.contains(node))
    };
    let mut behind: Vec<_> = data_nodes().map(|server| server.node).filter(was_down).collect();
    if behind.len() == data_nodes().count() {
        let newest = data_nodes().max_by_key(|server| {
            (is(server.node, NodeState::Active), server.log.as_ref().map(|(index, _)| *index))
        });
        behind.retain(|node| Some(*node) != newest.map(|server| server.node));
    }
    behind
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogLimits;
    use crate::metadata::{MetadataCommand, Outcome, SequenceBlock};

    const BOUNDS: SequenceBounds =
        SequenceBounds { first: 1, increment: 1, min: 1, max: 10_000, cycle: false };
    const SEQUENCE: SequenceId = SequenceId(5);

    fn record(id: u32) -> NodeRecord {
        NodeRecord {
            id: NodeId(id),
            name: format!("node{id}"),
            connstr: format!("host=old{id}"),
            system_identifier: SystemIdentifier(u64::from(id)),
            state: NodeState::Active,
        }
    }

    /// The log of a cluster of two, which has given the first ten values.
    fn log() -> Decided {
        let mut decided = Decided::default();
        let cluster_id = ClusterId("old".into());
        let (sequence, bounds) = (SEQUENCE, BOUNDS);
        for command in [
            MetadataCommand::CreateCluster {
                cluster_id,
                first: record(1),
                limits: LogLimits::default(),
            },
            MetadataCommand::AddNode {
                name: String::new(),
                connstr: record(2).connstr,
                system_identifier: SystemIdentifier(2),
            },
            MetadataCommand::TakeSequenceBlock { sequence, bounds, count: 10 },
        ] {
            decided.apply(command);
        }
        decided
    }

    fn server(node: u32, schema: u64, next: i64) -> (Survivor, String) {
        let survivor = Survivor {
            cluster_id: ClusterId("old".into()),
            node: NodeId(node),
            system_identifier: SystemIdentifier(u64::from(node)),
            schema: DdlPosition(schema),
            row_logs: Vec::new(),
            sequences: vec![(SEQUENCE, BOUNDS, Some(next))],
            down: Vec::new(),
            joining: Vec::new(),
            used_logs: Vec::new(),
            last_job: None,
            redistributions: Vec::new(),
            log: Some((LogIndex(u64::from(node)), log())),
        };
        (survivor, format!("host=new{node}"))
    }

    fn new() -> ClusterId {
        ClusterId("new".into())
    }

    #[test]
    fn what_the_databases_know_counts_where_the_log_is_older() {
        let servers = [server(1, 7, 31), server(2, 7, 51)];
        let restored = restore(new(), &servers, &[]).expect("all are there");
        let metadata = &restored.metadata;
        assert_eq!(metadata.cluster_id(), Some(&new()));
        assert_eq!(metadata.ddl().tail().position, DdlPosition(7));
        let nodes: Vec<_> = metadata.nodes().map(|it| (it.connstr.as_str(), it.state)).collect();
        assert_eq!(nodes, [("host=new1", NodeState::Active), ("host=new2", NodeState::Active)]);
        // No value that a node may have drawn comes again.
        let mut begun = Decided::default();
        assert_eq!(begun.apply(MetadataCommand::Restore(Box::new(restored))), Outcome::Applied);
        let take =
            MetadataCommand::TakeSequenceBlock { sequence: SEQUENCE, bounds: BOUNDS, count: 10 };
        let block = SequenceBlock { first: 51, count: 10 };
        assert_eq!(begun.apply(take), Outcome::SequenceBlock(block));
    }

    #[test]
    fn nodes_are_missed_or_given_up_and_never_forgotten() {
        let one = [server(1, 0, 11)];
        let missing = Unrestorable::Missing { node: NodeId(2) };
        assert_eq!(restore(new(), &one, &[]), Err(missing));
        let restored = restore(new(), &one, &[NodeId(2)]).expect("it is given up");
        assert_eq!(restored.metadata.node(NodeId(2)).map(|it| it.state), Some(NodeState::Down));
    }

    #[test]
    fn a_node_that_was_down_begins_as_down_unless_all_were() {
        let states = |second: NodeState, down_for_one: &[NodeId], down_for_two: &[NodeId]| {
            let mut servers = [server(1, 0, 11), server(2, 0, 11)];
            servers[0].0.down = down_for_one.to_vec();
            servers[1].0.down = down_for_two.to_vec();
            for (_, log) in servers.iter_mut().filter_map(|(server, _)| server.log.as_mut()) {
                let nodes = &mut std::sync::Arc::make_mut(&mut log.metadata).nodes;
                nodes.insert(NodeId(2), NodeRecord { state: second, ..record(2) });
            }
            let restored = restore(new(), &servers, &[]).expect("all are there");
            restored.metadata.nodes().map(|it| it.state).collect::<Vec<_>>()
        };
        use NodeState::{Active, Down, Joining};
        assert_eq!(states(Active, &[NodeId(2)], &[]), [Active, Down]);
        // The log of the second goes further, which counts only if it has joined.
        assert_eq!(states(Active, &[NodeId(2)], &[NodeId(1)]), [Down, Active]);
        assert_eq!(states(Joining, &[NodeId(2)], &[NodeId(1)]), [Active, Down]);
    }

    #[test]
    fn a_server_that_has_not_finished_joining_does_not_become_active() {
        let mut servers = [server(1, 7, 11), server(2, 0, 11)];
        servers[0].0.joining = vec![NodeId(2)];
        let restored = restore(new(), &servers, &[]).expect("all are there");
        assert_eq!(restored.metadata.node(NodeId(2)).map(|it| it.state), Some(NodeState::Joining));
    }

    #[test]
    fn a_witness_stays_what_it_is_and_is_not_missed() {
        let witness = MetadataCommand::AddWitness {
            connstr: "host=witness".into(),
            system_identifier: SystemIdentifier(3),
        };
        let with_witness = |node, schema| {
            let (mut survivor, connstr) = server(node, schema, 11);
            survivor.log.as_mut().expect("it has one").1.apply(witness.clone());
            (survivor, connstr)
        };
        let nodes = [with_witness(1, 7), with_witness(2, 7)];
        let restored = restore(new(), &nodes, &[]).expect("all rows are there");
        assert_eq!(restored.metadata.node(NodeId(3)), None);
        let [one, two] = nodes;
        let restored = restore(new(), &[one, two, with_witness(3, 0)], &[]).expect("all are there");
        let witness = restored.metadata.node(NodeId(3)).expect("it was given");
        assert_eq!((witness.connstr.as_str(), witness.state), ("host=new3", NodeState::Witness));
    }

    #[test]
    fn servers_that_do_not_belong_together_are_refused() {
        let behind = restore(new(), &[server(1, 7, 11), server(2, 6, 11)], &[]);
        assert_eq!(behind, Err(Unrestorable::Behind { node: NodeId(2) }));
        let twice = restore(new(), &[server(1, 0, 11), server(1, 0, 11)], &[]);
        assert_eq!(twice, Err(Unrestorable::Twice { node: NodeId(1) }));
        let mut stranger = server(2, 0, 11);
        stranger.0.cluster_id = ClusterId("another".into());
        let mixed = restore(new(), &[server(1, 0, 11), stranger], &[]);
        assert_eq!(mixed, Err(Unrestorable::OtherCluster { node: NodeId(2) }));
        let (mut empty, connstr) = server(1, 0, 11);
        empty.log = None;
        assert_eq!(restore(new(), &[(empty, connstr)], &[]), Err(Unrestorable::NoLog));
    }
}
