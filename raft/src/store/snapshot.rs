//! The last snapshot, on disk: what was decided and the position it is from.

use std::io;
use std::sync::Arc;

use cluster::metadata::Decided;
use openraft::RaftSnapshotBuilder;
use redb::ReadableTable;
use serde::{Deserialize, Serialize};

use super::file::{SNAPSHOT, VALUES, put};
use super::{StoreError, StoreFile};
use crate::type_config::{Snapshot, SnapshotMeta, TypeConfig};

/// What is kept under [`SNAPSHOT`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) decided: Decided,
}

impl StoredSnapshot {
    pub(super) fn load(file: &StoreFile) -> Result<Option<Self>, StoreError> {
        file.value(SNAPSHOT)
    }

    /// Keeps this snapshot, unless a later one is kept already: one that is being built may be overtaken by one that
    /// the leader sends, up to which the log is gone.
    pub(super) async fn save(self: Arc<Self>, file: &StoreFile) -> Result<(), StoreError> {
        let index = self.meta.last_log_id.map_or(0, |id| id.index);
        let save = file.write(move |transaction| {
            let kept = {
                let values = transaction.open_table(VALUES)?;
                let json = values.get(SNAPSHOT)?;
                json.map(|json| serde_json::from_slice::<StoredSnapshot>(json.value()))
                    .transpose()?
            };
            match kept {
                Some(kept) if kept.meta.last_log_id > self.meta.last_log_id => Ok(()),
                _ => put(transaction, SNAPSHOT, &*self),
            }
        });
        save.await?;
        file.record_snapshot(index);
        Ok(())
    }

    /// Serializes the snapshot for openraft.
    pub(super) fn to_snapshot(&self) -> Result<Snapshot, StoreError> {
        Ok(Snapshot { meta: self.meta.clone(), snapshot: serde_json::to_vec(&self.decided)? })
    }
}

/// Saves the state that it was created from, while the log advances.
pub(crate) struct SnapshotBuilder {
    pub(super) file: StoreFile,
    pub(super) state: Arc<StoredSnapshot>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.state.clone();
        state.clone().save(&self.file).await?;
        // Not on the Raft thread: it may take longer than a heartbeat may.
        Ok(tokio::task::spawn_blocking(move || state.to_snapshot()).await??)
    }
}
