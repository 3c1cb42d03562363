//! Writing rows of a replica below the executor, as PostgreSQL's logical replication does.
#![allow(unsafe_code)]

use std::ffi::CString;

use cluster::rebalance::{Change, Relation, Tuple, Value};
use pg::compat;
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::transfer::Input;

/// A table that is being written, until the transaction ends.
pub struct Rows {
    relation: pg_sys::Relation,
    /// The index of the primary key.
    index: pg_sys::Oid,
    /// The role as which constraints, index expressions and generated columns are evaluated.
    owner: pg_sys::Oid,
    /// The local position of each column that is sent; `None` for a generated one.
    columns: Vec<Option<usize>>,
    /// The input function of each local column; `None` for a dropped one.
    inputs: Vec<Option<Input>>,
    estate: *mut pg_sys::EState,
    result: *mut pg_sys::ResultRelInfo,
    epq: pg_sys::EPQState,
    /// The key that is looked for.
    key: *mut pg_sys::TupleTableSlot,
    /// The existing row.
    found: *mut pg_sys::TupleTableSlot,
    /// The new row.
    row: *mut pg_sys::TupleTableSlot,
}

impl Rows {
    /// Begins to write a table with a primary key as its owner; none if it is gone by now.
    pub fn begin(table: pg_sys::Oid, sent: &Relation, owner: pg_sys::Oid) -> Option<Rows> {
        // SAFETY: the calls follow those of a logical replication worker; all results live as long as the transaction.
        unsafe {
            let relation = pg_sys::try_relation_open(table, pg_sys::RowExclusiveLock as i32);
            if relation.is_null() {
                return None;
            }
            pg_sys::list_free(pg_sys::RelationGetIndexList(relation));
            // The next lock may rebuild the cache entry, which then lacks the key until the list is read again.
            let index = (*relation).rd_pkindex;
            let descriptor = (*relation).rd_att;
            let attributes = compat::attributes(descriptor);
            let place = |name: &str, is_generated: bool| {
                let is_it = |it: &pg_sys::FormData_pg_attribute| {
                    !it.attisdropped && pgrx::name_data_to_str(&it.attname) == name
                };
                attributes.iter().position(is_it).filter(|_| !is_generated)
            };
            let columns = sent.columns.iter().map(|it| place(&it.name, it.is_generated)).collect();
            let input = |it: &pg_sys::FormData_pg_attribute| {
                (!it.attisdropped).then(|| Input::of(it.atttypid, it.atttypmod))
            };
            let inputs = attributes.iter().map(input).collect();
            let estate = pg_sys::CreateExecutorState();
            compat::begin_range_table(estate, relation, std::ptr::null_mut());
            let result =
                PgBox::<pg_sys::ResultRelInfo>::alloc_node(pg_sys::NodeTag::T_ResultRelInfo)
                    .into_pg();
            pg_sys::InitResultRelInfo(result, relation, 1, std::ptr::null_mut(), 0);
            (*estate).es_opened_result_relations =
                pg_sys::lappend((*estate).es_opened_result_relations, result.cast());
            pg_sys::ExecOpenIndices(result, false);
            pg_sys::AfterTriggerBeginQuery();
            let slot =
                || pg_sys::MakeSingleTupleTableSlot(descriptor, &raw const pg_sys::TTSOpsVirtual);
            Some(Rows {
                relation,
                index,
                owner,
                columns,
                inputs,
                estate,
                result,
                epq: compat::init_eval_plan_qual(estate),
                key: slot(),
                found: pg_sys::table_slot_create(relation, std::ptr::null_mut()),
                row: slot(),
            })
        }
    }

    /// Whether the table has the columns that are sent, beside those that it computes.
    pub fn fits(&self, sent: &Relation) -> bool {
        // SAFETY: the table is open.
        let attributes = unsafe { compat::attributes((*self.relation).rd_att) };
        let own = attributes.iter().filter(|it| !it.attisdropped && it.attgenerated == 0).count();
        let placed = self.columns.iter().flatten().count();
        placed == own && placed == sent.columns.iter().filter(|it| !it.is_generated).count()
    }

    /// Checks the deferrable constraints and closes the table.
    pub fn end(mut self) {
        let _acting = ActingAs::restricted(self.owner);
        // SAFETY: `begin` has created each of these in this transaction, and `self` is consumed.
        unsafe {
            pg_sys::AfterTriggerEndQuery(self.estate);
            pg_sys::EvalPlanQualEnd(&raw mut self.epq);
            pg_sys::ExecCloseResultRelations(self.estate);
            for slot in [self.key, self.found, self.row] {
                pg_sys::ExecDropSingleTupleTableSlot(slot);
            }
            pg_sys::ExecResetTupleTable((*self.estate).es_tupleTable, false);
            pg_sys::FreeExecutorState(self.estate);
            pg_sys::table_close(self.relation, pg_sys::NoLock as i32);
        }
    }

