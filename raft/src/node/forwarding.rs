//! Requests of this node's clients on their way to the leader. Some calls are
//! under way at a time; a request that arrives meanwhile travels with the next. Proposals
//! and questions go apart: a question is answered sooner.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cluster::{Identity, NodeId};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::routing::{Attempt, unanswered};
use crate::error::RaftError;
use crate::local::{Request, Response};
use crate::network::{Ask, Lane, PeerError, Peers, Reply, ask};

/// The limit on concurrent calls with proposals. Each call takes a backend on the leader.
pub(super) const PROPOSING_CALLS: usize = 4;
pub(super) const ASKING_CALLS: usize = 2;
/// The most bytes of rows in one call, unless one request has more.
const CALL_BYTES: usize = 1024 * 1024;

/// The leader's deadline is this much earlier than the requesting node's, so that its answer arrives in time.
const REPLY_MARGIN: Duration = Duration::from_millis(200);

/// Who leads, and where it is reached.
pub(super) type Leader = (NodeId, String);

pub(super) struct Forwarding {
    identity: Arc<Identity>,
    peers: Arc<Peers>,
    waiting: Mutex<Vec<Waiting>>,
    most_calls: usize,
    /// Counted for each leader, since calls to a frozen one last until their deadline.
    calls: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
}

struct Waiting {
    leader: Leader,
    request: Request,
    deadline: Instant,
    answer: oneshot::Sender<Result<Response, Attempt>>,
    is_sent: Arc<AtomicBool>,
}

impl Forwarding {
    /// Creates a queue that makes up to `most_calls` concurrent calls.
    pub(super) fn new(
        identity: &Arc<Identity>,
        peers: &Arc<Peers>,
        most_calls: usize,
    ) -> Arc<Self> {
        let (identity, peers) = (identity.clone(), peers.clone());
        let (waiting, calls) = (Mutex::default(), Mutex::default());
        Arc::new(Forwarding { identity, peers, waiting, most_calls, calls })
    }

    fn calls_to(&self, leader: NodeId) -> Arc<Semaphore> {
        let mut calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
        calls.entry(leader).or_insert_with(|| Arc::new(Semaphore::new(self.most_calls))).clone()
    }

    /// Takes what one call can carry to `leader`; nothing if all requests are gone already.
    fn take(&self, leader: &Leader) -> Vec<Waiting> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        // Nobody waits for those any more, and they are not in the log.
        waiting.retain(|it| !it.answer.is_closed());
        let (mut taken, mut bytes) = (Vec::new(), 0);
        let mut at = 0;
        while let Some(next) = waiting.get(at) {
            if next.leader != *leader {
                at += 1;
                continue;
            }
            bytes += next.request.size();
            if bytes > CALL_BYTES && !taken.is_empty() {
                break;
            }
            let next = waiting.remove(at);
            next.is_sent.store(true, Ordering::Relaxed);
            taken.push(next);
        }
        taken
    }

    /// Has the leader serve a request, until `deadline` or until `is_gone` completes.
    pub(super) async fn forward(
        self: &Arc<Self>,
        leader: Leader,
        request: &Request,
        deadline: Instant,
        is_gone: impl Future<Output = ()>,
    ) -> Result<Response, Attempt> {
        // Membership changes are slow, so they are not batched with other requests.
        if request.changes_membership() {
            return tokio::select! {
                biased;
                answers = self.call_leader(&leader, vec![request.clone()], deadline) => {
                    answers.into_iter().next().unwrap_or(Err(Attempt::Again))
                }
                () = is_gone => Err(after_loss(request)),
            };
        }
        let (answer, answered) = oneshot::channel();
        let is_sent = Arc::new(AtomicBool::new(false));
        let waiting = Waiting {
            leader: leader.clone(),
            request: request.clone(),
            deadline,
            answer,
            is_sent: is_sent.clone(),
        };
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).push(waiting);
        // The call is a task of its own, so that a request that times out does not cancel the others.
        let forwarding = self.clone();
        tokio::spawn(async move { forwarding.send_batch(leader).await });
        let unanswered = tokio::select! {
            biased;
            answer = timeout_at(deadline, answered) => match answer {
                Ok(Ok(answer)) => return answer,
                _ => Attempt::Final(unanswered(request)),
            },
            () = is_gone => after_loss(request),
        };
        // A request that is still in the queue is dropped from it now, since nobody waits for its answer.
        Err(if is_sent.load(Ordering::Relaxed) { unanswered } else { Attempt::Again })
    }

    /// Sends a batch of requests to the leader, and returns an answer for each.
    async fn call_leader(
        &self,
        (leader, connstr): &Leader,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> Vec<Result<Response, Attempt>> {
        let limit = deadline.saturating_duration_since(Instant::now());
        let leaders_limit = limit.saturating_sub(REPLY_MARGIN).as_millis();
        let timeout_ms = u64::try_from(leaders_limit).unwrap_or(u64::MAX);
        let body = Ask::Forward { requests: requests.clone(), timeout_ms };
        let peer = (*leader, connstr.as_str());
        let asked = ask(&self.peers, &self.identity, peer, Lane::Forward, body, limit);
        // Connecting may take longer than the client waits.
        let reply = timeout_at(deadline, asked).await;
        let failed = |how: fn(&Request) -> Attempt| {
            requests.iter().map(|request| Err(how(request))).collect::<Vec<_>>()
        };
        match reply {
            Ok(Ok(Ok(Reply::Forward(answers)))) if answers.len() == requests.len() => {
                answers.into_iter().map(|answer| answer.map_err(Attempt::from)).collect()
            }
            Ok(Ok(Ok(_))) => {
                failed(|_| Attempt::Final(RaftError::malformed("reply of another kind")))
            }
            // Too large will not become smaller; everything else is a peer that
            // is not what the membership says, for now.
            Ok(Ok(Err(RaftError::TooLarge { bytes, limit }))) => {
                let refusal = || Err(Attempt::Final(RaftError::TooLarge { bytes, limit }));
                requests.iter().map(|_| refusal()).collect()
            }
            Ok(Ok(Err(_)) | Err(PeerError::Unreachable(_) | PeerError::Busy)) => {
                failed(|_| Attempt::Again)
            }
            Ok(Err(PeerError::Broken(_))) => failed(after_loss),
            Ok(Err(PeerError::TimedOut)) | Err(_) => {
                failed(|request| Attempt::Final(unanswered(request)))
            }
        }
    }

    /// Makes one call, if there is anything to carry.
    async fn send_batch(&self, leader: Leader) {
        let Ok(_call) = self.calls_to(leader.0).acquire_owned().await else { return };
        let taken = self.take(&leader);
        let Some(deadline) = taken.iter().map(|it| it.deadline).max() else { return };
        let requests = taken.iter().map(|it| it.request.clone()).collect();
        let answers = self.call_leader(&leader, requests, deadline).await;
        for (waiting, answer) in taken.into_iter().zip(answers) {
            // A request that has timed out meanwhile has answered its client already.
            waiting.answer.send(answer).ok();
        }
    }
}

