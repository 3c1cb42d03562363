//! One row log: its entries, and who has changed what last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Fence, RowEntryKind, RowLogPosition, RowLogRefusal, RowPart, Settled, TableFootprint};
use crate::ddl_log::DdlLog;
use crate::ids::TokenId;
use crate::log_limits::LogLimits;
use crate::txn::{Incarnation, TransactionName};
use crate::{NodeId, TableId};

/// An entry that was accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The transaction.
    pub transaction: TransactionName,
    /// What the entry changes here.
    pub part: Arc<RowPart>,
    /// The outcome of an accepted entry.
    pub settled: Settled,
}

/// When a table was last changed, by whatever key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TableMarks {
    any: RowLogPosition,
    all: RowLogPosition,
}

/// One row log. Entries stay until every member has applied them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowLog {
    name: String,
    tail: RowLogPosition,
    /// Entries up to here are gone.
    truncated: RowLogPosition,
    entries: BTreeMap<RowLogPosition, Accepted>,
    bytes: usize,
    /// The last entry that wrote a key, of those after `forgotten`.
    last_writers: BTreeMap<u64, RowLogPosition>,
    /// Each entry's transaction, and its keys if it is after `forgotten`.
    written: BTreeMap<RowLogPosition, (TransactionName, Vec<u64>)>,
    /// The positions of the entries in `written`, for the current incarnation of each node.
    accepted: BTreeMap<NodeId, (Incarnation, BTreeMap<u64, RowLogPosition>)>,
    forgotten: RowLogPosition,
    tables: BTreeMap<TableId, TableMarks>,
    fences: BTreeMap<TableId, Fence>,
    applied: BTreeMap<NodeId, RowLogPosition>,
    #[serde(rename = "troubles")]
    errors: BTreeMap<NodeId, String>,
    /// The last intent of each member that its failover has aborted, until the member has rebuilt its copies.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    overruled: BTreeMap<NodeId, RowLogPosition>,
}

impl RowLog {
    pub(super) fn new(name: String) -> Self {
        let start = RowLogPosition::default();
        RowLog {
            name,
            tail: start,
            truncated: start,
            entries: BTreeMap::new(),
            bytes: 0,
            last_writers: BTreeMap::new(),
            written: BTreeMap::new(),
            accepted: BTreeMap::new(),
            forgotten: start,
            tables: BTreeMap::new(),
            fences: BTreeMap::new(),
            applied: BTreeMap::new(),
            errors: BTreeMap::new(),
            overruled: BTreeMap::new(),
        }
    }

    /// Restarts the log after `position`. A node that has not applied that much needs a copy of the tables.
    pub(super) fn advance_past(&mut self, position: RowLogPosition) {
        let name = std::mem::take(&mut self.name);
        let (tail, truncated, forgotten) = (position, position, position);
        let overruled = std::mem::take(&mut self.overruled);
        *self = RowLog { tail, truncated, forgotten, overruled, ..RowLog::new(name) };
    }

    /// The name that the user gave the log.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The last entry, settled or not.
    pub fn tail(&self) -> RowLogPosition {
        self.tail
    }

    /// Entries up to here are gone: a node that has not applied them needs a copy.
    pub fn truncated(&self) -> RowLogPosition {
        self.truncated
    }

    /// The members whose copies may have rows of aborted intents, each with the last of these.
    pub fn overruled(&self) -> impl Iterator<Item = (NodeId, RowLogPosition)> {
        self.overruled.iter().map(|(node, position)| (*node, *position))
    }

    /// Records that a member may have committed an intent that is aborted.
    pub(super) fn record_overruled(&mut self, node: NodeId, position: RowLogPosition) {
        let last = self.overruled.entry(node).or_default();
        *last = position.max(*last);
    }

    /// Records that a member's copies have no rows of the aborted intents up to `overruled`.
    pub(super) fn record_rebuilt(&mut self, node: NodeId, overruled: RowLogPosition) {
        self.overruled.retain(|of, last| *of != node || *last > overruled);
    }

    /// The last entry that a member has applied.
    pub fn applied(&self, node: NodeId) -> RowLogPosition {
        self.applied.get(&node).copied().unwrap_or_default()
    }

