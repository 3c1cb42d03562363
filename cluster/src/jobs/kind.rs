//! What jobs there are.

use serde::{Deserialize, Serialize};

use crate::{NodeId, PartitionNumber, TableId};

/// What a job is to do. Variants are only ever added: an old log must replay under a new version. What each does is in
/// a file of its own under `pg_ext/src/operations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobKind {
    /// CREATE INDEX CONCURRENTLY on a sharded table.
    CreateIndex(IndexBuild),
    /// REINDEX CONCURRENTLY of a sharded table, or of one of its indexes.
    Reindex {
        /// The table.
        table: TableId,
        /// The table's name when the job was submitted, for display.
        relation: String,
        /// The index, qualified; all of the table if none.
        index: Option<String>,
    },
    /// DROP INDEX CONCURRENTLY of a sharded table's index.
    DropIndex {
        /// The index, qualified and quoted.
        index: String,
    },
    /// CREATE TABLESPACE on every node.
    CreateTablespace {
        /// The tablespace's name.
        name: String,
        /// The role that is to own it.
        owner: String,
        /// The directory, with `{rgid}` in place of the node's id.
        location: String,
        /// The tablespace's options as elements of a WITH list.
        options: Vec<String>,
    },
    /// DROP TABLESPACE on every node.
    DropTablespace {
        /// The tablespace's name.
        name: String,
    },
    /// Moves a partition of a colocation group to another node.
    MovePartition {
        /// The name for display: that of the leaf of one table of the group.
        part_name: String,
        /// The colocation group.
        group: TableId,
        /// The partition number, the same in every table of the group.
        partition: PartitionNumber,
        /// The node that holds the partition.
        source: NodeId,
        /// The node that receives the partition.
        destination: NodeId,
    },
    /// Moves partitions to balance the nodes, or to drain some of them.
    Rebalance(RebalanceGoal),
    /// Gives a partition of a colocation group a replica on another node.
    CreateReplica {
        /// The name for display: that of the leaf of one table of the group.
        part_name: String,
        /// The colocation group.
        group: TableId,
        /// The partition number, the same in every table of the group.
        partition: PartitionNumber,
        /// Where the partition is.
        source: NodeId,
        /// Where the replica goes.
        destination: NodeId,
        /// Whether a user has asked for this one: it is made also if the table is to have none.
        #[serde(default)]
        is_by_hand: bool,
    },
    /// Failover: promotes the replicas of the partitions of a node that is down.
    ReplaceNode {
        /// The node concerned.
        node: NodeId,
    },
    /// Switchover: promotes the replicas of the partitions of a running node.
    RelieveNode {
        /// The node concerned.
        node: NodeId,
    },
    /// Takes an empty node out of the cluster.
    RemoveNode {
        /// The node concerned.
        node: NodeId,
        /// Remove the node even if it holds partitions, which are lost.
        force: bool,
    },
    /// Makes a table of one node a sharded one.
    DistributeTable {
        /// The node that holds it.
        node: NodeId,
        /// The table, qualified and quoted.
        relation: String,
        /// The distribution columns, as a list.
        columns: String,
        /// The number of partitions, if it is not the usual one.
        num_parts: Option<i32>,
        /// Whether all partitions begin on that node.
        stays: bool,
    },
    /// Brings a partition of a colocation group to a node, where it stays.
    PinPartition {
        /// The name for display: that of the leaf of one table of the group.
        part_name: String,
        /// The colocation group.
        group: TableId,
        /// The partition number, the same in every table of the group.
        partition: PartitionNumber,
        /// The node that the partition is pinned to.
        node: NodeId,
        /// Whether only pinned partitions may be there.
        is_alone: bool,
        /// The `node` and `is_alone` of the previous pin, for when the job is canceled.
        before: Option<(NodeId, bool)>,
    },
    /// Marks one instant in the WAL of all nodes.
    CreateRestorePoint,
    /// Gives a sharded table other partitions while it is used.
    Redistribute(Redistribution),
}

