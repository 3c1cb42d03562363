//! Sending and waiting on behalf of callbacks: the only place where a session
//! waits while the user can cancel. A lease is never held across anything that
//! may raise.

use std::rc::Rc;
use std::time::Instant;

use pg::error::ErrorFields;
use pg::interrupts::check_for_interrupts;
use pg::privileges::are_rows_hidden;
use pg::{Error, RemoteError, Report, SqlState, emit, transaction};

use super::properties::{TriggerOrders, Work, opening_statement};
use super::slot::Lease;
use super::{OutputStyle, Request, Session, Slot, Target, registry};
use crate::transport::{Interrupts, Reply, Stop, Ticket};
use crate::{cluster_map, row_triggers};

impl Slot {
    /// Leases the session and enters the remote transaction. The commands for that are sent with the next request.
    pub(crate) fn enter(self: &Rc<Slot>) -> Result<Lease, Error> {
        self.enter_for(OutputStyle::Session)
    }

    /// Like [`Slot::enter`], for a request whose reply needs the output styles `style`.
    pub(crate) fn enter_for(self: &Rc<Slot>, style: OutputStyle) -> Result<Lease, Error> {
        if let (Target::Node(node), Some(map)) = (self.target, cluster_map::map())
            && self.lease()?.depth == 0
        {
            map.check_isolation(node, &registry::node_participants)?;
        }
        let properties = self.properties(style)?;
        let mut session = self.lease()?;
        session.enter_transaction(&properties)?;
        let (user, subtransaction) = (pg::session::user_id(), transaction::subtransaction_id());
        if session.users.iter().all(|(other, ..)| *other != user) {
            session.users.push((user, subtransaction, properties));
        }
        Ok(session)
    }

    /// The statement that puts the current user and settings in force on the node; empty if none is needed.
    pub(super) fn properties(&self, style: OutputStyle) -> Result<Rc<str>, Error> {
        match (self.target, cluster_map::map()) {
            (Target::Node(node), Some(map)) => {
                map.note_use(node);
                let triggers = TriggerOrders {
                    are_fired_here: map.coordinator_fires_all_triggers(),
                    postponed_for: map.postponing_statement(node),
                };
                Ok(opening_statement(style, Work::Parts(triggers))?)
            }
            _ => Ok("".into()),
        }
    }

    /// Enters the remote transaction and sends a request.
    pub(crate) fn send(self: &Rc<Slot>, request: &Request<'_>) -> Result<Ticket, Error> {
        let user = pg::session::user_id();
        self.enter_for(request.statement.style())?.request(request, user.to_u32())
    }

    /// Enters the remote transaction, marks the session as a writer, and sends a request.
    pub(crate) fn send_write(self: &Rc<Slot>, request: &Request<'_>) -> Result<Ticket, Error> {
        let user = pg::session::user_id();
        let mut session = self.enter_for(request.statement.style())?;
        session.wrote = true;
        session.take_snapshots()?;
        session.request(request, user.to_u32())
    }
}

/// A command whose text can be shown in error messages.
pub trait ToText {
    /// SQL, shortened if it is long.
    fn text(&self) -> String;
}

impl ToText for str {
    fn text(&self) -> String {
        self.to_owned()
    }
}

/// Waits for a reply, processing interrupts. An error in it, or in a detached command before it, becomes
/// [`Error::Remote`].
pub fn collect(
    slot: &Rc<Slot>,
    ticket: Ticket,
    command: &(impl ToText + ?Sized),
) -> Result<Reply, Error> {
    collect_within(slot, ticket, command, None)
}

/// Like [`collect`], but gives the connection up at the deadline.
pub fn collect_within(
    slot: &Rc<Slot>,
    ticket: Ticket,
    command: &(impl ToText + ?Sized),
    deadline: Option<Instant>,
) -> Result<Reply, Error> {
    loop {
        let (outcome, notices, name) = {
            let mut session = slot.lease()?;
            let outcome = session.connection.wait_for(ticket, deadline, Interrupts::Process);
            session.interrupted = matches!(outcome, Err(Stop::Interrupted));
            if matches!(outcome, Err(Stop::TimedOut)) {
                session.connection.give_up("the server did not answer in time");
            }
            (outcome, session.connection.take_notices(), session.name.clone())
        };
        for notice in notices {
            emit(&ErrorFields::notice(&name, notice));
        }
        match outcome {
            Err(Stop::Interrupted) => check_for_interrupts(),
            _ => return finish(&mut *slot.lease()?, ticket, command, outcome),
        }
    }
}

