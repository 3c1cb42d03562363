//! The sharded table that one part of a statement writes, and its current row.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ptr::null_mut;
use std::rc::Rc;

use fdw::{ChangedRows, RowChange, Writing, session};
use pg::attributes::attributes;
use pg::executor::{self, copy_row};
use pg::lists::cells;
use pg::memory::{ContextGuard, tuple_context};
use pg::routing::Routing;
use pg::rows::Required;
use pg::{Error, compat};
use pgrx::pg_sys::OnConflictAction::{ONCONFLICT_NONE, ONCONFLICT_UPDATE};
use pgrx::pg_sys::TM_Result::TM_Ok;
use pgrx::pg_sys::{
    self, EState, LockTupleMode, ModifyTableState, Oid, Relation, TM_FailureData, TM_Result,
    TupleTableSlot,
};

use super::after_triggers::AfterTriggers;
use super::partition::Partition;
use super::plan::OLD_ROW;
use crate::tables::references::ColocatedActions;
use crate::tables::unique;

/// The client's or function's statement, at whose end the actions and AFTER triggers of its own actions run, too.
pub struct Outermost {
    estate: *mut EState,
    /// The actions that have yet to run.
    pub actions: ColocatedActions,
}

impl Outermost {
    /// The statement that `estate` runs.
    pub fn new(estate: *mut EState) -> Outermost {
        Outermost { estate, actions: ColocatedActions::following() }
    }
}

/// A sharded table that is being written. All rows have the parent's layout.
pub struct Target {
    table: Relation,
    writing: Rc<Writing>,
    outermost: Rc<Outermost>,
    routing: Routing,
    partitions: HashMap<Oid, Partition>,
    after_triggers: Option<AfterTriggers>,
    /// The numbers of the subplan's columns for partition, ctid and old row; 0 if it has none.
    identity: [i16; 3],
    /// The current row as it is stored, with its partition and ctid.
    old: *mut TupleTableSlot,
    /// Memory that is reset for each row.
    pub row_context: pg_sys::MemoryContext,
    /// The partition of the row that has just been written, if RETURNING may ask for it.
    pub returned_partition: Option<Oid>,
}

impl Target {
    /// # Safety
    /// `node` has been initialised with the parent as its only result relation, and outlives the target. Its query
    /// context is current.
    pub unsafe fn new(
        node: *mut ModifyTableState,
        outermost: Rc<Outermost>,
        changed: Rc<ChangedRows>,
    ) -> Result<Target, Error> {
        // SAFETY: the result relation is open, and the node has a subplan.
        unsafe {
            let (estate, info) = ((*node).ps.state, (*node).resultRelInfo);
            let (table, columns) =
                ((*info).ri_RelationDesc, (*(*(*node).ps.plan).lefttree).targetlist);
            let junk = |name: &std::ffi::CStr| {
                pg_sys::ExecFindJunkAttributeInTlist(columns, name.as_ptr())
            };
            Ok(Target {
                table,
                writing: Rc::new(describe(node, changed)),
                routing: Routing::until_end(estate, table),
                partitions: HashMap::new(),
                after_triggers: AfterTriggers::take_from(estate, info, outermost.estate),
                outermost,
                identity: [c"tableoid", c"ctid", OLD_ROW].map(junk),
                old: pg_sys::ExecInitExtraTupleSlot(
                    estate,
                    (*table).rd_att,
                    &raw const pg_sys::TTSOpsHeapTuple,
                ),
                row_context: tuple_context((*estate).es_query_cxt),
                returned_partition: None,
            })
        }
    }

    /// The parent's OID.
    pub fn table(&self) -> Oid {
        // SAFETY: the table is open as long as the statement runs.
        unsafe { (*self.table).rd_id }
    }

    /// Makes the row current that a row of the subplan names, if any.
    ///
    /// # Safety
    /// `plan_row` is a row of the subplan.
    pub unsafe fn begin_row(&mut self, plan_row: *mut TupleTableSlot) -> Result<(), Error> {
        // SAFETY: the junk columns have the types oid, tid and the table's row type.
        unsafe {
            let junk = |number: i16| {
                let mut is_null = false;
                let value = (number > 0)
                    .then(|| pg_sys::slot_getattr(plan_row, number.into(), &raw mut is_null));
                value.filter(|_| !is_null)
            };
            let [Some(rel), Some(ctid), Some(row)] = self.identity.map(junk) else { return Ok(()) };
            let old = self.old;
            self.partition(Oid::from(rel.value() as u32))?.begin_row(*ctid.cast_mut_ptr(), row, old)
        }
    }

    /// Copies the current row.
    ///
    /// # Safety
    /// There is a current row, and `row` has the table's columns.
    pub unsafe fn copy_old_row(&self, row: *mut TupleTableSlot) {
        // SAFETY: both slots have the same columns.
        unsafe { copy_row(self.old, row) }
    }

