//! Sending a call to the session that runs this backend's delegated calls on a node.

use std::rc::Rc;

use cluster::NodeId;
use pg::error::ErrorFields;
use pg::interrupts::check_for_interrupts;
use pg::{Error, Report, SqlState, emit, session};

use super::exchange::finish;
use super::late_cancel::{AtTermination, LateCancel, Unanswered, hold_off_cancel};
use super::properties::{Work, opening_statement};
use super::{OutputStyle, Request, Slot, Target, acquire, collect};
use crate::transport::{CallReports, RowBuffer};

/// What has become of a call.
pub enum Delegated {
    /// It has run on the node, and is committed. With the rows of its result.
    Done(RowBuffer),
    /// Nothing of it is committed, and it may fare better in the client's session. With the message of its error.
    Declined(String),
}

/// Has a node run and commit a call.
pub fn delegate(node: NodeId, request: &Request<'_>) -> Result<Delegated, Error> {
    match acquire(Target::Calls(node)).and_then(|slot| slot.name_user().map(|()| slot)) {
        Ok(slot) => slot.run_call(request),
        Err(error) => {
            check_for_interrupts();
            Ok(Delegated::Declined(ErrorFields::from(error).message()))
        }
    }
}

impl Slot {
    /// Puts user and settings in force. They get a transaction of their own, which no ROLLBACK of a procedure undoes.
    /// So its failure would not stop the call, and the answer has to be waited for.
    fn name_user(self: &Rc<Slot>) -> Result<(), Error> {
        let work = Work::Calls { session_user: session::session_user_id() };
        let properties = opening_statement(OutputStyle::Session, work)?;
        let ticket = {
            let mut session = self.lease()?;
            session.connection.begin_use();
            if session.forwarded.as_ref() == Some(&properties) {
                return Ok(());
            }
            session.forwarded = None;
            session.simple(&properties)?
        };
        let unanswered = Unanswered(self);
        collect(self, ticket, &*properties)?;
        std::mem::forget(unanswered);
        self.lease()?.forwarded = Some(properties);
        Ok(())
    }

    fn run_call(self: &Rc<Slot>, request: &Request<'_>) -> Result<Delegated, Error> {
        let unanswered = Unanswered(self);
        let ticket = self.lease()?.request(request, session::user_id().to_u32())?;
        let arrived = self.await_end(ticket, AtTermination::Disconnect);
        std::mem::forget(unanswered);
        let mut session = self.lease()?;
        let (notices, node) = (session.connection.take_notices(), session.name.to_string());
        let CallReports { may_have_committed, declined_for } =
            session.connection.take_call_reports();
        let mut outcome = match arrived {
            Ok(()) => finish(&mut session, ticket, request.statement, Ok(())),
            Err(reason) if session.connection.has_dropped_writes() && !may_have_committed => {
                Err(Error::ConnectionLost { node: node.clone(), reason })
            }
            Err(reason) => Err(Error::OutcomeUnknown { node: node.clone(), reason }),
        };
        session.forget_transaction();
        drop(session);
        if let Err(Error::Remote { error, .. }) = &outcome {
            let (state, message) =
                (error.sqlstate, String::from_utf8_lossy(&error.message).into_owned());
            let is_stopped = state == Some(SqlState::QUERY_CANCELED);
            if !may_have_committed
                && (declined_for.is_some() || state.is_some_and(may_be_owed_to_session))
            {
                check_for_interrupts();
                let stopped_for = declined_for.filter(|_| is_stopped);
                return Ok(Delegated::Declined(
                    stopped_for.map_or(message, |it| declined_call(&it).message),
                ));
            }
            if let Some(what) = declined_for.filter(|_| is_stopped) {
                outcome = Err(declined_call(&what).into());
            }
        }
        if matches!(outcome, Ok(_) | Err(Error::OutcomeUnknown { .. })) {
            hold_off_cancel(LateCancel::Discard);
        }
        for notice in notices {
            emit(&ErrorFields::notice(&node, notice));
        }
        // The user's cancel takes precedence over the error that it caused on the node.
        check_for_interrupts();
        outcome.map(|reply| Delegated::Done(reply.rows))
    }
}

/// Whether an error may come from what a call session lacks: an object or a privilege that only the client's node has,
/// or something of the client's session, such as a cursor or the value for `currval()`. Raises nothing.
pub fn may_be_owed_to_session(state: SqlState) -> bool {
    const CAUSES: [&str; 7] = ["0A", "26", "34", "3F", "42", "55000", "57P03"];
    CAUSES.iter().any(|it| state.as_str().starts_with(it))
}

/// The error of a call that needs `what`. The client sees it only if the call has committed something before.
pub fn declined_call(what: &str) -> Report {
    Report::not_supported(format!("a call that runs on the node of its key cannot have {what}"))
        .hint("Do this before the procedure's first COMMIT, or call it with shardman.enable_delegation off.")
}
