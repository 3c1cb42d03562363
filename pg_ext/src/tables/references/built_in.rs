//! PostgreSQL's own triggers of colocated foreign keys, in a partition that is written via its parent.
//!
//! They go on checking. Their actions could not follow a row to another partition, and are replaced by
//! [`super::ColocatedActions`].
#![allow(unsafe_code)]

use pg::executor::{self, disable, triggers_of};
use pgrx::pg_sys::{self, EState, ItemPointerData, ResultRelInfo};

const ACTIONS: [u32; 6] = [
    pg_sys::F_RI_FKEY_CASCADE_DEL,
    pg_sys::F_RI_FKEY_CASCADE_UPD,
    pg_sys::F_RI_FKEY_SETNULL_DEL,
    pg_sys::F_RI_FKEY_SETNULL_UPD,
    pg_sys::F_RI_FKEY_SETDEFAULT_DEL,
    pg_sys::F_RI_FKEY_SETDEFAULT_UPD,
];

/// Whether a trigger changes referencing rows.
pub fn is_action(trigger: &pg_sys::Trigger) -> bool {
    ACTIONS.contains(&trigger.tgfoid.to_u32())
}

/// Disables the triggers that change referencing rows. Raises nothing.
///
/// # Safety
/// `partition` is a result relation that has not been written yet.
pub unsafe fn disable_actions(partition: *mut ResultRelInfo) {
    // SAFETY: nothing uses the triggers yet.
    let triggers = unsafe { triggers_of(partition) };
    triggers.iter_mut().filter(|it| is_action(it)).for_each(disable);
}

/// Prepares a partition for rows that move out. Foreign keys take them for updated, by [`check_moved_row`], and its
/// other triggers for deleted. Raises nothing.
///
/// # Safety
/// `partition` is a result relation that has not been written yet.
pub unsafe fn prepare_for_moves(partition: *mut ResultRelInfo) {
    // SAFETY: nothing uses the triggers yet.
    for trigger in unsafe { triggers_of(partition) } {
        match trigger.tgfoid.to_u32() {
            pg_sys::F_RI_FKEY_NOACTION_DEL | pg_sys::F_RI_FKEY_RESTRICT_DEL => disable(trigger),
            pg_sys::F_RI_FKEY_NOACTION_UPD | pg_sys::F_RI_FKEY_RESTRICT_UPD => {}
            _ => trigger.tgtype &= !(pg_sys::TRIGGER_TYPE_UPDATE as i16),
        }
    }
}

/// Queues the checks of ON UPDATE NO ACTION and RESTRICT for a row that has moved out. They read only the old version,
/// which therefore stands for the new one, too.
///
/// # Safety
/// `estate` is running, and `partition` has no other triggers for UPDATE. This transaction has deleted its row `old`.
pub unsafe fn check_moved_row(
    estate: *mut EState,
    partition: *mut ResultRelInfo,
    old: ItemPointerData,
) {
    // SAFETY: PostgreSQL compares the slot's key with the old one, which differs from NULL, and keeps only its ctid.
    unsafe {
        let new = pg_sys::ExecStoreAllNullTuple(pg_sys::ExecGetTriggerNewSlot(estate, partition));
        (*new).tts_tid = old;
        executor::queue_update_triggers(estate, partition, old, new, std::ptr::null_mut());
    }
}
