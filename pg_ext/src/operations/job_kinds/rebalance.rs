//! Several moves, some at the same time, each a job of its own.

use cluster::LogIndex;
use cluster::jobs::{JobCommand, JobId, JobKind, RebalanceGoal};
use cluster::metadata::Metadata;
use cluster::rebalance::{Campaign, CampaignStep, PlannedMove};
use pg::wait::WaitEvent;
use pg::{Report, transaction, wait};
use serde::{Deserialize, Serialize};

use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::order::{key_of, moves_of};
use crate::jobs::{self, log};
use crate::node::log_client::{ask_log, local_metadata};
use crate::operations::moves;
use crate::partitions::lookup;
use crate::settings;
use crate::timeouts::{REBALANCE_LOG_WAIT_TIMEOUT, REBALANCE_RETRY_INTERVAL};

/// The job that moves partitions until their placement meets a goal.
pub struct Rebalance(pub RebalanceGoal);

/// The job's saved state.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// When the campaign began. A resumed job starts over, with other moves.
    began: i64,
    campaign: Campaign,
}

impl Kind for Rebalance {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let State { mut began, mut campaign } = driving.state()?;
        if campaign.is_new() {
            began = log::now();
        }
        let mut seen = LogIndex(0);
        loop {
            let (index, metadata) = ask_log(seen, REBALANCE_LOG_WAIT_TIMEOUT)?;
            pg::worker::reread_settings();
            let status = |job: JobId| metadata.jobs().get(job).map(|job| job.status);
            match campaign.next(status, settings::max_parallel_moves()) {
                CampaignStep::Wait => {
                    seen = index;
                    continue;
                }
                CampaignStep::Plan { has_failed } => {
                    // A moved partition is smaller than it was, so balancing by size would never end.
                    let is_enough = self.0.by_size && !campaign.is_new() && !has_failed;
                    if has_failed {
                        wait::pause(WaitEvent::Job, REBALANCE_RETRY_INTERVAL);
                    }
                    let plan = match is_enough {
                        true => Vec::new(),
                        false => transaction::in_transaction(|| moves::plan_moves(&self.0))?,
                    };
                    campaign.take(plan, status);
                }
                CampaignStep::Begin(moves) => {
                    let owner = driving.job().owner.clone();
                    for (number, one) in moves {
                        // If this step is repeated, the same key yields the same job.
                        let key = format!("{}{began} {number}", key_of(driving.job().id));
                        let job = job_of(&one)?;
                        let job = jobs::submit_as(job, key, owner.clone(), one.destination)?;
                        campaign.begun(number, job);
                    }
                }
                CampaignStep::Finish(left) => {
                    let left = left.iter().map(|(one, job)| described(one, *job, &metadata));
                    let left = left.collect::<Result<Vec<_>, Report>>()?;
                    return Ok(Next::Finished(left.join("; ")));
                }
            }
            driving.save(&State { began, campaign: campaign.clone() })?;
        }
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let metadata = local_metadata()?;
        for job in moves_of(driving.job().id, metadata.jobs()) {
            log::change(JobCommand::Cancel { job: job.id, at: log::now() })?;
        }
        Ok(Next::Finished(String::new()))
    }
}

fn job_of(one: &PlannedMove) -> Result<JobKind, Report> {
    let PlannedMove { group, partition, source, destination, .. } = *one;
    let part_name = transaction::in_transaction(|| lookup::part_name(group, partition))?;
    Ok(JobKind::MovePartition { part_name, group, partition, source, destination })
}

/// Describes a move that did not happen, and why.
fn described(one: &PlannedMove, job: Option<JobId>, metadata: &Metadata) -> Result<String, Report> {
    let part_name = transaction::in_transaction(|| lookup::part_name(one.group, one.partition))?;
    let from_to = format!("from node {} to node {}", one.source, one.destination);
    Ok(match job.and_then(|job| metadata.jobs().get(job)) {
        Some(job) => format!(
            "{part_name} did not move {from_to}: job {} {}: {}",
            job.id,
            job.status.as_str(),
            job.message
        ),
        None => format!("{part_name} did not move {from_to}"),
    })
}
