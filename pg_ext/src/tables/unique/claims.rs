//! Entries that ON CONFLICT has written ahead of their rows.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use pg::transaction;
use pgrx::pg_sys::{MemoryContext, Oid, SubTransactionId};

use super::entry::Entry;
use super::key::Key;

/// The claims of one running statement.
struct Claims {
    /// The memory context that identifies the statement.
    statement: MemoryContext,
    made_in: SubTransactionId,
    /// The claimed entries, by the key's index.
    entries: HashMap<(Oid, Entry), Rc<Key>>,
    /// The entries whose rows the statement has locked for DO UPDATE.
    locked: HashSet<(Oid, Entry)>,
    /// Entries that subtransactions within the statement have taken, in that order. A rollback returns them.
    taken: Vec<(SubTransactionId, Rc<Key>, Entry)>,
}

thread_local! {
    /// Statements run within each other: the innermost one is the last.
    static CLAIMS: RefCell<Vec<Claims>> = const { RefCell::new(Vec::new()) };
}

/// Lets a statement claim entries from now on.
pub fn begin(statement: MemoryContext) {
    let made_in = transaction::subtransaction_id();
    CLAIMS.with_borrow_mut(|all| {
        if all.last().is_none_or(|it| it.statement != statement) {
            all.push(Claims {
                statement,
                made_in,
                entries: HashMap::new(),
                locked: HashSet::new(),
                taken: Vec::new(),
            });
        }
    });
}

/// Whether a statement that may claim entries is running.
pub fn is_arbitrating() -> bool {
    CLAIMS.with_borrow(|all| !all.is_empty())
}

/// Records that the innermost statement has claimed an entry.
pub fn record(key: &Rc<Key>, entry: Entry) {
    CLAIMS.with_borrow_mut(|all| all.last_mut()?.entries.insert((key.index, entry), key.clone()));
}

/// Records that the innermost statement has locked the row of an entry.
pub fn record_locked(key: &Key, entry: Entry) {
    CLAIMS.with_borrow_mut(|all| all.last_mut().map(|it| it.locked.insert((key.index, entry))));
}

/// Whether the innermost statement has locked the row of an entry, which then no other transaction can have changed.
pub fn has_locked(key: &Key, entry: Entry) -> bool {
    CLAIMS.with_borrow(|all| all.last().is_some_and(|it| it.locked.contains(&(key.index, entry))))
}

/// Whether any entry is claimed.
pub fn exist() -> bool {
    CLAIMS.with_borrow(|all| all.iter().any(|it| !it.entries.is_empty()))
}

/// Whether this entry is claimed.
pub fn has(key: &Key, entry: &Entry) -> bool {
    CLAIMS.with_borrow(|all| {
        all.iter().any(|it| it.entries.contains_key(&(key.index, entry.clone())))
    })
}

/// Removes the claim on an entry, and returns whether there was one.
pub fn take(key: &Key, entry: &Entry) -> bool {
    let here = transaction::subtransaction_id();
    CLAIMS.with_borrow_mut(|all| {
        all.iter_mut().any(|it| {
            let Some(key) = it.entries.remove(&(key.index, entry.clone())) else { return false };
            if here != it.made_in {
                it.taken.push((here, key, entry.clone()));
            }
            true
        })
    })
}

/// Removes and returns the remaining claims of a statement.
pub fn take_all_of(statement: MemoryContext) -> impl Iterator<Item = (Rc<Key>, Entry)> {
    let own = CLAIMS.with_borrow_mut(|all| all.pop_if(|it| it.statement == statement));
    own.into_iter().flat_map(|own| own.entries).map(|((_, entry), key)| (key, entry))
}

/// Undoes what the aborted subtransaction `first` and later ones have done to claims.
pub fn forget_since(first: SubTransactionId) {
    CLAIMS.with_borrow_mut(|all| {
        all.retain(|it| it.made_in < first);
        for it in all {
            while let Some((_, key, entry)) = it.taken.pop_if(|(taken_in, ..)| *taken_in >= first) {
                it.entries.insert((key.index, entry), key);
            }
        }
    });
}
