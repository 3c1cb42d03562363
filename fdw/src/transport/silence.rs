//! Detects hosts that vanish without closing their connections, as after a power or network failure.
//!
//! TCP keepalives end an idle connection in time (`Stream::set_keepalive`). With unacknowledged data, the kernel
//! retransmits for a quarter of an hour. Its own limit for that, TCP_USER_TIMEOUT, also ends connections whose peer is
//! alive but does not read, as a COPY does while it waits for a lock. So during a wait, a PostgreSQL timeout checks
//! when the peer last acknowledged anything, and shuts down sockets that have been silent for too long. That ends the
//! wait, wherever it is.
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

use super::outage::{CHECK_INTERVAL, Outage, Peer, Phase, grace};

/// The most sockets that are watched; any others are left to the kernel.
const MAX_SOCKETS: usize = 64;
const NONE: i32 = -1;

/// The sockets that are waited for, and, as their complement, those that were shut down.
static SOCKETS: [AtomicI32; MAX_SOCKETS] = [const { AtomicI32::new(NONE) }; MAX_SOCKETS];
/// The id of the node at the other end of each of [`SOCKETS`]; 0 if it is not known.
static NODES: [AtomicU32; MAX_SOCKETS] = [const { AtomicU32::new(0) }; MAX_SOCKETS];
/// The [`Peer::survived`] of each of [`SOCKETS`].
static SURVIVED: [AtomicU32; MAX_SOCKETS] = [const { AtomicU32::new(0) }; MAX_SOCKETS];
/// For how many more checks each of [`SOCKETS`] may wait for a node that was down already: it may be catching up.
static GRACE: [AtomicU32; MAX_SOCKETS] = [const { AtomicU32::new(0) }; MAX_SOCKETS];
/// How long a peer may be silent, in milliseconds.
static LONGEST: AtomicU32 = AtomicU32::new(0);

thread_local! {
    static TIMER_ID: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Watches a socket for a silent peer, until [`end_watch`]. [`forget`] must be called before the socket is closed.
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
        let was_down = peer.is_some_and(|peer| Outage::of(peer.node).phase == Phase::Down);
        let grace = if was_down { grace(longest).div_duration_f32(CHECK_INTERVAL) } else { 0.0 };
        GRACE[free].store(grace as u32, Ordering::Relaxed);
        SOCKETS[free].store(socket, Ordering::Release);
    }
    let longest = u32::try_from(longest.as_millis()).unwrap_or(u32::MAX);
    LONGEST.store(longest, Ordering::Relaxed);
    let id = TIMER_ID.get().unwrap_or_else(|| {
        let id = compat::register_timeout(shut_down_lost_sockets);
        TIMER_ID.set(Some(id));
        id
    });
    // An error that ends a transaction switches all timeouts off.
    if !compat::is_timeout_enabled(id) {
        compat::enable_timeout_every(id, CHECK_INTERVAL.as_millis() as i32);
    }
}

/// Stops watching all sockets, at the end of a transaction.
pub fn end_watch() {
    for place in &SOCKETS {
        if place.load(Ordering::Relaxed) >= 0 {
            place.store(NONE, Ordering::Relaxed);
        }
    }
    stop_timer();
}

fn stop_timer() {
    if let Some(id) = TIMER_ID.get()
        && compat::is_timeout_enabled(id)
    {
        compat::disable_timeout(id);
    }
}

/// Stops watching a socket that is about to be closed, since its descriptor may be reused.
pub fn forget(socket: RawFd) {
    for place in &SOCKETS {
        if [socket, shut_down(socket)].contains(&place.load(Ordering::Relaxed)) {
            place.store(NONE, Ordering::Relaxed);
        }
    }
    if SOCKETS.iter().all(|place| place.load(Ordering::Relaxed) == NONE) {
        stop_timer();
    }
}

/// Whether the other end has been given up.
pub fn is_given_up(socket: RawFd) -> bool {
    SOCKETS.iter().any(|place| place.load(Ordering::Relaxed) == shut_down(socket))
}

/// The entry in [`SOCKETS`] for a socket that was shut down. It is smaller than [`NONE`].
fn shut_down(socket: RawFd) -> i32 {
    -2 - socket
}

/// Shuts down the sockets of lost peers. It runs in a signal handler, so it uses only atomics and two system calls.
unsafe extern "C-unwind" fn shut_down_lost_sockets() {
    let longest = LONGEST.load(Ordering::Relaxed);
    let is_lost = |at: usize| {
        let node = NodeId(NODES[at].load(Ordering::Relaxed));
        let peer = Peer { node, survived: SURVIVED[at].load(Ordering::Relaxed) };
        let grace = GRACE[at].load(Ordering::Relaxed);
        GRACE[at].store(grace.saturating_sub(1), Ordering::Relaxed);
        let outage = Outage::of(node);
        node.0 != 0 && peer.is_lost(outage) && (grace == 0 || outage.phase == Phase::FailingOver)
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

/// Whether the peer owes an acknowledgement and has sent none for most of `longest` milliseconds. A live peer has sent
/// one lately, because keepalives probe an idle connection.
fn is_silent(socket: RawFd, longest: u32) -> bool {
    let Some(info) = tcp_info(socket) else { return false };
    // Zero-window probes need an acknowledgement, too.
    let owes = info.tcpi_unacked > 0 || info.tcpi_probes > 1;
    owes && info.tcpi_last_ack_recv > longest / 4 * 3
}

/// How long ago the last data arrived on a TCP socket, whenever this process has read them.
pub fn since_last_data(socket: RawFd) -> Option<Duration> {
    tcp_info(socket).map(|info| Duration::from_millis(info.tcpi_last_data_recv.into()))
}

/// The kernel's state of a TCP socket; `None` for other sockets. May be called in a signal handler.
fn tcp_info(socket: RawFd) -> Option<libc::tcp_info> {
    // SAFETY: all-zero is a valid tcp_info, and its size is given.
    unsafe {
        let mut info: libc::tcp_info = mem::zeroed();
        let mut size = mem::size_of::<libc::tcp_info>() as libc::socklen_t;
        let into = (&raw mut info).cast();
        let code = libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut size);
        (code == 0).then_some(info)
    }
}
