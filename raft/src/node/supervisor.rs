//! The timers that the state machine lacks: a node renews its DDL lock and its lease, and the leader revokes a lock
//! that is not renewed and marks silent members down.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant as StdInstant};

use cluster::NodeId;
use cluster::ddl_log::{DdlCommand, Token};
use cluster::lease::{Directions, LEAST_VOTERS, Silence};
use cluster::metadata::{LogVersion, Metadata, MetadataCommand, NodeState, Outcome};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::election::hold_elections;
use super::member::Member;
use super::pauses::Pauses;
use super::reachable::stay_reachable;
use crate::error::RaftError;
use crate::event::{Announcer, Event, Level};
use crate::local::{Request, Response};
use crate::store::Applied;

/// The interval between two checks.
const TICK: Duration = Duration::from_millis(250);
/// A member calls the leader at least this often, whatever its settings. The leader takes one that stops for cut off.
const LONGEST_CALL_INTERVAL: Duration = Duration::from_secs(1);

/// What the leader has seen since it leads.
struct Watch {
    term: u64,
    since: StdInstant,
    /// Since when there are enough voters for leases, so that members have to call the leader.
    calls_due_since: StdInstant,
    /// The token as it was when it last changed, and when that was.
    token: Option<(Token, StdInstant)>,
    /// When a member was last seen to be active: one that has just returned
    /// gets its time.
    active: HashMap<NodeId, StdInstant>,
}

impl Member {
    /// Starts the tasks that supervise the DDL lock, leases, members and elections until [`Member::stop`].
    pub(super) fn start_supervision(self: &Arc<Self>, announcer: &Arc<Announcer>) {
        let renewing = tokio::spawn(renew_ddl_lock(self.clone()));
        let leading = tokio::spawn(supervise_members(self.clone(), announcer.clone()));
        let leasing = tokio::spawn(maintain_lease(self.clone()));
        let registering = tokio::spawn(begin_incarnation(self.clone(), announcer.clone()));
        let mut watchers = self.watchers.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let announcing = tokio::spawn(announce_server(self.clone()));
        let reachable = tokio::spawn(stay_reachable(self.clone(), announcer.clone()));
        let electing = tokio::spawn(hold_elections(self.clone()));
        watchers.extend([renewing, leading, leasing, registering, announcing, reachable, electing]);
    }

    fn is_down(&self) -> bool {
        let metadata = self.applied.borrow().metadata.clone();
        let own = metadata.node(self.identity.node_id);
        own.is_some_and(|own| own.state == NodeState::Down)
    }

    /// The length of this node's next lease; `None` if it needs none.
    fn lease(&self) -> Option<Duration> {
        let has_followers = self.applied.borrow().metadata.has_followers(self.identity.node_id);
        self.server.limits.leases().length(self.voters_wanted(), has_followers)
    }

    async fn propose(&self, command: MetadataCommand) -> Result<Outcome, RaftError> {
        let deadline = Instant::now() + self.timing.proposal;
        match self.through_leader(Request::Propose(command), deadline).await? {
            Response::Proposed { outcome, .. } => Ok(outcome),
            other => Err(RaftError::malformed(format!("{other:?}"))),
        }
    }
}

/// Renews the DDL lock while a transaction of this node holds it, and releases it if none wants it.
async fn renew_ddl_lock(member: Arc<Member>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut renewed = StdInstant::now();
    loop {
        ticks.tick().await;
        let Some(token) = member.applied.borrow().metadata.ddl().token() else { continue };
        if token.holder.node != member.identity.node_id {
            continue;
        }
        let incarnation = member.server.incarnation;
        let command = if token.holder.incarnation < incarnation {
            DdlCommand::BeginIncarnation { node: token.holder.node, incarnation }
        } else if !(member.server.is_wanted)(token.holder.request) {
            DdlCommand::GiveUpToken { token: token.id, void: Vec::new() }
        } else if renewed.elapsed() >= member.timing.token_renewal {
            DdlCommand::RenewToken { token: token.id }
        } else {
            continue;
        };
        // Without a leader the next check tries again; if it comes too late the token is lost, and the log says so when
        // its holder wants to use it.
        if member.propose(MetadataCommand::Ddl(command)).await.is_ok() {
            renewed = StdInstant::now();
        }
    }
}

