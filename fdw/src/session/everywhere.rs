//! Several nodes' sessions driven together, for what begins a transaction on
//! all of them: each command goes to all, then all are waited for.

use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::txn::SnapshotName;
use pg::Error;

use super::exchange::collect_until;
use super::{Request, Slot, Statement, StatementSnapshot, Target, acquire, collect, registry};
use crate::transport::Ticket;

/// The timeout for rolling back remote transactions that did nothing.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// The sessions with some nodes, in the remote transactions that scans and
/// modifications will use.
pub struct Everywhere {
    slots: Vec<Rc<Slot>>,
}

/// A call of a function on another node, with binary or text parameters.
pub struct Call {
    statement: Statement,
    parameters: Vec<u8>,
}

impl Call {
    /// `sql` with `$1`, `$2`, …; the server infers their types. It is kept
    /// prepared.
    pub fn new(sql: &str) -> Call {
        let statement = Statement::prepared(sql.as_bytes().into());
        Call { statement, parameters: Vec::new() }
    }

    /// The next parameter, in its type's text form.
    pub fn text(self, value: &str) -> Call {
        self.parameter(0, value.as_bytes())
    }

    /// The next parameter, in its type's binary form.
    pub fn binary(self, value: &[u8]) -> Call {
        self.parameter(1, value)
    }

    fn parameter(mut self, format: i16, value: &[u8]) -> Call {
        let formats: Vec<i16> =
            self.statement.parameter_formats.iter().copied().chain([format]).collect();
        self.statement.types = vec![0; formats.len()].into();
        self.statement.parameter_formats = formats.into();
        self.parameters.extend_from_slice(&(value.len() as i32).to_be_bytes());
        self.parameters.extend_from_slice(value);
        self
    }
}

/// A call that was sent to several nodes. A reply that is not collected is awaited when its session is next used.
#[must_use]
pub struct Calling {
    slots: Vec<Rc<Slot>>,
    statement: Statement,
    tickets: Vec<Ticket>,
}

impl Calling {
    /// Waits for all replies, processing interrupts. Returns the first error once all nodes have answered.
    pub fn collect(self) -> Result<(), Error> {
        let mut first = Ok(());
        for (slot, ticket) in self.slots.iter().zip(self.tickets) {
            let outcome = collect(slot, ticket, &self.statement).map(drop);
            first = first.and(outcome);
        }
        first
    }

    /// Waits like [`Calling::collect`], and returns the first value of each row unless it is NULL.
    pub fn answers(self) -> Result<Vec<String>, Error> {
        let mut answers = Vec::new();
        let mut first = Ok(());
        for (slot, ticket) in self.slots.iter().zip(self.tickets) {
            match collect(slot, ticket, &self.statement) {
                Ok(reply) => {
                    let rows = reply.rows.to_text().into_iter();
                    answers.extend(rows.filter_map(|row| row.into_iter().next().flatten()));
                }
                Err(error) => first = first.and(Err(error)),
            }
        }
        first.map(|()| answers)
    }
}

/// A command that was sent to several nodes.
#[must_use]
pub struct Sent<'a> {
    slots: &'a [Rc<Slot>],
    sql: &'a str,
    tickets: Vec<Ticket>,
}

impl Everywhere {
    /// Opens the sessions that are missing, all at the same time. An error names
    /// the first node that cannot be reached.
    pub fn open(nodes: &[NodeId]) -> Result<Everywhere, Error> {
        let targets: Vec<Target> = nodes.iter().map(|n| Target::Node(*n)).collect();
        registry::open_all(&targets)?;
        let slots = targets.into_iter().map(acquire).collect::<Result<_, _>>()?;
        Ok(Everywhere { slots })
    }

    /// Sends commands that do not make their node a writer. The remote
    /// transactions begin with the first.
    pub fn send<'a>(&'a self, sql: &'a str) -> Result<Sent<'a>, Error> {
        let mut tickets = Vec::with_capacity(self.slots.len());
        for slot in &self.slots {
            tickets.push(slot.enter()?.simple(sql)?);
        }
        Ok(Sent { slots: &self.slots, sql, tickets })
    }

    /// Sends a call that makes each node a writer if `writes`; else its locks
    /// last as long as the transaction, no more.
    pub fn call(&self, call: Call, writes: bool) -> Result<Calling, Error> {
        let Call { statement, parameters } = call;
        let mut tickets = Vec::with_capacity(self.slots.len());
        for slot in &self.slots {
            let request = Request::new(&statement, &parameters);
            tickets.push(if writes {
                slot.send_write(&request)?
            } else {
                slot.enter()?.holds = true;
                slot.send(&request)?
            });
        }
        Ok(Calling { slots: self.slots.clone(), statement, tickets })
    }

    /// Has each node take its part of a statement's snapshot now.
    pub fn take(&self, snapshot: &StatementSnapshot) -> Result<(), Error> {
        // A portal has its snapshot when it is bound, and what follows reads with it.
        let Call { statement, parameters } = Call::new("SELECT");
        let mut sent = Vec::with_capacity(self.slots.len());
        for slot in &self.slots {
            let portal = slot.enter()?.new_portal_with(snapshot, SnapshotName::portal)?;
            let request = Request {
                statement: &statement,
                parameters: &parameters,
                portal: &portal,
                max_rows: 0,
            };
            let ticket = slot.send(&request)?;
            slot.lease()?.close_portal(portal);
            sent.push(ticket);
        }
        let slots = self.slots.clone();
        Calling { slots, statement, tickets: sent }.collect()
    }

    /// Sends a command without waiting for an answer.
    pub fn send_detached(&self, sql: &str) -> Result<(), Error> {
        for slot in &self.slots {
            let mut session = slot.lease()?;
            session.simple_detached(sql)?;
            session.connection.flush();
        }
        Ok(())
    }

    /// Rolls the remote transactions back, as if they had not begun.
    pub fn roll_back(&self) -> Result<(), Error> {
        let mut sent = Vec::new();
        for slot in &self.slots {
            let mut session = slot.lease()?;
            if session.depth > 0 {
                sent.push((slot, session.simple("ROLLBACK")?));
            }
        }
        let deadline = Instant::now() + ROLLBACK_TIMEOUT;
        for (slot, ticket) in sent {
            let outcome = collect_until(slot, ticket, "ROLLBACK", deadline);
            slot.lease()?.forget_failed_transaction();
            outcome?;
        }
        Ok(())
    }
}

impl Sent<'_> {
    /// Waits for all answers, processing interrupts. The first error, if there is one, once all have answered.
    pub fn collect(self) -> Result<(), Error> {
        let mut first = Ok(());
        for (slot, ticket) in self.slots.iter().zip(self.tickets) {
            let outcome = collect(slot, ticket, self.sql).map(drop);
            first = first.and(outcome);
        }
        first
    }
}
