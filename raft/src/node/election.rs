//! When a voter stands for election.
//!
//! A voter that was frozen or cut off must not raise its term: on its return that deposes a leader whom all others have
//! heard, and they lose their leases while a new one is elected. So a voter first asks whether a majority would vote for
//! it. openraft's own timer and pre-vote are off: they count this process's pauses as the leader's silence, and wait for
//! a random timeout after the leader's lease, which would delay a failover. Raft is safe whenever elections are held.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use cluster::metadata::LogVersion;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Member;
use super::pauses::Pauses;
use crate::network::{Ask, Lane, Reply, ask};
use crate::type_config::{LogId, RaftNodeId, node_id, raft_id};

/// The interval between two checks.
const TICK: Duration = Duration::from_millis(50);

/// Has this node stand for election whenever it misses a leader and a majority does, too.
pub(super) async fn hold_elections(member: Arc<Member>) {
    let mut pauses = Pauses::default();
    loop {
        let before = Instant::now();
        sleep(TICK).await;
        let now = Instant::now();
        pauses.record(now, now.duration_since(before).saturating_sub(member.timing.heartbeat));
        let has_pre_votes = member.has_pre_votes();
        member.raft.runtime_config().elect(!has_pre_votes);
        if member.check_leading().is_ok() {
            member.postpone_election();
        }
        let is_due = || {
            let silence = pauses.silence(member.election_postponed(), Instant::now());
            !member.metrics().state.is_leader()
                && member.election_timeout().is_some_and(|timeout| silence > timeout)
        };
        // A leader or a candidate may have called while the voters were being asked.
        if has_pre_votes && is_due() && member.wins_pre_vote().await && is_due() {
            member.postpone_election();
            if member.raft.trigger().elect(false).await.is_err() {
                // Raft has ended, which `watch_raft` reports.
                return;
            }
        }
    }
}

impl Member {
    /// Records that a leader was heard, or that a candidate has this node's vote.
    pub(super) fn postpone_election(&self) {
        *self.election_postponed.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Whether this node is a voter that follows a leader whom it has not heard for an election timeout.
    pub(super) fn misses_leader(&self) -> bool {
        self.election_postponed().elapsed() > self.timing.election
            && self.metrics().state.is_follower()
    }

    /// Whether this node is a learner that no leader has reached for as long as a call may take, or for an election timeout
    /// if it can fail over. It must not renew its lease by calls of its own then, or it would stay active although nobody
    /// can connect to it.
    pub(super) fn is_unreached_learner(&self) -> bool {
        let has_followers = self.applied.borrow().metadata.has_followers(self.identity.node_id);
        let timeout = if has_followers { self.timing.election } else { self.timing.call };
        self.election_postponed().elapsed() > timeout && self.metrics().state.is_learner()
    }

    /// Whether this node would vote for a candidate whose log ends at `last`. Nothing is promised or stored.
    pub(super) fn grants_pre_vote(&self, last: Option<LogId>) -> bool {
        self.election_postponed().elapsed() > self.timing.leader_lease
            && self.check_leading().is_err()
            && last >= self.journal.last()
    }

    /// When this node last heard a leader, led, voted or stood for election.
    pub(super) fn election_postponed(&self) -> Instant {
        *self.election_postponed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there are other voters, and all of them understand the question.
    fn has_pre_votes(&self) -> bool {
        let version = self.applied.borrow().metadata.version();
        version >= LogVersion(3) && self.members().voter_ids().count() > 1
    }

    /// How long this node waits before it stands; `None` for a learner. The voters' timeouts differ, so that two rarely
    /// stand at once.
    fn election_timeout(&self) -> Option<Duration> {
        let voters: BTreeSet<_> = self.members().voter_ids().collect();
        let rank = voters.iter().position(|id| *id == raft_id(self.identity.node_id))?;
        Some(self.timing.election + 2 * TICK * rank as u32)
    }

    /// Asks the other voters again and again, and returns as soon as a majority would vote for this node.
    async fn wins_pre_vote(&self) -> bool {
        let (members, own) = (self.members(), raft_id(self.identity.node_id));
        let mut answers = JoinSet::new();
        for voter in members.voter_ids().filter(|id| *id != own) {
            let Some(node) = members.get_node(&voter) else { continue };
            let (peers, identity) = (self.peers.clone(), self.identity.clone());
            let (connstr, limit) = (node.addr.clone(), self.timing.call);
            let last = self.journal.last();
            answers.spawn(async move {
                let peer = (node_id(voter), connstr.as_str());
                // A voter that has refused may agree in a moment.
                loop {
                    let question = Ask::PreVote { last };
                    let reply = ask(&peers, &identity, peer, Lane::Raft, question, limit).await;
                    if matches!(reply, Ok(Ok(Reply::PreVote { is_granted: true }))) {
                        return voter;
                    }
                    sleep(TICK).await;
                }
            });
        }
        let mut granted = BTreeSet::from([own]);
        let counted = async {
            while !is_majority(&granted, members.get_joint_config()) {
                let Some(answer) = answers.join_next().await else { return false };
                granted.extend(answer.ok());
            }
            true
        };
        // A frozen voter never answers, and a busy one may take as long as for a vote. A login goes on meanwhile.
        timeout(self.timing.vote, counted).await.unwrap_or(false)
    }
}

/// Whether `granted` is a majority of each set of voters. There are two sets while the voters change.
fn is_majority(granted: &BTreeSet<RaftNodeId>, sets: &[BTreeSet<RaftNodeId>]) -> bool {
    sets.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_voters_must_both_agree() {
        let sets = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 3, 4])];
        assert!(is_majority(&[1, 2].into(), &sets[..1]));
        assert!(!is_majority(&[1, 2].into(), &sets));
        assert!(!is_majority(&[1, 4, 5].into(), &sets));
        assert!(is_majority(&[1, 2, 4].into(), &sets));
    }
}
