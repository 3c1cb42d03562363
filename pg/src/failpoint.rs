//! Named places at which a test can stop a process, to aim a fault at a moment that is otherwise too short to hit.
//!
//! Failpoints do nothing unless the server was started with `SHARDMAN_FAILPOINTS`, the name of a directory. So the
//! same tests run on the build that users install. `regress/src/failpoint.rs` is the other end.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::LazyLock;

static DIRECTORY: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("SHARDMAN_FAILPOINTS").map(PathBuf::from));

/// Whether the file `NAME.failpoint` exists. It is renamed to `NAME.PID`, so that only one process finds it.
fn is_armed(name: impl Display) -> bool {
    let Some(directory) = &*DIRECTORY else { return false };
    let armed = directory.join(format!("{name}.failpoint"));
    std::fs::rename(&armed, armed.with_extension(std::process::id().to_string())).is_ok()
}

/// Stops this process if the failpoint is armed.
#[allow(unsafe_code)]
pub fn reach(name: impl Display) {
    if is_armed(name) {
        // SAFETY: `raise` takes no pointer, and this signal runs no handler.
        unsafe { libc::raise(libc::SIGSTOP) };
    }
}

/// Panics if the failpoint is armed, as a bug would.
pub fn panic_at(name: &str) {
    assert!(!is_armed(name), "failpoint {name} is armed");
}
