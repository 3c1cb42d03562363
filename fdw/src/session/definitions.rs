//! Remote statements are prepared under their text. After DDL the same text may return other types, which a prepared
//! statement there refuses: so those made before a known relation was changed here are prepared again.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use pg::lists::oids;
use pgrx::pg_sys;

use super::pool::now;

thread_local! {
    static KNOWN: RefCell<HashSet<pg_sys::Oid>> = RefCell::default();
    static GENERATION: Cell<u64> = const { Cell::new(0) };
    static LAST_CHANGE: Cell<u64> = const { Cell::new(0) };
}

/// A counter that advances when a relation changes on which a remote statement depends.
pub fn generation() -> u64 {
    GENERATION.get()
}

/// When this backend last received an invalidation for any relation, by the clock of [`now`]. If it has received none,
/// the time of the first call, since nothing is known about earlier changes.
pub fn last_change() -> u64 {
    if LAST_CHANGE.get() == 0 {
        LAST_CHANGE.set(now());
    }
    LAST_CHANGE.get()
}

/// Records that a remote statement depends on `relations`, and possibly on all other relations of its plan, such as
/// replicated tables.
///
/// # Safety
/// `estate` is that of a running plan, or one without a plan for rows that a foreign key's action has reported.
pub unsafe fn note_relations(estate: *mut pg_sys::EState, relations: &[pg_sys::Oid]) {
    // SAFETY: the plan of `estate` is null or valid, and its `relationOids` is a list of OIDs.
    let of_plan = unsafe { (*estate).es_plannedstmt.as_ref().map(|plan| oids(plan.relationOids)) };
    let of_plan = of_plan.into_iter().flatten();
    KNOWN.with_borrow_mut(|known| known.extend(relations.iter().copied().chain(of_plan)));
}

/// Registers the invalidation callback for relations when the library is loaded.
pub fn init() {
    // SAFETY: the function lives as long as the process.
    unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(changed), pg_sys::Datum::from(0usize));
    }
}

/// The relcache callback; an invalid OID stands for all relations. Neither raises nor allocates.
unsafe extern "C-unwind" fn changed(_arg: pg_sys::Datum, relation: pg_sys::Oid) {
    LAST_CHANGE.set(now());
    KNOWN.with(|known| {
        // Borrowed only while `note_relations` extends the set, which calls nothing.
        let Ok(mut known) = known.try_borrow_mut() else { return };
        let is_known = relation == pg_sys::InvalidOid || known.contains(&relation);
        if is_known {
            known.clear();
            GENERATION.set(GENERATION.get() + 1);
        }
    });
}
