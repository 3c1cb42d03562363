//! The row changes for which foreign keys have yet to be enforced.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use pg::session::trigger_depth;
use pg::transaction;
use pg::transaction::Subtransaction;
use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::canonical::Canonical;
use super::enforcement::enforce_pending;
use super::histories::{Histories, Outcome};
use super::key::{Action, ForeignKey};
use super::lookup::{Values, without_nulls};
use super::moved;
use crate::tables::unique;

/// A change of a row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// The row references a row with this key.
    References(Values),
    /// The row had this key, and was deleted.
    Gone(Values),
    /// The row had the first key, and has the second, where None is NULL.
    Became(Values, Vec<Option<String>>),
    /// The row had this key between two others, or has taken it to another partition. No action runs for it.
    Passed(Values),
}

impl Change {
    fn of_referenced(old: Values, outcome: Outcome) -> Change {
        match outcome {
            Some(new) => Change::Became(old, new),
            None => Change::Gone(old),
        }
    }
}

/// How many changes are collected before their references are checked early.
const MAX_PENDING_CHANGES: usize = 10_000;

/// The changes of one statement that concern one foreign key.
pub struct Batch {
    /// The foreign key.
    pub key: Rc<ForeignKey>,
    /// The distinct changes, each with its position in the order of all changes.
    changes: HashMap<Change, usize>,
    /// Under ON UPDATE CASCADE the changes of referenced rows are here instead, with their places and partitions.
    cascading: Vec<(usize, [pg_sys::Oid; 2], Values, Outcome)>,
    /// The old keys among them whose referencing rows an action is going to change.
    acted_on: HashSet<Canonical>,
    /// The new keys that a cascade is going to give to referencing rows.
    cascaded_to: HashSet<Canonical>,
    /// The number of changes at which references are checked before the statement ends.
    limit: usize,
    /// The depth of the triggers that recorded the changes.
    depth: i32,
    recorded_in: SubTransactionId,
}

impl Batch {
    /// Returns the changes in order.
    pub fn changes(mut self) -> Vec<Change> {
        let mut changes: Vec<_> = self.changes.into_iter().collect();
        changes.sort_by_key(|(_, place)| *place);
        self.cascading.sort_by_key(|(place, ..)| *place);
        let mut histories = Histories::default();
        for (_, partitions, old, outcome) in self.cascading {
            histories.record(partitions, old, outcome);
        }
        let outcomes = histories.rows.into_iter();
        let cascading = outcomes.map(|(old, outcome)| Change::of_referenced(old, outcome));
        let passed = histories.passed.into_iter().map(Change::Passed);
        changes.into_iter().map(|(change, _)| change).chain(cascading).chain(passed).collect()
    }

    fn add(&mut self, change: Change) {
        self.changes.entry(change).or_insert_with(next_place);
    }
}

thread_local! {
    static PENDING: RefCell<Vec<Batch>> = const { RefCell::new(Vec::new()) };
    static NEXT_PLACE: Cell<usize> = const { Cell::new(0) };
}

/// A change's place in the order of all batches.
fn next_place() -> usize {
    NEXT_PLACE.replace(NEXT_PLACE.get() + 1)
}

/// Calls `act` with the batch of the running trigger.
fn with_batch<R>(key: &Rc<ForeignKey>, act: impl FnOnce(&mut Batch) -> R) -> R {
    with_batch_at(trigger_depth(), key, act)
}

/// Records a change of the running statement before its triggers fire.
pub fn record_ahead(key: &Rc<ForeignKey>, change: Change) {
    with_batch_at(trigger_depth() + 1, key, |batch| batch.add(change));
}

fn with_batch_at<R>(depth: i32, key: &Rc<ForeignKey>, act: impl FnOnce(&mut Batch) -> R) -> R {
    let recorded_in = transaction::subtransaction_id();
    PENDING.with_borrow_mut(|pending| {
        let is_one = |it: &Batch| {
            it.key.constraint == key.constraint
                && it.depth == depth
                && it.recorded_in == recorded_in
        };
        let at = pending.iter().position(is_one).unwrap_or_else(|| {
            let (changes, key) = (HashMap::new(), key.clone());
            pending.push(Batch {
                key,
                changes,
                cascading: Vec::new(),
                acted_on: HashSet::new(),
                cascaded_to: HashSet::new(),
                limit: MAX_PENDING_CHANGES,
                depth,
                recorded_in,
            });
            pending.len() - 1
        });
        act(&mut pending[at])
    })
}

/// Records, in a trigger, that a row references a key. Returns whether the batch has reached its limit.
pub fn record_referencing(key: &Rc<ForeignKey>, values: Values) -> bool {
    with_batch(key, |batch| {
        batch.add(Change::References(values));
        batch.changes.len() >= batch.limit
    })
}

