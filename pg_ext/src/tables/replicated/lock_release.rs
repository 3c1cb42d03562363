//! Releases the lock on a table while its writer lock is awaited.
//!
//! A statement has already locked its table when it asks the home node for the writer lock. A schema change or TRUNCATE
//! holds the writer lock and then locks every node's copy exclusively, so the two would deadlock. Therefore a statement
//! that has not written the table yet releases its own lock while it waits, and then checks that its plan still fits.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char};

use pg::lists::oids;
use pg::relation::qualified_name;
use pg::{Report, compat};
use pgrx::PgRelation;
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::txn::statement_snapshot::renew_snapshot;

const MODE: i32 = pg_sys::RowExclusiveLock as i32;

/// A table that a statement will write, and what its plan knows of it.
pub struct ReleasedLock {
    rel: pg_sys::Oid,
    before: Definition,
}

struct Definition {
    columns: Vec<Column>,
    /// Defaults are part of the plan.
    defaults: Vec<(i16, CString)>,
    indexes: Vec<pg_sys::Oid>,
    has_policies: bool,
    /// TRUNCATE and rewrites make a new file, whose rows no earlier snapshot shows.
    file: pg_sys::Oid,
}

/// The properties of a column that a plan depends on.
#[derive(PartialEq, Eq)]
struct Column {
    type_oid: pg_sys::Oid,
    type_modifier: i32,
    is_dropped: bool,
    identity: c_char,
}

impl ReleasedLock {
    /// Releases the table's lock. `None` if it is better kept: within a savepoint, whose locks have several owners, for
    /// a foreign key's action, which has locks of the statement around it, while such a statement has the table open,
    /// and under row security, whose policies are part of the plan.
    ///
    /// # Safety
    /// A statement is about to be started that writes `rel`, and holds no more than
    /// its own lock to write it: its transaction has not written the table.
    pub unsafe fn begin(rel: pg_sys::Oid) -> Option<ReleasedLock> {
        // SAFETY: `rel` is locked, and the transaction has written nothing that needs the lock.
        unsafe {
            if pg_sys::GetCurrentTransactionNestLevel() > 1 || pg::session::is_referential_query() {
                return None;
            }
            let before = describe(rel);
            if before.has_policies || is_in_use(rel) {
                return None;
            }
            release(rel);
            // The planner has locked the indexes, too.
            before.indexes.iter().for_each(|index| release(*index));
            Some(ReleasedLock { rel, before })
        }
    }

    /// Locks the table again. 40001 if its definition has changed meanwhile.
    ///
    /// # Safety
    /// `statement` is the one that is about to be started.
    pub unsafe fn end(self, statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
        // SAFETY: the table is opened if it still exists.
        unsafe {
            pg_sys::LockRelationOid(self.rel, MODE);
            let exists = !pg_sys::get_rel_name(self.rel).is_null();
            if exists {
                let (before, now) = (self.before, describe(self.rel));
                let fits = !now.has_policies
                    && before.indexes.iter().all(|index| now.indexes.contains(index))
                    && (now.columns, now.defaults) == (before.columns, before.defaults);
                if fits && (now.file == before.file || see_new_rows(statement)?) {
                    return Ok(());
                }
            }
            let name =
                if exists { qualified_name(self.rel) } else { self.rel.to_u32().to_string() };
            Err(Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("table {name} was changed while the statement waited to write it"),
            )
            .hint("Retry the transaction."))
        }
    }
}

/// Gives a statement the snapshot that it would have got behind a lock on the table. False if that is not possible,
/// as when other nodes have taken theirs for its sharded tables.
///
/// SAFETY: `statement` is about to be started.
unsafe fn see_new_rows(statement: *mut pg_sys::QueryDesc) -> Result<bool, Report> {
    let registry = registry()?;
    // SAFETY: such a statement has a plan, with a list of OIDs.
    unsafe {
        let tables = oids((*(*statement).plannedstmt).relationOids);
        Ok(tables.iter().all(|rel| registry.table_of(*rel).is_none()) && renew_snapshot(statement))
    }
}

/// SAFETY: `rel` is a table, locked.
unsafe fn is_in_use(rel: pg_sys::Oid) -> bool {
    // SAFETY: `rel` is a locked table. One of the references is that which is made here.
    unsafe { pg::relation::entry(&PgRelation::open(rel)).rd_refcnt > 1 }
}

/// SAFETY: `rel` is a table, locked.
unsafe fn describe(rel: pg_sys::Oid) -> Definition {
    // SAFETY: `rel` is a locked table; an entry of the relation cache, read at once.
    unsafe {
        let relation = pg_sys::table_open(rel, pg_sys::NoLock as i32);
        let attributes = compat::attributes((*relation).rd_att);
        let columns = attributes.iter().map(|attribute| Column {
            type_oid: attribute.atttypid,
            type_modifier: attribute.atttypmod,
            is_dropped: attribute.attisdropped,
            identity: attribute.attidentity,
        });
        let columns = columns.collect();
        let constraints = (*(*relation).rd_att).constr.as_ref().into_iter();
        let defaults =
            constraints.flat_map(|it| (0..it.num_defval).map(|at| &*it.defval.add(at.into())));
        let defaults = defaults.map(|it| (it.adnum, CStr::from_ptr(it.adbin).to_owned())).collect();
        let file = (*(*relation).rd_rel).relfilenode;
        let list = pg_sys::RelationGetIndexList(relation);
        let indexes = oids(list);
        pg_sys::list_free(list);
        let has_policies = (*(*relation).rd_rel).relrowsecurity;
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        Definition { columns, defaults, indexes, has_policies, file }
    }
}

/// Releases the lock however often it was taken, and by whichever portal: EXECUTE has two.
unsafe fn release(rel: pg_sys::Oid) {
    // SAFETY: a complete tag; the record of a lock that is held has as many owners as it says, which are copied before
    // it changes. The present owner is put back.
    unsafe {
        let tag = compat::relation_tag(rel);
        if !compat::holds_lock(&tag, MODE) {
            return;
        }
        let lock = &*compat::lock_once_more(&tag, MODE);
        let owners =
            std::slice::from_raw_parts(lock.lockOwners, lock.numLockOwners as usize).to_vec();
        let present = pg_sys::CurrentResourceOwner;
        // Only its owner can give a lock back. One without an owner is the session's.
        for held in owners.iter().filter(|held| !held.owner.is_null()) {
            pg_sys::CurrentResourceOwner = held.owner;
            for _ in 0..held.nLocks {
                pg_sys::LockRelease(&raw const tag, MODE, false);
            }
        }
        pg_sys::CurrentResourceOwner = present;
    }
}
