//! A stream of changes from a node whose partitions have replicas here.
#![allow(unsafe_code)]

use pg::clock;
use std::ptr::null_mut;
use std::time::Duration;

use cluster::environment;
use cluster::rebalance::Lsn;
use pg::Report;
use pg::compat;
use pg::compat::walreceiver::{self, Receiving};
use pg::strings::text_of;
use pgrx::prelude::*;

use super::output;
use crate::catalog::Member;
use crate::node::address::Address;
use crate::node::credential::credentials;
use crate::node::session_kind::NODE_ROLE;

/// An open one.
pub struct Stream {
    connection: Receiving,
    /// Whether it comes from this extension's output plugin.
    sends_together: bool,
    /// What was confirmed last.
    confirmed: Lsn,
    /// For the connection's socket; null before there was nothing to receive.
    wait: *mut pg_sys::WaitEventSet,
}

/// What comes from there.
pub enum Message<'a> {
    /// Of the output plugin.
    Change(&'a [u8]),
    /// Several of them, one behind the other.
    Changes(&'a [u8]),
    /// Nothing is left to be sent before this position.
    Reached(Lsn),
    /// Nothing, for the moment.
    None,
}

impl Stream {
    /// Has a member send what a slot has from a position on. In a transaction.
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
                    // Closes it whatever comes next.
                    let (confirmed, wait) = (Lsn::default(), null_mut());
                    let sends_together = plugin == output::PLUGIN;
                    let stream = Stream { connection, sends_together, confirmed, wait };
                    if let Err(problem) = stream.set_environment() {
                        last_error = problem;
                        break;
                    }
                    // SAFETY: it has just been opened.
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
            // SAFETY: guarded; both settings exist, and the value is copied at once.
            let value = unsafe { text_of(pg_sys::GetConfigOption(name.as_ptr(), false, false)) };
            sql += &environment::set_statement((&name.to_string_lossy(), &value));
            sql += ";";
        }
        // SAFETY: as above; `open` starts streaming after this.
        unsafe { walreceiver::execute(self.connection, &sql) }
    }

    /// The next message that has come.
    pub fn receive(&mut self) -> Result<Message<'_>, Report> {
        // SAFETY: it streams; the bytes are borrowed from this.
        let message = unsafe { walreceiver::receive(self.connection) }.map_err(lost)?;
        let bytes = match message {
            Ok(bytes) => bytes,
            Err(socket) => {
                self.watch(socket);
                return Ok(Message::None);
            }
        };
        match bytes {
            // Where it begins, where the WAL ends, and the time.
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
        // SAFETY: guarded calls; the set is freed with the connection, whose socket stays the same.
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

    /// Waits until something has come, or for this time.
    pub fn wait(&mut self, time: Duration) {
        // SAFETY: a set of this process; room for one event.
        unsafe {
            let (mut event, millis) = (std::mem::zeroed(), time.as_millis() as i64);
            let reason = pg_sys::PG_WAIT_EXTENSION;
            pg_sys::WaitEventSetWait(self.wait, millis, &raw mut event, 1, reason);
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
        pgrx::check_for_interrupts!();
    }

    /// Tells the node that everything up to a position is on disk here.
    pub fn confirm(&mut self, until: Lsn) {
        self.confirmed = self.confirmed.max(until);
        let at = self.confirmed.0.to_be_bytes();
        let now = clock::timestamp().to_be_bytes();
        // Written, on disk, applied: for a commit they mean the same.
        let message = [b"r".as_slice(), &at, &at, &at, &now, &[0]].concat();
        // SAFETY: it streams.
        unsafe { walreceiver::send(self.connection, &message) }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // SAFETY: nobody else has them.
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
