//! From the node to the client.

use std::hash::Hasher;

use bytes::{BufMut, BytesMut};
use cluster::gateway::{CONFINED, Effects, ROUTE};

use super::{Asker, Change, Interruption, Relay, Request};
use crate::gateway::protocol::wire::{Fields, Message, Problem, first, put};

/// The errors for a table, function, type or schema that does not exist, and for a missing privilege. The first node may
/// have what was created without `shardman.broadcast_ddl`.
const OF_ONE_NODE: [&[u8]; 5] = [b"42P01", b"42883", b"42704", b"3F000", b"42501"];

impl Relay<'_> {
    /// Passes on the complete messages of `input`, and returns their length.
    pub fn forward_replies(
        &mut self,
        input: &[u8],
        out: &mut BytesMut,
    ) -> Result<usize, Interruption> {
        let mut length = 0;
        while !self.is_over()
            && let Some(message) = first(&input[length..])?
        {
            self.reply(message, out)?;
            length += message.whole.len();
        }
        Ok(length)
    }

    fn reply(&mut self, message: Message<'_>, out: &mut BytesMut) -> Result<(), Interruption> {
        let mut is_for_client = self.queue.front().is_none_or(|(asker, _)| *asker == Asker::Client);
        let is_in_query = matches!(self.queue.front(), Some((_, Request::Query(_))));
        match message.tag {
            b'E' => return self.fail(message, out),
            b'Z' => {
                self.end_batch_of_replies(Fields(message.body).byte()?, out);
                return Ok(());
            }
            b'S' => is_for_client = self.note_status(Fields(message.body))?,
            b'N' | b'A' => is_for_client = true,
            b'G' => (self.is_copying_in, self.awaited, self.may_repeat) = (true, 0, false),
            b't' => {
                self.shape = self.routes.hasher();
                self.shape.write(message.body);
            }
            b'T' | b'n' if !is_in_query => self.end_description(message.body)?,
            b'C' | b'I' | b's' | b'1' | b'2' | b'3' => {
                if message.tag == b'C' && is_for_client {
                    self.note_command(message.body);
                }
                if !is_in_query {
                    self.queue.pop_front();
                }
            }
            _ => {}
        }
        if is_for_client {
            out.put_slice(message.whole);
        }
        Ok(())
    }

    fn end_batch_of_replies(&mut self, status: u8, out: &mut BytesMut) {
        self.queue.pop_front();
        (self.status, self.may_repeat) = (status, false);
        let answered = self.answered();
        self.changes.retain(|change| change.request > answered);
        if self.queue.is_empty() && !self.lacks_sync && status == b'I' {
            self.awaits_executions = false;
        }
        let status = match (self.circumstances.is_beside_transaction, self.has_failed) {
            (false, _) => status,
            (true, false) => b'T',
            (true, true) => b'E',
        };
        put(out, b'Z', &[&[status]]);
    }

    /// Returns whether the message is for the client.
    fn note_status(&mut self, mut fields: Fields<'_>) -> Result<bool, Problem> {
        let (name, value) = (fields.text()?, fields.text()?);
        if name == ROUTE.as_bytes() {
            self.learn(value);
            self.remark_on_confinement();
        } else if name == CONFINED.as_bytes() {
            self.confine(format!("one has used {}", String::from_utf8_lossy(value)));
        }
        let is_for_client = self.session.note_status(name, value);
        self.client.settings.clone_from(&self.session.settings);
        self.client.parameters.clone_from(&self.session.parameters);
        Ok(is_for_client)
    }

    /// Of several statements in one Query, the first one with a route counts.
    fn learn(&mut self, report: &[u8]) {
        let request = self.answered() + 1;
        let Some((
            _,
            Request::Query(statement)
            | Request::Parse(_, Some(statement))
            | Request::Bind(Some(statement)),
        )) = self.queue.front().filter(|_| self.routed != request)
        else {
            return;
        };
        self.routed = request;
        match serde_json::from_slice(report) {
            Ok(route) => statement.learn(&route),
            Err(error) => {
                self.remarks.push(format!("a node has reported an unknown route: {error}"))
            }
        }
    }

    fn confine(&mut self, reason: String) {
        // The session of a pinned client stays where it is, and its opener is long past.
        if let Some(opener) = self.work.opener.as_ref().filter(|_| !self.session.is_pinned) {
            opener.pattern.confine();
        }
        self.confinement = Some(reason);
        self.remark_on_confinement();
    }

    /// A node may report the confinement before the route, or after it.
    fn remark_on_confinement(&mut self) {
        if let (Some(opener), Some(reason)) = (&self.work.opener, &self.confinement)
            && opener.pattern.take_news_of_confinement()
        {
            let sql = opener.without_literals();
            self.remarks.push(format!(
                "transactions that begin with {sql:?} now run on the first node, because {reason}"
            ));
        }
    }

    fn note_command(&mut self, tag: &[u8]) {
        match tag {
            b"DEALLOCATE\0" => {
                if let Some(name) = self.deallocated.take() {
                    self.client.statements.remove(&name);
                    self.stand_ins -= 1;
                }
            }
            b"DEALLOCATE ALL\0" | b"DISCARD ALL\0" => {
                self.client.statements.retain(|name, _| name.is_empty());
                self.session.forget_named();
            }
            _ => {}
        }
    }

    /// Takes a RowDescription, or NoData with its empty body.
    fn end_description(&mut self, body: &[u8]) -> Result<(), Problem> {
        let Some((asker, Request::DescribeStatement(slot, statement))) = self.queue.pop_front()
        else {
            return Ok(());
        };
        let mut fields = Fields(body);
        for _ in 0..fields.count().unwrap_or(0) {
            self.shape.write(fields.text()?);
            // The table's OID and the column's number come first, and differ between nodes.
            self.shape.write(&fields.bytes(18)?[6..]);
        }
        let shape = self.shape.finish();
        if *statement.shape.get_or_init(|| shape) != shape && asker == Asker::Gateway {
            self.session.forget(slot);
            self.is_outdated = true;
        }
        Ok(())
    }

    fn fail(&mut self, message: Message<'_>, out: &mut BytesMut) -> Result<(), Interruption> {
        if let Some(interruption) = self.interruption_by(Problem::read(message.body)?) {
            return Err(interruption);
        }
        match self.queue.front() {
            Some((_, Request::Refusal(own))) => own.put("ERROR", out),
            _ => out.put_slice(message.whole),
        }
        (self.has_failed, self.is_copying_in, self.is_outdated) = (true, false, false);
        self.deallocated = None;
        if !matches!(
            self.queue.front(),
            None | Some((_, Request::Query(_) | Request::Ready { .. }))
        ) {
            self.skip_to_sync();
        }
        Ok(())
    }

    fn interruption_by(&mut self, problem: Problem) -> Option<Interruption> {
        if matches!(self.queue.front(), Some((Asker::Preamble, _))) {
            // The three requests of BEGIN come first, and the server runs nothing of their batch.
            let is_begin = self.may_repeat && self.begins && self.answered() < 3;
            return Some(match problem {
                it if !is_begin => Interruption::Fatal(it),
                it if it.is_fatal || it.is_unavailability() => Interruption::Unavailable(it),
                it => Interruption::NotBegun(it),
            });
        }
        let has_done_nothing =
            self.may_repeat && self.work.effects.is_some_and(|it| it != Effects::Commits);
        // The outcome of a commit that fails in this way is not known.
        let cannot_have_committed = self.begins
            || self.work.effects == Some(Effects::None)
            || matches!(self.queue.front(), Some((_, Request::Parse(..) | Request::Bind(_))));
        if problem.is_unavailability() && has_done_nothing && cannot_have_committed {
            return Some(Interruption::Unavailable(problem));
        }
        // A shutdown has the code of pg_terminate_backend(), whose statement must not come back.
        if problem.is_fatal {
            return Some(Interruption::Fatal(problem));
        }
        if self.circumstances.is_first_node {
            return None;
        }
        if has_done_nothing && OF_ONE_NODE.contains(&problem.code()) {
            self.confine(format!("another node has answered {:?}", problem.to_string()));
        }
        (has_done_nothing && self.confinement.is_some())
            .then_some(Interruption::NeedsFirstNode(problem))
    }

    /// Takes back the failed request and those that the server ignores after it.
    fn skip_to_sync(&mut self) {
        let failed = self.answered() + 1;
        let is_skipped =
            |(_, it): &mut (Asker, Request)| !matches!(it, Request::Ready { is_sync: true });
        while let Some((_, request)) = self.queue.pop_front_if(is_skipped) {
            if let Request::Parse(slot, _) = request {
                self.session.forget(slot);
            }
        }
        self.is_skipping = self.queue.is_empty();
        self.lacks_sync |= self.is_skipping;
        let skipped = failed..=self.answered();
        let undone: Vec<_> =
            self.changes.extract_if(.., |it| skipped.contains(&it.request)).collect();
        for Change { request, name, before, is_parse } in undone.into_iter().rev() {
            // A Parse that fails has dropped the unnamed statement already.
            let before = before.filter(|_| request != failed || !is_parse);
            match self.changes.iter_mut().find(|it| it.request > request && it.name == name) {
                Some(later) => later.before = before,
                None => drop(self.set_statement(name, before)),
            }
        }
    }
}