/// Waits for a reply up to a deadline, ignoring interrupts, for COMMIT and ABORT. At the deadline the connection is
/// given up.
pub fn collect_until(
    slot: &Rc<Slot>,
    ticket: Ticket,
    command: &str,
    deadline: Instant,
) -> Result<Reply, Error> {
    let (notices, name, result) = {
        let mut session = slot.lease()?;
        let outcome = session.connection.wait_for(ticket, Some(deadline), Interrupts::Ignore);
        if matches!(outcome, Err(Stop::TimedOut)) {
            session.connection.give_up("the server did not answer in time");
        }
        let notices = session.connection.take_notices();
        let name = session.name.clone();
        (notices, name, finish(&mut session, ticket, command, outcome))
    };
    // Warnings from our own ROLLBACKs are of no interest to the user.
    if result.is_ok() && !command.starts_with("ROLLBACK") {
        for notice in notices {
            emit(&ErrorFields::notice(&name, notice));
        }
    }
    result
}

pub(super) fn finish(
    session: &mut Session,
    ticket: Ticket,
    command: &(impl ToText + ?Sized),
    outcome: Result<(), Stop>,
) -> Result<Reply, Error> {
    let name = session.name.clone();
    let node = || name.to_string();
    if let Err(stop) = outcome {
        let reason = match stop {
            Stop::Lost(reason) => reason,
            Stop::TimedOut => "the server did not answer in time".to_string(),
            Stop::Interrupted => "the wait was interrupted".to_string(),
        };
        return Err(Error::ConnectionLost { node: node(), reason });
    }
    let is_node = session.node.is_some();
    let failed = |command: String, error: RemoteError| {
        let error = match is_node {
            true => without_hidden_values(error.of_moved_partition(&command)),
            false => error,
        };
        Error::Remote { node: node(), command, error: Box::new(error) }
    };
    if let Some((command, error)) = session.connection.take_detached_failure() {
        let error = failed(command, error);
        session.take(ticket);
        session.forwarded = None;
        return Err(error);
    }
    check_handshake(session)?;
    let Some(mut reply) = session.take(ticket) else {
        return Err(Report::internal("a reply was collected twice").into());
    };
    if let Some(mut error) = reply.error.take() {
        session.forwarded = None;
        if error.sqlstate == Some(SqlState::IN_FAILED_TRANSACTION)
            && let Some(reason) = session.connection.abort_reason()
        {
            error = reason.clone();
        }
        return Err(failed(command.text(), error));
    }
    if !reply.changes.is_empty() {
        row_triggers::note(std::mem::take(&mut reply.changes));
    }
    Ok(reply)
}

/// A node shows all values of a failing row that it was sent, since it takes them for the user's own. But they may
/// come from the stored row, from defaults or from triggers.
fn without_hidden_values(mut error: RemoteError) -> RemoteError {
    let shows_row = [SqlState::NOT_NULL_VIOLATION, SqlState::CHECK_VIOLATION].map(Some);
    if shows_row.contains(&error.sqlstate)
        && let (Some(schema), Some(table)) = (&error.schema, &error.table)
        && are_rows_hidden(schema, table)
    {
        error.detail = None;
    }
    error
}

fn check_handshake(session: &mut Session) -> Result<(), Error> {
    let Some(ticket) = session.handshake else { return Ok(()) };
    let Some(reply) = session.connection.take(ticket) else { return Ok(()) };
    session.handshake = None;
    let verdict = match (reply.error, session.node, cluster_map::map()) {
        (Some(error), _, _) => Err(Error::CouldNotConnect {
            node: session.name.to_string(),
            reason: String::new(),
            error: Some(Box::new(error)),
        }),
        (None, Some(node), Some(map)) => {
            let row = reply.rows.to_text().into_iter().next().unwrap_or_default();
            map.check_handshake(node, &row).map_err(Error::from)
        }
        _ => Ok(()),
    };
    if verdict.is_err() {
        session.connection.give_up("the server is not the node it should be");
    }
    verdict
}

/// Closes a portal with the session's next request, if that session and its
/// transaction are still the portal's. Does no I/O and does not fail.
pub fn forget_portal(
    slot: &Rc<Slot>,
    owner: (u64, u64),
    portal: String,
    pending: &[Option<Ticket>],
) {
    if let Ok(Some(mut session)) = slot.try_lease()
        && (session.id, session.transaction) == owner
    {
        for ticket in pending.iter().flatten() {
            session.connection.forget(*ticket);
        }
        if !portal.is_empty() {
            session.close_portal(portal);
        }
    }
}