    /// Locks the newest version of the current row, which becomes current.
    ///
    /// # Safety
    /// There is a current row, and `failure` can be written.
    pub unsafe fn lock(
        &mut self,
        mode: LockTupleMode::Type,
        flags: u8,
        failure: *mut TM_FailureData,
    ) -> Result<TM_Result::Type, Error> {
        let (old, node, mode) = (self.old, self.writing.node, mode.max(self.writing.lock_mode));
        // SAFETY: the current row names its partition.
        unsafe {
            let partition = self.partition((*old).tts_tableOid)?;
            let result = partition.lock(mode, flags, failure, old)?;
            // Only ON CONFLICT finds a row that its own statement has written.
            if result == TM_Result::TM_Invisible {
                return Err(fdw::affected_twice().into());
            }
            if result == TM_Ok && (*failure).traversed {
                let parent = (*(*node).resultRelInfo).ri_RangeTableIndex;
                offer_for_recheck(node, parent, partition.row);
            }
            Ok(result)
        }
    }

    /// Inserts a row.
    ///
    /// # Safety
    /// `new` holds a row of the table.
    pub unsafe fn insert(&mut self, new: *mut TupleTableSlot) -> Result<(), Error> {
        // SAFETY: an insertion reports no failure.
        unsafe {
            self.partition(self.routing.oid_of_partition(new))?.write(
                RowChange::Insert,
                new,
                null_mut(),
            )?;
            self.record(null_mut(), new)
        }
    }

    /// Inserts a row, unless it conflicts with one in the statement's arbiters. For DO UPDATE that row becomes current.
    ///
    /// # Safety
    /// The statement has ON CONFLICT, and `new` holds a row of the table.
    pub unsafe fn try_insert(&mut self, new: *mut TupleTableSlot) -> Result<bool, Error> {
        // SAFETY: the node is running, and `old` is free until a conflict is found.
        unsafe {
            // The executor fetches the conflicting row for DO NOTHING, too, without reading it.
            let old = pg_sys::ExecStoreAllNullTuple(self.old);
            let Some(probe) = unique::arbitrate_row(self.writing.node, new, old)? else {
                return Ok(false);
            };
            let existing = (conflict_action(self.writing.node) == ONCONFLICT_UPDATE).then_some(old);
            let is_inserted = self
                .partition(self.routing.oid_of_partition(probe))?
                .try_insert(probe, existing)?;
            if is_inserted {
                (probe == new).then_some(()).required("the row that a unique key has locked")?;
                self.record(null_mut(), new)?;
            }
            Ok(is_inserted)
        }
    }

    /// Replaces the current row, in its partition or in another.
    ///
    /// # Safety
    /// There is a current row, `new` holds a row of the table, and `failure` can be written.
    pub unsafe fn update(
        &mut self,
        new: *mut TupleTableSlot,
        failure: *mut TM_FailureData,
    ) -> Result<TM_Result::Type, Error> {
        // SAFETY: the current row names its partition.
        unsafe {
            let (from, to) = ((*self.old).tts_tableOid, self.routing.oid_of_partition(new));
            let result = match from == to {
                true => self.partition(from)?.write(RowChange::Update, new, failure)?,
                false => {
                    match self.partition(from)?.write(RowChange::MoveOut, null_mut(), failure)? {
                        TM_Result::TM_Ok => {
                            self.partition(to)?.write(RowChange::Insert, new, failure)?
                        }
                        other => other,
                    }
                }
            };
            if result == TM_Ok {
                if from != to
                    && self.writing.returns_system_columns
                    && conflict_action(self.writing.node) == ONCONFLICT_UPDATE
                {
                    // Applications tell an updated row from an inserted one by the lock that `xmax` shows.
                    let header = (*pg_sys::ExecFetchSlotHeapTuple(new, true, null_mut())).t_data;
                    (*header).t_choice.t_heap.t_xmax = pg_sys::GetCurrentTransactionId();
                }
                self.record(self.old, new)?;
            }
            Ok(result)
        }
    }

    /// Deletes the current row.
    ///
    /// # Safety
    /// There is a current row, and `failure` can be written.
    pub unsafe fn delete(
        &mut self,
        failure: *mut TM_FailureData,
    ) -> Result<TM_Result::Type, Error> {
        let old = self.old;
        // SAFETY: the current row names its partition.
        unsafe {
            let result =
                self.partition((*old).tts_tableOid)?.write(RowChange::Delete, old, failure)?;
            if result == TM_Ok {
                self.record(old, null_mut())?;
            }
            Ok(result)
        }
    }

