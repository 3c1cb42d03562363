//! A socket that waits only when asked to, and encrypts what passes if it has keys.
#![allow(unsafe_code)]

use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use std::{io, mem};

use pgrx::pg_sys;
use tls::{Goodbye, Keys, Records};

use super::encrypted::Encrypted;
use super::outage::Peer;
use super::{Address, silence};

/// A socket that is connected or connecting. It counts against the server's limit on file descriptors.
pub struct Stream {
    socket: Socket,
    /// How long the other end's machine may be silent.
    longest_silence: Option<Duration>,
    /// The node at the other end, if this is a node session.
    pub peer: Option<Peer>,
    /// Whether this process opened the connection, and did not take it from the pool.
    pub is_own: bool,
    encrypted: Option<Box<Encrypted>>,
    _counted: ExternalFd,
}

enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// One file descriptor reported to PostgreSQL's own accounting.
struct ExternalFd;

impl ExternalFd {
    fn acquire() -> io::Result<ExternalFd> {
        // SAFETY: returns false instead of raising.
        if unsafe { pg_sys::AcquireExternalFD() } {
            Ok(ExternalFd)
        } else {
            Err(io::Error::other("too many open files in this server process"))
        }
    }
}

impl Drop for ExternalFd {
    fn drop(&mut self) {
        // SAFETY: decrements a counter that `acquire` incremented; cannot raise.
        unsafe { pg_sys::ReleaseExternalFD() }
    }
}

impl Stream {
    /// Starts to connect; the socket is writable once that has ended, and
    /// [`Stream::connected`] tells how.
    pub fn connect(address: &Address) -> io::Result<Stream> {
        let counted = ExternalFd::acquire()?;
        let socket = match address {
            Address::Tcp(address) => connect_tcp(address)?,
            Address::Unix(path) => connect_unix(path)?,
        };
        Ok(Stream {
            socket,
            longest_silence: None,
            peer: None,
            is_own: true,
            encrypted: None,
            _counted: counted,
        })
    }

    /// Wraps a socket from the pool, with its TLS keys.
    pub fn from_pool(socket: OwnedFd, keys: Option<Keys>, silence: Duration) -> io::Result<Stream> {
        let counted = ExternalFd::acquire()?;
        let stream = TcpStream::from(socket);
        // The socket options are still in force.
        let (socket, longest_silence) = match stream.local_addr() {
            Ok(_) => (Socket::Tcp(stream), Some(silence)),
            Err(_) => (Socket::Unix(UnixStream::from(OwnedFd::from(stream))), None),
        };
        let mut stream = Stream {
            socket,
            longest_silence,
            peer: None,
            is_own: false,
            encrypted: None,
            _counted: counted,
        };
        if let Some(keys) = keys {
            stream.encrypt(Records::new(keys)?);
        }
        Ok(stream)
    }