/// Records this incarnation in the log. The log may know better: the peers that recognised this node may have been
/// behind.
async fn begin_incarnation(member: Arc<Member>, announcer: Arc<Announcer>) {
    let (node, incarnation) = (member.identity.node_id, member.server.incarnation);
    loop {
        let deadline = Instant::now() + member.timing.proposal;
        if let Ok(Response::Confirmed { index }) =
            member.through_leader(Request::Confirm, deadline).await
        {
            let mut applied = member.applied.clone();
            // The state machine ends with Raft, and with it this task.
            let Ok(applied) = applied
                .wait_for(|applied| applied.index >= index)
                .await
                .map(|applied| applied.clone())
            else {
                return;
            };
            let known = applied.metadata.incarnation_of(node);
            if !member.server.has_run(known, &announcer).await {
                let reason = RaftError::OldCopy { node };
                return announcer.send(Event::Failed(reason.to_string()));
            }
            // A restart must find the log in which this server has replaced the node, not its beginning.
            member.journal.remembered(applied.index.0).await;
            if let Err(error) = (member.server.caught_up)() {
                return announcer.send(Event::Failed(RaftError::storage(error).to_string()));
            }
            if known == Some(incarnation) && !applied.metadata.has_end_of(node) {
                return member.has_begun.store(true, Ordering::Relaxed);
            }
            let begin = MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node, incarnation });
            // The loop checks again: an answer may be lost, or the node not be in the log yet.
            member.propose(begin).await.ok();
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Records this server's system identifier and major version in the log if they differ, once all members can read that
/// entry.
async fn announce_server(member: Arc<Member>) {
    let (node, major) = (member.identity.node_id, member.server.major);
    let system_identifier = member.identity.system_identifier;
    let mut applied = member.applied.clone();
    let is_unrecorded = |applied: &Applied| {
        let metadata = &applied.metadata;
        metadata.version() >= LogVersion(2)
            && metadata.node(node).is_some()
            && !metadata.knows_server(node, system_identifier, major)
    };
    // The state machine ends with Raft, and with it this task.
    while applied.wait_for(is_unrecorded).await.is_ok() {
        let note = MetadataCommand::NoteServer { node, system_identifier, major };
        // The loop checks again: an answer may be lost.
        member.propose(note).await.ok();
        tokio::time::sleep(TICK).await;
    }
}

/// Renews this node's lease through the leader, which asks a majority, for as long as leases are wanted. The lease
/// counts from the question on. A node that finds itself marked down, in what was decided by then, gets none.
async fn maintain_lease(member: Arc<Member>) {
    let mut last_call = StdInstant::now();
    loop {
        let voters = member.voters_wanted();
        let Some(lease) = member.lease().filter(|_| voters > 0) else {
            if voters > 0 {
                (member.server.renew_lease)(None);
            }
            let next = Instant::now() + TICK;
            if voters >= LEAST_VOTERS && last_call.elapsed() >= LONGEST_CALL_INTERVAL {
                last_call = StdInstant::now();
                // The leader's settings may expect requests for leases. The answer is of no use.
                member.through_leader(Request::Confirm, next).await.ok();
            }
            tokio::time::sleep_until(next).await;
            continue;
        };
        let (asked, deadline) = (StdInstant::now(), Instant::now() + lease);
        if member.confirm(deadline).await.is_ok() && !member.is_down() {
            // The node may have got followers by what was decided meanwhile.
            let lease = member.lease().map_or(lease, |now| now.min(lease));
            (member.server.renew_lease)(Some(asked + lease));
            // What is left of the lease at any time has to outlast an election.
            tokio::time::sleep_until(
                (asked + (lease / 6).clamp(TICK, LONGEST_CALL_INTERVAL)).into(),
            )
            .await;
        } else {
            if member.is_unreached_learner() {
                // A member that was removed learns of that only by a call.
                member.meet_voters().await;
            }
            // Retry soon: clients wait for the lease.
            tokio::time::sleep(TICK).await;
        }
    }
}

async fn supervise_members(member: Arc<Member>, announcer: Arc<Announcer>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut watch: Option<Watch> = None;
    let mut pauses = Pauses::default();
    let mut last_check = StdInstant::now();
    let mut with_followers = HashMap::new();
    loop {
        ticks.tick().await;
        let now = StdInstant::now();
        let term = member.metrics().current_term;
        let is_leading = member.check_leading().is_ok();
        // Another leader may have granted leases in another term, so silence is counted from the start again.
        watch.take_if(|watch| watch.term != term);
        // Within a term, a majority that answers late only suspends the count: on a busy cluster it would never end.
        let listened = if watch.is_some() && !is_leading { Duration::ZERO } else { TICK };
        pauses.record(now, now.duration_since(last_check).saturating_sub(listened));
        last_check = now;
        note_followers(&mut with_followers, &member.applied.borrow().metadata, now);
        if !is_leading {
            continue;
        }
        member.reconcile_addresses().await;
        member.reconcile_voters().await;
        let watch = watch.get_or_insert_with(|| Watch {
            term,
            since: now,
            calls_due_since: now,
            token: None,
            active: HashMap::new(),
        });
        let Applied { metadata, .. } = member.applied.borrow().clone();
        for command in watch.check(&member, &metadata, &pauses, &with_followers, now) {
            if let MetadataCommand::MarkDown { node } = &command {
                let message =
                    format!("node {node} has been silent for too long: it is marked down");
                announcer.log(Level::Warning, message);
            }
            // If the leadership was lost, the next leader checks for itself.
            member.propose(command).await.ok();
            last_check = StdInstant::now();
        }
    }
}

/// Records since when each node is known to have followers.
fn note_followers(since: &mut HashMap<NodeId, StdInstant>, metadata: &Metadata, now: StdInstant) {
    since.retain(|node, _| metadata.has_followers(*node));
    for node in metadata.nodes().filter(|node| metadata.has_followers(node.id)) {
        since.entry(node.id).or_insert(now);
    }
}

impl Watch {
    fn check(
        &mut self,
        member: &Member,
        metadata: &Metadata,
        pauses: &Pauses,
        with_followers: &HashMap<NodeId, StdInstant>,
        now: StdInstant,
    ) -> Vec<MetadataCommand> {
        let mut commands = Vec::new();
        let token = metadata.ddl().token();
        if self.token.map(|(seen, _)| seen) != token {
            self.token = token.map(|token| (token, now));
        }
        if let Some((Token { id, renewals, .. }, since)) = self.token
            && pauses.silence(since, now) > member.timing.token_lifetime
        {
            let expire = DdlCommand::ExpireToken { token: id, renewals };
            commands.push(MetadataCommand::Ddl(expire));
        }
        let readable = metadata.readable_by_all(|node| match node {
            node if node == member.identity.node_id => Some(LogVersion::OURS),
            node => member.peers.version_of(node),
        });
        if let Some(to) = readable.filter(|to| *to > metadata.version()) {
            commands.push(MetadataCommand::RaiseVersion { to });
        }
        let (leases, voters) = (member.server.limits.leases(), member.voters_wanted());
        if voters < LEAST_VOTERS {
            self.calls_due_since = now;
        }
        for node in metadata.nodes() {
            if node.state != NodeState::Active || node.id == member.identity.node_id {
                self.active.remove(&node.id);
                continue;
            }
            let active_since = *self.active.entry(node.id).or_insert(now);
            let heard = member.peers.last_heard(node.id).unwrap_or(active_since);
            let silence = Silence {
                since_heard: pauses.silence(heard, now),
                since_granted: pauses.silence(heard.max(active_since).max(self.since), now),
                with_followers: with_followers.get(&node.id).map_or(Duration::ZERO, |at| now - *at),
                can_fail_over: metadata.is_replaceable(node.id),
            };
            let asked = member.last_request_of(node.id).unwrap_or(active_since);
            let answered = member.peers.last_answer_of(node.id).unwrap_or(active_since);
            let directions = Directions {
                since_answered: pauses.silence(answered, now),
                since_asked: pauses.silence(asked.max(active_since).max(self.calls_due_since), now),
            };
            // If no majority reaches this leader, the fault is its own, and it hands the leadership over.
            let is_cut_off = leases.is_cut_off(silence, directions, voters, metadata.version())
                && member.is_called_by_majority();
            if is_cut_off || leases.is_lost(silence, voters, metadata.version()) {
                commands.push(MetadataCommand::MarkDown { node: node.id });
            }
        }
        commands
    }
}