    /// Makes one change of a row. False if the row is not there.
    pub fn write(&mut self, change: &Change) -> bool {
        let _acting = ActingAs::restricted(self.owner);
        // SAFETY: slots are of the relation, and cleared before the memory that they point into is
        // given back.
        unsafe {
            let context = match (*self.estate).es_per_tuple_exprcontext {
                none if none.is_null() => pg_sys::MakePerTupleExprContext(self.estate),
                context => context,
            };
            let before = pg_sys::MemoryContextSwitchTo((*context).ecxt_per_tuple_memory);
            pg_sys::CommandCounterIncrement();
            (*self.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
            let is_there = match change {
                Change::Insert { new, .. } => {
                    self.fill(self.row, new, false);
                    pg_sys::ExecSimpleRelationInsert(self.result, self.estate, self.row);
                    true
                }
                Change::Update { old, new, .. } => {
                    let is_there = self.find(old.as_ref().unwrap_or(new));
                    if is_there {
                        self.fill(self.row, new, true);
                        let epq = &raw mut self.epq;
                        pg_sys::ExecSimpleRelationUpdate(
                            self.result,
                            self.estate,
                            epq,
                            self.found,
                            self.row,
                        );
                    }
                    is_there
                }
                Change::Delete { old, .. } => {
                    let is_there = self.find(old);
                    if is_there {
                        let epq = &raw mut self.epq;
                        pg_sys::ExecSimpleRelationDelete(self.result, self.estate, epq, self.found);
                    }
                    is_there
                }
                _ => true,
            };
            for slot in [self.key, self.found, self.row] {
                pg_sys::ExecClearTuple(slot);
            }
            pg_sys::MemoryContextSwitchTo(before);
            pg_sys::MemoryContextReset((*context).ecxt_per_tuple_memory);
            is_there
        }
    }

    /// Whether a row with the same key is there.
    pub fn has(&mut self, row: &Tuple) -> bool {
        // SAFETY: the slots are cleared before they are used again.
        unsafe {
            let is_there = self.find(row);
            pg_sys::ExecClearTuple(self.key);
            pg_sys::ExecClearTuple(self.found);
            is_there
        }
    }

    /// SAFETY: the transaction that called `begin` must still be open.
    unsafe fn find(&mut self, sent: &Tuple) -> bool {
        // SAFETY: the slots and the index belong to the open relation.
        unsafe {
            self.fill(self.key, sent, false);
            pg_sys::RelationFindReplTupleByIndex(
                self.relation,
                self.index,
                pg_sys::LockTupleMode::LockTupleExclusive,
                self.key,
                self.found,
            )
        }
    }

    /// Stores the sent values in `slot`. The other columns are NULL, or with `keeps` as in the row that was found.
    ///
    /// SAFETY: `slot` must be one of `self`'s. With `keeps`, `find` must have found a row.
    unsafe fn fill(&mut self, slot: *mut pg_sys::TupleTableSlot, sent: &Tuple, keeps: bool) {
        // SAFETY: all slots have as many values as the relation has columns.
        unsafe {
            pg_sys::ExecClearTuple(slot);
            let count = self.inputs.len();
            if keeps {
                pg_sys::slot_getallattrs(self.found);
                std::ptr::copy_nonoverlapping((*self.found).tts_values, (*slot).tts_values, count);
                std::ptr::copy_nonoverlapping((*self.found).tts_isnull, (*slot).tts_isnull, count);
            } else {
                std::ptr::write_bytes((*slot).tts_isnull, 1, count);
            }
            for (place, value) in self.columns.iter().zip(&sent.values) {
                let Some(at) = *place else { continue };
                let Some(input) = &mut self.inputs[at] else { continue };
                match value {
                    Value::Unchanged => {}
                    Value::Null => *(*slot).tts_isnull.add(at) = true,
                    Value::Text(text) => {
                        let text = CString::new(text.as_str()).unwrap_or_default();
                        *(*slot).tts_values.add(at) = input.read(&text);
                        *(*slot).tts_isnull.add(at) = false;
                    }
                }
            }
            pg_sys::ExecStoreVirtualTuple(slot);
        }
    }
}
