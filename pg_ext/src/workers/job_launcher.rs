//! The launcher of a node: it sees every change of the log and starts and ends
//! the workers of jobs.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::time::Instant;

use cluster::jobs::{
    Action, JobAnswer, JobCommand, JobId, JobKind, Jobs, Outlook, Role, Running, TaskStatus,
    decide, makes_room, restore_point_due,
};
use cluster::metadata::{Metadata, NodeState};
use cluster::{LogIndex, NodeId};
use pg::session::current_user;
use pg::{Report, transaction};
use pgrx::bgworkers::BackgroundWorker;
use pgrx::prelude::*;

use super::job;
use super::statistics::Refresher;
use super::sweep::Sweeper;
use crate::ddl::ranges;
use crate::ha::replicas;
use crate::jobs::order::older_job;
use crate::jobs::{self, log, submit_as};
use crate::node::identity::my_identity_if_any;
use crate::node::log_client::ask_log;
use crate::node::serving;
use crate::node::worker::{self, LastError};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::autonomous_pool::AutonomousPool;
use crate::timeouts::{
    JOB_LAUNCHER_POLL_INTERVAL, JOB_LAUNCHER_RETRY_INTERVAL, JOB_NODE_SILENCE_TIMEOUT,
    JOB_PROBE_INTERVAL, JOB_PROBE_TIMEOUT, JOB_WORKER_RETRY_INTERVAL,
};
use crate::{catalog, settings};

/// Registers the launcher. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman job launcher", "shardman_job_launcher_main");
}

pg::worker_main!(shardman_job_launcher_main, worker::run(launch_jobs));

fn launch_jobs() {
    let mut launcher = Launcher::default();
    let mut last_error = LastError::default();
    worker::end_orphans(job::TYPE);
    worker::repeat(|| {
        let is_member = last_error.note("could not look at jobs", launcher.pass());
        (is_member != Some(true)).then_some(JOB_LAUNCHER_RETRY_INTERVAL)
    });
}

#[derive(Default)]
struct Launcher {
    seen: LogIndex,
    workers: worker::Workers<Running>,
    /// When the server had no worker to spare.
    full_since: Option<Instant>,
    /// The last job for which the lack of workers was logged.
    logged_full: Option<JobId>,
    probes: Probes,
    statistics: Refresher,
    replicas: replicas::Reconciler,
    retention: ranges::Reconciler,
    sweeper: Sweeper,
}

impl Launcher {
    /// Waits briefly for a change of the log, then starts and stops workers. False if this server is in no cluster.
    fn pass(&mut self) -> Result<bool, Report> {
        let is_ready = transaction::in_transaction(|| Ok(catalog::is_installed()))?;
        let identity = if is_ready { my_identity_if_any()? } else { None };
        let Some(identity) = identity else {
            if is_ready {
                self.sweeper.sweep_if_due(&Jobs::default(), false);
            }
            return Ok(false);
        };
        let me = identity.node_id;
        self.statistics.refresh_if_due()?;
        let (index, metadata) =
            transaction::catching_errors(|| ask_log(self.seen, JOB_LAUNCHER_POLL_INTERVAL))?;
        self.seen = index;
        if metadata.node(me).is_some_and(|it| it.state == NodeState::Active) {
            submit_restore_point(&metadata, me)?;
            self.replicas.supervise(&metadata, me)?;
            self.retention.look(&metadata, me);
        }
        if self.workers.reap() {
            self.full_since = None;
        }
        // Schema changes that this node has yet to apply may need what a sweep would remove.
        if serving::is_serving() {
            let has_tasks = self.workers.tasks().any(|it| matches!(it.role, Role::Task { .. }));
            self.sweeper.sweep_if_due(metadata.jobs(), has_tasks);
        }
        let is_witness = metadata.node(me).is_some_and(|it| it.state == NodeState::Witness);
        let is_done = metadata.jobs().all().all(|job| job.status.is_over());
        if is_witness || (is_done && self.workers.is_empty()) {
            self.probes = Probes::default();
            return Ok(true);
        }
        self.probes.probe_all(&metadata, me);
        let reachable: Vec<_> = metadata
            .nodes()
            .filter(|node| node.state == NodeState::Active)
            .map(|node| node.id)
            .filter(|node| *node == me || !self.probes.is_unreachable(*node))
            .collect();
        let running: Vec<_> = self.workers.tasks().collect();
        let waiting = waiting(metadata.jobs())?;
        let outlook = Outlook {
            me,
            jobs: metadata.jobs(),
            running: &running,
            reachable: &reachable,
            waiting: &waiting,
            max_driven: settings::max_running_jobs(),
        };
        for action in decide(&outlook) {
            transaction::catching_errors(|| self.act(action, &outlook))?;
        }
        Ok(true)
    }