/// What becomes of a sharded table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redistribution {
    /// The table.
    pub table: Present,
    /// What a rebuilt table becomes.
    pub goal: Goal,
    /// The table's name when the job was submitted, for display.
    pub relation: String,
    /// Other distribution columns, as a list.
    pub distributed_by: Option<String>,
    /// Another number of partitions.
    pub num_parts: Option<i32>,
    /// The table to colocate with.
    pub colocate_with: Option<String>,
    /// How many replicas each partition is to have.
    pub replicas: Option<i32>,
}

/// A table that is to be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Present {
    /// A sharded table.
    Sharded(TableId),
    /// An ordinary table of a node, by its OID there.
    Ordinary(NodeId, u32),
}

/// What a rebuilt table becomes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// A sharded table, as the options say.
    Sharded,
    /// A sharded table with one partition split in two, the second half perhaps on another node.
    Split(PartitionNumber, Option<NodeId>),
    /// A sharded table with one partition merged with its other half.
    Merged(PartitionNumber),
    /// A sharded table with one more unique index.
    Indexed(IndexBuild),
    /// A replicated table.
    Replicated,
    /// An ordinary table of a node.
    Ordinary(NodeId),
}

impl Redistribution {
    /// Creates a redistribution without options.
    pub fn new(table: Present, relation: String, goal: Goal) -> Redistribution {
        let (distributed_by, num_parts, colocate_with, replicas) = (None, None, None, None);
        Redistribution { table, goal, relation, distributed_by, num_parts, colocate_with, replicas }
    }

    /// The node that has to do it, if one alone has the current table or the new one.
    pub fn node(&self) -> Option<NodeId> {
        match (self.table, &self.goal) {
            (Present::Ordinary(node, _), _) | (_, &Goal::Ordinary(node)) => Some(node),
            _ => None,
        }
    }

    /// Whether all tables of the colocation group get other partitions, by the same keys.
    pub fn is_of_group(&self) -> bool {
        self.node().is_none() && self.distributed_by.is_none() && self.colocate_with.is_none()
    }

    fn name(&self) -> &'static str {
        match (self.table, &self.goal) {
            (Present::Sharded(_), Goal::Sharded) => "redistribute_table",
            (Present::Ordinary(..), Goal::Sharded) => "distribute_table",
            (_, Goal::Split(..)) => "split_partition",
            (_, Goal::Merged(_)) => "merge_partition",
            (_, Goal::Indexed(_)) => "create_index",
            (_, Goal::Replicated) => "replicate_table",
            (_, Goal::Ordinary(_)) => "undistribute_table",
        }
    }
}

/// What a rebalancing is to bring about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceGoal {
    /// Only this colocation group; all if none.
    pub group: Option<TableId>,
    /// Balance bytes instead of the number of partitions.
    pub by_size: bool,
    /// Nodes that are to hold nothing.
    pub without: Vec<NodeId>,
    /// Partitions of other nodes move, too, so that all are balanced.
    pub evens_out: bool,
}

/// An index as the statement described it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexBuild {
    /// The indexed table.
    pub table: TableId,
    /// The table's name when the job was submitted, for display.
    pub relation: String,
    /// The index's name; PostgreSQL chooses one if it is `None`.
    pub name: Option<String>,
    /// Whether the index is unique.
    pub is_unique: bool,
    /// The definition from USING on, every name qualified.
    pub definition: String,
}

impl JobKind {
    /// Whether the job changes what users have defined, and not merely where and how that is stored.
    pub fn changes_definitions(&self) -> bool {
        match self {
            JobKind::CreateIndex(_)
            | JobKind::DropIndex { .. }
            | JobKind::CreateTablespace { .. }
            | JobKind::DropTablespace { .. }
            | JobKind::DistributeTable { .. }
            | JobKind::PinPartition { .. }
            | JobKind::Redistribute(_) => true,
            JobKind::Reindex { .. }
            | JobKind::MovePartition { .. }
            | JobKind::Rebalance(_)
            | JobKind::CreateReplica { .. }
            | JobKind::ReplaceNode { .. }
            | JobKind::RelieveNode { .. }
            | JobKind::RemoveNode { .. }
            | JobKind::CreateRestorePoint => false,
        }
    }

