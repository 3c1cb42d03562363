//! What recovery asks of the server on which it runs.

use crate::ddl_log::Fate;
use crate::metadata::{Metadata, MetadataCommand};
use crate::txn::{Answer, Gid, Incarnation, Listing, LocalOutcome, TransactionName};
use crate::{NodeId, TokenId};

/// Why a step has failed.
pub trait Failure {
    /// The text for the server's log.
    fn message(&self) -> &str;
    /// Whether a node is unreachable, rather than that it has failed a request.
    fn is_unreachable(&self) -> bool;
}

/// A member as the server's catalogue lists it, which may lag behind the metadata log.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// The member's node id.
    pub id: NodeId,
    /// Whether it is a full member that is up.
    pub is_active: bool,
    /// Whether it is marked down.
    pub is_down: bool,
    /// Whether it only votes.
    pub is_witness: bool,
}

/// A prepared part of a transaction, as its node has listed it.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// The node on which the part is prepared.
    pub node: NodeId,
    /// The part's name.
    pub gid: Gid,
    /// Whether the part is so old that no backend is expected to finish it soon.
    pub is_old: bool,
}

/// A row of `shardman.commit_decision`.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The transaction that was decided.
    pub transaction: TransactionName,
    /// The nodes that have prepared parts of the transaction.
    pub participants: Vec<NodeId>,
    /// False for a promise to abort.
    pub is_commit: bool,
}

/// A server's access to the metadata log.
pub trait Log {
    /// The error of any step.
    type Error: Failure;

    /// The metadata as far as this node has applied the log.
    async fn local_metadata(&mut self) -> Result<Metadata, Self::Error>;
    /// The metadata with everything that was committed before the call.
    async fn confirmed_metadata(&mut self) -> Result<Metadata, Self::Error>;
    /// Appends a command, and returns when this node has applied it. False if the log refuses it.
    async fn propose(&mut self, command: MetadataCommand) -> Result<bool, Self::Error>;
}

/// The steps of recovery. Those without a node concern this server.
pub trait Server: Log {
    /// This server's node.
    fn id(&self) -> NodeId;
    /// All members.
    fn members(&self) -> Vec<Peer>;
    /// Whether the shard map has a partition on the node.
    fn has_partitions(&self, node: NodeId) -> bool;
    /// Whether any table is to have replicas.
    fn has_replicas(&self) -> Result<bool, Self::Error>;
    /// Whether a majority has confirmed this server's copy of the metadata log since its start.
    fn is_confirmed(&self) -> bool;
    /// Whether the cluster has recognised this data directory as its node's.
    fn is_recognised(&self) -> Result<bool, Self::Error>;
    /// Whether an incarnation belongs to a server that this one, a copy, has replaced.
    fn is_forgotten(&self, incarnation: Incarnation) -> bool;
    /// The parts of schema changes that are prepared.
    fn prepared_changes(&self) -> Result<Vec<Gid>, Self::Error>;
    /// Writes a line to the server's log.
    fn log(&self, message: &str);

    /// Waits briefly until the followers in sync have all WAL that is flushed now. Returns whether they do.
    async fn wait_for_followers(&mut self) -> Result<bool, Self::Error>;
    /// What became of a transaction that this node coordinates.
    async fn local_outcome(&mut self, of: TransactionName) -> Result<LocalOutcome, Self::Error>;
    /// Whether a part of the transaction is prepared.
    async fn is_prepared(&mut self, of: TransactionName) -> Result<bool, Self::Error>;
    /// Whether a transaction has written a decision row that is not visible yet.
    async fn is_deciding(&mut self) -> Result<bool, Self::Error>;
    /// A node's transactions whose intents in row logs are not settled, as a majority knows now.
    async fn pending_intents(&mut self, of: NodeId) -> Result<Vec<TransactionName>, Self::Error>;
    /// What the metadata log has decided about a schema change.
    async fn fate(&mut self, token: TokenId) -> Result<Option<Fate>, Self::Error>;

    /// All decision rows that are committed now.
    async fn decisions(&mut self) -> Result<Vec<Decision>, Self::Error>;
    /// The decision row of one transaction.
    async fn decision(&mut self, of: TransactionName) -> Result<Option<Decision>, Self::Error>;
    /// The decision rows of another node that have come with the changes of its partitions.
    async fn replicated_decisions(&mut self, of: NodeId) -> Result<Vec<Decision>, Self::Error>;
    /// Whether a transaction of a failed node is committed by [`Self::replicated_decisions`]; `None` unless this node has
    /// been its promotion target. Only for a log of release 0.2.0, which cannot record the outcome of a failover.
    async fn decision_as_target(&mut self, gid: &Gid) -> Result<Option<bool>, Self::Error>;
    /// Writes a promise that no part of a transaction will be committed, unless one is. Waits for a PREPARE that is
    /// under way.
    async fn promise_abort(&mut self, gid: &Gid) -> Result<(), Self::Error>;
    /// Deletes decision rows. A promise stays while its PREPARE may still come.
    async fn delete_decisions(&mut self, of: &[TransactionName]) -> Result<(), Self::Error>;

    /// The parts that are prepared on a node.
    async fn list(&mut self, node: NodeId) -> Result<Vec<Prepared>, Self::Error>;
    /// Whether a part that a node does not list may turn out to be prepared: its followers lack the part's end, or the
    /// server is a standby or an old copy.
    async fn may_omit_parts(&mut self, node: NodeId) -> Result<bool, Self::Error>;
    /// Has a node run [`super::answer`].
    async fn ask(&mut self, node: NodeId, gid: &Gid) -> Result<Answer, Self::Error>;
    /// Commits a part on its node, or rolls it back. Succeeds if it is finished already.
    async fn finish(&mut self, part: &Prepared, commits: bool) -> Result<(), Self::Error>;
}

/// Lists a node's parts, and records in the listing what decisions they still need.
pub(super) async fn survey<S: Server>(
    server: &mut S,
    node: NodeId,
    listing: &mut Listing,
) -> Result<Vec<Prepared>, S::Error> {
    // Asked before the list, for a server that is promoted or recognised meanwhile, and after it, since a node
    // records an unconfirmed commit before the part leaves its list.
    let may_have_omitted = server.may_omit_parts(node).await?;
    let found = server.list(node).await?;
    if may_have_omitted || server.may_omit_parts(node).await? {
        listing.record_unconfirmed(node);
    }
    listing.note(node, found.iter().map(|part| part.gid.transaction));
    Ok(found)
}

/// The member with an id.
pub(super) fn member(members: &[Peer], id: NodeId) -> Option<&Peer> {
    members.iter().find(|member| member.id == id)
}
