//! Statements that a session has prepared, so that each is parsed there once.

use std::rc::Rc;

use bytes::{Buf, BufMut};

use super::exchange::ToText;
use super::{OutputStyle, definitions, pool};
use crate::transport::Ticket;

/// A statement as the extended protocol sends it.
#[derive(Clone)]
pub struct Statement {
    /// SQL in the database encoding.
    pub sql: Rc<[u8]>,
    /// Parameter types; 0 where the server shall infer.
    pub types: Rc<[u32]>,
    /// 1 binary, 0 text, one per parameter.
    pub parameter_formats: Rc<[i16]>,
    /// 1 binary, 0 text, one per column.
    pub result_formats: Rc<[i16]>,
    /// Whether the statement stays prepared; false if it is unlikely to be used again.
    pub is_kept: bool,
}

impl Statement {
    /// A statement without parameters or result formats that is not kept prepared.
    pub fn one_off(sql: Rc<[u8]>) -> Statement {
        Statement {
            sql,
            types: Rc::new([]),
            parameter_formats: Rc::new([]),
            result_formats: Rc::new([]),
            is_kept: false,
        }
    }

    /// A statement without parameters or result formats that is kept prepared.
    pub fn prepared(sql: Rc<[u8]>) -> Statement {
        Statement { is_kept: true, ..Statement::one_off(sql) }
    }

    /// The output styles that the statement's results need.
    pub fn style(&self) -> OutputStyle {
        const TEXT: i16 = 0;
        if self.result_formats.contains(&TEXT) { OutputStyle::Exact } else { OutputStyle::Session }
    }
}

impl ToText for Statement {
    fn text(&self) -> String {
        const LONGEST: usize = 500;
        let text = String::from_utf8_lossy(&self.sql);
        match text.char_indices().nth(LONGEST) {
            Some((at, _)) => format!("{} …", &text[..at]),
            None => text.into_owned(),
        }
    }
}

/// The most prepared statements per session. The least recently used one is evicted.
const CAPACITY: usize = 256;
/// The most prepared statements that a session keeps when it is pooled.
pub const MAX_POOLED_STATEMENTS: usize = 200;

struct Entry {
    sql: Rc<[u8]>,
    types: Box<[u32]>,
    user: u32,
    name: u64,
    /// The request that carried Parse, until its answer has been seen.
    parsing: Option<Ticket>,
    used: u64,
    /// The generation of the definitions from which the text was built.
    generation: u64,
}

/// A statement that another backend prepared while it had the session.
#[derive(Clone, Copy)]
struct Inherited {
    /// The digest of text, types and user.
    digest: u128,
    name: u64,
    /// A time at which the text matched the definitions, by [`pool::now`].
    since: u64,
}

/// The prepared statements of one session.
pub struct StatementCache {
    entries: Vec<Entry>,
    inherited: Vec<Inherited>,
    clock: u64,
    /// Names to close with the next request.
    stale: Vec<u64>,
    /// When this backend got the session: `entries` are younger.
    since: u64,
}

impl Default for StatementCache {
    fn default() -> StatementCache {
        let (entries, inherited, stale) = Default::default();
        StatementCache { entries, inherited, clock: 0, stale, since: pool::now() }
    }
}

/// The result of looking a statement up in the cache.
pub enum Lookup {
    /// Prepared, or being prepared ahead on this connection.
    Known(u64),
    /// To be parsed under this fresh name.
    New(u64),
}

