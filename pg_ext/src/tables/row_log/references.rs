//! What foreign keys between tables of one log make a transaction depend on.
//!
//! PostgreSQL checks them on the writer's node, with the rows as they are there. So a transaction that references a row
//! declares that in the log, and must not have missed its deletion; one that deletes a row declares that, and must not
//! have missed a reference to it. Of two that have not seen each other the second is refused. Many may refer to the
//! same row at a time, and change columns of it that are in no unique key.

use std::collections::BTreeSet;

use cluster::TableId;
use pg::lists::cells;
use pg::strings::text_of;
use pg::{Report, compat};
use pgrx::prelude::*;

use super::keys::{Column, hash_of, seed, values_of};
use crate::catalog::registry;
use crate::catalog::value_hash::ValueHash;

/// Foreign keys of a table, and those that others have to it.
pub struct References {
    own: Vec<Reference>,
    of_others: Vec<Reference>,
}

/// A foreign key, by its columns in the table at hand.
struct Reference {
    seed: u64,
    columns: Vec<Column>,
    /// Places of the columns whose types have no hash. With any, different keys hash alike.
    unhashed: Vec<usize>,
}

/// What some rows refer to, and what others can refer to in them.
#[derive(Default)]
pub struct Referred {
    to: BTreeSet<u64>,
    by: BTreeSet<u64>,
    /// The hashes in `to` and `by` that stand for several keys: the same hash before and after a statement does not
    /// show that the key has stayed.
    ambiguous: BTreeSet<u64>,
}

/// A statement's effects on foreign keys, as hashes.
pub struct Change {
    /// The hashes that the transaction declares in the log.
    pub declared: Vec<u64>,
    /// The hashes that no entry unseen by the transaction may have declared.
    pub excluded: Vec<u64>,
}

impl References {
    /// Reads the foreign keys from and to an open relation.
    ///
    /// # Safety
    /// `relation` is open and locked.
    #[allow(unsafe_code)]
    pub unsafe fn of(relation: pg_sys::Relation) -> Result<Self, Report> {
        let mut references = References { own: Vec::new(), of_others: Vec::new() };
        // SAFETY: `relation` is open and locked; lists of the relation cache are read before anything else may change
        // them.
        unsafe {
            let mut others = Vec::new();
            for trigger in
                (*relation).trigdesc.as_ref().into_iter().flat_map(|it| fdw::triggers_in(it))
            {
                let is_of_referred =
                    pg_sys::RI_FKey_trigger_type(trigger.tgfoid) == pg_sys::RI_TRIGGER_PK as i32;
                let other = (trigger.tgconstrrelid, trigger.tgconstraint);
                // One for DELETE and one for UPDATE.
                if trigger.tgisinternal && is_of_referred && !others.contains(&other) {
                    others.push(other);
                }
            }
            for key in keys_of(relation) {
                references.own.push(reference(relation, &key, &key.conkey)?);
            }
            for (rel, constraint) in others {
                let other = pg_sys::table_open(rel, pg_sys::AccessShareLock as i32);
                for key in keys_of(other).iter().filter(|key| key.conoid == constraint) {
                    references.of_others.push(reference(relation, key, &key.confkey)?);
                }
                pg_sys::table_close(other, pg_sys::NoLock as i32);
            }
        }
        Ok(references)
    }

    /// Adds the hashes of a row to `referred`.
    ///
    /// # Safety
    /// A slot with a row of the relation.
    #[allow(unsafe_code)]
    pub unsafe fn record(&self, slot: *mut pg_sys::TupleTableSlot, referred: &mut Referred) {
        if self.own.is_empty() && self.of_others.is_empty() {
            return;
        }
        // SAFETY: the slot holds a row of the relation whose columns the keys name.
        unsafe {
            let (values, nulls) = values_of(slot);
            let mut hash = |key: &Reference| {
                // A null refers to nothing.
                let mut places = key.columns.iter().map(|it| &it.at).chain(&key.unhashed);
                if places.any(|at| nulls[*at]) {
                    return None;
                }
                let hash = hash_of(key.seed, &key.columns, values, nulls);
                if !key.unhashed.is_empty() {
                    referred.ambiguous.insert(hash);
                }
                Some(hash)
            };
            referred.to.extend(self.own.iter().filter_map(&mut hash));
            referred.by.extend(self.of_others.iter().filter_map(&mut hash));
        }
    }
}

impl Referred {
    /// Treats the rows as deleted because a unique key changes, which conflicts with the lock of a foreign key's check.
    /// If the log accepted both transactions, its worker would wait for the one that waits for its turn to commit.
    pub fn count_as_gone(&mut self) {
        self.ambiguous.extend(&self.by);
    }
}

impl Change {
    /// Computes the effects from the old and the new rows.
    pub fn between(old: &Referred, new: &Referred) -> Self {
        let refers = new.to.iter().filter(|it| !old.to.contains(it) || new.ambiguous.contains(it));
        let gone = old.by.iter().filter(|it| !new.by.contains(it) || old.ambiguous.contains(it));
        let declared = refers.clone().map(|hash| is_referred(*hash));
        let excluded = refers.map(|hash| is_gone(*hash));
        Change {
            declared: declared.chain(gone.clone().map(|hash| is_gone(*hash))).collect(),
            excluded: excluded.chain(gone.map(|hash| is_referred(*hash))).collect(),
        }
    }
}

fn is_referred(hash: u64) -> u64 {
    hash.rotate_left(1)
}

fn is_gone(hash: u64) -> u64 {
    !hash.rotate_left(1)
}

/// Copies a relation's foreign keys, since the relation cache may be rebuilt while they are used.
#[allow(unsafe_code)]
unsafe fn keys_of(relation: pg_sys::Relation) -> Vec<pg_sys::ForeignKeyCacheInfo> {
    // SAFETY: the relation is open.
    unsafe {
        let keys = cells::<pg_sys::ForeignKeyCacheInfo>(pg_sys::RelationGetFKeyList(relation));
        keys.map(|key| *key).collect()
    }
}

/// A key by some columns of `relation`, known by the name of its constraint.
#[allow(unsafe_code)]
unsafe fn reference(
    relation: pg_sys::Relation,
    key: &pg_sys::ForeignKeyCacheInfo,
    numbers: &[i16],
) -> Result<Reference, Report> {
    // SAFETY: the relation is open; the constraint exists.
    unsafe {
        let name = text_of(pg_sys::get_constraint_name(key.conoid));
        let table = registry()?.managed_id(key.conrelid).unwrap_or(TableId(0));
        let attributes = compat::attributes((*relation).rd_att);
        let (mut columns, mut unhashed) = (Vec::new(), Vec::new());
        for number in numbers.iter().take(key.nkeys as usize) {
            // A foreign key has no system columns.
            let at = *number as usize - 1;
            match ValueHash::of(attributes[at].atttypid, attributes[at].attcollation) {
                Some(hash) => columns.push(Column { at, hash }),
                None => unhashed.push(at),
            }
        }
        Ok(Reference { seed: seed(table, &name), columns, unhashed })
    }
}
