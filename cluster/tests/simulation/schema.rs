//! Schema changes: the DDL lock, a change's transaction, and the queue that applies the log.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use cluster::ddl_log::{
    DdlCommand, DdlEntry, DdlPosition, DdlStep, DdlTail, EntryKind, Settlement, TokenHolder,
};
use cluster::metadata::MetadataCommand;
use cluster::recovery::{Log, Server};
use cluster::{NodeId, TokenId};
use serde::{Deserialize, Serialize};

use crate::coordinator::Transaction;
use crate::executor::Time;
use crate::postgres::{Backend, Partition, Record, Row, Writes};
use crate::process::{Error, Process, require};
use crate::world::Safeguard;

const WAIT_TIMEOUT: Time = 2000;
const LOCK_TIMEOUT: Time = 300;

/// What the schema changes so far have made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schema {
    /// The node of each partition.
    pub placement: Vec<NodeId>,
    /// The changes that are committed, in order.
    pub changes: Vec<TokenId>,
    /// The last entry that the DDL queue has passed.
    pub position: DdlPosition,
}

impl Schema {
    pub fn apply(&mut self, change: &Change) {
        change.transfers.iter().for_each(|it| self.placement[it.partition] = it.destination);
        self.changes.push(change.token);
    }

    fn has_applied(&self, tail: DdlTail) -> bool {
        self.position >= tail.position || self.changes.contains(&tail.token)
    }
}

/// A partition that gets another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Transfer {
    pub partition: Partition,
    pub source: NodeId,
    pub destination: NodeId,
    /// The nodes whose copies become replicas at a move's cutover; `None` for a promotion.
    pub replica_nodes: Option<Vec<NodeId>>,
}

/// A schema change. One without transfers stands for ALTER TABLE.
#[derive(Clone, Debug)]
pub struct Change {
    pub token: TokenId,
    pub transfers: Vec<Transfer>,
}

impl Change {
    pub fn of(entry: &DdlEntry) -> Change {
        let transfers = serde_json::from_str(&entry.steps[0].command).expect("transfers");
        Change { token: entry.token, transfers }
    }

    pub fn entry(&self, kind: EntryKind) -> DdlEntry {
        let command = serde_json::to_string(&self.transfers).expect("JSON");
        let step = DdlStep { user: String::new(), search_path: String::new(), command };
        DdlEntry::new(self.token, kind, 0, vec![step])
    }

    fn locks_table_on(&self, node: NodeId) -> bool {
        let is_end = |it: &Transfer| it.source == node || it.destination == node;
        self.transfers.is_empty() || self.transfers.iter().any(is_end)
    }
}

/// One node's part of a schema change.
#[derive(Clone)]
pub struct Part {
    pub change: Change,
    pub locks_table: bool,
    /// The partitions that the node gets, with their rows.
    pub attached: BTreeMap<Partition, BTreeSet<Row>>,
}

impl Process {
    /// Runs `work` with the DDL lock, when all active nodes have applied the earlier changes.
    pub async fn with_token<T>(
        &self,
        work: impl AsyncFnOnce(&mut Process) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let request = self.request_ddl_lock();
        let result = async { work(&mut self.await_ddl_lock(request).await?).await }.await;
        self.release_ddl_lock(request).await;
        result
    }

    pub fn request_ddl_lock(&self) -> TokenHolder {
        let (request, mut node) = (self.world.executor.within(0..u64::MAX), self.node());
        node.memory.ddl_requests.insert(request);
        TokenHolder { node: self.id, incarnation: node.incarnation, request }
    }

    /// Returns this process with the fencing token and the current catalogue.
    pub async fn await_ddl_lock(&self, holder: TokenHolder) -> Result<Process, Error> {
        self.ask_ddl_log(DdlCommand::StandInLine { holder }).await?;
        let mut granted = None;
        let is_granted = || {
            let applied = self.applied();
            let ddl = applied.metadata.ddl();
            granted = ddl.token().filter(|it| it.holder == holder).map(|it| (it.id, ddl.tail()));
            granted.is_some()
        };
        self.world.executor.wait_until(WAIT_TIMEOUT, is_granted).await;
        let (token, after) = granted.ok_or(Error::Refused("the DDL lock is taken"))?;
        self.reach(after).await?;
        let reach = async move |it: Process| it.reach(after).await;
        let calls: Vec<_> = self.others().into_iter().map(|it| self.request(it, reach)).collect();
        for call in calls {
            self.answer_to(call).await?;
        }
        Ok(Process { token: Some(token), after, ..self.again() })
    }

    /// Waits until this node has applied the changes up to `tail`.
    pub async fn reach(&self, tail: DdlTail) -> Result<(), Error> {
        let has_applied = || self.node().disk.tables.schema.has_applied(tail);
        let has_applied = self.world.executor.wait_until(WAIT_TIMEOUT, has_applied).await;
        require(has_applied, "an earlier change is not applied")
    }

    pub async fn release_ddl_lock(&self, holder: TokenHolder) {
        self.node().memory.ddl_requests.remove(&holder.request);
        // A lock that is not released expires.
        self.ask_ddl_log(DdlCommand::LeaveLine { holder }).await.ok();
    }

    pub async fn ask_ddl_log(&self, command: DdlCommand) -> Result<bool, Error> {
        self.clone().propose(MetadataCommand::Ddl(command)).await
    }