    /// The name that `shardman.cmd_log` shows.
    pub fn name(&self) -> &'static str {
        match self {
            JobKind::CreateIndex(_) => "create_index",
            JobKind::Reindex { .. } => "reindex",
            JobKind::DropIndex { .. } => "drop_index",
            JobKind::CreateTablespace { .. } => "create_tablespace",
            JobKind::DropTablespace { .. } => "drop_tablespace",
            JobKind::MovePartition { .. } => "move",
            JobKind::Rebalance(RebalanceGoal { evens_out: false, .. }) => "drain_node",
            JobKind::Rebalance(_) => "rebalance",
            JobKind::CreateReplica { .. } => "create_replica",
            JobKind::ReplaceNode { .. } => "replace_node",
            JobKind::RelieveNode { .. } => "drain_node",
            JobKind::RemoveNode { .. } => "rm_node",
            JobKind::DistributeTable { .. } => "create_hash_partitions",
            JobKind::PinPartition { .. } => "pin",
            JobKind::CreateRestorePoint => "create_restore_point",
            JobKind::Redistribute(wanted) => wanted.name(),
        }
    }

    /// What `shardman.cmd_opts` shows, in order.
    pub fn options(&self) -> Vec<String> {
        match self {
            JobKind::CreateIndex(IndexBuild { relation, name, definition, .. }) => {
                vec![relation.clone(), name.clone().unwrap_or_default(), definition.clone()]
            }
            JobKind::Reindex { relation, index, .. } => {
                std::iter::once(relation.clone()).chain(index.clone()).collect()
            }
            JobKind::DropIndex { index } => vec![index.clone()],
            JobKind::CreateTablespace { name, location, .. } => {
                vec![name.clone(), location.clone()]
            }
            JobKind::DropTablespace { name } => vec![name.clone()],
            JobKind::MovePartition { part_name, source, destination, .. }
            | JobKind::CreateReplica { part_name, source, destination, .. } => {
                vec![part_name.clone(), source.to_string(), destination.to_string()]
            }
            JobKind::Rebalance(goal) => goal
                .group
                .iter()
                .map(|group| format!("group {group}"))
                .chain(goal.by_size.then(|| "by size".to_owned()))
                .chain(goal.without.iter().map(|node| format!("without node {node}")))
                .collect(),
            JobKind::ReplaceNode { node } | JobKind::RelieveNode { node } => vec![node.to_string()],
            JobKind::RemoveNode { node, force } => vec![node.to_string(), force.to_string()],
            JobKind::DistributeTable { node, relation, columns, num_parts, stays } => vec![
                node.to_string(),
                relation.clone(),
                columns.clone(),
                num_parts.map(|number| number.to_string()).unwrap_or_default(),
                (!stays).to_string(),
            ],
            JobKind::PinPartition { part_name, node, is_alone, .. } => {
                vec![part_name.clone(), node.to_string(), is_alone.to_string()]
            }
            JobKind::CreateRestorePoint => Vec::new(),
            JobKind::Redistribute(wanted) => {
                let option =
                    |name: &str, value: Option<String>| Some(format!("{name} = {}", value?));
                [
                    Some(wanted.relation.clone()),
                    option("distributed_by", wanted.distributed_by.clone()),
                    option("num_parts", wanted.num_parts.map(|it| it.to_string())),
                    option("colocate_with", wanted.colocate_with.clone()),
                    option("replicas", wanted.replicas.map(|it| it.to_string())),
                ]
                .into_iter()
                .flatten()
                .collect()
            }
        }
    }
}
