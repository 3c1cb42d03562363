//! openraft's state machine around [`Metadata`].

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cluster::LogIndex;
use cluster::metadata::{Decided, Metadata, MetadataCommand, Outcome};
use cluster::row_log::RowLogs;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::snapshot::{SnapshotBuilder, StoredSnapshot};
use super::{Journal, StoreError, StoreFile};
use crate::type_config::{
    Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, log_index,
};

/// The state after applying everything up to `index`, 0 if nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Applied {
    pub(crate) index: LogIndex,
    /// The last index that was about anything but row logs, which may come many
    /// a millisecond.
    pub(crate) news: LogIndex,
    pub(crate) metadata: Arc<Metadata>,
}

/// What was decided, with row logs: looked at in place, never across an await.
#[derive(Clone, Default)]
pub(crate) struct Shared(Arc<Mutex<Decided>>);

impl Shared {
    /// Calls `look` with the row logs.
    pub(crate) fn row_logs<R>(&self, look: impl FnOnce(&RowLogs) -> R) -> R {
        look(&self.lock().row_logs)
    }

    /// A copy of everything.
    pub(crate) fn all(&self) -> Decided {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Decided> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What was decided, in memory, and the snapshot that a restart begins with.
pub(crate) struct StateMachine {
    file: StoreFile,
    journal: Journal,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    decided: Shared,
    news: LogIndex,
    published: watch::Sender<Applied>,
}

impl StateMachine {
    /// The state machine as its last snapshot left it; openraft then applies
    /// what was committed behind it.
    pub(crate) fn open(file: StoreFile, journal: Journal) -> Result<Self, StoreError> {
        let (last_applied, membership, decided) = match StoredSnapshot::load(&file)? {
            Some(StoredSnapshot { meta, decided }) => {
                file.record_snapshot(meta.last_log_id.map_or(0, |id| id.index));
                (meta.last_log_id, meta.last_membership, decided)
            }
            None => Default::default(),
        };
        let published = watch::Sender::default();
        let (news, decided) = (log_index(last_applied), Shared(Arc::new(Mutex::new(decided))));
        let machine =
            StateMachine { file, journal, last_applied, membership, decided, news, published };
        machine.publish();
        Ok(machine)
    }

    /// Follows what has been applied. Steps in between may be missed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Applied> {
        self.published.subscribe()
    }

    fn publish(&self) {
        let index = log_index(self.last_applied);
        let (news, metadata) = (self.news, self.decided.lock().metadata.clone());
        self.published.send_replace(Applied { index, news, metadata });
    }

    /// What has been applied, with row logs.
    pub(crate) fn decided(&self) -> Shared {
        self.decided.clone()
    }

    fn apply_entry(&mut self, entry: Entry) -> Outcome {
        self.last_applied = Some(entry.log_id);
        if !matches!(entry.payload, EntryPayload::Normal(MetadataCommand::RowLog(_))) {
            self.news = log_index(self.last_applied);
        }
        match entry.payload {
            EntryPayload::Blank => Outcome::Applied,
            EntryPayload::Normal(command) => self.decided.lock().apply(command),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Outcome::Applied
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        if let Some((last, _)) = entries.last() {
            // Other nodes may be the majority that has an entry. This one acts only on what a restart finds in its log.
            self.journal.on_disk(last.log_id.index).await?;
        }
        let mut answers = Vec::new();
        for (entry, responder) in entries {
            let outcome = self.apply_entry(entry);
            answers.extend(responder.map(|responder| (responder, outcome)));
        }
        // A client that has its answer finds the entry applied.
        self.publish();
        answers.into_iter().for_each(|(responder, outcome)| responder.send(outcome));
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (last_log_id, last_membership) = (self.last_applied, self.membership.clone());
        let meta = SnapshotMeta { last_log_id, last_membership };
        let state = Arc::new(StoredSnapshot { meta, decided: self.decided.lock().clone() });
        SnapshotBuilder { file: self.file.clone(), state }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, json: Vec<u8>) -> io::Result<()> {
        let decided: Decided = serde_json::from_slice(&json)?;
        let stored = Arc::new(StoredSnapshot { meta: meta.clone(), decided: decided.clone() });
        stored.save(&self.file).await?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        *self.decided.lock() = decided;
        self.news = log_index(self.last_applied);
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(StoredSnapshot::load(&self.file)?.map(|kept| kept.to_snapshot()).transpose()?)
    }
}
