//! Status queries for all nodes at once, outside of the transaction. Nodes that do not answer are left out.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cluster::NodeId;
use pg::Report;
use pg::query::{Access, Query};
use serde::de::DeserializeOwned;

use super::autonomous::AutonomousConnection;
use super::autonomous_pool::AutonomousPool;
use super::query::{RemoteQuery, Reply};
use crate::catalog::{Member, registry};
use crate::node::identity::my_identity_if_any;
use crate::timeouts::{STATUS_CONNECT_TIMEOUT, STATUS_QUERY_TIMEOUT, STATUS_RETRY_INTERVAL};

/// Sessions with the other nodes, kept from round to round.
#[derive(Default)]
pub struct Observers {
    sessions: AutonomousPool,
    unreachable: HashMap<NodeId, Instant>,
    skips_down: bool,
}

/// The answers of all nodes to one query.
pub struct Answers<T> {
    /// The value from each node that answered, including this one.
    pub answers: Vec<(NodeId, T)>,
    /// A message for each node that did not answer.
    pub errors: Vec<String>,
}

impl Observers {
    /// Sessions that leave out the nodes that are down, and stop waiting for one when it is marked down.
    pub fn of_nodes_that_are_up() -> Observers {
        Observers { skips_down: true, ..Observers::default() }
    }

    /// Opens the missing connections with other nodes. An unreachable node is skipped.
    pub fn open(&mut self) {
        let Ok(Some(identity)) = my_identity_if_any() else { return };
        let Ok(registry) = registry() else { return };
        for member in registry.members().iter().filter(|member| member.id != identity.node_id) {
            if !self.sessions.has(member)
                && !self.is_unreachable(member.id)
                && let Err(report) = self.session(member).map(drop)
            {
                self.mark_unreachable(member, report);
            }
        }
    }

    /// Asks all nodes at the same time for one value of type `text`, which holds JSON. Must run in a transaction with
    /// a snapshot.
    pub fn ask<T: DeserializeOwned>(
        &mut self,
        question: &str,
        timeout: Duration,
    ) -> Result<Answers<T>, Report> {
        let Answers { answers, errors } = self.gather(question, timeout)?;
        let answers = answers.iter().map(|(node, reply)| Ok((*node, reply.json()?)));
        Ok(Answers { answers: answers.collect::<Result<_, Report>>()?, errors })
    }

    /// Asks one node; `None` if there is no connection to it.
    pub fn ask_connected(
        &mut self,
        node: NodeId,
        query: &RemoteQuery<'_>,
    ) -> Result<Option<Reply>, Report> {
        let Some(session) = self.sessions.find(node) else { return Ok(None) };
        let sql = query.text();
        let ticket = session.send(&sql)?;
        Ok(Some(Reply(session.receive(
            ticket,
            &sql,
            Some(Instant::now() + STATUS_QUERY_TIMEOUT),
        )?)))
    }

    fn gather(&mut self, question: &str, timeout: Duration) -> Result<Answers<Reply>, Report> {
        let mut all = Answers { answers: Vec::new(), errors: Vec::new() };
        let Some(identity) = my_identity_if_any()? else { return Ok(all) };
        let registry = registry()?;
        self.sessions.keep_only(registry.members());
        let mut asked = Vec::new();
        for member in registry.members().iter().filter(|member| member.id != identity.node_id) {
            if self.is_unreachable(member.id) || self.skips_down && member.is_down {
                continue;
            }
            match self.session(member).and_then(|session| session.send(question)) {
                Ok(ticket) => asked.push((member, ticket)),
                Err(report) => all.errors.push(self.mark_unreachable(member, report)),
            }
        }
        let deadline = Instant::now() + timeout;
        // With a transaction id the commit would wait for followers, which may be what the caller is looking for.
        let own =
            Query::Uncached(question).run(Access::Transaction, &[], |rows| Ok(rows.text()))?;
        all.answers.push((identity.node_id, Reply(own)));
        for (member, ticket) in asked {
            match self.session(member).and_then(|it| it.receive(ticket, question, Some(deadline))) {
                Ok(rows) => all.answers.push((member.id, Reply(rows))),
                Err(report) => all.errors.push(self.mark_unreachable(member, report)),
            }
        }
        Ok(all)
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.get(&node).is_some_and(|since| since.elapsed() < STATUS_RETRY_INTERVAL)
    }

    fn session(&mut self, member: &Member) -> Result<&mut AutonomousConnection, Report> {
        self.sessions.get(member, |member| match self.skips_down {
            true => AutonomousConnection::to_active_member(member, STATUS_CONNECT_TIMEOUT),
            false if member.is_down => {
                AutonomousConnection::to_member(member, STATUS_QUERY_TIMEOUT)
            }
            false => AutonomousConnection::to_member(member, STATUS_CONNECT_TIMEOUT),
        })
    }

    fn mark_unreachable(&mut self, member: &Member, report: Report) -> String {
        self.sessions.close(member.id);
        self.unreachable.insert(member.id, Instant::now());
        format!("could not look at node {}: {}", member.id, report.message)
    }
}
