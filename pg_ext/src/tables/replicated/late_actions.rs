//! Keeps the actions of foreign keys on other nodes away from rows that the statement's own triggers have written.
//!
//! Other nodes get a statement's changes when it ends. A reference that one of its triggers or functions writes there
//! is checked against the old copy, and the action for a deleted or changed key would then take it for an old
//! reference. So the writer's node sends [`Change::Mark`] before the first such write, and [`Change::Guard`] with the
//! changes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ptr::null_mut;

use cluster::metadata::LogVersion;
use cluster::replication::Change;
use pg::lists::cells;
use pg::relation::printed_name;
use pg::session::is_referential_query;
use pg::{Report, compat};
use pgrx::pg_sys::{CmdType, CommandId, ModifyTableState, Oid, PlanState, TupleTableSlot};
use pgrx::prelude::*;

use super::overlap;
use super::ship::Outgoing;
use crate::catalog::registry;
use crate::node::serving;

/// The commands whose rows the actions for a replicated table must not change.
#[derive(Clone, Copy)]
struct Guarded {
    table: Oid,
    first: CommandId,
    end: CommandId,
}

thread_local! {
    /// For each replicated table, the command at which its last mark came.
    static MARKS: RefCell<HashMap<Oid, CommandId>> = RefCell::default();
    static GUARDED: Cell<Option<Guarded>> = const { Cell::new(None) };
    /// The watched actions, by the node that finds their rows, with PostgreSQL's function for that node.
    static WATCHED: RefCell<HashMap<*mut PlanState, (*mut ModifyTableState, pg_sys::ExecProcNodeMtd)>> = RefCell::default();
}

/// Whether statements need [`after_start`]. Cheap, and raises nothing.
pub fn are_possible() -> bool {
    GUARDED.get().is_some() || overlap::is_any_being_written()
}

/// Watches a statement that is a guarded action, or sends the marks for one that writes references.
///
/// # Safety
/// `statement` has been started, and is to be run.
#[allow(unsafe_code)]
pub unsafe fn after_start(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: a started statement has its executor's state, whose range table holds such entries.
    unsafe {
        if GUARDED.get().is_some() {
            watch(statement);
            return Ok(());
        }
        let estate = (*statement).estate;
        for entry in cells::<pg_sys::RangeTblEntry>((*estate).es_range_table) {
            let Some(permissions) = compat::permissions_of_running(estate, entry).as_ref() else {
                continue;
            };
            if (*entry).rellockmode == pg_sys::RowExclusiveLock as i32
                && registry()?.table_of((*entry).relid).is_some()
            {
                let inserts =
                    permissions.requiredPerms & pg_sys::AclMode::from(pg_sys::ACL_INSERT) != 0;
                referenced_by_write((*entry).relid, inserts, permissions.updatedCols)
                    .into_iter()
                    .try_for_each(send_mark)?;
            }
        }
    }
    Ok(())
}

/// Sends the marks for a COPY FROM, which starts no executor.
///
/// # Safety
/// `copy` is a valid statement that is about to run.
#[allow(unsafe_code)]
pub unsafe fn before_copy(copy: *mut pg_sys::CopyStmt) -> Result<(), Report> {
    // SAFETY: COPY FROM names a table, and takes the same lock.
    unsafe {
        if !(*copy).is_from || !overlap::is_any_being_written() {
            return Ok(());
        }
        let lock = pg_sys::RowExclusiveLock as i32;
        let table = pg_sys::RangeVarGetRelidExtended((*copy).relation, lock, 0, None, null_mut());
        if registry()?.table_of(table).is_none() {
            return Ok(());
        }
        referenced_by_write(table, true, null_mut()).into_iter().try_for_each(send_mark)
    }
}

/// The tables to which a statement may write references.
///
/// SAFETY: `table` is locked, and `updated` is null or its assigned columns, as a range table has them.
#[allow(unsafe_code)]
unsafe fn referenced_by_write(
    table: Oid,
    inserts: bool,
    updated: *mut pg_sys::Bitmapset,
) -> Vec<Oid> {
    // SAFETY: the list belongs to the relation cache, and is read while the table is open.
    unsafe {
        let relation = pg_sys::table_open(table, pg_sys::NoLock as i32);
        let has_trigger = (*relation).trigdesc.as_ref().is_some_and(|it| it.trig_update_before_row);
        let is_assigned = |column: &i16| {
            let is_generated = pg_sys::get_attgenerated(table, *column) != 0;
            let member = i32::from(*column) - pg_sys::FirstLowInvalidHeapAttributeNumber;
            !updated.is_null()
                && (has_trigger || is_generated || pg_sys::bms_is_member(member, updated))
        };
        let tables = cells::<pg_sys::ForeignKeyCacheInfo>(pg_sys::RelationGetFKeyList(relation))
            .map(|key| &*key)
            .filter(|key| inserts || key.conkey[..key.nkeys as usize].iter().any(is_assigned))
            .map(|key| key.confrelid)
            .collect();
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        tables
    }
}