    fn act(&mut self, action: Action, outlook: &Outlook<'_>) -> Result<(), Report> {
        let is_full =
            self.full_since.is_some_and(|since| since.elapsed() < JOB_WORKER_RETRY_INTERVAL);
        match action {
            // A claim is an entry of the log, which triggers the next pass.
            Action::Claim { .. } | Action::Start(_) if is_full => {}
            Action::Claim { job, after } => {
                let (node, at) = (outlook.me, jobs::now());
                let claimed = log::propose(JobCommand::Claim { job, node, after, at })?;
                // Refused: another node was faster.
                if let Ok(Some(JobAnswer::Claimed { attempt })) = claimed.answer {
                    self.start(Running { job, role: Role::Driver { attempt } }, outlook);
                }
            }
            Action::Start(running) => self.start(running, outlook),
            Action::Stop(running) => self.workers.terminate(running),
        }
        Ok(())
    }

    /// Starts a worker. If none is free, the job waits; a worker that is only waiting itself is ended to make room.
    fn start(&mut self, running: Running, outlook: &Outlook<'_>) {
        if self.workers.start(running, job::describe) {
            return;
        }
        self.full_since = Some(Instant::now());
        match makes_room(outlook, running) {
            Some(waiting) => self.workers.terminate(waiting),
            None if self.logged_full.replace(running.job) != Some(running.job) => {
                warning!(
                    "shardman: job {} waits for a free background worker; more max_worker_processes let more be done at a time",
                    running.job
                );
                report_lack_of_workers(running, outlook);
            }
            None => {}
        }
    }
}

/// Records in the job's status that it waits for a worker.
fn report_lack_of_workers(running: Running, outlook: &Outlook<'_>) {
    let Some(job) = outlook.jobs.get(running.job) else { return };
    let (id, node) = (job.id, outlook.me);
    let message = format!(
        "waits for a free background worker on node {node}; raise max_worker_processes there"
    );
    let command = match running.role {
        // The message keeps the reason for the job's failure.
        Role::Driver { .. } if job.ending.is_some() => return,
        Role::Driver { attempt } => {
            JobCommand::Save { job: id, attempt, state: job.state.clone(), message }
        }
        Role::Task { round } => {
            let status = TaskStatus::Waiting;
            JobCommand::Report { job: id, round, node, status, detail: message }
        }
    };
    if let Err(report) = log::change(command) {
        log!("shardman: job {id} cannot say what it waits for: {}", report.message);
    }
}

/// Submits a job for a restore point, if one is due by this node's setting.
fn submit_restore_point(metadata: &Metadata, me: NodeId) -> Result<(), Report> {
    let interval = settings::restore_point_interval().as_micros();
    let interval = i64::try_from(interval).unwrap_or(i64::MAX);
    let Some(key) = restore_point_due(metadata.jobs(), interval, log::now()) else { return Ok(()) };
    let owner = transaction::in_transaction(|| Ok(current_user()))?;
    transaction::catching_errors(|| submit_as(JobKind::CreateRestorePoint, key, owner, me))
        .map(drop)
}

/// Jobs that have to wait for others, as far as this node knows tables.
fn waiting(jobs: &Jobs) -> Result<Vec<JobId>, Report> {
    transaction::in_transaction(|| {
        let live = jobs.all().filter(|job| !job.status.is_over());
        let mut waiting = Vec::new();
        for job in live {
            if older_job(job, jobs)?.is_some() {
                waiting.push(job.id);
            }
        }
        Ok(waiting)
    })
}

/// Tracks whether the nodes that jobs depend on are reachable.
#[derive(Default)]
struct Probes {
    sessions: AutonomousPool,
    /// Since when a node has not answered.
    silent: HashMap<NodeId, Instant>,
    last: Option<Instant>,
}

impl Probes {
    /// Probes all other nodes, if another node is to drive a job.
    fn probe_all(&mut self, metadata: &Metadata, me: NodeId) {
        let depends = metadata
            .jobs()
            .all()
            .any(|job| !job.status.is_over() && job.driver.unwrap_or(job.home) != me);
        if !depends || self.last.is_some_and(|at| at.elapsed() < JOB_PROBE_INTERVAL) {
            return;
        }
        let probed = BackgroundWorker::transaction(AssertUnwindSafe(|| {
            let registry = catalog::registry()?;
            self.sessions.keep_only(registry.members());
            for member in registry.members().iter().filter(|it| it.is_active && it.id != me) {
                match self.probe(member) {
                    Ok(()) => drop(self.silent.remove(&member.id)),
                    Err(_) => {
                        self.sessions.close(member.id);
                        self.silent.entry(member.id).or_insert_with(Instant::now);
                    }
                }
            }
            Ok::<_, Report>(())
        }));
        if let Err(report) = probed {
            log!("shardman: could not look at the other nodes: {}", report.message);
        }
        self.last = Some(Instant::now());
    }

    fn probe(&mut self, member: &catalog::Member) -> Result<(), Report> {
        let open = |member: &_| AutonomousConnection::to_active_member(member, JOB_PROBE_TIMEOUT);
        let session = self.sessions.get(member, open)?;
        session.ask("SELECT 1").map(drop)
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        self.silent.get(&node).is_some_and(|since| since.elapsed() >= JOB_NODE_SILENCE_TIMEOUT)
    }
}
