//! Keeps a standby in recovery that has crashed at the end of its promotion.
//!
//! PostgreSQL removes `standby.signal` before it records the new timeline in the control file. After a crash in between
//! it would go on in the timeline of the former primary, and write WAL files with the same names as that one's.

use std::fs::File;
use std::io;

use pg::session::{data_directory, was_in_archive_recovery};
use pgrx::prelude::*;

const STANDBY_SIGNAL: &str = "standby.signal";

/// Restores `standby.signal` if recovery had not ended, so that the promotion is repeated. It is called in the postmaster,
/// before recovery begins, for a server that has asked for its node's place.
pub fn resume_recovery() -> io::Result<()> {
    let directory = data_directory();
    // With one of the other two files, the directory is a backup that is being restored.
    for name in [STANDBY_SIGNAL, "recovery.signal", "backup_label"] {
        if directory.join(name).try_exists()? {
            return Ok(());
        }
    }
    if !was_in_archive_recovery() {
        return Ok(());
    }
    log!("shardman: the promotion of this server was interrupted, so it starts as a standby again");
    File::create(directory.join(STANDBY_SIGNAL))?.sync_all()?;
    File::open(directory)?.sync_all()
}
