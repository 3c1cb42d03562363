//! Taking a node out of the cluster.

use std::time::Instant;

use cluster::NodeId;
use cluster::ddl_log::DdlCommand;
use cluster::jobs::{JobId, JobKind};
use cluster::metadata::{Metadata, MetadataCommand, Outcome, Refusal, RemovalObstacle};
use cluster::row_log::RowLogCommand;
use pg::rows::Required;
use pg::session::current_user;
use pg::wait::WaitEvent;
use pg::{OrRaise, Report, transaction, wait};
use pgrx::prelude::*;
use raft::{Request, Response};
use serde::{Deserialize, Serialize};

use super::promotion::{choose, has_committed, replicas_on};
use crate::catalog::{queries, registry};
use crate::ha::replicas;
use crate::jobs::driver::JobDriver;
use crate::jobs::errors::unknown_node;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::submit;
use crate::node::identity::my_identity;
use crate::node::log_client::{self, confirmed_metadata, propose};
use crate::node::member_list;
use crate::node::role::random_hex;
use crate::operations::moves::forget_pins_to;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::lock_ddl;
use crate::tables::replicated;
use crate::timeouts::{NODE_REMOVAL_POLL_INTERVAL, NODE_REMOVAL_QUERY_TIMEOUT};

/// The job that removes a node.
pub struct RemoveNode {
    pub node: NodeId,
    pub force: bool,
}

/// The job's saved state.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    /// Nothing was done.
    #[default]
    Beginning,
    /// The node is being removed. Its address and name are saved, since its record may be gone from the log.
    Removing { connstr: String, name: String },
    /// The node is no longer a member, and has yet to be notified.
    Telling { connstr: String, name: String },
}

impl Kind for RemoveNode {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        match driving.state::<State>()? {
            State::Beginning => {
                let record =
                    driving.metadata().node(self.node).ok_or_else(|| unknown_node(self.node))?;
                let (connstr, name) = (record.connstr.clone(), record.name.clone());
                if driving.active_nodes().iter().all(|node| *node == self.node) {
                    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
                    return Err(Report::new(code, format!("node {} is the only one", self.node))
                        .hint("A node can be removed only while another one is active. Check their states in shardman.nodes."));
                }
                transaction::in_transaction(|| self.settle_its_intent())?;
                if let Some(reason) = transaction::in_transaction(|| self.reason_to_wait(&name))? {
                    driving.set_message(&reason)?;
                    wait::pause(WaitEvent::Job, NODE_REMOVAL_POLL_INTERVAL);
                    return Ok(Next::Again);
                }
                driving.save(&State::Removing { connstr, name })?;
                Ok(Next::Again)
            }
            State::Removing { connstr, name } => {
                // The transaction only holds locks. A commit would prepare a part on the removed node, which waits
                // for followers that have left it.
                transaction::in_rolled_back_transaction(|| self.remove_from_log(&name))?;
                driving.save(&State::Telling { connstr, name })?;
                Ok(Next::Again)
            }
            State::Telling { connstr, name } => {
                transaction::in_transaction(|| forget_pins_to(self.node))?;
                let notified =
                    transaction::in_transaction(|| notify_removed(self.node, &connstr, &name));
                Ok(Next::Finished(match notified {
                    Ok(()) => String::new(),
                    Err(report) => format!(
                        "node {} was removed but could not be told: {}; it will be refused when it comes back",
                        self.node, report.message
                    ),
                }))
            }
        }
    }
}

impl RemoveNode {
    /// Settles the last schema change of a node that is given up, on its behalf: all further changes, and its failover, wait
    /// for that. The change counts as committed if another node has committed its part.
    fn settle_its_intent(&self) -> Result<(), Report> {
        let (node, metadata) = (self.node, confirmed_metadata()?);
        let pending = metadata
            .ddl()
            .pending()
            .filter(|(_, it)| it.coordinator == node && metadata.is_given_up(node));
        let Some(token) = pending.map(|(_, it)| it.entry.token) else { return Ok(()) };
        let mut is_committed = false;
        for other in registry()?.members().iter().filter(|it| it.is_active || it.is_down) {
            if !metadata.is_given_up(other.id) {
                is_committed |= has_committed(other, token, NODE_REMOVAL_QUERY_TIMEOUT)?;
            }
        }
        if !is_committed {
            // Its failover must not commit rows of a table with a log in a shape that never comes.
            for transaction in log_client::pending_intents(node)? {
                let abort = RowLogCommand::Settle { transaction, by: node, is_committed };
                propose(MetadataCommand::RowLog(abort))?;
            }
        }
        propose(MetadataCommand::Ddl(DdlCommand::Settle { token, by: node, is_committed }))
    }

