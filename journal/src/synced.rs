//! Which records a journal has reported as being on disk.
//!
//! A record that fails its checksum may be the torn end of a write that was never synced, or a
//! synced record that was damaged later. The segments alone cannot tell the two apart. This file
//! can: it is written only after the records that it names were synced, so it never claims too much.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::damaged;
use crate::segment::{checksum, number};

/// The file's name in the journal's directory.
pub(crate) const NAME: &str = "synced";
/// Owner, first record, end of the records, checksum. Less than a sector, so it is written whole.
const SIZE: usize = 32;

#[derive(Debug)]
pub(crate) struct Synced {
    file: File,
    owner: u64,
}

impl Synced {
    /// Opens the file and returns the records that it names. There are none if the journal is new,
    /// belongs to another owner, or was written by release 0.2.0, which kept no such file. If the file `is_required`, it
    /// is damage that it is missing or empty.
    pub(crate) fn open(
        dir: &Path,
        owner: u64,
        is_required: bool,
    ) -> io::Result<(Synced, Option<Range<u64>>)> {
        let mut options = OpenOptions::new();
        let mut file = options.read(true).write(true).create(true).open(dir.join(NAME))?;
        let mut bytes = Vec::with_capacity(SIZE);
        file.read_to_end(&mut bytes)?;
        let synced = Synced { file, owner };
        if bytes.iter().all(|byte| *byte == 0) {
            if is_required {
                return Err(damaged(format!("file \"{NAME}\" is missing or empty")));
            }
            return Ok((synced, None));
        }
        if bytes.len() != SIZE || checksum(&[&bytes[..24]]) != number(&bytes, 24) {
            return Err(damaged(format!("file \"{NAME}\" fails its checksum")));
        }
        let records = number(&bytes, 8)..number(&bytes, 16);
        Ok((synced, (number(&bytes, 0) == owner).then_some(records)))
    }

    /// Records that these records are on disk. The write is not synced: after a power failure an
    /// earlier end is found, which is still true.
    pub(crate) fn write(&self, records: Range<u64>) -> io::Result<()> {
        let mut bytes = [self.owner, records.start, records.end].map(u64::to_le_bytes).concat();
        bytes.extend(checksum(&[&bytes]).to_le_bytes());
        self.file.write_all_at(&bytes, 0)
    }

    /// Flushes the last write. Needed before records are removed, or they would seem lost.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
