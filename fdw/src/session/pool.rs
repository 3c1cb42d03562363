//! Sessions that the backends of this server hand on to each other.
//!
//! A server that has few connections left says so, and then each session with it belongs to
//! its backend for one transaction only. The next one finds the statements prepared that
//! its sender knew, and mostly the same user and settings in force.

use std::hash::RandomState;
use std::rc::Rc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};
use cluster::NodeId;
use pg::{Error, Report};

use super::opening::Destination;
use super::session::Session;
use super::statements::StatementCache;
use crate::cluster_map;
use crate::transport::{
    Connection, Interrupts, LONGEST_NOTE, PoolWait, close_idle, init_pool, take_from_pool,
};

/// A pooled session that has been idle for this long is closed.
const LONGEST_IDLE: Duration = Duration::from_secs(5);
/// The timeout for a pending COMMIT, on which nothing depends, before a session is pooled.
const LONGEST_COMMIT: Duration = Duration::from_secs(1);

/// What all processes of this server have in common, made by the postmaster.
struct Common {
    start: Instant,
    /// The hash keys. They are secret, so that nobody can construct a collision.
    keys: [RandomState; 2],
}

static COMMON: OnceLock<Common> = OnceLock::new();

fn common() -> &'static Common {
    COMMON.get_or_init(|| Common {
        start: Instant::now(),
        keys: [RandomState::new(), RandomState::new()],
    })
}

/// Sets up the clock, the hash keys and the pool. Called once, in the postmaster.
pub fn init() -> std::io::Result<()> {
    common();
    init_pool()
}

/// Nanoseconds of a clock that all processes of this server share.
pub fn now() -> u64 {
    u64::try_from(common().start.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

/// A keyed hash that is equal in all processes of this server, and only in those.
pub fn digest(value: impl std::hash::Hash) -> u128 {
    use std::hash::BuildHasher;
    let [high, low] = common().keys.each_ref().map(|key| u128::from(key.hash_one(&value)));
    high << 64 | low
}

/// Closes pooled sessions that have been idle for too long. A worker of this server calls this periodically.
pub fn close_unwanted_sessions() {
    let longest = u64::try_from(LONGEST_IDLE.as_nanos()).unwrap_or(u64::MAX);
    let now = now();
    close_idle(|mut note| {
        note.try_get_u64().is_ok_and(|since| now.saturating_sub(since) > longest)
    });
}

impl Session {
    /// Puts the session, which is in no transaction, into the pool. Returns false if that fails. Raises nothing.
    pub(super) fn release_to_pool(&mut self) -> bool {
        let Some(node) = self.node else { return false };
        let is_known = self.handshake.is_none() && self.prepare_for_pool();
        let deadline = Instant::now() + LONGEST_COMMIT;
        if !is_known
            || self.connection.wait_idle(Some(deadline), Interrupts::Ignore).is_err()
            || self.connection.take_detached_failure().is_some()
        {
            return false;
        }
        let mut note = Vec::with_capacity(LONGEST_NOTE);
        note.put_u64(now());
        note.put_u32(node.0);
        note.put_u64(self.generation);
        let key = self.connection.cancel_key();
        note.put_i32(key.process_id);
        note.put_i32(key.secret_key);
        self.statements().write(&mut note);
        // If the properties do not fit, the next backend sends them again.
        if let Some(forwarded) = &self.forwarded
            && note.len() + forwarded.len() <= LONGEST_NOTE
        {
            note.put_slice(forwarded.as_bytes());
        }
        self.connection.release_to_pool(node.0 as usize, &note)
    }
}

/// Takes a session with the destination from the pool, if there is one.
pub fn take(destination: &Destination, id: u64, wait: PoolWait) -> Result<Option<Session>, Error> {
    let (Some(node), Some(map)) = (destination.node, cluster_map::map()) else {
        return Ok(None);
    };
    let mut wait = wait;
    while let Some((pooled, note)) = take_from_pool(node.0 as usize, wait) {
        wait = PoolWait::Never;
        let Some(note) = read(&note) else {
            return Err(Report::internal("the note of a session could not be read").into());
        };
        if (note.node, note.generation) != (node, destination.generation) {
            continue;
        }
        let connection = Connection::from_pool(pooled, note.key, destination.silence());
        let Ok(mut connection) = connection else { continue };
        if !connection.check_alive() {
            continue;
        }
        let name = destination.name.clone();
        let mut session = Session::new(id, name, Some(node), destination.generation, connection);
        session.forwarded = note.forwarded;
        *session.statements() = note.statements;
        session.simple_detached(&map.greeting()?)?;
        return Ok(Some(session));
    }
    Ok(None)
}

struct Note {
    node: NodeId,
    generation: u64,
    key: (i32, i32),
    statements: StatementCache,
    forwarded: Option<Rc<str>>,
}

fn read(mut note: &[u8]) -> Option<Note> {
    let _since = note.try_get_u64().ok()?;
    Some(Note {
        node: NodeId(note.try_get_u32().ok()?),
        generation: note.try_get_u64().ok()?,
        key: (note.try_get_i32().ok()?, note.try_get_i32().ok()?),
        statements: StatementCache::read(&mut note)?,
        forwarded: (!note.is_empty())
            .then(|| std::str::from_utf8(note).ok().map(Rc::from))
            .flatten(),
    })
}
