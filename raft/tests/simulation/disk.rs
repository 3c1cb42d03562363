//! A node's disk: what survives it, and where it crashes. Entries come on it
//! behind what Raft sees, as in our store: see `raft/src/store/journal.rs` for who
//! waits for that.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::pending;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, Vote};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::runtime::{Entry, LogId, Simulated, SnapshotMeta, StorageError, millis, percent};

/// What is on it.
#[derive(Default)]
pub struct Durable {
    vote: Option<Vote<u64>>,
    committed: Option<LogId>,
    log: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    pub snapshot: Option<(SnapshotMeta, Vec<u8>)>,
}

/// One incarnation of a node: from a start to a crash. Nothing that it does reaches
/// anybody after its end.
pub struct Incarnation {
    pub node: u64,
    pub number: u64,
    alive: AtomicBool,
    /// So many writes from now on it crashes, if not 0.
    fuse: AtomicU64,
    content: Arc<Mutex<Durable>>,
    log: Mutex<Present>,
    /// Up to which change the disk has the log.
    written: watch::Sender<u64>,
    queued: Notify,
}

type Change = Box<dyn FnOnce(&mut Durable) + Send>;

/// The log as Raft sees it.
#[derive(Default)]
struct Present {
    vote: Option<Vote<u64>>,
    committed: Option<LogId>,
    /// Each with the number of the change that writes it.
    log: BTreeMap<u64, (Entry, u64)>,
    purged: Option<LogId>,
    changes: u64,
    queue: Vec<Change>,
}

impl Present {
    fn change(&mut self, change: impl FnOnce(&mut Durable) + Send + 'static) -> u64 {
        self.changes += 1;
        self.queue.push(Box::new(change));
        self.changes
    }
}

impl Incarnation {
    /// Goes on with what is on the disk. A node that led leads no more: what it had
    /// sent to others it may have forgotten.
    pub fn begin(node: u64, number: u64, content: Arc<Mutex<Durable>>) -> Arc<Self> {
        let (alive, fuse) = (AtomicBool::new(true), AtomicU64::new(0));
        let log = {
            let disk = content.lock().expect("not poisoned");
            let vote = disk.vote.map(|vote| match vote.leader_id.node_id == node {
                true => Vote::new(vote.leader_id.term, node),
                false => vote,
            });
            let log = disk.log.iter().map(|(index, entry)| (*index, (entry.clone(), 0))).collect();
            let (committed, purged) = (disk.committed, disk.purged);
            Present { vote, committed, log, purged, ..Present::default() }
        };
        let (log, written, queued) = (Mutex::new(log), watch::Sender::new(0), Notify::new());
        let incarnation =
            Arc::new(Incarnation { node, number, alive, fuse, content, log, written, queued });
        tokio::spawn(write_log(incarnation.clone()));
        incarnation
    }

    fn present(&self) -> MutexGuard<'_, Present> {
        self.log.lock().expect("not poisoned")
    }

    /// Never returns to an incarnation that ends before.
    async fn reach(&self, number: u64) {
        let mut written = self.written.subscribe();
        written.wait_for(|it| *it >= number).await.expect("the incarnation holds the sender");
    }

    /// Waits until entries up to `index` are on the disk.
    pub async fn on_disk(&self, index: u64) {
        let number = self.present().log.range(..=index).next_back().map_or(0, |(_, it)| it.1);
        self.reach(number).await;
    }

    pub fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    pub fn end(&self) {
        self.alive.store(false, Ordering::Relaxed);
    }

    pub fn crash_at_write(&self, number: u64) {
        self.fuse.store(number, Ordering::Relaxed);
    }

    /// Writes all or nothing; on return it survives a crash. Never returns to
    /// an incarnation that is over.
    pub async fn write(&self, change: impl FnOnce(&mut Durable)) {
        sleep(millis(0, 5)).await;
        if !self.is_alive() {
            pending::<()>().await;
        }
        let fuse = self.fuse.load(Ordering::Relaxed);
        self.fuse.store(fuse.saturating_sub(1), Ordering::Relaxed);
        let crashes = fuse == 1;
        // The acknowledgement is lost in any case, the write perhaps.
        if !crashes || percent(50) {
            change(&mut self.content.lock().expect("not poisoned"));
        }
        if crashes {
            self.end();
            pending::<()>().await;
        }
    }

    pub fn read<T>(&self, look: impl FnOnce(&Durable) -> T) -> T {
        look(&self.content.lock().expect("not poisoned"))
    }
}

/// Brings on disk what has come, all of it at once.
async fn write_log(incarnation: Arc<Incarnation>) {
    loop {
        let (changes, number) = {
            let mut present = incarnation.present();
            (std::mem::take(&mut present.queue), present.changes)
        };
        if changes.is_empty() {
            incarnation.queued.notified().await;
            continue;
        }
        incarnation.write(|disk| changes.into_iter().for_each(|change| change(disk))).await;
        incarnation.written.send_replace(number);
    }
}

#[derive(Clone)]
pub struct Log(pub Arc<Incarnation>);

impl Log {
    /// Changes what Raft sees, and what the disk will have; the change's number.
    fn change(&self, change: impl FnOnce(&mut Present) -> u64) -> u64 {
        let number = change(&mut self.0.present());
        self.0.queued.notify_one();
        number
    }
}

impl RaftLogReader<Simulated> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        if !self.0.is_alive() {
            pending::<()>().await;
        }
        Ok(self.0.present().log.range(range).map(|(_, (entry, _))| entry.clone()).collect())
    }
}

impl RaftLogStorage<Simulated> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Simulated>, StorageError> {
        let present = self.0.present();
        let last = present.log.values().next_back().map(|(entry, _)| entry.log_id);
        let last_purged_log_id = present.purged;
        Ok(LogState { last_purged_log_id, last_log_id: last.or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        let vote = Some(*vote);
        let number = self.change(|present| {
            present.vote = vote;
            present.change(move |disk| disk.vote = vote)
        });
        self.0.reach(number).await;
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        Ok(self.0.present().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.change(|present| {
            present.committed = committed;
            present.change(move |disk| disk.committed = committed)
        });
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.0.present().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Simulated>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let is_awaited = entries.iter().any(|it| matches!(it.payload, EntryPayload::Membership(_)));
        let number = self.change(|present| {
            let written = entries.clone();
            let number = present
                .change(|disk| disk.log.extend(written.into_iter().map(|e| (e.log_id.index, e))));
            present.log.extend(entries.into_iter().map(|e| (e.log_id.index, (e, number))));
            number
        });
        if is_awaited {
            self.0.reach(number).await;
        }
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.change(|present| {
            present.log.split_off(&log_id.index);
            present.change(move |disk| drop(disk.log.split_off(&log_id.index)))
        });
        Ok(())
    }

    /// Like our store it waits for the snapshot that makes the log superfluous.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let covers = |disk: &Durable| {
            disk.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id) >= Some(log_id)
        };
        while !self.0.read(covers) {
            sleep(millis(1, 3)).await;
            if !self.0.is_alive() {
                pending::<()>().await;
            }
        }
        self.change(|present| {
            present.log.retain(|index, _| *index > log_id.index);
            present.purged = Some(log_id);
            present.change(move |disk| {
                disk.log.retain(|index, _| *index > log_id.index);
                disk.purged = Some(log_id);
            })
        });
        Ok(())
    }
}
