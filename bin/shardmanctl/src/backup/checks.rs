//! Checks that the files of a backup must pass before a server runs on them.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail};

use super::{data_of, wal_of};
use crate::binaries::{output_of, run};
use crate::programs::Programs;

/// The number of hexadecimal digits in the name of a complete WAL segment.
const SEGMENT_DIGITS: usize = 24;

/// Compares a data directory with its `backup_manifest`. The administrator may add and change the configuration files,
/// certificates and logs at its top level.
pub fn check_files(programs: &Programs, pgdata: &Path) -> anyhow::Result<()> {
    let is_data = |name: &str| {
        ["backup_label", "base", "global"].contains(&name)
            || (name.starts_with("pg_") || name.starts_with("shardman"))
                && pgdata.join(name).is_dir()
    };
    let others = names_in(pgdata)?.into_iter().filter(|name| !is_data(name));
    let mut verify = programs.command("pg_verifybackup");
    verify.args(others.map(|name| format!("--ignore={name}")));
    verify.args(["--quiet", "--no-parse-wal"]).arg(pgdata);
    run(verify, "pg_verifybackup")
}

/// Reads the WAL of a node in the backup `dir`, and refuses it if it creates a tablespace. That would be replayed at the
/// path which the node itself uses, also if the tablespace was dropped again.
pub fn check_wal(programs: &Programs, dir: &Path, node: i32) -> anyhow::Result<()> {
    let (path, wal) = (data_of(dir, node).join("backup_label"), wal_of(dir, node));
    let unreadable = || format!("could not read {}", path.display());
    let label = fs::read_to_string(&path).with_context(unreadable)?;
    let (start, first) = start_in(&label).with_context(unreadable)?;
    let is_segment = |name: &String| {
        name.len() == SEGMENT_DIGITS && name.bytes().all(|it| it.is_ascii_hexdigit())
    };
    let last = names_in(&wal)?.into_iter().filter(is_segment).max();
    let last = last.with_context(|| format!("there is no WAL in {}", wal.display()))?;
    let mut read = programs.command("pg_waldump");
    read.args(["--rmgr", "Tablespace", "--start", start, "--path"]).arg(&wal).args([first, &last]);
    let records = output_of(read, "pg_waldump")
        .with_context(|| format!("could not read the WAL of node {node}"))?;
    let mut created =
        records.lines().filter_map(|line| line.split_once("desc: CREATE ")?.1.split_once(' '));
    if let Some((_, place)) = created.find(|(_, place)| place.starts_with("\"/")) {
        bail!(
            "node {node} created a tablespace during the backup, so a restored copy would write to {place}"
        );
    }
    Ok(())
}

/// The location and the segment at which the replay of a base backup begins.
fn start_in(label: &str) -> Option<(&str, &str)> {
    let line = label.lines().next()?.strip_prefix("START WAL LOCATION: ")?;
    line.strip_suffix(')')?.split_once(" (file ")
}

fn names_in(dir: &Path) -> anyhow::Result<Vec<String>> {
    fs::read_dir(dir)
        .and_then(|all| all.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect())
        .with_context(|| format!("could not read {}", dir.display()))
}
