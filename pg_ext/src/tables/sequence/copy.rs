//! Identity columns that a COPY FROM leaves out.
//!
//! COPY builds their values itself, by a node that knows nothing of blocks. So
//! for the length of the statement the table's descriptor in this backend's
//! cache says that such a column has a default, our call, and is no identity
//! column. COPY makes no other difference between the two. Afterwards, and when
//! the statement fails, the entry is thrown away.

use std::cell::Cell;

use pg::Report;
use pg::compat::{self, raw};
use pg::lists::cells;
use pg::strings::text_of;
use pg::transaction::Subtransaction;
use pgrx::prelude::*;

use super::identity::identity_call;
use crate::catalog::registry;

thread_local! {
    /// The table whose entry in the relation cache differs from the catalogue.
    static CHANGED: Cell<pg_sys::Oid> = const { Cell::new(pg_sys::InvalidOid) };
}

/// A changed entry of the relation cache, to be restored after the COPY.
#[must_use]
pub struct IdentityDefaults {
    table: pg_sys::Oid,
}

impl IdentityDefaults {
    /// Invalidates the changed entry of the relation cache.
    pub fn take_back(&self) {
        forget(self.table);
    }
}

pub fn at_transaction(event: pg_sys::XactEvent::Type) {
    if event == pg_sys::XactEvent::XACT_EVENT_ABORT {
        forget(CHANGED.get());
    }
}

pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, _: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        forget(CHANGED.get());
    }
}

#[allow(unsafe_code)]
fn forget(table: pg_sys::Oid) {
    if table == pg_sys::InvalidOid {
        return;
    }
    CHANGED.set(pg_sys::InvalidOid);
    // SAFETY: marks the entry, or drops it if nobody has it open; while a
    // transaction is being rolled back it reads no catalogue.
    unsafe { raw::RelationCacheInvalidateEntry(table) }
}

/// Gives defaults to the managed identity columns that a COPY FROM leaves out.
///
/// # Safety
/// `statement` is a valid CopyStmt.
#[allow(unsafe_code)]
pub unsafe fn before_copy(
    statement: *mut pg_sys::CopyStmt,
) -> Result<Option<IdentityDefaults>, Report> {
    // SAFETY: `statement` is a valid parse tree; the table is locked as COPY will lock it; its descriptor is read and
    // changed while it is open.
    unsafe {
        if !(*statement).is_from
            || (*statement).relation.is_null()
            || registry()?.has_no_sequences()
        {
            return Ok(None);
        }
        let lock = pg_sys::RowExclusiveLock as i32;
        let relation = pg_sys::table_openrv_extended((*statement).relation, lock, true);
        if relation.is_null() {
            return Ok(None);
        }
        let table = (*relation).rd_id;
        let named: Vec<String> = cells::<pg_sys::String>((*statement).attlist)
            .map(|name| text_of((*name).sval))
            .collect();
        let descriptor = (*relation).rd_att;
        let mut calls = Vec::new();
        for (at, attribute) in compat::attributes(descriptor).iter().enumerate() {
            let name = text_of(attribute.attname.data.as_ptr().cast_mut());
            if attribute.attidentity == 0
                || attribute.attisdropped
                || named.is_empty()
                || named.contains(&name)
            {
                continue;
            }
            let sequence = compat::identity_sequence(relation, attribute.attnum);
            calls.extend(identity_call(sequence, attribute.atttypid)?.map(|call| (at, call)));
        }
        let changed = (!calls.is_empty()).then_some(IdentityDefaults { table });
        if changed.is_some() {
            CHANGED.set(table);
            calls.into_iter().for_each(|(at, call)| give_default(descriptor, at, call));
        }
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        Ok(changed)
    }
}

/// SAFETY: `descriptor` is that of an open relation, of which `at` is a column.
#[allow(unsafe_code)]
unsafe fn give_default(descriptor: pg_sys::TupleDesc, at: usize, call: *mut pg_sys::Node) {
    // SAFETY: the entry's own arrays, which live in the cache's memory; they are
    // replaced by longer ones there, and freed with the entry.
    unsafe {
        let constraints = (*descriptor).constr;
        let attribute = compat::attribute(descriptor, at);
        let cache = pg_sys::GetMemoryChunkContext(descriptor.cast());
        let before = pg_sys::MemoryContextSwitchTo(cache);
        let count = (*constraints).num_defval as usize;
        let size = (count + 1) * size_of::<pg_sys::AttrDefault>();
        let defaults: *mut pg_sys::AttrDefault = pg_sys::palloc0(size).cast();
        if count > 0 {
            std::ptr::copy_nonoverlapping((*constraints).defval, defaults, count);
            pg_sys::pfree((*constraints).defval.cast());
        }
        (*defaults.add(count)).adnum = (*attribute).attnum;
        (*defaults.add(count)).adbin = pg_sys::nodeToString(call.cast());
        (*constraints).defval = defaults;
        (*constraints).num_defval += 1;
        (*attribute).atthasdef = true;
        (*attribute).attidentity = 0;
        pg_sys::MemoryContextSwitchTo(before);
    }
}
