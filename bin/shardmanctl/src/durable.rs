//! Flushes files to disk. Neither `cp` nor `fs::write` does.

use std::fs::{self, File};
use std::path::Path;

use anyhow::Context;

/// Flushes a file, or the entries of a directory.
pub fn sync(path: &Path) -> anyhow::Result<()> {
    let synced = File::open(path).and_then(|file| file.sync_all());
    synced.with_context(|| format!("could not flush {}", path.display()))
}

/// Flushes a directory with all files and directories in it. Links are not followed, and sockets
/// have no contents.
pub fn sync_tree(dir: &Path) -> anyhow::Result<()> {
    let unreadable = || format!("could not read {}", dir.display());
    for entry in fs::read_dir(dir).with_context(unreadable)? {
        let entry = entry.with_context(unreadable)?;
        let kind = entry.file_type().with_context(unreadable)?;
        if kind.is_dir() {
            sync_tree(&entry.path())?;
        } else if kind.is_file() {
            sync(&entry.path())?;
        }
    }
    sync(dir)
}
