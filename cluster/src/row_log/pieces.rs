//! Pieces of large entries that have come before the entries.

use serde::{Deserialize, Serialize};

use super::{Bytes, RowEntry, RowLogId, RowLogRefusal};
use crate::log_limits::LogLimits;
use crate::txn::TransactionName;

/// The pieces that wait for their entries. Beyond the size limit of one entry the oldest are dropped, and their
/// transaction is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pieces(Vec<Brought>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Brought {
    transaction: TransactionName,
    log: RowLogId,
    pieces: Vec<Bytes>,
}

impl Brought {
    fn size(&self) -> usize {
        self.pieces.iter().map(|piece| piece.0.len()).sum()
    }
}

impl Pieces {
    /// Stores a piece. Repeating it has no effect.
    pub(super) fn add(
        &mut self,
        transaction: TransactionName,
        log: RowLogId,
        number: u32,
        changes: Bytes,
        limits: &LogLimits,
    ) -> Result<(), RowLogRefusal> {
        // No entry will come for the pieces of an earlier incarnation.
        self.0.retain(|it| {
            it.transaction.coordinator != transaction.coordinator
                || it.transaction.incarnation >= transaction.incarnation
        });
        let own = |it: &Brought| it.transaction == transaction && it.log == log;
        let at = match self.0.iter().position(own) {
            Some(at) => at,
            None => {
                self.0.push(Brought { transaction, log, pieces: Vec::new() });
                self.0.len() - 1
            }
        };
        let pieces = &mut self.0[at].pieces;
        match pieces.len().cmp(&(number as usize)) {
            std::cmp::Ordering::Equal => pieces.push(changes),
            std::cmp::Ordering::Greater => {}
            std::cmp::Ordering::Less => return Err(RowLogRefusal::PiecesLost),
        }
        while self.0.iter().map(Brought::size).sum::<usize>() > limits.entry_bytes {
            self.0.remove(0);
        }
        Ok(())
    }

    /// Gives an entry all of its changes.
    pub(super) fn complete(&mut self, entry: &mut RowEntry) -> Result<(), RowLogRefusal> {
        for part in entry.parts.iter_mut().filter(|part| part.pieces > 0) {
            let own = |it: &Brought| it.transaction == entry.transaction && it.log == part.log;
            let at = self.0.iter().position(own).ok_or(RowLogRefusal::PiecesLost)?;
            let brought = self.0.remove(at);
            if brought.pieces.len() != part.pieces as usize {
                return Err(RowLogRefusal::PiecesLost);
            }
            let part = std::sync::Arc::make_mut(part);
            let rest = std::mem::take(&mut part.changes.0);
            let mut changes = Vec::with_capacity(brought.size() + rest.len());
            brought.pieces.iter().for_each(|piece| changes.extend_from_slice(&piece.0));
            changes.extend(rest);
            part.changes = Bytes(changes);
            part.pieces = 0;
        }
        Ok(())
    }
}
