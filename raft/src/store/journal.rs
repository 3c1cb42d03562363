//! The log's write-behind buffer. An entry can be read at once and reaches the disk later, in one sync with all that
//! have arrived by then.
//!
//! So the leader sends an entry to its peers while it writes the entry itself. openraft is notified when an entry is on
//! disk, and acknowledges or counts it only then.

use std::collections::VecDeque;
use std::io;
use std::ops::Bound;
use std::sync::mpsc::{Receiver, SendError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cluster::metadata::MetadataCommand;
use openraft::storage::IOFlushed;
use openraft::{EntryPayload, LogState};
use redb::{ReadableTable, WriteTransaction};
use tokio::sync::watch;

use super::file::{COMMITTED, LOG, PURGED, VOTE, put};
use super::{StoreError, StoreFile};
use crate::type_config::{Entry, LogId, TypeConfig, Vote};

/// Entries that are on disk stay in memory until they have so many bytes together:
/// peers and the state machine want them a moment later.
const KEPT_BYTES: usize = 8 * 1024 * 1024;
/// What nobody waits for goes with the next write that somebody waits for, or
/// after this time.
const FLUSH_DELAY: Duration = Duration::from_millis(50);
/// The approximate size of an entry without its command.
const ENTRY_BYTES: usize = 256;

/// A change of the file.
enum Change {
    Append(Vec<Arc<Entry>>, IOFlushed<TypeConfig>),
    Truncate {
        since: u64,
    },
    Purge(LogId),
    Vote(Vote),
    Committed(Option<LogId>),
    /// Stops the writer.
    End,
}

impl Change {
    /// Whether somebody waits for it.
    fn is_urgent(&self) -> bool {
        !matches!(self, Change::Purge(_) | Change::Committed(_))
    }

    /// Notifies openraft that appended entries are on disk, or why they are not.
    fn finish(self, failure: Option<&str>) {
        if let Change::Append(_, flushed) = self {
            flushed.io_completed(failure.map_or(Ok(()), |reason| Err(io::Error::other(reason))));
        }
    }
}

/// How far the file is behind.
#[derive(Clone, Debug, Default)]
struct Written {
    /// The number of the last change in it.
    number: u64,
    /// The end of what is known to be committed there.
    committed: u64,
    /// Nothing more will be written, for this reason.
    failure: Option<String>,
}

/// The log as it is, on disk or not.
struct Present {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// All entries from this index on are in `tail`, those before it in the file.
    begins: u64,
    tail: VecDeque<Kept>,
    tail_bytes: usize,
    /// The number of changes queued so far.
    changes: u64,
}

/// An entry in memory.
struct Kept {
    entry: Arc<Entry>,
    /// The number of the change that writes it.
    change: u64,
    bytes: usize,
}

/// A handle; clones share the log.
#[derive(Clone)]
pub(crate) struct Journal {
    file: StoreFile,
    present: Arc<Mutex<Present>>,
    changes: Sender<(u64, Change)>,
    written: watch::Receiver<Written>,
}

impl Journal {
    /// Continues with what is in the file. Must be called inside a runtime, on whose threads for blocking work it
    /// writes.
    pub(crate) fn open(file: StoreFile) -> Result<Self, StoreError> {
        let purged = file.value::<LogId>(PURGED)?;
        let last = file.read(|transaction| {
            let log = transaction.open_table(LOG)?;
            let last = log.last()?;
            Ok(last.map(|(_, json)| serde_json::from_slice::<Entry>(json.value())).transpose()?)
        })?;
        let last = last.map(|entry| entry.log_id).or(purged);
        let present = Present {
            vote: file.value(VOTE)?,
            committed: file.value::<Option<LogId>>(COMMITTED)?.flatten(),
            purged,
            last,
            begins: last.map_or(0, |last| last.index + 1),
            tail: VecDeque::new(),
            tail_bytes: 0,
            changes: 0,
        };
        let committed = present.committed.map_or(0, |id| id.index);
        let (changes, queue) = channel();
        let (progress, written) = watch::channel(Written { number: 0, committed, failure: None });
        let writer = file.clone();
        tokio::task::spawn_blocking(move || write_all(&writer, &queue, &progress));
        Ok(Journal { file, present: Arc::new(Mutex::new(present)), changes, written })
    }

    fn present(&self) -> MutexGuard<'_, Present> {
        self.present.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a change and returns its number.
    fn change(&self, present: &mut Present, change: Change) -> u64 {
        present.changes += 1;
        if let Err(SendError((_, change))) = self.changes.send((present.changes, change)) {
            change.finish(Some(&StoreError::GivenUp.to_string()));
        }
        present.changes
    }

    /// Waits until a change is on disk.
    async fn reach(&self, number: u64) -> Result<(), StoreError> {
        let mut written = self.written.clone();
        let reached = written.wait_for(|it| it.number >= number || it.failure.is_some()).await;
        match reached {
            Ok(written) => match &written.failure {
                Some(reason) if written.number < number => {
                    Err(StoreError::NotWritten(reason.clone()))
                }
                _ => Ok(()),
            },
            Err(_) => Err(StoreError::GivenUp),
        }
    }

    /// Waits until all entries up to `index` that the log has are on disk.
    pub(super) async fn on_disk(&self, index: u64) -> Result<(), StoreError> {
        let number = {
            let present = self.present();
            let at = index.checked_sub(present.begins).map(|at| at as usize);
            let entry = at.and_then(|at| present.tail.get(at).or(present.tail.back()));
            entry.map_or(0, |kept| kept.change)
        };
        self.reach(number).await
    }

    /// Waits until a restart would begin with what was applied up to `index` at
    /// least, or nothing more is written.
    pub(crate) async fn remembered(&self, index: u64) {
        let (mut written, mut snapshot) = (self.written.clone(), self.file.snapshots());
        let committed = written.wait_for(|it| it.committed >= index || it.failure.is_some());
        tokio::select! {
            _ = committed => {}
            _ = snapshot.wait_for(|known| *known >= index) => {}
        }
    }

    /// Waits until everything is written, and writes no more: the runtime does not
    /// end before that, and the file is not closed.
    pub(crate) async fn end(&self) {
        let number = self.change(&mut self.present(), Change::End);
        // A failure has been reported to the callers that waited for the disk.
        self.reach(number).await.ok();
    }

    /// Adds entries, and calls `flushed` when they are on disk.
    pub(super) fn append(&self, entries: Vec<Entry>, flushed: IOFlushed<TypeConfig>) {
        let entries: Vec<Arc<Entry>> = entries.into_iter().map(Arc::new).collect();
        let mut present = self.present();
        let number = self.change(&mut present, Change::Append(entries.clone(), flushed));
        let on_disk = self.written.borrow().number;
        present.append(entries, number, on_disk);
    }

    /// Removes the entries behind `last`, or all.
    pub(super) fn truncate_after(&self, last: Option<LogId>) {
        let since = last.map_or(0, |last| last.index + 1);
        let mut present = self.present();
        present.last = present.last.min(last).max(present.purged);
        let keep = since.saturating_sub(present.begins) as usize;
        present.tail.truncate(keep);
        present.tail_bytes = present.tail.iter().map(|kept| kept.bytes).sum();
        present.begins = present.begins.min(since);
        self.change(&mut present, Change::Truncate { since });
    }

    /// Removes the entries up to `log_id`, which a snapshot on disk has.
    pub(super) fn purge(&self, log_id: LogId) {
        let mut present = self.present();
        while present.tail.front().is_some_and(|kept| kept.entry.log_id.index <= log_id.index) {
            present.drop_first();
        }
        present.begins = present.begins.max(log_id.index + 1);
        present.purged = Some(log_id);
        present.last = present.last.max(Some(log_id));
        self.change(&mut present, Change::Purge(log_id));
    }

    /// On return the vote is on disk.
    pub(super) async fn save_vote(&self, vote: Vote) -> Result<(), StoreError> {
        let number = {
            let mut present = self.present();
            present.vote = Some(vote);
            self.change(&mut present, Change::Vote(vote))
        };
        self.reach(number).await
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.present().vote
    }

    /// Nobody waits for this: a restart that does not know it yet learns it from
    /// the leader.
    pub(super) fn save_committed(&self, committed: Option<LogId>) {
        let mut present = self.present();
        present.committed = committed;
        self.change(&mut present, Change::Committed(committed));
    }

    pub(super) fn committed(&self) -> Option<LogId> {
        self.present().committed
    }

    /// The last entry of the log, whether or not it is on disk yet.
    pub(crate) fn last(&self) -> Option<LogId> {
        let present = self.present();
        present.last.max(present.purged)
    }

    pub(super) fn state(&self) -> LogState<TypeConfig> {
        let present = self.present();
        LogState { last_purged_log_id: present.purged, last_log_id: present.last }
    }

    /// Entries in `range`, in order, until they have `bytes` together; at least
    /// one if there is any.
    pub(super) fn read(
        &self,
        range: (Bound<u64>, Bound<u64>),
        bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let present = self.present();
        let start = match range.0 {
            Bound::Included(start) => start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.1 {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => end,
            Bound::Unbounded => u64::MAX,
        };
        let start = start.max(present.purged.map_or(0, |purged| purged.index + 1));
        let (mut entries, mut size) = (Vec::new(), 0);
        if start < end.min(present.begins) {
            let is_full = self.file.read(|transaction| {
                let log = transaction.open_table(LOG)?;
                for entry in log.range(start..end.min(present.begins))? {
                    let (_, json) = entry?;
                    size += json.value().len();
                    if size > bytes && !entries.is_empty() {
                        return Ok(true);
                    }
                    entries.push(serde_json::from_slice(json.value())?);
                }
                Ok(false)
            })?;
            if is_full {
                return Ok(entries);
            }
        }
        let from = start.saturating_sub(present.begins) as usize;
        for Kept { entry, bytes: more, .. } in present.tail.iter().skip(from) {
            size += more;
            if entry.log_id.index >= end || (size > bytes && !entries.is_empty()) {
                break;
            }
            entries.push(Entry::clone(entry));
        }
        Ok(entries)
    }
}

impl Present {
    fn append(&mut self, entries: Vec<Arc<Entry>>, number: u64, on_disk: u64) {
        for entry in entries {
            if self.tail.is_empty() {
                self.begins = entry.log_id.index;
            }
            self.last = Some(entry.log_id);
            let bytes = size_in_json(&entry);
            self.tail_bytes += bytes;
            self.tail.push_back(Kept { entry, change: number, bytes });
        }
        while self.tail_bytes > KEPT_BYTES
            && self.tail.front().is_some_and(|kept| kept.change <= on_disk)
        {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        if let Some(Kept { entry, bytes, .. }) = self.tail.pop_front() {
            self.tail_bytes -= bytes;
            self.begins = entry.log_id.index + 1;
        }
    }
}

/// The approximate size of an entry in the file and in a message.
fn size_in_json(entry: &Entry) -> usize {
    let command = match &entry.payload {
        // Rows are in base64. They come too often to be measured by serializing them.
        EntryPayload::Normal(MetadataCommand::RowLog(command)) => command.size() / 3 * 4,
        // The writer reports a command that cannot be serialized.
        EntryPayload::Normal(command) => serde_json::to_vec(command).map_or(0, |json| json.len()),
        _ => 0,
    };
    command + ENTRY_BYTES
}

/// Writes changes until the end. After a failure of the disk all further ones fail, too.
fn write_all(file: &StoreFile, queue: &Receiver<(u64, Change)>, progress: &watch::Sender<Written>) {
    let mut written = progress.borrow().clone();
    while let Ok(first) = queue.recv() {
        let batch = gather(first, queue);
        if written.failure.is_none() {
            match file.commit(|transaction| write(transaction, &batch)) {
                Ok(committed) => {
                    written.number = batch.last().map_or(written.number, |(number, _)| *number);
                    written.committed = committed.unwrap_or(written.committed);
                }
                Err(e) => written.failure = Some(e.to_string()),
            }
        }
        let is_last = batch.iter().any(|(_, change)| matches!(change, Change::End));
        batch.into_iter().for_each(|(_, change)| change.finish(written.failure.as_deref()));
        progress.send_replace(written.clone());
        if is_last {
            return;
        }
    }
}

/// Collects a batch of changes, until one of them is urgent or the flush delay is over.
fn gather(first: (u64, Change), queue: &Receiver<(u64, Change)>) -> Vec<(u64, Change)> {
    let due = Instant::now() + FLUSH_DELAY;
    let mut batch = vec![first];
    loop {
        batch.extend(queue.try_iter());
        if batch.iter().any(|(_, change)| change.is_urgent()) {
            return batch;
        }
        match queue.recv_timeout(due.saturating_duration_since(Instant::now())) {
            Ok(next) => batch.push(next),
            Err(_) => return batch,
        }
    }
}

/// Makes changes; answers what is known to be committed, if one of them says so.
fn write(
    transaction: &WriteTransaction,
    batch: &[(u64, Change)],
) -> Result<Option<u64>, StoreError> {
    let mut committed = None;
    for (_, change) in batch {
        match change {
            Change::Append(entries, _) => {
                let mut log = transaction.open_table(LOG)?;
                for entry in entries {
                    log.insert(entry.log_id.index, serde_json::to_vec(&**entry)?.as_slice())?;
                }
            }
            Change::Truncate { since } => {
                transaction.open_table(LOG)?.retain_in(*since.., |_, _| false)?;
            }
            Change::Purge(log_id) => {
                transaction.open_table(LOG)?.retain_in(..=log_id.index, |_, _| false)?;
                put(transaction, PURGED, log_id)?;
            }
            Change::Vote(vote) => put(transaction, VOTE, vote)?,
            // The last one counts.
            Change::Committed(log_id) => committed = Some(log_id),
            Change::End => {}
        }
    }
    let Some(log_id) = committed else { return Ok(None) };
    put(transaction, COMMITTED, log_id)?;
    Ok(Some(log_id.map_or(0, |id| id.index)))
}