    /// What the removal has to wait for. A failover comes first, since a removal makes the log forget in-sync replicas.
    fn reason_to_wait(&self, name: &str) -> Result<Option<String>, Report> {
        let (node, metadata) = (self.node, confirmed_metadata()?);
        // A pending intent holds up the DDL lock, and this job can settle it only once its node is marked down.
        if metadata.ddl().pending().is_some_and(|(_, it)| it.coordinator == node) {
            return Ok(Some(format!(
                "waits for the outcome of the last schema change of node {node}"
            )));
        }
        Ok(match metadata.removal_obstacle(node, self.force) {
            None => match self.need_for_node()? {
                None if !self.force => need_for_replicas(node, &metadata)?,
                reason => reason,
            },
            Some(RemovalObstacle::OwnFailover) if metadata.has_standby_in_sync(node) => {
                Some(format!(
                    "waits for the standby of node {node} to take over; after shardman.rm_standby({node}) its replicas are promoted"
                ))
            }
            Some(RemovalObstacle::OwnFailover) => Some(format!(
                "waits for the failover of node {node} to its replicas; see its job replace_node"
            )),
            Some(RemovalObstacle::FailoverOf(failed)) => Some(format!(
                "waits for the failover of node {failed}, whose replicas are on node {node}"
            )),
            // Any question shows whether the node is alive.
            Some(RemovalObstacle::ActiveWithReplicas) => match replicas_on(node, node)? {
                None => Some(format!(
                    "waits for node {node} to be marked down, so that its replicas are promoted"
                )),
                Some(_) => {
                    self.check_no_replica_is_lost(&metadata.in_sync_replica_nodes(node), name)?;
                    self.need_for_node()?
                }
            },
        })
    }

    /// Why the others cannot yet do without a node that is not down: for its vote, or for the outcome of a transaction that it
    /// has coordinated.
    fn need_for_node(&self) -> Result<Option<String>, Report> {
        let (node, registry) = (self.node, registry()?);
        let Some(leaving) = registry.member(node).filter(|it| !it.is_down) else { return Ok(None) };
        let has_outcomes = leaving.is_active && !self.force;
        let in_doubt = "SELECT gid FROM shardman.in_doubt WHERE coordinator = $1 AND age > '1 s'";
        let (mut answering, mut silent) = (0, None);
        for other in registry.members().iter().filter(|it| it.id != node) {
            let session = AutonomousConnection::to_member(other, NODE_REMOVAL_QUERY_TIMEOUT);
            match session.and_then(|mut session| session.ask(RemoteQuery::new(in_doubt, &[&node])))
            {
                Ok(gids) if has_outcomes && !gids.is_empty() => {
                    return Ok(Some(format!(
                        "waits for transactions of node {node} that are in doubt on node {}",
                        other.id
                    )));
                }
                Ok(_) => answering += 1,
                Err(report) => silent = Some((other.id, report.message)),
            }
        }
        // At most three vote, so two keep the majority. It cannot rest on a node that does not answer.
        let is_vote_needed = || {
            answering < 2
                && AutonomousConnection::to_member(leaving, NODE_REMOVAL_QUERY_TIMEOUT).is_ok()
        };
        Ok(silent.filter(|_| has_outcomes || is_vote_needed()).map(|(other, why)| {
            format!("waits for node {other} ({why}); start it, or cancel this job and remove that node first")
        }))
    }

