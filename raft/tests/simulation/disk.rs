//! A node's disk: what survives it, and where it crashes. Entries come on it
//! behind what Raft sees, as in our store (`raft/src/store/journal.rs`).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::pending;
use std::io;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::runtime::{Entry, LogId, Simulated, SnapshotMeta, Vote, millis, percent};

/// What is on it.
#[derive(Default)]
pub struct Durable {
    vote: Option<Vote>,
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
    written: AtomicU64,
    progress: Notify,
    queued: Notify,
}

type Change = Box<dyn FnOnce(&mut Durable) + Send>;

/// The log as Raft sees it.
#[derive(Default)]
struct Present {
    vote: Option<Vote>,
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
    /// Goes on with what is on the disk.
    pub fn begin(node: u64, number: u64, content: Arc<Mutex<Durable>>) -> Arc<Self> {
        let (alive, fuse) = (AtomicBool::new(true), AtomicU64::new(0));
        let log = {
            let disk = content.lock().expect("not poisoned");
            let log = disk.log.iter().map(|(index, entry)| (*index, (entry.clone(), 0))).collect();
            let (vote, committed, purged) = (disk.vote, disk.committed, disk.purged);
            Present { vote, committed, log, purged, ..Present::default() }
        };
        let (log, written, queued) = (Mutex::new(log), AtomicU64::new(0), Notify::new());
        let progress = Notify::new();
        let incarnation = Arc::new(Incarnation {
            node,
            number,
            alive,
            fuse,
            content,
            log,
            written,
            progress,
            queued,
        });
        tokio::spawn(write_log(incarnation.clone()));
        incarnation
    }

    fn present(&self) -> MutexGuard<'_, Present> {
        self.log.lock().expect("not poisoned")
    }

    /// Never returns to an incarnation that ends before.
    async fn reach(&self, number: u64) {
        while self.written.load(Ordering::Relaxed) < number {
            self.progress.notified().await;
        }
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
        incarnation.written.store(number, Ordering::Relaxed);
        incarnation.progress.notify_waiters();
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
    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.present().vote)
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        if !self.0.is_alive() {
            pending::<()>().await;
        }
        Ok(self.0.present().log.range(range).map(|(_, (entry, _))| entry.clone()).collect())
    }
}

impl RaftLogStorage<Simulated> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Simulated>> {
        let present = self.0.present();
        let last = present.log.values().next_back().map(|(entry, _)| entry.log_id);
        let last_purged_log_id = present.purged;
        Ok(LogState { last_purged_log_id, last_log_id: last.or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = Some(*vote);
        let number = self.change(|present| {
            present.vote = vote;
            present.change(move |disk| disk.vote = vote)
        });
        self.0.reach(number).await;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.change(|present| {
            present.committed = committed;
            present.change(move |disk| disk.committed = committed)
        });
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.present().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Simulated>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let number = self.change(|present| {
            let written = entries.clone();
            let number = present
                .change(|disk| disk.log.extend(written.into_iter().map(|e| (e.log_id.index, e))));
            present.log.extend(entries.into_iter().map(|e| (e.log_id.index, (e, number))));
            number
        });
        let incarnation = self.0.clone();
        tokio::spawn(async move {
            incarnation.reach(number).await;
            callback.io_completed(Ok(()));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let since = last.map_or(0, |last| last.index + 1);
        self.change(|present| {
            present.log.split_off(&since);
            present.change(move |disk| drop(disk.log.split_off(&since)))
        });
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.change(|present| {
            present.log.retain(|index, _| *index > log_id.index);
            present.purged = Some(log_id);
            present.change(move |disk| {
                // Our store relies on this. A panic here ends the disk, and the run with it.
                let covered = disk.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
                assert!(covered >= Some(log_id), "purged what no snapshot on disk holds");
                disk.log.retain(|index, _| *index > log_id.index);
                disk.purged = Some(log_id);
            })
        });
        Ok(())
    }
}
