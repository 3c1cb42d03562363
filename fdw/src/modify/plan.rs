//! Planning of modifications.
#![allow(unsafe_code)]

use pg::attributes::{Attribute, attributes};
use pg::lists::cells;
use pg::{Error, Report, callback, compat};
use pgrx::pg_sys::{self, CmdType};

use super::columns::referenced_columns;
use super::private::ModifyPrivate;
use crate::placement::Placement;
use crate::{options, row_triggers};

/// AddForeignUpdateTargets: adds the remote ctid, which identifies a row, and the old row if triggers need it. A frame
/// without destructors.
pub unsafe extern "C-unwind" fn add_update_targets(
    root: *mut pg_sys::PlannerInfo,
    index: pg_sys::Index,
    _rte: *mut pg_sys::RangeTblEntry,
    relation: pg_sys::Relation,
) {
    // SAFETY: the planner passes valid pointers; this frame has no destructors.
    unsafe {
        callback(|| {
            let ctid = pg_sys::SelfItemPointerAttributeNumber as i16;
            let variable =
                pg_sys::makeVar(index as i32, ctid, pg_sys::TIDOID, -1, pg_sys::InvalidOid, 0);
            pg_sys::add_row_identity_var(root, variable, index, c"ctid".as_ptr());
            // PostgreSQL adds the whole row itself for UPDATE, and where it knows of triggers.
            let is_delete = (*(*root).parse).commandType == CmdType::CMD_DELETE;
            if is_delete && row_triggers::want_rows_of(relation, CmdType::CMD_DELETE)? {
                let (record, none) = (pg_sys::RECORDOID, pg_sys::InvalidOid);
                let variable = pg_sys::makeVar(index as i32, 0, record, -1, none, 0);
                pg_sys::add_row_identity_var(root, variable, index, c"wholerow".as_ptr());
            }
            Ok(())
        })
    }
}

/// IsForeignRelUpdatable. A frame without destructors.
pub unsafe extern "C-unwind" fn is_updatable(relation: pg_sys::Relation) -> i32 {
    // SAFETY: called with an open relation; this frame has no destructors.
    unsafe {
        callback(|| {
            let (server, own) = options::table_options((*relation).rd_id);
            let options = own.or(options::server_options(server));
            let all = (1 << CmdType::CMD_INSERT)
                | (1 << CmdType::CMD_UPDATE)
                | (1 << CmdType::CMD_DELETE);
            Ok(if options.get_bool("updatable").unwrap_or(true) { all } else { 0 })
        })
    }
}

/// PlanForeignModify. A frame without destructors.
pub unsafe extern "C-unwind" fn plan_modify(
    root: *mut pg_sys::PlannerInfo,
    plan: *mut pg_sys::ModifyTable,
    index: pg_sys::Index,
    subplan: i32,
) -> *mut pg_sys::List {
    // SAFETY: the planner passes valid pointers; this frame has no destructors.
    unsafe { callback(|| private(root, plan, index, subplan).map(|p| p.to_list())) }
}

unsafe fn private(
    root: *mut pg_sys::PlannerInfo,
    plan: *mut pg_sys::ModifyTable,
    index: pg_sys::Index,
    subplan: i32,
) -> Result<ModifyPrivate, Error> {
    // SAFETY: `root` and `plan` belong to the planner, which has locked the relation at `index`.
    unsafe {
        let rte = *(*root).simple_rte_array.add(index as usize);
        let relation = pg_sys::table_open((*rte).relid, pg_sys::NoLock as i32);
        let attributes = attributes((*relation).rd_att);
        let triggers = (*relation).trigdesc.as_ref();
        let operation = (*plan).operation;
        let sets_all = operation == CmdType::CMD_INSERT
            || triggers.is_some_and(|t| t.trig_update_before_row)
            || operation == CmdType::CMD_UPDATE && row_triggers::change_rows_of(relation)?;
        let targets = match operation {
            CmdType::CMD_DELETE => Vec::new(),
            _ if sets_all => attributes.iter().map(|a| i32::from(a.number)).collect(),
            _ => {
                let rel = pg_sys::find_base_rel(root, index as i32);
                let updated = compat::updated_columns(root, rel);
                let offset = pg_sys::FirstLowInvalidHeapAttributeNumber;
                attributes
                    .iter()
                    .map(|a| i32::from(a.number))
                    .filter(|n| pg_sys::bms_is_member(n - offset, updated))
                    .collect()
            }
        };
        let after_row = triggers.is_some_and(|t| match operation {
            CmdType::CMD_INSERT => t.trig_insert_after_row,
            CmdType::CMD_UPDATE => t.trig_update_after_row,
            _ => false,
        }) || operation != CmdType::CMD_DELETE
            && row_triggers::want_rows_of(relation, operation)?;
        let nth = |list: *mut pg_sys::List| {
            cells::<pg_sys::List>(list).nth(subplan as usize).unwrap_or(std::ptr::null_mut())
        };
        let looks = [nth((*plan).returningLists), nth((*plan).withCheckOptionLists)];
        let may_change_range = operation == CmdType::CMD_UPDATE
            && row_triggers::watched_range_column(relation)?.is_some_and(|column| {
                let is_assigned = |a: &Attribute| targets.contains(&i32::from(a.number));
                attributes.iter().any(|a| a.name == column.as_bytes() && is_assigned(a))
                    || row_triggers::owner_changes_rows(relation, operation)
            });
        let mut returning = referenced_columns(
            Placement::of((*relation).rd_id)?,
            &looks,
            &[index],
            &attributes,
            after_row || may_change_range,
        );
        // The ctid of the new row tells its range.
        if may_change_range && !returning.contains(&pg_sys::SelfItemPointerAttributeNumber) {
            returning.push(pg_sys::SelfItemPointerAttributeNumber);
        }
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        let does_nothing_on_conflict =
            conflict_action((*plan).onConflictAction, (*plan).arbiterIndexes)?;
        Ok(ModifyPrivate { targets, returning, does_nothing_on_conflict })
    }
}

/// Whether DO NOTHING is to be passed on; refuses what cannot be.
pub fn conflict_action(
    action: pg_sys::OnConflictAction::Type,
    arbiters: *mut pg_sys::List,
) -> Result<bool, Error> {
    use pg_sys::OnConflictAction::{ONCONFLICT_NONE, ONCONFLICT_NOTHING};
    match action {
        ONCONFLICT_NONE => Ok(false),
        ONCONFLICT_NOTHING if arbiters.is_null() => Ok(true),
        ONCONFLICT_NOTHING => Err(Report::not_supported(
            "cannot pass ON CONFLICT with a conflict target to another node",
        )
        .hint("Use ON CONFLICT DO NOTHING without a target, or insert the rows of one partition at a time by its key.")
        .into()),
        _ => Err(Report::not_supported("cannot pass ON CONFLICT DO UPDATE to another node")
            .hint("Insert one row per statement with a constant distribution key, or use UPDATE and INSERT.")
            .into()),
    }
}
