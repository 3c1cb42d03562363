//! A running member: openraft, its store and its peers.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cluster::metadata::{Decided, NodeRecord};
use cluster::{Identity, NodeId};
use futures_util::FutureExt;
use openraft::SnapshotPolicy;
use openraft::rt::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::forwarding::{ASKING_CALLS, Forwarding, PROPOSING_CALLS};
use super::introduction::Newcomer;
use super::leader::ReadIndex;
use super::reachable::Calls;
use super::service::{Server, Surroundings};
use crate::error::RaftError;
use crate::local::{DdlView, Request, Response, RowLogsView};
use crate::network::{Gatekeeper, Network, Peers};
use crate::store::{Applied, Journal, LogStore, Shared, StateMachine};
use crate::timing::Timing;
use crate::type_config::{RaftMetrics, TypeConfig, raft_id};

type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Entries per message to a peer; their bytes have a limit of their own.
const ENTRIES_PER_MESSAGE: u64 = 300;
/// The timeout of a request for the leader's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time that a client may wait for a change.
const LONGEST_WATCH: Duration = Duration::from_secs(60);

pub(crate) struct Member {
    pub(crate) identity: Arc<Identity>,
    pub(crate) raft: Raft,
    pub(super) journal: Journal,
    pub(super) peers: Arc<Peers>,
    pub(super) gatekeeper: Arc<Gatekeeper>,
    pub(super) timing: Timing,
    pub(super) applied: watch::Receiver<Applied>,
    pub(super) decided: Shared,
    pub(super) server: Arc<Server>,
    pub(super) read_index: ReadIndex,
    /// Held shared while appending, and exclusively while the leadership is handed over.
    pub(super) appending: tokio::sync::RwLock<()>,
    /// When each peer has last called this node.
    pub(super) calls: Mutex<HashMap<NodeId, Calls>>,
    /// When this node last heard a leader, led, gave its vote or stood for election.
    pub(super) election_postponed: Mutex<std::time::Instant>,
    pub(super) proposals: Arc<Forwarding>,
    pub(super) questions: Arc<Forwarding>,
    /// Held by the leader while it changes the membership: openraft refuses a
    /// second change during a first.
    pub(super) membership: tokio::sync::Mutex<()>,
    /// Held by the leader while it decides about the promotion of a standby.
    pub(super) promoting: tokio::sync::Mutex<()>,
    /// The background tasks; ended before Raft is, so that an orderly stop looks like no failure.
    pub(super) watchers: Mutex<Vec<JoinHandle<()>>>,
    /// Whether the log has recorded the start of this incarnation.
    pub(super) has_begun: AtomicBool,
}

impl Member {
    /// Runs Raft on what a node has found in its store. Its state is not
    /// announced before [`Member::announce`].
    pub(super) async fn start(
        newcomer: &Newcomer,
        surroundings: &Surroundings,
    ) -> Result<Arc<Self>, RaftError> {
        let timing = surroundings.timing.clone();
        let config = openraft_config(surroundings)?;
        let Newcomer { identity, peers, gatekeeper, file, .. } = newcomer;
        let (identity, peers, file) = (identity.clone(), peers.clone(), file.clone());
        let journal = Journal::open(file.clone()).map_err(RaftError::storage)?;
        let machine = StateMachine::open(file, journal.clone()).map_err(RaftError::storage)?;
        let (applied, decided) = (machine.subscribe(), machine.decided());

        let network =
            Network { identity: identity.clone(), peers: peers.clone(), timing: timing.clone() };
        let proposals = Forwarding::new(&identity, &peers, PROPOSING_CALLS);
        let questions = Forwarding::new(&identity, &peers, ASKING_CALLS);
        let id = raft_id(identity.node_id);
        let log = LogStore::new(journal.clone());
        let raft = Raft::new(id, Arc::new(config), network, log, machine).await;
        let raft = raft.map_err(RaftError::storage)?;
        Ok(Arc::new(Member {
            identity,
            raft,
            journal,
            peers,
            gatekeeper: gatekeeper.clone(),
            timing,
            applied,
            decided,
            server: surroundings.server.clone(),
            read_index: ReadIndex::default(),
            appending: tokio::sync::RwLock::new(()),
            calls: Mutex::default(),
            election_postponed: Mutex::new(std::time::Instant::now()),
            proposals,
            questions,
            membership: tokio::sync::Mutex::new(()),
            promoting: tokio::sync::Mutex::new(()),
            watchers: Mutex::default(),
            has_begun: AtomicBool::new(false),
        }))
    }

