//! Writes the rows of a copy below the executor, as PostgreSQL's logical replication does.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::CString;

use cluster::rebalance::{Relation, Tuple, Value};
use pg::relation::qualified_name;
use pg::routing::Routing;
use pg::{Report, compat};
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::by_content::find_row;
use super::executor::RowExecutor;
use super::input::Input;
use crate::catalog::ActingAs;

/// Takes on the role of a table's owner.
pub type ActAs = fn(pg_sys::Oid) -> ActingAs;

/// A table that is being written, until the transaction ends.
pub struct TableWriter {
    table: RowExecutor,
    /// The partition as its source has described it.
    sent: Relation,
    /// The index of the primary key, if rows are found by it.
    index: Option<pg_sys::Oid>,
    /// The table that is queried otherwise. A range is queried through the copy that it is part of.
    searched: pg_sys::Oid,
    /// The routing of a copy that has ranges.
    routing: Option<Routing>,
    /// The ranges that have been written.
    ranges: HashMap<pg_sys::Oid, TableWriter>,
    act_as: ActAs,
    /// The role as which constraints, index expressions and generated columns are evaluated.
    owner: pg_sys::Oid,
    /// The local position of each column that is sent; `None` for a generated one.
    columns: Vec<Option<usize>>,
    /// The input function of each local column; `None` for a dropped one.
    inputs: Vec<Option<Input>>,
}

#[allow(unsafe_code)]
impl TableWriter {
    /// Opens a table to write it as its owner. Fails with a transient error if the table is gone.
    pub fn open(
        table: Option<pg_sys::Oid>,
        sent: &Relation,
        owner: pg_sys::Oid,
        act_as: ActAs,
    ) -> Result<TableWriter, Report> {
        let table = table.ok_or_else(|| replaced(sent))?;
        // SAFETY: the calls follow those of a logical replication worker; all results live as long as the transaction.
        unsafe {
            let relation = pg_sys::try_relation_open(table, pg_sys::RowExclusiveLock as i32);
            if relation.is_null() {
                return Err(replaced(sent));
            }
            pg_sys::list_free(pg_sys::RelationGetIndexList(relation));
            // The next lock may rebuild the cache entry, which then lacks the key until the list is read again.
            let index = Some((*relation).rd_pkindex)
                .filter(|it| *it != pg_sys::InvalidOid && !sent.is_full);
            let descriptor = (*relation).rd_att;
            let attributes = compat::attributes(descriptor);
            let columns = positions(sent, attributes)?;
            let input = |it: &pg_sys::FormData_pg_attribute| {
                (!it.attisdropped).then(|| Input::of(it.atttypid, it.atttypmod))
            };
            let inputs = attributes.iter().map(input).collect();
            let executor = RowExecutor::begin(relation);
            let has_ranges =
                (*(*relation).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
            Ok(TableWriter {
                sent: sent.clone(),
                searched: table,
                routing: has_ranges.then(|| Routing::begin(executor.estate, executor.result)),
                ranges: HashMap::new(),
                act_as,
                index,
                owner,
                columns,
                inputs,
                table: executor,
            })
        }
    }

    /// Checks the deferrable constraints and closes the table.
    pub fn close(self) {
        self.ranges.into_values().for_each(TableWriter::close);
        if let Some(routing) = self.routing {
            routing.end();
        }
        let _acting = (self.act_as)(self.owner);
        let relation = self.table.relation;
        self.table.end();
        // SAFETY: `open` has opened the relation in this transaction, and `self` is consumed.
        unsafe { pg_sys::table_close(relation, pg_sys::NoLock as i32) }
    }

    /// Replaces the row `old` by `new`: an INSERT has no `old`, a DELETE no `new`. False if `old` is not there.
    pub fn write(&mut self, old: Option<&Tuple>, new: Option<&Tuple>) -> Result<bool, Report> {
        // The source sends a row that changes its range as a DELETE and an INSERT.
        if let Some(row) = old.or(new)
            && let Some(range) = self.range_of(row)?
        {
            return range.write(old, new);
        }
        // SAFETY: the slots and the executor's state belong to the open relation; `found` is used only after `find`.
        self.for_one_row(|it| unsafe {
            if let Some(old) = old
                && !it.find(old)?
            {
                return Ok(false);
            }
            if let Some(new) = new {
                it.fill(it.table.row, new, old.is_some())?;
            }
            (*it.table.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
            match (old, new) {
                (None, None) => {}
                (None, Some(_)) => it.table.insert(),
                (Some(_), None) => it.table.delete(),
                (Some(_), Some(_)) => it.table.update(),
            }
            Ok(true)
        })
    }

    /// Whether a row with the same key is there.
    pub fn has(&mut self, row: &Tuple) -> Result<bool, Report> {
        // SAFETY: the call is within `for_one_row`.
        self.for_one_row(|it| unsafe { it.find(row) })
    }

    /// The writer of the range that a row or its key belongs to; `None` if the table has no ranges.
    fn range_of(&mut self, row: &Tuple) -> Result<Option<&mut TableWriter>, Report> {
        let Some(routing) = self.routing.take() else { return Ok(None) };
        // SAFETY: `key` has the table's layout, and routing returns an open partition.
        let range = self.for_one_row(|it| unsafe {
            it.fill(it.table.key, row, false)?;
            Ok((*(*routing.partition_of(it.table.key)).ri_RelationDesc).rd_id)
        });
        self.routing = Some(routing);
        Ok(Some(match self.ranges.entry(range?) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(closed) => {
                let writer =
                    TableWriter::open(Some(*closed.key()), &self.sent, self.owner, self.act_as)?;
                closed.insert(TableWriter { searched: self.searched, ..writer })
            }
        }))
    }

    /// Runs `work` as the owner, in a command of its own, and frees the values that it has read.
    fn for_one_row<R>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<R, Report>,
    ) -> Result<R, Report> {
        let _acting = (self.act_as)(self.owner);
        // SAFETY: the executor state exists until `close`, and owns the memory context.
        unsafe {
            let context = match (*self.table.estate).es_per_tuple_exprcontext {
                none if none.is_null() => pg_sys::MakePerTupleExprContext(self.table.estate),
                context => context,
            };
            let before = pg_sys::MemoryContextSwitchTo((*context).ecxt_per_tuple_memory);
            pg_sys::CommandCounterIncrement();
            let result = work(self);
            pg_sys::MemoryContextSwitchTo(before);
            self.table.forget_row();
            result
        }
    }

