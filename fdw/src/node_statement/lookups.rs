//! What it costs to look up rows by their distribution columns, for each row of something else.
//!
//! Such a row has one partition, and PostgreSQL finds it when the statement runs. But it plans as if each lookup went
//! through all partitions, and so prefers to read all of their rows.
#![allow(unsafe_code)]

use pg::lists::cells;
use pgrx::pg_sys::{self, AppendPath, Node, NodeTag, OpExpr, Path, RelOptInfo, RestrictInfo};

use crate::router::column_pins::equates;
use crate::router::column_ref::OwnColumn;
use crate::router::partition_key::{KeyColumn, hash_key};

/// Counts one partition where PostgreSQL counts all.
///
/// # Safety
/// `rel` is a partitioned table that has its paths, `relid` the table.
pub unsafe fn count_one_partition(rel: *mut RelOptInfo, relid: pg_sys::Oid) {
    // SAFETY: `rel` is a partitioned table that has its paths, `relid` the table; casts follow the tags.
    unsafe {
        let looks_up = |path: &*mut Path| {
            (**path).type_ == NodeTag::T_AppendPath && !(**path).param_info.is_null()
        };
        let mut lookups = cells::<Path>((*rel).pathlist).filter(looks_up).peekable();
        if lookups.peek().is_none() {
            return;
        }
        let Ok(key) = hash_key(relid) else { return };
        for path in lookups {
            let clauses = (*(*path).param_info).ppi_clauses;
            let is_known = |column: &KeyColumn| {
                cells::<RestrictInfo>(clauses)
                    .any(|clause| gives_value((*clause).clause.cast(), rel, column))
            };
            let parts = cells::<Path>((*path.cast::<AppendPath>()).subpaths).count();
            if parts > 1 && key.iter().all(is_known) {
                let parts = parts as f64;
                (*path).rows = pg_sys::clamp_row_est((*path).rows / parts);
                (*path).startup_cost /= parts;
                (*path).total_cost /= parts;
            }
        }
    }
}

/// Whether a condition says which value a column has.
unsafe fn gives_value(condition: *mut Node, rel: *const RelOptInfo, column: &KeyColumn) -> bool {
    // SAFETY: a valid condition; casts follow the tags.
    unsafe {
        let comparison: *mut OpExpr = condition.cast();
        if (*condition).type_ != NodeTag::T_OpExpr
            || equates((*comparison).opno, (*comparison).inputcollid, column).is_none()
        {
            return false;
        }
        cells::<Node>((*comparison).args).any(|side| {
            let side = match (*side).type_ {
                NodeTag::T_RelabelType => (*side.cast::<pg_sys::RelabelType>()).arg.cast(),
                _ => side,
            };
            OwnColumn::of(side) == Some(OwnColumn { entry: (*rel).relid, number: column.attribute })
        })
    }
}
