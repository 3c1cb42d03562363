//! Columns of a leaf by their numbers there.
//!
//! A leaf that was made after a column of its parent had been dropped numbers the
//! columns after it differently.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat;
use pg::lists::{cells, entry_at, int_list, ints, list_of};
use pg::walk::{Step, walk_tree};
use pgrx::pg_sys::{self, AttrMap, CmdType, List, Node, NodeTag, Query, TargetEntry};

use super::column_ref::ColumnRef;

/// Maps the column numbers of `parent` to those of `leaf`; `None` if they are the same.
///
/// # Safety
/// Both relations are locked, and a query is running.
pub unsafe fn renumbering(parent: pg_sys::Oid, leaf: pg_sys::Oid) -> Option<*mut AttrMap> {
    // SAFETY: the descriptors are read while the relations are open, and the map is a copy.
    unsafe {
        let parent = pg_sys::table_open(parent, pg_sys::NoLock as i32);
        let leaf = pg_sys::table_open(leaf, pg_sys::AccessShareLock as i32);
        let map = compat::attribute_map((*leaf).rd_att, (*parent).rd_att);
        pg_sys::table_close(leaf, pg_sys::NoLock as i32);
        pg_sys::table_close(parent, pg_sys::NoLock as i32);
        (!map.is_null()).then_some(map)
    }
}

/// Renumbers the columns of one range table entry of a query, everywhere in it.
/// Nothing takes its row as a whole.
///
/// # Safety
/// `query` is a copy; its entry `index` already names `leaf`.
pub unsafe fn renumber(query: *mut Query, index: i32, leaf: pg_sys::Oid, map: *const AttrMap) {
    // SAFETY: `query` is a copy; its entry `index` already names `leaf`. The mapped query replaces the old one's parts.
    unsafe {
        let mut whole_row = false;
        let no_type = pg_sys::InvalidOid;
        let mapped =
            pg_sys::map_variable_attnos(query.cast(), index, 0, map, no_type, &mut whole_row);
        *query = std::ptr::read(mapped.cast::<Query>());
        let entry = entry_at((*query).rtable, index);
        if let Some(alias) = (*entry).alias.as_mut() {
            // The aliases are in the parent's order, so use the leaf's own names.
            alias.colnames = null_mut();
        }
        if let Some(permissions) = compat::permissions(query, entry).as_mut() {
            for columns in [
                &raw mut permissions.selectedCols,
                &raw mut permissions.insertedCols,
                &raw mut permissions.updatedCols,
            ] {
                *columns = numbers(*columns, map);
            }
        }
        renumber_in_joins(query, (*query).jointree.cast(), index, map);
        let is_target = (*query).resultRelation == index;
        if is_target && matches!((*query).commandType, CmdType::CMD_INSERT | CmdType::CMD_UPDATE) {
            (*query).targetList = targets((*query).targetList, map);
        }
        for action in cells::<pg_sys::MergeAction>((*query).mergeActionList) {
            if is_target {
                (*action).targetList = targets((*action).targetList, map);
            }
        }
        if let Some(conflict) = (*query).onConflict.as_mut() {
            if is_target {
                conflict.onConflictSet = targets(conflict.onConflictSet, map);
            } else if conflict.exclRelIndex == index {
                let relation = pg_sys::table_open(leaf, pg_sys::AccessShareLock as i32);
                conflict.exclRelTlist =
                    pg_sys::BuildOnConflictExcludedTargetlist(relation, index as pg_sys::Index);
                pg_sys::table_close(relation, pg_sys::NoLock as i32);
            }
        }
    }
}

/// Renumbers the columns that joins take from the entry `index`. PostgreSQL's printer goes by these
/// lists when it names the columns of USING.
///
/// SAFETY: `item` is part of the join tree of `query`, which is a copy.
unsafe fn renumber_in_joins(query: *mut Query, item: *mut Node, index: i32, map: *const AttrMap) {
    // SAFETY: casts follow the tags, and each join has its entry in the range table.
    unsafe {
        if (*item).type_ == NodeTag::T_FromExpr {
            for item in cells::<Node>((*item.cast::<pg_sys::FromExpr>()).fromlist) {
                renumber_in_joins(query, item, index, map);
            }
        } else if (*item).type_ == NodeTag::T_JoinExpr {
            let join = &*item.cast::<pg_sys::JoinExpr>();
            let entry = entry_at((*query).rtable, join.rtindex);
            let (left, right) = (&raw mut (*entry).joinleftcols, &raw mut (*entry).joinrightcols);
            for (side, columns) in [(join.larg, left), (join.rarg, right)] {
                if (*side).type_ == NodeTag::T_RangeTblRef
                    && (*side.cast::<pg_sys::RangeTblRef>()).rtindex == index
                {
                    let numbers = ints(*columns).into_iter().map(|column| number(map, column));
                    *columns = int_list(&numbers.collect::<Vec<_>>());
                }
                renumber_in_joins(query, side, index, map);
            }
        }
    }
}

/// Whether a statement names a row as a whole somewhere.
///
/// # Safety
/// `query` is valid.
pub unsafe fn takes_whole_rows(query: *mut Query) -> bool {
    // SAFETY: `query` is valid.
    unsafe { has_whole_row(query.cast()) }
}

unsafe fn has_whole_row(tree: *mut Node) -> bool {
    // SAFETY: `tree` is null or valid; casts follow the tag.
    unsafe {
        walk_tree(tree, |node, tag| match tag {
            NodeTag::T_Var if ColumnRef::of(node).is_some_and(ColumnRef::is_whole_row) => {
                Step::Found
            }
            // Skip the target list of EXCLUDED, which always includes the whole row.
            NodeTag::T_OnConflictExpr => {
                let conflict = &*node.cast::<pg_sys::OnConflictExpr>();
                let is_found = has_whole_row(conflict.arbiterElems.cast())
                    || has_whole_row(conflict.arbiterWhere)
                    || has_whole_row(conflict.onConflictSet.cast())
                    || has_whole_row(conflict.onConflictWhere);
                if is_found { Step::Found } else { Step::Skip }
            }
            _ => Step::Enter,
        })
    }
}

/// The number of a column in the leaf.
unsafe fn number(map: *const AttrMap, column: i32) -> i32 {
    // SAFETY: a map of the parent's columns.
    unsafe {
        let is_column = column > 0 && column <= (*map).maplen;
        if is_column { i32::from(*(*map).attnums.add(column as usize - 1)) } else { column }
    }
}

/// Assignments in the order of the leaf's columns, as the planner wants them.
unsafe fn targets(list: *mut List, map: *const AttrMap) -> *mut List {
    // SAFETY: a list of target entries of the copy.
    unsafe {
        let mut all: Vec<*mut TargetEntry> = cells(list).collect();
        for entry in all.iter().filter(|entry| !(***entry).resjunk) {
            (**entry).resno = number(map, i32::from((**entry).resno)) as i16;
        }
        all.sort_by_key(|entry| ((**entry).resjunk, (**entry).resno));
        list_of(all)
    }
}

unsafe fn numbers(columns: *mut pg_sys::Bitmapset, map: *const AttrMap) -> *mut pg_sys::Bitmapset {
    let offset = pg_sys::FirstLowInvalidHeapAttributeNumber;
    // SAFETY: a valid set.
    unsafe {
        let (mut mapped, mut member) = (null_mut(), -1);
        loop {
            member = pg_sys::bms_next_member(columns, member);
            if member < 0 {
                return mapped;
            }
            mapped = pg_sys::bms_add_member(mapped, number(map, member + offset) - offset);
        }
    }
}
