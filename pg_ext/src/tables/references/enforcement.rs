//! Enforces foreign keys for the recorded changes: checks that new references lead to rows, and runs the actions or
//! checks for referenced rows that were changed or deleted.

use std::cell::Cell;
use std::collections::HashSet;
use std::rc::Rc;

use pg::session::trigger_depth;
use pg::{Report, transaction};

use super::actions::{self, Event, KeyChange, Scope};
use super::canonical::Canonical;
use super::key::{Action, End, ForeignKey};
use super::lookup::{Values, find_keys, find_referenced_keys, without_nulls};
use super::pending::{Batch, Change, forget, has_action_to_come, references, take};
use super::violation::{
    not_present, referenced_before_action, restricted, reused_under_two_keys, still_referenced,
};

/// Values of rows that reference others, or were referenced.
pub type KeysToCheck = (Rc<ForeignKey>, Vec<Values>);

thread_local! {
    /// The depth of triggers at which actions run.
    static ACTING: Cell<Option<i32>> = const { Cell::new(None) };
}

/// While alive, statements of this depth are those of actions.
pub struct Acting(Option<i32>);

impl Acting {
    /// Marks the statements at a depth of triggers as actions.
    pub fn at(depth: i32) -> Acting {
        Acting(ACTING.replace(Some(depth)))
    }
}

impl Drop for Acting {
    fn drop(&mut self) {
        ACTING.set(self.0);
    }
}

/// Whether a statement that begins or ends now is that of an action. Raises nothing.
pub fn is_acting() -> bool {
    ACTING.get().is_some_and(|it| it == trigger_depth())
}

/// Enforces foreign keys for the changes of the ending statement, and for those that their actions cause. As in
/// PostgreSQL, all actions run before anything is checked.
pub fn enforce_pending() -> Result<(), Report> {
    if is_acting() {
        return Ok(());
    }
    let (mut checked, mut referencing) = (Vec::new(), Vec::new());
    {
        let _acting = Acting::at(trigger_depth());
        loop {
            let pending = take();
            if pending.is_empty() {
                break;
            }
            act_on(pending, &mut checked, &mut referencing)?;
        }
    }
    checked
        .iter()
        .try_for_each(|((key, values), is_restricted)| check_gone(key, values, *is_restricted))?;
    check_references(&referencing)
}

/// Checks references before the end of a statement that has many. Keys that are not found stay pending.
pub fn check_early(key: &Rc<ForeignKey>) -> Result<(), Report> {
    let values = references(key);
    let wanted: Vec<&Values> = values.iter().collect();
    let found = find_keys(key, End::Referenced, End::Referencing, &wanted)?;
    forget(key, pick(&wanted, &found).into_iter().cloned());
    Ok(())
}

/// Runs the actions, and adds what is to be checked. Former keys come with whether RESTRICT applies.
fn act_on(
    pending: Vec<Batch>,
    checked: &mut Vec<(KeysToCheck, bool)>,
    referencing: &mut Vec<KeysToCheck>,
) -> Result<(), Report> {
    for batch in pending {
        let key = batch.key.clone();
        let (mut references, mut gone, mut became) = (Vec::new(), Vec::new(), Vec::new());
        let mut passed = Vec::new();
        for change in batch.changes() {
            match change {
                Change::References(values) => references.push(values),
                Change::Gone(old) => gone.push((old, Vec::new())),
                Change::Became(old, new) => became.push((old, new)),
                Change::Passed(values) => passed.push(values),
            }
        }
        for (event, changes) in [(Event::Delete, gone), (Event::Update, became)] {
            let action = event.action_of(&key);
            if changes.is_empty() {
                continue;
            }
            if action.changes_rows() {
                act(&key, Scope::BetweenNodes, event, changes)?;
            } else {
                let old = changes.into_iter().map(|(old, _)| old).collect();
                checked.push(((key.clone(), old), action == Action::Restrict));
            }
        }
        if !passed.is_empty() {
            checked.push(((key.clone(), passed), false));
        }
        if !references.is_empty() {
            referencing.push((key, references));
        }
    }
    Ok(())
}

/// Checks that a referenced row exists for each of the keys.
pub fn check_references(referencing: &[KeysToCheck]) -> Result<(), Report> {
    let wanted: Vec<(&ForeignKey, Vec<&Values>)> =
        referencing.iter().map(|(key, values)| (&**key, values.iter().collect())).collect();
    for ((key, values), found) in wanted.iter().zip(find_referenced_keys(&wanted)?) {
        let missing = values.iter().enumerate().filter(|(place, _)| !found.contains(place));
        let missing: Vec<&Values> = missing.map(|(_, values)| *values).collect();
        if missing.is_empty() {
            continue;
        }
        // The referencing rows may have been deleted or changed since.
        let still = find_keys(key, End::Referencing, End::Referencing, &missing)?;
        if let Some(values) = pick(&missing, &still).first() {
            return Err(not_present(key, values));
        }
    }
    Ok(())
}

