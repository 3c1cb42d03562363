//! One connection with its remote transaction.

use std::io;
use std::rc::{Rc, Weak};
use std::time::Instant;

use bytes::BufMut;
use cluster::NodeId;
use cluster::commit::Ending;
use pg::{Error, Report, transaction};
use pgrx::{PgSqlErrorCode, pg_sys};
use postgres_protocol::message::frontend;

use super::statement_snapshot::RemoteSnapshots;
use super::statements::{Lookup, Statement, StatementCache};
use super::waiting::Waiting;
use crate::transport::{Connection, Outage, Reply, Ticket};

/// The target size in bytes of the chunks of all portals of a session together.
const ALL_CHUNKS: usize = 4 * 1024 * 1024;
/// The largest target size in bytes of one portal's chunk.
const LARGEST_CHUNK: usize = 1024 * 1024;
/// Below this, round trips cost more than the memory is worth.
const SMALLEST_CHUNK: usize = 32 * 1024;

/// The name prefix of the statements that a node prepares. In a node session nobody else may use it, because one of
/// these statements sets the effective user.
pub const RESERVED: &str = "shardman_";

/// The prefix of a portal name that carries the start time of the client's transaction, in microseconds since 2000.
/// This makes `now()` the same on every node without an extra message.
pub const BEGAN: &str = "began_";

/// What is asked of a session.
pub struct Request<'a> {
    /// The statement.
    pub statement: &'a Statement,
    /// Parameters in wire format: length and bytes, one after another.
    pub parameters: &'a [u8],
    /// Name of the portal; a named one can be continued.
    pub portal: &'a str,
    /// 0 for all rows.
    pub max_rows: i32,
}

impl<'a> Request<'a> {
    /// A request for all rows of `statement`, through the unnamed portal.
    pub fn new(statement: &'a Statement, parameters: &'a [u8]) -> Self {
        Request { statement, parameters, portal: "", max_rows: 0 }
    }
}

/// What follows Bind.
#[derive(PartialEq)]
enum Then {
    Execute,
    Nothing,
}

/// A remote session. Its methods only append to the output or read what has arrived; `exchange` does the waiting.
pub struct Session {
    /// Unique in this backend; a scan compares it before it continues a portal.
    pub id: u64,
    /// Node or server name.
    pub name: Rc<str>,
    /// `None` for a foreign server.
    pub node: Option<NodeId>,
    /// The generation of the endpoint when the session was opened.
    pub generation: u64,
    /// The underlying connection.
    pub connection: Connection,
    /// 0 outside of a remote transaction, 1 in it, more within savepoints:
    /// the local nesting level that it has followed to.
    pub depth: i32,
    /// The remote transaction is the request that was sent last: no BEGIN, so that its Sync
    /// commits.
    pub is_single: bool,
    /// Counts remote transactions; with `id` it names one.
    pub transaction: u64,
    /// Something was written in the remote transaction.
    pub wrote: bool,
    /// The users that the remote transaction has worked for, each with the subtransaction and the properties of its first request.
    pub users: Vec<(pg_sys::Oid, pg_sys::SubTransactionId, Rc<str>)>,
    /// Something ran in the remote transaction whose end matters although it
    /// did not write: row locks, or SQL that is not of the scans' making.
    pub holds: bool,
    /// The number of the node's latest outage when the remote transaction began.
    outage: u32,
    /// How far the commit of the remote transaction has come.
    pub ending: Ending,
    /// The properties (see `opening_statement`) that are in force in the remote session. A failed transaction resets
    /// them.
    pub forwarded: Option<Rc<str>>,
    /// The handshake query, until its answer was checked.
    pub handshake: Option<Ticket>,
    /// A wait for a reply was interrupted and not resumed.
    pub interrupted: bool,
    /// The statement snapshots that the remote transaction has taken.
    pub(super) snapshots: RemoteSnapshots,
    /// The level of each savepoint, and the request that set it.
    savepoints: Vec<(i32, Ticket)>,
    /// Commands have been appended that the next request's Sync will end.
    has_queued: bool,
    statements: StatementCache,
    in_flight: Vec<(Ticket, u64)>,
    closed_portals: Vec<String>,
    next_portal: u64,
    open_portals: usize,
    waiting: Vec<Weak<Waiting>>,
    /// End of the last remote transaction.
    pub last_used: Instant,
    /// Whether the session stays open for the next transaction.
    pub is_kept: bool,
    /// Whether the session must stay open even when idle, because it holds session-level state on the node.
    pub has_to_stay: bool,
}

