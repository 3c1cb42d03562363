//! Caches of catalogue lookups, valid until the definition of any table changes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::Hash;
use std::thread::LocalKey;

use pg::Report;
use pgrx::pg_sys::{self, Datum, Oid};

thread_local! {
    /// Counts invalidations of the relation cache.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
}

/// Registers the invalidation callback; called once, at load.
#[allow(unsafe_code)]
pub fn init() {
    // SAFETY: a plain function that only counts.
    unsafe { pg_sys::CacheRegisterRelcacheCallback(Some(count_invalidation), Datum::from(0usize)) };
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn count_invalidation(_argument: Datum, _relation: Oid) {
    CHANGES.set(CHANGES.get().wrapping_add(1));
}

/// Cached results, valid while `count` equals the number of invalidations.
pub struct Cache<K, V> {
    count: u64,
    answers: HashMap<K, V>,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Cache { count: 0, answers: HashMap::new() }
    }
}

/// Returns the cached value for `key`, calling `read` if there is none.
pub fn get_or_load<K: Hash + Eq, V: Clone>(
    cache: &'static LocalKey<RefCell<Cache<K, V>>>,
    key: K,
    read: impl FnOnce() -> Result<V, Report>,
) -> Result<V, Report> {
    let known = cache.with_borrow(|cache| {
        (cache.count == CHANGES.get()).then(|| cache.answers.get(&key).cloned()).flatten()
    });
    if let Some(known) = known {
        return Ok(known);
    }
    let count = CHANGES.get();
    let answer = read()?;
    cache.with_borrow_mut(|cache| {
        if cache.count != count {
            *cache = Cache { count, answers: HashMap::new() };
        }
        cache.answers.insert(key, answer.clone());
    });
    Ok(answer)
}
