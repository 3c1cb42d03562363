//! Pipelined UPDATE and DELETE: rows are sent one by one without waiting for each reply.
//!
//! If local triggers see each row, the row was locked when it was read and its new values are known here, so the
//! owner's reply adds nothing. Replies are checked when many are pending and when the plan has no more rows, so that
//! errors are raised by the statement that caused them.
#![allow(unsafe_code)]

use pg::attributes::attributes;
use pg::lists::cells;
use pg::{Error, Report};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, CmdType, ModifyTableState, NodeTag, Plan};

use super::private::ModifyPrivate;
use super::state::ModifyState;
use crate::{row_triggers, session};

/// The maximum number of rows with pending replies for one partition.
const MAX_PENDING: usize = 200;

/// Whether the changes of a partition can be pipelined, because their outcome is known in advance. The plan must return
/// each row only once, since a row that is changed twice counts once.
///
/// # Safety
/// `node` and `info` belong to a running UPDATE or DELETE.
pub unsafe fn is_possible(
    node: *mut ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    private: &ModifyPrivate,
) -> Result<bool, Error> {
    // SAFETY: the relation of `info` is open, and the plan of `node` is a ModifyTable.
    unsafe {
        let (relation, operation) = ((*info).ri_RelationDesc, (*node).operation);
        let returning = &private.returning;
        let is_row_known = match operation {
            CmdType::CMD_DELETE => returning.is_empty(),
            CmdType::CMD_UPDATE => {
                returning.iter().all(|column| *column > 0)
                    && !attributes((*relation).rd_att).iter().any(|column| column.is_generated)
            }
            _ => false,
        };
        Ok(is_row_known
            && !(*(*node).ps.plan.cast::<pg_sys::ModifyTable>()).partColsUpdated
            && has_rows_to_itself(node, info)?)
    }
}

/// Whether nothing but the statement's triggers can keep a row from being changed: each comes once,
/// and was locked when it was read.
///
/// SAFETY: `node` and `info` belong to a running UPDATE or DELETE.
unsafe fn has_rows_to_itself(
    node: *mut ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> Result<bool, Error> {
    // SAFETY: the relation of `info` is open, and an UPDATE or DELETE has a subplan.
    unsafe {
        let (relation, operation) = ((*info).ri_RelationDesc, (*node).operation);
        Ok(!(*(*(*node).ps.state).es_plannedstmt).hasModifyingCTE
            && gives_each_row_once((*(*node).ps.lefttree).plan)
            && row_triggers::want_rows_of(relation, operation)?
            && !row_triggers::owner_changes_rows(relation, operation))
    }
}

/// Whether a plan has no join that could repeat a row.
///
/// # Safety
/// `plan` is a finished plan tree.
pub unsafe fn gives_each_row_once(plan: *mut Plan) -> bool {
    // SAFETY: `plan` is a finished plan tree, and each cast follows the node's tag.
    unsafe {
        match (*plan).type_ {
            NodeTag::T_Append => {
                let append: *mut pg_sys::Append = plan.cast();
                cells::<Plan>((*append).appendplans).all(|child| gives_each_row_once(child))
            }
            NodeTag::T_Result => {
                (*plan).lefttree.is_null() || gives_each_row_once((*plan).lefttree)
            }
            NodeTag::T_ForeignScan => (*plan.cast::<pg_sys::ForeignScan>()).scan.scanrelid > 0,
            NodeTag::T_SeqScan | NodeTag::T_IndexScan | NodeTag::T_BitmapHeapScan => true,
            _ => false,
        }
    }
}

impl ModifyState {
    /// Sends the composed rows without waiting for the reply.
    pub fn send_pipelined(&mut self, rows: usize) -> Result<(), Error> {
        let (ticket, _) = self.send(rows)?;
        self.owed.push((ticket, rows));
        let pending: usize = self.owed.iter().map(|(_, rows)| rows).sum();
        if pending >= MAX_PENDING { self.await_pipelined() } else { Ok(()) }
    }

    /// Waits for all pending replies and checks that each row was changed.
    pub fn await_pipelined(&mut self) -> Result<(), Error> {
        for (ticket, rows) in std::mem::take(&mut self.owed) {
            let reply = session::collect(&self.slot, ticket, &self.one_row)?;
            if reply.affected() < rows as u64 {
                return Err(modified_by_trigger(self.operation));
            }
        }
        Ok(())
    }
}

/// PostgreSQL's error for a row that a trigger has changed before its statement did.
pub fn modified_by_trigger(command: CmdType::Type) -> Error {
    let done = if command == CmdType::CMD_DELETE { "deleted" } else { "updated" };
    Report::new(
        PgSqlErrorCode::ERRCODE_TRIGGERED_DATA_CHANGE_VIOLATION,
        format!("tuple to be {done} was already modified by an operation triggered by the current command"),
    )
    .hint("Consider using an AFTER trigger instead of a BEFORE trigger to propagate changes to other rows.")
    .into()
}
