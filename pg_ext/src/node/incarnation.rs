//! The incarnations of this server. One begins whenever its shared memory is created: at its start, and after a backend
//! has crashed. WAL that was not flushed is lost then, and with it transaction ids, which are assigned again.
//!
//! An incarnation is recorded in a file before any transaction can carry its number, so that a data directory knows
//! which ones it has had. A restored copy of it does not know those that came after the copy was made.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use cluster::txn::Incarnation;
use pgrx::prelude::*;

use super::files::{read_if_present, write_whole};
use super::identity::folder;
use super::{interrupted_promotion, serving};

const FILE: &str = "lives";
const DRAWN_FILE: &str = "drawn_life";
/// Has a line for each promotion of a standby in sync: the first incarnation that it has inherited, and its own.
const INHERITED_FILE: &str = "inherited_lives";
/// Begins a line that says before which incarnation the directory may have been another server's.
const FORGOTTEN: &str = "before ";

/// The incarnation that began with shared memory. Set in the postmaster, from which backends are forked.
static PRESENT: AtomicU64 = AtomicU64::new(0);

/// The hook that was there before us.
static mut PREVIOUS: pg_sys::shmem_startup_hook_type = None;

/// Has an incarnation begin whenever shared memory is made.
#[allow(unsafe_code)]
pub fn install() {
    // SAFETY: hooks are set while the postmaster loads libraries.
    unsafe {
        PREVIOUS = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(at_shmem_startup);
    }
}

/// The server's current incarnation: the one that began with its shared memory, or with a later promotion.
pub fn current_incarnation() -> Incarnation {
    let later = serving::state().incarnation.load(Ordering::Acquire);
    Incarnation(if later == 0 { PRESENT.load(Ordering::Relaxed) } else { later })
}

/// Begins a new incarnation in the same shared memory, because that of a promoted standby dates from before the last
/// start of the server that it replaces. Nothing has carried its number yet. A standby that the log has chosen gets the
/// same incarnation again if it is restarted before it is the node.
pub fn begin_after_promotion() -> io::Result<()> {
    if serving::state().incarnation.load(Ordering::Acquire) != 0 {
        return Ok(());
    }
    let incarnation = match drawn_incarnation()? {
        Some(drawn) => drawn.0,
        None => next_incarnation(&read_incarnations()?),
    };
    record_incarnation(incarnation)?;
    serving::state().incarnation.store(incarnation, Ordering::Release);
    Ok(())
}

/// The incarnation that this standby begins when it is promoted. It is drawn once and survives restarts, until the
/// standby is the node or gives up the promotion.
pub fn draw_incarnation() -> io::Result<Incarnation> {
    if let Some(incarnation) = drawn_incarnation()? {
        return Ok(incarnation);
    }
    let incarnation = next_incarnation(&read_incarnations()?);
    record_incarnation(incarnation)?;
    write_whole(DRAWN_FILE, &format!("{incarnation}\n"))?;
    Ok(Incarnation(incarnation))
}

/// The incarnation that was drawn for this standby's promotion, if any.
pub fn drawn_incarnation() -> io::Result<Option<Incarnation>> {
    let text = read_if_present(folder().join(DRAWN_FILE))?;
    Ok(text.and_then(|text| text.trim().parse().ok()).map(Incarnation))
}