    /// The other nodes that are active.
    pub fn others(&self) -> Vec<NodeId> {
        let mut active = self.again().catalog.metadata.active_nodes();
        active.retain(|node| *node != self.id);
        active
    }

    /// Runs a change on all active nodes. The process has to hold the DDL lock.
    pub async fn change_schema(
        &self,
        transfers: Vec<Transfer>,
        kind: EntryKind,
    ) -> Result<(), Error> {
        let change = Change { token: self.token.expect("the DDL lock"), transfers };
        let others = self.others();
        let takes_part = |node| node == self.id || others.contains(&node);
        require(change.transfers.iter().all(|it| takes_part(it.destination)), "a node is down")?;
        let mut transaction = Transaction::begin_change(self, &change).await?;
        let work = async {
            for node in others {
                transaction.change_on(node).await?;
            }
            transaction.commit_change(kind).await
        };
        let result = work.await;
        transaction.end(result).await;
        result
    }

    /// Takes the locks of this node's part of a change, and returns what the part writes. A promotion ends the
    /// transactions that block it.
    pub async fn begin_part(&self, change: &Change) -> Result<Writes, Error> {
        require(self.is_recognised()?, "the server is not recognised")?;
        let locks_table = change.locks_table_on(self.id);
        let is_promotion = change.transfers.iter().any(|it| it.replica_nodes.is_none());
        let is_free = || {
            let mut node = self.node();
            if locks_table && is_promotion {
                node.terminate(self.now(), |backend| !backend.writes.partitions.is_empty());
            }
            node.open_writes()
                .all(|it| it.part.is_none() && (it.partitions.is_empty() || !locks_table))
        };
        require(self.world.executor.wait_until(LOCK_TIMEOUT, is_free).await, "lock timeout")?;
        let disk = &self.node().disk;
        require(!disk.tables.schema.changes.contains(&change.token), "the change is applied")?;
        let mut attached = BTreeMap::new();
        let arriving = change.transfers.iter().filter(|it| it.destination == self.id);
        for Transfer { partition, source, .. } in arriving.filter(|_| is_promotion) {
            let replica = disk.replicas.get(source).and_then(|it| it.tables.rows.get(partition));
            attached.insert(*partition, replica.ok_or(Error::Refused("no replica"))?.clone());
        }
        let part = Some(Rc::new(Part { change: change.clone(), locks_table, attached }));
        Ok(Writes { part, ..Writes::default() })
    }
}

/// Renews the DDL lock while a process of this node wants it.
pub async fn renew(process: Process) -> Result<(), Error> {
    let Some(token) = process.applied().metadata.ddl().token() else { return Ok(()) };
    if process.node().memory.ddl_requests.contains(&token.holder.request) {
        process.ask_ddl_log(DdlCommand::RenewToken { token: token.id }).await?;
    }
    Ok(())
}

/// Applies the accepted changes in order, as `pg_ext/src/workers/ddl_queue` does.
pub async fn catch_up(process: &Process) -> Result<(), Error> {
    loop {
        let (applied, position) = (process.applied(), process.again().schema.position);
        let (node, ddl) = (process.id, applied.metadata.ddl());
        let Some((at, accepted)) = ddl.after(position) else {
            if applied.is_active(node)
                && ddl.applied(node) < position
                && (!process.world.has(Safeguard::ReportedPositionIsConfirmed)
                    || process.followers_have_all().await)
            {
                process.ask_ddl_log(DdlCommand::NoteApplied { node, position }).await?;
            }
            return Ok(());
        };
        require(at.0 == position.0 + 1, "the entry is not kept any more")?;
        match accepted.settlement {
            Settlement::Pending if accepted.coordinator == node => {
                return settle(process, accepted.entry.token).await;
            }
            Settlement::Pending => return Ok(()),
            Settlement::Aborted => {}
            Settlement::Committed => run(process, &Change::of(&accepted.entry)).await?,
        }
        // Background workers commit without waiting for the followers.
        let disk = &mut process.node().disk;
        disk.wal.push(Record::PassEntry(at));
        disk.tables.apply(Record::PassEntry(at), process.now());
    }
}

/// Reports how this node's transaction has ended, which has left an intent.
async fn settle(process: &Process, token: TokenId) -> Result<(), Error> {
    let is_running = process.node().open_writes().any(|it| it.token() == Some(token));
    require(!is_running, "the transaction has not ended")?;
    let is_committed = process.again().schema.changes.contains(&token);
    if is_committed {
        require(process.followers_have_all().await, "the followers lack the commit")?;
    }
    process.ask_ddl_log(DdlCommand::Settle { token, by: process.id, is_committed }).await.map(drop)
}

/// Commits this node's part of a change, or runs the change if it has none.
async fn run(process: &Process, change: &Change) -> Result<(), Error> {
    process.step().await;
    let prepared = process.prepared_changes()?.into_iter();
    for gid in prepared.filter(|gid| gid.token == Some(change.token)) {
        process.finish_here(gid, true).await?;
    }
    if process.again().schema.changes.contains(&change.token) {
        return Ok(());
    }
    let is_move_here = |it: &Transfer| it.destination == process.id && it.replica_nodes.is_some();
    require(!change.transfers.iter().any(is_move_here), "the log does not have the rows")?;
    let writes = process.begin_part(change).await?;
    let backend = Backend { writes: writes.clone(), ..Backend::default() };
    process.commit_as(backend, Record::Commit(writes, None)).await
}
