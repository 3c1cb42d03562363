//! A node that was started asks the others who it was, before it votes or
//! accepts anything: a data directory that was restored from an old copy has
//! forgotten votes that it gave and entries that it has acknowledged, and a
//! majority may have counted on them.
//!
//! The log knows the last incarnation of every member, and a data directory knows the incarnations that it has run. If
//! it lacks the log's, it is a copy. The leader also knows how much of the log the node had, which reveals a copy made
//! within one incarnation.
//!
//! A copy may be started beside the server that it was made of. So those who are
//! asked look who answers at the address that they have for the node: only the
//! server that runs there is the node, and while none does, nobody takes its place.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::restored_server::Claim;
use cluster::txn::Incarnation;
use cluster::{Identity, NodeId};
use tokio::task::JoinSet;

use super::service::{Server, Surroundings};
use crate::error::RaftError;
use crate::event::{Announcer, Level};
use crate::local::{RaftState, RaftStatus};
use crate::network::{Acquaintance, Ask, Gatekeeper, Lane, Peers, Reply, ask};
use crate::store::{Owner, Recollection, StoreFile};
use crate::timing::Timing;
use crate::type_config::{Membership, StoredMembership, node_id, raft_id};

/// The pause between two rounds of questions.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for one answer to an introduction.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for probing which server answers at a node's address.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the others take a server for.
pub(super) enum Recognised {
    /// The node as it was.
    AsNode,
    /// The node from now on, with a copy of its data directory.
    AsCopy,
}

/// A node whose Raft does not run yet.
pub(super) struct Newcomer {
    pub(super) identity: Arc<Identity>,
    pub(super) peers: Arc<Peers>,
    pub(super) gatekeeper: Arc<Gatekeeper>,
    pub(super) file: StoreFile,
    pub(super) timing: Timing,
    /// The other members, and where they are reached.
    pub(super) others: Vec<(NodeId, String)>,
    /// What the server says if the others take its data directory for a copy.
    pub(super) claim: Claim,
    recollection: Recollection,
    is_copy: bool,
    incarnation: Incarnation,
}

impl Newcomer {
    /// Opens the store.
    pub(super) fn open(
        identity: Identity,
        surroundings: &Surroundings,
        announcer: &Arc<Announcer>,
    ) -> Result<Self, RaftError> {
        Self::open_in(&surroundings.dir, identity, surroundings, announcer)
    }

    /// Opens the store in `dir`.
    pub(super) fn open_in(
        dir: &Path,
        identity: Identity,
        surroundings: &Surroundings,
        announcer: &Arc<Announcer>,
    ) -> Result<Self, RaftError> {
        let file = StoreFile::open(dir, &Owner::of(&identity));
        let file = file.map_err(RaftError::storage)?;
        let recollection = file.recollect().map_err(RaftError::storage)?;
        let peers = Peers::new(
            surroundings.connector.clone(),
            &identity,
            surroundings.credentials.clone(),
            surroundings.timing.connect,
            surroundings.server.incarnation,
            announcer.clone(),
        );
        let Server { incarnation, left, is_copy, .. } = &*surroundings.server;
        let me = identity.node_id;
        Ok(Newcomer {
            peers: Arc::new(peers),
            gatekeeper: Arc::default(),
            file,
            timing: surroundings.timing.clone(),
            others: others(me, &surroundings.server.others, &recollection.membership),
            claim: Claim { node: me, incarnation: *incarnation, left: left.clone() },
            recollection,
            is_copy: *is_copy,
            incarnation: *incarnation,
            identity: Arc::new(identity),
        })
    }

