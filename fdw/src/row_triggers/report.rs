//! The owner's side of triggers that fire where the client is: rows that a node changes by itself.
//!
//! Rows that are changed by a whole forwarded statement, by MERGE or by a foreign key action do not pass through the
//! coordinator. So instead of firing AFTER ROW triggers that reach beyond the row, the owner reports the old and the
//! new row. If BEFORE ROW triggers reach beyond it, the owner reports the intended change and skips it, and the
//! coordinator applies it. One trigger stands for all of a kind. It is called for every row, and the coordinator checks
//! the conditions.
#![allow(unsafe_code)]

use std::ffi::c_char;

use pg::attributes::attributes;
use pg::strings::bytes_of;
use pg::{Error, Report};
use pgrx::pg_sys::{self, ResultRelInfo, Trigger, TriggerData};

use super::{AFTER, BEFORE, FiredBySender, columns_of, is_disabled, is_users, parent_of};
use crate::images::ImageWriter;
use crate::types::is_builtin;

/// A flag in the first byte of a report: a foreign key action causes the change, and not the statement itself.
pub const IS_ACTION: u32 = 0x10;

/// Replaces the BEFORE ROW and the AFTER ROW triggers that fire on the coordinator by one reporting trigger each.
/// `None` if there are none. Only function lookups may raise.
///
/// # Safety
/// `info` is a leaf of a started statement, with its own copy of the trigger descriptor.
pub unsafe fn report_rows(info: *mut ResultRelInfo) -> Option<FiredBySender> {
    // SAFETY: the descriptor has `numtriggers` entries, and nothing else changes it.
    unsafe {
        let triggers = (*info).ri_TrigDesc.as_mut()?;
        let fired = FiredBySender::of(triggers);
        for (when, _) in [(BEFORE, fired.before), (AFTER, fired.after)].iter().filter(|it| it.1) {
            let all = triggers.triggers;
            stand_for_all(
                std::slice::from_raw_parts_mut(all, triggers.numtriggers as usize),
                *when,
            );
        }
        (fired.before || fired.after).then_some(fired)
    }
}

/// For each event, makes the first enabled trigger with the timing `when` stand for all others.
fn stand_for_all(triggers: &mut [Trigger], when: i16) {
    const EVENTS: i16 = (pg_sys::TRIGGER_TYPE_INSERT
        | pg_sys::TRIGGER_TYPE_UPDATE
        | pg_sys::TRIGGER_TYPE_DELETE) as i16;
    const ALWAYS: c_char = b'A' as c_char;
    // No hook sees calls of built-in functions, so use another function. If all are built in, they fire here.
    let called = triggers.iter().find(|it| is_users(it, when) && !is_builtin(it.tgfoid));
    let Some(called) = called.map(|it| it.tgfoid) else { return };
    // BEFORE triggers get every row, as each may see what another has made of it.
    let columns = if when == AFTER { watched_columns(triggers) } else { Vec::new() };
    let count = columns.len() as i16;
    // SAFETY: a copy that lives as long as the description, which is the statement's.
    let columns = unsafe { copied(&columns) };
    let mut events = EVENTS;
    for trigger in triggers.iter_mut().filter(|it| is_users(it, when)) {
        let own = if is_disabled(trigger) { 0 } else { trigger.tgtype & events };
        events &= !own;
        trigger.tgtype = trigger.tgtype & !EVENTS | own;
        trigger.tgfoid = called;
        trigger.tgenabled = ALWAYS;
        trigger.tgattr = columns;
        trigger.tgnattr = count;
        trigger.tgqual = std::ptr::null_mut();
        trigger.tgdeferrable = false;
        trigger.tginitdeferred = false;
    }
}

/// The columns that the AFTER UPDATE triggers name in `UPDATE OF`; empty if one of them fires for any column.
fn watched_columns(triggers: &[Trigger]) -> Vec<i16> {
    const UPDATE: i16 = pg_sys::TRIGGER_TYPE_UPDATE as i16;
    let mut columns = Vec::new();
    for trigger in triggers {
        if !is_users(trigger, AFTER) || is_disabled(trigger) || trigger.tgtype & UPDATE == 0 {
            continue;
        }
        let own = columns_of(trigger);
        if own.is_empty() {
            return Vec::new();
        }
        columns.extend(own);
    }
    columns
}

/// SAFETY: the current memory context lives as long as what is returned is used.
unsafe fn copied(columns: &[i16]) -> *mut i16 {
    if columns.is_empty() {
        return std::ptr::null_mut();
    }
    // SAFETY: the allocation has the size of `columns`.
    unsafe {
        let copy: *mut i16 = pg_sys::palloc(size_of_val(columns)).cast();
        copy.copy_from_nonoverlapping(columns.as_ptr(), columns.len());
        copy
    }
}

/// The report of a row: event, partition, columns that were assigned, where the row is if it is still
/// to be changed, and the row as it was and is.
///
/// # Safety
/// `data` is the argument of a row trigger on a leaf.
pub unsafe fn report(data: &TriggerData, is_action: bool) -> Result<Vec<u8>, Error> {
    const OPERATION: u32 = pg_sys::TRIGGER_EVENT_OPMASK;
    // SAFETY: the relation and the slots in `data` are valid during the trigger call.
    unsafe {
        let relation = data.tg_relation;
        let event = data.tg_event & OPERATION;
        let when = data.tg_event & pg_sys::TRIGGER_EVENT_BEFORE;
        // The other node knows a range only as part of its leaf, in which a row has another ctid.
        let parent = parent_of((*relation).rd_id);
        let name = match pg_sys::get_rel_relispartition(parent) {
            false => bytes_of((&raw mut (*(*relation).rd_rel).relname.data).cast()),
            true if when == 0 => bytes_of(pg_sys::get_rel_name(parent)),
            true => {
                return Err(Report::not_supported("a BEFORE trigger of a table with ranges cannot fire for rows that another node changes by itself",
                )
                .detail("The trigger has to fire on the coordinator, but rows that a forwarded statement, MERGE or a foreign key action changes do not pass through it.").into());
            }
        };
        let offset = pg_sys::FirstLowInvalidHeapAttributeNumber;
        let is_assigned = |number: i16| {
            event == pg_sys::TRIGGER_EVENT_UPDATE
                && pg_sys::bms_is_member(i32::from(number) - offset, data.tg_updatedcols)
        };
        let columns = attributes((*relation).rd_att);
        let assigned: Vec<u16> = (0u16..)
            .zip(&columns)
            .filter(|(_, column)| is_assigned(column.number))
            .map(|(at, _)| at)
            .collect();
        let action = if is_action { IS_ACTION } else { 0 };
        let mut out = vec![(event | when | action) as u8];
        out.extend((name.len() as u16).to_be_bytes());
        out.extend(&name);
        out.extend((assigned.len() as u16).to_be_bytes());
        out.extend(assigned.iter().flat_map(|at| at.to_be_bytes()));
        if when != 0 && event != pg_sys::TRIGGER_EVENT_INSERT {
            let place = (*data.tg_trigtuple).t_self;
            for part in [place.ip_blkid.bi_hi, place.ip_blkid.bi_lo, place.ip_posid] {
                out.extend(part.to_be_bytes());
            }
        }
        let mut writer = ImageWriter::new((*relation).rd_att, &[]);
        writer.row(data.tg_trigslot)?;
        if event == pg_sys::TRIGGER_EVENT_UPDATE {
            writer.row(data.tg_newslot)?;
        }
        out.append(&mut writer.bytes);
        writer.finish();
        Ok(out)
    }
}
