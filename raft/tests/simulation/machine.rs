//! The state machine: the real one, in memory, with its snapshots on disk.

use std::io;
use std::sync::{Arc, Mutex};

use cluster::metadata::{Metadata, Outcome};
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use crate::check::Ledger;
use crate::disk::Incarnation;
use crate::runtime::{LogId, Simulated, Snapshot, SnapshotMeta, StoredMembership};

pub type Raft = openraft::Raft<Simulated, Machine>;

/// What a node has applied, to be looked at from outside.
#[derive(Clone, Default)]
pub struct Applied {
    pub index: u64,
    pub metadata: Metadata,
}

pub struct Machine {
    incarnation: Arc<Incarnation>,
    ledger: Arc<Ledger>,
    shown: Arc<Mutex<Applied>>,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

impl Machine {
    /// From the last snapshot; what is committed behind it is applied again.
    pub fn open(
        incarnation: Arc<Incarnation>,
        ledger: Arc<Ledger>,
        shown: Arc<Mutex<Applied>>,
    ) -> Self {
        let (last_applied, membership, metadata) =
            match incarnation.read(|disk| disk.snapshot.clone()) {
                Some((meta, bytes)) => (
                    meta.last_log_id,
                    meta.last_membership,
                    serde_json::from_slice(&bytes).expect("a snapshot reads as it was written"),
                ),
                None => Default::default(),
            };
        let index = last_applied.map_or(0, |id: LogId| id.index);
        *shown.lock().expect("not poisoned") = Applied { index, metadata };
        Machine { incarnation, ledger, shown, last_applied, membership }
    }
}

impl RaftStateMachine<Simulated> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Simulated>>> + Unpin + OptionalSend,
    {
        // An incarnation that is over shows nothing: the next one begins with its snapshot.
        if !self.incarnation.is_alive() {
            std::future::pending::<()>().await;
        }
        let entries: Vec<_> = entries.try_collect().await?;
        self.incarnation.on_disk(entries.last().map_or(0, |(last, _)| last.log_id.index)).await;
        let mut shown = self.shown.lock().expect("not poisoned");
        for (entry, responder) in entries {
            self.last_applied = Some(entry.log_id);
            let outcome = match &entry.payload {
                EntryPayload::Blank => Outcome::Applied,
                EntryPayload::Normal(command) => shown.metadata.apply(command.clone()),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    Outcome::Applied
                }
            };
            self.ledger.note(self.incarnation.node, &entry, &outcome);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        shown.index = self.last_applied.map_or(0, |id| id.index);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let (last_log_id, last_membership) = (self.last_applied, self.membership.clone());
        let bytes =
            serde_json::to_vec(&self.shown.lock().expect("not poisoned").metadata).expect("JSON");
        let meta = SnapshotMeta { last_log_id, last_membership };
        Builder { incarnation: self.incarnation.clone(), meta, bytes }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Vec<u8>) -> io::Result<()> {
        let metadata = serde_json::from_slice(&bytes).expect("JSON");
        let kept = (meta.clone(), bytes);
        self.incarnation.write(|disk| disk.snapshot = Some(kept)).await;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        *self.shown.lock().expect("not poisoned") = Applied { index, metadata };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let kept = self.incarnation.read(|disk| disk.snapshot.clone());
        Ok(kept.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

pub struct Builder {
    incarnation: Arc<Incarnation>,
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

impl RaftSnapshotBuilder<Simulated> for Builder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, bytes) = (self.meta.clone(), self.bytes.clone());
        // One that the leader sent meanwhile may be further on.
        self.incarnation
            .write(|disk| match &disk.snapshot {
                Some((kept, _)) if kept.last_log_id > meta.last_log_id => {}
                _ => disk.snapshot = Some((meta, bytes)),
            })
            .await;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: self.bytes.clone() })
    }
}
