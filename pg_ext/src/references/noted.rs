//! What changed rows mean for foreign keys, until it is settled.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::ffi::c_void;
use std::rc::Rc;

use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::key::ForeignKey;
use super::looking::Values;
use super::settling::settle;
use crate::triggers::depth;
use crate::unique;

/// A change of a row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// It references a row with this key.
    References(Values),
    /// It had this key, and is gone.
    Gone(Values),
    /// It had the first key, and has the second, where None is NULL.
    Became(Values, Vec<Option<String>>),
}

/// So many changes are kept in memory, if the rows that they reference are there.
const MANY: usize = 10_000;

/// What one statement means for one foreign key.
pub struct Batch {
    /// The key.
    pub key: Rc<ForeignKey>,
    /// Each once, with its place in the order.
    changes: HashMap<Change, usize>,
    next_place: usize,
    /// The old keys among them whose referencing rows an action is going to change.
    acted_on: HashSet<Values>,
    /// With so many, referenced rows are looked for before the statement ends.
    most: usize,
    /// Of the triggers that have noted it.
    depth: i32,
    noted_in: SubTransactionId,
}

impl Batch {
    /// In order.
    pub fn changes(self) -> Vec<Change> {
        let mut changes: Vec<_> = self.changes.into_iter().collect();
        changes.sort_by_key(|(_, place)| *place);
        changes.into_iter().map(|(change, _)| change).collect()
    }
}

thread_local! {
    static NOTED: RefCell<Vec<Batch>> = const { RefCell::new(Vec::new()) };
}

/// The batch of a trigger that runs.
fn with_batch<R>(key: &Rc<ForeignKey>, act: impl FnOnce(&mut Batch) -> R) -> R {
    // SAFETY: as above.
    let noted_in = unsafe { pg_sys::GetCurrentSubTransactionId() };
    let depth = depth();
    NOTED.with_borrow_mut(|noted| {
        let is_one =
            |it: &Batch| Rc::ptr_eq(&it.key, key) && it.depth == depth && it.noted_in == noted_in;
        let at = noted.iter().position(is_one).unwrap_or_else(|| {
            let (changes, key) = (HashMap::new(), key.clone());
            noted.push(Batch {
                key,
                changes,
                next_place: 0,
                acted_on: HashSet::new(),
                most: MANY,
                depth,
                noted_in,
            });
            noted.len() - 1
        });
        act(&mut noted[at])
    })
}

/// Notes a change, in a trigger. Returns whether there are many.
pub fn note(key: &Rc<ForeignKey>, change: Change) -> bool {
    with_batch(key, |batch| {
        batch.acted_on.extend(match &change {
            Change::Gone(old) if key.on_delete.changes_rows() => Some(old.clone()),
            Change::Became(old, _) if key.on_update.changes_rows() => Some(old.clone()),
            _ => None,
        });
        batch.changes.entry(change).or_insert(batch.next_place);
        batch.next_place += 1;
        batch.changes.len() >= batch.most
    })
}

/// Whether a statement further out has given up a key, and its action is yet to run.
pub fn awaits_action(key: &Rc<ForeignKey>, values: &Values) -> bool {
    let depth = depth();
    let has_it =
        |it: &Batch| it.depth < depth && Rc::ptr_eq(&it.key, key) && it.acted_on.contains(values);
    NOTED.with_borrow(|noted| noted.iter().any(has_it))
}

/// The keys that rows reference, as the trigger that runs and those before it have noted them.
pub fn references(key: &Rc<ForeignKey>) -> Vec<Values> {
    let values = |change: &Change| match change {
        Change::References(values) => Some(values.clone()),
        _ => None,
    };
    with_batch(key, |batch| batch.changes.keys().filter_map(values).collect())
}

/// Forgets those of them that have rows.
pub fn forget(key: &Rc<ForeignKey>, found: impl Iterator<Item = Values>) {
    with_batch(key, |batch| {
        for values in found {
            batch.changes.remove(&Change::References(values));
        }
        batch.most = batch.changes.len() + MANY;
    });
}

/// Whether there are some of the statement that ends. Those of statements further out wait for their end, also
/// while their unique keys are written.
pub fn are_noted() -> bool {
    let is_due = |noted: &Vec<Batch>| noted.iter().any(|it| it.depth > depth());
    NOTED.with_borrow(|noted| !noted.is_empty() && is_due(noted)) && !unique::is_writing()
}

/// Takes those.
pub fn take() -> Vec<Batch> {
    let depth = depth();
    NOTED.with_borrow_mut(|noted| noted.extract_if(.., |it| it.depth > depth).collect())
}

/// SAFETY: called by PostgreSQL; raises nothing but before the commit. A plain-old frame.
pub unsafe extern "C-unwind" fn at_transaction(event: XactEvent::Type, _argument: *mut c_void) {
    use XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && are_noted() {
        // SAFETY: an error ends the transaction here, and with it the snapshot; no statement runs that has one.
        unsafe {
            fdw::callback(|| {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                settle()?;
                pg_sys::PopActiveSnapshot();
                Ok(())
            })
        }
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        NOTED.with(|noted| drop(noted.take()));
    }
}

/// SAFETY: called by PostgreSQL; raises nothing.
pub unsafe extern "C-unwind" fn at_subtransaction(
    event: SubXactEvent::Type,
    mine: SubTransactionId,
    parent: SubTransactionId,
    _argument: *mut c_void,
) {
    NOTED.with_borrow_mut(|noted| match event {
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => noted.retain(|it| it.noted_in < mine),
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            for it in noted.iter_mut().filter(|it| it.noted_in == mine) {
                it.noted_in = parent;
            }
        }
        _ => {}
    });
}
