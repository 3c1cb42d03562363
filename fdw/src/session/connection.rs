//! A connection of its own to any server, outside of every transaction: for
//! talking to a server that is not a member yet.

use std::rc::Rc;
use std::time::{Duration, Instant};

use pg::Error;
use pg::interrupts::check_for_interrupts;

use super::exchange::collect_within;
use super::opening::{self, Login};
use super::{Slot, Target};
use crate::transport::request_cancel;

/// How long a cancel request may take.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// An open connection; closed when dropped, and what it runs cancelled.
pub struct AutonomousConnection {
    slot: Rc<Slot>,
    bound: Option<Duration>,
}

impl AutonomousConnection {
    /// Logs in. Answers to cancel. Logging in takes no longer than the connect
    /// timeout; `bound` shortens it and holds for each query too, after which
    /// the connection is of no more use.
    pub fn open(login: Login, bound: Option<Duration>) -> Result<AutonomousConnection, Error> {
        let is_node_role = login.has_credential;
        let mut attempt = opening::to_login(login, bound).start()?;
        let session = loop {
            match attempt.advance(0)? {
                Some(session) => break session,
                None => check_for_interrupts(),
            }
        };
        // Never looked up by its target: the slot is not in the registry.
        let slot = Slot::new(Target::Node(cluster::NodeId(0)));
        slot.put(session);
        let connection = AutonomousConnection { slot, bound };
        // A session of the node role does this by itself.
        if !is_node_role {
            connection.query(&cluster::environment::completing_query())?;
        }
        Ok(connection)
    }

    /// Runs one or more statements; the rows of all of them as text.
    pub fn query(&self, sql: &str) -> Result<Vec<Vec<Option<String>>>, Error> {
        let ticket = self.send(sql)?;
        self.receive(ticket, sql, self.bound.map(|bound| Instant::now() + bound))
    }

    /// Sends one or more statements without waiting for the answer.
    pub fn send(&self, sql: &str) -> Result<u64, Error> {
        self.slot.lease()?.simple(sql)
    }

    /// The answer to what was sent, as [`Dialog::query`] returns it. Answers to
    /// cancel; past the deadline the connection is of no more use.
    pub fn receive(
        &self,
        ticket: u64,
        sql: &str,
        deadline: Option<Instant>,
    ) -> Result<Vec<Vec<Option<String>>>, Error> {
        Ok(collect_within(&self.slot, ticket, sql, deadline)?.rows.to_text())
    }
}

impl Drop for AutonomousConnection {
    fn drop(&mut self) {
        if let Ok(Some(session)) = self.slot.try_lease() {
            // Nobody waits for what still runs over there, which does not see its
            // client go.
            if session.connection.is_busy() && session.connection.lost().is_none() {
                request_cancel(&session.connection.cancel_key(), Instant::now() + CANCEL_TIMEOUT);
            }
            session.discard();
        }
    }
}
