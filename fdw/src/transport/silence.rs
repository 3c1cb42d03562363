//! Machines that vanish without a word: power, a cable.
//!
//! The kernel ends a connection in time if nothing is under way on it (`expect_signs_of_life`).
//! With something that is not acknowledged it goes on sending for a quarter of an hour. Its own
//! limit for that, TCP_USER_TIMEOUT, also ends connections whose other end is there and does not
//! read, as a COPY does while it waits for a lock. So while somebody waits a timer of PostgreSQL's
//! looks when the other end has last acknowledged anything, and shuts down what has been silent
//! for too long: that ends the wait, wherever it is.
//!
//! A frozen server's machine goes on acknowledging. So the same timer also shuts down connections to
//! a node that has been marked as down (`outage`).
#![allow(unsafe_code)]

use std::cell::Cell;
use std::mem;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};
use std::time::Duration;

use cluster::NodeId;
use pg::compat;

use super::outage::{Outage, Peer};

/// More connections than that and the rest is left to the kernel.
const MOST: usize = 64;
const NONE: i32 = -1;

/// The sockets that are waited for, and, as their complement, those that were shut down.
static SOCKETS: [AtomicI32; MOST] = [const { AtomicI32::new(NONE) }; MOST];
/// The id of the node at the other end of each of [`SOCKETS`]; 0 if it is not known.
static NODES: [AtomicU32; MOST] = [const { AtomicU32::new(0) }; MOST];
/// Their [`Peer::survived`].
static SURVIVED: [AtomicU32; MOST] = [const { AtomicU32::new(0) }; MOST];
/// For how long each may be silent, in milliseconds.
static LONGEST: AtomicU32 = AtomicU32::new(0);

thread_local! {
    static TIMEOUT: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Somebody is about to wait for the other end of a socket. That goes on until
/// [`end_watch`], or until the socket is closed, of which [`forget`] has to hear first.
pub fn watch(socket: RawFd, longest: Duration) {
    watch_node(socket, longest, None);
}

/// Does what [`watch`] does, for a socket that may lead to a known node.
pub fn watch_node(socket: RawFd, longest: Duration, peer: Option<Peer>) {
    if !SOCKETS.iter().any(|place| place.load(Ordering::Relaxed) == socket) {
        let free = SOCKETS.iter().position(|place| place.load(Ordering::Relaxed) == NONE);
        let Some(free) = free else { return };
        NODES[free].store(peer.map_or(0, |peer| peer.node.0), Ordering::Relaxed);
        SURVIVED[free].store(peer.map_or(0, |peer| peer.survived), Ordering::Relaxed);
        SOCKETS[free].store(socket, Ordering::Release);
    }
    let longest = u32::try_from(longest.as_millis()).unwrap_or(u32::MAX);
    LONGEST.store(longest, Ordering::Relaxed);
    let id = TIMEOUT.get().unwrap_or_else(|| {
        let id = compat::register_timeout(look);
        TIMEOUT.set(Some(id));
        id
    });
    // An error that ends a transaction switches all timeouts off.
    if !compat::is_timeout_enabled(id) {
        compat::enable_timeout_every(id, i32::try_from(longest / 8).unwrap_or(i32::MAX).max(100));
    }
}

/// Nobody waits any more: the transaction is over.
pub fn end_watch() {
    for place in &SOCKETS {
        if place.load(Ordering::Relaxed) >= 0 {
            place.store(NONE, Ordering::Relaxed);
        }
    }
    stop_looking();
}

fn stop_looking() {
    if let Some(id) = TIMEOUT.get()
        && compat::is_timeout_enabled(id)
    {
        compat::disable_timeout(id);
    }
}

/// The socket is about to be closed, and its number given to another.
pub fn forget(socket: RawFd) {
    for place in &SOCKETS {
        if [socket, shut_down(socket)].contains(&place.load(Ordering::Relaxed)) {
            place.store(NONE, Ordering::Relaxed);
        }
    }
    if SOCKETS.iter().all(|place| place.load(Ordering::Relaxed) == NONE) {
        stop_looking();
    }
}

/// Whether the other end has been given up.
pub fn is_given_up(socket: RawFd) -> bool {
    SOCKETS.iter().any(|place| place.load(Ordering::Relaxed) == shut_down(socket))
}

/// Smaller than [`NONE`].
fn shut_down(socket: RawFd) -> i32 {
    -2 - socket
}

/// In a signal handler: atomics and two system calls.
unsafe extern "C-unwind" fn look() {
    let longest = LONGEST.load(Ordering::Relaxed);
    let is_lost = |at: usize| {
        let node = NodeId(NODES[at].load(Ordering::Relaxed));
        let peer = Peer { node, survived: SURVIVED[at].load(Ordering::Relaxed) };
        node.0 != 0 && peer.is_lost(Outage::of(node))
    };
    for (at, place) in SOCKETS.iter().enumerate() {
        let socket = place.load(Ordering::Acquire);
        if socket >= 0 && (is_lost(at) || is_silent(socket, longest)) {
            place.store(shut_down(socket), Ordering::Relaxed);
            // SAFETY: may be called in a signal handler; the socket is open, since it is taken
            // out of the list before it is closed.
            unsafe { libc::shutdown(socket, libc::SHUT_RDWR) };
        }
    }
}

/// Whether the other end of a socket owes an acknowledgement and has given none for most of
/// this time. One that is there has given one lately: it is asked when nothing is under way.
fn is_silent(socket: RawFd, longest: u32) -> bool {
    // SAFETY: all-zero is a valid tcp_info; its size is given. Fails for other sockets.
    let info = unsafe {
        let mut info: libc::tcp_info = mem::zeroed();
        let mut size = mem::size_of::<libc::tcp_info>() as libc::socklen_t;
        let into = (&raw mut info).cast();
        if libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut size) != 0 {
            return false;
        }
        info
    };
    // It is asked now and then whether it has room again, too.
    let owes = info.tcpi_unacked > 0 || info.tcpi_probes > 1;
    owes && info.tcpi_last_ack_recv > longest / 4 * 3
}