    /// Encrypts what passes from now on.
    pub fn encrypt(&mut self, records: Records) {
        self.encrypted = Some(Box::new(Encrypted::new(records)));
    }

    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.encrypted.is_some()
    }

    /// The TLS keys for the process that takes the socket over; `None` without encryption. An error while data is
    /// buffered.
    pub fn keys(&self) -> io::Result<Option<&Keys>> {
        self.encrypted.as_ref().map(|encrypted| encrypted.keys()).transpose()
    }

    /// Whether the TLS keys have been used so much that the connection should be replaced.
    pub fn is_worn(&self) -> bool {
        self.encrypted.as_ref().is_some_and(|encrypted| encrypted.is_worn())
    }

    /// The Terminate message as it has to be written to the socket, if no output is pending.
    pub fn goodbye(&mut self) -> io::Result<Goodbye> {
        match &mut self.encrypted {
            None => Goodbye::new(None),
            Some(encrypted) => encrypted.goodbye(),
        }
    }

    /// Whether TLS has buffered data to read, for which the socket would not become readable.
    pub fn holds_more(&self) -> bool {
        self.encrypted.as_ref().is_some_and(|encrypted| encrypted.holds_more())
    }

    /// The address of the peer.
    pub fn address(&self) -> io::Result<Address> {
        let unnamed = || io::Error::other("the socket has no name");
        match &self.socket {
            Socket::Tcp(s) => Ok(Address::Tcp(s.peer_addr()?)),
            Socket::Unix(s) => {
                let address = s.peer_addr()?;
                Ok(Address::Unix(address.as_pathname().ok_or_else(unnamed)?.to_owned()))
            }
        }
    }

    /// Ok once connected; the error that ended the attempt otherwise.
    pub fn connected(&self) -> io::Result<()> {
        let error = match &self.socket {
            Socket::Tcp(s) => s.take_error()?,
            Socket::Unix(s) => s.take_error()?,
        };
        error.map_or(Ok(()), Err)
    }

    /// Checks whether there is room for output, or the attempt to connect has ended.
    pub fn is_writable(&self) -> bool {
        let mut entry = libc::pollfd { fd: self.raw_fd(), events: libc::POLLOUT, revents: 0 };
        // SAFETY: `entry` is one valid pollfd, and the count is 1.
        unsafe { libc::poll(&raw mut entry, 1, 0) > 0 }
    }

    /// Has the connection given up when its host has been silent for `silence`, whether it owes an answer or an
    /// acknowledgement (see the module `silence`). Failure is harmless: the system's settings apply then.
    pub fn set_keepalive(&mut self, silence: Duration) {
        if let Socket::Unix(_) = self.socket {
            return;
        }
        self.longest_silence = Some(silence);
        let fd = self.raw_fd();
        let set = |level, name, value: u64| {
            let value = libc::c_int::try_from(value).unwrap_or(libc::c_int::MAX);
            let size = mem::size_of::<libc::c_int>() as libc::socklen_t;
            // SAFETY: `value` is an int and its size is given.
            unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), size) };
        };
        let keepalive = Keepalive::within(silence);
        set(libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1);
        set(libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, keepalive.idle);
        set(libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, keepalive.interval);
        set(libc::IPPROTO_TCP, libc::TCP_KEEPCNT, keepalive.count);
    }

    /// Starts watching for a silent peer, before a wait.
    pub fn watch(&self) {
        if let Some(longest) = self.longest_silence {
            silence::watch_node(self.raw_fd(), longest, self.peer);
        }
    }

    /// Why a read has found the connection closed.
    pub fn reason_of_end(&self) -> &'static str {
        match silence::is_given_up(self.raw_fd()) {
            true => "the server has given no sign of life for too long",
            false => "the server closed the connection unexpectedly",
        }
    }

    /// The socket's file descriptor.
    pub fn raw_fd(&self) -> RawFd {
        match &self.socket {
            Socket::Tcp(s) => s.as_raw_fd(),
            Socket::Unix(s) => s.as_raw_fd(),
        }
    }

    /// Reads without blocking; `WouldBlock` if nothing has arrived.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.receive(buffer, libc::MSG_DONTWAIT)
    }

    /// Sets the socket up for [`Stream::read_blocking`].
    pub fn enable_blocking_reads(&self) -> io::Result<()> {
        wait_in_kernel(self.raw_fd(), BLOCKING_READ_TIMEOUT)
    }

    /// Waits for data; `WouldBlock` after [`BLOCKING_READ_TIMEOUT`], `Interrupted` by any signal. This takes one system call, whereas
    /// waiting for readiness and reading take two and wake the process more slowly.
    pub fn read_blocking(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.receive(buffer, 0)
    }

    fn receive(&mut self, buffer: &mut [u8], flags: i32) -> io::Result<usize> {
        let socket = self.raw_fd();
        match &mut self.encrypted {
            None => receive(socket, buffer, flags),
            Some(encrypted) => encrypted.read(buffer, |into| receive(socket, into, flags)),
        }
    }

    /// Writes without blocking; `WouldBlock` if the kernel's buffer is full. The next write must then begin with the
    /// same bytes.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let socket = self.raw_fd();
        match &mut self.encrypted {
            None => send(socket, bytes),
            Some(encrypted) => encrypted.write(bytes, |bytes| send(socket, bytes)),
        }
    }
}

fn receive(socket: RawFd, buffer: &mut [u8], flags: i32) -> io::Result<usize> {
    // SAFETY: the socket is open, and the pointer and the length are those of `buffer`.
    let n = unsafe { libc::recv(socket, buffer.as_mut_ptr().cast(), buffer.len(), flags) };
    usize::try_from(n).map_err(|_| io::Error::last_os_error())
}

fn send(socket: RawFd, bytes: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the socket is open, and the pointer and the length are those of `bytes`.
    let n = unsafe { libc::send(socket, bytes.as_ptr().cast(), bytes.len(), flags) };
    usize::try_from(n).map_err(|_| io::Error::last_os_error())
}

impl Drop for Stream {
    fn drop(&mut self) {
        silence::forget(self.raw_fd());
    }
}

/// The timeout of a blocking read, and so the longest delay for a signal that arrives just before it. Slower replies
/// are awaited with PostgreSQL's latch.
const BLOCKING_READ_TIMEOUT: Duration = Duration::from_millis(20);

