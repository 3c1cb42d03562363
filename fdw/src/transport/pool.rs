//! Connections that the backends of this server hand on to each other, where another
//! server has too few for each to have its own.
//!
//! The kernel keeps them: a socket can be sent through a Unix socket, and waits in that
//! one's queue until some process takes it. So an idle connection belongs to nobody, and
//! a backend that needs one stands in the kernel's line, first come, first served.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;
use std::{io, mem};

use pg::wait::WaitEvent;
use tls::{Goodbye, Keys};

use super::stream::wait_in_kernel;
use super::wait::while_waiting;

/// Servers that share a queue have their connections closed instead of handed on.
const QUEUES: usize = 32;
/// The most bytes of session state that can accompany a connection.
pub const LONGEST_NOTE: usize = 4096;
/// The longest single wait, and so the longest delay for a signal that arrives just before it.
const LONGEST_WAIT: Duration = Duration::from_millis(100);
const NONE: i32 = -1;

/// Both ends of each queue. The postmaster makes them and its children have them, too.
static ENDS: [[AtomicI32; 2]; QUEUES] =
    [const { [const { AtomicI32::new(NONE) }, const { AtomicI32::new(NONE) }] }; QUEUES];

/// Makes the queues; once, in the postmaster. Without them nothing is handed on.
pub fn init_pool() -> io::Result<()> {
    let room: libc::c_int = 4 * 1024 * 1024;
    for ends in &ENDS {
        let mut pair = [NONE; 2];
        let kind = libc::SOCK_DGRAM | libc::SOCK_CLOEXEC;
        // SAFETY: there is room for two descriptors.
        if unsafe { libc::socketpair(libc::AF_UNIX, kind, 0, pair.as_mut_ptr()) } != 0 {
            return Err(io::Error::last_os_error());
        }
        let size = mem::size_of::<libc::c_int>() as libc::socklen_t;
        // SAFETY: `room` is an int, and `size` is its size. The system may grant less.
        unsafe {
            let (level, name) = (libc::SOL_SOCKET, libc::SO_SNDBUF);
            libc::setsockopt(pair[0], level, name, (&raw const room).cast(), size);
        }
        wait_in_kernel(pair[1], LONGEST_WAIT)?;
        for (end, fd) in ends.iter().zip(pair) {
            end.store(fd, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Whether to wait for a pooled connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PoolWait {
    /// Take only what is already in the queue.
    Never,
    /// Wait briefly, or until a signal arrives.
    Briefly,
}

/// Room for one descriptor, aligned as its header has to be.
#[repr(C, align(8))]
struct Control([u8; 64]);

/// Builds a message header. `part` and `control` must outlive it.
fn message(part: &mut libc::iovec, control: &mut Control, length: usize) -> libc::msghdr {
    // SAFETY: all-zero is a valid msghdr.
    let mut message: libc::msghdr = unsafe { mem::zeroed() };
    message.msg_iov = part;
    message.msg_iovlen = 1;
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = length as _;
    message
}

/// A connection that has come from another process.
pub struct Pooled {
    /// The connection's socket.
    pub socket: OwnedFd,
    /// The TLS keys, if the connection is encrypted.
    pub keys: Option<Keys>,
}

/// Appends a connection to the queue of the server with this number. Returns whether there was room. Raises nothing.
pub fn put(server: usize, socket: RawFd, keys: Option<&Keys>, note: &[u8]) -> bool {
    const SIZE: u32 = mem::size_of::<RawFd>() as u32;
    let end = ENDS[server % QUEUES][0].load(Ordering::Relaxed);
    if end == NONE || note.len() > LONGEST_NOTE {
        return false;
    }
    let mut bytes = vec![u8::from(keys.is_some())];
    bytes.extend(keys.iter().flat_map(|keys| keys.to_bytes()));
    bytes.extend_from_slice(note);
    let note = bytes;
    let mut part = libc::iovec { iov_base: note.as_ptr().cast_mut().cast(), iov_len: note.len() };
    let mut control = Control([0; 64]);
    // SAFETY: `CMSG_SPACE` only computes a size.
    let length = unsafe { libc::CMSG_SPACE(SIZE) } as usize;
    let message = message(&mut part, &mut control, length);
    // SAFETY: the control part has room for a header and one descriptor; what the message
    // points to lives during the call, which only reads it.
    unsafe {
        let header = libc::CMSG_FIRSTHDR(&raw const message);
        (*header).cmsg_level = libc::SOL_SOCKET;
        (*header).cmsg_type = libc::SCM_RIGHTS;
        (*header).cmsg_len = libc::CMSG_LEN(SIZE) as _;
        ptr::write_unaligned(libc::CMSG_DATA(header).cast::<RawFd>(), socket);
        libc::sendmsg(end, &raw const message, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) >= 0
    }
}

/// Takes the first connection from a server's queue, with the session state that accompanies it.
pub fn take_from_pool(server: usize, wait: PoolWait) -> Option<(Pooled, Vec<u8>)> {
    let end = ENDS[server % QUEUES][1].load(Ordering::Relaxed);
    if end == NONE {
        return None;
    }
    let mut note = vec![0; 1 + Keys::LENGTH + LONGEST_NOTE];
    let mut part = libc::iovec { iov_base: note.as_mut_ptr().cast(), iov_len: note.len() };
    let mut control = Control([0; 64]);
    let length = control.0.len();
    let mut message = message(&mut part, &mut control, length);
    let flags = libc::MSG_CMSG_CLOEXEC;
    let mut receive = |flags| {
        // SAFETY: the message points to as much room as it says.
        unsafe { libc::recvmsg(end, &raw mut message, flags) }
    };
    let read = match wait {
        PoolWait::Never => receive(flags | libc::MSG_DONTWAIT),
        PoolWait::Briefly => while_waiting(WaitEvent::ConnectionSlot, || receive(flags)),
    };
    note.truncate(usize::try_from(read).ok()?);
    // SAFETY: the kernel has filled the control part in; a descriptor that came is ours.
    let socket = unsafe {
        let header = libc::CMSG_FIRSTHDR(&raw const message);
        if header.is_null() || (*header).cmsg_type != libc::SCM_RIGHTS {
            return None;
        }
        OwnedFd::from_raw_fd(ptr::read_unaligned(libc::CMSG_DATA(header).cast::<RawFd>()))
    };
    let keys = match note.first()? {
        0 => None,
        _ => Some(Keys::from_bytes(note.get(1..)?.first_chunk()?)?),
    };
    note.drain(..1 + keys.as_ref().map_or(0, |_| Keys::LENGTH));
    Some((Pooled { socket, keys }, note))
}

/// Closes connections that nobody has wanted for a while: `is_idle` is asked with their notes.
pub fn close_idle(is_idle: impl Fn(&[u8]) -> bool) {
    for server in 0..QUEUES {
        let waiting: Vec<_> =
            std::iter::from_fn(|| take_from_pool(server, PoolWait::Never)).collect();
        for (connection, note) in waiting {
            let (socket, keys) = (connection.socket.as_raw_fd(), connection.keys.as_ref());
            if is_idle(&note) || !put(server, socket, keys, &note) {
                connection.terminate();
            }
        }
    }
}

impl Pooled {
    /// Sends Terminate, so that the server does not see an unexpected end of the connection.
    fn terminate(self) {
        let Ok(goodbye) = Goodbye::with_keys(self.keys) else { return };
        let (bytes, flags) = (goodbye.bytes(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
        // SAFETY: the socket is open, and the pointer and the length are those of `bytes`.
        unsafe { libc::send(self.socket.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), flags) };
    }
}
