//! Commits that are visible here though this node's followers may lack them.
//!
//! A commit's wait for the followers can be cut short by a termination and by a crash of the server.
//! A client that saw such a commit could lose it in a failover. So the node serves no managed tables
//! until the followers have confirmed it, or the metadata log no longer calls them in sync.

use std::ffi::{CStr, c_char};
use std::sync::atomic::{AtomicU64, Ordering};

use cluster::standby_sync::is_ours;
use pg::shared_memory::Shared;
use pg::strings::text_of;
use pg::{compat, session, wal};
use pgrx::prelude::*;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::serving::is_confirmed;

/// Nobody has checked since the server's start.
const NOT_CHECKED: u64 = 0;
/// The followers have everything that is visible. Smaller than any position in the WAL.
const CONFIRMED: u64 = 1;

/// The position in the WAL that the followers have to confirm, or one of the two constants.
#[allow(unsafe_code)]
pub static UNCONFIRMED: Shared<AtomicU64> =
    // SAFETY: zero is a valid atomic integer.
    unsafe { Shared::zeroed(c"shardman unconfirmed commits", || 1) };

/// Tells other nodes that the node's history may still differ from this server's: its followers [lack
/// commits](may_lack_commits), or the server is not recognised and may be an old copy. Unlike a function, a setting can
/// be asked of a node of any release, and needs no update of the extension's catalogue.
pub const UNCONFIRMED_SETTING: &CStr = c"shardman.has_unconfirmed_commits";

/// Defines [`UNCONFIRMED_SETTING`]. Called once, at load.
#[allow(unsafe_code)]
pub fn define_setting() {
    static UNUSED: GucSetting<bool> = GucSetting::<bool>::new(false);
    unsafe extern "C-unwind" fn show() -> *const c_char {
        if !is_confirmed() || may_lack_commits() { c"on".as_ptr() } else { c"off".as_ptr() }
    }
    // SAFETY: the hook raises nothing and returns a static string.
    unsafe {
        GucRegistry::define_bool_guc_with_hooks(
            UNCONFIRMED_SETTING,
            c"Internal: whether this server or its followers that are in sync may lack a commit of this node.",
            c"Other nodes keep their commit decisions meanwhile.",
            &UNUSED,
            GucContext::Internal,
            GucFlags::NO_SHOW_ALL,
            None,
            None,
            Some(show),
        );
    }
}

/// Records that the commit at this position is about to become visible. Safe in a signal handler.
pub fn note(commit: pg_sys::XLogRecPtr) {
    if let Some(position) = UNCONFIRMED.get() {
        position.fetch_max(commit, Ordering::SeqCst);
    }
}

/// Whether followers that are in sync may lack a commit that is visible here. Raises nothing.
pub fn may_lack_commits() -> bool {
    let Some(position) = UNCONFIRMED.get() else { return false };
    let replace =
        |old, new| position.compare_exchange(old, new, Ordering::SeqCst, Ordering::SeqCst);
    let mut wanted = position.load(Ordering::SeqCst);
    if wanted == NOT_CHECKED {
        if session::is_standby() {
            return false;
        }
        // Any commit from before the start may have been waiting.
        let flushed = wal::flush_position();
        let first = if are_named_by_supervisor() { flushed } else { CONFIRMED };
        wanted = replace(NOT_CHECKED, first).err().unwrap_or(first);
    }
    if wanted == CONFIRMED {
        return false;
    }
    !compat::has_standby_flushed(wanted)
        || replace(wanted, CONFIRMED).is_err_and(|later| later != CONFIRMED)
}

/// The value of `synchronous_standby_names`.
#[allow(unsafe_code)]
pub fn standby_names() -> String {
    // SAFETY: the setting's value is null or a C string, and is copied at once.
    unsafe { text_of(pg_sys::SyncRepStandbyNames) }
}

/// Whether `synchronous_standby_names` has a value that the supervisor has set.
pub fn are_named_by_supervisor() -> bool {
    is_ours(&standby_names())
}
