//! The changes of unique keys that running statements have made, until they are flushed.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use pg::session::trigger_depth;
use pg::transaction;
use pg::transaction::Subtransaction;
use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::entry::Entry;
use super::flush::flush_unless;
use super::key::Key;
use super::{claims, deferral, missing};

/// What a row's change means for a key.
pub struct Change {
    /// The key that has changed.
    pub key: Rc<Key>,
    /// The entry to delete.
    pub old: Option<Entry>,
    /// The entry to insert.
    pub new: Option<Entry>,
}

struct Pending {
    change: Rc<Change>,
    /// The trigger depth of the statement that made it, plus one.
    depth: i32,
    recorded_in: SubTransactionId,
    /// The subtransaction that has flushed the change; a rollback undoes that.
    written_in: Option<SubTransactionId>,
}

/// The changes of one key, of which there is at least one.
struct Queue {
    key: Rc<Key>,
    pending: Vec<Pending>,
    /// No later subtransaction has recorded or written any of the changes.
    touched_in: SubTransactionId,
}

impl Queue {
    /// Whether the statement that ends has changed the key.
    fn is_due(&self) -> bool {
        self.pending.last().is_some_and(|last| last.depth > trigger_depth())
    }

    /// Drops the changes whose flush can only be rolled back together with the change itself.
    fn forget_settled(&mut self) {
        self.pending.retain(|it| it.written_in.is_none_or(|written| written > it.recorded_in));
    }
}

/// Selects the keys to flush. A statement further out may have recorded only a part of its changes, in which a row
/// takes a value that another one has not given up yet. So other keys are left alone where possible.
#[derive(Clone, Copy)]
pub enum Keys<'a> {
    /// Every key.
    All,
    /// The keys that the ending statement has changed.
    OfStatement,
    /// The keys with these indexes.
    WithIndex(&'a [pg_sys::Oid]),
}

thread_local! {
    static PENDING: RefCell<Vec<Queue>> = const { RefCell::new(Vec::new()) };
    /// The changes of deferred keys, which the end of a statement does not check.
    static DEFERRED: RefCell<Vec<Pending>> = const { RefCell::new(Vec::new()) };
}

/// Records a change of the statement whose triggers run at this depth. Returns how many its key has queued.
pub fn record(change: Change, depth: i32) -> usize {
    let recorded_in = transaction::subtransaction_id();
    enqueue(Pending { change: Rc::new(change), depth, recorded_in, written_in: None })
}

fn enqueue(pending: Pending) -> usize {
    PENDING.with_borrow_mut(|queues| {
        let key = &pending.change.key;
        let at = queues.iter().position(|it| Rc::ptr_eq(&it.key, key)).unwrap_or_else(|| {
            queues.push(Queue { key: key.clone(), pending: Vec::new(), touched_in: 0 });
            queues.len() - 1
        });
        let queue = &mut queues[at];
        queue.touched_in = queue.touched_in.max(pending.written_in.unwrap_or(pending.recorded_in));
        queue.pending.push(pending);
        queue.pending.len()
    })
}

/// Calls `change` for each queue, and drops those that it empties.
fn change_queues(change: impl FnMut(&mut Queue)) {
    PENDING.with_borrow_mut(|queues| {
        queues.iter_mut().for_each(change);
        queues.retain(|it| !it.pending.is_empty());
    });
}

/// Makes what deeper triggers have recorded wait for the end of the statement whose trigger runs. Raises nothing.
pub fn leave_to_statement() {
    let depth = trigger_depth();
    change_queues(|Queue { pending, .. }| {
        pending.iter_mut().rev().take_while(|it| it.depth > depth).for_each(|it| it.depth = depth);
    });
}

/// Whether the statement that ends has changes to flush.
pub fn has_pending_changes() -> bool {
    PENDING.with_borrow(|queues| queues.iter().any(Queue::is_due)) || deferral::are_due()
}

/// Whether all unflushed changes of a key are insertions.
pub fn has_only_insertions(index: pg_sys::Oid) -> bool {
    PENDING.with_borrow(|queues| {
        let mut pending =
            queues.iter().filter(|it| it.key.index == index).flat_map(|it| &it.pending);
        pending.all(|it| it.written_in.is_some() || it.change.old.is_none())
    })
}

