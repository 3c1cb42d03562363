//! Stores rows in a local partition without the table's triggers, as a node does for another one's `RemoteWriter`.
#![allow(unsafe_code)]

use std::iter::successors;
use std::ptr::null_mut;

use fdw::{FiredBySender, RowChange, Writing};
use pg::compat::Speculation;
use pg::lists::oids;
use pg::{Report, compat, executor, syscache, transaction};
use pgrx::pg_sys::TM_Result::TM_Ok;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{
    self, EState, ItemPointerData, LockTupleMode, Oid, Relation, ResultRelInfo, TM_FailureData,
    TM_Result, TupleTableSlot,
};

use crate::tables::references::built_in;

const WAITS: bool = true;

/// A local partition with its current row.
pub struct LocalWriter {
    estate: *mut EState,
    relation: Relation,
    /// The partition with its indexes and its own triggers.
    info: *mut ResultRelInfo,
    /// The partition with the triggers for rows that move out.
    for_moves: *mut ResultRelInfo,
    /// Receives the rows that are read, and holds those that are to be written.
    row: *mut TupleTableSlot,
    ctid: ItemPointerData,
    /// The partition's indexes that belong to the arbiters of ON CONFLICT.
    arbiters: *mut pg_sys::List,
}

impl LocalWriter {
    /// # Safety
    /// `relation` is a plain table and `row` a slot for it. They and the current memory context live as long as the
    /// statement that is `writing`, and the writer does not live longer.
    pub unsafe fn new(
        writing: &Writing,
        relation: Relation,
        row: *mut TupleTableSlot,
    ) -> LocalWriter {
        // SAFETY: each result relation has its own copy of the triggers. The executor closes the indexes of those that
        // it lists.
        unsafe {
            let (estate, plan) =
                (writing.estate, &*(*writing.node).ps.plan.cast::<pg_sys::ModifyTable>());
            let [info, for_moves] = [(); 2].map(|()| {
                let info = executor::result_relation(estate, relation, 0);
                for trigger in executor::triggers_of(info) {
                    // Without a range table entry, no column counts as assigned.
                    trigger.tgnattr = 0;
                    if FiredBySender::ALL.has(trigger) {
                        executor::disable(trigger);
                    }
                }
                built_in::disable_actions(info);
                info
            });
            built_in::prepare_for_moves(for_moves);
            pg_sys::ExecOpenIndices(
                info,
                plan.onConflictAction != pg_sys::OnConflictAction::ONCONFLICT_NONE,
            );
            let parent = |index: &Oid| {
                syscache::is_partition(*index).then(|| compat::partition_parent(*index))
            };
            let arbiters = (oids(pg_sys::RelationGetIndexList(relation)).into_iter())
                .filter(|index| {
                    successors(Some(*index), parent)
                        .any(|it| pg_sys::list_member_oid(plan.arbiterIndexes, it))
                })
                .fold(null_mut(), |list, index| pg_sys::lappend_oid(list, index));
            (*estate).es_opened_result_relations =
                pg_sys::lappend((*estate).es_opened_result_relations, info.cast());
            LocalWriter {
                estate,
                relation,
                info,
                for_moves,
                row,
                ctid: ItemPointerData::default(),
                arbiters,
            }
        }
    }

    /// Reads the row that the statement has found at `ctid`, and makes it current.
    pub fn begin_row(&mut self, ctid: ItemPointerData) -> Result<(), Report> {
        self.ctid = ctid;
        // SAFETY: the relation is open, and the slot is for its rows.
        match unsafe { executor::fetch_row(self.relation, ctid, self.row) } {
            true => Ok(()),
            false => Err(Report::internal("could not fetch the row that is to be changed")),
        }
    }

