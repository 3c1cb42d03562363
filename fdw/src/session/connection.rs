//! Autonomous connections: to any server, outside the local transaction, such as one that is not a member yet.

use std::rc::Rc;
use std::time::{Duration, Instant};

use pg::Error;

use super::exchange::collect_within;
use super::opening::{self, Login};
use super::{Slot, Target};
use crate::transport::request_cancel;

/// How long a cancel request may take.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// An open connection; closed when dropped, and what it runs cancelled.
pub struct AutonomousConnection {
    slot: Rc<Slot>,
    timeout: Option<Duration>,
}

impl AutonomousConnection {
    /// Logs in; the wait can be cancelled. `timeout` shortens the connect timeout and also applies to each query. After
    /// a timeout the connection is unusable.
    pub fn open(login: Login, timeout: Option<Duration>) -> Result<AutonomousConnection, Error> {
        let (is_node_role, watched) = (login.has_credential, login.watched);
        let mut session = opening::to_login(login, timeout).open_once(0)?;
        session.connection.set_node(watched);
        // Never looked up by its target: the slot is not in the registry.
        let slot = Slot::new(Target::Node(cluster::NodeId(0)));
        slot.put(session);
        let connection = AutonomousConnection { slot, timeout };
        // A session of the node role does this by itself.
        if !is_node_role {
            connection.query(&cluster::environment::completing_query())?;
        }
        Ok(connection)
    }

    /// Runs one or more statements; the rows of all of them as text.
    pub fn query(&self, sql: &str) -> Result<Vec<Vec<Option<String>>>, Error> {
        let ticket = self.send(sql)?;
        self.receive(ticket, sql, self.timeout.map(|timeout| Instant::now() + timeout))
    }

    /// Sends one or more statements without waiting for the answer.
    pub fn send(&self, sql: &str) -> Result<u64, Error> {
        self.slot.lease()?.simple(sql)
    }

    /// Waits for the reply to [`Self::send`] and returns its rows as text. The wait can be cancelled. After the
    /// deadline the connection is unusable.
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
            // Cancel what is still running: the server would not notice that its client has gone.
            if session.connection.is_busy() && session.connection.lost().is_none() {
                request_cancel(&session.connection.cancel_key(), Instant::now() + CANCEL_TIMEOUT);
            }
            session.discard();
        }
    }
}