/// Checks that no row is left referencing these former keys of referenced rows. Under RESTRICT it does not help
/// that another row has taken a key.
fn check_gone(key: &ForeignKey, values: &[Values], is_restricted: bool) -> Result<(), Report> {
    let values: Vec<&Values> = values.iter().collect();
    let referenced = find_keys(key, End::Referencing, End::Referenced, &values)?;
    let referenced: Vec<&Values> = pick(&values, &referenced);
    let Some(first) = referenced.first() else { return Ok(()) };
    if is_restricted {
        return Err(restricted(key, first));
    }
    // Another row may have taken the key, or the same in another partition.
    let there = find_keys(key, End::Referenced, End::Referenced, &referenced)?;
    match referenced.iter().enumerate().find(|(place, _)| !there.contains(place)) {
        Some((_, values)) => Err(still_referenced(key, values)),
        None => Ok(()),
    }
}

/// Runs a key's action for the old and new values of referenced rows.
pub fn act(
    key: &Rc<ForeignKey>,
    scope: Scope,
    event: Event,
    changes: Vec<KeyChange>,
) -> Result<(), Report> {
    let action = event.action_of(key);
    let old: Vec<&Values> = changes.iter().map(|(old, _)| old).collect();
    // Waits for transactions that have referenced them and are not committed everywhere.
    let referenced = find_keys(key, End::Referencing, End::Referenced, &old)?;
    if referenced.is_empty() {
        return Ok(());
    }
    let concerned: Vec<_> =
        (0..changes.len()).filter(|at| referenced.contains(at)).map(|at| &changes[at]).collect();
    // The check of the referencing rows would detect this, unless it is deferred.
    let mut new = concerned.iter().filter_map(|(_, new)| without_nulls(new));
    if action == Action::Cascade && new.any(|new| has_action_to_come(key, &new)) {
        return Err(referenced_before_action(key));
    }
    let old: Vec<&Values> = concerned.iter().map(|(old, _)| old).collect();
    if scope == Scope::BetweenNodes
        && let Some(other) = cascade_onto(key, event, &changes, &old)?
    {
        return Err(reused_under_two_keys(key, other));
    }
    let is_fixed = transaction::isolation() >= pgrx::pg_sys::XACT_REPEATABLE_READ;
    if is_fixed {
        // Under a key that another row has taken, rows that the action misses could not be noticed afterwards.
        let taken = find_keys(key, End::Referenced, End::Referenced, &old)?;
        actions::check_visible(key, &pick(&old, &taken))?;
    }
    actions::run(key, scope, event, &concerned)?;
    if is_fixed || action == Action::SetDefault {
        let left = find_keys(key, End::Referencing, End::Referenced, &old)?;
        let left = pick(&old, &left);
        let there = find_keys(key, End::Referenced, End::Referenced, &left)?;
        let Some((_, values)) = left.iter().enumerate().find(|(at, _)| !there.contains(at)) else {
            return Ok(());
        };
        return Err(match action {
            Action::SetDefault => still_referenced(key, values),
            _ => actions::concurrent_update(),
        });
    }
    Ok(())
}

/// Another foreign key whose cascade may have moved referencing rows onto one of the `old` keys, because another
/// referenced row has taken it. PostgreSQL runs all actions for one row before those for the next. Here each key acts
/// for all rows at once, and could not tell the rows that were moved from those that it is meant for.
fn cascade_onto<'a>(
    key: &'a ForeignKey,
    event: Event,
    changes: &[KeyChange],
    old: &[&Values],
) -> Result<Option<&'a str>, Report> {
    let columns = key.columns.iter().enumerate();
    let mut shared = columns.filter_map(|(at, pair)| Some((at, pair.also_set_by()?)));
    if event == Event::Delete {
        let Some((_, other)) = shared.next() else { return Ok(None) };
        return Ok(
            (!find_keys(key, End::Referenced, End::Referenced, old)?.is_empty()).then_some(other)
        );
    }
    let is_moved_onto = |&(at, _): &(usize, &str)| {
        let old: HashSet<_> = old.iter().map(|it| Canonical::of(key, it)).collect();
        changes.iter().any(|(from, to)| {
            let to =
                without_nulls(to).filter(|to| to[at] != from[at]).map(|to| Canonical::of(key, &to));
            to.is_some_and(|to| old.contains(&to) && to != Canonical::of(key, from))
        })
    };
    Ok(shared.find(is_moved_onto).map(|(_, other)| other))
}

fn pick<'a>(values: &[&'a Values], places: &HashSet<usize>) -> Vec<&'a Values> {
    let chosen = values.iter().enumerate().filter(|(place, _)| places.contains(place));
    chosen.map(|(_, values)| *values).collect()
}
