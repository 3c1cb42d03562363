//! Scheduling of automatic jobs.

use super::{Job, JobKind, JobStatus, Jobs};
use crate::{NodeId, PartitionNumber, TableId};

/// Replicas that are made at the same time.
const REPLICAS_AT_ONCE: usize = 2;
/// A replica that could not be made is tried again after this time, in microseconds.
const REPLICA_RETRY_MICROS: i64 = 30_000_000;

/// The key of the restore point that is due `now`, if one is to be created every `interval`;
/// both in microseconds, counted from the beginning of 1970. All nodes submit it under the
/// same key, which makes it one.
pub fn restore_point_due(jobs: &Jobs, interval: i64, now: i64) -> Option<String> {
    let slot = now.checked_div(interval)?;
    let is_made_or_under_way = jobs.all().any(|job| {
        matches!(job.kind, JobKind::CreateRestorePoint)
            && (!job.status.is_over() || job.submitted_at / interval >= slot)
    });
    (!is_made_or_under_way).then(|| format!("restore point {slot} every {interval}"))
}

/// How many more replicas may be made at the same time as those that are being made.
pub fn room_for_replicas(jobs: &Jobs) -> usize {
    let makes_one =
        |job: &&Job| !job.status.is_over() && matches!(job.kind, JobKind::CreateReplica { .. });
    REPLICAS_AT_ONCE.saturating_sub(jobs.all().filter(makes_one).count())
}

/// Whether a missing replica may be made `now`: no job works on its partition, and the same replica has not just failed.
/// `nodes` are its source and its destination.
pub fn may_make_replica(
    jobs: &Jobs,
    place: (TableId, PartitionNumber),
    nodes: [NodeId; 2],
    now: i64,
) -> bool {
    jobs.all().all(|job| match job.kind {
        JobKind::CreateReplica { group, partition, source, destination, .. }
            if (group, partition) == place =>
        {
            let has_failed = job.status == JobStatus::Failed && [source, destination] == nodes;
            let is_recent = job.ended_at.is_none_or(|at| at + REPLICA_RETRY_MICROS >= now);
            job.status.is_over() && !(has_failed && is_recent)
        }
        JobKind::MovePartition { group, partition, .. } if (group, partition) == place => {
            job.status.is_over()
        }
        _ => true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::{JobCommand, JobId};

    #[test]
    fn a_replica_is_made_once_at_a_time_and_after_a_failure_not_at_once() {
        let (group, partition) = (TableId(1), PartitionNumber(0));
        let mut jobs = Jobs::default();
        let (source, destination, home) = (NodeId(1), NodeId(2), NodeId(1));
        let is_due = |jobs: &Jobs, now| {
            may_make_replica(jobs, (group, partition), [source, destination], now)
        };
        assert!(is_due(&jobs, 0) && room_for_replicas(&jobs) == REPLICAS_AT_ONCE);
        let part_name = "shard_1_t_0".to_owned();
        let kind = JobKind::CreateReplica {
            part_name,
            group,
            partition,
            source,
            destination,
            is_by_hand: false,
        };
        let (key, owner) = ("k".to_owned(), "postgres".to_owned());
        let job = JobId(1);
        for command in [
            JobCommand::Submit { key, kind, owner, home, at: 0 },
            JobCommand::Claim { job, node: home, after: 0, at: 0 },
        ] {
            jobs.apply_as_usual(command).expect("accepted");
            assert!(!is_due(&jobs, i64::MAX) && room_for_replicas(&jobs) == REPLICAS_AT_ONCE - 1);
        }
        assert!(
            may_make_replica(&jobs, (group, PartitionNumber(1)), [source, destination], 0),
            "another partition"
        );
        let message = "no".to_owned();
        jobs.apply_as_usual(JobCommand::Fail { job, attempt: 1, message }).expect("accepted");
        let left_out = String::new();
        let finish = JobCommand::Finish { job, attempt: 1, left_out, at: 10 };
        jobs.apply_as_usual(finish).expect("accepted");
        assert!(!is_due(&jobs, 11) && is_due(&jobs, 11 + REPLICA_RETRY_MICROS));
        let promoted = [NodeId(3), destination];
        assert!(may_make_replica(&jobs, (group, partition), promoted, 11), "another source");
    }

    #[test]
    fn a_restore_point_is_due_once_in_each_interval_and_never_beside_another() {
        let mut jobs = Jobs::default();
        let submit = |jobs: &mut Jobs, at| {
            let key = restore_point_due(jobs, 100, at).expect("it is due");
            let (kind, owner) = (JobKind::CreateRestorePoint, "postgres".to_owned());
            let submit = JobCommand::Submit { key, kind, owner, home: NodeId(1), at };
            jobs.apply_as_usual(submit).expect("accepted");
        };
        let is_due = |jobs: &Jobs, at| restore_point_due(jobs, 100, at).is_some();
        submit(&mut jobs, 250);
        assert!(!is_due(&jobs, 299) && !is_due(&jobs, 300), "one is under way");
        jobs.apply_as_usual(JobCommand::Cancel { job: JobId(1), at: 260 }).expect("accepted");
        assert!(!is_due(&jobs, 299) && is_due(&jobs, 300));
        submit(&mut jobs, 310);
        assert_eq!(jobs.all().count(), 2);
        assert_eq!(restore_point_due(&Jobs::default(), 0, 300), None, "it is switched off");
    }
}
