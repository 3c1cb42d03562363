//! Planning over the partitions of this node alone.
//!
//! The mark is in the query, so that it survives replanning. It applies to the marked query and those inside it, not to
//! what functions run.
#![allow(unsafe_code)]

use pg::lists::cells;
use pg::nodes::has_parameter;
use pg::walk::for_each_query;
use pg::{Error, callback, compat};
use pgrx::pg_sys::{self, Query};

use super::apart::Apart;
use crate::cluster_map;
use crate::router::column_pins::KeyValue;
use crate::router::decision::Named;
use crate::router::levels::Levels;

/// The mark: a query source that the rewriter does not use and the planner ignores.
const OWN_PARTITIONS: pg_sys::QuerySource::Type = 64;

static mut PREVIOUS: pg_sys::get_relation_info_hook_type = None;

pub fn init() {
    // SAFETY: the hook is set at load, before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::get_relation_info_hook;
        pg_sys::get_relation_info_hook = Some(exclude_remote_partition);
    }
}

/// Has a query planned over the partitions of this node.
///
/// # Safety
/// `query` is valid.
pub unsafe fn mark(query: *mut Query) {
    // SAFETY: `query` is valid.
    unsafe { (*query).querySource = OWN_PARTITIONS };
}

/// Whether a query is marked.
///
/// # Safety
/// `query` is valid.
pub unsafe fn is_marked(query: *const Query) -> bool {
    // SAFETY: `query` is valid.
    unsafe { (*query).querySource == OWN_PARTITIONS }
}

/// Whether the query that is being planned is marked, or one around it.
///
/// # Safety
/// `root` is the planner's.
pub unsafe fn is_planned_for(root: *const pg_sys::PlannerInfo) -> bool {
    let mut around = root;
    // SAFETY: `root` and its parents belong to the planner and outlive this call.
    unsafe {
        while !around.is_null() && !is_marked((*around).parse) {
            around = (*around).parent_root;
        }
    }
    !around.is_null()
}

/// How many partitions of this node a plan for any values reads, of which a list of values of the
/// distribution column needs one each; 1 if there is no such list.
///
/// # Safety
/// `query` is valid, analysed and rewritten, its relations are locked; it is not changed.
pub unsafe fn parts_of_list(query: *mut Query) -> Result<f64, Error> {
    // SAFETY: `query` is valid, analysed and rewritten, its relations are locked.
    unsafe {
        let levels = Levels::of(query);
        let Some(map) = cluster_map::map() else { return Ok(1.0) };
        let Some(Named { tables, group: Some(group) }) = Named::in_levels(&levels)? else {
            return Ok(1.0);
        };
        let Ok(apart) = Apart::of(&levels, &tables) else { return Ok(1.0) };
        let is_parameter = |value: &KeyValue| has_parameter(value.value);
        let (values, is_list) = apart.key_values();
        if !is_list || !values.iter().any(is_parameter) {
            return Ok(1.0);
        }
        let here = map.local_node()?;
        let own = map.placement(group)?.iter().filter(|node| Some(**node) == here).count();
        Ok(own.max(1) as f64)
    }
}

/// The hook that excludes remote partitions from a marked query; a frame without destructors.
unsafe extern "C-unwind" fn exclude_remote_partition(
    root: *mut pg_sys::PlannerInfo,
    relid: pg_sys::Oid,
    is_parent: bool,
    rel: *mut pg_sys::RelOptInfo,
) {
    // SAFETY: called by the planner with its own pointers; no destructor is live here.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(root, relid, is_parent, rel);
        }
        if is_parent || (*rel).reloptkind != pg_sys::RelOptKind::RELOPT_OTHER_MEMBER_REL {
            return;
        }
        if !is_planned_for(root) {
            return;
        }
        callback(|| {
            let is_elsewhere = pg_sys::get_rel_relkind(relid) as u8
                == pg_sys::RELKIND_FOREIGN_TABLE
                && match cluster_map::map() {
                    Some(map) => map.node_of_leaf(relid)?.is_some(),
                    None => false,
                };
            if is_elsewhere {
                pg_sys::mark_dummy_rel(rel);
                // Each execution would lock it: that costs more than a small statement's work. The parent
                // is locked, and what changes a partition locks that first.
                if (*root).rowMarks.is_null() {
                    let entry = *(*root).simple_rte_array.add((*rel).relid as usize);
                    (*entry).rtekind = pg_sys::RTEKind::RTE_RESULT;
                }
            }
            Ok(())
        });
    }
}

/// Exempts a statement of another node from privilege checks and row security. The coordinator has applied both, taking
/// views into account.
///
/// # Safety
/// `query` is valid, analysed and not yet rewritten; it came from another node.
pub unsafe fn trust(query: *mut Query) {
    // SAFETY: `query` is valid, and a range table holds RangeTblEntry nodes.
    unsafe {
        for_each_query(query, |query| {
            for entry in cells::<pg_sys::RangeTblEntry>((*query).rtable) {
                if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                    && let Some(permissions) = compat::permissions(query, entry).as_mut()
                {
                    permissions.requiredPerms = 0;
                    // Policies do not apply to a superuser.
                    permissions.checkAsUser = pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID);
                }
            }
        });
    }
}
