//! A stream of changes from a node whose partitions have replicas here.

use std::ptr::null_mut;
use std::time::Duration;

use cluster::environment;
use cluster::rebalance::Lsn;
use pg::compat::walreceiver::{self, Receiving};
use pg::wait::WaitEvent;
use pg::{Report, clock, compat, guc};
use pgrx::prelude::*;

use super::output;
use crate::catalog::Member;
use crate::node::address::Address;
use crate::node::credential::credentials;
use crate::node::session_kind::NODE_ROLE;

/// An open replication connection to a source.
pub struct Stream {
    connection: Receiving,
    /// Whether the slot uses this extension's output plugin, which sends messages in batches.
    sends_together: bool,
    /// The last position that was confirmed to the source.
    confirmed: Lsn,
    /// The wait set for the connection's socket; null until a read first finds nothing.
    wait: *mut pg_sys::WaitEventSet,
}

/// A message from the source.
pub enum Message<'a> {
    /// One message of the output plugin.
    Change(&'a [u8]),
    /// A batch of messages of the output plugin.
    Changes(&'a [u8]),
    /// Nothing is left to be sent before this position.
    Reached(Lsn),
    /// No message is available now.
    None,
}

#[allow(unsafe_code)]
impl Stream {
    /// Starts streaming from a slot of `member` at position `from`. Needs a transaction.
    pub fn open(member: &Member, slot: &str, plugin: &str, from: Lsn) -> Result<Stream, Report> {
        let address = Address::parse(&member.connstr)?;
        let user = NODE_ROLE.to_string_lossy();
        let mut last_error = String::new();
        for credential in credentials()? {
            let conninfo = format!(
                "{} user={user} password={}{}",
                address.without_user(),
                credential.0,
                address.tls.conninfo()
            );
            match walreceiver::connect(&conninfo, slot) {
                Ok(connection) => {
                    // From here on, dropping the stream closes the connection.
                    let (confirmed, wait) = (Lsn::default(), null_mut());
                    let sends_together = plugin == output::PLUGIN;
                    let stream = Stream { connection, sends_together, confirmed, wait };
                    if let Err(problem) = stream.set_environment() {
                        last_error = problem;
                        break;
                    }
                    // SAFETY: the connection is open and not yet streaming.
                    unsafe { walreceiver::start(connection, slot, from.0) };
                    return Ok(stream);
                }
                Err(problem) => last_error = problem,
            }
        }
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
            format!("could not receive changes of node \"{}\"", member.name),
        )
        .detail(last_error))
    }

    /// Has the source print values as this process reads and prints them. The connection string
    /// cannot say so: `libpqwalreceiver` of older minor versions replaces its `options`.
    fn set_environment(&self) -> Result<(), String> {
        // SAFETY: the connection is open as long as the stream exists.
        let major = unsafe { walreceiver::major_version(self.connection) };
        let mut sql = environment::set_statements(major);
        for name in [c"TimeZone", c"lc_monetary"] {
            let value = guc::value_of(name);
            sql += &environment::set_statement((&name.to_string_lossy(), &value));
            sql += ";";
        }
        // SAFETY: the connection is open, and `open` starts streaming only afterwards.
        unsafe { walreceiver::execute(self.connection, &sql) }
    }

    /// Returns the next message without waiting.
    pub fn receive(&mut self) -> Result<Message<'_>, Report> {
        // SAFETY: the connection is streaming, and the returned bytes borrow `self` until the next call.
        let message = unsafe { walreceiver::receive(self.connection) }.map_err(lost)?;
        let bytes = match message {
            Ok(bytes) => bytes,
            Err(socket) => {
                self.watch(socket);
                return Ok(Message::None);
            }
        };
        match bytes {
            // The header has the start position, the end of the WAL, and the time.
            [b'w', rest @ ..] if rest.len() >= 24 => match self.sends_together {
                true => Ok(Message::Changes(&rest[24..])),
                false => Ok(Message::Change(&rest[24..])),
            },
            [b'k', rest @ ..] if rest.len() >= 17 => {
                let end = rest[..8].try_into().map(u64::from_be_bytes).unwrap_or_default();
                Ok(Message::Reached(Lsn(end)))
            }
            _ => Err(lost("an unknown message has come".into())),
        }
    }

    fn watch(&mut self, socket: i32) {
        if !self.wait.is_null() {
            return;
        }
        let nobody = null_mut();
        // SAFETY: the set has room for three events. It is freed with the connection, whose socket stays the same.
        unsafe {
            self.wait = compat::create_wait_event_set(3);
            let add = |events: u32, socket: i32, latch: *mut pg_sys::Latch| {
                pg_sys::AddWaitEventToSet(self.wait, events, socket, latch, nobody);
            };
            add(pg_sys::WL_LATCH_SET, pg_sys::PGINVALID_SOCKET, pg_sys::MyLatch);
            add(pg_sys::WL_EXIT_ON_PM_DEATH, pg_sys::PGINVALID_SOCKET, null_mut());
            add(pg_sys::WL_SOCKET_READABLE, socket, null_mut());
        }
    }

    /// Waits for a message, at most for `time`.
    pub fn wait(&mut self, time: Duration) {
        // SAFETY: `receive` created the set when it returned `Message::None`; `event` has room for one event.
        unsafe {
            let (mut event, millis) = (std::mem::zeroed(), time.as_millis() as i64);
            let reason = WaitEvent::ReplicaStream.id();
            pg_sys::WaitEventSetWait(self.wait, millis, &raw mut event, 1, reason);
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
        pgrx::check_for_interrupts();
    }

    /// Confirms to the source that everything up to `until` is on disk here.
    pub fn confirm(&mut self, until: Lsn) {
        self.confirmed = self.confirmed.max(until);
        let at = self.confirmed.0.to_be_bytes();
        let now = clock::timestamp().to_be_bytes();
        // Written, on disk, applied: for a commit they mean the same.
        let message = [b"r".as_slice(), &at, &at, &at, &now, &[0]].concat();
        // SAFETY: the connection has been streaming since `open`.
        unsafe { walreceiver::send(self.connection, &message) }
    }
}

#[allow(unsafe_code)]
impl Drop for Stream {
    fn drop(&mut self) {
        // SAFETY: the stream owns the wait set and the connection, and neither is used again.
        unsafe {
            if !self.wait.is_null() {
                pg_sys::FreeWaitEventSet(self.wait);
            }
            walreceiver::disconnect(self.connection);
        }
    }
}

fn lost(reason: String) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE, "a stream of changes was lost")
        .detail(reason)
}
