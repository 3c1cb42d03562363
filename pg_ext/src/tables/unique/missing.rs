//! Entries that were to be deleted before they had been written.
//!
//! A statement's rows are noted when its triggers fire. One of its functions or triggers may delete or change such a
//! row before that. The entry must not be written afterwards: nothing would ever delete it.
#![allow(unsafe_code)]

use pg::transaction;
use std::cell::RefCell;
use std::collections::HashMap;

use pgrx::pg_sys::{Oid, SubTransactionId};

use super::entry::Entry;
use super::key::Key;

struct Missing {
    noted_in: SubTransactionId,
    /// Its row has been noted, which a savepoint may undo.
    settled_in: Option<SubTransactionId>,
}

thread_local! {
    /// By the index of the key.
    static MISSING: RefCell<HashMap<(Oid, Entry), Vec<Missing>>> = RefCell::default();
}

fn subtransaction() -> SubTransactionId {
    transaction::subtransaction_id()
}

/// A row is gone whose entry was not there.
pub fn note(key: &Key, entry: &Entry) {
    let missing = Missing { noted_in: subtransaction(), settled_in: None };
    MISSING.with_borrow_mut(|all| all.entry((key.index, entry.clone())).or_default().push(missing));
}

/// Whether an entry that is about to be written belongs to such a row. Each row counts once.
pub fn settle(key: &Key, entry: &Entry) -> bool {
    MISSING.with_borrow_mut(|all| {
        let same = (!all.is_empty()).then(|| all.get_mut(&(key.index, entry.clone()))).flatten();
        let open = same.into_iter().flatten().find(|it| it.settled_in.is_none());
        open.map(|it| it.settled_in = Some(subtransaction())).is_some()
    })
}

/// A subtransaction is rolled back, or with 0 the transaction is over.
pub fn forget_since(first: SubTransactionId) {
    MISSING.with_borrow_mut(|all| {
        all.retain(|_, same| {
            same.retain(|it| it.noted_in < first);
            for it in same.iter_mut() {
                it.settled_in = it.settled_in.filter(|settled| *settled < first);
            }
            !same.is_empty()
        });
    });
}