/// Records, in a trigger, that a referenced row has given up its key. `partitions` are its old and its new one.
pub fn record_referenced(
    key: &Rc<ForeignKey>,
    partitions: [pg_sys::Oid; 2],
    old: Values,
    outcome: Outcome,
) {
    let action = if outcome.is_some() { key.on_update } else { key.on_delete };
    // The trigger of a mere check may be deferred, so its changes are not in order with the others.
    let cascades = key.on_update == Action::Cascade && action.changes_rows();
    let acted_on = action.changes_rows().then(|| Canonical::of(key, &old));
    let new = outcome.as_deref().filter(|_| cascades).and_then(without_nulls);
    let cascaded_to = new.map(|new| Canonical::of(key, &new));
    with_batch(key, |batch| {
        batch.acted_on.extend(acted_on);
        batch.cascaded_to.extend(cascaded_to);
        if cascades {
            batch.cascading.push((next_place(), partitions, old, outcome));
        } else {
            batch.add(Change::of_referenced(old, outcome));
        }
    });
}

/// Records, in a trigger, that a row has moved with its key. A trigger of the new partition may have skipped it.
pub fn record_kept(key: &Rc<ForeignKey>, values: Values) {
    with_batch(key, |batch| batch.add(Change::Passed(values)));
}

/// Whether a statement further out has given up a key, and its action is yet to run.
pub fn awaits_action(key: &Rc<ForeignKey>, values: &Values) -> bool {
    is_pending_above(trigger_depth(), key, values, |batch| &batch.acted_on)
}

/// Like [`awaits_action`], but for the end of a statement, which is one level above its triggers.
pub fn has_action_to_come(key: &Rc<ForeignKey>, values: &Values) -> bool {
    is_pending_above(trigger_depth() + 1, key, values, |batch| &batch.acted_on)
}

/// Whether a statement further out has given a row this key, and its referencing rows are yet to follow.
pub fn awaits_cascade(key: &Rc<ForeignKey>, values: &Values) -> bool {
    is_pending_above(trigger_depth(), key, values, |batch| &batch.cascaded_to)
}

fn is_pending_above(
    depth: i32,
    key: &Rc<ForeignKey>,
    values: &Values,
    among: fn(&Batch) -> &HashSet<Canonical>,
) -> bool {
    let is_meant = |it: &Batch| {
        it.depth < depth && it.key.constraint == key.constraint && !among(it).is_empty()
    };
    if !PENDING.with_borrow(|pending| pending.iter().any(is_meant)) {
        return false;
    }
    let wanted = Canonical::of(key, values);
    PENDING
        .with_borrow(|pending| pending.iter().any(|it| is_meant(it) && among(it).contains(&wanted)))
}

/// The keys that rows reference, as the trigger that runs and those before it have recorded them.
pub fn references(key: &Rc<ForeignKey>) -> Vec<Values> {
    let values = |change: &Change| match change {
        Change::References(values) => Some(values.clone()),
        _ => None,
    };
    with_batch(key, |batch| batch.changes.keys().filter_map(values).collect())
}

/// Removes the references whose rows were found from the batch.
pub fn forget(key: &Rc<ForeignKey>, found: impl Iterator<Item = Values>) {
    with_batch(key, |batch| {
        for values in found {
            batch.changes.remove(&Change::References(values));
        }
        batch.limit = batch.changes.len() + MAX_PENDING_CHANGES;
    });
}

/// Makes what deeper triggers have recorded wait for the end of the statement whose trigger runs. Raises nothing.
pub fn leave_to_statement() {
    let depth = trigger_depth();
    PENDING.with_borrow_mut(|pending| {
        pending.iter_mut().for_each(|it| it.depth = it.depth.min(depth))
    });
}

/// Whether the ending statement has pending changes. Those of statements further out wait for their end, also while
/// their unique keys are written.
pub fn has_pending_changes() -> bool {
    PENDING.with_borrow(|pending| pending.iter().any(is_due)) && !unique::is_writing()
}

/// A subtransaction that began later must not settle a batch: its error could be caught, and the batch would be gone.
fn is_due(batch: &Batch) -> bool {
    batch.depth > trigger_depth() && batch.recorded_in >= transaction::subtransaction_id()
}

/// Takes the batches that are due, one batch for each key: a cascade in two steps would move rows twice.
pub fn take() -> Vec<Batch> {
    let mut taken: Vec<Batch> = Vec::new();
    PENDING.with_borrow_mut(|pending| {
        for batch in pending.extract_if(.., |it| is_due(it)) {
            match taken.iter_mut().find(|it| it.key.constraint == batch.key.constraint) {
                Some(first) => {
                    first.changes.extend(batch.changes);
                    first.cascading.extend(batch.cascading);
                }
                None => taken.push(batch),
            }
        }
    });
    taken
}

/// SAFETY: called by PostgreSQL; raises only before the commit. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: XactEvent::Type) {
    use XactEvent::*;
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && has_pending_changes() {
        // SAFETY: an error ends the transaction here, and with it the snapshot; no statement runs that has one.
        unsafe {
            pg::callback(|| {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                enforce_pending()?;
                pg_sys::PopActiveSnapshot();
                Ok(())
            })
        }
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        PENDING.with(|pending| drop(pending.take()));
    }
}

/// Passes what a subtransaction has recorded to its parent, or forgets it. Raises nothing.
pub fn at_subtransaction(event: SubXactEvent::Type, sub: Subtransaction) {
    PENDING.with_borrow_mut(|pending| match event {
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            pending.retain(|it| it.recorded_in < sub.id);
            moved::forget_since(sub.id);
        }
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            for it in pending.iter_mut().filter(|it| it.recorded_in == sub.id) {
                it.recorded_in = sub.parent;
            }
        }
        _ => {}
    });
}
