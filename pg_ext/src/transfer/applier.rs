//! Applies the decoded changes of partitions to their copies, for moves and for replicas.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use cluster::identifier::quote_identifier;
use cluster::rebalance::{Change, Relation, Tuple};
use pg::Report;
use pgrx::prelude::*;

use super::writer::{ActAs, TableWriter};
use crate::catalog::relation::find_by_name;

/// The relations that a source has described, and their copies that are open in the current transaction.
///
/// [`ChangeApplier::close`] has to be called before the transaction commits. After an error the applier is of no use.
pub struct ChangeApplier {
    /// The schema of the copies.
    schema: &'static str,
    act_as: ActAs,
    relations: HashMap<u32, Relation>,
    writers: HashMap<u32, TableWriter>,
}

impl ChangeApplier {
    /// An applier for the copies in `schema`, which takes on the role of their owners by `act_as`.
    pub fn new(schema: &'static str, act_as: ActAs) -> Self {
        ChangeApplier { schema, act_as, relations: HashMap::new(), writers: HashMap::new() }
    }

    /// Records the columns that the following changes of a relation have.
    pub fn describe(&mut self, relation: Relation) {
        if self.relations.get(&relation.id) != Some(&relation) {
            self.close_copy(relation.id);
            self.relations.insert(relation.id, relation);
        }
    }

    /// The name of the partition that the source has described under `id`.
    pub fn name(&self, id: u32) -> Result<&str, Report> {
        Ok(&self.relations.get(&id).ok_or_else(|| undescribed(id))?.name)
    }

    /// Applies a change to the copy of relation `id`. Returns false if the copy lacks the row that is changed.
    pub fn apply(&mut self, id: u32, change: &Change, owner: pg_sys::Oid) -> Result<bool, Report> {
        let (old, new) = match change {
            Change::Insert { new, .. } => (None, Some(new)),
            Change::Update { old, new, .. } => (Some(old.as_ref().unwrap_or(new)), Some(new)),
            Change::Delete { old, .. } => (Some(old), None),
            Change::Truncate { .. } => return self.truncate(id, owner).map(|()| true),
            _ => return Ok(true),
        };
        self.writer(id, owner)?.write(old, new)
    }

    /// Whether the copy of relation `id`, which has no ranges, has a row with the key of `row`.
    pub fn has_row(&mut self, id: u32, row: &Tuple, owner: pg_sys::Oid) -> Result<bool, Report> {
        self.writer(id, owner)?.has(row)
    }

    /// Closes all copies, which checks those deferrable constraints that are not deferred.
    pub fn close(&mut self) {
        self.writers.drain().for_each(|(_, writer)| writer.close());
    }

    fn close_copy(&mut self, id: u32) {
        if let Some(writer) = self.writers.remove(&id) {
            writer.close();
        }
    }

    fn truncate(&mut self, id: u32, owner: pg_sys::Oid) -> Result<(), Report> {
        // PostgreSQL empties no table that is open.
        self.close_copy(id);
        let _acting = (self.act_as)(owner);
        Ok(Spi::run(&format!("TRUNCATE {}.{}", self.schema, quote_identifier(self.name(id)?)))?)
    }

    fn writer(&mut self, id: u32, owner: pg_sys::Oid) -> Result<&mut TableWriter, Report> {
        Ok(match self.writers.entry(id) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(closed) => {
                let sent = self.relations.get(&id).ok_or_else(|| undescribed(id))?;
                let table = find_by_name(self.schema, &sent.name);
                closed.insert(TableWriter::open(table, sent, owner, self.act_as)?)
            }
        })
    }
}

fn undescribed(id: u32) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, "could not read the changes of a partition")
        .detail(format!("The source has not described relation {id}."))
}