impl Session {
    /// Creates a session on an established connection.
    pub fn new(
        id: u64,
        name: Rc<str>,
        node: Option<NodeId>,
        generation: u64,
        mut connection: Connection,
    ) -> Session {
        connection.set_node(node);
        Session {
            id,
            name,
            node,
            generation,
            connection,
            depth: 0,
            is_single: false,
            transaction: 0,
            wrote: false,
            users: Vec::new(),
            holds: false,
            outage: 0,
            ending: Ending::None,
            forwarded: None,
            handshake: None,
            interrupted: false,
            snapshots: RemoteSnapshots::default(),
            savepoints: Vec::new(),
            has_queued: false,
            statements: StatementCache::default(),
            in_flight: Vec::new(),
            closed_portals: Vec::new(),
            next_portal: 0,
            open_portals: 0,
            waiting: Vec::new(),
            last_used: Instant::now(),
            is_kept: true,
            has_to_stay: false,
        }
    }

    /// The error if the connection is gone.
    pub fn check_usable(&self) -> Result<(), Error> {
        match self.connection.lost() {
            None => Ok(()),
            Some(reason) => Err(Error::ConnectionLost {
                node: self.name.to_string(),
                reason: reason.to_string(),
            }),
        }
    }

    /// Registers a request of Async Append that waits for a chunk of this session.
    pub fn add_waiting(&mut self, waiting: &Rc<Waiting>) {
        self.waiting.push(Rc::downgrade(waiting));
    }

    /// The requests of Async Append that wait for chunks of this session.
    pub fn waiting(&mut self) -> Vec<Rc<Waiting>> {
        self.waiting.retain(|w| w.strong_count() > 0);
        self.waiting.iter().filter_map(Weak::upgrade).filter(|it| it.is_pending()).collect()
    }

    /// How large a portal's chunk may get, so that all of them together stay
    /// small: two of each portal may be here at once.
    pub fn chunk_bytes(&self) -> usize {
        (ALL_CHUNKS / self.open_portals.max(1)).clamp(SMALLEST_CHUNK, LARGEST_CHUNK)
    }

    /// A portal name not used before in this session.
    pub fn new_portal(&mut self) -> String {
        self.next_portal += 1;
        self.open_portals += 1;
        format!("p{}", self.next_portal)
    }

    /// Has a portal closed with the next request.
    pub fn close_portal(&mut self, portal: String) {
        self.open_portals = self.open_portals.saturating_sub(1);
        self.closed_portals.push(portal);
    }

