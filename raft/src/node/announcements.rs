//! Turns what happens inside of Raft into events.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use cluster::LogIndex;
use openraft::rt::WatchReceiver;
use tokio::sync::watch;
use tokio::time::timeout;

use super::member::Member;
use crate::event::{Announcer, Event, Level};
use crate::network::Peers;
use crate::store::{Applied, Journal};
use crate::type_config::{MetricsReceiver, node_id, voting_leader};

impl Member {
    /// Announces what is applied, from the current state on, who leads, and the end of Raft, until [`Member::stop`].
    pub(super) fn announce(&self, announcer: &Arc<Announcer>) {
        let applied =
            announce_applied(self.applied.clone(), self.journal.clone(), announcer.clone());
        let applied = tokio::spawn(applied);
        let metrics = watch_raft(self.raft.metrics(), self.peers.clone(), announcer.clone());
        let metrics = tokio::spawn(metrics);
        let mut watchers = self.watchers.lock().unwrap_or_else(PoisonError::into_inner);
        watchers.extend([applied, metrics]);
    }
}

/// Row logs are not announced; but the index may not stay behind for long.
const INDEX_ANNOUNCED_AFTER: Duration = Duration::from_millis(500);

/// One event for each state seen; those that pass in between are skipped.
async fn announce_applied(
    mut applied: watch::Receiver<Applied>,
    journal: Journal,
    announcer: Arc<Announcer>,
) {
    let mut announced = LogIndex(0);
    loop {
        let Applied { index, metadata, .. } = applied.borrow_and_update().clone();
        if index > announced {
            // A restart must not begin with less than was announced.
            journal.remembered(index.0).await;
            announced = index;
            announcer.send(Event::Applied { index, metadata });
        }
        if applied.changed().await.is_err() {
            // The state machine ends with Raft, which `watch_raft` reports.
            return;
        }
        let news = applied.wait_for(|applied| applied.news > announced);
        if matches!(timeout(INDEX_ANNOUNCED_AFTER, news).await, Ok(Err(_))) {
            return;
        }
    }
}

/// Logs changes of leader, and lets go of peers that are no members any more;
/// ends with the failure of Raft.
async fn watch_raft(mut metrics: MetricsReceiver, peers: Arc<Peers>, announcer: Arc<Announcer>) {
    let (mut leader, mut membership) = (None, None);
    loop {
        let (running, current, term) = {
            let metrics = metrics.borrow_and_update();
            let effective = &metrics.membership_config;
            if *effective.log_id() != membership {
                membership = *effective.log_id();
                let members = effective.nodes().map(|(id, node)| (node_id(*id), node.addr.clone()));
                peers.keep(members.collect());
                peers.record_learners(
                    effective.membership().non_write_voter_ids().map(node_id).collect(),
                );
            }
            (metrics.running_state.clone(), voting_leader(&metrics), metrics.current_term)
        };
        if let Err(fatal) = running {
            return announcer.send(Event::Failed(fatal.to_string()));
        }
        // The interval without a leader is part of every change: not news.
        if current.is_some() && current != leader {
            leader = current;
            let leads = current.map(node_id).map(|id| id.to_string()).unwrap_or_default();
            let message = format!("node {leads} leads the metadata log in term {term}");
            announcer.log(Level::Log, message);
        }
        if metrics.changed().await.is_err() {
            return announcer.send(Event::Failed("its task ended".to_owned()));
        }
    }
}