/// Has reads of a socket, and writes to it, wait in the kernel, up to a limit and
/// until a signal comes.
pub fn wait_in_kernel(fd: RawFd, limit: Duration) -> io::Result<()> {
    let limit = libc::timeval {
        tv_sec: limit.as_secs().try_into().unwrap_or(0),
        tv_usec: limit.subsec_micros().into(),
    };
    let size = mem::size_of::<libc::timeval>() as libc::socklen_t;
    // SAFETY: plain system calls; the value and its size are given.
    let is_set = unsafe {
        // The limits first: without them signals would not end a wait.
        [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO].into_iter().all(|name| {
            libc::setsockopt(fd, libc::SOL_SOCKET, name, (&raw const limit).cast(), size) == 0
        }) && {
            let flags = libc::fcntl(fd, libc::F_GETFL);
            flags >= 0 && libc::fcntl(fd, libc::F_SETFL, flags & !libc::O_NONBLOCK) == 0
        }
    };
    if is_set { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn connect_tcp(address: &SocketAddr) -> io::Result<Socket> {
    let (family, storage, len) = match address {
        SocketAddr::V4(a) => {
            // SAFETY: all-zero is a valid sockaddr_in and sockaddr_storage.
            let mut storage: libc::sockaddr_storage = unsafe { mem::zeroed() };
            let raw = (&raw mut storage).cast::<libc::sockaddr_in>();
            // SAFETY: sockaddr_storage is at least as large and as aligned.
            unsafe {
                (*raw).sin_family = libc::AF_INET as libc::sa_family_t;
                (*raw).sin_port = a.port().to_be();
                (*raw).sin_addr.s_addr = u32::from_ne_bytes(a.ip().octets());
            }
            (libc::AF_INET, storage, mem::size_of::<libc::sockaddr_in>())
        }
        SocketAddr::V6(a) => {
            // SAFETY: all-zero is a valid sockaddr_in6 and sockaddr_storage.
            let mut storage: libc::sockaddr_storage = unsafe { mem::zeroed() };
            let raw = (&raw mut storage).cast::<libc::sockaddr_in6>();
            // SAFETY: sockaddr_storage is at least as large and as aligned as sockaddr_in6.
            unsafe {
                (*raw).sin6_family = libc::AF_INET6 as libc::sa_family_t;
                (*raw).sin6_port = a.port().to_be();
                (*raw).sin6_addr.s6_addr = a.ip().octets();
                (*raw).sin6_scope_id = a.scope_id();
            }
            (libc::AF_INET6, storage, mem::size_of::<libc::sockaddr_in6>())
        }
    };
    let fd = new_socket(family)?;
    start_connect(&fd, (&raw const storage).cast(), len)?;
    let stream = TcpStream::from(fd);
    stream.set_nodelay(true)?;
    Ok(Socket::Tcp(stream))
}

fn connect_unix(path: &Path) -> io::Result<Socket> {
    // SAFETY: all-zero is a valid sockaddr_un.
    let mut address: libc::sockaddr_un = unsafe { mem::zeroed() };
    address.sun_family = libc::AF_UNIX as libc::sa_family_t;
    let bytes = path.as_os_str().as_bytes();
    if bytes.len() >= address.sun_path.len() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "socket path is too long"));
    }
    for (to, from) in address.sun_path.iter_mut().zip(bytes) {
        *to = *from as libc::c_char;
    }
    let fd = new_socket(libc::AF_UNIX)?;
    start_connect(&fd, (&raw const address).cast(), mem::size_of::<libc::sockaddr_un>())?;
    Ok(Socket::Unix(UnixStream::from(fd)))
}

fn new_socket(family: i32) -> io::Result<OwnedFd> {
    let flags = libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: plain system call; the result is checked before it is owned.
    let fd = unsafe { libc::socket(family, flags, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: a fresh descriptor that nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn start_connect(fd: &OwnedFd, address: *const libc::sockaddr, len: usize) -> io::Result<()> {
    // SAFETY: `address` points to `len` initialised bytes in the caller's frame.
    let result = unsafe { libc::connect(fd.as_raw_fd(), address, len as libc::socklen_t) };
    if result == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EINPROGRESS) | Some(libc::EINTR) => Ok(()),
        _ => Err(error),
    }
}

/// The parameters of TCP keepalives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Seconds before the first probe.
    pub idle: u64,
    /// Seconds between two probes.
    pub interval: u64,
    /// The number of unanswered probes after which the connection is lost.
    pub count: u64,
}

impl Keepalive {
    /// Parameters that detect a lost peer within `silence`, half of which passes before the first probe.
    pub fn within(silence: Duration) -> Keepalive {
        const PROBES: u64 = 5;
        let seconds = silence.as_secs().max(2);
        let idle = seconds / 2;
        let interval = ((seconds - idle) / PROBES).max(1);
        Keepalive { idle, interval, count: (seconds - idle) / interval }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_ends_in_time() {
        for seconds in [1, 2, 3, 10, 17, 120, 100_000] {
            let keepalive = Keepalive::within(Duration::from_secs(seconds));
            let longest = keepalive.idle + keepalive.interval * keepalive.count;
            assert!(longest <= seconds.max(2), "{seconds}: {keepalive:?}");
            assert!(
                keepalive.idle > 0 && keepalive.interval > 0 && keepalive.count > 0,
                "{seconds}: {keepalive:?}"
            );
        }
    }
}
