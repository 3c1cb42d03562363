//! A leader that can call its peers, but that no majority can call, gives up the leadership.
//!
//! Raft notices only a leader that has stopped sending. This thread sends by connections of its own,
//! but receives through the server's backends, which may all be blocked: behind a lock on a
//! catalogue, for example. The other nodes would then keep their leader, get no lease from it, and
//! stop serving.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::lease::LEAST_VOTERS;
use cluster::metadata::LogVersion;
use cluster::standby_sync::DISCONNECT_TIMEOUT;
use tokio::time::{sleep, timeout};

use super::Member;
use super::introduction::PROBE_TIMEOUT;
use crate::event::{Announcer, Level};
use crate::network::{Ask, Lane, Reply, ask};
use crate::type_config::node_id;

/// The interval between two checks.
const TICK: Duration = Duration::from_millis(250);
/// How long a leader may go without being called where nodes ask for no leases.
const QUIET_WITHOUT_LEASES: Duration = Duration::from_secs(3);

/// When a peer has last called this node.
#[derive(Clone, Copy)]
pub(super) struct Calls {
    any: Instant,
    /// The last call with requests for the leader, such as one for a lease.
    with_requests: Option<Instant>,
}

/// Hands the leadership over whenever this node leads and its peers cannot reach it.
pub(super) async fn stay_reachable(member: Arc<Member>, announcer: Arc<Announcer>) {
    let mut leads_since = None;
    loop {
        sleep(TICK).await;
        if member.check_leading().is_err() {
            leads_since = None;
            continue;
        }
        let since = *leads_since.get_or_insert_with(Instant::now);
        if since.elapsed() < member.longest_quiet() || member.is_called_by_majority() {
            continue;
        }
        let Some(successor) = member.voter_that_cannot_call().await else { continue };
        let message = format!(
            "node {successor} cannot reach this node: the leadership of the metadata log is handed over"
        );
        announcer.log(Level::Warning, message);
        // The new leader cannot tell this node of its election, so the end is not waited for long.
        let handed_over = timeout(member.timing.leader_lease, member.hand_over(Some(successor)));
        if let Ok(Err(error)) = handed_over.await {
            announcer.log(Level::Warning, format!("could not hand the leadership over: {error}"));
        }
        leads_since = None;
    }
}

impl Member {
    /// Records that a peer's message has reached this node.
    pub(super) fn record_call(&self, from: NodeId, ask: &Ask) {
        let (now, mut calls) =
            (Instant::now(), self.calls.lock().unwrap_or_else(PoisonError::into_inner));
        let earlier = calls.get(&from).and_then(|it| it.with_requests);
        let with_requests = matches!(ask, Ask::Forward { .. }).then_some(now).or(earlier);
        calls.insert(from, Calls { any: now, with_requests });
    }

    /// When a peer has last sent requests for the leader.
    pub(super) fn last_request_of(&self, node: NodeId) -> Option<Instant> {
        self.calls_of(node)?.with_requests
    }

    /// Whether this node and the voters that have called it lately are a majority.
    pub(super) fn is_called_by_majority(&self) -> bool {
        2 * self.quiet_voters().len() < self.members().voter_ids().count()
    }

    /// Whether no peer has called since a follower that counts as lost now may have lost its connection. The fault may
    /// be this node's then, and it needs that follower to fail over. Members of release 0.2.0 need not call a leader.
    pub(super) fn may_be_unreachable(&self) -> bool {
        let is_recent = |calls: &Calls| calls.any.elapsed() < DISCONNECT_TIMEOUT / 2;
        self.members().voter_ids().count() >= LEAST_VOTERS
            && self.applied.borrow().metadata.version() >= LogVersion(3)
            && !self.calls.lock().unwrap_or_else(PoisonError::into_inner).values().any(is_recent)
    }

    fn calls_of(&self, node: NodeId) -> Option<Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).get(&node).copied()
    }

    /// The other voters that have not called lately.
    fn quiet_voters(&self) -> Vec<NodeId> {
        let longest = self.longest_quiet();
        let is_quiet =
            |node: &NodeId| self.calls_of(*node).is_none_or(|it| it.any.elapsed() >= longest);
        let (members, own) = (self.members(), self.identity.node_id);
        members.voter_ids().map(node_id).filter(|node| *node != own).filter(is_quiet).collect()
    }

    /// How long a healthy leader goes without a call: followers renew their leases more than four times as
    /// often as these run out.
    fn longest_quiet(&self) -> Duration {
        let metadata = self.applied.borrow().metadata.clone();
        let has_short_lease = metadata
            .nodes()
            .any(|node| node.id != self.identity.node_id && metadata.has_followers(node.id));
        let lease = self.server.limits.leases().length(self.voters_wanted(), has_short_lease);
        lease.map_or(QUIET_WITHOUT_LEASES, |lease| lease / 4 + 2 * TICK)
    }

    /// Asks a quiet voter to call back, and returns that voter if it has tried in vain.
    ///
    /// Returns none unless the other voters that are alive form a majority: a successor must be
    /// elected without this node's vote.
    async fn voter_that_cannot_call(&self) -> Option<NodeId> {
        let members = self.members();
        let is_other = |id: &u64| node_id(*id) != self.identity.node_id;
        let is_alive = |id: &u64| {
            let heard = self.peers.last_heard(node_id(*id));
            heard.is_some_and(|heard| heard.elapsed() < self.timing.vote)
        };
        let others: Vec<_> = members.voter_ids().filter(is_other).filter(is_alive).collect();
        if 2 * others.len() <= members.voter_ids().count() {
            return None;
        }
        let quiet = self.quiet_voters();
        let voter = others.into_iter().find(|id| quiet.contains(&node_id(*id)))?;
        let peer = (node_id(voter), members.get_node(&voter)?.addr.as_str());
        let asked_at = Instant::now();
        // A node answers an introduction after it has called the address of the one that asks.
        let (lane, limit) = (Lane::Forward, 2 * PROBE_TIMEOUT);
        let reply = ask(&self.peers, &self.identity, peer, lane, Ask::Introduce, limit).await;
        let has_tried = matches!(reply, Ok(Ok(Reply::Introduced(it))) if it.has_looked);
        let has_called = self.calls_of(peer.0).is_some_and(|it| it.any >= asked_at);
        (has_tried && !has_called && !self.is_called_by_majority()).then_some(peer.0)
    }
}