/// Returns the unflushed changes of each of `keys`, and marks them as flushed. Defers those of keys that wait.
pub fn take(keys: Keys<'_>, waits: impl Fn(&Key) -> bool) -> Vec<Vec<Rc<Change>>> {
    let here = transaction::subtransaction_id();
    let mut taken = Vec::new();
    change_queues(|queue| {
        let is_meant = match keys {
            Keys::All => true,
            Keys::OfStatement => queue.is_due(),
            Keys::WithIndex(indexes) => indexes.contains(&queue.key.index),
        };
        if !is_meant {
            return;
        }
        let later = queue.pending.extract_if(.., |it| it.written_in.is_none() && waits(&queue.key));
        DEFERRED.with_borrow_mut(|deferred| deferred.extend(later));
        let waiting = queue.pending.iter_mut().filter(|it| it.written_in.is_none());
        let changes = waiting.map(|it| {
            it.written_in = Some(here);
            it.change.clone()
        });
        taken.push(changes.collect());
        queue.touched_in = queue.touched_in.max(here);
        queue.forget_settled();
    });
    taken
}

/// Puts the deferred changes back into their queues, since they may be due now.
pub fn requeue_deferred() {
    deferral::forget_due();
    let later = PENDING.take().into_iter().flat_map(|it| it.pending);
    for pending in DEFERRED.take().into_iter().chain(later) {
        enqueue(pending);
    }
}

/// Returns the net entries to delete and to insert, with repetitions. An insertion and a deletion cancel out.
pub fn settle<'a>(changes: impl Iterator<Item = &'a Change>) -> (Vec<&'a Entry>, Vec<&'a Entry>) {
    let (mut counts, mut order) = (HashMap::new(), Vec::new());
    for change in changes {
        for (entry, step) in [(&change.old, -1), (&change.new, 1)] {
            let Some(entry) = entry else { continue };
            *counts.entry(entry).or_insert_with(|| {
                order.push(entry);
                0isize
            }) += step;
        }
    }
    let with_sign = |sign: isize| {
        let times =
            |entry| std::iter::repeat_n(entry, (sign * counts[entry]).max(0).unsigned_abs());
        order.iter().copied().flat_map(times).collect()
    };
    (with_sign(-1), with_sign(1))
}

/// SAFETY: called by PostgreSQL; raises only before the commit. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: XactEvent::Type) {
    use XactEvent::*;
    let is_something_left =
        || !PENDING.with_borrow(Vec::is_empty) || !DEFERRED.with_borrow(Vec::is_empty);
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && is_something_left() {
        // SAFETY: an error ends the transaction here.
        unsafe {
            pg::callback(|| {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                flush_unless(|_| false)?;
                pg_sys::PopActiveSnapshot();
                Ok(())
            });
        }
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        PENDING.with(|pending| drop(pending.take()));
        DEFERRED.with(|deferred| drop(deferred.take()));
        claims::forget_since(0);
        missing::forget_since(0);
        deferral::forget_since(0);
        deferral::forget_due();
    }
}

/// Passes what a subtransaction has recorded to its parent, or forgets it. Raises nothing.
pub fn at_subtransaction(event: SubXactEvent::Type, sub: Subtransaction) {
    if event == SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        claims::forget_since(sub.id);
        missing::forget_since(sub.id);
        deferral::forget_since(sub.id);
        DEFERRED.with_borrow_mut(|deferred| deferred.retain(|it| it.recorded_in < sub.id));
    }
    change_queues(|queue| match event {
        _ if queue.touched_in < sub.id => {}
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            queue.pending.retain(|it| it.recorded_in < sub.id);
            for it in &mut queue.pending {
                it.written_in = it.written_in.filter(|written| *written < sub.id);
            }
        }
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            for it in &mut queue.pending {
                if it.recorded_in == sub.id {
                    it.recorded_in = sub.parent;
                }
                if it.written_in == Some(sub.id) {
                    it.written_in = Some(sub.parent);
                }
            }
            queue.forget_settled();
        }
        _ => {}
    });
}
