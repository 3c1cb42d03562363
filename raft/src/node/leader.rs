//! What only the leader does: append, and say what is committed.

use std::sync::atomic::{AtomicU64, Ordering};

use cluster::LogIndex;
use cluster::metadata::{MetadataCommand, StandbyCommand};
use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError as OpenraftError};
use tokio::time::{Instant, timeout_at};

use super::member::Member;
use super::routing::unanswered;
use crate::error::RaftError;
use crate::local::{Request, Response};
use crate::type_config::{log_index, quorum_silence, raft_id, voting_leader};

/// A command that is larger would make frames that peers refuse.
const MAX_COMMAND_BYTES: usize = 16 * 1024 * 1024;

/// The last read index that a majority confirmed, shared by all requests that had arrived by then.
#[derive(Default)]
pub(super) struct ReadIndex {
    arrivals: AtomicU64,
    last: tokio::sync::Mutex<Confirmation>,
}

#[derive(Default)]
struct Confirmation {
    /// The number of the last request that had arrived when the majority was asked.
    covers: u64,
    index: LogIndex,
}

impl Member {
    /// Serves a request as the leader, until `deadline`. `NotLeader` means that
    /// nothing was appended.
    pub(super) async fn lead(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, RaftError> {
        let late = unanswered(&request);
        let served = async {
            match request {
                Request::Propose(
                    command @ MetadataCommand::Standby {
                        node,
                        command: StandbyCommand::TakePlace { .. },
                    },
                ) => self.promote_standby(node, command).await,
                Request::Propose(command) => self.append(command).await,
                Request::AddMember { node } => self.add_member(node).await,
                Request::RemoveMember { node } => self.remove_member(node).await,
                Request::TakeBack(claim) => self.take_back(claim).await,
                Request::SendLog(claim) => self.send_log(&claim).await,
                Request::AcceptCopy { node } => self.accept_copy(node).await,
                Request::TransferLeadership { to } => self.transfer_leadership(to).await,
                Request::Confirm => self.read_index().await,
                Request::LeaderStatus => Ok(Response::Status(self.status())),
                _ => Err(RaftError::malformed("not a request for the leader")),
            }
        };
        timeout_at(deadline, served).await.unwrap_or(Err(late))
    }

    pub(super) async fn append(&self, command: MetadataCommand) -> Result<Response, RaftError> {
        let bytes = match &command {
            // Limited by the state machine, and too many to be measured so.
            MetadataCommand::RowLog(command) => command.size(),
            command => serde_json::to_vec(command).map_err(RaftError::malformed)?.len(),
        };
        if bytes > MAX_COMMAND_BYTES {
            let (bytes, limit) = (bytes as u64, MAX_COMMAND_BYTES as u64);
            return Err(RaftError::TooLarge { bytes, limit });
        }
        // The node that has forwarded it may have another version.
        self.check_readable(command.since())?;
        let _under_way = self.appending.read().await;
        self.check_leading()?;
        match self.raft.client_write(command).await {
            Ok(written) => {
                let index = log_index(Some(written.log_id));
                Ok(Response::Proposed { index, outcome: written.data })
            }
            Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(RaftError::NotLeader)
            }
            // A new leader has cut the entry off here, or Raft has ended. Another node may hold it, and be elected.
            Err(_) => Err(RaftError::OutcomeUnknown),
        }
    }

    /// Whether this node leads and a majority has answered it lately. One that
    /// is cut off would append what it cannot commit.
    pub(super) fn check_leading(&self) -> Result<(), RaftError> {
        let metrics = self.metrics();
        let is_leader = metrics.state.is_leader()
            && voting_leader(&metrics) == Some(raft_id(self.identity.node_id));
        let is_heard = quorum_silence(&metrics).is_some_and(|time| time < self.timing.leader_lease);
        if is_leader && is_heard { Ok(()) } else { Err(RaftError::NotLeader) }
    }

    /// The index up to which everything is committed now, after a majority has
    /// confirmed that this node leads.
    ///
    /// A reader that arrives while a majority is being asked shares the next question:
    /// peers take a few at a time, and replication must not queue up behind them.
    async fn read_index(&self) -> Result<Response, RaftError> {
        let ticket = self.read_index.arrivals.fetch_add(1, Ordering::Relaxed) + 1;
        let mut last = self.read_index.last.lock().await;
        if last.covers >= ticket {
            return Ok(Response::Confirmed { index: last.index });
        }
        // openraft would wait a whole lease for a majority that has been silent for one already.
        self.check_leading()?;
        let covers = self.read_index.arrivals.load(Ordering::Relaxed);
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => {
                *last = Confirmation { covers, index: log_index(Some(*read.log_id())) };
                Ok(Response::Confirmed { index: last.index })
            }
            Err(OpenraftError::APIError(
                LinearizableReadError::ForwardToLeader(_)
                | LinearizableReadError::QuorumNotEnough(_),
            )) => Err(RaftError::NotLeader),
            Err(OpenraftError::Fatal(e)) => Err(RaftError::stopped(e)),
        }
    }
}
