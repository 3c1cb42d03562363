//! The last snapshot, on disk: what was decided and the position it is from.

use std::io::Cursor;
use std::sync::Arc;

use cluster::metadata::Decided;
use openraft::{RaftSnapshotBuilder, StorageIOError};
use redb::ReadableTable;
use serde::{Deserialize, Serialize};

use super::file::{SNAPSHOT, VALUES, put};
use super::{StoreError, StoreFile};
use crate::type_config::{Snapshot, SnapshotMeta, StorageError, TypeConfig};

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
        let bytes = serde_json::to_vec(&self.decided)?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Box::new(Cursor::new(bytes)) })
    }
}

/// Saves the state that it was created from, while the log advances.
pub(crate) struct SnapshotBuilder {
    pub(super) file: StoreFile,
    pub(super) state: Arc<StoredSnapshot>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let signature = self.state.meta.signature();
        let state = self.state.clone();
        let built = match state.clone().save(&self.file).await {
            // Not on the Raft thread: it may take longer than a heartbeat may.
            Ok(()) => tokio::task::spawn_blocking(move || state.to_snapshot())
                .await
                .unwrap_or(Err(StoreError::GivenUp)),
            Err(e) => Err(e),
        };
        built.map_err(|e| StorageIOError::write_snapshot(Some(signature), &e).into())
    }
}
