//! Paths of foreign scans.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::pg_sys::{self, List, Path, PlannerInfo, RelOptInfo};

/// The estimates and sort order of a foreign scan.
pub struct ForeignPath {
    /// The number of rows that the scan returns.
    pub rows: f64,
    /// The cost before the first row.
    pub startup: f64,
    /// The cost of all rows.
    pub total: f64,
    /// The order of the rows.
    pub pathkeys: *mut List,
}

/// From 17 on PostgreSQL wants to know which conditions a join checks: those that concern no row are checked above it.
macro_rules! create {
    ($function:ident, $path:expr, $root:expr, $rel:expr, $target:expr, $conditions:expr, $($rest:expr),*) => {{
        let _: *mut List = $conditions;
        let ForeignPath { rows, startup, total, pathkeys } = $path;
        pg_sys::$function(
            $root,
            $rel,
            $target,
            rows,
            #[cfg(feature = "pg18")]
            0,
            startup,
            total,
            pathkeys,
            $($rest,)*
            #[cfg(any(feature = "pg17", feature = "pg18"))]
            $conditions,
            null_mut(),
        )
        .cast()
    }};
}

/// A path that scans a relation; `outer` are the relations that it takes parameters from.
///
/// # Safety
/// The pointers belong to the running planner.
pub unsafe fn scan_path(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: ForeignPath,
    outer: *mut pg_sys::Bitmapset,
) -> *mut Path {
    // SAFETY: `root` and `rel` belong to the running planner.
    unsafe {
        create!(create_foreignscan_path, path, root, rel, null_mut(), null_mut(), outer, null_mut())
    }
}

/// A path that joins relations remotely by `conditions`; `local` joins them here, for EvalPlanQual rechecks.
///
/// # Safety
/// The pointers belong to the running planner.
pub unsafe fn join_path(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: ForeignPath,
    conditions: *mut List,
    local: *mut Path,
) -> *mut Path {
    // SAFETY: `root` and `rel` belong to the running planner.
    unsafe {
        create!(
            create_foreign_join_path,
            path,
            root,
            rel,
            null_mut(),
            conditions,
            null_mut(),
            local
        )
    }
}

/// A path that groups rows on the remote server.
///
/// # Safety
/// The pointers belong to the running planner.
pub unsafe fn upper_path(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    target: *mut pg_sys::PathTarget,
    path: ForeignPath,
) -> *mut Path {
    // SAFETY: `root` and `rel` belong to the running planner.
    unsafe { create!(create_foreign_upper_path, path, root, rel, target, null_mut(), null_mut()) }
}

/// The members of an equivalence class for `relations`, and possibly others. PostgreSQL 18 keeps those of partitions
/// apart.
///
/// # Safety
/// The pointers belong to the running planner.
pub unsafe fn members(
    class: *mut pg_sys::EquivalenceClass,
    relations: pg_sys::Relids,
) -> Vec<*mut pg_sys::EquivalenceMember> {
    // SAFETY: `class` belongs to the planner, and the iterator is set up before it is used.
    unsafe {
        #[cfg(not(feature = "pg18"))]
        {
            let _ = relations;
            super::elements((*class).ec_members).collect()
        }
        #[cfg(feature = "pg18")]
        {
            let mut iterator = std::mem::zeroed();
            pg_sys::setup_eclass_member_iterator(&raw mut iterator, class, relations);
            let next = || {
                let member = pg_sys::eclass_member_iterator_next(&raw mut iterator);
                (!member.is_null()).then_some(member)
            };
            std::iter::from_fn(next).collect()
        }
    }
}

/// The number of a path key's order in a btree operator family.
///
/// # Safety
/// `key` is valid.
pub unsafe fn strategy(key: *const pg_sys::PathKey) -> i32 {
    // SAFETY: `key` is valid. The comparison types of PostgreSQL 18 have the numbers of btree's strategies.
    unsafe {
        #[cfg(feature = "pg18")]
        {
            (*key).pk_cmptype as i32
        }
        #[cfg(not(feature = "pg18"))]
        {
            (*key).pk_strategy
        }
    }
}

/// Makes the table that a statement names the only result relation of its path, as if it had no partitions.
///
/// # Safety
/// `path` is a final path of `root`.
pub unsafe fn modify_parent_only(
    root: *mut pg_sys::PlannerInfo,
    path: *mut pg_sys::ModifyTablePath,
) {
    // SAFETY: each of the path's lists is empty, or has an element for each result relation.
    unsafe {
        let (query, path) = (&*(*root).parse, &mut *path);
        path.rootRelation = 0;
        path.resultRelations = pg_sys::lappend_int(std::ptr::null_mut(), query.resultRelation);
        for (list, of_parent) in [
            (&mut path.updateColnosLists, (*root).update_colnos),
            (&mut path.withCheckOptionLists, query.withCheckOptions),
            (&mut path.returningLists, query.returningList),
            (&mut path.mergeActionLists, query.mergeActionList),
            #[cfg(not(any(feature = "pg15", feature = "pg16")))]
            (&mut path.mergeJoinConditions, query.mergeJoinCondition.cast()),
        ] {
            if !list.is_null() {
                *list = pg_sys::lappend(std::ptr::null_mut(), of_parent.cast());
            }
        }
    }
}
