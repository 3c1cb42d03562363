//! This server, as the protocols of `cluster::recovery` see it. Each step blocks.

use std::rc::Rc;

use cluster::ddl_log::Fate;
use cluster::metadata::{Metadata, MetadataCommand, Outcome};
use cluster::recovery::{Decision, Log, Peer, Prepared, Server};
use cluster::txn::{Answer, Gid, Incarnation, LocalOutcome, TransactionName};
use cluster::{NodeId, TokenId};
use fdw::Phase;
use pg::Report;
use pgrx::prelude::*;
use raft::{Request, Response};

use super::nodes::Sessions;
use super::{decision, local};
use crate::catalog::{Member, Registry, registry, replica_levels};
use crate::node::identity::my_identity;
use crate::node::{incarnation, log_client, outages, serving};
use crate::rpc::peers::no_such_node;
use crate::timeouts::RECOVERY_FLUSH_TIMEOUT;
use crate::txn::counters::note_recovered;
use crate::txn::sync_commit::wait;

/// This server within one transaction. What it does on other nodes is done at once.
pub struct ThisServer<'a> {
    id: NodeId,
    registry: Rc<Registry>,
    sessions: &'a mut Sessions,
}

impl<'a> ThisServer<'a> {
    /// Reads the members, and closes those of `sessions` whose nodes have left.
    pub fn new(sessions: &'a mut Sessions) -> Result<Self, Report> {
        let (id, registry) = (my_identity()?.node_id, registry()?);
        sessions.keep_only(registry.members());
        Ok(ThisServer { id, registry, sessions })
    }

    fn member(&self, node: NodeId) -> Result<Member, Report> {
        self.registry.member(node).cloned().ok_or_else(|| no_such_node(node))
    }
}

impl Log for ThisServer<'_> {
    type Error = Report;

    async fn local_metadata(&mut self) -> Result<Metadata, Report> {
        let process = if pg::session::is_background_worker() { "worker" } else { "session" };
        pg::failpoint::reach(format_args!("recovery-{process}-of-{}-reads-log", self.id));
        log_client::local_metadata()
    }

    async fn confirmed_metadata(&mut self) -> Result<Metadata, Report> {
        log_client::confirmed_metadata()
    }

    async fn propose(&mut self, command: MetadataCommand) -> Result<bool, Report> {
        Ok(log_client::propose_and_apply(command)? == Outcome::Applied)
    }
}

impl Server for ThisServer<'_> {
    fn id(&self) -> NodeId {
        self.id
    }

    fn members(&self) -> Vec<Peer> {
        let peer = |&Member { id, is_active, is_down, is_witness, .. }| Peer {
            id,
            is_active,
            is_down,
            is_witness,
        };
        self.registry.members().iter().map(peer).collect()
    }

    fn has_partitions(&self, node: NodeId) -> bool {
        let mut placements =
            self.registry.tables().iter().map(|it| self.registry.placement(it.group_id));
        placements.any(|placement| placement.unwrap_or_default().contains(&node))
    }

    fn has_replicas(&self) -> Result<bool, Report> {
        Ok(!replica_levels::levels()?.is_empty())
    }

    fn is_confirmed(&self) -> bool {
        serving::is_confirmed()
    }

    fn is_recognised(&self) -> Result<bool, Report> {
        local::is_recognised()
    }

    fn is_forgotten(&self, incarnation: Incarnation) -> bool {
        // An unreadable file leaves the decision to an operator, as does an incarnation that never existed.
        incarnation::is_forgotten(incarnation).unwrap_or(false)
    }

    fn prepared_changes(&self) -> Result<Vec<Gid>, Report> {
        Ok(local::prepared_here("sd_")?.into_iter().map(|(_, gid)| gid).collect())
    }

    fn log(&self, message: &str) {
        log!("shardman: {message}");
    }

    async fn wait_for_followers(&mut self) -> Result<bool, Report> {
        wait::wait_for_followers(RECOVERY_FLUSH_TIMEOUT)
    }

    async fn local_outcome(&mut self, of: TransactionName) -> Result<LocalOutcome, Report> {
        local::outcome_here(of)
    }

    async fn is_prepared(&mut self, of: TransactionName) -> Result<bool, Report> {
        let prefix = format!("sc_{}_{}_{}_", of.coordinator, of.incarnation.0, of.xid);
        Ok(!local::prepared_here(&prefix)?.is_empty())
    }

    async fn is_deciding(&mut self) -> Result<bool, Report> {
        decision::is_being_written()
    }

    async fn pending_intents(&mut self, of: NodeId) -> Result<Vec<TransactionName>, Report> {
        // A node knows every log that it has written.
        if of == self.id && log_client::local_row_logs()?.logs.is_empty() {
            return Ok(Vec::new());
        }
        log_client::pending_intents(of)
    }

    async fn fate(&mut self, token: TokenId) -> Result<Option<Fate>, Report> {
        match log_client::ask(&Request::Fates(vec![token]))? {
            Response::Fates(fates) => Ok(fates.into_iter().next()),
            _ => Err(log_client::unexpected_answer()),
        }
    }

    async fn decisions(&mut self) -> Result<Vec<Decision>, Report> {
        decision::decisions()
    }

    async fn decision(&mut self, of: TransactionName) -> Result<Option<Decision>, Report> {
        decision::decision_of(of)
    }

    async fn replicated_decisions(&mut self, of: NodeId) -> Result<Vec<Decision>, Report> {
        decision::replicated_decisions(of)
    }

    async fn decision_as_target(&mut self, gid: &Gid) -> Result<Option<bool>, Report> {
        decision::decision_of_lost(gid)
    }

    async fn promise_abort(&mut self, gid: &Gid) -> Result<(), Report> {
        decision::promise_abort(gid)
    }

    async fn delete_decisions(&mut self, of: &[TransactionName]) -> Result<(), Report> {
        decision::delete_decisions(of)
    }

    async fn list(&mut self, node: NodeId) -> Result<Vec<Prepared>, Report> {
        self.sessions.list(&self.member(node)?)
    }

    async fn may_omit_parts(&mut self, node: NodeId) -> Result<bool, Report> {
        self.sessions.may_omit_parts(&self.member(node)?)
    }

    async fn ask(&mut self, node: NodeId, gid: &Gid) -> Result<Answer, Report> {
        self.sessions.ask(&self.member(node)?, gid)
    }

    async fn finish(&mut self, part: &Prepared, commits: bool) -> Result<(), Report> {
        // Its commits wait for followers that receive nothing any more. That would hold up the parts on other nodes,
        // whose locks the failover needs.
        if outages::latest(part.node).phase == Phase::FailingOver {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
                format!("node {} is failing over", part.node),
            )
            .hint("This is tried again."));
        }
        self.sessions.finish(&self.member(part.node)?, &part.gid, commits)?;
        note_recovered();
        Ok(())
    }
}