    /// The applied position of each member that has reported one.
    pub fn all_applied(&self) -> impl Iterator<Item = (NodeId, RowLogPosition)> {
        self.applied.iter().map(|(node, position)| (*node, *position))
    }

    /// Members that cannot apply the log, and why.
    pub fn errors(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.errors.iter().map(|(node, message)| (*node, message.as_str()))
    }

    /// Why a member cannot apply the log.
    pub fn last_error(&self, node: NodeId) -> Option<&str> {
        self.errors.get(&node).map(String::as_str)
    }

    /// Entries that are kept, and the size of their changes.
    pub fn kept(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }

    /// The entry at a position.
    pub fn entry(&self, position: RowLogPosition) -> Option<&Accepted> {
        self.entries.get(&position)
    }

    /// Entries after a position, in order.
    pub fn after(
        &self,
        position: RowLogPosition,
    ) -> impl Iterator<Item = (RowLogPosition, &Accepted)> {
        self.entries.range(position.next()..).map(|(position, accepted)| (*position, accepted))
    }

    /// Where a transaction's entry was accepted, if it is not forgotten. Only a current incarnation retries.
    pub(super) fn position_of(&self, transaction: TransactionName) -> Option<RowLogPosition> {
        let (incarnation, positions) = self.accepted.get(&transaction.coordinator)?;
        let is_present = *incarnation == transaction.incarnation;
        positions.get(&transaction.xid).copied().filter(|_| is_present)
    }

    fn record_accepted(&mut self, transaction: TransactionName, position: RowLogPosition) {
        let TransactionName { coordinator, incarnation, xid } = transaction;
        let (known, positions) =
            self.accepted.entry(coordinator).or_insert_with(|| (incarnation, BTreeMap::new()));
        if *known < incarnation {
            *known = incarnation;
            positions.clear();
        }
        if *known == incarnation {
            positions.insert(xid, position);
        }
    }

    /// Whether an entry may be accepted: nothing that it depends on has changed.
    pub(super) fn certify(&self, part: &RowPart, kind: RowEntryKind) -> Result<(), RowLogRefusal> {
        for table in &part.footprint.tables {
            let id = table.table;
            if self.fences.get(&id).is_some_and(|fence| !fence.admits(table.shape, kind)) {
                return Err(RowLogRefusal::SchemaChanged { table: id });
            }
            if let Some(position) = self.conflict(table)? {
                return Err(RowLogRefusal::Conflict {
                    log: self.name.clone(),
                    table: id,
                    position,
                });
            }
        }
        Ok(())
    }

    /// An entry that changed what the transaction depends on after it looked.
    fn conflict(&self, table: &TableFootprint) -> Result<Option<RowLogPosition>, RowLogRefusal> {
        let marks = self.tables.get(&table.table).copied().unwrap_or_default();
        for base in table.all_read.iter().chain(&table.all_written) {
            if marks.any > *base {
                return Ok(Some(marks.any));
            }
        }
        for (base, key) in table.keys() {
            if base < self.forgotten && marks.any > base {
                return Err(RowLogRefusal::TooOld { log: self.name.clone() });
            }
            let writer = self.last_writers.get(&key).copied();
            let last = writer.unwrap_or_default().max(marks.all);
            if last > base {
                return Ok(Some(last));
            }
        }
        for (base, hashes) in &table.excluded {
            // The transaction that declared these hashes may have written another table.
            if *base < self.forgotten {
                return Err(RowLogRefusal::TooOld { log: self.name.clone() });
            }
            let last = hashes.iter().filter_map(|hash| self.last_writers.get(hash)).max();
            if let Some(last) = last.filter(|last| *last > base) {
                return Ok(Some(*last));
            }
        }
        Ok(None)
    }