    /// Refuses to remove a running node whose partitions have replicas on the nodes `in_sync`.
    fn check_no_replica_is_lost(&self, in_sync: &[NodeId], name: &str) -> Result<(), Report> {
        let node = self.node;
        let mut replicas = Vec::new();
        for replica_node in in_sync {
            // A running node takes a replica node that does not answer out of sync.
            let held = replicas_on(*replica_node, node)?.into_iter().flatten();
            replicas.extend(held.map(|replica| (replica, *replica_node)));
        }
        if choose(node, &replicas)?.is_empty() {
            return Ok(());
        }
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            format!("node \"{name}\" is running, and its partitions have replicas in sync"),
        )
        .detail(format!(
            "Removing it would lose them; promote them first, with shardman.drain_node({node}, promote => true)."
        )))
    }

    /// Removes the node's record from the log, under the DDL lock, so that no partition is placed on it meanwhile.
    fn remove_from_log(&self, name: &str) -> Result<(), Report> {
        lock_ddl()?;
        let mut others = AutonomousConnection::to_others(Some(self.node))?;
        let held = Instant::now();
        // An earlier attempt may have come as far as this.
        let holds = !self.force && registry()?.member(self.node).is_some();
        if holds {
            check_empty(self.node, name)?;
            // Running writers of replicated tables must finish with the nodes that they began with.
            replicated::block_writers()?;
        }
        // Its vote goes first: a node without a record is ignored, and of two voters no majority would be left.
        log_client::ask(&Request::RemoveMember { node: self.node })?;
        let command = MetadataCommand::RemoveNode { node: self.node };
        match log_client::ask(&Request::Propose(command))? {
            Response::Proposed {
                outcome: Outcome::Refused(Refusal::UnknownNode { .. }), ..
            } => {}
            Response::Proposed { outcome: Outcome::Applied, .. } => {}
            other => {
                let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
                let report = Report::new(code, format!("could not remove node {}", self.node));
                return Err(report.detail(format!("{other:?}")));
            }
        }
        replicated::end_writing();
        self.wait_until_unlisted(&mut others)?;
        if holds {
            log!(
                "shardman: writers of replicated tables waited {} ms for node {} to leave",
                held.elapsed().as_millis(),
                self.node
            );
        }
        Ok(())
    }

    /// Waits until no node lists the removed one, so that none places a partition on it.
    fn wait_until_unlisted(
        &self,
        others: &mut [(String, AutonomousConnection)],
    ) -> Result<(), Report> {
        member_list::wait_for_catalogs(
            || Ok(registry()?.member(self.node).is_none()),
            "the node to be gone",
        )?;
        for (name, session) in others {
            let sql = "SELECT 1 FROM shardman.node WHERE id OPERATOR(pg_catalog.=) $1";
            member_list::wait_for_catalogs(
                || Ok(session.ask(RemoteQuery::new(sql, &[&self.node]))?.is_empty()),
                &format!("node \"{name}\" to take notice of the removal"),
            )?;
        }
        Ok(())
    }
}

/// Why the others cannot yet do without the replicas on a node.
fn need_for_replicas(node: NodeId, metadata: &Metadata) -> Result<Option<String>, Report> {
    let count = replicas::partitions_needing(node, metadata)?;
    Ok((count > 0).then(|| {
        format!("waits for other nodes to get the replicas of {count} partitions that node {node} has; with force => true they are rebuilt afterwards")
    }))
}

/// Refuses to remove a node that holds partitions.
pub fn check_empty(node: NodeId, name: &str) -> Result<(), Report> {
    // Without a transaction id: the caller may go on to wait for the job.
    let held = queries::look_up::<i64>(
        "SELECT pg_catalog.count(*) FROM shardman.parts WHERE node_id OPERATOR(pg_catalog.=) $1",
        &[(node.0 as i32).into()],
    )?;
    let held = held.required("the number of partitions")?;
    if held == 0 {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        format!("node \"{name}\" holds {held} partitions"),
    )
    .hint(format!("Move them to the other nodes first, with shardman.drain_node({node}).")))
}

/// Has the node forget the cluster. Another server may have its address by now.
fn notify_removed(node: NodeId, connstr: &str, name: &str) -> Result<(), Report> {
    let mut session = AutonomousConnection::to_server(connstr, name, NODE_REMOVAL_QUERY_TIMEOUT)?;
    session.check_former_member(node)?;
    session.call("leave_cluster", &[]).map(drop)
}

/// Takes a node out of the cluster. Returns the job's id.
#[pg_extern(sql = false)]
fn rm_node(id: i32, force: bool) -> i64 {
    remove_node(NodeId::from_argument(id), force).or_raise().0 as i64
}

/// Submits the job that removes a node.
pub fn remove_node(node: NodeId, force: bool) -> Result<JobId, Report> {
    let registry = registry()?;
    let member = registry.member(node).ok_or_else(|| unknown_node(node))?;
    if !force {
        // Refuse early; the job checks again.
        check_empty(node, &member.name)?;
    }
    // The node that is removed cannot drive the job to its end.
    let me = my_identity()?.node_id;
    let others = registry.members().iter().filter(|it| it.is_active && it.id != node);
    let mut others = others.map(|member| member.id);
    let home = if me == node { others.next() } else { Some(me) };
    let home = home.ok_or_else(|| {
        let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        Report::new(code, format!("node {node} is the only node of the cluster"))
            .hint("A node can be removed only while another one is active. Check their states in shardman.nodes.")
    })?;
    let kind = JobKind::RemoveNode { node, force };
    submit::submit_as(kind, random_hex::<16>()?, current_user(), home)
}
