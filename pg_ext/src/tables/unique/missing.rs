//! Entries that were to be deleted before they had been written.
//!
//! A statement's rows are recorded when its triggers fire. One of its functions or triggers may delete or change such a
//! row before that. The entry must not be written afterwards: nothing would ever delete it. The entry that the row had
//! before the statement is still stored then, so a new entry that conflicts with it waits until the row is recorded.

use std::cell::RefCell;
use std::collections::HashMap;

use pg::Report;
use pg::rows::Required;
use pg::transaction::subtransaction_id;
use pgrx::pg_sys::{Oid, SubTransactionId};

use super::entry::Entry;
use super::key::Key;

struct Missing {
    recorded_in: SubTransactionId,
    /// The subtransaction in which the entry's row was recorded; a rollback undoes that.
    settled_in: Option<SubTransactionId>,
    /// The entries to write in its place.
    successors: Vec<Entry>,
}

thread_local! {
    /// The missing entries, by the key's index.
    static MISSING: RefCell<HashMap<(Oid, Entry), Vec<Missing>>> = RefCell::default();
}

/// Records that a deleted row had no entry.
pub fn record(key: &Key, entry: &Entry) {
    let missing =
        Missing { recorded_in: subtransaction_id(), settled_in: None, successors: Vec::new() };
    MISSING.with_borrow_mut(|all| all.entry((key.index, entry.clone())).or_default().push(missing));
}

/// Has `successor` written in place of an entry that the same flush has recorded as missing.
pub fn add_successor(key: &Key, entry: &Entry, successor: &Entry) -> Result<(), Report> {
    MISSING.with_borrow_mut(|all| {
        let last = all.get_mut(&(key.index, entry.clone())).and_then(|same| same.last_mut());
        last.required("the missing entry of a unique key")?.successors.push(successor.clone());
        Ok(())
    })
}

/// Drops from `come` the entries whose rows are already deleted or changed, and returns what to write in their place.
/// Each row counts once.
pub fn settle(key: &Key, come: &mut Vec<&Entry>) -> Vec<Entry> {
    MISSING.with_borrow_mut(|all| {
        let mut settle = |entry: &Entry, waiting: &mut Vec<Entry>| {
            let same = (!all.is_empty()).then(|| all.get_mut(&(key.index, entry.clone())));
            let open = same.flatten()?.iter_mut().find(|it| it.settled_in.is_none())?;
            open.settled_in = Some(subtransaction_id());
            waiting.extend_from_slice(&open.successors);
            Some(())
        };
        let (mut waiting, mut successors) = (Vec::new(), Vec::new());
        come.retain(|entry| settle(entry, &mut waiting).is_none());
        while let Some(entry) = waiting.pop() {
            if settle(&entry, &mut waiting).is_none() {
                successors.push(entry);
            }
        }
        successors
    })
}

/// Undoes the work of the aborted subtransaction `first` and later ones; 0 ends the transaction.
pub fn forget_since(first: SubTransactionId) {
    MISSING.with_borrow_mut(|all| {
        all.retain(|_, same| {
            same.retain(|it| it.recorded_in < first);
            for it in same.iter_mut() {
                it.settled_in = it.settled_in.filter(|settled| *settled < first);
            }
            !same.is_empty()
        });
    });
}
