//! openraft's log storage: entries, vote and what is committed.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogState, OptionalSend, RaftLogReader, StorageIOError, Vote};

use super::{Journal, StoreError, StoreFile};
use crate::type_config::{Entry, LogId, RaftNodeId, StorageError, TypeConfig};

/// A batch of entries for a peer stops growing here: heartbeats wait behind it.
const BATCH_BYTES: usize = 1024 * 1024;

/// The log of a [`Journal`]. Clones read the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    journal: Journal,
    /// The file whose snapshots hold what is purged.
    snapshots: Option<StoreFile>,
}

impl LogStore {
    pub(crate) fn new(journal: Journal, file: StoreFile) -> Self {
        LogStore { journal, snapshots: Some(file) }
    }

    /// A store that purges what no snapshot holds, as openraft's suite does.
    #[cfg(test)]
    pub(super) fn without_snapshots(journal: Journal) -> Self {
        LogStore { journal, snapshots: None }
    }
}

/// openraft's errors want their source.
fn source(error: StoreError) -> AnyError {
    AnyError::new(&error)
}

fn read_error(error: StoreError) -> StorageError {
    StorageIOError::read_logs(source(error)).into()
}

fn write_error(error: StoreError) -> StorageError {
    StorageIOError::write_logs(source(error)).into()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        self.journal.read(range, usize::MAX).map_err(read_error)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let range = (Bound::Included(start), Bound::Excluded(end));
        self.journal.read(range, BATCH_BYTES).map_err(read_error)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        Ok(self.journal.state())
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<RaftNodeId>) -> Result<(), StorageError> {
        let saved = self.journal.save_vote(*vote).await;
        saved.map_err(|e| StorageIOError::write_vote(source(e)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<RaftNodeId>>, StorageError> {
        Ok(self.journal.vote())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.journal.save_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.journal.committed())
    }

    /// Does not wait for the disk: see [`Journal`] for who does.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        match self.journal.append(entries.into_iter().collect()).await {
            Ok(()) => {
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(e) => {
                callback.log_io_completed(Err(io::Error::other(e.to_string())));
                Err(write_error(e))
            }
        }
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.journal.truncate(log_id).map_err(write_error)
    }

    /// openraft has a snapshot of the leader's installed by another task and
    /// purges what it covers without waiting for that. After a crash in between
    /// the node would have neither.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        if let Some(file) = &self.snapshots {
            file.snapshotted(log_id.index).await.map_err(write_error)?;
        }
        self.journal.purge(log_id);
        Ok(())
    }
}
