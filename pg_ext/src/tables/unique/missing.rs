//! Entries that were to be deleted before they had been written.
//!
//! A statement's rows are recorded when its triggers fire. One of its functions or triggers may delete or change such a
//! row before that. The entry must not be written afterwards: nothing would ever delete it.

use std::cell::RefCell;
use std::collections::HashMap;

use pg::transaction::subtransaction_id;
use pgrx::pg_sys::{Oid, SubTransactionId};

use super::entry::Entry;
use super::key::Key;

struct Missing {
    recorded_in: SubTransactionId,
    /// The subtransaction in which the entry's row was recorded; a rollback undoes that.
    settled_in: Option<SubTransactionId>,
}

thread_local! {
    /// The missing entries, by the key's index.
    static MISSING: RefCell<HashMap<(Oid, Entry), Vec<Missing>>> = RefCell::default();
}

/// Records that a deleted row had no entry.
pub fn record(key: &Key, entry: &Entry) {
    let missing = Missing { recorded_in: subtransaction_id(), settled_in: None };
    MISSING.with_borrow_mut(|all| all.entry((key.index, entry.clone())).or_default().push(missing));
}

/// Whether an entry that is about to be written belongs to a row that is already deleted. Each row counts once.
pub fn settle(key: &Key, entry: &Entry) -> bool {
    MISSING.with_borrow_mut(|all| {
        let same = (!all.is_empty()).then(|| all.get_mut(&(key.index, entry.clone()))).flatten();
        let open = same.into_iter().flatten().find(|it| it.settled_in.is_none());
        open.map(|it| it.settled_in = Some(subtransaction_id())).is_some()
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
