//! Triggers at the ranges of a leaf that another node writes.
//!
//! That node fires those which reach further than their row. PostgreSQL opens a range when its first row comes, too
//! late to switch its triggers off: so their calls are skipped.

use std::cell::Cell;

use fdw::FiredBySender;
use pg::Report;
use pg::compat::raw;
use pgrx::pg_sys::{self, HeapTuple, Oid, TriggerData};

thread_local! {
    /// The leaf that the other node's statement writes, and which triggers it fires.
    static FIRED: Cell<Option<(Oid, FiredBySender)>> = const { Cell::new(None) };
}

/// Resets the state when the coordinator's next statement begins.
pub fn forget() {
    FIRED.set(None);
}

/// Records that the coordinator's statement writes a leaf with ranges, and which triggers fire there.
///
/// # Safety
/// The leaf is open.
#[allow(unsafe_code)]
pub unsafe fn record_target(leaf: pg_sys::Relation, fired: FiredBySender) -> Result<(), Report> {
    // SAFETY: `leaf` is open, and its description has `numtriggers` triggers.
    let (rel, triggers) =
        unsafe { ((*leaf).rd_id, (*leaf).trigdesc.as_ref().map(|it| fdw::triggers_in(it))) };
    // At the commit nothing tells which statement a call is for.
    if triggers.unwrap_or_default().iter().any(|it| it.tgdeferrable && fired.has(it)) {
        return Err(Report::not_supported(
            "a deferrable trigger of a table with ranges cannot fire for rows of other nodes",
        )
        .hint("If the trigger need not wait for the commit, create it as NOT DEFERRABLE."));
    }
    // The call of a built-in function cannot be skipped, and would undo what later triggers have done.
    let is_before = |it: &&pg_sys::Trigger| {
        fired.has(it) && it.tgtype & pg_sys::TRIGGER_TYPE_BEFORE as i16 != 0
    };
    let functions =
        triggers.unwrap_or_default().iter().filter(is_before).map(|it| it.tgfoid.to_u32());
    let changes_row = [pg_sys::F_TSVECTOR_UPDATE_TRIGGER, pg_sys::F_TSVECTOR_UPDATE_TRIGGER_COLUMN];
    if functions
        .skip_while(|it| !changes_row.contains(it))
        .any(|it| it >= pg_sys::FirstNormalObjectId)
    {
        return Err(Report::not_supported("a built-in trigger function of a table with ranges cannot fire before other triggers for rows of other nodes",
        )
        .hint("Give its trigger a name that sorts last, or use a generated column."));
    }
    FIRED.set(Some((rel, fired)));
    Ok(())
}

/// Returns the unchanged row if the other node fires this trigger. A frame without destructors.
///
/// # Safety
/// `data` belongs to a running call of a partition's trigger.
#[allow(unsafe_code)]
pub unsafe fn row_if_skipped(data: &TriggerData) -> Option<HeapTuple> {
    let (leaf, fired) = FIRED.get()?;
    // SAFETY: `data` has a trigger and an open relation; a partition has a parent.
    let is_fired = unsafe {
        fired.has(&*data.tg_trigger)
            && raw::get_partition_parent((*data.tg_relation).rd_id, true) == leaf
    };
    is_fired.then_some(if data.tg_newtuple.is_null() {
        data.tg_trigtuple
    } else {
        data.tg_newtuple
    })
}