    /// Inserts the slot's row, unless it conflicts with one in the statement's arbiters. That row then becomes current.
    ///
    /// # Safety
    /// The statement has ON CONFLICT, and the slot holds a row.
    pub unsafe fn try_insert(&mut self) -> Result<bool, Report> {
        let LocalWriter { estate, relation, info, row, arbiters, .. } = *self;
        // SAFETY: the indexes are open for speculation, and every table access method can test a snapshot.
        unsafe {
            match compat::insert_speculatively(estate, info, row, arbiters) {
                Speculation::Inserted(indexes) => {
                    pg_sys::ExecARInsertTriggers(estate, info, row, indexes, null_mut());
                    return Ok(true);
                }
                Speculation::Conflict(ctid) => self.begin_row(ctid)?,
            }
            let is_visible = (*(*relation).rd_tableam).tuple_satisfies_snapshot.unwrap_unchecked();
            let header = (*pg_sys::ExecFetchSlotHeapTuple(row, false, null_mut())).t_data;
            if transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ
                && !pg_guard_ffi_boundary(|| is_visible(relation, row, (*estate).es_snapshot))
                && !pg_sys::TransactionIdIsCurrentTransactionId((*header).t_choice.t_heap.t_xmin)
            {
                let code = pgrx::PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE;
                return Err(Report::new(
                    code,
                    "could not serialize access due to concurrent update",
                ));
            }
        }
        Ok(false)
    }

    /// Locks the current row by `table_tuple_lock()`.
    ///
    /// # Safety
    /// `failure` can be written.
    pub unsafe fn lock(
        &mut self,
        mode: LockTupleMode::Type,
        flags: u8,
        failure: *mut TM_FailureData,
    ) -> TM_Result::Type {
        let (relation, row, ctid) = (self.relation, self.row, &raw mut self.ctid);
        // SAFETY: every table access method has this function.
        unsafe {
            let (snapshot, command) = ((*self.estate).es_snapshot, (*self.estate).es_output_cid);
            let lock = (*(*relation).rd_tableam).tuple_lock.unwrap_unchecked();
            let wait = pg_sys::LockWaitPolicy::LockWaitBlock;
            pg_guard_ffi_boundary(|| {
                lock(relation, ctid, snapshot, row, command, mode, wait, flags, failure)
            })
        }
    }

    /// Makes a change with its index entries, and queues the partition's own triggers.
    ///
    /// # Safety
    /// The slot holds the new row if the change has one. Unless it is an insertion, `failure` can be written.
    pub unsafe fn write(
        &mut self,
        change: RowChange,
        failure: *mut TM_FailureData,
    ) -> TM_Result::Type {
        let LocalWriter { estate, relation, info, for_moves, row, .. } = *self;
        let (ctid, no_tuple, no_capture) = (&raw mut self.ctid, null_mut(), null_mut());
        // SAFETY: every table access method has these functions, and the indexes are open.
        unsafe {
            pg_sys::CheckCmdReplicaIdentity(relation, change.command());
            let (methods, command) = (&*(*relation).rd_tableam, (*estate).es_output_cid);
            let (snapshot, crosscheck) = ((*estate).es_snapshot, (*estate).es_crosscheck_snapshot);
            let (mut mode, mut indexes) = (LockTupleMode::LockTupleExclusive, compat::ALL_INDEXES);
            let (mode, which) = (&raw mut mode, &raw mut indexes);
            let result = pg_guard_ffi_boundary(|| match change {
                RowChange::Insert => {
                    methods.tuple_insert.unwrap_unchecked()(relation, row, command, 0, null_mut());
                    TM_Ok
                }
                RowChange::Update => {
                    let update = methods.tuple_update.unwrap_unchecked();
                    update(
                        relation, ctid, row, command, snapshot, crosscheck, WAITS, failure, mode,
                        which,
                    )
                }
                RowChange::Delete | RowChange::MoveOut => {
                    let (delete, moves) =
                        (methods.tuple_delete.unwrap_unchecked(), change == RowChange::MoveOut);
                    delete(relation, ctid, command, snapshot, crosscheck, WAITS, failure, moves)
                }
            });
            let index = || compat::insert_index_entries(estate, info, row, indexes);
            match change {
                _ if result != TM_Ok => {}
                RowChange::Insert => {
                    pg_sys::ExecARInsertTriggers(estate, info, row, index(), no_capture)
                }
                RowChange::Update => {
                    executor::queue_update_triggers(estate, info, self.ctid, row, index())
                }
                RowChange::Delete => {
                    pg_sys::ExecARDeleteTriggers(estate, info, ctid, no_tuple, no_capture, false)
                }
                RowChange::MoveOut => {
                    pg_sys::ExecARDeleteTriggers(
                        estate, for_moves, ctid, no_tuple, no_capture, false,
                    );
                    built_in::check_moved_row(estate, for_moves, self.ctid);
                }
            }
            result
        }
    }
}
