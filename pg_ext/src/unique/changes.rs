//! What the running statements have changed, as far as unique keys are concerned, until it is
//! written down.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::c_void;
use std::rc::Rc;

use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::claims;
use super::entry::Entry;
use super::key::Key;
use super::writing::write_down;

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
    noted_in: SubTransactionId,
    /// It is written down, which a savepoint may undo.
    written_in: Option<SubTransactionId>,
}

thread_local! {
    static NOTED: RefCell<Vec<Noted>> = const { RefCell::new(Vec::new()) };
}

/// Notes a change. Returns how many wait to be written down.
pub fn note(change: Change) -> usize {
    // SAFETY: reads a variable of the backend.
    let noted_in = unsafe { pg_sys::GetCurrentSubTransactionId() };
    NOTED.with_borrow_mut(|noted| {
        noted.push(Noted { change: Rc::new(change), noted_in, written_in: None });
        noted.len()
    })
}

/// Whether there are any.
pub fn are_noted() -> bool {
    NOTED.with_borrow(|noted| !noted.is_empty())
}

/// Whether all that wait are of rows that have come.
pub fn only_arrivals() -> bool {
    NOTED.with_borrow(|noted| {
        noted.iter().all(|it| it.written_in.is_some() || it.change.old.is_none())
    })
}

/// Those that are not written down, which they are from now on.
pub fn take() -> Vec<Rc<Change>> {
    // SAFETY: as above.
    let here = unsafe { pg_sys::GetCurrentSubTransactionId() };
    NOTED.with_borrow_mut(|noted| {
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

/// What is undone only together with the change itself needs no memory.
fn forget_settled(noted: &mut Vec<Noted>) {
    noted.retain(|it| it.written_in.is_none_or(|written| written > it.noted_in));
}

/// What is to be deleted and what inserted: a row that comes and goes is neither.
pub fn settle<'a>(changes: impl Iterator<Item = &'a Change>) -> (Vec<&'a Entry>, Vec<&'a Entry>) {
    let (mut gone, mut come) = (Vec::new(), HashSet::new());
    let mut order = Vec::new();
    for change in changes {
        if let Some(old) = &change.old
            && !come.remove(old)
        {
            gone.push(old);
        }
        if let Some(new) = &change.new {
            // Two of the same are for PostgreSQL to refuse.
            order.push(new);
            come.insert(new);
        }
    }
    order.retain(|row| come.contains(row));
    (gone, order)
}

/// SAFETY: called by PostgreSQL; raises nothing but before the commit. A plain-old frame.
pub unsafe extern "C-unwind" fn at_transaction(event: XactEvent::Type, _argument: *mut c_void) {
    use XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && are_noted() {
        // SAFETY: an error ends the transaction here.
        unsafe { fdw::callback(|| Ok(write_down()?)) }
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        NOTED.with(|noted| drop(noted.take()));
        claims::forget_since(0);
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
