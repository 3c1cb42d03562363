//! A query that names a sharded table with ONLY reads and changes its partitions all the same.
//!
//! This is done when the query is planned, because views, rules, policies and function bodies keep
//! ONLY in stored trees, which may be older than the table's distribution.

use fdw::router::Levels;
use pg::Report;
use pg::compat::raw;
use pg::lists::cells;
use pgrx::prelude::*;

use super::{guarded, null_rows};
use crate::catalog::{database, registry};

static mut PREVIOUS: pg_sys::get_relation_info_hook_type = None;

#[allow(unsafe_code)]
pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::get_relation_info_hook;
        pg_sys::get_relation_info_hook = Some(describe_relation);
    }
}

/// Takes ONLY off the sharded tables at all levels of a query.
///
/// # Safety
/// `query` is valid and rewritten, and the planner may change it.
#[allow(unsafe_code)]
pub unsafe fn include_partitions(query: *mut pg_sys::Query) -> Result<(), Report> {
    // SAFETY: the query outlives its levels, whose range tables hold RangeTblEntry nodes.
    unsafe {
        for (_, level) in Levels::of(query).iter() {
            let query = &*level.query;
            for (index, entry) in (1..).zip(cells::<pg_sys::RangeTblEntry>(query.rtable)) {
                // The target of an INSERT never has `inh`: its rows are routed to the partitions.
                let is_inserted_into = query.commandType == pg_sys::CmdType::CMD_INSERT
                    && query.resultRelation == index;
                if is_parent_alone(&*entry) && !is_inserted_into {
                    (*entry).inh = is_sharded((*entry).relid)?;
                }
            }
        }
    }
    Ok(())
}

/// Takes ONLY off a table that the planner has found only by inlining a function, and calls [`null_rows`], which needs
/// the same moment. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn describe_relation(
    root: *mut pg_sys::PlannerInfo,
    relid: pg_sys::Oid,
    is_parent: bool,
    rel: *mut pg_sys::RelOptInfo,
) {
    // SAFETY: the planner has the entry of each relation that it describes. It expands partitions
    // later, by the entry's `inh` and by what `get_relation_info` fills in for a parent.
    unsafe {
        let entry = *(*root).simple_rte_array.add((*rel).relid as usize);
        if (*rel).reloptkind == pg_sys::RelOptKind::RELOPT_BASEREL
            && is_parent_alone(&*entry)
            && (*(*root).parse).resultRelation as u32 != (*rel).relid
            && pg::callback(|| Ok(database::in_cluster_database() && is_sharded(relid)?))
        {
            (*entry).inh = true;
            // `get_relation_info` calls this hook again.
            return raw::get_relation_info(root, relid, true, rel);
        }
        if null_rows::has_composite_key(&*rel) {
            guarded(|| null_rows::hide_tests(&*(*root).parse, &*entry));
        }
        if let Some(previous) = PREVIOUS {
            previous(root, relid, is_parent, rel);
        }
    }
}

/// Whether an entry is a partitioned table without its partitions. The registry is asked about no
/// other table: it reads plain ones itself when it is loaded, and planning that must not lead back to it.
fn is_parent_alone(entry: &pg_sys::RangeTblEntry) -> bool {
    entry.rtekind == pg_sys::RTEKind::RTE_RELATION
        && entry.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
        && !entry.inh
}

fn is_sharded(relid: pg_sys::Oid) -> Result<bool, Report> {
    Ok(registry()?.table_of(relid).is_some())
}
