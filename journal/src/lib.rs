//! Records on disk until they have been dealt with: written in order with one sync for many, read again
//! by number, and forgotten a file at a time.
//!
//! A journal that has lost a synced record says so, with an error of kind `InvalidData`.

mod segment;
mod synced;

use std::collections::VecDeque;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use segment::{Header, Segment};
use synced::Synced;

/// The size of a segment file, unless a single record needs more.
const SEGMENT: u64 = 16 * 1024 * 1024;
/// The extension of a segment that was begun when the file of [`Synced`] was on disk. Those of release 0.2.0 have none.
const EXTENSION: &str = "segment";

/// An open journal. No other process has it.
#[derive(Debug)]
pub struct Journal {
    dir: PathBuf,
    /// The checksum of the owner's name. A different owner starts with an empty journal.
    owner: u64,
    segments: VecDeque<Segment>,
    /// The last mark that was written.
    mark: u64,
    /// The number that follows the last record with a mark.
    complete: u64,
    synced: Synced,
    /// The lock file, locked while the journal is open.
    _lock: File,
}

/// Why a journal could not be opened.
#[derive(Debug)]
pub enum OpenError {
    /// Another process has the journal open.
    InUse,
    /// An I/O error, or a damaged journal.
    Io(io::Error),
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> Self {
        OpenError::Io(error)
    }
}

/// The error for records that were synced and cannot be read any more.
fn damaged(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// One record of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The writer's own number for how far it has come with this record, if it ends something.
    pub mark: Option<u64>,
    /// The record's content.
    pub bytes: Vec<u8>,
}

