//! One file of a journal. Its bytes are zero before they are written, so that a sync need not write
//! the file's size, and reading ends where nothing was written.

use std::fs::{File, OpenOptions};
use std::hash::Hasher;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use siphasher::sip::SipHasher13;

use crate::{Record, damaged};

/// Bytes of a file before its records: those of [`Header`], and their checksum.
const HEADER: u64 = 32;
/// Bytes of a record before its content: length, whether it has a mark, mark, checksum.
const PREFIX: u64 = 24;

/// What a file begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// As in [`crate::Journal`].
    pub owner: u64,
    /// The number of its first record.
    pub first: u64,
    /// The last mark before this segment.
    pub mark: u64,
}

#[derive(Debug)]
pub(crate) struct Segment {
    path: PathBuf,
    file: File,
    size: u64,
    header: Header,
    /// Where each record begins, its length and its mark.
    records: Vec<(u64, u64, Option<u64>)>,
    /// Where the next record begins.
    end: u64,
    is_synced: bool,
}

impl Segment {
    pub(crate) fn create(path: &Path, header: Header, size: u64) -> io::Result<Segment> {
        static BLOCK: [u8; 64 * 1024] = [0; 64 * 1024];
        let options =
            || OpenOptions::new().read(true).write(true).create(true).truncate(true).clone();
        let mut file = options().open(path)?;
        for _ in 0..size.div_ceil(BLOCK.len() as u64) {
            file.write_all(&BLOCK)?;
        }
        let mut bytes = Vec::with_capacity(HEADER as usize);
        for number in [header.owner, header.first, header.mark] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(checksum(&[&bytes]).to_le_bytes());
        file.write_all_at(&bytes, 0)?;
        file.sync_all()?;
        let (path, records) = (path.to_owned(), Vec::new());
        let size = size.next_multiple_of(BLOCK.len() as u64);
        Ok(Segment { path, file, size, header, records, end: HEADER, is_synced: true })
    }

    /// Opens a segment; `None` if its creation was not finished.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Segment>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        // A process that was killed may have written what never reached the disk.
        file.sync_data()?;
        let size = file.metadata()?.len();
        let mut bytes = [0; HEADER as usize];
        if size < HEADER {
            return Ok(None);
        }
        file.read_exact_at(&mut bytes, 0)?;
        let [owner, first, mark, sum] = [0, 8, 16, 24].map(|at| number(&bytes, at));
        if checksum(&[&bytes[..24]]) != sum {
            return Ok(None);
        }
        let (path, header) = (path.to_owned(), Header { owner, first, mark });
        let mut segment =
            Segment { path, file, size, header, records: Vec::new(), end: HEADER, is_synced: true };
        while let Some(record) = segment.read_at(segment.end, segment.end())? {
            let length = record.bytes.len() as u64;
            segment.records.push((segment.end, length, record.mark));
            segment.end += PREFIX + length;
        }
        Ok(Some(segment))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn header(&self) -> Header {
        self.header
    }

    /// The number after its last record.
    pub(crate) fn end(&self) -> u64 {
        self.header.first + self.records.len() as u64
    }

    pub(crate) fn marks(&self) -> impl Iterator<Item = u64> {
        self.records.iter().filter_map(|(.., mark)| *mark)
    }

    pub(crate) fn last_marked(&self) -> Option<u64> {
        let at = self.records.iter().rposition(|(.., mark)| mark.is_some())?;
        Some(self.header.first + at as u64)
    }

    /// The size of a file that holds only this record.
    pub(crate) fn size(record: &Record) -> u64 {
        HEADER + PREFIX + record.bytes.len() as u64
    }

    pub(crate) fn has_room(&self, record: &Record) -> bool {
        self.end + PREFIX + record.bytes.len() as u64 <= self.size
    }

    pub(crate) fn append(&mut self, record: &Record) -> io::Result<()> {
        let prefix = prefix(self.end(), record);
        self.file.write_all_at(&[&prefix[..], &record.bytes].concat(), self.end)?;
        let length = record.bytes.len() as u64;
        self.records.push((self.end, length, record.mark));
        self.end += PREFIX + length;
        self.is_synced = false;
        Ok(())
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if !self.is_synced {
            self.file.sync_data()?;
            self.is_synced = true;
        }
        Ok(())
    }

    pub(crate) fn read(&self, number: u64) -> io::Result<Option<Record>> {
        let at = number.checked_sub(self.header.first).map(|at| at as usize);
        match at.and_then(|at| self.records.get(at)) {
            Some((begin, ..)) => match self.read_at(*begin, number)? {
                None => Err(damaged(format!("record {number} fails its checksum"))),
                record => Ok(record),
            },
            None => Ok(None),
        }
    }

    /// Removes the records from this number on.
    pub(crate) fn truncate(&mut self, number: u64) -> io::Result<()> {
        let keep = number.saturating_sub(self.header.first) as usize;
        let Some((begin, ..)) = self.records.get(keep).copied() else { return Ok(()) };
        // Nothing of them may be read as part of what takes their place.
        self.file.write_all_at(&vec![0; (self.end - begin) as usize], begin)?;
        self.records.truncate(keep);
        self.end = begin;
        self.is_synced = false;
        self.sync()
    }

    /// Reads the record at offset `begin`; `None` if none was completely written there.
    fn read_at(&self, begin: u64, number: u64) -> io::Result<Option<Record>> {
        let mut bytes = [0; PREFIX as usize];
        if begin + PREFIX > self.size {
            return Ok(None);
        }
        self.file.read_exact_at(&mut bytes, begin)?;
        let length = u64::from(half(&bytes, 0));
        if begin + PREFIX + length > self.size {
            return Ok(None);
        }
        let mut content = vec![0; length as usize];
        self.file.read_exact_at(&mut content, begin + PREFIX)?;
        let mark = (half(&bytes, 4) == 2).then(|| self::number(&bytes, 8));
        let record = Record { mark, bytes: content };
        Ok((prefix(number, &record) == bytes).then_some(record))
    }
}

/// Builds a record's prefix. The checksum covers the record's number, too, so that stale bytes do not pass as a record.
fn prefix(number: u64, record: &Record) -> [u8; PREFIX as usize] {
    let mut bytes = [0; PREFIX as usize];
    bytes[..4].copy_from_slice(&(record.bytes.len() as u32).to_le_bytes());
    bytes[4..8].copy_from_slice(&if record.mark.is_some() { 2u32 } else { 1 }.to_le_bytes());
    bytes[8..16].copy_from_slice(&record.mark.unwrap_or_default().to_le_bytes());
    let sum = checksum(&[&number.to_le_bytes(), &bytes[..16], &record.bytes]);
    bytes[16..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

pub(crate) fn checksum(parts: &[&[u8]]) -> u64 {
    let mut hasher = SipHasher13::new();
    parts.iter().for_each(|part| hasher.write(part));
    hasher.finish()
}

pub(crate) fn number(bytes: &[u8], at: usize) -> u64 {
    let mut eight = [0; 8];
    eight.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(eight)
}

fn half(bytes: &[u8], at: usize) -> u32 {
    let mut four = [0; 4];
    four.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(four)
}
