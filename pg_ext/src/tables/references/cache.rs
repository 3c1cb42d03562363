//! What has been read of the catalogues, until any table changes.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::Hash;
use std::thread::LocalKey;

use pg::Report;
use pgrx::pg_sys::{self, Datum, Oid};

thread_local! {
    /// Counts changes of tables.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
}

/// Has changes of tables noticed; once, at load.
pub fn init() {
    // SAFETY: guarded; a plain function that only counts.
    unsafe { pg_sys::CacheRegisterRelcacheCallback(Some(note), Datum::from(0usize)) };
}

unsafe extern "C-unwind" fn note(_argument: Datum, _relation: Oid) {
    CHANGES.set(CHANGES.get().wrapping_add(1));
}

/// Answers that are good for one count of changes.
pub struct Memory<K, V> {
    count: u64,
    answers: HashMap<K, V>,
}

impl<K, V> Default for Memory<K, V> {
    fn default() -> Self {
        Memory { count: 0, answers: HashMap::new() }
    }
}

/// What is remembered; otherwise it is read.
pub fn recall<K: Hash + Eq, V: Clone>(
    memory: &'static LocalKey<RefCell<Memory<K, V>>>,
    key: K,
    read: impl FnOnce() -> Result<V, Report>,
) -> Result<V, Report> {
    let known = memory.with_borrow(|memory| {
        (memory.count == CHANGES.get()).then(|| memory.answers.get(&key).cloned()).flatten()
    });
    if let Some(known) = known {
        return Ok(known);
    }
    let count = CHANGES.get();
    let answer = read()?;
    memory.with_borrow_mut(|memory| {
        if memory.count != count {
            *memory = Memory { count, answers: HashMap::new() };
        }
        memory.answers.insert(key, answer.clone());
    });
    Ok(answer)
}
