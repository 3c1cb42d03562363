//! Small files of this server, in its data directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::identity::folder;

/// What a file holds, if it is there.
pub fn read_if_present(path: impl AsRef<Path>) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes a file of the folder that belongs to shardman: it is there whole or not at all.
pub fn write_whole(name: &str, text: &str) -> io::Result<()> {
    let new = folder().join(format!("{name}.new"));
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, folder().join(name))?;
    File::open(folder())?.sync_all()
}
