//! Converting openraft's metrics to a [`RaftStatus`].

use openraft::ServerState;

use super::Member;
use crate::error::RaftError;
use crate::local::{MatchedIndex, RaftState, RaftStatus};
use crate::type_config::{log_index, node_id, quorum_silence, voting_leader};

impl Member {
    /// The state of Raft on this node.
    pub(super) fn status(&self) -> RaftStatus {
        let state = match self.check_running() {
            Ok(()) => self.state(),
            Err(e @ RaftError::Removed { .. }) => RaftState::Fenced(e.to_string()),
            Err(_) => RaftState::Stopped(match self.metrics().running_state {
                Ok(()) => "its task ended".to_owned(),
                Err(fatal) => fatal.to_string(),
            }),
        };
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        let mut voters: Vec<_> = members.voter_ids().map(node_id).collect();
        voters.sort_unstable();
        let matched = metrics.replication.iter().flatten();
        RaftStatus {
            state,
            cluster_id: Some(self.identity.cluster_id.clone()),
            node_id: Some(self.identity.node_id),
            term: metrics.current_term,
            leader: voting_leader(&metrics).filter(|_| !self.is_without_leader()).map(node_id),
            last_log: cluster::LogIndex(metrics.last_log_index.unwrap_or(0)),
            committed: log_index(metrics.local_committed),
            applied: self.applied.borrow().index,
            snapshot: log_index(metrics.snapshot),
            learners: members.non_write_voter_ids().map(node_id).collect(),
            voters,
            matched: matched
                .map(|(id, at)| MatchedIndex { node: node_id(*id), index: log_index(*at) })
                .collect(),
            millis_since_quorum_ack: quorum_silence(&metrics).map(|time| time.as_millis() as u64),
        }
    }

    /// Whether this voter has lost its leader, or as the leader its majority, which may have elected another one.
    fn is_without_leader(&self) -> bool {
        let metrics = self.metrics();
        // A leader that is cut off right after its election never gets an acknowledgement.
        let silence =
            quorum_silence(&metrics).unwrap_or_else(|| self.election_postponed().elapsed());
        self.misses_leader() || metrics.state.is_leader() && silence > self.timing.election
    }

    fn state(&self) -> RaftState {
        if !self.is_initialized() {
            return RaftState::Uninitialized;
        }
        match self.metrics().state {
            ServerState::Learner => RaftState::Learner,
            _ if self.is_without_leader() => RaftState::Candidate,
            ServerState::Follower => RaftState::Follower,
            ServerState::Candidate => RaftState::Candidate,
            ServerState::Leader => RaftState::Leader,
            ServerState::Shutdown => RaftState::Stopped("raft stopped".to_owned()),
        }
    }
}
