//! The planner hook that gives fragments, exchanges and claims their paths.

use pg::callback;
use pgrx::pg_sys::{self, PlannerInfo, RTEKind, RangeTblEntry, RelOptInfo};

use super::lookups::count_one_partition;
use super::path::replace_paths;
use super::private::Fragment;
use super::{callbacks, claim, exchange, own_partitions};

static mut PREVIOUS: pg_sys::set_rel_pathlist_hook_type = None;

#[allow(unsafe_code)]
pub fn init() {
    callbacks::init();
    // SAFETY: the hook is set at load, before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::set_rel_pathlist_hook;
        pg_sys::set_rel_pathlist_hook = Some(add_nodes);
    }
}

/// The `set_rel_pathlist` hook; a frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn add_nodes(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    index: pg_sys::Index,
    entry: *mut RangeTblEntry,
) {
    // SAFETY: called by the planner with its own pointers; no destructor is live here.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(root, rel, index, entry);
        }
        if (*entry).rtekind == RTEKind::RTE_RELATION
            && (*rel).nparts > 0
            && own_partitions::is_planned_for(root)
        {
            callback(|| {
                count_one_partition(rel, (*entry).relid);
                Ok(())
            });
        }
        if (*entry).rtekind == RTEKind::RTE_FUNCTION && own_partitions::is_planned_for(root) {
            callback(|| exchange::add_path(root, rel, entry));
        }
        if Fragment::is_in(entry) {
            callback(|| replace_paths(root, rel, entry));
        }
        if claim::is_in(&*entry) {
            callback(|| {
                claim::replace_paths(root, rel, entry);
                Ok(())
            });
        }
    }
}
