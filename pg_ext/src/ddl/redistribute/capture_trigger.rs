//! The trigger that records which rows of a partition change.
//!
//! Each change costs only one more row: no statement is planned, and no node is asked.

use cluster::identifier::quote_identifier;
use pg::query::{Access, Query};
use pg::relation::qualified_name;
use pg::strings::text_of;
use pg::{Report, compat, syscache};
use pgrx::pg_sys::{Datum, HeapTuple, TriggerData};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::own_work::OwnWork;

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_note_changed_row_wrapper() -> &'static pg_sys::Pg_finfo_record {
    const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1
}

/// The trigger function, fired AFTER each changed row and BEFORE TRUNCATE. Its arguments are the OIDs of the partition
/// and of its table of changes, then the latter's columns by their numbers in the sharded table: trigger functions see
/// the sharded table and its rows in place of the partition's (`tables::triggers`).
#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn note_changed_row_wrapper(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: the function manager passes a valid `call`, and this frame has no destructors.
    unsafe { pg::callback(|| Ok(record_change(call)?)) }
    Datum::null()
}

/// SAFETY: a call by the function manager.
#[allow(unsafe_code)]
unsafe fn record_change(call: pg_sys::FunctionCallInfo) -> Result<(), Report> {
    // SAFETY: `call` is valid. The context of a trigger's call is its TriggerData, with `tgnargs` arguments.
    let (data, arguments) = unsafe {
        let context = (*call).context;
        if context.is_null() || (*context).type_ != pg_sys::NodeTag::T_TriggerData {
            return Err(misused());
        }
        let data = &*context.cast::<TriggerData>();
        let trigger = &*data.tg_trigger;
        // It writes where its arguments say. Only `watch` marks triggers so, and the function may belong to
        // the owner of the schema.
        if !trigger.tgisinternal {
            return Err(misused());
        }
        let arguments = (0..trigger.tgnargs as usize).map(|at| text_of(*trigger.tgargs.add(at)));
        (data, arguments.map(|it| it.parse()).collect::<Result<Vec<u32>, _>>())
    };
    let arguments = arguments.map_err(|_| misused())?;
    let [partition, changes, columns @ ..] = arguments.as_slice() else { return Err(misused()) };
    let changes = pg_sys::Oid::from(*changes);
    let event = data.tg_event & pg_sys::TRIGGER_EVENT_OPMASK;
    if event == pg_sys::TRIGGER_EVENT_TRUNCATE {
        // SAFETY: a trigger's relation is open while it fires.
        let table = unsafe { (*data.tg_relation).rd_id };
        let names = columns.iter().map(|number| column_name(table, *number));
        let names = names.collect::<Vec<_>>().join(", ");
        return record_all_rows(pg_sys::Oid::from(*partition), changes, &names);
    }
    // SAFETY: the rows are of the table; the other one is there as long as the trigger.
    unsafe {
        let old = values_of(data.tg_relation, data.tg_trigtuple, columns);
        write(changes, &old);
        if event == pg_sys::TRIGGER_EVENT_UPDATE {
            let new = values_of(data.tg_relation, data.tg_newtuple, columns);
            if !are_same(data.tg_relation, columns, &old, &new) {
                write(changes, &new);
            }
        }
    }
    Ok(())
}

fn misused() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED,
        "this function is for tables that get other partitions only",
    )
}

/// A column's quoted name. It uses no query, since the snapshot may be older than the table of changes.
fn column_name(table: pg_sys::Oid, number: u32) -> String {
    quote_identifier(&syscache::column_name(table, number as i16))
}

/// Records every row of a partition that is about to be truncated.
fn record_all_rows(
    partition: pg_sys::Oid,
    changes: pg_sys::Oid,
    columns: &str,
) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    let (changes, partition) = (qualified_name(changes), qualified_name(partition));
    let insert = format!("INSERT INTO {changes} SELECT {columns} FROM {partition}");
    // TRUNCATE also removes rows that the transaction's snapshot does not see. No row can come later, because the
    // partition is locked.
    Query::Uncached(&insert).run(Access::Latest, &[], |_| Ok(()))
}

/// The values of some columns, each with whether it is null.
type Values = Vec<(Datum, bool)>;

/// SAFETY: an open relation, a row of it, and numbers of its columns.
#[allow(unsafe_code)]
unsafe fn values_of(table: pg_sys::Relation, row: HeapTuple, columns: &[u32]) -> Values {
    // SAFETY: `table` is open, `row` is one of its rows, and both arrays have room for all columns.
    unsafe {
        let descriptor = (*table).rd_att;
        let count = (*descriptor).natts as usize;
        let (mut values, mut nulls) = (vec![Datum::null(); count], vec![true; count]);
        pg_sys::heap_deform_tuple(row, descriptor, values.as_mut_ptr(), nulls.as_mut_ptr());
        columns
            .iter()
            .map(|number| *number as usize - 1)
            .map(|at| (values[at], nulls[at]))
            .collect()
    }
}

/// Whether values are equal byte for byte. Equal ones that are stored differently are recorded twice, harmlessly.
///
/// SAFETY: an open relation, and values of these columns of it.
#[allow(unsafe_code)]
unsafe fn are_same(table: pg_sys::Relation, columns: &[u32], old: &Values, new: &Values) -> bool {
    // SAFETY: `table` is open, and a value by reference has as many bytes as its type or its header says.
    unsafe {
        let all = compat::attributes((*table).rd_att);
        columns.iter().zip(old.iter().zip(new)).all(|(number, (old, new))| {
            let column = &all[*number as usize - 1];
            let bytes = |value: Datum| {
                let start = value.cast_mut_ptr::<u8>();
                let length = match column.attlen {
                    -1 => pg_sys::VARSIZE_ANY!(start).get() as usize,
                    length => usize::try_from(length).unwrap_or(0),
                };
                std::slice::from_raw_parts(start, length)
            };
            match (old.1, new.1) {
                (false, false) if column.attbyval => old.0 == new.0,
                (false, false) => column.attlen != -2 && bytes(old.0) == bytes(new.0),
                (old, new) => old == new,
            }
        })
    }
}

/// SAFETY: a table with columns of these values' types.
#[allow(unsafe_code)]
unsafe fn write(changes: pg_sys::Oid, values: &Values) {
    // SAFETY: `changes` has a column of the right type for each value, and the slot has room for all of them.
    unsafe {
        let relation = pg_sys::table_open(changes, pg_sys::RowExclusiveLock as pg_sys::LOCKMODE);
        let slot =
            pg_sys::MakeSingleTupleTableSlot((*relation).rd_att, &raw const pg_sys::TTSOpsVirtual);
        for (at, (value, is_null)) in values.iter().enumerate() {
            *(*slot).tts_values.add(at) = *value;
            *(*slot).tts_isnull.add(at) = *is_null;
        }
        pg_sys::ExecStoreVirtualTuple(slot);
        pg_sys::simple_table_tuple_insert(relation, slot);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_close(relation, pg_sys::NoLock as pg_sys::LOCKMODE);
    }
}