impl Journal {
    /// Opens the journal in a directory, which is made if there is none. What an earlier owner has written is dropped,
    /// and so are records after the last one with a mark. Fails, and changes nothing, if a record is missing that was
    /// synced and has not been forgotten.
    pub fn open(dir: &Path, owner: &str) -> Result<Journal, OpenError> {
        if !dir.exists() {
            fs::create_dir_all(dir)?;
            dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())?;
        }
        let owner = segment::checksum(&[owner.as_bytes()]);
        let lock = File::create(dir.join("lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => OpenError::InUse,
            TryLockError::Error(error) => OpenError::Io(error),
        })?;
        let files = segment_files(dir)?;
        let is_required =
            files.iter().any(|path| path.extension().is_some_and(|it| it == EXTENSION));
        let (synced, expected) = Synced::open(dir, owner, is_required)?;
        let (dir, segments) = (dir.to_owned(), VecDeque::new());
        let mut journal =
            Journal { dir, owner, segments, mark: 0, complete: 1, synced, _lock: lock };
        let mut useless = Vec::new();
        for path in files {
            let next = journal.segments.back().map(Segment::end);
            match Segment::open(&path)? {
                // The segment was forgotten, and a crash has undone its removal.
                Some(segment)
                    if expected.as_ref().is_some_and(|it| segment.header().first < it.start) =>
                {
                    useless.push(path);
                }
                // What follows a file that was not written to its end is of no use.
                Some(segment)
                    if segment.header().owner == owner
                        && next.is_none_or(|next| next == segment.header().first) =>
                {
                    journal.segments.push_back(segment);
                }
                _ => useless.push(path),
            }
        }
        let marks = journal.segments.iter().flat_map(Segment::marks).max();
        let before = journal.segments.iter().map(|segment| segment.header().mark).max();
        journal.mark = marks.max(before).unwrap_or_default();
        let last = journal.segments.iter().rev().find_map(Segment::last_marked);
        journal.complete = last.map_or(journal.first(), |last| last + 1);
        let found = journal.first()..journal.complete;
        if let Some(expected) = expected
            && !expected.is_empty()
            && (found.start > expected.start || found.end < expected.end)
        {
            let lost = if found.start > expected.start { expected.start } else { found.end };
            let lost = lost.max(expected.start);
            return Err(damaged(format!("record {lost} was synced and cannot be read")).into());
        }
        useless.into_iter().try_for_each(fs::remove_file)?;
        journal.drop_open_end()?;
        journal.synced.write(found)?;
        Ok(journal)
    }

    /// Removes the journal in a directory, if there is one and no process has it open.
    pub fn remove(dir: &Path) -> io::Result<()> {
        if !dir.exists() {
            return Ok(());
        }
        match File::create(dir.join("lock"))?.try_lock() {
            Ok(()) => fs::remove_dir_all(dir),
            Err(TryLockError::WouldBlock) => Ok(()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Whether nothing was ever written.
    pub fn is_new(&self) -> bool {
        self.mark == 0 && self.end() == 1
    }

    /// The last mark that was written; 0 if none was.
    pub fn mark(&self) -> u64 {
        self.mark
    }

    /// The number of the first record that is still there, or of the next one.
    pub fn first(&self) -> u64 {
        self.segments.front().map_or(1, |segment| segment.header().first)
    }

    /// The number of the next record.
    pub fn end(&self) -> u64 {
        self.segments.back().map_or(1, Segment::end)
    }

    /// The number that follows the last record with a mark.
    pub fn complete(&self) -> u64 {
        self.complete
    }

    /// Adds records. On return they are on disk if one of them has a mark.
    pub fn append(&mut self, records: &[Record]) -> io::Result<()> {
        for record in records {
            let is_full = self.segments.back().is_none_or(|segment| !segment.has_room(record));
            if is_full {
                self.begin_segment(record)?;
            }
            if let Some(segment) = self.segments.back_mut() {
                segment.append(record)?;
            }
            if let Some(mark) = record.mark {
                self.mark = self.mark.max(mark);
                self.complete = self.end();
            }
        }
        if records.iter().any(|record| record.mark.is_some()) {
            self.segments.iter_mut().try_for_each(Segment::sync)?;
            self.synced.write(self.first()..self.complete)?;
        }
        Ok(())
    }

    /// A record, unless it was forgotten or has not been written. An error if it is damaged.
    pub fn read(&self, number: u64) -> io::Result<Option<Record>> {
        let segment = self.segments.iter().rev().find(|it| it.header().first <= number);
        segment.map_or(Ok(None), |segment| segment.read(number))
    }

    /// Removes the records after the last one with a mark.
    pub fn drop_open_end(&mut self) -> io::Result<()> {
        let complete = self.complete;
        while self.segments.len() > 1
            && self.segments.back().is_some_and(|segment| segment.header().first >= complete)
        {
            self.remove_segment(self.segments.len() - 1)?;
        }
        self.segments.back_mut().map_or(Ok(()), |segment| segment.truncate(complete))
    }

    /// Records before this number are not needed any more. They go when their whole file can.
    pub fn forget_before(&mut self, number: u64) -> io::Result<()> {
        while self.segments.len() > 1 && self.segments[1].header().first <= number {
            self.synced.write(self.segments[1].header().first..self.complete)?;
            self.synced.sync()?;
            self.remove_segment(0)?;
        }
        Ok(())
    }

    fn begin_segment(&mut self, record: &Record) -> io::Result<()> {
        let header = Header { owner: self.owner, first: self.end(), mark: self.mark };
        let path = self.dir.join(format!("{:020}.{EXTENSION}", header.first));
        self.synced.sync()?;
        let segment = Segment::create(&path, header, SEGMENT.max(Segment::size(record)))?;
        // An empty segment that was too small for the record had the same name.
        self.segments.retain(|it| it.path() != path);
        self.segments.push_back(segment);
        // The file's name is to outlast a crash, too.
        File::open(&self.dir)?.sync_all()
    }

    fn remove_segment(&mut self, at: usize) -> io::Result<()> {
        match self.segments.remove(at) {
            Some(segment) => fs::remove_file(segment.path()),
            None => Ok(()),
        }
    }
}

/// The segment files, in the order of their records.
fn segment_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name != "lock" && name != synced::NAME) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(mark: Option<u64>, length: usize) -> Record {
        let byte = length as u8 ^ mark.unwrap_or(7) as u8;
        Record { mark, bytes: vec![byte; length] }
    }

    fn open(dir: &Path) -> Journal {
        Journal::open(dir, "one").expect("it opens")
    }

    #[test]
    fn records_are_there_again_up_to_the_last_mark() {
        let dir = tempfile::tempdir().expect("a directory");
        let records = [record(Some(5), 10), record(None, 20), record(Some(9), 0), record(None, 3)];
        open(dir.path()).append(&records).expect("written");
        let mut journal = open(dir.path());
        assert_eq!((journal.mark(), journal.first(), journal.end()), (9, 1, 4));
        for (number, record) in (1..).zip(&records[..3]) {
            assert_eq!(journal.read(number).expect("read").as_ref(), Some(record));
        }
        assert_eq!(journal.read(4).expect("read"), None);
        // What replaces a record that was dropped is not mixed up with its rest.
        journal.append(&[record(Some(11), 1)]).expect("written");
        drop(journal);
        let journal = open(dir.path());
        assert_eq!((journal.mark(), journal.end()), (11, 5));
        assert_eq!(journal.read(4).expect("read"), Some(record(Some(11), 1)));
    }

    #[test]
    fn one_process_at_a_time_has_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut journal = open(dir.path());
        assert!(journal.is_new());
        assert!(matches!(Journal::open(dir.path(), "one"), Err(OpenError::InUse)));
        Journal::remove(dir.path()).expect("it is let be");
        journal.append(&[record(Some(5), 10)]).expect("written");
        drop(journal);
        assert_eq!(open(dir.path()).mark(), 5);
        Journal::remove(dir.path()).expect("it is removed");
        assert!(open(dir.path()).is_new());
    }

    #[test]
    fn another_owner_begins_anew() {
        let dir = tempfile::tempdir().expect("a directory");
        open(dir.path()).append(&[record(Some(5), 10)]).expect("written");
        let journal = Journal::open(dir.path(), "two").expect("it opens");
        assert_eq!((journal.mark(), journal.first(), journal.end()), (0, 1, 1));
    }

    #[test]
    fn files_go_when_all_their_records_are_forgotten_and_the_mark_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut journal = open(dir.path());
        for mark in 1..=5 {
            journal.append(&[record(Some(mark), SEGMENT as usize / 2 + 1)]).expect("written");
        }
        journal.forget_before(3).expect("forgotten");
        assert_eq!(journal.first(), 3);
        assert_eq!(journal.read(2).expect("read"), None);
        journal.forget_before(6).expect("forgotten");
        assert_eq!((journal.first(), journal.complete()), (5, 6));
        drop(journal);
        let journal = open(dir.path());
        assert_eq!((journal.mark(), journal.first(), journal.end()), (5, 5, 6));
    }

    #[test]
    fn what_a_crash_has_left_half_written_is_not_there() {
        let dir = tempfile::tempdir().expect("a directory");
        open(dir.path()).append(&[record(Some(1), 100)]).expect("written");
        let before = fs::read(dir.path().join(synced::NAME)).expect("read");
        open(dir.path()).append(&[record(Some(2), 100)]).expect("written");
        // The crash came before the second record was synced.
        fs::write(dir.path().join(synced::NAME), before).expect("written");
        flip(&segment_files(dir.path())[0], 32 + 2 * 124 - 1);
        let journal = open(dir.path());
        assert_eq!((journal.mark(), journal.end()), (1, 2));
    }

    fn segment_files(dir: &Path) -> Vec<PathBuf> {
        super::segment_files(dir).expect("listed")
    }

    fn flip(path: &Path, at: u64) {
        use std::os::unix::fs::FileExt;
        let file = File::options().read(true).write(true).open(path).expect("it opens");
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read");
        file.write_all_at(&[byte[0] ^ 1], at).expect("written");
    }

    fn is_damaged(dir: &Path) -> bool {
        let opened = Journal::open(dir, "one");
        matches!(opened, Err(OpenError::Io(error)) if error.kind() == io::ErrorKind::InvalidData)
    }

    #[test]
    fn a_changed_byte_of_what_was_synced_is_damage_and_no_torn_end() {
        let dir = tempfile::tempdir().expect("a directory");
        open(dir.path()).append(&[record(Some(1), 2), record(Some(2), 2)]).expect("written");
        let segment = segment_files(dir.path()).remove(0);
        for (path, length) in [(segment, 32 + 2 * 26), (dir.path().join(synced::NAME), 32)] {
            for at in 0..length {
                flip(&path, at);
                assert!(is_damaged(dir.path()), "byte {at} of {path:?}");
                flip(&path, at);
            }
        }
        assert_eq!(open(dir.path()).complete(), 3, "a refusal changes nothing");
    }

    #[test]
    fn a_missing_file_is_damage() {
        let dir = tempfile::tempdir().expect("a directory");
        let large = |mark| record(Some(mark), SEGMENT as usize / 2 + 1);
        open(dir.path()).append(&[large(1), large(2), large(3)]).expect("written");
        let aside = tempfile::tempdir().expect("a directory");
        for path in segment_files(dir.path()) {
            fs::rename(&path, aside.path().join("segment")).expect("moved");
            assert!(is_damaged(dir.path()), "{path:?}");
            fs::rename(aside.path().join("segment"), &path).expect("moved");
        }
    }

    #[test]
    fn a_journal_that_has_lost_its_record_of_syncs_is_damaged() {
        let dir = tempfile::tempdir().expect("a directory");
        open(dir.path()).append(&[record(Some(1), 10)]).expect("written");
        let path = dir.path().join(synced::NAME);
        for zeros in [32, 0] {
            fs::write(&path, vec![0; zeros]).expect("written");
            assert!(is_damaged(dir.path()), "{zeros} zeros");
        }
        fs::remove_file(path).expect("removed");
        assert!(is_damaged(dir.path()));
    }

    #[test]
    fn a_record_that_outgrows_an_empty_segment_is_not_removed_with_it() {
        let dir = tempfile::tempdir().expect("a directory");
        open(dir.path()).append(&[record(None, 10)]).expect("written");
        let mut journal = open(dir.path());
        journal.append(&[record(Some(1), SEGMENT as usize)]).expect("written");
        journal.forget_before(1).expect("forgotten");
        drop(journal);
        assert_eq!(open(dir.path()).complete(), 2);
    }

    #[test]
    fn damage_of_an_open_journal_is_an_error_of_the_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut journal = open(dir.path());
        journal.append(&[record(Some(1), 10)]).expect("written");
        flip(&segment_files(dir.path())[0], 60);
        assert_eq!(journal.read(1).expect_err("damaged").kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn a_journal_of_release_0_2_0_opens_whole() {
        let dir = tempfile::tempdir().expect("a directory");
        open(dir.path()).append(&[record(Some(1), 10), record(Some(2), 10)]).expect("written");
        fs::remove_file(dir.path().join(synced::NAME)).expect("removed");
        let segment = segment_files(dir.path()).remove(0);
        fs::rename(&segment, segment.with_extension("")).expect("renamed");
        assert_eq!(open(dir.path()).complete(), 3);
        flip(&segment_files(dir.path())[0], 60);
        assert!(is_damaged(dir.path()), "it is protected from its first opening on");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn whatever_was_marked_reads_back(
            lengths in prop::collection::vec((prop::bool::ANY, 0usize..3000), 1..40), cut in 0usize..40,
        ) {
            let dir = tempfile::tempdir().expect("a directory");
            let records: Vec<_> = (1u64..).zip(&lengths)
                .map(|(mark, (is_marked, length))| record(is_marked.then_some(mark), *length)).collect();
            let (before, after) = records.split_at(cut.min(records.len()));
            let mut journal = open(dir.path());
            journal.append(before).expect("written");
            journal.append(after).expect("written");
            drop(journal);
            let journal = open(dir.path());
            let kept = records.iter().rposition(|it| it.mark.is_some()).map_or(0, |last| last + 1);
            prop_assert_eq!(journal.end(), kept as u64 + 1);
            for (number, record) in (1..).zip(&records[..kept]) {
                prop_assert_eq!(journal.read(number).expect("read"), Some(record.clone()));
            }
        }
    }
}
