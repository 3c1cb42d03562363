//! Stopped clusters that tests get copies of. To make one, with initdb and nodes that join,
//! takes several times as long as to start a copy.
//!
//! Nodes know each other by their ports, so a copy runs on those of its original, and there are
//! as many originals of a kind as copies have run at the same time. They stay for the next run,
//! until another extension is installed.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, bail};
use serde_json::Value;

use crate::places;
use crate::ports::PortBlock;

/// What originals must have in common to stand for each other.
#[derive(Clone, Copy)]
pub struct Kind {
    pub nodes: u16,
    pub is_plain: bool,
    pub has_proxies: bool,
    pub is_untouched: bool,
}

impl Kind {
    fn name(self) -> String {
        let Self { nodes, is_plain, has_proxies, is_untouched } = self;
        let word = match (is_plain, has_proxies) {
            (true, _) => "plain",
            (false, true) => "proxies",
            (false, false) => "cluster",
        };
        format!("{}{word}{nodes}", if is_untouched { "untouched_" } else { "" })
    }
}

/// The directory of an original that no other copy uses, and its ports. There may be nothing
/// in that place yet.
pub fn reserve(kind: Kind) -> anyhow::Result<(PathBuf, PortBlock)> {
    let place = place()?;
    let prefix = format!("{}-", kind.name());
    for entry in place.read_dir().with_context(|| format!("could not read {}", place.display()))? {
        let entry = entry?;
        let name = entry.file_name();
        let port = name.to_str().and_then(|name| name.strip_prefix(&prefix));
        if let Some(port) = port
            && let Some(ports) = PortBlock::at(port.parse()?)?
        {
            return Ok((entry.path(), ports));
        }
    }
    let ports = PortBlock::reserve()?;
    Ok((place.join(format!("{prefix}{}", ports.base())), ports))
}

/// Where `shardmanctl dev` keeps the results of initdb.
pub fn initdb_cache() -> anyhow::Result<PathBuf> {
    Ok(place()?.join("initdb"))
}

/// Makes an original of the stopped cluster in `dir`.
pub fn keep(dir: &Path, original: &Path) -> anyhow::Result<()> {
    for entry in dir.read_dir()? {
        let path = entry?.path();
        // What servers said when the original was made is nothing that a test did.
        if path.extension().is_some_and(|extension| extension == "log") {
            fs::remove_file(&path)?;
        }
    }
    // Most of the WAL is zeros, which no later copy has to read once they are holes.
    let unfinished = dir.with_extension("original");
    copy_directory(dir, &unfinished, "--sparse=always")?;
    fs::rename(unfinished, original)
        .with_context(|| format!("could not make {}", original.display()))
}

/// Makes `dir` a copy of an original, ready to be started.
pub fn copy(original: &Path, dir: &Path) -> anyhow::Result<()> {
    copy_directory(original, dir, "--reflink=auto")?;
    name_sockets(dir)
}

fn copy_directory(from: &Path, to: &Path, option: &str) -> anyhow::Result<()> {
    let output = Command::new("cp").args(["--archive", option]).arg(from).arg(to).output()?;
    if !output.status.success() {
        bail!("could not copy {}: {}", from.display(), String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Makes `dir` of an archive that holds a stopped cluster as its directory `dev`, for the
/// PostgreSQL whose programs are in `bindir`.
pub fn unpack(archive: &Path, dir: &Path, bindir: &Path) -> anyhow::Result<()> {
    let (parent, name) = (dir.parent(), dir.file_name().and_then(OsStr::to_str));
    let mut tar = Command::new("tar");
    tar.arg("--directory").arg(parent.context("a new directory has a parent")?);
    tar.arg(format!("--transform=s/^dev/{}/", name.context("its name is UTF-8")?));
    let output = tar.args(["--extract", "--xz", "--file"]).arg(archive).output()?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        bail!("could not unpack {}: {text}", archive.display());
    }
    use_programs(dir, bindir)?;
    name_sockets(dir)
}

/// Has the servers in `dir` be started with other programs from now on.
pub fn use_programs(dir: &Path, bindir: &Path) -> anyhow::Result<()> {
    let state = dir.join("dev.json");
    let mut known: Value = serde_json::from_str(&fs::read_to_string(&state)?)?;
    known["pg_bindir"] = serde_json::to_value(bindir)?;
    Ok(fs::write(&state, known.to_string())?)
}

/// Has the servers in `dir` make their sockets there: their settings name another directory.
fn name_sockets(dir: &Path) -> anyhow::Result<()> {
    let there = dir.to_str().context("the directory's name is not UTF-8")?;
    for entry in dir.read_dir()? {
        let settings = entry?.path().join("shardman-dev.conf");
        if settings.exists() {
            let lines = fs::read_to_string(&settings)?;
            let lines = lines.lines().map(|line| match line.split_once(" = ") {
                Some((name @ "unix_socket_directories", value)) if value != "''" => {
                    format!("{name} = '{there}/run'\n")
                }
                _ => format!("{line}\n"),
            });
            fs::write(&settings, lines.collect::<String>())?;
        }
    }
    Ok(())
}

/// Where the originals of the installed extension are, in use as long as this process lives.
fn place() -> anyhow::Result<&'static Path> {
    static PLACE: OnceLock<Result<(PathBuf, File), String>> = OnceLock::new();
    let found = PLACE.get_or_init(|| open_place().map_err(|error| format!("{error:#}")));
    match found {
        Ok((place, _)) => Ok(place),
        Err(error) => bail!("no place for originals: {error}"),
    }
}

fn open_place() -> anyhow::Result<(PathBuf, File)> {
    let place = places::scratch_base()?.join(format!("originals-{:016x}", fingerprint()?));
    let lock = File::create(place.with_extension("lock"))?;
    lock.lock_shared()?;
    fs::create_dir_all(&place)?;
    remove_unused(&place)?;
    Ok((place, lock))
}

/// Removes the originals of other versions, but those that a process uses.
fn remove_unused(ours: &Path) -> anyhow::Result<()> {
    for entry in places::scratch_base()?.read_dir()? {
        let lock = entry?.path();
        let place = lock.with_extension("");
        let is_lock = lock.extension().is_some_and(|extension| extension == "lock");
        if is_lock && place != ours && File::open(&lock)?.try_lock().is_ok() {
            if place.exists() {
                fs::remove_dir_all(&place)?;
            }
            fs::remove_file(&lock)?;
        }
    }
    Ok(())
}

/// Changes with the installed extension and the program that makes clusters.
fn fingerprint() -> anyhow::Result<u64> {
    let mut hasher = DefaultHasher::new();
    let mut files = vec![
        places::shardmanctl()?,
        places::pg_config("--bindir")?.join("postgres"),
        places::pg_config("--pkglibdir")?.join("shardman.so"),
    ];
    let definitions = places::pg_config("--sharedir")?.join("extension");
    for entry in definitions.read_dir()? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("shardman")) {
            files.push(path);
        }
    }
    files.sort();
    for file in files {
        let about = file.metadata().with_context(|| format!("there is no {}", file.display()))?;
        (file, about.len(), about.modified()?).hash(&mut hasher);
    }
    Ok(hasher.finish())
}