/// What follows when a leader that may have got the request is lost. All requests but proposals are idempotent.
fn after_loss(request: &Request) -> Attempt {
    match request {
        Request::Propose(_) => Attempt::Final(unanswered(request)),
        _ => Attempt::Again,
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::io;

    use cluster::metadata::MetadataCommand;
    use cluster::txn::Incarnation;
    use cluster::{ClusterId, Credential, SystemIdentifier};
    use tokio::sync::mpsc;
    use tokio::time::sleep;

    use super::*;
    use crate::event::Announcer;
    use crate::network::{BoxFuture, PeerAddress, PeerConnection, PeerConnector};

    /// Reports which node is called, and never answers.
    struct Frozen(mpsc::UnboundedSender<NodeId>);

    impl PeerConnector for Frozen {
        fn connect(
            &self,
            address: PeerAddress,
        ) -> BoxFuture<'static, io::Result<Box<dyn PeerConnection>>> {
            self.0.send(address.node).expect("the test listens");
            Box::pin(pending())
        }
    }

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A queue that makes one call at a time to frozen nodes, and the nodes that it calls.
    fn to_frozen_nodes() -> (Arc<Forwarding>, mpsc::UnboundedReceiver<NodeId>) {
        let identity = Arc::new(Identity {
            cluster_id: ClusterId("c0ffee".into()),
            node_id: NodeId(3),
            system_identifier: SystemIdentifier(3),
            credential: Credential("secret".into()),
        });
        let (calls, called) = mpsc::unbounded_channel();
        let announcer = Arc::new(Announcer::new(crossbeam_channel::unbounded().0, Box::new(|| ())));
        let connector = Arc::new(Frozen(calls));
        let peers =
            Peers::new(connector, &identity, Arc::default(), TIMEOUT, Incarnation(1), announcer);
        (Forwarding::new(&identity, &Arc::new(peers), 1), called)
    }

    #[tokio::test(start_paused = true)]
    async fn proposals_to_a_leader_that_is_gone_end_and_only_an_unsent_one_is_repeated() {
        let (forwarding, _called) = to_frozen_nodes();
        let request = Request::Propose(MetadataCommand::ActivateNode { node: NodeId(3) });
        let deadline = Instant::now() + TIMEOUT;
        let propose = async |delay| {
            sleep(delay).await;
            forwarding
                .forward((NodeId(1), String::new()), &request, deadline, sleep(TIMEOUT / 2))
                .await
        };
        let (sent, queued) = tokio::join!(propose(Duration::ZERO), propose(TIMEOUT / 10));
        assert!(Instant::now() < deadline);
        assert!(matches!(sent, Err(Attempt::Final(RaftError::OutcomeUnknown))));
        assert!(matches!(queued, Err(Attempt::Again)));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_to_a_frozen_leader_do_not_hold_up_those_to_the_next() {
        let (forwarding, mut called) = to_frozen_nodes();
        let begun = Instant::now();
        for leader in [NodeId(1), NodeId(2)] {
            let forwarding = forwarding.clone();
            tokio::spawn(async move {
                let leader = (leader, String::new());
                forwarding.forward(leader, &Request::Confirm, begun + TIMEOUT, pending()).await
            });
            assert_eq!(timeout_at(begun + TIMEOUT / 2, called.recv()).await, Ok(Some(leader)));
        }
    }
}