/// Discards the incarnation that was drawn for a promotion, which is now complete or abandoned.
pub fn forget_drawn_incarnation() -> io::Result<()> {
    match std::fs::remove_file(folder().join(DRAWN_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Records that a restored server has replaced the node. It need not know how transactions of earlier incarnations have
/// ended, and what nobody knows to be committed is rolled back.
pub fn forget_earlier() -> io::Result<()> {
    let incarnation = current_incarnation().0;
    write_whole(FILE, &format!("{FORGOTTEN}{incarnation}\n{incarnation}\n"))
}

/// Whether an incarnation precedes the last [`forget_earlier`].
pub fn is_forgotten(incarnation: Incarnation) -> io::Result<bool> {
    Ok(incarnation.0 < forgotten_before()?)
}

/// The incarnation of the last [`forget_earlier`], or 0.
fn forgotten_before() -> io::Result<u64> {
    let text = std::fs::read_to_string(folder().join(FILE))?;
    let ends = text.lines().filter_map(|line| line.strip_prefix(FORGOTTEN)?.parse().ok());
    Ok(ends.max().unwrap_or(0))
}

/// Records that the log promotes this standby, in incarnation `own`, because it is in sync. It thus has every decision
/// that its primary has acted on, except those that the primary had forgotten itself.
pub fn inherit_earlier(own: Incarnation) -> io::Result<()> {
    let earlier = read_if_present(folder().join(INHERITED_FILE))?.unwrap_or_default();
    write_whole(INHERITED_FILE, &format!("{earlier}{} {}\n", forgotten_before()?, own.0))
}

/// Whether this data directory has the decisions of an incarnation through [`inherit_earlier`].
pub fn is_inherited(incarnation: Incarnation) -> io::Result<bool> {
    let text = read_if_present(folder().join(INHERITED_FILE))?.unwrap_or_default();
    let range = |line: &str| {
        let (first, end) = line.split_once(' ')?;
        Some(first.parse::<u64>().ok()?..end.parse().ok()?)
    };
    Ok(text.lines().filter_map(range).any(|range| range.contains(&incarnation.0)))
}

/// Whether this data directory has had `incarnation`.
pub fn is_remembered(incarnation: Incarnation) -> io::Result<bool> {
    Ok(incarnation == current_incarnation() || read_incarnations()?.contains(&incarnation.0))
}

/// Whether this data directory has had `incarnation`, or has replaced the node since. A log that lacks the server's
/// first start as the node still names one of the former server.
pub fn is_own_or_replaced(incarnation: Incarnation) -> io::Result<bool> {
    Ok(is_remembered(incarnation)? || is_forgotten(incarnation)?)
}

/// Records the current incarnation if that failed at the server's start: the metadata log must not know one that this
/// data directory does not.
pub fn ensure_incarnation_recorded() -> io::Result<()> {
    let incarnation = current_incarnation().0;
    if read_incarnations()?.contains(&incarnation) {
        Ok(())
    } else {
        record_incarnation(incarnation)
    }
}

/// The startup hook of shared memory, which begins an incarnation. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn at_shmem_startup() {
    // SAFETY: the hook that was there before; nothing here has a destructor.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous();
        }
    }
    let _ = pg::quietly(|| {
        if let Err(error) = begin() {
            // The only consequence is that this incarnation's transactions are not rolled back automatically.
            warning!("shardman: could not record this server's incarnation: {error}");
        }
        if let Err(error) = resume_promotion() {
            warning!("shardman: could not resume the promotion of this server: {error}");
        }
        Ok(())
    });
}

fn begin() -> io::Result<()> {
    let last = read_incarnations();
    let incarnation = next_incarnation(last.as_deref().unwrap_or_default());
    PRESENT.store(incarnation, Ordering::Relaxed);
    last?;
    record_incarnation(incarnation)
}

/// A drawn incarnation means that this server was being promoted when it stopped.
fn resume_promotion() -> io::Result<()> {
    drawn_incarnation()?.map_or(Ok(()), |_| interrupted_promotion::resume_recovery())
}

/// An incarnation greater than all in `last`.
fn next_incarnation(last: &[u64]) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    now.max(last.iter().copied().max().unwrap_or(0).saturating_add(1))
}

fn record_incarnation(incarnation: u64) -> io::Result<()> {
    let mut file =
        OpenOptions::new().append(true).create(true).mode(0o600).open(folder().join(FILE))?;
    writeln!(file, "{incarnation}")?;
    file.sync_all()?;
    File::open(folder())?.sync_all()
}

/// All recorded incarnations. Lines that a crash left incomplete are skipped.
fn read_incarnations() -> io::Result<Vec<u64>> {
    let Some(text) = read_if_present(folder().join(FILE))? else {
        return match DirBuilder::new().mode(0o700).create(folder()) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(Vec::new()),
        };
    };
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}