    /// Stores the row that `sent` identifies in `found`. False if there is none.
    ///
    /// SAFETY: must be called within [`Self::for_one_row`].
    unsafe fn find(&mut self, sent: &Tuple) -> Result<bool, Report> {
        // SAFETY: the slots and the index belong to the open relation, and `key` has a value of each column's type.
        unsafe {
            self.fill(self.table.key, sent, false)?;
            if let Some(index) = self.index {
                return Ok(self.table.find(index, pg_sys::LockTupleMode::LockTupleExclusive));
            }
            let (key, attributes) =
                (&*self.table.key, compat::attributes((*self.table.key).tts_tupleDescriptor));
            let columns = self.sent.columns.iter().zip(&sent.values).zip(&self.columns);
            let columns = columns.filter_map(|((column, value), position)| {
                let at = position.filter(|_| column.is_key && *value != Value::Unchanged)?;
                let datum = || DatumWithOid::new(*key.tts_values.add(at), attributes[at].atttypid);
                Some((column.name.as_str(), (*value != Value::Null).then(datum)))
            });
            // Rows that print alike are in the same range, so the position is one in this table.
            let position = find_row(&qualified_name(self.searched), columns)?;
            Ok(position.is_some_and(|mut at| {
                pg_sys::table_tuple_fetch_row_version(
                    self.table.relation,
                    &raw mut at,
                    &raw mut pg_sys::SnapshotSelfData,
                    self.table.found,
                )
            }))
        }
    }

    /// Stores the sent values in `slot`. The other columns are NULL, or with `keeps` as in the row that was found.
    ///
    /// SAFETY: `slot` must be one of `self`'s. With `keeps`, `find` must have found a row.
    unsafe fn fill(
        &mut self,
        slot: *mut pg_sys::TupleTableSlot,
        sent: &Tuple,
        keeps: bool,
    ) -> Result<(), Report> {
        if sent.values.len() != self.columns.len() {
            return Err(other_columns(&self.sent));
        }
        // SAFETY: all slots have as many values as the relation has columns.
        unsafe {
            pg_sys::ExecClearTuple(slot);
            let count = self.inputs.len();
            if keeps {
                let found = self.table.found;
                pg_sys::slot_getallattrs(found);
                std::ptr::copy_nonoverlapping((*found).tts_values, (*slot).tts_values, count);
                std::ptr::copy_nonoverlapping((*found).tts_isnull, (*slot).tts_isnull, count);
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
                        let text = CString::new(text.as_str()).map_err(|_| {
                            Report::new(
                                PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
                                "a changed value contains a zero byte",
                            )
                            .detail("No valid value has one, so the change is damaged.")
                        })?;
                        *(*slot).tts_values.add(at) = input.read(&text);
                        *(*slot).tts_isnull.add(at) = false;
                    }
                }
            }
            pg_sys::ExecStoreVirtualTuple(slot);
        }
        Ok(())
    }
}

/// The local position of each column that is sent; `None` for a generated one, which the copy computes.
fn positions(
    sent: &Relation,
    attributes: &[pg_sys::FormData_pg_attribute],
) -> Result<Vec<Option<usize>>, Report> {
    let mut positions = Vec::new();
    for column in &sent.columns {
        let at = attributes
            .iter()
            .position(|it| !it.attisdropped && pgrx::name_data_to_str(&it.attname) == column.name);
        let at = at.ok_or_else(|| other_columns(sent))?;
        positions.push((attributes[at].attgenerated == 0).then_some(at));
    }
    let stored = attributes.iter().filter(|it| !it.attisdropped && it.attgenerated == 0).count();
    if positions.iter().flatten().count() == stored {
        Ok(positions)
    } else {
        Err(other_columns(sent))
    }
}

fn other_columns(sent: &Relation) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
        format!("the copy of partition {} has other columns", sent.name),
    )
    .detail("The columns that the source has sent are not those of the table on this node.")
}

fn replaced(sent: &Relation) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!(
            "the copy of partition {} was replaced while changes were applied to it",
            sent.name
        ),
    )
    .detail("A concurrent transaction has dropped or renamed the table.")
}