    /// Appends a certified entry.
    pub(super) fn push(
        &mut self,
        transaction: TransactionName,
        kind: RowEntryKind,
        part: Arc<RowPart>,
        limits: &LogLimits,
    ) -> RowLogPosition {
        let position = self.tail.next();
        self.tail = position;
        let mut keys = BTreeSet::new();
        for table in part.footprint.tables.iter().filter(|table| table.writes()) {
            let marks = self.tables.entry(table.table).or_default();
            marks.any = position;
            if table.all_written.is_some() {
                marks.all = position;
            }
            keys.extend(table.keys().map(|(_, key)| key).chain(table.declared.iter().copied()));
        }
        for key in &keys {
            self.last_writers.insert(*key, position);
        }
        self.written.insert(position, (transaction, keys.into_iter().collect()));
        self.record_accepted(transaction, position);
        self.forget_keys(limits.remembered_keys);
        self.bytes += part.changes.0.len();
        let settled = match kind {
            RowEntryKind::Complete => Settled::Committed,
            RowEntryKind::Intent => Settled::Pending,
        };
        self.entries.insert(position, Accepted { transaction, part, settled });
        position
    }

    /// Forgets the oldest keys if there are too many. Their transactions are remembered longer, since a proposer that
    /// got no answer retries, however many keys were written meanwhile.
    fn forget_keys(&mut self, remembered: usize) {
        while self.last_writers.len() > remembered {
            let mut known = self.written.range_mut(self.forgotten.next()..);
            let Some((position, (_, keys))) = known.next() else { return };
            let (position, keys) = (*position, std::mem::take(keys));
            self.forget(position, keys);
        }
        while self.written.len() > remembered {
            let Some((position, (whose, keys))) = self.written.pop_first() else { return };
            if self.position_of(whose) == Some(position)
                && let Some((_, positions)) = self.accepted.get_mut(&whose.coordinator)
            {
                positions.remove(&whose.xid);
            }
            self.forget(position, keys);
        }
    }

    fn forget(&mut self, position: RowLogPosition, keys: Vec<u64>) {
        for key in keys {
            if self.last_writers.get(&key) == Some(&position) {
                self.last_writers.remove(&key);
            }
        }
        self.forgotten = self.forgotten.max(position);
    }

    /// Records how an intent ended.
    pub(super) fn settle(&mut self, position: RowLogPosition, is_committed: bool) {
        let Some(accepted) = self.entries.get_mut(&position) else { return };
        if is_committed {
            accepted.settled = Settled::Committed;
            return;
        }
        accepted.settled = Settled::Aborted;
        // Nobody will make its changes.
        let mut bare = (*accepted.part).clone();
        self.bytes -= std::mem::take(&mut bare.changes.0).len();
        accepted.part = Arc::new(bare);
    }

    /// Nothing about the table is accepted during the schema change.
    pub(super) fn fence(&mut self, table: TableId, token: TokenId) {
        let fence = self.fences.entry(table).or_default();
        fence.token = Some(token);
    }

    pub(super) fn record_applied(&mut self, node: NodeId, position: RowLogPosition) {
        let reached = self.applied.entry(node).or_default();
        *reached = position.min(self.tail).max(*reached);
    }

    pub(super) fn record_error(&mut self, node: NodeId, message: Option<String>) {
        match message {
            Some(message) => self.errors.insert(node, message),
            None => self.errors.remove(&node),
        };
    }

    /// Applies the outcomes of schema changes to the fences.
    pub(super) fn settle_fences(&mut self, ddl: &DdlLog) {
        self.fences.values_mut().for_each(|fence| fence.settle(ddl));
    }

    /// Forgets removed members, and entries that all members have applied.
    pub(super) fn follow(&mut self, members: &[NodeId], limits: &LogLimits) {
        self.applied.retain(|node, _| members.contains(node));
        self.errors.retain(|node, _| members.contains(node));
        self.overruled.retain(|node, _| members.contains(node));
        let Some(slowest) = members.iter().map(|node| self.applied(*node)).min() else { return };
        while self.truncated < slowest
            && (self.entries.len() > limits.spare_entries || self.bytes > limits.spare_bytes)
            && self.drop_first()
        {}
    }

    /// Drops the oldest entry, unless it is an unsettled intent.
    pub(super) fn drop_first(&mut self) -> bool {
        let Some(first) = self.entries.first_entry() else { return false };
        if first.get().settled == Settled::Pending {
            return false;
        }
        self.truncated = *first.key();
        self.bytes -= first.remove().part.changes.0.len();
        true
    }
}
