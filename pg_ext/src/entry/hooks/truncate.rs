//! TRUNCATE of leaves, from another node, whose user may truncate the parent: nobody has privileges on leaves (see
//! `hooks::copy`). Leaves have no triggers, so no code of anybody runs.

use std::ffi::c_int;

use pg::compat::{self, raw};
use pgrx::prelude::*;

/// Runs the TRUNCATE. A frame without destructors.
///
/// # Safety
/// `statement` is a valid TRUNCATE of leaves, each named once, sent by another
/// node at top level; `completion` is null or valid.
#[allow(unsafe_code)]
pub unsafe fn receive(
    statement: *mut pg_sys::TruncateStmt,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: plain data only, so errors may jump over this frame; the calls get
    // what PostgreSQL itself would give them.
    unsafe {
        let mut relations = std::ptr::null_mut();
        let mut oids = std::ptr::null_mut();
        let mut logged = std::ptr::null_mut();
        let lock = pg_sys::AccessExclusiveLock as c_int;
        let names = (*statement).relations;
        for i in 0..(*names).length as usize {
            let leaf = raw::table_openrv((*(*names).elements.add(i)).ptr_value.cast(), lock);
            // The leaf comes first, then its ranges, which have the rows if there are any.
            let tables = raw::find_all_inheritors((*leaf).rd_id, lock, std::ptr::null_mut());
            raw::table_close(leaf, pg_sys::NoLock as c_int);
            for j in 0..(*tables).length as usize {
                let table = (*(*tables).elements.add(j)).oid_value;
                let relation = raw::table_open(table, pg_sys::NoLock as c_int);
                raw::CheckTableNotInUse(relation, c"TRUNCATE".as_ptr());
                relations = raw::lappend(relations, relation.cast());
                oids = raw::lappend_oid(oids, table);
                let is_permanent =
                    (*(*relation).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT;
                if is_permanent && pg_sys::wal_level >= pg_sys::WalLevel::WAL_LEVEL_LOGICAL as c_int
                {
                    logged = raw::lappend_oid(logged, table);
                }
            }
        }
        let (behavior, restarts) = ((*statement).behavior, (*statement).restart_seqs);
        compat::truncate(relations, oids, logged, behavior, restarts);
        for i in 0..(*relations).length as usize {
            let relation = (*(*relations).elements.add(i)).ptr_value;
            raw::table_close(relation.cast(), pg_sys::NoLock as c_int);
        }
        if !completion.is_null() {
            (*completion).commandTag = pg_sys::CommandTag::CMDTAG_TRUNCATE_TABLE;
            (*completion).nprocessed = 0;
        }
    }
}
