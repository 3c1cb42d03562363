//! The state that a client believes its session to have, and the state that a node's session has.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hasher;
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use cluster::gateway::{Effects, Route};

use super::routes::{Pattern, Routes, Target};
use super::text::{Command, Text};
use super::wire::{Bind, Fields, Problem, put};

/// The most prepared statements that the gateway keeps in a session.
const MOST_PREPARED: usize = 500;

/// Begins the names of the gateway's prepared statements.
pub const PREFIX: &str = "shardman_gateway_";

/// The settings that a server reports to its client, such as the time zone.
pub type Parameters = BTreeMap<Vec<u8>, Vec<u8>>;

/// The statement of one Parse or Query message.
pub struct Statement {
    /// The text with its terminator, and for Parse the types of the parameters.
    pub definition: Box<[u8]>,
    length_of_sql: usize,
    text: Text,
    pub pattern: Arc<Pattern>,
    /// A digest of `definition`.
    digest: OnceLock<u64>,
    /// A digest of the types of parameters and result, as they were when the client prepared the statement.
    pub shape: OnceLock<u64>,
}

impl Statement {
    /// `scope` keeps the patterns of different users and databases apart.
    pub fn read(definition: &[u8], routes: &Routes, scope: u64) -> Result<Arc<Statement>, Problem> {
        let (sql, mut pattern) = (Fields(definition).text()?, routes.hasher());
        pattern.write_u64(scope);
        let text = Text::read(sql, &mut pattern);
        Ok(Arc::new(Statement {
            definition: definition.into(),
            length_of_sql: sql.len(),
            text,
            pattern: routes.pattern(pattern.finish()),
            digest: OnceLock::new(),
            shape: OnceLock::new(),
        }))
    }

    pub fn sql(&self) -> &[u8] {
        &self.definition[..self.length_of_sql]
    }

    /// The beginning of the text for the log, which is to have no values of users.
    pub fn without_literals(&self) -> String {
        let mut sql = self.sql().to_vec();
        self.text.literals.iter().for_each(|literal| sql[literal.clone()].fill(b'?'));
        sql.dedup_by(|one, other| (*one, *other) == (b'?', b'?'));
        String::from_utf8_lossy(&sql).chars().take(200).collect()
    }

    pub fn command(&self) -> &Command {
        &self.text.command
    }

    pub fn learn(&self, route: &Route) {
        if self.text.command == Command::Other {
            self.pattern.learn(route, &self.text.literals);
        }
    }

    /// Where the statement runs best with these values, and what it may do if that is known.
    pub fn route(&self, bind: Option<Bind<'_>>) -> (Target, Option<Effects>) {
        let (target, effects) = self.pattern.route(self.sql(), &self.text.literals, bind);
        (target, effects.filter(|_| self.text.is_single))
    }

    /// The place that the statement takes in a session: the same for all clients that name it.
    pub fn slot(&self, is_named: bool, routes: &Routes) -> Slot {
        let digest = || {
            let mut hasher = routes.hasher();
            hasher.write(&self.definition);
            hasher.finish()
        };
        if is_named { Slot::Named(*self.digest.get_or_init(digest)) } else { Slot::Unnamed }
    }
}

/// A prepared statement's place in a node's session.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Slot {
    Unnamed,
    Named(u64),
}

impl Slot {
    pub fn name(self) -> String {
        match self {
            Slot::Unnamed => String::new(),
            Slot::Named(digest) => format!("{PREFIX}{digest:x}"),
        }
    }
}

/// What a client has done to what it takes for its own session.
#[derive(Default)]
pub struct ClientState {
    /// Its prepared statements by name. That of the unnamed one is empty.
    pub statements: HashMap<Box<[u8]>, Arc<Statement>>,
    /// The SQL that repeats its SET commands.
    pub settings: Arc<[u8]>,
    /// The values that ParameterStatus messages have given it.
    pub parameters: Arc<Parameters>,
    /// See [`Statement::read`].
    pub scope: u64,
}

impl ClientState {
    /// Tells the client the parameters in which a session differs from what it knows.
    pub fn tell_parameters(&mut self, parameters: &Arc<Parameters>, out: &mut BytesMut) {
        if self.parameters == *parameters {
            return;
        }
        let is_new =
            |(name, value): &(&Vec<u8>, &Vec<u8>)| self.parameters.get(*name) != Some(value);
        for (name, value) in parameters.iter().filter(is_new) {
            put(out, b'S', &[name, b"\0", value, b"\0"]);
        }
        self.parameters = parameters.clone();
    }
}

struct Prepared {
    statement: Arc<Statement>,
    /// Those under which it was parsed. They decide what its literals mean.
    parameters: Arc<Parameters>,
    last_use: u64,
}

/// What a node's session has.
#[derive(Default)]
pub struct SessionState {
    prepared: HashMap<Slot, Prepared>,
    uses: u64,
    /// As in [`ClientState`].
    pub settings: Arc<[u8]>,
    pub parameters: Arc<Parameters>,
    /// Whether it has state of a client that no other session can be given.
    pub is_pinned: bool,
}

impl SessionState {
    /// Keeps what a ParameterStatus says of the session, and returns whether it is one for clients.
    pub fn note_status(&mut self, name: &[u8], value: &[u8]) -> bool {
        use cluster::gateway::{PINNED, SETTING, SETTINGS};
        let is_for_clients = !name.starts_with(SETTING.as_bytes());
        if is_for_clients {
            Arc::make_mut(&mut self.parameters).insert(name.to_vec(), value.to_vec());
        } else if name == SETTINGS.as_bytes() {
            self.settings = value.into();
        } else if name == PINNED.as_bytes() {
            self.is_pinned = true;
        }
        is_for_clients
    }

    /// Whether the slot has `statement`, or another client's that means the same.
    pub fn can_run(&mut self, slot: Slot, statement: &Arc<Statement>) -> bool {
        let Some(prepared) = self.prepared.get_mut(&slot) else { return false };
        self.uses += 1;
        prepared.last_use = self.uses;
        let other = &prepared.statement;
        Arc::ptr_eq(other, statement)
            || (other.shape.get().is_some_and(|shape| statement.shape.get() == Some(shape))
                && other.definition == statement.definition
                && prepared.parameters == self.parameters)
    }

    /// Records that `statement` is being parsed. Returns a slot that has to be closed to make room.
    pub fn prepare(&mut self, slot: Slot, statement: &Arc<Statement>) -> Option<Slot> {
        self.uses += 1;
        let (statement, parameters) = (statement.clone(), self.parameters.clone());
        self.prepared.insert(slot, Prepared { statement, parameters, last_use: self.uses });
        (self.prepared.len() > MOST_PREPARED).then_some(())?;
        let oldest = *self.prepared.iter().min_by_key(|(_, it)| it.last_use)?.0;
        self.forget(oldest);
        Some(oldest)
    }

    pub fn forget(&mut self, slot: Slot) {
        self.prepared.remove(&slot);
    }

    pub fn forget_named(&mut self) {
        self.prepared.retain(|slot, _| *slot == Slot::Unnamed);
    }
}