    /// Hands over if this node leads, and ends Raft, or gives up waiting for that after
    /// `limit`.
    pub(super) async fn stop(&self, limit: Duration) {
        let watchers =
            std::mem::take(&mut *self.watchers.lock().unwrap_or_else(PoisonError::into_inner));
        watchers.iter().for_each(JoinHandle::abort);
        self.transfer_at_shutdown().await;
        timeout(limit, self.raft.shutdown()).await.ok();
        timeout(limit, self.journal.end()).await.ok();
    }

    /// Serves the requests that concern the log.
    pub(super) async fn handle(&self, request: Request) -> Result<Response, RaftError> {
        self.check_running()?;
        let now = Instant::now();
        match request {
            Request::Propose(_) | Request::TransferLeadership { .. } => {
                self.through_leader(request, now + self.timing.proposal).await
            }
            Request::AddMember { .. }
            | Request::RemoveMember { .. }
            | Request::TakeBack(_)
            | Request::SendLog(_) => {
                self.through_leader(request, now + self.timing.membership).await
            }
            Request::AcceptCopy { .. } => {
                self.through_leader(request, now + self.timing.proposal).await
            }
            Request::Confirm => self.confirm(now + self.timing.proposal).await,
            Request::LeaderStatus => self.through_leader(request, now + STATUS_TIMEOUT).await,
            Request::RowLogTails => self.row_log_tails(now + self.timing.proposal).await,
            Request::RowEntries { log, after, limit_ms } => {
                Ok(self.row_entries(log, after, limit_ms).await)
            }
            Request::RowLogs => Ok(Response::RowLogs(self.decided.row_logs(RowLogsView::of))),
            Request::Metadata => {
                let Applied { index, metadata, .. } = self.applied.borrow().clone();
                Ok(Response::Metadata { index, metadata })
            }
            Request::Standbys => {
                let metadata = self.applied.borrow().metadata.clone();
                let node = self.identity.node_id;
                if metadata
                    .incarnation_of(node)
                    .is_some_and(|incarnation| incarnation > self.server.incarnation)
                {
                    return Err(RaftError::EarlierIncarnation { node });
                }
                let standbys = metadata.standbys().iter().filter_map(|(id, standby)| {
                    Some((*id, metadata.node(*id)?.state, standby.clone()))
                });
                Ok(Response::Standbys(standbys.collect()))
            }
            Request::ReplicaNodes => {
                let metadata = self.applied.borrow().metadata.clone();
                let of = |member: &NodeRecord| {
                    let replicas = metadata.replica_nodes(member.id)?;
                    Some((member.id, member.state, replicas.clone()))
                };
                Ok(Response::ReplicaNodes(metadata.nodes().filter_map(of).collect()))
            }
            Request::WatchDdl { after, limit_ms } => {
                let mut applied = self.applied.clone();
                let limit = Duration::from_millis(limit_ms).min(LONGEST_WATCH);
                // After a timeout the current state is returned.
                timeout(limit, applied.wait_for(|applied| applied.news > after)).await.ok();
                let Applied { index, metadata, .. } = applied.borrow().clone();
                Ok(Response::Ddl(DdlView::of(index, &metadata)))
            }
            Request::NextDdl { after } => {
                let metadata = self.applied.borrow().metadata.clone();
                let next = metadata.ddl().after(after);
                Ok(Response::NextDdl(next.map(|(position, entry)| (position, entry.clone()))))
            }
            Request::Fates(tokens) => {
                let metadata = self.applied.borrow().metadata.clone();
                let fates = tokens.into_iter().map(|token| metadata.ddl().fate(token));
                Ok(Response::Fates(fates.collect()))
            }
            Request::AwaitMetadata { beyond, timeout_ms } => {
                let mut applied = self.applied.clone();
                let news = applied.wait_for(|applied| applied.news > beyond);
                // Without news the answer is what there is; the end of Raft is
                // seen by the next request.
                let limit = Duration::from_millis(timeout_ms);
                drop(timeout(limit, news).await);
                let Applied { index, metadata, .. } = self.applied.borrow().clone();
                Ok(Response::Metadata { index, metadata })
            }
            Request::Found { .. }
            | Request::Adopt { .. }
            | Request::Restore { .. }
            | Request::Recollect
            | Request::Forget { .. }
            | Request::Leave { .. }
            | Request::Status
            | Request::LogInWith(_)
            | Request::Rpc(_) => Err(RaftError::malformed("not a request for the log")),
        }
    }

