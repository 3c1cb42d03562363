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

use super::Session;
use super::opening::Destination;
use super::statements::StatementCache;
use crate::cluster_map;
use crate::transport::{
    Connection, Interrupts, LONGEST_NOTE, Timeout, close_idle, init_pool, take_from_pool,
};

/// One that nobody has wanted for so long is closed.
const LONGEST_IDLE: Duration = Duration::from_secs(5);
/// What a COMMIT that nothing depends on may take.
const LONGEST_COMMIT: Duration = Duration::from_secs(1);

/// What all processes of this server have in common, made by the postmaster.
struct Common {
    start: Instant,
    /// Secret, so that nobody finds two texts of one digest.
    keys: [RandomState; 2],
}

static COMMON: OnceLock<Common> = OnceLock::new();

fn common() -> &'static Common {
    COMMON.get_or_init(|| Common {
        start: Instant::now(),
        keys: [RandomState::new(), RandomState::new()],
    })
}

/// Prepares for it; once, in the postmaster.
pub fn init() -> std::io::Result<()> {
    common();
    init_pool()
}

/// Nanoseconds of a clock that all processes of this server share.
pub fn now() -> u64 {
    u64::try_from(common().start.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

/// The same for all processes of this server, and for nothing else.
pub fn digest(value: impl std::hash::Hash) -> u128 {
    use std::hash::BuildHasher;
    let [high, low] = common().keys.each_ref().map(|key| u128::from(key.hash_one(&value)));
    high << 64 | low
}

/// Closes sessions that have been waiting for somebody in vain. Called now and then by a
/// worker of this server.
pub fn close_unwanted_sessions() {
    let longest = u64::try_from(LONGEST_IDLE.as_nanos()).unwrap_or(u64::MAX);
    let now = now();
    close_idle(|mut note| {
        note.try_get_u64().is_ok_and(|since| now.saturating_sub(since) > longest)
    });
}

impl Session {
    /// Leaves the session, which is in no transaction, to the backend that needs one next. If it cannot
    /// be, it is still there. Raises nothing.
    pub(super) fn hand_on(&mut self) -> bool {
        let Some(node) = self.node else { return false };
        let is_known = self.handshake.is_none() && self.clear_out();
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
        // With more than fits the next one says it anew.
        if let Some(told) = &self.told
            && note.len() + told.len() <= LONGEST_NOTE
        {
            note.put_slice(told.as_bytes());
        }
        self.connection.hand_on(node.0 as usize, &note)
    }
}

/// A session with the destination that somebody has handed on, if there is one.
pub fn take(
    destination: &Destination,
    id: u64,
    timeout: Timeout,
) -> Result<Option<Session>, Error> {
    let (Some(node), Some(map)) = (destination.node, cluster_map::map()) else {
        return Ok(None);
    };
    let mut timeout = timeout;
    while let Some((handed_on, note)) = take_from_pool(node.0 as usize, timeout) {
        timeout = Timeout::None;
        let Some(note) = read(&note) else {
            return Err(Report::internal("the note of a session could not be read").into());
        };
        if (note.node, note.generation) != (node, destination.generation) {
            continue;
        }
        let connection = Connection::taken_over(handed_on, note.key, destination.silence());
        let Ok(mut connection) = connection else { continue };
        if !connection.check_alive() {
            continue;
        }
        let name = destination.name.clone();
        let mut session = Session::new(id, name, Some(node), destination.generation, connection);
        session.told = note.told;
        *session.statements() = note.statements;
        if let Some(command) = map.greeting(node) {
            session.simple_detached(&command)?;
        }
        return Ok(Some(session));
    }
    Ok(None)
}

struct Note {
    node: NodeId,
    generation: u64,
    key: (i32, i32),
    statements: StatementCache,
    told: Option<Rc<str>>,
}

fn read(mut note: &[u8]) -> Option<Note> {
    let _since = note.try_get_u64().ok()?;
    Some(Note {
        node: NodeId(note.try_get_u32().ok()?),
        generation: note.try_get_u64().ok()?,
        key: (note.try_get_i32().ok()?, note.try_get_i32().ok()?),
        statements: StatementCache::read(&mut note)?,
        told: (!note.is_empty()).then(|| std::str::from_utf8(note).ok().map(Rc::from)).flatten(),
    })
}