    /// Waits until a majority of the voters, this node among them if it is one,
    /// takes it for what it is. `Removed` is final; after `Copy` and `OldCopy` it may be
    /// taken back ([`Newcomer::be_taken_back`]).
    pub(super) async fn be_recognised(
        &self,
        surroundings: &Surroundings,
        announcer: &Announcer,
    ) -> Result<Recognised, RaftError> {
        let me = self.identity.node_id;
        if self.is_copy {
            // A standby whose turn it is gets the place at once.
            return self.ask_once().await.map(|()| Recognised::AsCopy);
        }
        let server = &surroundings.server;
        if !server.has_run(self.recollection.incarnation_of(me), announcer).await {
            return Err(RaftError::OldCopy { node: me });
        }
        // A member that has lost its log; one that joins knows nobody.
        if self.recollection.is_empty() && !self.others.is_empty() {
            return Err(RaftError::OldCopy { node: me });
        }
        let mut membership = self.recollection.membership.clone();
        let own_address = address_of(membership.membership(), me);
        if let Some(address) = &own_address
            && is_majority(&membership, &BTreeSet::from([me]))
        {
            // Nobody else is asked.
            let found = incarnation_at(&self.peers, &self.identity, (me, address)).await;
            self.check_address(&membership, found)?;
        }
        let (mut known_by, mut reported) = (BTreeSet::from([me]), None);
        while !is_majority(&membership, &known_by) {
            let mut asked = self.ask_all(&membership);
            let mut is_at_address = true;
            while let Some(answer) = asked.join_next().await {
                let Ok((node, answer)) = answer else { continue };
                match answer {
                    Some(Ok(acquaintance)) => {
                        let found = match acquaintance.has_looked {
                            true => acquaintance.at_address,
                            false => Some(self.incarnation),
                        };
                        self.check_address(&acquaintance.membership, found)?;
                        if found.is_none() {
                            is_at_address = false;
                        } else if !server.has_run(acquaintance.incarnation, announcer).await
                            || !self.has_log(&acquaintance)
                        {
                            return Err(RaftError::OldCopy { node: me });
                        } else {
                            known_by.insert(node);
                        }
                        if acquaintance.membership.log_id() > membership.log_id() {
                            membership = acquaintance.membership;
                        }
                    }
                    Some(Err(e @ RaftError::Removed { node })) if node == me => return Err(e),
                    Some(Err(_)) | None => {}
                }
            }
            // Everybody who answers at all is heard: the leader knows most.
            if is_majority(&membership, &known_by) {
                break;
            }
            if reported.replace(is_at_address) != Some(is_at_address) {
                let address = address_of(membership.membership(), me);
                let message = match address.filter(|_| !is_at_address) {
                    None => format!("node {me} waits until a majority knows its data directory"),
                    Some(address) => format!(
                        "node {me} waits: the cluster looks for it at {address}, and nobody answers there"
                    ),
                };
                announcer.log(Level::Log, message);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(Recognised::AsNode)
    }

    /// Refused if another server answers where the cluster looks for this node.
    fn check_address(
        &self,
        membership: &StoredMembership,
        found: Option<Incarnation>,
    ) -> Result<(), RaftError> {
        if found.is_none_or(|incarnation| incarnation == self.incarnation) {
            return Ok(());
        }
        let node = self.identity.node_id;
        let address = address_of(membership.membership(), node).unwrap_or_default();
        Err(RaftError::Copy { node, address })
    }

    /// Asks everybody else at the same time.
    #[allow(clippy::type_complexity)]
    fn ask_all(
        &self,
        membership: &StoredMembership,
    ) -> JoinSet<(NodeId, Option<Result<Acquaintance, RaftError>>)> {
        let mut asked = JoinSet::new();
        for (id, node) in membership.nodes() {
            let (node, connstr) = (node_id(*id), node.addr.clone());
            if node == self.identity.node_id {
                continue;
            }
            let (peers, identity) = (self.peers.clone(), self.identity.clone());
            asked.spawn(async move {
                let peer = (node, connstr.as_str());
                let limit = INTRODUCTION_TIMEOUT;
                let asked = ask(&peers, &identity, peer, Lane::Raft, Ask::Introduce, limit);
                let answer = match tokio::time::timeout(limit, asked).await {
                    Ok(Ok(Ok(Reply::Introduced(acquaintance)))) => Some(Ok(acquaintance)),
                    Ok(Ok(Err(refusal))) => Some(Err(refusal)),
                    _ => None,
                };
                (node, answer)
            });
        }
        asked
    }

    /// Whether this data directory has as much of the log as a peer has sent it.
    fn has_log(&self, known: &Acquaintance) -> bool {
        // A leader that is none any more may have seen what was cut off since.
        let is_outdated = known.term < self.recollection.term;
        let has_log = known.matched.is_none_or(|at| at <= self.recollection.last_log);
        has_log || is_outdated
    }

    /// Serves a frame: others may have been started, too. Nothing else is served
    /// yet.
    pub(super) async fn receive(&self, frame: &[u8], announcer: &Announcer) -> Reply {
        let found = &self.recollection;
        match self.gatekeeper.admit(frame, &self.identity, &found.metadata) {
            Ok((from, Ask::Introduce)) => {
                let at_address = match address_of(found.membership.membership(), from) {
                    Some(address) => {
                        incarnation_at(&self.peers, &self.identity, (from, &address)).await
                    }
                    None => None,
                };
                Reply::Introduced(Acquaintance {
                    incarnation: found.incarnation_of(from),
                    matched: None,
                    term: found.term,
                    membership: found.membership.clone(),
                    at_address,
                    has_looked: true,
                })
            }
            Ok((_, Ask::WhoIsThere)) => Reply::Incarnation(self.incarnation),
            Ok(_) => Reply::Refused(RaftError::Unrecognised { node: self.identity.node_id }),
            Err(e) => {
                announcer.log_refusal(format!("refused a message of another node: {e}"));
                Reply::Refused(e)
            }
        }
    }

    /// Serves a frame while this server is fenced. It only reports its incarnation, which decides whether it may
    /// replace the node.
    pub(super) fn receive_fenced(&self, frame: &[u8], reason: RaftError) -> Reply {
        match self.gatekeeper.admit(frame, &self.identity, &self.recollection.metadata) {
            Ok((_, Ask::WhoIsThere)) => Reply::Incarnation(self.incarnation),
            _ => Reply::Refused(reason),
        }
    }

    /// The status of a node that is not recognised yet.
    pub(super) fn status(&self) -> RaftStatus {
        RaftStatus {
            cluster_id: Some(self.identity.cluster_id.clone()),
            node_id: Some(self.identity.node_id),
            ..RaftStatus::only(RaftState::Unrecognised)
        }
    }
}

impl Server {
    /// Whether this data directory has run `incarnation`, if there is one. While that cannot be read the node waits, as
    /// it does for a majority: taken for a copy, it would discard its log.
    pub(super) async fn has_run(
        &self,
        incarnation: Option<Incarnation>,
        announcer: &Announcer,
    ) -> bool {
        let Some(incarnation) = incarnation else { return true };
        let mut is_reported = false;
        loop {
            match (self.remembers)(incarnation) {
                Ok(has_run) => return has_run,
                Err(_) if is_reported => {}
                Err(error) => announcer.log(
                    Level::Warning,
                    format!("could not read this server's incarnations: {error}"),
                ),
            }
            is_reported = true;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The members that the database knows, or else the log.
fn others(
    me: NodeId,
    listed: &[(NodeId, String)],
    membership: &StoredMembership,
) -> Vec<(NodeId, String)> {
    let logged = membership.nodes().map(|(id, node)| (node_id(*id), node.addr.clone()));
    let known = if listed.is_empty() { logged.collect() } else { listed.to_vec() };
    known.into_iter().filter(|(node, _)| *node != me).collect()
}

/// Where a member of the log is reached.
pub(super) fn address_of(membership: &Membership, node: NodeId) -> Option<String> {
    membership.get_node(&raft_id(node)).map(|node| node.addr.clone())
}

/// The incarnation of the server that answers at a node's address, if one does.
pub(super) async fn incarnation_at(
    peers: &Peers,
    identity: &Identity,
    peer: (NodeId, &str),
) -> Option<Incarnation> {
    // Not in Raft's lane, which is full of what it has sent to the node in vain.
    let asked = ask(peers, identity, peer, Lane::Forward, Ask::WhoIsThere, PROBE_TIMEOUT);
    match tokio::time::timeout(PROBE_TIMEOUT, asked).await {
        Ok(Ok(Ok(Reply::Incarnation(incarnation)))) => Some(incarnation),
        _ => None,
    }
}

/// Whether these are a majority of the voters, of both groups while one replaces the other. A log without voters has
/// not begun.
fn is_majority(membership: &StoredMembership, nodes: &BTreeSet<NodeId>) -> bool {
    membership.membership().get_joint_config().iter().all(|voters| {
        let here = nodes.iter().filter(|node| voters.contains(&raft_id(**node))).count();
        voters.is_empty() || here > voters.len() / 2
    })
}
