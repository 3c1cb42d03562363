//! `shardman.keep_unique()`: the trigger that records changes.

use pg::Report;
use pg::session::trigger_depth;
use pg::strings::text_of;
use pgrx::pg_sys::{Datum, HeapTuple};
use pgrx::prelude::*;

use super::changes::{Change, record};
use super::entry::{check_portable, entry_of};
use super::key::key_of;
use super::{claims, create, flush};
use crate::tables::calls::{function_info, trigger_data};

/// The number of pending changes at which a key is flushed early, if all are insertions.
const MAX_PENDING_CHANGES: usize = 10_000;

function_info!(pg_finfo_keep_unique_wrapper);

/// AFTER each row that changes, and AFTER TRUNCATE.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn keep_unique_wrapper(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it; no destructor is live here.
    unsafe { pg::callback(|| Ok(record_change(call)?)) }
    Datum::null()
}

/// SAFETY: a call by the function manager.
#[allow(unsafe_code)]
unsafe fn record_change(call: pg_sys::FunctionCallInfo) -> Result<(), Report> {
    // SAFETY: `call` comes from the function manager; the context of a trigger's call is its TriggerData.
    unsafe {
        let data = &*trigger_data(call, "unique keys")?;
        let event = data.tg_event & pg_sys::TRIGGER_EVENT_OPMASK;
        if event == pg_sys::TRIGGER_EVENT_TRUNCATE {
            flush::flush_table((*data.tg_relation).rd_id)?;
            let kept_in = text_of(*(*data.tg_trigger).tgargs);
            return create::after_truncate((*data.tg_relation).rd_id, &kept_in);
        }
        let key = key_of((*data.tg_relation).rd_id, &*data.tg_trigger)?;
        let (before, after) = match event {
            pg_sys::TRIGGER_EVENT_INSERT => (None, Some(data.tg_trigtuple)),
            pg_sys::TRIGGER_EVENT_DELETE => (Some(data.tg_trigtuple), None),
            _ => (Some(data.tg_trigtuple), Some(data.tg_newtuple)),
        };
        let read = |row: HeapTuple| entry_of(&key, (*data.tg_relation).rd_att, row);
        let (old, new) = (before.and_then(read), after.and_then(read));
        if old == new {
            return Ok(());
        }
        new.iter().try_for_each(|entry| check_portable(&key, entry))?;
        let new = new.filter(|entry| !claims::take(&key, entry));
        let index = key.index;
        if (old.is_some() || new.is_some())
            && record(Change { key, old, new }, trigger_depth()) >= MAX_PENDING_CHANGES
        {
            flush::flush_insertions(index)?;
        }
        Ok(())
    }
}
