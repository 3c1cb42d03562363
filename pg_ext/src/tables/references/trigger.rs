//! The trigger functions that record changes for foreign keys.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::rc::Rc;

use pg::Report;
use pgrx::pg_sys::{Datum, HeapTuple};
use pgrx::prelude::*;

use super::disabled::is_enforced;
use super::enforcement::check_early;
use super::key::{Action, Column, End, ForeignKey, key_of};
use super::lookup::without_nulls;
use super::moved;
use super::pending::{
    Change, awaits_action, awaits_cascade, record_ahead, record_kept, record_referenced,
    record_referencing,
};
use super::violation::{changed_before_action, mixed_nulls, referenced_before_action};
use crate::tables::calls::{function_info, trigger_data};
use crate::tables::portable::print;

function_info!(pg_finfo_keep_reference_wrapper);

function_info!(pg_finfo_keep_referenced_wrapper);

/// AFTER INSERT or UPDATE of a referencing row.
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn keep_reference_wrapper(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it; no destructor is live here.
    unsafe { pg::callback(|| Ok(record_change(call, End::Referencing)?)) }
    Datum::null()
}

/// AFTER UPDATE or DELETE of a referenced row.
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn keep_referenced_wrapper(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL passes a valid `call`; no destructor is live here.
    unsafe { pg::callback(|| Ok(record_change(call, End::Referenced)?)) }
    Datum::null()
}

/// SAFETY: a call by the function manager.
unsafe fn record_change(call: pg_sys::FunctionCallInfo, end: End) -> Result<(), Report> {
    // SAFETY: `call` comes from the function manager; the context of a trigger's call is its TriggerData.
    unsafe {
        let data = &*trigger_data(call, "foreign keys")?;
        let key = key_of((*data.tg_trigger).tgconstraint)?;
        let event = data.tg_event & pg_sys::TRIGGER_EVENT_OPMASK;
        let before = row_of(&key, end, data.tg_relation, data.tg_trigtuple);
        let after = match event {
            pg_sys::TRIGGER_EVENT_UPDATE => {
                Some(row_of(&key, end, data.tg_relation, data.tg_newtuple))
            }
            _ => None,
        };
        if after.as_ref() == Some(&before) {
            return Ok(());
        }
        match end {
            End::Referencing => record_reference(&key, after.unwrap_or(before)),
            End::Referenced => {
                let Some(old) = without_nulls(&before) else { return Ok(()) };
                if awaits_action(&key, &old) || awaits_cascade(&key, &old) {
                    return Err(changed_before_action(&key));
                }
                match after.or_else(|| moved::take(key.constraint, &before)) {
                    Some(new) if new == before => record_kept(&key, old),
                    after => {
                        let from = (*data.tg_trigtuple).t_tableOid;
                        let to = data.tg_newtuple.as_ref().map_or(from, |new| new.t_tableOid);
                        record_referenced(&key, [from, to], old, after)
                    }
                }
                Ok(())
            }
        }
    }
}

/// Records that the row which is being updated in `partition` of `table` leaves it, as `new`.
///
/// # Safety
/// `partition` is a result relation of the running statement, and `new` is a filled slot of it.
pub unsafe fn record_move(
    table: pg_sys::Oid,
    partition: &pg_sys::ResultRelInfo,
    new: *mut pg_sys::TupleTableSlot,
) -> Result<(), Report> {
    let old = partition.ri_oldTupleSlot;
    // SAFETY: the slot is null until the executor puts the old version of an updated row into it.
    if unsafe { old.as_ref() }
        .is_none_or(|it| u32::from(it.tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0)
    {
        return Ok(());
    }
    for (constraint, is_between_nodes) in moved::restricting_keys(table)?.iter().copied() {
        if !is_enforced(table, constraint)? {
            continue;
        }
        let key = key_of(constraint)?;
        // SAFETY: both slots are filled with rows of the open partition.
        let [old, new] = [old, new]
            .map(|slot| unsafe { key_in(&key, End::Referenced, partition.ri_RelationDesc, slot) });
        if is_between_nodes {
            moved::record(constraint, old, new);
        } else if key.on_delete != Action::Restrict
            && let Some(old) = without_nulls(&old)
        {
            // PostgreSQL enforces this key, but sees only a deletion.
            record_ahead(&key, Change::Became(old, new));
        }
    }
    Ok(())
}

/// The key's columns of the row in a slot, as text that means the same on every node.
///
/// # Safety
/// `slot` holds a row of the open `table`.
pub unsafe fn key_in(
    key: &ForeignKey,
    end: End,
    table: pg_sys::Relation,
    slot: *mut pg_sys::TupleTableSlot,
) -> Vec<Option<String>> {
    // SAFETY: the tuple is the slot's row or a copy of it.
    unsafe {
        row_of(key, end, table, pg_sys::ExecFetchSlotHeapTuple(slot, false, std::ptr::null_mut()))
    }
}

fn record_reference(key: &Rc<ForeignKey>, row: Vec<Option<String>>) -> Result<(), Report> {
    let are_many = match without_nulls(&row) {
        Some(values) if awaits_action(key, &values) => return Err(referenced_before_action(key)),
        Some(values) => record_referencing(key, values),
        None if key.is_full && row.iter().any(Option::is_some) => return Err(mixed_nulls(key)),
        None => false,
    };
    if are_many { check_early(key) } else { Ok(()) }
}

/// The key's columns of a row, as text that means the same on every node.
///
/// SAFETY: an open relation and a row of it.
unsafe fn row_of(
    key: &ForeignKey,
    end: End,
    table: pg_sys::Relation,
    row: HeapTuple,
) -> Vec<Option<String>> {
    // SAFETY: `row` belongs to the open `table`, and both arrays have an element for each column.
    unsafe {
        let descriptor = (*table).rd_att;
        let count = (*descriptor).natts as usize;
        let (mut values, mut nulls) = (vec![Datum::null(); count], vec![true; count]);
        pg_sys::heap_deform_tuple(row, descriptor, values.as_mut_ptr(), nulls.as_mut_ptr());
        let modes = fdw::TransmissionModes::enter(None);
        let value_of = |column: &Column| {
            // Partitions may lack columns that their parent has dropped.
            let name = CString::new(column.name.as_str()).unwrap_or_default();
            let number = pg_sys::get_attnum((*table).rd_id, name.as_ptr());
            let at = number as usize - 1;
            let kind = pg_sys::get_atttype((*table).rd_id, number);
            (!nulls[at]).then(|| print(kind, values[at]))
        };
        let printed = key.columns(end).map(value_of).collect();
        modes.leave();
        printed
    }
}
