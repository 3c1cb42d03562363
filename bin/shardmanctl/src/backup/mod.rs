//! `shardmanctl backup` and `restore`: all nodes, as they were at one instant.
//!
//! A backup is a directory with a base backup of each node, its tablespaces, the WAL from there to a restore
//! point, and `backup.json`, which is written last and says what there is.

mod checks;
mod isolation;
mod restore;
mod save;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::account::Account;
use crate::exit::Refused;

pub use restore::restore;
pub use save::save;

const MANIFEST: &str = "backup.json";

/// The manifest of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// The name of the restore point.
    pub name: String,
    pub nodes: Vec<SavedNode>,
}

/// One node of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedNode {
    pub id: i32,
    pub name: String,
    /// The node's address at the time of the backup.
    pub connstr: String,
}

impl Backup {
    /// Reads the manifest in `dir`. An incomplete backup has none.
    fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(MANIFEST);
        let text = std::fs::read(&path).map_err(|error| {
            Refused(format!("there is no complete backup in {}: {error}", dir.display()))
        })?;
        serde_json::from_slice(&text).with_context(|| format!("could not read {}", path.display()))
    }
}

/// Makes a directory, and those above it that are missing, for the account that runs servers.
fn make_directories(dir: &Path, account: &Account) -> anyhow::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|it| !it.exists()).collect();
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("could not make {}", dir.display()))?;
    missing.into_iter().try_for_each(|made| account.own(made))
}

fn data_of(dir: &Path, node: i32) -> PathBuf {
    dir.join(format!("node{node}"))
}

/// The directory with a subdirectory for each tablespace of `node`, named by its OID.
fn tablespaces_of(dir: &Path, node: i32) -> PathBuf {
    dir.join(format!("node{node}.tablespaces"))
}

fn wal_of(dir: &Path, node: i32) -> PathBuf {
    dir.join(format!("node{node}.wal"))
}