    /// Waits until other nodes have made all changes.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.partitions.values_mut().try_for_each(Partition::flush)
    }

    /// Queues what follows from a change.
    ///
    /// SAFETY: each slot is null or holds a row of the table, and one of them does.
    unsafe fn record(
        &mut self,
        old: *mut TupleTableSlot,
        new: *mut TupleTableSlot,
    ) -> Result<(), Error> {
        // SAFETY: the slots are checked for null, and the table is open.
        unsafe {
            if !old.is_null() {
                self.outermost.actions.record(self.table, old, new)?;
            }
            if let Some(triggers) = &self.after_triggers {
                triggers.queue(old, new);
            }
            if self.writing.returns_system_columns {
                self.returned_partition = new.as_ref().or(old.as_ref()).map(|row| row.tts_tableOid);
            }
        }
        Ok(())
    }

    /// SAFETY: `rel` is a partition of the table that the statement has locked.
    unsafe fn partition(&mut self, rel: Oid) -> Result<&mut Partition, Error> {
        Ok(match self.partitions.entry(rel) {
            Entry::Occupied(known) => known.into_mut(),
            // SAFETY: the statement is running.
            Entry::Vacant(missing) => unsafe {
                let _context = ContextGuard::enter((*self.writing.estate).es_query_cxt);
                missing.insert(Partition::open(self.writing.clone(), self.table, rel)?)
            },
        })
    }
}

/// What a write does ON CONFLICT.
///
/// # Safety
/// `node` has been initialised.
pub unsafe fn conflict_action(node: *const ModifyTableState) -> pg_sys::OnConflictAction::Type {
    // SAFETY: the plan of such a node is a ModifyTable.
    unsafe { (*(*node).ps.plan.cast::<pg_sys::ModifyTable>()).onConflictAction }
}

/// Works out what the partitions have to know about a write.
///
/// SAFETY: `node` has been initialised with the parent as its only result relation.
unsafe fn describe(node: *mut ModifyTableState, changed: Rc<ChangedRows>) -> Writing {
    const OFFSET: i32 = pg_sys::FirstLowInvalidHeapAttributeNumber;
    // SAFETY: the result relation is open, and sets of columns have their numbers less the offset.
    unsafe {
        let (estate, info) = ((*node).ps.state, (*node).resultRelInfo);
        let triggers = (*info).ri_TrigDesc.as_ref().copied().unwrap_or_default();
        let updated = compat::updated_by_statement(estate, info);
        let assigned = attributes((*(*info).ri_RelationDesc).rd_att).into_iter().filter(|it| {
            triggers.trig_update_before_row
                || pg_sys::bms_is_member(i32::from(it.number) - OFFSET, updated)
        });
        let mut returned = null_mut();
        pg_sys::pull_varattnos(
            (*info).ri_returningList.cast(),
            (*info).ri_RangeTableIndex,
            &raw mut returned,
        );
        let returns_system_columns = (0..-OFFSET).contains(&pg_sys::bms_next_member(returned, -1));
        let may_run_other_writes = triggers.trig_insert_before_row
            || triggers.trig_update_before_row
            || triggers.trig_delete_before_row
            || (*(*estate).es_plannedstmt).hasModifyingCTE
            || session::calls_functions((*estate).es_plannedstmt);
        Writing {
            node,
            estate,
            changed,
            assigned: assigned.map(|it| it.name).collect(),
            lock_mode: pg_sys::ExecUpdateLockMode(estate, info),
            returns_system_columns,
            is_pipelined: !returns_system_columns
                && !may_run_other_writes
                && conflict_action(node) == ONCONFLICT_NONE,
        }
    }
}

/// Prepares the recheck of a concurrently updated row (`EvalPlanQual`). PostgreSQL gives the row to the scan of the
/// result relation, but the plan scans the partitions below the range table entry `parent`. All but one must be empty.
///
/// SAFETY: `node` is running, and `newest` holds a row in the layout of the partition that it names.
unsafe fn offer_for_recheck(
    node: *mut ModifyTableState,
    parent: pg_sys::Index,
    newest: *mut TupleTableSlot,
) {
    // SAFETY: the executor has a relation for each range table entry that it has opened, and null for the others.
    unsafe {
        let estate = (*node).ps.state;
        let children = cells::<pg_sys::AppendRelInfo>((*(*estate).es_plannedstmt).appendRelations);
        for child in children.filter(|it| (**it).parent_relid == parent).map(|it| (*it).child_relid)
        {
            offer_for_recheck(node, child, newest);
            let Some(relation) = executor::opened_relation(estate, child) else { continue };
            let row = pg_sys::EvalPlanQualSlot(&raw mut (*node).mt_epqstate, relation, child);
            pg_sys::ExecClearTuple(row);
            if (*relation).rd_id == (*newest).tts_tableOid {
                copy_row(newest, row);
            }
        }
    }
}