impl StatementCache {
    /// Finds or enters a statement. `is_pending` tells whether a request's
    /// answer is still to be seen, and may be a success.
    pub fn look_up(
        &mut self,
        sql: &Rc<[u8]>,
        types: &[u32],
        user: u32,
        ticket: Ticket,
        is_pending: impl Fn(Ticket) -> bool,
    ) -> Lookup {
        self.clock += 1;
        let clock = self.clock;
        // A caller that remembers the statement hands over the same text, which need not be
        // compared with that of each partition.
        let is_of = |e: &Entry| e.user == user && *e.types == *types;
        let entries = &self.entries;
        let found = entries
            .iter()
            .position(|e| Rc::ptr_eq(&e.sql, sql) && is_of(e))
            .or_else(|| entries.iter().position(|e| is_of(e) && *e.sql == **sql));
        if let Some(at) = found {
            let entry = &mut self.entries[at];
            let is_current = entry.generation == definitions::generation();
            if is_current && entry.parsing.is_none_or(is_pending) {
                entry.used = clock;
                if !Rc::ptr_eq(&entry.sql, sql) {
                    entry.sql = sql.clone();
                }
                return Lookup::Known(entry.name);
            }
            // The entry predates a table change, or the reply to its Parse was never checked.
            let entry = self.entries.swap_remove(at);
            self.stale.push(entry.name);
        }
        let inherited = self.inherit(sql, types, user);
        if self.entries.len() >= CAPACITY
            && let Some(oldest) = (0..self.entries.len()).min_by_key(|i| self.entries[*i].used)
        {
            let entry = self.entries.swap_remove(oldest);
            self.stale.push(entry.name);
        }
        self.entries.push(Entry {
            sql: sql.clone(),
            types: types.into(),
            user,
            name: inherited.unwrap_or(clock),
            parsing: inherited.is_none().then_some(ticket),
            used: clock,
            generation: definitions::generation(),
        });
        inherited.map_or(Lookup::New(clock), Lookup::Known)
    }

    /// The name of a statement that was prepared for another backend, if it still holds.
    fn inherit(&mut self, sql: &[u8], types: &[u32], user: u32) -> Option<u64> {
        if self.inherited.is_empty() {
            return None;
        }
        let digest = digest(sql, types, user);
        let at = self.inherited.iter().position(|it| it.digest == digest)?;
        let found = self.inherited.swap_remove(at);
        if found.since > definitions::last_change() {
            return Some(found.name);
        }
        self.stale.push(found.name);
        None
    }

    /// Drops the statements that another backend could not use, before the session is pooled.
    pub fn prepare_for_pool(&mut self) {
        let is_of_use = |entry: &Entry| {
            entry.parsing.is_none() && entry.generation == definitions::generation()
        };
        self.entries.sort_unstable_by_key(|entry| u64::MAX - entry.used);
        let mut room = MAX_POOLED_STATEMENTS;
        let stale = &mut self.stale;
        self.entries.retain(|entry| {
            let stays = room > 0 && is_of_use(entry);
            if stays {
                room -= 1;
            } else {
                stale.push(entry.name);
            }
            stays
        });
        let too_many = self.inherited.len().saturating_sub(room);
        stale.extend(self.inherited.drain(..too_many).map(|it| it.name));
    }

    /// Serializes the cache for the next backend.
    pub fn write(&self, note: &mut Vec<u8>) {
        let own = self.entries.iter().map(|entry| Inherited {
            digest: digest(&entry.sql, &entry.types, entry.user),
            name: entry.name,
            since: self.since,
        });
        note.put_u64(self.clock);
        note.put_u16((self.entries.len() + self.inherited.len()) as u16);
        for statement in self.inherited.iter().copied().chain(own) {
            note.put_u128(statement.digest);
            note.put_u64(statement.name);
            note.put_u64(statement.since);
        }
    }

    /// Deserializes what [`StatementCache::write`] wrote.
    pub fn read(note: &mut &[u8]) -> Option<StatementCache> {
        let clock = note.try_get_u64().ok()?;
        let count = note.try_get_u16().ok()?;
        let inherited = (0..count).map(|_| {
            Some(Inherited {
                digest: note.try_get_u128().ok()?,
                name: note.try_get_u64().ok()?,
                since: note.try_get_u64().ok()?,
            })
        });
        let inherited = inherited.collect::<Option<_>>()?;
        Some(StatementCache { clock, inherited, ..StatementCache::default() })
    }

    /// Records the outcome of a request. A statement that failed is forgotten: it may not exist, or its plan may no
    /// longer fit its result.
    pub fn answered(&mut self, ticket: Ticket, name: u64, succeeded: bool) {
        let Some(at) = self.entries.iter().position(|e| e.name == name) else { return };
        if succeeded {
            if self.entries[at].parsing == Some(ticket) {
                self.entries[at].parsing = None;
            }
        } else {
            self.entries.swap_remove(at);
            self.stale.push(name);
        }
    }

    /// Takes the names of the statements that are to be closed.
    pub fn take_stale(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.stale)
    }
}

fn digest(sql: &[u8], types: &[u32], user: u32) -> u128 {
    pool::digest((sql, types, user))
}
