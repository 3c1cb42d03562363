//! Writes single rows with their index entries, as PostgreSQL's logical replication does.

use pgrx::PgMemoryContexts;
use std::ptr::null_mut;

use pg::compat;
use pgrx::prelude::*;

/// The size from which PostgreSQL compresses the values of an index entry.
const LONG_VALUE_BYTES: usize = 510;

/// The executor state for writing the rows of one table: a transfer target, a replica or a replicated table.
pub struct RowExecutor {
    pub relation: pg_sys::Relation,
    pub estate: *mut pg_sys::EState,
    pub result: *mut pg_sys::ResultRelInfo,
    epq: pg_sys::EPQState,
    /// The key that is looked for.
    pub key: *mut pg_sys::TupleTableSlot,
    /// The existing row.
    pub found: *mut pg_sys::TupleTableSlot,
    /// The new row.
    pub row: *mut pg_sys::TupleTableSlot,
    /// The positions of the columns that PostgreSQL does not compress, although their values must fit a page or an index.
    uncompressed: Vec<usize>,
}

#[allow(unsafe_code)]
impl RowExecutor {
    /// Opens the indexes, and begins to queue AFTER triggers.
    ///
    /// SAFETY: `relation` is locked for writing. It stays open, and the current memory context exists, until `end`.
    pub unsafe fn begin(relation: pg_sys::Relation) -> Self {
        // SAFETY: the calls follow those of a logical replication worker, on an open relation.
        unsafe {
            let estate = pg_sys::CreateExecutorState();
            compat::begin_range_table(estate, relation, null_mut());
            let result =
                PgBox::<pg_sys::ResultRelInfo>::alloc_node(pg_sys::NodeTag::T_ResultRelInfo)
                    .into_pg();
            pg_sys::InitResultRelInfo(result, relation, 1, null_mut(), 0);
            (*estate).es_opened_result_relations =
                pg_sys::lappend((*estate).es_opened_result_relations, result.cast());
            pg_sys::ExecOpenIndices(result, false);
            pg_sys::AfterTriggerBeginQuery();
            let descriptor = (*relation).rd_att;
            let slot =
                || pg_sys::MakeSingleTupleTableSlot(descriptor, &raw const pg_sys::TTSOpsVirtual);
            let epq = compat::init_eval_plan_qual(estate);
            let found = pg_sys::table_slot_create(relation, null_mut());
            let is_indexed = |number| {
                (0..(*result).ri_NumIndices as usize).any(|at| {
                    let index = &**(*result).ri_IndexRelationInfo.add(at);
                    index.ii_IndexAttrNumbers[..index.ii_NumIndexAttrs as usize].contains(&number)
                })
            };
            let columns = compat::attributes(descriptor)
                .iter()
                .filter(|it| it.attlen == -1 && !it.attisdropped);
            let uncompressed = columns
                .filter(|it| match it.attstorage as u8 {
                    pg_sys::TYPSTORAGE_PLAIN => {
                        pg_sys::get_typstorage(it.atttypid) != it.attstorage
                    }
                    pg_sys::TYPSTORAGE_EXTERNAL => is_indexed(it.attnum),
                    _ => false,
                })
                .map(|it| it.attnum as usize - 1)
                .collect();
            RowExecutor {
                relation,
                estate,
                result,
                epq,
                key: slot(),
                found,
                row: slot(),
                uncompressed,
            }
        }
    }

    /// Fires the queued triggers and releases the state. The relation stays open.
    pub fn end(mut self) {
        // SAFETY: `begin` has created each of these, and `self` is consumed.
        unsafe {
            pg_sys::AfterTriggerEndQuery(self.estate);
            pg_sys::EvalPlanQualEnd(&raw mut self.epq);
            // This includes the tables that foreign keys have written to.
            pg_sys::ExecCloseResultRelations(self.estate);
            for slot in [self.key, self.found, self.row] {
                pg_sys::ExecDropSingleTupleTableSlot(slot);
            }
            pg_sys::ExecResetTupleTable((*self.estate).es_tupleTable, false);
            pg_sys::FreeExecutorState(self.estate);
        }
    }

    /// Locks the row that has `key`, and stores it in `found`. False if there is none.
    ///
    /// SAFETY: `key` is filled, and `index` is the relation's primary key.
    pub unsafe fn find(&mut self, index: pg_sys::Oid, mode: pg_sys::LockTupleMode::Type) -> bool {
        let RowExecutor { relation, key, found, .. } = *self;
        // SAFETY: the slots and the index belong to the open relation.
        unsafe { pg_sys::RelationFindReplTupleByIndex(relation, index, mode, key, found) }
    }

    /// SAFETY: `row` holds the row to insert.
    pub unsafe fn insert(&mut self) {
        // SAFETY: the slot and the executor state belong to the open relation.
        unsafe {
            self.compress_long_values();
            pg_sys::ExecSimpleRelationInsert(self.result, self.estate, self.row)
        }
    }

    /// SAFETY: `found` holds the row to update, and `row` its new version.
    pub unsafe fn update(&mut self) {
        let RowExecutor { result, estate, found, row, .. } = *self;
        // SAFETY: the slots and the executor state belong to the open relation.
        unsafe {
            self.compress_long_values();
            pg_sys::ExecSimpleRelationUpdate(result, estate, &raw mut self.epq, found, row)
        }
    }

    /// Compresses the values that may fit only so. The writer has them compressed if they are older than the column's
    /// STORAGE, or come from another table.
    ///
    /// SAFETY: `row` holds a row.
    unsafe fn compress_long_values(&self) {
        for &at in &self.uncompressed {
            // SAFETY: a virtual slot has all its values, and the compressed one lives until `forget_row`.
            unsafe {
                let value = &mut *(*self.row).tts_values.add(at);
                if *(*self.row).tts_isnull.add(at)
                    || pg_sys::toast_raw_datum_size(*value) < LONG_VALUE_BYTES
                {
                    continue;
                }
                let method = compat::attributes((*self.relation).rd_att)[at].attcompression;
                let memory = (*pg_sys::MakePerTupleExprContext(self.estate)).ecxt_per_tuple_memory;
                let compressed =
                    PgMemoryContexts::For(memory).switch_to(|_| compat::compress(*value, method));
                *value = compressed.unwrap_or(*value);
            }
        }
    }

    /// SAFETY: `found` holds the row to delete.
    pub unsafe fn delete(&mut self) {
        let epq = &raw mut self.epq;
        // SAFETY: the slot and the executor state belong to the open relation.
        unsafe { pg_sys::ExecSimpleRelationDelete(self.result, self.estate, epq, self.found) }
    }

    /// Empties the slots, and frees the memory that was used for one row.
    pub fn forget_row(&mut self) {
        // SAFETY: the slots are cleared before the memory that they point into is given back.
        unsafe {
            for slot in [self.key, self.found, self.row] {
                pg_sys::ExecClearTuple(slot);
            }
            if let Some(context) = (*self.estate).es_per_tuple_exprcontext.as_ref() {
                pg_sys::MemoryContextReset(context.ecxt_per_tuple_memory);
            }
        }
    }
}
