//! The actions of colocated foreign keys for a statement that writes via the parent.
//!
//! PostgreSQL runs all actions for one row before those for the next, and those that they cause last. The order here is
//! the same, but consecutive rows share their statements as long as none takes a key that another has had.

use std::cell::RefCell;
use std::collections::{HashSet, VecDeque};
use std::rc::Rc;

use pg::Report;
use pg::rows::parse_all;
use pg::session::trigger_depth;
use pgrx::pg_sys::{self, Oid, TupleTableSlot};

use super::actions::{Event, KeyChange, Scope};
use super::cache::{Cache, get_or_load};
use super::canonical::Canonical;
use super::disabled::is_enforced;
use super::enforcement::{Acting, act};
use super::key::{End, ForeignKey, PG_CONSTRAINT, key_of};
use super::lookup::without_nulls;
use super::trigger::key_in;
use crate::catalog::queries;

/// The number of referenced rows for which one statement acts. A cascade compares each row with all of their keys.
const MAX_ROWS: usize = 100;

/// A foreign key, and the changes that it acts for in one statement.
type Action = (Rc<ForeignKey>, Vec<KeyChange>);

/// Changes of one table whose actions can run together.
struct Batch {
    table: Oid,
    event: Event,
    rows: usize,
    /// The changes for each key that references the table.
    changes: Vec<Action>,
    /// The old and new values of each key.
    values: HashSet<(Oid, Canonical)>,
}

/// The actions that have yet to run.
#[derive(Default)]
pub struct ColocatedActions(RefCell<VecDeque<Batch>>);

thread_local! {
    /// The actions that follow one of [`Scope::First`], until its statement has started.
    static FOLLOWING: RefCell<VecDeque<Batch>> = RefCell::default();
}

/// Empties [`FOLLOWING`] after an error.
struct Following;

impl Drop for Following {
    fn drop(&mut self) {
        FOLLOWING.take();
    }
}

impl ColocatedActions {
    /// The actions with which a write via the parent begins: none, unless it is the first of [`Self::run_alone`].
    pub fn following() -> ColocatedActions {
        ColocatedActions(RefCell::new(FOLLOWING.take()))
    }

    /// Whether no action has to run.
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Runs the actions of a statement that does not write via the parent. The first one that finds rows stands in for
    /// such a statement, so that keys are checked after the last one.
    pub fn run_alone(self) -> Result<(), Report> {
        if self.is_empty() {
            return Ok(());
        }
        let (_acting, _following) = (Acting::at(trigger_depth()), Following);
        FOLLOWING.set(self.0.take());
        while let Some((event, (key, changes))) = FOLLOWING.with_borrow_mut(next_action) {
            act(&key, Scope::First, event, changes)?;
        }
        Ok(())
    }

    /// Records that the row `old` has become `new`, or was deleted if that is null.
    ///
    /// # Safety
    /// `table` is an open parent or replicated table, and the slots hold rows of it.
    #[allow(unsafe_code)]
    pub unsafe fn record(
        &self,
        table: pg_sys::Relation,
        old: *mut TupleTableSlot,
        new: *mut TupleTableSlot,
    ) -> Result<(), Report> {
        let event = if new.is_null() { Event::Delete } else { Event::Update };
        let mut changes = Vec::new();
        // SAFETY: the table is open.
        let rel = unsafe { (*table).rd_id };
        for key in colocated_keys(rel)?.iter().filter(|key| event.action_of(key).changes_rows()) {
            if !is_enforced(rel, key.constraint)? {
                continue;
            }
            // SAFETY: a slot that is not null holds a row of the table.
            let [old, new] = [old, new].map(|row| match row.is_null() {
                true => Vec::new(),
                false => unsafe { key_in(key, End::Referenced, table, row) },
            });
            if let Some(values) = without_nulls(&old).filter(|_| old != new) {
                changes.push((key.clone(), (values, new)));
            }
        }
        if !changes.is_empty() {
            self.add(rel, event, changes);
        }
        Ok(())
    }

    /// Adds the changes of one row to the last batch, or to a new one.
    fn add(&self, table: Oid, event: Event, changes: Vec<(Rc<ForeignKey>, KeyChange)>) {
        let mut values = HashSet::new();
        for (key, (old, new)) in changes.iter().filter(|_| event == Event::Update) {
            let new = without_nulls(new);
            values
                .extend(new.iter().chain([old]).map(|it| (key.constraint, Canonical::of(key, it))));
        }
        // Two keys of one table may reach the same referencing row from different rows, and must do so in order.
        let referencing: HashSet<_> =
            changes.iter().map(|(key, _)| key.rel(End::Referencing)).collect();
        let max_rows = if referencing.len() < changes.len() { 1 } else { MAX_ROWS };
        let mut batches = self.0.borrow_mut();
        let fits = |it: &Batch| {
            (it.table, it.event) == (table, event)
                && it.rows < max_rows
                && it.values.is_disjoint(&values)
        };
        let last = if batches.back().is_some_and(fits) { batches.pop_back() } else { None };
        let mut batch = last.unwrap_or_else(|| Batch {
            table,
            event,
            rows: 0,
            changes: Vec::new(),
            values: HashSet::new(),
        });
        batch.rows += 1;
        batch.values.extend(values);
        for (key, change) in changes {
            match batch.changes.iter_mut().find(|it| it.0.constraint == key.constraint) {
                Some((_, known)) => known.push(change),
                None => batch.changes.push((key, vec![change])),
            }
        }
        batches.push_back(batch);
    }

    /// Runs the actions, and those that they cause.
    pub fn run(&self) -> Result<(), Report> {
        let next = || self.0.borrow_mut().pop_front();
        while let Some(Batch { event, changes, .. }) = next() {
            for (key, changes) in changes {
                act(&key, Scope::Colocated, event, changes)?;
            }
        }
        Ok(())
    }
}

/// The foreign keys to a table that PostgreSQL enforces in each partition, in the order in which they act.
pub fn colocated_keys(rel: Oid) -> Result<Rc<[Rc<ForeignKey>]>, Report> {
    type Keys = Cache<Oid, Rc<[Rc<ForeignKey>]>>;
    thread_local! {
        static KNOWN: RefCell<Keys> = RefCell::default();
    }
    get_or_load(&KNOWN, rel, || {
        let rows = queries::read_latest(
            PG_CONSTRAINT,
            "SELECT k.oid FROM pg_catalog.pg_constraint AS k
             WHERE k.confrelid OPERATOR(pg_catalog.=) $1
               AND (pg_catalog.to_jsonb(k) OPERATOR(pg_catalog.->>) 'conenforced')::boolean IS NOT FALSE
               AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger AS t WHERE t.tgconstraint OPERATOR(pg_catalog.=) k.oid)
             ORDER BY 1",
            &[rel.into()],
        )?;
        parse_all(&rows)?.into_iter().map(key_of).collect()
    })
}

/// Takes the first action out of the batches.
fn next_action(batches: &mut VecDeque<Batch>) -> Option<(Event, Action)> {
    let first = batches.front_mut()?;
    let next = (first.event, first.changes.remove(0));
    if first.changes.is_empty() {
        batches.pop_front();
    }
    Some(next)
}
