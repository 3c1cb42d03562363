//! The steps of recovery on a simulated server.

use cluster::ddl_log::Fate;
use cluster::metadata::{Metadata, MetadataCommand, NodeRecord, NodeState};
use cluster::recovery::{self, Decision, Log, Peer, Prepared, Server};
use cluster::txn::{
    Answer, CoordinatorState, Gid, Incarnation, LocalOutcome, TransactionName, local_outcome,
};
use cluster::{NodeId, TokenId};

use crate::executor::Time;
use crate::postgres::{Backend, Record, decision};
use crate::process::{Error, Process, require};
use crate::world::Safeguard;

const GRACE_PERIOD: Time = 2000;
const FLUSH_TIMEOUT: Time = 1000;

impl Process {
    /// COMMIT PREPARED or ROLLBACK PREPARED on this server.
    pub async fn finish_here(&self, gid: Gid, commits: bool) -> Result<(), Error> {
        let is_busy = {
            let node = self.node();
            if !node.disk.tables.prepared.contains_key(&gid) {
                return Ok(());
            }
            let mut waiting = node.disk.waiting.iter().map(|at| &node.disk.wal[*at]);
            waiting.any(|record| matches!(record, Record::Finish(other, _) if *other == gid))
        };
        require(!is_busy, "the prepared transaction is busy")?;
        self.world.event(format_args!("node {} finishes {gid}: {commits}", self.id));
        self.commit_as(Backend::default(), Record::Finish(gid, commits)).await
    }

    /// Waits a while for the followers to have the WAL that is written now, and returns whether they do.
    pub async fn followers_have_all(&self) -> bool {
        let written = self.node().disk.wal.len();
        self.world.executor.wait_until(FLUSH_TIMEOUT, || self.node().followers_have(written)).await
    }

    /// Whether a transaction that has not ended has written the decision row of `transaction`.
    pub fn is_row_locked(&self, transaction: TransactionName) -> bool {
        let node = self.node();
        node.memory.backends.values().any(|backend| backend.decides == Some(transaction))
            || node.disk.tables.is_prepared(transaction)
    }
}

impl Log for Process {
    type Error = Error;

    async fn local_metadata(&mut self) -> Result<Metadata, Error> {
        self.step().await;
        Ok(self.applied().metadata.clone())
    }

    async fn confirmed_metadata(&mut self) -> Result<Metadata, Error> {
        self.ask_leader(None).await?;
        self.local_metadata().await
    }

    async fn propose(&mut self, command: MetadataCommand) -> Result<bool, Error> {
        self.step().await;
        self.ask_leader(Some(command)).await
    }
}

impl Server for Process {
    fn id(&self) -> NodeId {
        self.id
    }

    fn members(&self) -> Vec<Peer> {
        let peer = |node: &NodeRecord| {
            let is_active = node.state == NodeState::Active;
            Peer { id: node.id, is_active, is_down: !is_active, is_witness: false }
        };
        self.catalog.metadata.nodes().map(peer).collect()
    }

    fn has_partitions(&self, node: NodeId) -> bool {
        self.schema.placement.contains(&node)
    }

    fn has_replicas(&self) -> Result<bool, Error> {
        Ok(true)
    }

    fn is_confirmed(&self) -> bool {
        self.node().memory.is_confirmed
    }

    fn is_recognised(&self) -> Result<bool, Error> {
        Ok(self.node().memory.has_begun || !self.world.has(Safeguard::OldCopyKnowsNothing))
    }

    fn is_forgotten(&self, incarnation: Incarnation) -> bool {
        incarnation.0 <= self.node().disk.forgotten
    }

    fn prepared_changes(&self) -> Result<Vec<Gid>, Error> {
        let node = self.node();
        Ok(node.disk.tables.prepared.keys().filter(|gid| gid.token.is_some()).cloned().collect())
    }

    fn log(&self, message: &str) {
        self.world.event(format_args!("node {}: {message}", self.id));
    }

    async fn wait_for_followers(&mut self) -> Result<bool, Error> {
        Ok(!self.world.has(Safeguard::RecoveryWaitsForFollowers) || self.followers_have_all().await)
    }

    async fn local_outcome(&mut self, of: TransactionName) -> Result<LocalOutcome, Error> {
        self.step().await;
        let node = self.node();
        let state = CoordinatorState {
            incarnation: node.incarnation,
            remembers_incarnation: of.incarnation.0 > node.disk.forgotten
                || node.disk.has_inherited,
            next_xid: node.memory.last_xid + 1,
            is_running: node.memory.backends.contains_key(&of.xid),
        };
        Ok(match node.memory.has_begun {
            true => local_outcome(of, state),
            false if node.is_old_copy() => LocalOutcome::Unknown,
            false => LocalOutcome::InProgress,
        })
    }