    /// Brings the remote transaction to the local nesting level, and forwards `properties` unless they are in force.
    /// The commands are only queued, to be sent with the next request.
    pub fn enter_transaction(&mut self, properties: &Rc<str>) -> Result<(), Error> {
        self.check_usable()?;
        if self.ending != Ending::None {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("the transaction on node \"{}\" is already ending", self.name),
            )
            .detail("A statement needed the node after the commit or rollback there had begun.")
            .into());
        }
        let level = transaction::nest_level();
        // A second request follows one in autocommit, so a transaction is needed from here on.
        if std::mem::take(&mut self.is_single) {
            self.begin()?;
        }
        if self.depth == 0 {
            self.begin_use();
            self.begin()?;
            self.depth = 1;
            self.transaction += 1;
            self.wrote = false;
        }
        self.forward_properties(properties)?;
        while self.depth < level {
            self.queue_command(&format!("SAVEPOINT s{}", self.depth + 1))?;
            self.depth += 1;
            let (depth, ticket) = (self.depth, self.connection.next_ticket());
            self.savepoints.retain(|(level, _)| *level < depth);
            self.savepoints.push((depth, ticket));
        }
        Ok(())
    }

    fn begin_use(&mut self) {
        self.connection.begin_use();
        self.outage = self.latest_outage();
    }

    fn latest_outage(&self) -> u32 {
        self.node.map_or(0, |node| Outage::of(node).number)
    }

    /// Gives the connection up if its node was marked down, or began to fail over, during the remote transaction, and
    /// returns whether it did.
    pub fn give_up_after_outage(&mut self) -> bool {
        let had_outage = self.latest_outage() != self.outage;
        if had_outage {
            self.connection.give_up("the node was marked down during the transaction");
        }
        had_outage
    }

    fn begin(&mut self) -> Result<(), Error> {
        let portal = if self.node.is_some() { start_time_portal() } else { String::new() };
        self.append_queued(begin(self.forwarded.is_some()), &portal, Then::Execute)
    }

    /// The request that set the savepoint of a level. A rollback to it does not undo earlier requests.
    pub fn savepoint(&self, level: i32) -> Option<Ticket> {
        self.savepoints.iter().find(|(depth, _)| *depth == level).map(|(_, ticket)| *ticket)
    }

    /// Forwards `properties` for a request that runs in autocommit: there is no BEGIN, so its Sync commits.
    pub fn enter_autocommit(&mut self, properties: &Rc<str>) -> Result<(), Error> {
        self.check_usable()?;
        if self.depth != 0 {
            return Err(Report::internal("a remote transaction is already open").into());
        }
        self.begin_use();
        // An error may have left queued commands unsent.
        self.sync_queued();
        self.forward_properties(properties)
    }

    /// Like [`Session::enter_autocommit`], for a read that runs beside other requests. The session takes part in the local
    /// transaction, but nothing has to be sent when that ends.
    pub fn enter_single(&mut self, properties: &Rc<str>) -> Result<(), Error> {
        self.enter_autocommit(properties)?;
        self.depth = 1;
        self.is_single = true;
        self.transaction += 1;
        self.wrote = false;
        Ok(())
    }

    /// Queues `properties` before the next request, unless they are already in force.
    pub(super) fn forward_properties(&mut self, properties: &Rc<str>) -> Result<(), Error> {
        if !properties.is_empty() && self.forwarded.as_ref() != Some(properties) {
            self.queue_command(properties)?;
            self.forwarded = Some(properties.clone());
        }
        Ok(())
    }

    /// Appends a command that runs in front of the next request, whose Sync
    /// ends both: one answer, one wake-up. It is prepared like any statement.
    pub fn queue_command(&mut self, command: &str) -> Result<(), Error> {
        self.append_queued(command, "", Then::Execute)
    }

    /// Queues a statement like [`Session::queue_command`], but only binds its portal.
    pub(super) fn queue_bind(&mut self, statement: &str, portal: &str) -> Result<(), Error> {
        self.append_queued(statement, portal, Then::Nothing)
    }

    fn append_queued(&mut self, command: &str, portal: &str, then: Then) -> Result<(), Error> {
        const NO_ONE: u32 = 0;
        let ticket = self.connection.next_ticket();
        let (name, is_new) = self.look_up(&command.as_bytes().into(), &[], NO_ONE, ticket);
        self.has_queued = true;
        let output = self.connection.output();
        let result = (|| {
            if is_new {
                write_parse(output, &name, command.as_bytes(), &[])?;
            }
            write_bind(output, &name, &[], &[], &[], portal)?;
            if then == Then::Execute { frontend::execute(portal, 0, output) } else { Ok(()) }
        })();
        result.map_err(|e| self.broken_off(&e))
    }

    /// Ends the queued commands with their own Sync. Otherwise an error in them would skip the simple query that
    /// follows, and its reply.
    pub(super) fn sync_queued(&mut self) {
        if std::mem::take(&mut self.has_queued) {
            frontend::sync(self.connection.output());
            let command = self.forwarded.clone();
            self.connection.expect_detached(command.as_deref().unwrap_or("BEGIN"));
        }
    }

    /// Appends a simple query nobody will collect.
    pub fn simple_detached(&mut self, sql: &str) -> Result<(), Error> {
        self.sync_queued();
        frontend::query(sql, self.connection.output()).map_err(|e| self.not_sendable(&e))?;
        self.connection.expect_detached(sql);
        Ok(())
    }

    /// Appends a simple query and sends it. Portals are closed first: DDL is
    /// refused on tables that one still reads.
    pub fn simple(&mut self, sql: &str) -> Result<Ticket, Error> {
        self.append_closes()?;
        self.sync_queued();
        frontend::query(sql, self.connection.output()).map_err(|e| self.not_sendable(&e))?;
        let ticket = self.connection.expect();
        self.connection.flush();
        Ok(ticket)
    }

    /// Whether nothing depends on the answer to COMMIT: the remote transaction did nothing but return rows of a node's
    /// leaves, and all of them have come. A foreign table of a foreign server may be a view over functions that write.
    /// With rows still on their way the remote server could be stuck sending them, its transaction and locks open,
    /// until this session is used again.
    pub fn may_commit_without_waiting(&self) -> bool {
        self.has_only_read() && !self.connection.is_busy()
    }

    /// Whether the loss of this session takes nothing from a transaction that has its rows: it has neither written nor
    /// locked, and no serialization failure can come at its COMMIT.
    pub fn has_only_read(&self) -> bool {
        let is_serializable = transaction::isolation() == pg_sys::XACT_SERIALIZABLE;
        self.node.is_some() && !self.wrote && !self.holds && !is_serializable
    }

    /// Whether the remote transaction may be committed when the local one has
    /// been: nothing was written on that node, but rows may be locked.
    pub fn may_commit_late(&self) -> bool {
        self.node.is_some() && !self.wrote && self.holds
    }

    /// Sends COMMIT and forgets the remote transaction.
    pub fn commit_without_waiting(&mut self) -> Result<(), Error> {
        if self.is_single {
            self.forget_transaction();
            return Ok(());
        }
        self.sync_queued();
        frontend::query("COMMIT", self.connection.output()).map_err(|e| self.not_sendable(&e))?;
        self.connection.expect_final("COMMIT");
        self.connection.flush();
        // Whether it succeeds is not known when the session is used next.
        self.forget_failed_transaction();
        Ok(())
    }

    /// Appends Parse if needed, Bind, Execute, Sync, and sends them.
    pub fn request(&mut self, request: &Request<'_>, user: u32) -> Result<Ticket, Error> {
        let ticket = self.compose(request, user, Then::Execute)?;
        self.connection.flush();
        Ok(ticket)
    }

    /// Like [`Session::request`] without Execute: the portal takes its snapshot and waits for
    /// [`Session::continue_portal`].
    pub fn bind(&mut self, request: &Request<'_>, user: u32) -> Result<Ticket, Error> {
        let ticket = self.compose(request, user, Then::Nothing)?;
        self.connection.flush();
        Ok(ticket)
    }

    fn compose(&mut self, request: &Request<'_>, user: u32, then: Then) -> Result<Ticket, Error> {
        self.append_closes()?;
        let ticket = self.connection.expect();
        self.has_queued = false;
        let statement = request.statement;
        let (name, parse) = if statement.is_kept {
            self.look_up(&statement.sql, &statement.types, user, ticket)
        } else {
            (String::new(), true)
        };
        let result = (|| {
            let output = self.connection.output();
            if parse {
                write_parse(output, &name, &statement.sql, &statement.types)?;
            }
            let formats = (&*statement.parameter_formats, &*statement.result_formats);
            write_bind(output, &name, formats.0, request.parameters, formats.1, request.portal)?;
            if then == Then::Execute {
                frontend::execute(request.portal, request.max_rows, output)?;
            }
            frontend::sync(output);
            Ok(())
        })();
        result.map_err(|e: io::Error| self.broken_off(&e))?;
        Ok(ticket)
    }

    /// The name of a prepared statement, and whether it has yet to be parsed.
    fn look_up(
        &mut self,
        sql: &Rc<[u8]>,
        types: &[u32],
        user: u32,
        ticket: Ticket,
    ) -> (String, bool) {
        let connection = &self.connection;
        // A failed reply may never be taken, if a savepoint was rolled back for an earlier error.
        let is_pending = |t| t == ticket || connection.has_succeeded(t) || connection.is_owed(t);
        let (number, is_new) = match self.statements.look_up(sql, types, user, ticket, is_pending) {
            Lookup::Known(n) => (n, false),
            Lookup::New(n) => (n, true),
        };
        self.in_flight.push((ticket, number));
        (format!("{RESERVED}{number}"), is_new)
    }

    /// Asks for more rows of a portal.
    pub fn continue_portal(&mut self, portal: &str, max_rows: i32) -> Result<Ticket, Error> {
        self.append_closes()?;
        let ticket = self.connection.expect();
        self.has_queued = false;
        frontend::execute(portal, max_rows, self.connection.output())
            .map_err(|e| self.not_sendable(&e))?;
        frontend::sync(self.connection.output());
        self.connection.flush();
        Ok(ticket)
    }

    /// Takes a complete reply, and records its outcome in the cache of prepared statements.
    pub fn take(&mut self, ticket: Ticket) -> Option<Reply> {
        let reply = self.connection.take(ticket)?;
        let succeeded = reply.error.is_none();
        let statements = &mut self.statements;
        self.in_flight.retain(|(t, name)| {
            if *t == ticket {
                statements.answered(ticket, *name, succeeded);
            }
            *t != ticket
        });
        Some(reply)
    }

    /// Resets the state of a remote transaction that has committed, or has failed with a reply that was read.
    pub fn forget_transaction(&mut self) {
        self.last_used = Instant::now();
        self.depth = 0;
        self.is_single = false;
        self.wrote = false;
        self.holds = false;
        self.users.clear();
        self.ending = Ending::None;
        self.interrupted = false;
        self.snapshots.forget();
        self.savepoints.clear();
        self.closed_portals.clear();
        self.open_portals = 0;
        self.in_flight.clear();
        self.connection.forget_all();
    }

    /// Resets the state of a remote transaction that was, or may have been, rolled back.
    pub fn forget_failed_transaction(&mut self) {
        self.forget_transaction();
        self.forwarded = None;
    }

    /// What this session has prepared.
    pub(super) fn statements(&mut self) -> &mut StatementCache {
        &mut self.statements
    }

    /// Closes the statements and portals that another backend could not use. Returns whether the session can be pooled,
    /// which it cannot be if an error has left commands unsent.
    pub(super) fn prepare_for_pool(&mut self) -> bool {
        if self.has_queued || !self.connection.output().is_empty() {
            return false;
        }
        self.statements.prepare_for_pool();
        let is_done = self.append_closes().is_ok();
        if !self.connection.output().is_empty() {
            frontend::sync(self.connection.output());
            self.connection.expect_detached("");
        }
        is_done
    }

    fn append_closes(&mut self) -> Result<(), Error> {
        let portals = std::mem::take(&mut self.closed_portals);
        let statements = self.statements.take_stale();
        let output = self.connection.output();
        let result =
            portals.iter().try_for_each(|p| frontend::close(b'P', p, output)).and_then(|()| {
                let close = |s: &u64| frontend::close(b'S', &format!("{RESERVED}{s}"), output);
                statements.iter().try_for_each(close)
            });
        result.map_err(|e| self.not_sendable(&e))
    }

    /// Gives the connection up, because half a message may be in its output.
    fn broken_off(&mut self, error: &io::Error) -> Error {
        self.connection.give_up("a message could not be composed");
        self.not_sendable(error)
    }

    pub(super) fn not_sendable(&self, error: &io::Error) -> Error {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            "could not compose a message to another node",
        )
        .detail(error.to_string())
        .into()
    }
}