    /// Learns from the leader what is committed and waits until it is applied
    /// here, and until the log knows of this start of the server.
    pub(super) async fn confirm(&self, deadline: Instant) -> Result<Response, RaftError> {
        let confirmed = self.through_leader(Request::Confirm, deadline).await?;
        let Response::Confirmed { index } = confirmed else {
            return Err(RaftError::malformed(format!("{confirmed:?}")));
        };
        let (mut applied, me) = (self.applied.clone(), self.identity.node_id);
        let incarnation = Some(self.server.incarnation);
        // Before that a copy of this data directory could not be told from it.
        let reached = applied.wait_for(|applied| {
            let metadata = &applied.metadata;
            // A copy that has taken the node's place is fenced again by a restart until the log has its start, too.
            let has_begun = self.has_begun.load(Ordering::Relaxed) || !metadata.has_end_of(me);
            let is_known = (metadata.incarnation_of(me) == incarnation && has_begun)
                || metadata.node(me).is_none();
            applied.index >= index && is_known
        });
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(confirmed),
            Ok(Err(_)) => Err(self.stop_reason()),
            Err(_) => Err(RaftError::timeout("applying the metadata log")),
        }
    }

    /// Whether the log has reached this node: it knows a membership.
    pub(super) fn is_initialized(&self) -> bool {
        let metrics = self.metrics();
        metrics.last_log_index.is_some()
            || metrics.last_applied.is_some()
            || metrics.membership_config.membership().nodes().next().is_some()
    }

    /// All that has been applied here.
    pub(super) fn decided(&self) -> (cluster::LogIndex, Decided) {
        let index = self.applied.borrow().index;
        (index, self.decided.all())
    }

    pub(super) fn metrics(&self) -> RaftMetrics {
        self.raft.metrics().borrow_watched().clone()
    }

    pub(super) fn check_running(&self) -> Result<(), RaftError> {
        if self.peers.is_removed() {
            return Err(RaftError::Removed { node: self.identity.node_id });
        }
        let mut metrics = self.raft.metrics();
        let has_failed = metrics.borrow_and_update().running_state.is_err();
        // A task that has panicked reports nothing, but closes the channel.
        if has_failed || matches!(metrics.changed().now_or_never(), Some(Err(_))) {
            Err(self.stop_reason())
        } else {
            Ok(())
        }
    }

    /// Why Raft does not run any more.
    pub(super) fn stop_reason(&self) -> RaftError {
        match self.metrics().running_state {
            Ok(()) => RaftError::stopped("its task ended"),
            Err(fatal) => RaftError::stopped(fatal),
        }
    }
}

fn openraft_config(surroundings: &Surroundings) -> Result<openraft::Config, RaftError> {
    let Surroundings { timing, snapshot_after, .. } = surroundings;
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let config = openraft::Config {
        cluster_name: "shardman".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        // The end of this range is openraft's leader lease.
        election_timeout_min: millis(timing.vote),
        election_timeout_max: millis(timing.leader_lease),
        // See `hold_elections`.
        enable_elect: false,
        // A leader that was restarted would raise its term, and depose the one that was elected meanwhile.
        enable_leader_restore: Some(false),
        install_snapshot_timeout: millis(timing.snapshot),
        max_payload_entries: ENTRIES_PER_MESSAGE,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(*snapshot_after),
        max_in_snapshot_log_to_keep: snapshot_after / 2,
        ..openraft::Config::default()
    };
    config.validate().map_err(RaftError::stopped)
}
