//! Decides which statements write via the parent, and makes it their result relation.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};
use std::ptr::null_mut;

use cluster::sharding::VIA_PARENT;
use pg::lists::{cells, entry_at};
use pg::{Report, compat, syscache};
use pgrx::pg_sys::OnConflictAction::ONCONFLICT_UPDATE;
use pgrx::pg_sys::{self, CmdType, List, Query, TargetEntry};

use crate::catalog::distribution_key::key_columns;
use crate::catalog::registry;
use crate::tables::{references, unique};

/// The junk column that marks a write via the parent. It holds the old row, or nothing of use for an INSERT.
pub const OLD_ROW: &CStr = c"shardman_old_row";

/// Why a statement has to write via the parent; `None` if it need not.
///
/// # Safety
/// `writes` are the statement's [`sharded_writes`], and `source` is null or its text.
pub unsafe fn why_required(
    writes: &[*mut Query],
    source: *const c_char,
) -> Result<Option<&'static str>, Report> {
    // SAFETY: `source` is a C string, and the parts are valid queries.
    unsafe {
        for &part in writes {
            let is_action = !source.is_null()
                && CStr::from_ptr(source).to_bytes().starts_with(VIA_PARENT.as_bytes());
            if is_action || may_move_rows(part)? {
                return Ok(Some("it assigns to a distribution column"));
            }
            if has_delegated_action(part)? {
                return Ok(Some("its foreign keys act on rows whose BEFORE triggers fire here"));
            }
        }
    }
    Ok(None)
}

/// Has a statement write via the parent. That includes all parts that update or delete rows of sharded tables, since the
/// actions of their foreign keys must run in the order of the changes.
///
/// # Safety
/// `query` is valid and belongs to the planner.
pub unsafe fn mark(query: *mut Query) -> Result<(), Report> {
    // SAFETY: each part has a result relation, and junk columns may follow any target list.
    unsafe {
        for part in sharded_writes(query)? {
            let value = match (*part).commandType {
                CmdType::CMD_INSERT if !is_required_by(part)? => continue,
                CmdType::CMD_INSERT => pg_sys::makeBoolConst(false, true).cast(),
                _ => {
                    let index = (*part).resultRelation;
                    let row =
                        pg_sys::makeWholeRowVar(entry_at((*part).rtable, index), index, 0, false);
                    // The actions of a MERGE would read a bare reference, and miss a concurrent update of the row.
                    let form = pg_sys::CoercionForm::COERCE_IMPLICIT_CAST;
                    pg_sys::makeRelabelType(
                        row.cast(),
                        pg_sys::RECORDOID,
                        -1,
                        pg_sys::InvalidOid,
                        form,
                    )
                    .cast()
                }
            };
            let last = cells::<TargetEntry>((*part).targetList).map(|it| (*it).resno).max();
            let name = pg_sys::pstrdup(OLD_ROW.as_ptr());
            let column = pg_sys::makeTargetEntry(value, last.unwrap_or(0) + 1, name, true);
            (*part).targetList = pg_sys::lappend((*part).targetList, column.cast());
        }
    }
    Ok(())
}

/// Whether a target list has the mark. Raises nothing.
///
/// # Safety
/// `columns` is a target list.
pub unsafe fn is_marked(columns: *mut List) -> bool {
    // SAFETY: the name of an entry is null or a C string.
    unsafe {
        cells::<TargetEntry>(columns).any(|it| {
            (*it).resjunk && !(*it).resname.is_null() && CStr::from_ptr((*it).resname) == OLD_ROW
        })
    }
}

/// Makes the parent the only result relation of a marked query's final paths. A frame without destructors.
///
/// # Safety
/// `result` is the final relation of `root`.
pub unsafe fn choose_parent(root: *mut pg_sys::PlannerInfo, result: *mut pg_sys::RelOptInfo) {
    // SAFETY: all final paths of a query that writes are ModifyTablePaths.
    unsafe {
        if (*(*root).parse).resultRelation > 0 && is_marked((*root).processed_tlist) {
            pg::callback(|| {
                cells((*result).pathlist).for_each(|path| compat::modify_parent_only(root, path));
                Ok(())
            });
        }
    }
}

/// The query and those of its WITH that write a sharded table.
///
/// # Safety
/// `query` is valid.
pub unsafe fn sharded_writes(query: *mut Query) -> Result<Vec<*mut Query>, Report> {
    let mut found = Vec::new();
    // SAFETY: only the WITH queries of the top level can write, and they have been analysed.
    unsafe {
        let with =
            cells::<pg_sys::CommonTableExpr>((*query).cteList).map(|it| (*it).ctequery.cast());
        for part in with.chain([query]).filter(|it| (**it).resultRelation > 0) {
            let entry = &*entry_at((*part).rtable, (*part).resultRelation);
            if entry.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
                && registry()?.table_of(entry.relid).is_some()
            {
                found.push(part);
            }
        }
    }
    Ok(found)
}

