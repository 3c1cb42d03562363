//! Cancel requests, each of which is sent over a separate connection.

use std::io;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use pg::wait::WaitEvent;
use postgres_protocol::message::frontend;
use tls::{Mode, Options, Way};

use super::negotiation::Negotiation;
use super::outage::{CHECK_INTERVAL, Outage, Peer};
use super::stream::Stream;
use super::wait::{Readiness, WaitSet};
use super::{Address, Interrupts, Stop};

/// How long a server may need to take a cancel request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a session has to act on a cancel request before it gets another one.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// What a cancel request needs to identify a session.
pub struct CancelKey {
    /// Where the session is.
    pub address: Address,
    /// Whether the session is encrypted; then the request is, too.
    pub is_encrypted: bool,
    /// The session's process.
    pub process_id: i32,
    /// The secret key from BackendKeyData.
    pub secret_key: i32,
    /// The server's node, if waits for it are to end when that is marked down.
    pub peer: Option<Peer>,
}

/// Asks the server to cancel what a session runs. Returns when the server has accepted the request and closed the
/// connection, or at the deadline. Failure is not reported, since the caller has to check the session anyway.
pub fn request_cancel(key: &CancelKey, deadline: Instant) {
    let _ = try_cancel(key, deadline);
}

/// Cancels what a session runs until `wait`, which is given a time to wait up to, ends in another
/// way than by a timeout, or until the deadline.
///
/// One request is not enough: a backend drops a cancel that arrives while it reads a message, such
/// as between Bind and Execute, and then runs the statement.
pub fn cancel_until(
    key: &CancelKey,
    deadline: Instant,
    mut wait: impl FnMut(Instant) -> Result<(), Stop>,
) -> Result<(), Stop> {
    loop {
        // A request that the server has not taken yet may still arrive, and more would pile up.
        let repeat_at = match try_cancel(key, deadline.min(Instant::now() + REQUEST_TIMEOUT)) {
            Err(Stop::TimedOut) => deadline,
            _ => deadline.min(Instant::now() + REPEAT_AFTER),
        };
        match wait(repeat_at) {
            Err(Stop::TimedOut) if repeat_at < deadline => {}
            outcome => return outcome,
        }
    }
}

fn try_cancel(key: &CancelKey, deadline: Instant) -> Result<(), Stop> {
    let lost = |e: io::Error| Stop::Lost(e.to_string());
    let mut stream = Stream::connect(&key.address).map_err(lost)?;
    // Dropped before the stream: declared later.
    let mut set = WaitSet::new(stream.raw_fd(), Readiness::Write);
    let mut wait = |readiness| loop {
        let until = deadline.min(Instant::now() + CHECK_INTERVAL);
        match set.wait(WaitEvent::RemoteCancel, readiness, Some(until), Interrupts::Ignore) {
            // A frozen server takes no request, and its failover may need the locks of the canceled transaction.
            Err(Stop::TimedOut) if key.peer.is_some_and(|it| it.is_lost(Outage::of(it.node))) => {
                return Err(Stop::Lost("the node is marked down".into()));
            }
            Err(Stop::TimedOut) if until < deadline => {}
            outcome => return outcome,
        }
    };
    wait(Readiness::Write)?;
    stream.connected().map_err(lost)?;
    if key.is_encrypted {
        // The server is the one that the session was made with, or the key is of no use there.
        let options = Options { mode: Some(Mode::Require), ..Options::default() };
        let client = options.client().map_err(|problem| Stop::Lost(problem.to_string()))?;
        let mut negotiation = Negotiation::new(Way::Encrypted, client, "localhost".into());
        while negotiation.step(&mut stream).map_err(lost)?.is_none() {
            wait(negotiation.readiness())?;
        }
    }
    let mut output = BytesMut::new();
    frontend::cancel_request(key.process_id, key.secret_key, &mut output);
    // The message is short enough for a single write.
    stream.write(&output).map_err(lost)?;
    let mut byte = [0u8; 1];
    wait(Readiness::Read)?;
    let _ = stream.read(&mut byte);
    Ok(())
}
