//! Changes that another node has delegated to this one: MERGE or a foreign key action was about to change a row there,
//! but the row's BEFORE triggers fire here.
//!
//! The row is locked on the remote server. Here its triggers fire, the wrapper makes the change, and it counts among
//! the rows of this statement.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::ptr::null_mut;

use pg::attributes::attributes;
use pg::compat::{self, raw};
use pg::{Error, Report, callback, transaction};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, CmdType, EState, ItemPointerData, LockClauseStrength, Oid};

use super::conflict::Conflict;
use super::pipeline::modified_by_trigger;
use super::private::ModifyPrivate;
use super::reported::{Change, Leaf, Queue};
use super::row_locker::RowLocker;
use super::state::{ModifyState, Shape};
use super::trigger_depth::within_trigger;
use crate::deparse::RowLock;

/// The number of ctid as a column.
const CTID: i32 = pg_sys::SelfItemPointerAttributeNumber;

/// Maps the old ctid of each changed row to its new one, or to `None` if it was deleted. The other node may have
/// reported a row several times before the first of its changes was applied.
pub type Applied = HashMap<(usize, Place), Option<ItemPointerData>>;

/// A ctid.
type Place = (u16, u16, u16);

fn place_of(ctid: ItemPointerData) -> Place {
    (ctid.ip_blkid.bi_hi, ctid.ip_blkid.bi_lo, ctid.ip_posid)
}

/// Writes rows of one partition.
pub struct Writer {
    command: CmdType::Type,
    user: Oid,
    /// The state is freed with the statement's memory.
    state: *mut ModifyState,
}

/// Fires the BEFORE triggers of a change and applies it as the current user. Returns false if the row is gone or a
/// trigger skips it. A frame without destructors.
///
/// # Safety
/// `queue` belongs to the running statement `estate`, and `change` is its current change.
pub unsafe fn apply(estate: *mut EState, queue: *mut Queue, change: *mut Change) -> bool {
    // SAFETY: `change` is the current change of `queue`, which lives as long as `estate`; this frame has no
    // destructors.
    unsafe {
        if !callback(|| (*queue).refetch_if_changed(&mut *change)) {
            return false;
        }
        let statement = (*estate).es_plannedstmt;
        let mut goes_on = false;
        let mut fire = || goes_on = fire_before(estate, change);
        // Without a plan, the trigger of a replicated table is running already.
        match (*change).is_action && !statement.is_null() {
            true => within_trigger(estate, &mut fire),
            false => fire(),
        }
        let is_applied = goes_on && callback(|| (*queue).write(&*change));
        if is_applied && !(*change).is_action && !statement.is_null() && (*statement).canSetTag {
            (*estate).es_processed += 1;
        }
        is_applied
    }
}

/// A frame without destructors. SAFETY: `change` is the queue's current change.
unsafe fn fire_before(estate: *mut EState, change: *const Change) -> bool {
    // SAFETY: the rows of the current change are valid, and its relation has a trigger descriptor.
    unsafe {
        let Change { command, info, old, new, .. } = *change;
        let triggers = (*info).ri_TrigDesc;
        match command {
            CmdType::CMD_INSERT => {
                !(*triggers).trig_insert_before_row || raw::ExecBRInsertTriggers(estate, info, new)
            }
            CmdType::CMD_DELETE => {
                !(*triggers).trig_delete_before_row
                    || compat::fire_before_delete(estate, null_mut(), info, old)
            }
            _ => {
                !(*triggers).trig_update_before_row
                    || compat::fire_before_update(estate, null_mut(), info, old, new)
            }
        }
    }
}

