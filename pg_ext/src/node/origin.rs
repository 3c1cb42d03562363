//! How this data directory came to be: from initdb, or from a copy that PostgreSQL has
//! brought up to date from WAL.
//!
//! A standby that is promoted and a server that is recovered from an archive begin a
//! timeline; one that is started from a base backup keeps its label. What was so when this
//! node last took part is in a file: if it is otherwise now, the data directory was made
//! from a copy, which has the file, too.

use std::io;

use cluster::restored_server::WalPosition;
use pg::session::data_directory;
use pgrx::prelude::*;

use super::files::{read_if_present, write_whole};
use super::identity::folder;
use super::incarnation::forget_drawn_incarnation;

const FILE: &str = "origin";

/// Whether the data directory was made from a copy since this node last took part.
pub fn is_copy() -> io::Result<bool> {
    let noted = read_if_present(folder().join(FILE))?;
    Ok(noted.is_some_and(|noted| Some(noted) != origin().ok()))
}

/// Records that this data directory, with this [`origin`], belongs to the node. Any thread may call it.
pub fn note_origin(origin: &str) -> io::Result<()> {
    if read_if_present(folder().join(FILE))?.as_deref() != Some(origin) {
        write_whole(FILE, origin)?;
    }
    forget_drawn_incarnation()
}

/// A text that changes whenever the data directory is made from a copy: its timeline and backup label.
pub fn origin() -> io::Result<String> {
    let label = read_if_present(data_directory().join("backup_label.old"))?;
    Ok(format!("timeline {}\n{}", timeline(), label.unwrap_or_default()))
}

/// Where the server's WAL has left each timeline that it was on since this data directory last took part.
pub fn timelines_left() -> io::Result<Vec<WalPosition>> {
    let history = data_directory().join(format!("pg_wal/{:08X}.history", timeline()));
    let history = read_if_present(history)?.unwrap_or_default();
    let noted = read_if_present(folder().join(FILE))?.unwrap_or_default();
    let since = noted.lines().next().and_then(|it| it.strip_prefix("timeline ")?.parse().ok());
    let left = history.lines().filter_map(parse_history_line);
    Ok(left.filter(|it| it.timeline >= since.unwrap_or(0)).collect())
}

/// A line of PostgreSQL's history files: a timeline, where it was left, and why.
fn parse_history_line(line: &str) -> Option<WalPosition> {
    let mut fields = line.split_whitespace();
    let timeline = fields.next()?.parse().ok()?;
    let (high, low) = fields.next()?.split_once('/')?;
    let part = |digits| u64::from_str_radix(digits, 16).ok();
    Some(WalPosition { timeline, lsn: part(high)? << 32 | part(low)? })
}

/// Where the server's WAL ends now.
#[allow(unsafe_code)]
pub fn written() -> WalPosition {
    // SAFETY: the function takes no pointer, and only reads the WAL's state in shared memory.
    WalPosition { timeline: timeline(), lsn: unsafe { pg_sys::GetXLogInsertRecPtr() } }
}

/// The timeline that the server writes. Must not be called during recovery.
#[allow(unsafe_code)]
pub fn timeline() -> u32 {
    // SAFETY: the function takes no pointer, and only reads the WAL's state in shared memory.
    unsafe { pg_sys::GetWALInsertionTimeLine() }
}
