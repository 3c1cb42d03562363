//! What the running statements have changed, as far as unique keys are concerned, until it is
//! written down.
#![allow(unsafe_code)]

use pg::transaction;
use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::c_void;
use std::rc::Rc;

use pg::session::trigger_depth;
use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::entry::Entry;
use super::flush::write_down_unless;
use super::key::Key;
use super::{claims, deferral, missing};

/// What a row's change means for a key.
pub struct Change {
    /// The key.
    pub key: Rc<Key>,
    /// What is gone.
    pub old: Option<Entry>,
    /// What is there instead.
    pub new: Option<Entry>,
}

struct Noted {
    change: Rc<Change>,
    /// The trigger depth of the statement that made it, plus one.
    depth: i32,
    noted_in: SubTransactionId,
    /// It is written down, which a savepoint may undo.
    written_in: Option<SubTransactionId>,
}

/// The changes of one key, of which there is at least one.
struct Queue {
    key: Rc<Key>,
    noted: Vec<Noted>,
    /// No later subtransaction has noted or written any of them.
    touched_in: SubTransactionId,
}

impl Queue {
    /// Whether the statement that ends has changed the key.
    fn is_due(&self) -> bool {
        self.noted.last().is_some_and(|last| last.depth > trigger_depth())
    }

    /// What is undone only together with the change itself needs no memory.
    fn forget_settled(&mut self) {
        self.noted.retain(|it| it.written_in.is_none_or(|written| written > it.noted_in));
    }
}

/// Whose changes are to be written. A statement further out may have noted only a part of its changes, in which a row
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
    static NOTED: RefCell<Vec<Queue>> = const { RefCell::new(Vec::new()) };
    /// Those of keys that are deferred, apart: the end of a statement does not look at them.
    static PUT_OFF: RefCell<Vec<Noted>> = const { RefCell::new(Vec::new()) };
}

/// Notes a change of the statement whose triggers run at this depth. Returns how many of its key wait to be written down.
pub fn note(change: Change, depth: i32) -> usize {
    let noted_in = transaction::subtransaction_id();
    enqueue(Noted { change: Rc::new(change), depth, noted_in, written_in: None })
}

fn enqueue(noted: Noted) -> usize {
    NOTED.with_borrow_mut(|queues| {
        let key = &noted.change.key;
        let at = queues.iter().position(|it| Rc::ptr_eq(&it.key, key)).unwrap_or_else(|| {
            queues.push(Queue { key: key.clone(), noted: Vec::new(), touched_in: 0 });
            queues.len() - 1
        });
        let queue = &mut queues[at];
        queue.touched_in = queue.touched_in.max(noted.written_in.unwrap_or(noted.noted_in));
        queue.noted.push(noted);
        queue.noted.len()
    })
}

/// Calls `change` for each queue, and drops those that it empties.
fn change_queues(change: impl FnMut(&mut Queue)) {
    NOTED.with_borrow_mut(|queues| {
        queues.iter_mut().for_each(change);
        queues.retain(|it| !it.noted.is_empty());
    });
}

/// Makes what deeper triggers have noted wait for the end of the statement whose trigger runs. Raises nothing.
pub fn leave_to_statement() {
    let depth = trigger_depth();
    change_queues(|Queue { noted, .. }| {
        noted.iter_mut().rev().take_while(|it| it.depth > depth).for_each(|it| it.depth = depth);
    });
}

/// Whether the statement that ends has changes to write down.
pub fn are_noted() -> bool {
    NOTED.with_borrow(|queues| queues.iter().any(Queue::is_due)) || deferral::are_due()
}

/// Whether all changes of a key that wait are of rows that have come.
pub fn only_arrivals(index: pg_sys::Oid) -> bool {
    NOTED.with_borrow(|queues| {
        let mut noted = queues.iter().filter(|it| it.key.index == index).flat_map(|it| &it.noted);
        noted.all(|it| it.written_in.is_some() || it.change.old.is_none())
    })
}

/// For each of `keys` the changes that are not written down, which they are from now on. Those of keys that wait are put off.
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
        let later = queue.noted.extract_if(.., |it| it.written_in.is_none() && waits(&queue.key));
        PUT_OFF.with_borrow_mut(|put_off| put_off.extend(later));
        let waiting = queue.noted.iter_mut().filter(|it| it.written_in.is_none());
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

/// Has the next look find those that were put off: they may be due now.
pub fn recall() {
    deferral::forget_due();
    let later = NOTED.take().into_iter().flat_map(|it| it.noted);
    for noted in PUT_OFF.take().into_iter().chain(later) {
        enqueue(noted);
    }
}

/// What is to be deleted and what inserted, each entry as often as it counts: a row that comes and goes is neither.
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

/// SAFETY: called by PostgreSQL; raises nothing but before the commit. A plain-old frame.
pub unsafe extern "C-unwind" fn at_transaction(event: XactEvent::Type, _argument: *mut c_void) {
    use XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    let is_something_left =
        || !NOTED.with_borrow(Vec::is_empty) || !PUT_OFF.with_borrow(Vec::is_empty);
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && is_something_left() {
        // SAFETY: an error ends the transaction here.
        unsafe {
            pg::callback(|| {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                write_down_unless(|_| false)?;
                pg_sys::PopActiveSnapshot();
                Ok(())
            });
        }
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        NOTED.with(|noted| drop(noted.take()));
        PUT_OFF.with(|put_off| drop(put_off.take()));
        claims::forget_since(0);
        missing::forget_since(0);
        deferral::forget_since(0);
        deferral::forget_due();
    }
}

/// SAFETY: called by PostgreSQL; raises nothing.
pub unsafe extern "C-unwind" fn at_subtransaction(
    event: SubXactEvent::Type,
    mine: SubTransactionId,
    parent: SubTransactionId,
    _argument: *mut c_void,
) {
    if event == SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        claims::forget_since(mine);
        missing::forget_since(mine);
        deferral::forget_since(mine);
        PUT_OFF.with_borrow_mut(|put_off| put_off.retain(|it| it.noted_in < mine));
    }
    change_queues(|queue| match event {
        _ if queue.touched_in < mine => {}
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            queue.noted.retain(|it| it.noted_in < mine);
            for it in &mut queue.noted {
                it.written_in = it.written_in.filter(|written| *written < mine);
            }
        }
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            for it in &mut queue.noted {
                if it.noted_in == mine {
                    it.noted_in = parent;
                }
                if it.written_in == Some(mine) {
                    it.written_in = Some(parent);
                }
            }
            queue.forget_settled();
        }
        _ => {}
    });
}
