//! What the running statements have changed, as far as unique keys are concerned, until it is
//! written down.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::c_void;
use std::rc::Rc;

use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::entry::Entry;
use super::key::Key;
use super::writing::write_down_unless;
use super::{claims, deferring, missing};
use crate::triggers::depth;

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

thread_local! {
    static NOTED: RefCell<Vec<Noted>> = const { RefCell::new(Vec::new()) };
    /// Those of keys that are deferred, apart: the end of a statement does not look at them.
    static PUT_OFF: RefCell<Vec<Noted>> = const { RefCell::new(Vec::new()) };
}

/// Notes a change of the statement whose triggers run at this depth. Returns how many wait to be written down.
pub fn note(change: Change, depth: i32) -> usize {
    // SAFETY: reads a variable of the backend.
    let noted_in = unsafe { pg_sys::GetCurrentSubTransactionId() };
    NOTED.with_borrow_mut(|noted| {
        noted.push(Noted { change: Rc::new(change), depth, noted_in, written_in: None });
        noted.len()
    })
}

/// Makes what deeper triggers have noted wait for the end of the statement whose trigger runs. Raises nothing.
pub fn leave_to_statement() {
    let depth = depth();
    NOTED.with_borrow_mut(|noted| {
        noted.iter_mut().rev().take_while(|it| it.depth > depth).for_each(|it| it.depth = depth);
    });
}

/// Whether there are any.
pub fn are_any() -> bool {
    NOTED.with_borrow(|noted| !noted.is_empty()) || deferring::are_due()
}

/// Whether there are some of the statement that ends. A statement further out may have noted a part of its
/// changes only, in which a row takes a value that another one has not given up yet.
pub fn are_noted() -> bool {
    let is_due = |last: &Noted| last.depth > depth();
    NOTED.with_borrow(|noted| noted.last().is_some_and(is_due)) || deferring::are_due()
}

/// Whether all that wait are of rows that have come.
pub fn only_arrivals() -> bool {
    NOTED.with_borrow(|noted| {
        noted.iter().all(|it| it.written_in.is_some() || it.change.old.is_none())
    })
}

/// Those that are not written down, which they are from now on. Those of keys that wait are put off.
pub fn take(waits: impl Fn(&Key) -> bool) -> Vec<Rc<Change>> {
    // SAFETY: as above.
    let here = unsafe { pg_sys::GetCurrentSubTransactionId() };
    NOTED.with_borrow_mut(|noted| {
        let later = noted.extract_if(.., |it| it.written_in.is_none() && waits(&it.change.key));
        PUT_OFF.with_borrow_mut(|put_off| put_off.extend(later));
        let waiting = noted.iter_mut().filter(|it| it.written_in.is_none());
        let taken = waiting.map(|it| {
            it.written_in = Some(here);
            it.change.clone()
        });
        let taken = taken.collect();
        forget_settled(noted);
        taken
    })
}

/// Has the next look find those that were put off: they may be due now.
pub fn recall() {
    deferring::forget_due();
    NOTED.with_borrow_mut(|noted| drop(noted.splice(..0, PUT_OFF.take())));
}

/// What is undone only together with the change itself needs no memory.
fn forget_settled(noted: &mut Vec<Noted>) {
    noted.retain(|it| it.written_in.is_none_or(|written| written > it.noted_in));
}

/// What is to be deleted and what inserted: a row that comes and goes is neither.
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
    let gone = order.iter().copied().filter(|entry| counts[entry] < 0).collect();
    // Two of the same are for PostgreSQL to refuse.
    let times = |entry| std::iter::repeat_n(entry, counts[entry].max(0).unsigned_abs());
    (gone, order.iter().copied().flat_map(times).collect())
}

/// SAFETY: called by PostgreSQL; raises nothing but before the commit. A plain-old frame.
pub unsafe extern "C-unwind" fn at_transaction(event: XactEvent::Type, _argument: *mut c_void) {
    use XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    let is_something_left = || are_any() || PUT_OFF.with_borrow(|put_off| !put_off.is_empty());
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && is_something_left() {
        // SAFETY: an error ends the transaction here.
        unsafe {
            fdw::callback(|| {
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
        deferring::forget_since(0);
        deferring::forget_due();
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
        deferring::forget_since(mine);
        PUT_OFF.with_borrow_mut(|put_off| put_off.retain(|it| it.noted_in < mine));
    }
    NOTED.with_borrow_mut(|noted| match event {
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            noted.retain(|it| it.noted_in < mine);
            for it in noted {
                it.written_in = it.written_in.filter(|written| *written < mine);
            }
        }
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            for it in noted.iter_mut() {
                if it.noted_in == mine {
                    it.noted_in = parent;
                }
                if it.written_in == Some(mine) {
                    it.written_in = Some(parent);
                }
            }
            forget_settled(noted);
        }
        _ => {}
    });
}
