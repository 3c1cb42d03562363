//! All row logs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::pieces::Pieces;
use super::{
    RowEntry, RowEntryKind, RowLog, RowLogAnswer, RowLogCommand, RowLogId, RowLogPosition,
    RowLogRefusal, Settled,
};
use crate::NodeId;
use crate::ddl_log::DdlLog;
use crate::ids::TokenId;
use crate::log_limits::LogLimits;
use crate::txn::TransactionName;

/// What row logs need to know of the rest of the metadata.
pub trait ClusterState {
    /// The limits of the metadata log.
    fn limits(&self) -> &LogLimits;
    /// The schema changes.
    fn ddl(&self) -> &DdlLog;
    /// Whether `node` is a member, in whatever state.
    fn is_member(&self, node: NodeId) -> bool;
    /// The members that have the tables, and so apply the row logs.
    fn nodes_with_schema(&self) -> Vec<NodeId>;
    /// Whether a transaction is committed by the failover of its coordinator; `None` if that has not failed over.
    fn decided_by_failover(&self, transaction: TransactionName) -> Option<bool>;
}

/// [`LogLimits::row_logs`], for shared memory, which has a place for each.
pub const MAX_ROW_LOGS: usize = LogLimits::UNSPECIFIED.row_logs;

/// All row logs, as far as the metadata log has decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowLogs {
    last_id: RowLogId,
    logs: BTreeMap<RowLogId, RowLog>,
    /// Intents that are not settled, and where they are.
    pending: Vec<(TransactionName, Vec<(RowLogId, RowLogPosition)>)>,
    #[serde(default)]
    pieces: Pieces,
}

impl RowLogs {
    /// All logs, by id.
    pub fn all(&self) -> impl Iterator<Item = (RowLogId, &RowLog)> {
        self.logs.iter().map(|(id, log)| (*id, log))
    }

    /// One log.
    pub fn get(&self, id: RowLogId) -> Option<&RowLog> {
        self.logs.get(&id)
    }

    /// The log of that name.
    pub fn named(&self, name: &str) -> Option<(RowLogId, &RowLog)> {
        self.all().find(|(_, log)| log.name() == name)
    }

    /// The transactions whose intents are not settled.
    pub fn pending(&self) -> impl Iterator<Item = TransactionName> {
        self.pending.iter().map(|(transaction, _)| *transaction)
    }

    /// Applies a command; a refusal leaves everything as it was. `metadata` is
    /// what the same log has decided about everything else.
    pub fn apply(
        &mut self,
        command: RowLogCommand,
        metadata: &impl ClusterState,
    ) -> Result<Option<RowLogAnswer>, RowLogRefusal> {
        let limits = metadata.limits();
        match command {
            RowLogCommand::Add { name } => self.add(name, limits).map(Some),
            RowLogCommand::Remove { log } => {
                self.logs.remove(&log).ok_or(RowLogRefusal::UnknownLog { log })?;
                Ok(None)
            }
            RowLogCommand::Bring { transaction, log, number, changes } => {
                self.pieces.add(transaction, log, number, changes, limits)?;
                Ok(None)
            }
            RowLogCommand::Append(RowEntry { transaction, kind: RowEntryKind::Intent, .. })
                if metadata.decided_by_failover(transaction).is_some() =>
            {
                Err(RowLogRefusal::FailedOver { node: transaction.coordinator })
            }
            RowLogCommand::Append(entry) => self.append(entry, limits).map(Some),
            RowLogCommand::Settle { transaction, by, is_committed } => {
                let is_member = |node| metadata.is_member(node);
                self.settle(transaction, by, is_committed, is_member)?;
                Ok(None)
            }
            RowLogCommand::NoteApplied { node, positions } => {
                for (log, position) in positions {
                    if let Some(log) = self.logs.get_mut(&log) {
                        log.record_applied(node, position);
                    }
                }
                self.follow(metadata);
                Ok(None)
            }
            RowLogCommand::NoteError { node, log, message } => {
                let known = self.logs.get_mut(&log).ok_or(RowLogRefusal::UnknownLog { log })?;
                known.record_error(node, message);
                Ok(None)
            }
            RowLogCommand::NoteRebuilt { node, log, overruled } => {
                let known = self.logs.get_mut(&log).ok_or(RowLogRefusal::UnknownLog { log })?;
                known.record_rebuilt(node, overruled);
                Ok(None)
            }
            RowLogCommand::Fence { log, table, token } => {
                if !is_current(metadata.ddl(), token) {
                    return Err(RowLogRefusal::TokenRevoked);
                }
                let known = self.logs.get_mut(&log).ok_or(RowLogRefusal::UnknownLog { log })?;
                known.fence(table, token);
                Ok(Some(RowLogAnswer::Fenced { tail: known.tail() }))
            }
        }
    }

    /// Follows changes of the membership and the schema; to be called after each command that is about something else.
    pub fn follow(&mut self, metadata: &impl ClusterState) {
        self.follow_failovers(metadata);
        let members = metadata.nodes_with_schema();
        for log in self.logs.values_mut() {
            // Now, while the DDL log still knows the outcomes.
            log.settle_fences(metadata.ddl());
            log.follow(&members, metadata.limits());
        }
    }