/// The BEGIN command for the local isolation level. Naming the level costs more than the rest of BEGIN, and a session
/// whose user has been set defaults to READ COMMITTED.
fn begin(has_default: bool) -> &'static str {
    match transaction::isolation() {
        pg_sys::XACT_SERIALIZABLE => "BEGIN ISOLATION LEVEL SERIALIZABLE",
        pg_sys::XACT_REPEATABLE_READ => "BEGIN ISOLATION LEVEL REPEATABLE READ",
        _ if has_default => "BEGIN",
        _ => "BEGIN ISOLATION LEVEL READ COMMITTED",
    }
}

/// The portal name that carries the transaction's start time; see [`BEGAN`].
pub(super) fn start_time_portal() -> String {
    let began = pg::session::transaction_start();
    format!("{BEGAN}{began}")
}

/// Parse, with SQL as bytes: the database need not be UTF-8.
fn write_parse(
    output: &mut bytes::BytesMut,
    name: &str,
    sql: &[u8],
    types: &[u32],
) -> io::Result<()> {
    if sql.contains(&0) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "SQL contains a null byte"));
    }
    let len = 4 + name.len() + 1 + sql.len() + 1 + 2 + 4 * types.len();
    output.put_u8(b'P');
    output.put_i32(length(len)?);
    output.put_slice(name.as_bytes());
    output.put_u8(0);
    output.put_slice(sql);
    output.put_u8(0);
    output.put_u16(count(types.len())?);
    for oid in types {
        output.put_u32(*oid);
    }
    Ok(())
}

/// Bind, with parameters that are in wire format already.
fn write_bind(
    output: &mut bytes::BytesMut,
    name: &str,
    formats: &[i16],
    parameters: &[u8],
    result_formats: &[i16],
    portal: &str,
) -> io::Result<()> {
    let len = 4
        + portal.len()
        + 1
        + name.len()
        + 1
        + 2
        + 2 * formats.len()
        + 2
        + parameters.len()
        + 2
        + 2 * result_formats.len();
    output.put_u8(b'B');
    output.put_i32(length(len)?);
    output.put_slice(portal.as_bytes());
    output.put_u8(0);
    output.put_slice(name.as_bytes());
    output.put_u8(0);
    output.put_u16(count(formats.len())?);
    for format in formats.iter() {
        output.put_i16(*format);
    }
    output.put_u16(count(formats.len())?);
    output.put_slice(parameters);
    output.put_u16(count(result_formats.len())?);
    for format in result_formats {
        output.put_i16(*format);
    }
    Ok(())
}

pub(super) fn length(len: usize) -> io::Result<i32> {
    i32::try_from(len).map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "message too long"))
}

fn count(n: usize) -> io::Result<u16> {
    u16::try_from(n)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "more than 65535 parameters"))
}
