//! The lives of this server: one begins whenever its shared memory is made, at
//! its start and again after a backend crashed. WAL that was not flushed is lost
//! then, and with it transaction ids, which are given again.
//!
//! A life is entered in a file before any transaction can carry its name, so
//! that a data directory knows which lives it has had. A copy of it that is
//! brought back later does not know those that came after it was made.
#![allow(unsafe_code)]

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use cluster::txn::Incarnation;
use pgrx::prelude::*;

use super::files::{read_if_present, write_whole};
use super::identity::folder;
use super::serving::serving_state;

const FILE: &str = "lives";
const DRAWN_FILE: &str = "drawn_life";
/// Begins a line that says before which life the directory may have been another server's.
const FORGOTTEN: &str = "before ";

/// Set in the postmaster; backends are forked from it.
static PRESENT: AtomicU64 = AtomicU64::new(0);

/// The hook that was there before us.
static mut PREVIOUS: pg_sys::shmem_startup_hook_type = None;

/// Has a life begin whenever shared memory is made.
pub fn install() {
    // SAFETY: hooks are set while the postmaster loads libraries.
    unsafe {
        PREVIOUS = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(at_shmem_startup);
    }
}

/// The server's present life: that which its shared memory began, or a later one.
pub fn current_incarnation() -> Incarnation {
    let later = serving_state()
        .map_or(0, |serving_state| serving_state.incarnation.load(Ordering::Acquire));
    Incarnation(if later == 0 { PRESENT.load(Ordering::Relaxed) } else { later })
}

/// Begins another life in the same shared memory: a standby that was promoted lives on
/// from before the last start of the server whose place it takes. Nothing has carried the
/// name of its life yet. One that the log has given the place to is the same again, should the
/// server be started anew before it is the node.
pub fn begin_after_promotion() -> io::Result<()> {
    let Some(serving_state) =
        serving_state().filter(|it| it.incarnation.load(Ordering::Acquire) == 0)
    else {
        return Ok(());
    };
    let incarnation = match drawn_incarnation()? {
        Some(drawn) => drawn.0,
        None => next_incarnation(&read()?),
    };
    enter(incarnation)?;
    serving_state.incarnation.store(incarnation, Ordering::Release);
    Ok(())
}

/// The life that this standby begins when it is promoted: drawn once, and kept until it is the
/// node or gives that up, whatever happens to the server.
pub fn draw_incarnation() -> io::Result<Incarnation> {
    if let Some(incarnation) = drawn_incarnation()? {
        return Ok(incarnation);
    }
    let incarnation = next_incarnation(&read()?);
    enter(incarnation)?;
    write_whole(DRAWN_FILE, &format!("{incarnation}\n"))?;
    Ok(Incarnation(incarnation))
}

/// That life, if one was drawn.
pub fn drawn_incarnation() -> io::Result<Option<Incarnation>> {
    let text = read_if_present(folder().join(DRAWN_FILE))?;
    Ok(text.and_then(|text| text.trim().parse().ok()).map(Incarnation))
}

/// This server takes no place, or is the node.
pub fn forget_drawn_incarnation() -> io::Result<()> {
    match std::fs::remove_file(folder().join(DRAWN_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Notes that a copy has taken the node's place: it need not know how transactions of
/// earlier lives have ended, and what nobody knows to be committed is given up.
pub fn forget_earlier() -> io::Result<()> {
    let incarnation = current_incarnation().0;
    write_whole(FILE, &format!("{FORGOTTEN}{incarnation}\n{incarnation}\n"))
}

/// Whether a life is one of those.
pub fn is_forgotten(incarnation: Incarnation) -> io::Result<bool> {
    let text = std::fs::read_to_string(folder().join(FILE))?;
    let ends = text.lines().filter_map(|line| line.strip_prefix(FORGOTTEN)?.parse().ok());
    Ok(ends.max().is_some_and(|end: u64| incarnation.0 < end))
}

/// Whether this data directory has had a life.
pub fn is_remembered(incarnation: Incarnation) -> io::Result<bool> {
    Ok(incarnation == current_incarnation() || read()?.contains(&incarnation.0))
}

/// Enters the present life if that failed at the server's start: the metadata
/// log must not know one that this data directory does not.
pub fn ensure_entered() -> io::Result<()> {
    let incarnation = current_incarnation().0;
    if read()?.contains(&incarnation) { Ok(()) } else { enter(incarnation) }
}

/// A plain-old frame.
unsafe extern "C-unwind" fn at_shmem_startup() {
    // SAFETY: the hook that was there before; nothing here has a destructor.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous();
        }
    }
    let _ = pg::quietly(|| {
        if let Err(error) = begin() {
            // Its transactions will not be rolled back by themselves, no more.
            warning!("shardman: could not enter this start of the server in a file: {error}");
        }
        Ok(())
    });
}

fn begin() -> io::Result<()> {
    let last = read();
    let incarnation = next_incarnation(last.as_deref().unwrap_or_default());
    PRESENT.store(incarnation, Ordering::Relaxed);
    last?;
    enter(incarnation)
}

/// A number above all of those.
fn next_incarnation(last: &[u64]) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    now.max(last.iter().copied().max().unwrap_or(0).saturating_add(1))
}

fn enter(incarnation: u64) -> io::Result<()> {
    let mut file =
        OpenOptions::new().append(true).create(true).mode(0o600).open(folder().join(FILE))?;
    writeln!(file, "{incarnation}")?;
    file.sync_all()?;
    File::open(folder())?.sync_all()
}

/// All lives; lines that a crash left incomplete are skipped.
fn read() -> io::Result<Vec<u64>> {
    let mut text = String::new();
    match File::open(folder().join(FILE)) {
        Ok(mut file) => file.read_to_string(&mut text)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return match DirBuilder::new().mode(0o700).create(folder()) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                _ => Ok(Vec::new()),
            };
        }
        Err(error) => return Err(error),
    };
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}
