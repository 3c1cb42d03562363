//! Triggers FOR EACH STATEMENT of a routed statement's target: leaves have none, so
//! they are fired here, once, before and after what is run at the leaf.
#![allow(unsafe_code)]

use pg::compat::raw;
use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, CmdType, EState, ResultRelInfo};

use super::merge::actions;
use crate::row_triggers::{fire_for, fire_for_columns};

/// The kinds of triggers that a statement fires on its target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatementTriggers {
    /// The target's index in the range table.
    pub target: u32,
    /// Whether statement triggers for INSERT fire.
    pub insert: bool,
    /// Whether statement triggers for UPDATE fire, including by ON CONFLICT.
    pub update: bool,
    /// Whether statement triggers for DELETE fire.
    pub delete: bool,
    /// Whether row triggers fire on this node.
    pub rows: bool,
}

impl StatementTriggers {
    /// The triggers that `query` fires.
    ///
    /// # Safety
    /// `query` is valid; its relations are locked.
    pub unsafe fn of(query: *const pg_sys::Query) -> StatementTriggers {
        // SAFETY: `query` is valid; its relations are locked; the relation is read while it is open.
        unsafe {
            let target = (*query).resultRelation as u32;
            let mut found = StatementTriggers { target, ..Default::default() };
            if target == 0 {
                return found;
            }
            let does = |command| {
                (*query).commandType == command
                    || actions(query).any(|action| (*action).commandType == command)
            };
            let entry = entry_at((*query).rtable, target);
            let relation = pg_sys::table_open((*entry).relid, pg_sys::NoLock as i32);
            if let Some(t) = (*relation).trigdesc.as_ref() {
                let conflicts = (*query).onConflict.as_ref().is_some_and(|conflict| {
                    conflict.action == pg_sys::OnConflictAction::ONCONFLICT_UPDATE
                });
                let assigned = || {
                    let assigned = cells::<pg_sys::TargetEntry>((*query).targetList);
                    assigned.map(|entry| (*entry).resno).collect::<Vec<_>>()
                };
                found.rows = if (*query).commandType == CmdType::CMD_UPDATE {
                    fire_for_columns((*relation).trigdesc, &assigned())
                } else {
                    let all = [CmdType::CMD_INSERT, CmdType::CMD_UPDATE, CmdType::CMD_DELETE];
                    all.into_iter().any(|it| {
                        (does(it) || conflicts && it == CmdType::CMD_UPDATE)
                            && fire_for((*relation).trigdesc, it)
                    })
                };
                found.insert = does(CmdType::CMD_INSERT)
                    && (t.trig_insert_before_statement || t.trig_insert_after_statement);
                found.update = (conflicts || does(CmdType::CMD_UPDATE))
                    && (t.trig_update_before_statement || t.trig_update_after_statement);
                found.delete = does(CmdType::CMD_DELETE)
                    && (t.trig_delete_before_statement || t.trig_delete_after_statement);
            }
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            found
        }
    }

    /// Whether any statement trigger fires.
    pub fn fire(&self) -> bool {
        self.insert || self.update || self.delete
    }

    /// Encodes the flags as a number, for a plan.
    pub fn to_bits(self) -> i32 {
        let bits = [self.insert, self.update, self.delete, self.rows];
        (0..).zip(bits).map(|(at, bit)| i32::from(bit) << at).sum()
    }

    /// Decodes the result of [`to_bits`](Self::to_bits).
    pub fn from_bits(target: u32, bits: i32) -> StatementTriggers {
        let [insert, update, delete, rows] = [1, 2, 4, 8].map(|bit| bits & bit != 0);
        StatementTriggers { target, insert, update, delete, rows }
    }
}

/// Fires the BEFORE statement triggers. Returns the target, for [`after`].
///
/// # Safety
/// `estate` runs the statement and its query context is current; the caller is a frame without destructors.
pub unsafe fn before(estate: *mut EState, triggers: StatementTriggers) -> *mut ResultRelInfo {
    // SAFETY: `estate` runs the statement and its query context is current; the caller is a frame without destructors;
    // zeroed memory that is then filled in.
    unsafe {
        let info: *mut ResultRelInfo = pg_sys::palloc0(size_of::<ResultRelInfo>()).cast();
        raw::ExecInitResultRelation(estate, info, triggers.target);
        if triggers.insert {
            raw::ExecBSInsertTriggers(estate, info);
        }
        if triggers.update {
            raw::ExecBSUpdateTriggers(estate, info);
        }
        if triggers.delete {
            raw::ExecBSDeleteTriggers(estate, info);
        }
        info
    }
}

/// Queues the AFTER statement triggers, in PostgreSQL's own order.
///
/// # Safety
/// `estate` runs the statement, `info` comes from [`before`], and the caller is a frame without destructors.
pub unsafe fn after(estate: *mut EState, triggers: StatementTriggers, info: *mut ResultRelInfo) {
    let no_rows = std::ptr::null_mut();
    // SAFETY: `estate` runs the statement, `info` comes from `before`, and no destructor is live.
    unsafe {
        if triggers.delete {
            raw::ExecASDeleteTriggers(estate, info, no_rows);
        }
        if triggers.update {
            raw::ExecASUpdateTriggers(estate, info, no_rows);
        }
        if triggers.insert {
            raw::ExecASInsertTriggers(estate, info, no_rows);
        }
    }
}
