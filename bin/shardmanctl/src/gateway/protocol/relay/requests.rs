//! From the client to the node.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::{Asker, Change, Relay, Request};
use crate::gateway::protocol::opening::LONGEST_OPENING;
use crate::gateway::protocol::statements::{PREFIX, Slot, Statement};
use crate::gateway::protocol::text::Command;
use crate::gateway::protocol::wire::{Bind, Fields, Message, Problem, first, put};

/// What a client's name for a statement comes to.
enum Found {
    Prepared(Slot, Arc<Statement>),
    /// Perhaps one that PREPARE has made in a pinned session.
    OfSession,
    /// The request has been refused.
    Nothing,
    /// The message has to wait for answers.
    NotYet,
}

impl Relay<'_> {
    /// Sends the BEGIN that was held back. It is no Query, so that the server ignores what follows if it fails.
    pub fn begin(&mut self, begin: &Statement, out: &mut BytesMut) {
        self.begins = true;
        self.session.forget(Slot::Unnamed);
        put(out, b'P', &[b"\0", begin.sql(), b"\0\0\0"]);
        self.ask(Asker::Preamble, Request::Parse(Slot::Unnamed, None));
        put(out, b'B', &[&[0; 8]]);
        self.ask(Asker::Preamble, Request::Bind(None));
        put(out, b'E', &[&[0; 5]]);
        self.ask(Asker::Preamble, Request::Other);
    }

    /// Passes on the messages of `input` that can go now, and returns their length. `earlier` bytes have gone before.
    pub fn forward_requests(
        &mut self,
        input: &[u8],
        earlier: usize,
        out: &mut BytesMut,
    ) -> Result<usize, Problem> {
        let mut length = 0;
        while self.takes_messages()
            && let Some(message) = first(&input[length..])?
            && message.tag != b'X'
        {
            // The next message begins another batch, of which the opening says nothing.
            let is_beyond_opening = self.sent > 0 && !self.lacks_sync;
            if !self.forward(message, out)? {
                break;
            }
            length += message.whole.len();
            self.may_repeat &= !is_beyond_opening && earlier + length <= LONGEST_OPENING;
        }
        Ok(length)
    }

    fn takes_messages(&self) -> bool {
        let is_synced = self.sent > 0 && !self.lacks_sync;
        self.answered() >= self.awaited
            && !self.is_over()
            && !(self.circumstances.is_beside_transaction && is_synced)
    }

    /// Returns false if the message has to wait.
    fn forward(&mut self, message: Message<'_>, out: &mut BytesMut) -> Result<bool, Problem> {
        let mut fields = Fields(message.body);
        match message.tag {
            b'd' | b'c' | b'f' if self.is_copying_in => {
                self.is_copying_in = message.tag == b'd';
                out.put_slice(message.whole);
            }
            // A client may send rows before the server has asked for them.
            b'd' | b'c' | b'f' if !self.owes_nothing() => {
                self.await_answers(out);
                return Ok(false);
            }
            // The server would ignore these, too.
            b'd' | b'c' | b'f' => {}
            b'S' | b'H' if self.is_copying_in => {}
            b'S' => {
                self.is_skipping = false;
                self.pass(message, Request::Ready { is_sync: true }, out);
                self.end_batch();
            }
            _ if self.is_skipping => {}
            b'H' => out.put_slice(message.whole),
            b'F' => {
                self.pass(message, Request::Ready { is_sync: false }, out);
                self.end_batch();
            }
            b'Q' => return self.query(message, out),
            b'P' => return self.parse(fields.text()?, fields.0, out),
            b'B' => return Ok(self.bind(message, Bind::read(message.body)?, out)),
            b'E' => {
                self.pass(message, Request::Other, out);
                if self.awaits_executions {
                    self.await_answers(out);
                }
            }
            b'D' | b'C' => match (message.tag, fields.byte()?) {
                (b'D', b'S') => return Ok(self.describe(message, fields.text()?, out)),
                (b'C', b'S') => return Ok(self.close(message, fields.text()?, out)),
                _ => self.pass(message, Request::Other, out),
            },
            tag => {
                return Err(Problem::new("08P01", format!("invalid frontend message type {tag}")));
            }
        }
        Ok(true)
    }

    fn ask(&mut self, asker: Asker, request: Request) {
        self.queue.push_back((asker, request));
        self.sent += 1;
        self.lacks_sync = true;
    }

    fn pass(&mut self, message: Message<'_>, request: Request, out: &mut BytesMut) {
        out.put_slice(message.whole);
        self.ask(Asker::Client, request);
    }

    fn end_batch(&mut self) {
        (self.lacks_sync, self.is_unnamed_fresh) = (false, false);
        self.last_change_before_sync = self.last_change;
        // What follows may be another transaction, which is to be routed by itself.
        let may_end =
            std::mem::take(&mut self.ends_transaction) || (self.status == b'I' && !self.begins);
        if may_end && !self.session.is_pinned {
            self.awaited = self.sent;
        }
    }

    fn await_answers(&mut self, out: &mut BytesMut) {
        put(out, b'H', &[]);
        self.awaited = self.sent;
    }

    /// Whether it is certain what a name stands for. An error in an earlier batch may still undo a change.
    fn is_settled(&self, name: &[u8]) -> bool {
        self.answered() >= self.last_change_before_sync
            || (name.is_empty() && self.is_unnamed_fresh)
    }

    /// Changes a statement of the client by the request that was sent last.
    fn change(&mut self, name: &[u8], after: Option<Arc<Statement>>) {
        let is_parse = after.is_some();
        let before = self.set_statement(name.into(), after);
        self.changes.push(Change { request: self.sent, name: name.into(), before, is_parse });
        self.last_change = self.sent;
    }

    fn read(&mut self, definition: &[u8]) -> Result<Arc<Statement>, Problem> {
        match self.read_ahead.take_if(|opener| *opener.definition == *definition) {
            Some(opener) => Ok(opener.clone()),
            None => Statement::read(definition, self.routes, self.client.scope),
        }
    }

    fn refuse(&mut self, problem: Problem, out: &mut BytesMut) {
        put(out, b'D', &[b"S", PREFIX.as_bytes(), b"\0"]);
        self.ask(Asker::Client, Request::Refusal(problem));
    }

    fn query(&mut self, message: Message<'_>, out: &mut BytesMut) -> Result<bool, Problem> {
        let statement = self.read(message.body)?;
        if !self.prepare_for(statement.command(), out) {
            return Ok(false);
        }
        let is_awaited = decides_later_messages(statement.command());
        self.ends_transaction |= *statement.command() == Command::End;
        self.pass(message, Request::Query(statement), out);
        self.session.forget(Slot::Unnamed);
        if self.client.statements.contains_key(&b""[..]) || !self.changes.is_empty() {
            self.change(b"", None);
        }
        self.end_batch();
        if is_awaited {
            self.awaited = self.sent;
        }
        Ok(true)
    }

    /// Gives a DEALLOCATE something to remove under the client's name. Returns false if the command has to wait.
    fn prepare_for(&mut self, command: &Command, out: &mut BytesMut) -> bool {
        let Command::Deallocate(name) = command else { return true };
        if !self.is_settled(name) {
            return false;
        }
        self.deallocated = None;
        let is_clients = !name.is_empty() && self.client.statements.contains_key(&name[..]);
        if is_clients || (self.stand_ins > 0 && !self.session.is_pinned) {
            put(out, b'C', &[b"S", name, b"\0"]);
            self.ask(Asker::Preamble, Request::Other);
        }
        if is_clients {
            self.stand_ins += 1;
            put(out, b'P', &[name, b"\0\0\0\0"]);
            self.ask(Asker::Preamble, Request::Other);
            self.deallocated = Some(name[..].into());
        }
        true
    }

    fn parse(
        &mut self,
        name: &[u8],
        definition: &[u8],
        out: &mut BytesMut,
    ) -> Result<bool, Problem> {
        let is_named = !name.is_empty();
        if is_named && !self.is_settled(name) {
            return Ok(false);
        }
        if is_named && self.client.statements.contains_key(name) {
            self.refuse(about_statement("42P05", name, "already exists"), out);
            return Ok(true);
        }
        let statement = self.read(definition)?;
        let slot = statement.slot(is_named, self.routes);
        self.send_parse(Asker::Client, slot, &statement, out);
        self.change(name, Some(statement.clone()));
        if is_named {
            self.send_describe(Asker::Gateway, slot, statement, out);
        }
        self.is_unnamed_fresh |= !is_named;
        Ok(true)
    }

    fn send_parse(
        &mut self,
        asker: Asker,
        slot: Slot,
        statement: &Arc<Statement>,
        out: &mut BytesMut,
    ) {
        let evicted = self.session.prepare(slot, statement);
        for slot in evicted.into_iter().chain([slot]).filter(|slot| *slot != Slot::Unnamed) {
            put(out, b'C', &[b"S", slot.name().as_bytes(), b"\0"]);
            self.ask(Asker::Gateway, Request::Other);
        }
        put(out, b'P', &[slot.name().as_bytes(), b"\0", &statement.definition]);
        self.ask(asker, Request::Parse(slot, Some(statement.clone())));
        self.last_change = self.sent;
    }

    fn send_describe(
        &mut self,
        asker: Asker,
        slot: Slot,
        statement: Arc<Statement>,
        out: &mut BytesMut,
    ) {
        put(out, b'D', &[b"S", slot.name().as_bytes(), b"\0"]);
        self.ask(asker, Request::DescribeStatement(slot, statement));
    }

    /// Has the session prepare the client's statement of this name, unless it has it.
    fn find(&mut self, name: &[u8], out: &mut BytesMut) -> Found {
        if !self.is_settled(name) {
            return Found::NotYet;
        }
        let Some(statement) = self.client.statements.get(name).cloned() else {
            if self.may_be_of_session(name) {
                return Found::OfSession;
            }
            self.refuse(about_statement("26000", name, "does not exist"), out);
            return Found::Nothing;
        };
        if std::mem::take(&mut self.is_outdated) {
            // Drivers recognise this error by its routine, and prepare the statement again.
            let problem = Problem::new("0A000", "cached plan must not change result type");
            self.refuse(problem.with(b'R', "RevalidateCachedQuery"), out);
            return Found::Nothing;
        }
        let slot = statement.slot(!name.is_empty(), self.routes);
        if !self.session.can_run(slot, &statement) {
            self.send_parse(Asker::Gateway, slot, &statement, out);
            if statement.shape.get().is_some() {
                // The client would misread rows whose types a schema change has altered.
                self.send_describe(Asker::Gateway, slot, statement, out);
                self.await_answers(out);
                return Found::NotYet;
            }
        }
        Found::Prepared(slot, statement)
    }

    fn may_be_of_session(&self, name: &[u8]) -> bool {
        self.session.is_pinned && !name.is_empty() && !name.starts_with(PREFIX.as_bytes())
    }

    fn bind(&mut self, message: Message<'_>, bind: Bind<'_>, out: &mut BytesMut) -> bool {
        match self.find(bind.statement, out) {
            Found::Prepared(slot, statement) => {
                if !self.prepare_for(statement.command(), out) {
                    return false;
                }
                self.ends_transaction |= *statement.command() == Command::End;
                self.awaits_executions |= decides_later_messages(statement.command());
                put(out, b'B', &[bind.portal, b"\0", slot.name().as_bytes(), b"\0", bind.rest]);
                self.ask(Asker::Client, Request::Bind(Some(statement)));
            }
            Found::OfSession => self.pass(message, Request::Bind(None), out),
            Found::Nothing => {}
            Found::NotYet => return false,
        }
        true
    }

    fn describe(&mut self, message: Message<'_>, name: &[u8], out: &mut BytesMut) -> bool {
        match self.find(name, out) {
            Found::Prepared(slot, statement) => {
                self.send_describe(Asker::Client, slot, statement, out)
            }
            Found::OfSession => self.pass(message, Request::Other, out),
            Found::Nothing => {}
            Found::NotYet => return false,
        }
        true
    }

    /// The session keeps the statement for other clients.
    fn close(&mut self, message: Message<'_>, name: &[u8], out: &mut BytesMut) -> bool {
        if !self.is_settled(name) {
            return false;
        }
        if self.may_be_of_session(name) {
            out.put_slice(message.whole);
        } else {
            put(out, b'C', &[b"S", PREFIX.as_bytes(), b"\0"]);
        }
        self.ask(Asker::Client, Request::Other);
        self.change(name, None);
        true
    }
}

/// After COPY the server may ignore a Sync, and after the others a statement may be gone.
fn decides_later_messages(command: &Command) -> bool {
    matches!(command, Command::Copy | Command::Deallocate(_) | Command::Discard)
}

fn about_statement(code: &str, name: &[u8], what: &str) -> Problem {
    match String::from_utf8_lossy(name) {
        name if name.is_empty() => Problem::new(code, format!("unnamed prepared statement {what}")),
        name => Problem::new(code, format!("prepared statement \"{name}\" {what}")),
    }
}