    async fn is_prepared(&mut self, of: TransactionName) -> Result<bool, Error> {
        self.step().await;
        Ok(self.node().disk.tables.is_prepared(of))
    }

    /// The simulated servers have no tables with a log.
    async fn pending_intents(&mut self, _: NodeId) -> Result<Vec<TransactionName>, Error> {
        Ok(Vec::new())
    }

    async fn is_deciding(&mut self) -> Result<bool, Error> {
        self.step().await;
        Ok(self.node().memory.backends.values().any(|backend| backend.decides.is_some()))
    }

    async fn fate(&mut self, token: TokenId) -> Result<Option<Fate>, Error> {
        self.step().await;
        Ok(Some(self.applied().metadata.ddl().fate(token)))
    }

    async fn decisions(&mut self) -> Result<Vec<Decision>, Error> {
        self.step().await;
        Ok(self.node().disk.tables.decisions.values().cloned().collect())
    }

    async fn decision(&mut self, of: TransactionName) -> Result<Option<Decision>, Error> {
        self.step().await;
        Ok(self.node().disk.tables.decisions.get(&of).cloned())
    }

    async fn replicated_decisions(&mut self, of: NodeId) -> Result<Vec<Decision>, Error> {
        self.step().await;
        let node = self.node();
        let all =
            node.disk.replicas.get(&of).into_iter().flat_map(|it| it.tables.decisions.values());
        Ok(all.filter(|decision| decision.transaction.coordinator == of).cloned().collect())
    }

    async fn decision_as_target(&mut self, _: &Gid) -> Result<Option<bool>, Error> {
        unreachable!("no simulated node runs release 0.2.0")
    }

    async fn promise_abort(&mut self, gid: &Gid) -> Result<(), Error> {
        self.step().await;
        let transaction = gid.transaction;
        require(!self.is_row_locked(transaction), "lock timeout")?;
        if self.node().disk.tables.decisions.contains_key(&transaction) {
            return Ok(());
        }
        self.world.event(format_args!("node {} promises to abort {gid}", self.id));
        let last_xid = self.node().memory.last_xid;
        self.node().memory.promised_at.insert(transaction, last_xid);
        let backend = Backend { decides: Some(transaction), ..Backend::default() };
        self.commit_as(backend, Record::Commit(Default::default(), Some(decision(gid, false))))
            .await
    }

    async fn delete_decisions(&mut self, of: &[TransactionName]) -> Result<(), Error> {
        let mut deleted = of.to_vec();
        deleted.retain(|transaction| {
            let node = self.node();
            let (oldest, promised) =
                (node.memory.backends.keys().next(), node.memory.promised_at.get(transaction));
            oldest.zip(promised).is_none_or(|(oldest, promised)| oldest > promised)
        });
        if deleted.is_empty() {
            return Ok(());
        }
        self.step().await;
        let worker = Backend { is_worker: true, ..Backend::default() };
        self.commit_as(worker, Record::DeleteDecisions(deleted)).await
    }

    async fn list(&mut self, node: NodeId) -> Result<Vec<Prepared>, Error> {
        let list = async move |it: Process| {
            let faults = it.world.faults.borrow();
            let part = |(gid, (_, at)): (&Gid, &(_, Time))| {
                let is_old = faults.has_clock_jumped || it.now() > at + GRACE_PERIOD;
                Prepared { node, gid: gid.clone(), is_old }
            };
            Ok(it.node().disk.tables.prepared.iter().map(part).collect())
        };
        self.call(node, list).await
    }

    async fn may_omit_parts(&mut self, node: NodeId) -> Result<bool, Error> {
        let ask = async |it: Process| {
            let may_omit = !it.is_confirmed() || it.node().may_lack_commits();
            Ok(may_omit && it.world.has(Safeguard::UnconfirmedIsReported))
        };
        self.call(node, ask).await
    }

    async fn ask(&mut self, node: NodeId, gid: &Gid) -> Result<Answer, Error> {
        let gid = gid.clone();
        self.call(node, async move |mut it| recovery::answer(&mut it, &gid).await).await
    }

    async fn finish(&mut self, part: &Prepared, commits: bool) -> Result<(), Error> {
        self.step().await;
        let gid = part.gid.clone();
        self.call(part.node, async move |it| it.finish_here(gid, commits).await).await
    }
}