impl Queue {
    /// Looks a row up that was changed after it had been reported. False if it is gone.
    ///
    /// SAFETY: `change` is the queue's current change.
    unsafe fn refetch_if_changed(&mut self, change: &mut Change) -> Result<bool, Error> {
        if change.command == CmdType::CMD_INSERT {
            return Ok(true);
        }
        // SAFETY: the leaf is open, and its slots hold the rows of the current change.
        unsafe {
            let leaf = &mut self.leaves[change.leaf];
            let Some(applied) = self.applied.get(&(change.leaf, place_of((*leaf.old).tts_tid)))
            else {
                return Ok(true);
            };
            if !change.is_action {
                return Err(affected_twice());
            }
            let Some(mut ctid) = *applied else { return Ok(false) };
            let relation = (*leaf.info).ri_RelationDesc;
            let wait = pg_sys::LockWaitPolicy::LockWaitBlock;
            let lock = RowLock { strength: LockClauseStrength::LCS_FORUPDATE, wait };
            let mut locker = RowLocker::new(self.estate, relation, lock)?;
            if !locker.read((&raw mut ctid).into(), leaf.old)? {
                return Ok(false);
            }
            pg_sys::slot_getallattrs(leaf.old);
            let columns = attributes((*relation).rd_att);
            let others = (0u16..).zip(&columns).filter(|(at, _)| !leaf.has_assigned(*at));
            for (_, column) in others.filter(|_| !change.new.is_null()) {
                let at = column.number as usize - 1;
                *(*change.new).tts_values.add(at) = *(*leaf.old).tts_values.add(at);
                *(*change.new).tts_isnull.add(at) = *(*leaf.old).tts_isnull.add(at);
            }
            change.old = self.row_in(self.leaves[change.leaf].old);
        }
        Ok(true)
    }

    /// Applies the change on the other node. Returns false if the row was skipped.
    ///
    /// SAFETY: `change` is the queue's current change.
    unsafe fn write(&mut self, change: &Change) -> Result<bool, Error> {
        // SAFETY: the leaf is open, and its slots hold the rows of the current change.
        unsafe {
            let leaf = &mut self.leaves[change.leaf];
            let before = (*leaf.old).tts_tid;
            let state = &mut *leaf.writer(self.estate, change.command)?;
            state.compose(change.new, leaf.old)?;
            let reply = state.execute(1)?;
            // Take the new reports now, so that the statements of the next triggers do not get them.
            self.take_new_reports();
            let is_applied = match &mut state.returning {
                Some(returning) => returning.store(&reply.rows, change.new)?,
                None => reply.affected() > 0,
            };
            if change.command == CmdType::CMD_INSERT {
                return Ok(is_applied);
            }
            if !is_applied {
                return Err(lost(change.command));
            }
            let is_there = change.command == CmdType::CMD_UPDATE;
            let now = is_there.then(|| (*change.new).tts_tid);
            self.applied.insert((change.leaf, place_of(before)), now);
            Ok(is_applied)
        }
    }
}

impl Leaf {
    /// The state that runs `command` on this leaf as the current user. It is created at first use.
    ///
    /// SAFETY: `estate` is the statement for which the leaf was opened.
    unsafe fn writer(
        &mut self,
        estate: *mut EState,
        command: CmdType::Type,
    ) -> Result<*mut ModifyState, Error> {
        // SAFETY: the leaf's relation stays open as long as `estate`, in whose memory the state is created.
        unsafe {
            let user = pg_sys::GetUserId();
            let known = self.writers.iter().find(|it| (it.command, it.user) == (command, user));
            if let Some(known) = known {
                return Ok(known.state);
            }
            let relation = (*self.info).ri_RelationDesc;
            let all = attributes((*relation).rd_att).into_iter().map(|a| i32::from(a.number));
            let columns: Vec<i32> =
                if command == CmdType::CMD_DELETE { Vec::new() } else { all.collect() };
            let mut returning = columns.clone();
            if command == CmdType::CMD_UPDATE {
                returning.push(CTID);
            }
            let state = ModifyState::create(Shape {
                operation: command,
                node: null_mut(),
                private: ModifyPrivate {
                    targets: columns,
                    returning,
                    does_nothing_on_conflict: false,
                },
                conflict: Conflict::nothing(false),
                estate: null_mut(),
                relation,
                fires_triggers: true,
                transition: null_mut(),
                user: pg_sys::InvalidOid,
                ctid: (command != CmdType::CMD_INSERT).then_some(CTID as i16),
                context: (*estate).es_query_cxt,
                buffered_for: None,
            })?;
            self.writers.push(Writer { command, user, state });
            Ok(state)
        }
    }
}

fn affected_twice() -> Error {
    Report::new(
        PgSqlErrorCode::ERRCODE_CARDINALITY_VIOLATION,
        "MERGE command cannot affect row a second time",
    )
    .hint("Ensure that not more than one source row matches any one target row.")
    .into()
}

/// The error for a locked row that was not found: this transaction has changed it, or the snapshot does not see it.
fn lost(command: CmdType::Type) -> Error {
    if transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ {
        let message = "could not serialize access due to concurrent update";
        return Report::new(PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE, message).into();
    }
    modified_by_trigger(command)
}
