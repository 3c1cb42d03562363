//! How the Raft thread wakes the worker's main thread: a byte in a socket pair.
//! A latch may only be set from a thread that PostgreSQL knows.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;

/// The end that the main thread waits on.
pub struct WakeUp(UnixStream);

impl WakeUp {
    /// Returns the main thread's end, and a function with which any thread can wake it.
    pub fn new() -> io::Result<(Self, impl Fn() + Send + Sync + 'static)> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        theirs.set_nonblocking(true)?;
        // A full pipe is as good as a byte more: the reader is awake already.
        let ring = move || drop((&theirs).write(&[1]));
        Ok((WakeUp(ours), ring))
    }

    /// The socket to wait on.
    pub fn socket(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Discards pending wake-ups. Call it before reading the queue.
    pub fn clear(&mut self) {
        let mut rings = [0; 64];
        while matches!(self.0.read(&mut rings), Ok(n) if n == rings.len()) {}
    }
}
