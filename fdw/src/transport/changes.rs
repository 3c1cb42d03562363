//! Reports of rows that a statement has changed. There may be millions, and they are wanted when
//! the statement is over: beyond a few megabytes they wait in a file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use super::RowBuffer;

/// Bytes that are kept in memory.
const MOST_BYTES: usize = 4 * 1024 * 1024;
/// Where PostgreSQL has its temporary files, and removes what a crash has left.
const FOLDER: &str = "base/pgsql_tmp";

/// A spool of row reports. All are written before the first is read.
#[derive(Default)]
pub struct Changes {
    rows: RowBuffer,
    /// What came before `rows`, in pieces with their lengths in front.
    file: Option<File>,
    is_read: bool,
    /// The positions in `rows` of the current report and of the next one.
    position: (usize, usize),
}

impl Changes {
    /// Appends a report.
    pub fn push(&mut self, body: &[u8]) -> io::Result<()> {
        self.rows.push(body);
        if self.rows.byte_len() < MOST_BYTES {
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(temporary_file(Path::new(FOLDER))?),
        };
        let piece = std::mem::take(&mut self.rows).into_bytes();
        file.write_all(&(piece.len() as u64).to_ne_bytes())?;
        file.write_all(&piece)
    }

    /// Whether nothing was reported.
    pub fn is_empty(&self) -> bool {
        self.rows.len() == 0 && self.file.is_none()
    }

    /// Advances to the next report, beginning with the first. Returns false at the end.
    pub fn advance(&mut self) -> io::Result<bool> {
        if !self.is_read {
            self.is_read = true;
            if let Some(file) = &mut self.file {
                file.write_all(&(self.rows.byte_len() as u64).to_ne_bytes())?;
                file.write_all(&std::mem::take(&mut self.rows).into_bytes())?;
                file.seek(SeekFrom::Start(0))?;
            }
        }
        loop {
            self.position.0 = self.position.1;
            if self.rows.next_row(&mut self.position.1).is_some() {
                return Ok(true);
            }
            let Some(file) = &mut self.file else { return Ok(false) };
            let mut length = [0; 8];
            if file.read(&mut length[..1])? == 0 {
                self.file = None;
                self.rows = RowBuffer::default();
                return Ok(false);
            }
            file.read_exact(&mut length[1..])?;
            let mut piece = vec![0; u64::from_ne_bytes(length) as usize];
            file.read_exact(&mut piece)?;
            self.rows = RowBuffer::of_bytes(piece);
            self.position = (0, 0);
        }
    }

    /// The current report.
    pub fn present(&self) -> &[u8] {
        self.rows.next_row(&mut self.position.0.clone()).unwrap_or_default()
    }
}

/// Creates an unlinked file, which disappears when it is closed or the process ends.
fn temporary_file(folder: &Path) -> io::Result<File> {
    fs::create_dir_all(folder)?;
    let path = folder.join(format!("pgsql_tmp{}.changes", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