/// Whether one part of a statement has to write via the parent.
///
/// # Safety
/// `part` is a valid query that writes a table.
pub unsafe fn is_required_by(part: *mut Query) -> Result<bool, Report> {
    // SAFETY: `part` is a valid query that writes a table.
    unsafe { Ok(may_move_rows(part)? || has_delegated_action(part)?) }
}

/// Whether one part of a statement updates or deletes rows for which [`references::has_delegated_action`].
///
/// SAFETY: `part` is a valid query that writes a table.
unsafe fn has_delegated_action(part: *mut Query) -> Result<bool, Report> {
    use CmdType::{CMD_DELETE, CMD_UPDATE};
    // SAFETY: the parser has locked the result relation, and the lists hold actions and target entries.
    unsafe {
        let rel = (*entry_at((*part).rtable, (*part).resultRelation)).relid;
        if registry()?.table_of(rel).is_none() {
            return Ok(false);
        }
        let upsert = (*part).onConflict.as_ref().filter(|it| it.action == ONCONFLICT_UPDATE);
        let changes = cells::<pg_sys::MergeAction>((*part).mergeActionList)
            .map(|it| ((*it).commandType, (*it).targetList))
            .chain(upsert.map(|it| (CMD_UPDATE, it.onConflictSet)))
            .chain([((*part).commandType, (*part).targetList)]);
        for (command, assignments) in changes.filter(|it| matches!(it.0, CMD_UPDATE | CMD_DELETE)) {
            let is_changed = |name: &str| {
                let number = syscache::column_number(rel, name);
                command == CMD_DELETE
                    || cells::<TargetEntry>(assignments)
                        .any(|it| !(*it).resjunk && (*it).resno == number)
            };
            if references::has_delegated_action(rel, command, is_changed)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Whether one part of a statement, or a BEFORE trigger of it, may give a row other distribution columns. The same
/// goes for putting a row into a range under a key between nodes, since a node cannot report rows that it routes itself.
///
/// SAFETY: `part` is a valid query that writes a table.
unsafe fn may_move_rows(part: *mut Query) -> Result<bool, Report> {
    // SAFETY: the parser has locked the result relation.
    unsafe {
        let rel = (*entry_at((*part).rtable, (*part).resultRelation)).relid;
        let upsert = (*part).onConflict.as_ref().filter(|it| it.action == ONCONFLICT_UPDATE);
        let (commands, assignments) = match ((*part).commandType, upsert) {
            (CmdType::CMD_DELETE, _) => return Ok(false),
            (CmdType::CMD_MERGE, _) => {
                let actions = cells::<pg_sys::MergeAction>((*part).mergeActionList);
                (actions.map(|it| (*it).commandType).collect(), null_mut())
            }
            (CmdType::CMD_UPDATE, _) => (vec![CmdType::CMD_UPDATE], (*part).targetList),
            (command, Some(clause)) => (vec![command, CmdType::CMD_UPDATE], clause.onConflictSet),
            (command, None) => (vec![command], null_mut()),
        };
        let mut key = registry()?.table_of(rel).map(key_columns).transpose()?.unwrap_or_default();
        if let Some(column) = references::range_column_under_keys(rel)? {
            let table = pgrx::PgRelation::open(rel);
            // The text of a trigger need not show that it changes the column.
            if (*part).commandType != CmdType::CMD_UPDATE
                || pg::relation::entry(&table)
                    .trigdesc
                    .as_ref()
                    .is_some_and(|it| it.trig_update_before_row)
            {
                return Ok(true);
            }
            key.push(column);
        }
        // Many programs have DO UPDATE assign all columns from EXCLUDED, whose key equals the row's. The general plan can
        // do that, but returns no system columns.
        let returned = || {
            fdw::OwnColumn::numbers_in((*part).returningList.cast(), (*part).resultRelation as u32)
        };
        let may_repeat_key = upsert.is_some() && returned().into_iter().all(|number| number >= 0);
        let is_assigned = |name: &String| {
            let number = syscache::column_number(rel, name);
            cells::<TargetEntry>(assignments).any(|it| {
                !(*it).resjunk
                    && (*it).resno == number
                    && !(may_repeat_key
                        && fdw::OwnColumn::of((*it).expr.cast())
                            .is_some_and(|it| it.number == number))
            })
        };
        Ok(key.iter().any(is_assigned)
            || fdw::triggers_assign(rel, &commands, &key)
            || unique::needs_finished_rows(part)?)
    }
}