fn send_mark(rel: Oid) -> Result<(), Report> {
    let Some(table) = registry()?.triggered_of(rel) else { return Ok(()) };
    // Nodes of earlier releases cannot read the request.
    if !overlap::is_being_written(rel)
        || overlap::is_marked(rel)
        || !serving::all_have(LogVersion(3))
    {
        return Ok(());
    }
    let mut outgoing = Outgoing::to_others(table.table_id)?;
    outgoing.send(&mut vec![Change::Mark.code()])?;
    outgoing.wait()?;
    overlap::mark(rel);
    Ok(())
}

/// Applies [`Change::Mark`], which is this command.
pub(super) fn mark(table: Oid, command: CommandId) {
    MARKS.with_borrow_mut(|marks| marks.insert(table, command));
}

/// Applies [`Change::Guard`], which is the command `end`.
pub(super) fn guard(table: Oid, end: CommandId) {
    let first = MARKS.with_borrow(|marks| marks.get(&table).copied());
    GUARDED.set(first.map(|first| Guarded { table, first, end }));
}

/// Ends the guard after the changes have been applied, or have failed. Raises nothing.
pub(super) fn end_guard() {
    GUARDED.set(None);
    WATCHED.take();
}

/// SAFETY: `statement` has been started, and has not run yet.
#[allow(unsafe_code)]
unsafe fn watch(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: the cast follows the tag; such a node has one input, which has not run yet.
    unsafe {
        let top = (*statement).planstate;
        if is_referential_query()
            && matches!((*statement).operation, CmdType::CMD_UPDATE | CmdType::CMD_DELETE)
            && (*top).type_ == pg_sys::NodeTag::T_ModifyTableState
        {
            let input = (*top).lefttree;
            let original = (*input).ExecProcNodeReal.replace(next_row);
            WATCHED.with_borrow_mut(|all| all.insert(input, (top.cast(), original)));
        }
    }
}

/// Returns the next row for an action, refusing one that a guarded command wrote. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn next_row(input: *mut PlanState) -> *mut TupleTableSlot {
    let watched = WATCHED.with_borrow(|all| all.get(&input).copied());
    let Some((action, Some(original))) = watched else { return null_mut() };
    // SAFETY: `watch` has recorded the node's own function and its parent, and an action ends before its guard does.
    unsafe {
        let row = original(input);
        if !row.is_null() && u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
            pg::callback(|| match (GUARDED.get(), written_by(action, row)) {
                (Some(Guarded { table, first, end }), Some(command))
                    if (first..end).contains(&command) =>
                {
                    Err(refusal(table).into())
                }
                _ => Ok(()),
            });
        }
        row
    }
}

/// The command of this transaction that has written the row which an action has found, if there is one.
///
/// SAFETY: `found` has just come from the input of `action`.
#[allow(unsafe_code)]
unsafe fn written_by(
    action: *mut ModifyTableState,
    found: *mut TupleTableSlot,
) -> Option<CommandId> {
    // SAFETY: the input has a ctid for each row of a plain table, and a tableoid if there are several targets.
    unsafe {
        let column = |number: i32| pg_sys::slot_getattr(found, number, &mut false);
        let target = match (*action).mt_resultOidAttno {
            0 => (*action).resultRelInfo,
            number => pg_sys::ExecLookupResultRelByOid(
                action,
                Oid::from(column(number).value() as u32),
                false,
                false,
            ),
        };
        let relation = (*target).ri_RelationDesc;
        if (*relation).rd_tableam.is_null() {
            return None;
        }
        let place = column((*target).ri_RowIdAttNo.into()).cast_mut_ptr();
        let row = pg_sys::table_slot_create(relation, null_mut());
        let command = pg_sys::table_tuple_fetch_row_version(
            relation,
            place,
            &raw mut pg_sys::SnapshotAnyData,
            row,
        )
        .then(|| (*pg_sys::ExecFetchSlotHeapTuple(row, false, null_mut())).t_data)
        .filter(|header| {
            let xmin = pg_sys::HeapTupleHeaderGetXmin!(*header).get().into();
            pg_sys::TransactionIdIsCurrentTransactionId(xmin)
        })
        .map(|header| pg_sys::HeapTupleHeaderGetCmin(header));
        pg_sys::ExecDropSingleTupleTableSlot(row);
        command
    }
}

fn refusal(table: Oid) -> Report {
    let table = printed_name(table);
    Report::not_supported(format!("cannot delete or change a key of replicated table {table} to which the same statement has written a reference"),
    )
    .detail("A trigger or function has written the referencing row on another node, where the action of the foreign key would now change or delete it.")
    .hint("Write the referencing rows in a statement of their own, or in a deferred constraint trigger.")
}
