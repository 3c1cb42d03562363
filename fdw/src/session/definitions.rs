//! Remote statements are prepared under their text. After DDL the same text may
//! return other types, which a prepared statement there refuses: so those made
//! before a known relation was changed here are prepared anew.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use pg::lists::oids;
use pgrx::pg_sys;

use super::handing_on::now;

thread_local! {
    static KNOWN: RefCell<HashSet<pg_sys::Oid>> = RefCell::default();
    static GENERATION: Cell<u64> = const { Cell::new(0) };
    static LAST_CHANGE: Cell<u64> = const { Cell::new(0) };
}

/// Of all definitions that remote statements are made from.
pub fn generation() -> u64 {
    GENERATION.get()
}

/// When this backend last heard that some relation was changed, whichever it was, by the clock of
/// [`now`]. What was before it asked for the first time it does not know.
pub fn last_change() -> u64 {
    if LAST_CHANGE.get() == 0 {
        LAST_CHANGE.set(now());
    }
    LAST_CHANGE.get()
}

/// A remote statement depends on these relations, and may on all others of the plan that it is a
/// part of, such as replicated tables.
///
/// # Safety
/// `estate` is that of a running plan, or one without a plan for rows that a foreign key's action has reported.
pub unsafe fn note(estate: *mut pg_sys::EState, relations: &[pg_sys::Oid]) {
    // SAFETY: the caller's; the planner makes a list of OIDs.
    let of_plan = unsafe { (*estate).es_plannedstmt.as_ref().map(|plan| oids(plan.relationOids)) };
    let of_plan = of_plan.into_iter().flatten();
    KNOWN.with_borrow_mut(|known| known.extend(relations.iter().copied().chain(of_plan)));
}

/// Has changes of relations noticed; once, at load.
pub fn init() {
    // SAFETY: guarded call; the function lives as long as the process.
    unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(changed), pg_sys::Datum::from(0usize));
    }
}

/// Called when a relation's definition may have changed, of all of them with an
/// invalid OID. Neither raises nor allocates.
unsafe extern "C-unwind" fn changed(_arg: pg_sys::Datum, relation: pg_sys::Oid) {
    LAST_CHANGE.set(now());
    KNOWN.with(|known| {
        // Borrowed only while `note` extends the set, which calls nothing.
        let Ok(mut known) = known.try_borrow_mut() else { return };
        let is_known = relation == pg_sys::InvalidOid || known.contains(&relation);
        if is_known {
            known.clear();
            GENERATION.set(GENERATION.get() + 1);
        }
    });
}
