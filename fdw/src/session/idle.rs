//! Sessions that nobody has used for long are closed. Those with a server that has few
//! connections left go on to other backends at once: see `pool`.
//!
//! A session that is idle while others are used is closed when a transaction ends. If the whole backend is idle, a
//! PostgreSQL timeout fires. Its signal handler sends Terminate and shuts the sockets down, which is all that is
//! allowed there; the next use discards the session and opens another.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pg::{Error, compat};
use pgrx::GucSetting;
use tls::Goodbye;

use super::Target;
use super::registry::slots;
use crate::transport::{ConnectionsLeft, end_watch};

/// `shardman.idle_connection_timeout`, in milliseconds; 0 for never.
pub static IDLE_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(60_000);

/// The most sessions that the timer closes; any others stay open.
const MAX_SOCKETS: usize = 256;
const NONE: i32 = -1;

/// Sockets of sessions outside of transactions; only while no transaction uses
/// any session, so that the handler never closes one in use.
static SOCKETS: [AtomicI32; MAX_SOCKETS] = [const { AtomicI32::new(NONE) }; MAX_SOCKETS];
/// The Terminate message for each of `SOCKETS`.
static GOODBYES: [[AtomicU64; 4]; MAX_SOCKETS] =
    [const { [const { AtomicU64::new(0) }; 4] }; MAX_SOCKETS];

/// The handler has closed what was in the list.
static HAVE_CLOSED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static TIMER_ID: Cell<Option<u32>> = const { Cell::new(None) };
    static WAS_USED: Cell<bool> = const { Cell::new(false) };
}

/// Takes the sockets back from the timer. Call this before a session is used, opened or closed.
pub fn begin_use() {
    if !WAS_USED.replace(true) {
        for socket in &SOCKETS {
            if socket.swap(NONE, Ordering::Relaxed) == NONE {
                break;
            }
        }
        if HAVE_CLOSED.swap(false, Ordering::Relaxed) {
            // Unread input may hide that a connection has ended.
            for slot in slots() {
                if let Ok(Some(session)) = slot.try_lease()
                    && session.depth == 0
                    && !session.has_to_stay
                {
                    session.discard();
                }
            }
        }
    }
}

/// Closes or pools sessions and arms the idle timer, after the local and remote transactions have ended.
pub fn transaction_ended() -> Result<(), Error> {
    if slots().is_empty() {
        return Ok(());
    }
    let timeout = Duration::from_millis(IDLE_TIMEOUT.get().max(0) as u64);
    let was_used = WAS_USED.get() || HAVE_CLOSED.load(Ordering::Relaxed);
    if was_used {
        begin_use();
    }
    let now = Instant::now();
    let mut sockets = Vec::new();
    for slot in slots() {
        let Some(mut session) = slot.try_lease()? else { continue };
        if session.depth > 0 || session.has_to_stay {
            continue;
        }
        let is_stale = !timeout.is_zero() && now.duration_since(session.last_used) >= timeout;
        let is_kept = session.is_kept && !session.connection.is_worn();
        let left = session.connection.connections_left();
        slot.connections_left.set(left);
        if is_stale || !is_kept || left != ConnectionsLeft::Many {
            begin_use();
            match left {
                ConnectionsLeft::Few if matches!(slot.target, Target::Node(_)) => {
                    session.release_to_pool()
                }
                _ => session.discard(),
            }
            continue;
        }
        // Terminate must not be sent in the middle of pending output.
        if let Some(goodbye) = session.connection.goodbye() {
            sockets.push((session.connection.socket_to_watch().0, goodbye));
        }
    }
    end_watch();
    if WAS_USED.replace(false) || was_used {
        watch(&sockets, timeout);
    }
    Ok(())
}

fn watch(sockets: &[(i32, Goodbye)], timeout: Duration) {
    if timeout.is_zero() || sockets.is_empty() {
        return;
    }
    for ((place, words), (socket, goodbye)) in SOCKETS.iter().zip(&GOODBYES).zip(sockets) {
        for (place, word) in words.iter().zip(goodbye.to_words()) {
            place.store(word, Ordering::Relaxed);
        }
        place.store(*socket, Ordering::Release);
    }
    let id = TIMER_ID.get().unwrap_or_else(|| {
        let id = compat::register_timeout(close_idle);
        TIMER_ID.set(Some(id));
        id
    });
    let milliseconds = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    compat::enable_timeout_after(id, milliseconds);
}

/// Shuts the idle sockets down. It runs in a signal handler, so it uses only atomics and two system calls.
unsafe extern "C-unwind" fn close_idle() {
    for (socket, words) in SOCKETS.iter().zip(&GOODBYES) {
        let fd = socket.swap(NONE, Ordering::Acquire);
        if fd == NONE {
            return;
        }
        HAVE_CLOSED.store(true, Ordering::Relaxed);
        let goodbye = Goodbye::from_words(words.each_ref().map(|it| it.load(Ordering::Relaxed)));
        let bytes = goodbye.bytes();
        // SAFETY: both calls may be made in a signal handler; the socket is open,
        // since it is taken out of the list before it is closed.
        unsafe {
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            libc::send(fd, bytes.as_ptr().cast(), bytes.len(), flags);
            libc::shutdown(fd, libc::SHUT_RDWR);
        }
    }
}
