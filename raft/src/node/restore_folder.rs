//! The staging folder for a restored node's log and identity, before they replace the old ones.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const FOLDER: &str = "restoring";
const STORE: &str = "raft.redb";
/// The file that is written last: without it the folder is discarded.
const IDENTITY: &str = "identity.json";

/// Creates an empty staging folder, removing what an earlier attempt left.
pub(super) fn begin(dir: &Path) -> io::Result<PathBuf> {
    let new = dir.join(FOLDER);
    clear(&new)?;
    DirBuilder::new().mode(0o700).create(&new)?;
    Ok(new)
}

/// Installs the staging folder's files if they are complete, and removes the folder. May be repeated.
pub(super) fn finish(dir: &Path) -> io::Result<()> {
    let new = dir.join(FOLDER);
    if new.join(IDENTITY).exists() {
        for name in [STORE, IDENTITY] {
            if new.join(name).exists() {
                fs::rename(new.join(name), dir.join(name))?;
                File::open(dir)?.sync_all()?;
            }
        }
    }
    clear(&new)
}

fn clear(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}
