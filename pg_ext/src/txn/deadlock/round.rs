//! Asking all nodes for their lock waits.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::deadlock::{Deadlock, NodeReport};
use pg::Report;
use pg::json::read_answer;
use pg::rows::parse_first;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::victim;
use crate::catalog::{Member, registry};
use crate::node::identity::my_identity_if_any;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::autonomous_pool::AutonomousPool;
use crate::timeouts::{STATUS_CONNECT_TIMEOUT, STATUS_QUERY_TIMEOUT, STATUS_RETRY_INTERVAL};

/// The query for a node's locks.
const LOCKS: &str = "SELECT shardman.local_locks()::pg_catalog.text";

/// Sessions with the other nodes, kept from round to round.
#[derive(Default)]
pub struct Observers {
    sessions: AutonomousPool,
    unreachable: HashMap<NodeId, Instant>,
}

/// The answers of all nodes to one query.
#[derive(Default)]
pub struct Answers {
    /// The value from each node that answered, including this one.
    pub answers: Vec<(NodeId, String)>,
    /// A message for each node that did not answer.
    pub errors: Vec<String>,
}

/// The lock waits of all nodes.
#[derive(Default)]
pub struct Round {
    /// The report of each node that answered, including this one.
    pub reports: Vec<NodeReport>,
    /// A message for each node that did not answer.
    pub errors: Vec<String>,
}

impl Observers {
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

    /// All nodes' lock waits. Must run in a transaction with a snapshot, a new
    /// one for each round.
    pub fn collect_waits(&mut self) -> Result<Round, Report> {
        let Answers { answers, errors } = self.ask_all(LOCKS)?;
        let reports =
            answers.iter().map(|(_, text)| read_answer(text)).collect::<Result<_, _>>()?;
        Ok(Round { reports, errors })
    }

    /// Asks all nodes at the same time for the one value of a query. Must run
    /// in a transaction with a snapshot.
    pub fn ask_all(&mut self, question: &str) -> Result<Answers, Report> {
        self.ask_all_within(question, STATUS_QUERY_TIMEOUT)
    }

    /// Like [`ask_all`](Self::ask_all), with a timeout of the caller's choice.
    pub fn ask_all_within(&mut self, question: &str, timeout: Duration) -> Result<Answers, Report> {
        let mut all = Answers::default();
        let Some(identity) = my_identity_if_any()? else { return Ok(all) };
        let registry = registry()?;
        self.sessions.keep_only(registry.members());
        let mut asked = Vec::new();
        for member in registry.members().iter().filter(|member| member.id != identity.node_id) {
            if self.is_unreachable(member.id) {
                continue;
            }
            match self.session(member).and_then(|session| session.send(question)) {
                Ok(ticket) => asked.push((member, ticket)),
                Err(report) => all.errors.push(self.mark_unreachable(member, report)),
            }
        }
        let deadline = Instant::now() + timeout;
        let own = Spi::get_one::<String>(question)?.unwrap_or_default();
        all.answers.push((identity.node_id, own));
        for (member, ticket) in asked {
            match self.answer(member, ticket, question, deadline) {
                Ok(text) => all.answers.push((member.id, text)),
                Err(report) => all.errors.push(self.mark_unreachable(member, report)),
            }
        }
        Ok(all)
    }

    /// Ends the wait of a deadlock's victim, on whatever node it is. False if
    /// that wait is over or being ended.
    pub fn end(&mut self, deadlock: &Deadlock, me: NodeId) -> Result<bool, Report> {
        let (node, pid, since) = deadlock.wait_to_end();
        let detail = deadlock.detail();
        if node == me {
            return Ok(victim::end_wait(pid, since, &detail));
        }
        let Some(session) = self.sessions.find(node) else { return Ok(false) };
        let detail = quote_literal(&detail);
        let sql = format!("SELECT shardman.end_wait({pid}, {since}, {detail})");
        let ticket = session.send(&sql)?;
        let rows = session.receive(ticket, &sql, Some(Instant::now() + STATUS_QUERY_TIMEOUT))?;
        parse_first(&rows)
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.get(&node).is_some_and(|since| since.elapsed() < STATUS_RETRY_INTERVAL)
    }

    fn session(&mut self, member: &Member) -> Result<&mut AutonomousConnection, Report> {
        self.sessions.get(member, |member| {
            AutonomousConnection::open_member_session_within(member, STATUS_CONNECT_TIMEOUT)
        })
    }

    fn answer(
        &mut self,
        member: &Member,
        ticket: u64,
        question: &str,
        deadline: Instant,
    ) -> Result<String, Report> {
        let rows = self.session(member)?.receive(ticket, question, Some(deadline))?;
        Ok(parse_first::<Option<String>>(&rows)?.unwrap_or_default())
    }

    fn mark_unreachable(&mut self, member: &Member, report: Report) -> String {
        self.sessions.close(member.id);
        self.unreachable.insert(member.id, Instant::now());
        format!("could not look at node {}: {}", member.id, report.message)
    }
}
