//! Checks a table's unique and exclusion keys at the end of a batch of changes, as if they were DEFERRABLE.
//!
//! The rows of writes that overlap do not come in the order in which they were changed, so one may
//! take a value before another has given it up. An entry of a log is decided, and must not fail for that.
#![allow(unsafe_code)]

use pgrx::prelude::*;

/// While alive, the indexes take duplicates in this process. Must be dropped before they are closed.
pub struct LateKeys(Vec<pg_sys::Relation>);

impl LateKeys {
    /// Gives `result` PostgreSQL's trigger for deferrable keys, for each key but the one that finds rows.
    /// That trigger also waits for transactions that have written the same value.
    ///
    /// # Safety
    /// `result` has its indexes open and a trigger list of its own, of which none has fired.
    pub unsafe fn begin(result: *mut pg_sys::ResultRelInfo, except: Option<pg_sys::Oid>) -> Self {
        // SAFETY: `result` has as many open indexes as it says, each with its `pg_index` row.
        unsafe {
            let indexes = (0..(*result).ri_NumIndices as usize)
                .map(|at| *(*result).ri_IndexRelationDescs.add(at));
            let is_meant = |index: &pg_sys::Relation| {
                let form = &*(**index).rd_index;
                (form.indisunique || form.indisexclusion)
                    && form.indimmediate
                    && Some(form.indexrelid) != except
            };
            let late = LateKeys(indexes.filter(is_meant).collect());
            for index in &late.0 {
                add_recheck(result, (**index).rd_id);
                (*(**index).rd_index).indimmediate = false;
            }
            late
        }
    }
}

impl Drop for LateKeys {
    fn drop(&mut self) {
        for index in &self.0 {
            // SAFETY: the index is still open; an error unwinds before the transaction's abort closes it.
            unsafe { (*(**index).rd_index).indimmediate = true };
        }
    }
}

/// SAFETY: `result` has a trigger list of its own, of which none has fired.
unsafe fn add_recheck(result: *mut pg_sys::ResultRelInfo, index: pg_sys::Oid) {
    let events = pg_sys::TRIGGER_TYPE_INSERT | pg_sys::TRIGGER_TYPE_UPDATE;
    let trigger = pg_sys::Trigger {
        // An event that is not deferred finds its trigger by this number in `result`'s own list.
        tgoid: index,
        tgname: c"late key".as_ptr().cast_mut(),
        tgfoid: pg_sys::F_UNIQUE_KEY_RECHECK.into(),
        tgtype: (pg_sys::TRIGGER_TYPE_ROW | events) as i16,
        tgenabled: pg_sys::TRIGGER_FIRES_ALWAYS as std::ffi::c_char,
        tgisinternal: true,
        tgconstrindid: index,
        ..Default::default()
    };
    // SAFETY: the list and the two arrays that go with it are allocated again with one more entry.
    unsafe {
        if (*result).ri_TrigDesc.is_null() {
            (*result).ri_TrigDesc = zeroed(1);
        }
        let list = &mut *(*result).ri_TrigDesc;
        let count = list.numtriggers as usize;
        let triggers = zeroed::<pg_sys::Trigger>(count + 1);
        (0..count).for_each(|at| *triggers.add(at) = *list.triggers.add(at));
        *triggers.add(count) = trigger;
        list.triggers = triggers;
        list.numtriggers += 1;
        (list.trig_insert_after_row, list.trig_update_after_row) = (true, true);
        (*result).ri_TrigFunctions = zeroed(count + 1);
        (*result).ri_TrigWhenExprs = zeroed(count + 1);
    }
}

fn zeroed<T>(count: usize) -> *mut T {
    // SAFETY: a guarded allocation in the current memory context.
    unsafe { pg_sys::palloc0(count * size_of::<T>()).cast() }
}
