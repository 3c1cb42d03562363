//! Locks one row of another node and fetches its newest version.
//!
//! The row is identified by the ctid at which the statement read it. The other node looks it up with the statement's
//! snapshot, which still sees it. From there PostgreSQL finds the newest version, waits for transactions that are
//! changing it, and locks it.
#![allow(unsafe_code)]

use std::rc::Rc;

use cluster::txn::SnapshotName;
use pg::attributes::attributes;
use pg::{Error, Report, callback};
use pgrx::{PgMemoryContexts, pg_sys};

use super::returning::Returning;
use crate::deparse::{RowLock, lock_statement};
use crate::placement::{Placement, RemoteRelation};
use crate::session::{self, Request, Slot, Statement, StatementSnapshot};
use crate::types::ParameterWriter;

/// Locks rows of one relation.
pub struct RowLocker {
    relid: pg_sys::Oid,
    slot: Rc<Slot>,
    snapshot: Rc<StatementSnapshot>,
    statement: Statement,
    ctid: ParameterWriter,
    rows: Returning,
}

/// Which version of a row was locked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Locked {
    /// None: the row was deleted, was changed by the statement itself, or is to be skipped.
    None,
    /// The row that was read.
    Unchanged,
    /// A newer version than the one that was read.
    Changed,
}

impl RowLocker {
    /// # Safety
    /// `relation` is open in the running statement `estate`, and the result does not outlive that statement's memory.
    pub unsafe fn new(
        estate: *mut pg_sys::EState,
        relation: pg_sys::Relation,
        lock: RowLock,
    ) -> Result<RowLocker, Error> {
        // SAFETY: `relation` is open, and the query context of `estate` outlives the locker.
        unsafe {
            let relid = (*relation).rd_id;
            let context = (*estate).es_query_cxt;
            let placement = Placement::of(relid)?;
            let all = attributes((*relation).rd_att);
            let there = RemoteRelation::of(relid, placement);
            let columns: Vec<i32> =
                all.iter().map(|a| i32::from(a.number)).chain(placement.system_columns()).collect();
            let names: Vec<_> = columns.iter().map(|n| there.column_by_number(&all, *n)).collect();
            let rows = Returning::new(&all, &columns, (*relation).rd_att, context);
            let ctid = ParameterWriter::new(pg_sys::TIDOID, context);
            let statement = Statement {
                sql: lock_statement(&there, &names, lock).into(),
                types: Rc::new([ctid.type_oid()]),
                parameter_formats: Rc::new([ctid.format().code()]),
                result_formats: rows.formats().into(),
                is_kept: true,
            };
            session::note_relations(estate, &[relid]);
            Ok(RowLocker {
                relid,
                slot: session::acquire(placement.target(pg_sys::GetUserId()))?,
                snapshot: StatementSnapshot::of(estate),
                statement,
                ctid,
                rows,
            })
        }
    }

    /// Locks the row that the statement has read at `ctid`, and puts it into `row`.
    ///
    /// # Safety
    /// `ctid` is a tid; `row` has the relation's descriptor.
    pub unsafe fn lock(
        &mut self,
        ctid: pg_sys::Datum,
        row: *mut pg_sys::TupleTableSlot,
    ) -> Result<Locked, Error> {
        let portal = {
            let mut session = self.slot.enter()?;
            session.holds = true;
            session.new_portal_with(&self.snapshot, SnapshotName::portal_for_newest)?
        };
        // SAFETY: `ctid` points to an `ItemPointerData`, and `row` has the relation's descriptor.
        unsafe {
            let is_there = self.fetch(&portal, ctid, row)?;
            self.slot.lease()?.close_portal(portal);
            if !is_there {
                return Ok(Locked::None);
            }
            let read = ctid.cast_mut_ptr::<pg_sys::ItemPointerData>();
            let is_same = pg_sys::ItemPointerEquals(read, &raw mut (*row).tts_tid);
            Ok(if is_same { Locked::Unchanged } else { Locked::Changed })
        }
    }

    /// Puts the row that is at `ctid` by now into `row`; false if there is none.
    ///
    /// # Safety
    /// `ctid` is a tid; `row` has the relation's descriptor.
    pub unsafe fn read(
        &mut self,
        ctid: pg_sys::Datum,
        row: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        self.slot.enter()?.holds = true;
        // SAFETY: `ctid` points to an `ItemPointerData`, and `row` has the relation's descriptor.
        unsafe { self.fetch("", ctid, row) }
    }

    /// SAFETY: `ctid` is a tid; `row` has the relation's descriptor.
    unsafe fn fetch(
        &mut self,
        portal: &str,
        ctid: pg_sys::Datum,
        row: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        let mut wire = Vec::new();
        // SAFETY: `ctid` is a tid, the type of this writer.
        unsafe { self.ctid.write(ctid, false, &mut wire) };
        let request =
            Request { statement: &self.statement, parameters: &wire, portal, max_rows: 0 };
        let ticket = self.slot.send(&request)?;
        let reply = session::collect(&self.slot, ticket, &self.statement)?;
        // SAFETY: `row` has the relation's descriptor.
        unsafe {
            let is_there = self.rows.store(&reply.rows, row)?;
            (*row).tts_tableOid = self.relid;
            Ok(is_there)
        }
    }
}

/// RefetchForeignRow: LockRows is about to return a row of a remote partition. A frame without destructors.
pub unsafe extern "C-unwind" fn refetch(
    estate: *mut pg_sys::EState,
    mark: *mut pg_sys::ExecRowMark,
    ctid: pg_sys::Datum,
    row: *mut pg_sys::TupleTableSlot,
    is_updated: *mut bool,
) {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        *is_updated = callback(|| {
            if (*mark).ermExtra.is_null() {
                let lock = RowLock { strength: (*mark).strength, wait: (*mark).waitPolicy };
                let locker = RowLocker::new(estate, (*mark).relation, lock)?;
                let mut home = PgMemoryContexts::For((*estate).es_query_cxt);
                (*mark).ermExtra = home.leak_and_drop_on_delete(locker).cast();
            }
            let locker = (*mark).ermExtra.cast::<RowLocker>().as_mut();
            let locker = locker.ok_or_else(|| Report::internal("a row mark has no state"))?;
            let locked = locker.lock(ctid, row)?;
            // WHERE CURRENT OF reads this, which PostgreSQL sets for local rows only.
            (*mark).curCtid = (*row).tts_tid;
            Ok(locked == Locked::Changed)
        });
    }
}