    /// Settles the intents of nodes that have failed over, like the other parts of their transactions.
    fn follow_failovers(&mut self, metadata: &impl ClusterState) {
        self.pending.retain(|(transaction, positions)| {
            let Some(is_committed) = metadata.decided_by_failover(*transaction) else {
                return true;
            };
            for (log, position) in positions {
                let Some(log) = self.logs.get_mut(log) else { continue };
                log.settle(*position, is_committed);
                if !is_committed {
                    log.record_overruled(transaction.coordinator, *position);
                }
            }
            false
        });
    }

    /// Adds a log that a table uses and that is newer than this copy of the metadata log. Its name is lost.
    pub(crate) fn add_if_missing(&mut self, log: RowLogId) {
        self.logs.entry(log).or_insert_with(|| RowLog::new(format!("restored_{}", log.0)));
        self.last_id = self.last_id.max(log);
    }

    /// Continues after an entry that is in a database and not in this copy of the log.
    pub(crate) fn advance_past(&mut self, log: RowLogId, position: RowLogPosition) {
        if let Some(log) = self.logs.get_mut(&log).filter(|log| log.tail() < position) {
            log.advance_past(position);
        }
        self.last_id = self.last_id.max(log);
    }

    fn add(&mut self, name: String, limits: &LogLimits) -> Result<RowLogAnswer, RowLogRefusal> {
        if self.named(&name).is_some() {
            return Err(RowLogRefusal::NameTaken { name });
        }
        if self.logs.len() >= limits.row_logs {
            return Err(RowLogRefusal::TooMany);
        }
        self.last_id = RowLogId(self.last_id.0 + 1);
        self.logs.insert(self.last_id, RowLog::new(name));
        Ok(RowLogAnswer::Added { log: self.last_id })
    }

    fn append(
        &mut self,
        mut entry: RowEntry,
        limits: &LogLimits,
    ) -> Result<RowLogAnswer, RowLogRefusal> {
        let transaction = entry.transaction;
        if let Some(positions) = self.accepted(&entry) {
            return Ok(RowLogAnswer::Accepted { positions });
        }
        self.pieces.complete(&mut entry)?;
        if entry.size() > limits.entry_bytes {
            return Err(RowLogRefusal::TooLarge);
        }
        for part in &entry.parts {
            let log = part.log;
            let known = self.logs.get(&log).ok_or(RowLogRefusal::UnknownLog { log })?;
            known.certify(part, entry.kind)?;
        }
        let mut positions = Vec::with_capacity(entry.parts.len());
        for part in entry.parts {
            let id = part.log;
            if let Some(log) = self.logs.get_mut(&id) {
                positions.push((id, log.push(transaction, entry.kind, part, limits)));
            }
        }
        if entry.kind == RowEntryKind::Intent {
            self.pending.push((transaction, positions.clone()));
        }
        self.enforce_limits(limits);
        Ok(RowLogAnswer::Accepted { positions })
    }

    /// Where an entry is that was accepted before.
    fn accepted(&self, entry: &RowEntry) -> Option<Vec<(RowLogId, RowLogPosition)>> {
        let position = |log| self.logs.get(&log)?.position_of(entry.transaction);
        entry.parts.iter().map(|part| Some((part.log, position(part.log)?))).collect()
    }

    fn settle(
        &mut self,
        transaction: TransactionName,
        by: NodeId,
        is_committed: bool,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Result<(), RowLogRefusal> {
        let Some(at) = self.pending.iter().position(|(whose, _)| *whose == transaction) else {
            return self.check_settled(transaction, is_committed);
        };
        if by != transaction.coordinator && is_member(transaction.coordinator) {
            return Err(RowLogRefusal::NotYours { node: by });
        }
        let (_, positions) = self.pending.remove(at);
        for (log, position) in positions {
            if let Some(log) = self.logs.get_mut(&log) {
                log.settle(position, is_committed);
            }
        }
        Ok(())
    }

    /// Checks that a repeated settlement agrees with the first.
    fn check_settled(
        &self,
        transaction: TransactionName,
        is_committed: bool,
    ) -> Result<(), RowLogRefusal> {
        let wanted = if is_committed { Settled::Committed } else { Settled::Aborted };
        let mut entries =
            self.logs.values().filter_map(|log| log.entry(log.position_of(transaction)?));
        match entries.any(|accepted| accepted.settled != wanted) {
            true => Err(RowLogRefusal::SettledOtherwise),
            false => Ok(()),
        }
    }

    /// Lets go of entries that some member has not applied, if there are too many: the log must not grow with the time
    /// that a node is down.
    fn enforce_limits(&mut self, limits: &LogLimits) {
        for log in self.logs.values_mut() {
            while log.kept().0 > limits.kept_entries && log.drop_first() {}
        }
        while self.logs.values().map(|log| log.kept().1).sum::<usize>() > limits.kept_bytes {
            let largest = self.logs.values_mut().max_by_key(|log| log.kept().1);
            if !largest.is_some_and(RowLog::drop_first) {
                return;
            }
        }
    }
}

fn is_current(ddl: &DdlLog, token: TokenId) -> bool {
    ddl.token().is_some_and(|current| current.id == token)
}
