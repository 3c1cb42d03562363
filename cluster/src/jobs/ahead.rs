//! Which jobs must not work at the same tables at the same time.

use super::{IndexBuild, Job, JobId, JobKind, Jobs, Present, Redistribution};
use crate::{PartitionNumber, TableId};

/// A reference from a job to a sharded table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Named<'a> {
    /// The table's id.
    Table(TableId),
    /// One of the table's indexes, qualified and quoted.
    Index(&'a str),
}

/// A table and its colocation group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The table.
    pub table: TableId,
    /// The table's group.
    pub group: TableId,
}

/// The objects that a job needs for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// The place of a partition of a group.
    Place(TableId, PartitionNumber),
    /// The replicas of a partition of a group.
    Replicas(TableId, PartitionNumber),
    /// Indexes of a table, on all nodes.
    Indexes(Member),
    /// The tables of a group.
    Group(TableId),
}

/// Returns the job that must end before `job` begins; `find` looks a table up. An index build conflicts with a move in
/// the same colocation group, since the missing index would be built on the destination while everybody waits. A
/// redistribution conflicts with other work on the partitions or indexes of its group. Two index jobs on one table
/// conflict, since one would find the other's unfinished work; so do two moves of one partition. The older job goes
/// first, which prevents cycles. A job that is cleaning up never waits.
pub fn ahead_of(
    job: &Job,
    jobs: &Jobs,
    find: impl Fn(Named<'_>) -> Option<Member>,
) -> Option<JobId> {
    if job.ending.is_some() {
        return None;
    }
    let mine = work_of(&job.kind, &find)?;
    let older = jobs.all().filter(|other| other.id < job.id && !other.status.is_over());
    let mut others = older.filter_map(|other| Some((other.id, work_of(&other.kind, &find)?)));
    others.find(|(_, other)| collides(mine, *other)).map(|(id, _)| id)
}

fn work_of(kind: &JobKind, find: &impl Fn(Named<'_>) -> Option<Member>) -> Option<Work> {
    match kind {
        JobKind::MovePartition { group, partition, .. } => Some(Work::Place(*group, *partition)),
        JobKind::CreateReplica { group, partition, .. } => Some(Work::Replicas(*group, *partition)),
        JobKind::CreateIndex(IndexBuild { table, .. }) | JobKind::Reindex { table, .. } => {
            find(Named::Table(*table)).map(Work::Indexes)
        }
        JobKind::DropIndex { index } => find(Named::Index(index)).map(Work::Indexes),
        JobKind::Redistribute(Redistribution { table, .. }) => match table {
            Present::Sharded(table) => {
                find(Named::Table(*table)).map(|member| Work::Group(member.group))
            }
            Present::Ordinary(..) => None,
        },
        JobKind::CreateTablespace { .. } | JobKind::DropTablespace { .. } => None,
        JobKind::Rebalance(_)
        | JobKind::ReplaceNode { .. }
        | JobKind::RelieveNode { .. }
        | JobKind::RemoveNode { .. }
        | JobKind::DistributeTable { .. }
        | JobKind::PinPartition { .. }
        | JobKind::CreateRestorePoint => None,
    }
}

/// Moves of different partitions run concurrently, and a group whose tables get other partitions has replicas
/// meanwhile.
fn collides(one: Work, other: Work) -> bool {
    use Work::{Group, Indexes, Place, Replicas};
    match (one, other) {
        (Place(a, n) | Replicas(a, n), Place(b, m) | Replicas(b, m)) => (a, n) == (b, m),
        (Place(group, _) | Replicas(group, _), Indexes(of))
        | (Indexes(of), Place(group, _) | Replicas(group, _))
        | (Group(group), Indexes(of))
        | (Indexes(of), Group(group)) => group == of.group,
        (Indexes(one), Indexes(other)) => one.table == other.table,
        (Group(one), Group(other) | Place(other, _)) | (Place(other, _), Group(one)) => {
            one == other
        }
        (Group(_), Replicas(..)) | (Replicas(..), Group(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::jobs::JobCommand;

    fn movement(group: u64) -> JobKind {
        movement_of(group, 0)
    }

    fn movement_of(group: u64, partition: u16) -> JobKind {
        JobKind::MovePartition {
            part_name: String::new(),
            group: TableId(group),
            partition: PartitionNumber(partition),
            source: NodeId(1),
            destination: NodeId(2),
        }
    }

    fn index(table: u64) -> JobKind {
        JobKind::Reindex { table: TableId(table), relation: String::new(), index: None }
    }

    /// Jobs 1, 2, … of these kinds.
    fn jobs(kinds: &[JobKind]) -> Jobs {
        let mut jobs = Jobs::default();
        for (number, kind) in kinds.iter().enumerate() {
            let (key, owner) = (number.to_string(), "alice".to_owned());
            let (kind, home) = (kind.clone(), NodeId(1));
            jobs.apply_as_usual(JobCommand::Submit { key, kind, owner, home, at: 0 })
                .expect("accepted");
        }
        jobs
    }

    /// Tables 1 and 2 are colocated; index "i" is one of table 2.
    fn find(named: Named<'_>) -> Option<Member> {
        let (table, group) = match named {
            Named::Table(TableId(1)) => (1, 1),
            Named::Table(TableId(2)) | Named::Index("i") => (2, 1),
            Named::Table(TableId(3)) => (3, 3),
            _ => return None,
        };
        Some(Member { table: TableId(table), group: TableId(group) })
    }

    fn ahead(kinds: &[JobKind], job: u64) -> Option<JobId> {
        let jobs = jobs(kinds);
        ahead_of(jobs.get(JobId(job)).expect("it was submitted"), &jobs, find)
    }

    #[test]
    fn a_move_and_an_index_build_of_one_group_wait_for_the_older() {
        let dropping = JobKind::DropIndex { index: "i".to_owned() };
        let kinds = [index(2), movement(1), index(1), movement(3), dropping];
        assert_eq!(ahead(&kinds, 1), None);
        assert_eq!(ahead(&kinds, 2), Some(JobId(1)));
        assert_eq!(ahead(&kinds, 3), Some(JobId(2)));
        assert_eq!(ahead(&kinds, 4), None, "of another group");
        assert_eq!(ahead(&kinds, 5), Some(JobId(1)));
    }

    #[test]
    fn jobs_about_indexes_of_one_table_go_one_after_the_other() {
        assert_eq!(ahead(&[index(1), index(1)], 2), Some(JobId(1)));
        assert_eq!(ahead(&[index(1), index(2)], 2), None);
    }

    #[test]
    fn moves_of_different_partitions_go_on_beside_each_other() {
        assert_eq!(ahead(&[movement_of(1, 0), movement_of(1, 1)], 2), None);
        assert_eq!(ahead(&[movement_of(1, 1), movement_of(1, 1)], 2), Some(JobId(1)));
        assert_eq!(ahead(&[movement(1), index(9)], 2), None, "its table is gone");
    }

    #[test]
    fn tables_that_get_other_partitions_are_left_alone() {
        let redistribution = JobKind::Redistribute(Redistribution {
            table: Present::Sharded(TableId(2)),
            goal: crate::jobs::Goal::Sharded,
            relation: String::new(),
            distributed_by: None,
            num_parts: Some(4),
            colocate_with: None,
            replicas: None,
        });
        let replica = JobKind::CreateReplica {
            is_by_hand: false,
            part_name: String::new(),
            group: TableId(1),
            partition: PartitionNumber(0),
            source: NodeId(1),
            destination: NodeId(2),
        };
        let kinds =
            [redistribution.clone(), movement(1), index(1), movement(3), redistribution.clone()];
        let found = [2, 3, 4, 5].map(|job| ahead(&kinds, job));
        assert_eq!(found, [Some(JobId(1)), Some(JobId(1)), None, Some(JobId(1))]);
        assert_eq!(ahead(&[redistribution, replica.clone()], 2), None);
        assert_eq!(ahead(&[movement(1), replica], 2), Some(JobId(1)));
    }

    #[test]
    fn nobody_waits_for_a_job_that_is_over() {
        let mut jobs = jobs(&[index(1), movement(1)]);
        jobs.apply_as_usual(JobCommand::Cancel { job: JobId(1), at: 0 }).expect("accepted");
        let second = jobs.get(JobId(2)).expect("it was submitted");
        assert_eq!(ahead_of(second, &jobs, find), None);
    }
}
