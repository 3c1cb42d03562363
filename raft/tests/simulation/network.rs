//! Messages between nodes, and what befalls them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::rt::WatchReceiver;
use openraft::{BasicNode, RaftNetworkFactory};
use tokio::time::{sleep, timeout};

use crate::disk::Incarnation;
use crate::machine::Raft;
use crate::runtime::{Simulated, Snapshot, Vote, millis, percent};

/// For an answer.
const TIMEOUT: Duration = Duration::from_millis(800);

/// Who is there, and what happens between them.
#[derive(Default)]
pub struct Net {
    pub nodes: Mutex<BTreeMap<u64, (Raft, Arc<Incarnation>)>>,
    pub weather: Mutex<Weather>,
}

#[derive(Default)]
pub struct Weather {
    /// So many of a hundred messages, and of their answers, are lost.
    pub loss: u64,
    /// So many of a hundred are slow.
    pub slow: u64,
    /// So many of a hundred come twice.
    pub doubled: u64,
    /// Nodes that reach each other, and nobody else; all do if it is empty.
    pub island: BTreeSet<u64>,
}

impl Net {
    /// The way from one node to another; false if the message is lost.
    async fn travel(&self, from: u64, to: u64) -> bool {
        let slow = self.weather.lock().expect("not poisoned").slow;
        sleep(if percent(slow) { millis(100, 900) } else { millis(1, 15) }).await;
        let weather = self.weather.lock().expect("not poisoned");
        let is_cut = weather.island.contains(&from) != weather.island.contains(&to);
        !is_cut && !percent(weather.loss)
    }

    fn target(&self, to: u64) -> Option<Raft> {
        let nodes = self.nodes.lock().expect("not poisoned");
        nodes
            .get(&to)
            .filter(|(_, incarnation)| incarnation.is_alive())
            .map(|(raft, _)| raft.clone())
    }
}

/// One incarnation's view of it.
#[derive(Clone)]
pub struct Wire {
    pub net: Arc<Net>,
    pub incarnation: Arc<Incarnation>,
    pub to: u64,
}

fn lost(what: &str) -> NetworkError<Simulated> {
    NetworkError::new(&std::io::Error::other(what.to_owned()))
}

impl Wire {
    async fn ask<R, F: Future<Output = R>>(
        &self,
        call: impl Fn(Raft) -> F,
    ) -> Result<R, NetworkError<Simulated>> {
        let answered = timeout(TIMEOUT, async {
            if !self.net.travel(self.incarnation.node, self.to).await
                || !self.incarnation.is_alive()
            {
                return std::future::pending().await;
            }
            let Some(raft) = self.net.target(self.to) else {
                return Err(lost("nobody there"));
            };
            let doubled = self.net.weather.lock().expect("not poisoned").doubled;
            let mut answer = call(raft.clone()).await;
            if percent(doubled) {
                sleep(millis(1, 200)).await;
                answer = call(raft).await;
            }
            // An incarnation that ended meanwhile has answered nothing.
            if self.net.target(self.to).is_none()
                || !self.net.travel(self.to, self.incarnation.node).await
            {
                return std::future::pending().await;
            }
            Ok(answer)
        });
        answered.await.unwrap_or_else(|_| Err(lost("no answer")))
    }
}

impl RaftNetworkFactory<Simulated> for Wire {
    type Network = Wire;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Wire {
        Wire { to: target, ..self.clone() }
    }
}

impl RaftNetworkV2<Simulated> for Wire {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Simulated>,
        _option: RPCOption,
    ) -> Result<AppendResult<Simulated>, RPCError<Simulated>> {
        let asked = self.ask(|raft| {
            let rpc = rpc.clone();
            async move { raft.append_entries(rpc).await }
        });
        Ok(match asked.await?.map_err(|error| lost(&error.to_string()))? {
            // Our frames carry no hints.
            Err(AppendError::Conflict { log_id, .. }) => {
                Err(AppendError::Conflict { log_id, hint: None })
            }
            other => other,
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Simulated>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Simulated>, RPCError<Simulated>> {
        // Some say that the leader has asked them to stand, so that its lease is no reason to refuse them.
        let is_successor = percent(50);
        let asked = self.ask(|raft| {
            let leadership_transfer_from =
                is_successor.then(|| raft.metrics().borrow_watched().vote);
            let rpc = VoteRequest { leadership_transfer_from, ..rpc };
            async move { raft.vote(rpc).await }
        });
        asked.await?.map_err(|error| lost(&error.to_string()).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Simulated>, StreamingError<Simulated>> {
        let asked = self.ask(|raft| {
            let snapshot = snapshot.clone();
            async move { raft.install_full_snapshot(vote, snapshot).await }
        });
        match asked.await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(Unreachable::new(&error).into()),
            Err(error) => Err(Unreachable::new(&error).into()),
        }
    }
}
