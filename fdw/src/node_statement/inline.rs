//! WITH queries that PostgreSQL would make subqueries while it plans.
//!
//! By then the fragments are cut, and no condition of the reader would reach the nodes.

use std::ffi::CStr;
use std::ptr::null_mut;

use pg::lists::{cells, list_of};
use pg::walk::{Step, walk_levels};
use pgrx::pg_sys::{self, CTEMaterialize, CommonTableExpr, NodeTag, Query, RTEKind, RangeTblEntry};

use super::gather::locks_rows;

/// Puts each WITH query of `query` that is read once in the place where it is read.
///
/// # Safety
/// `query` is the caller's own copy.
#[allow(unsafe_code)]
pub unsafe fn inline_with_queries(query: *mut Query) {
    // SAFETY: the list holds WITH queries, and is replaced only after each of them has been seen.
    unsafe {
        let mut kept = Vec::new();
        for cte in cells::<CommonTableExpr>((*query).cteList) {
            let inner: *mut Query = (*cte).ctequery.cast();
            // PostgreSQL runs such a query once, but would not find its locks and calls in a fragment.
            if locks_rows(inner) || pg_sys::contain_volatile_functions(inner.cast()) {
                (*cte).ctematerialized = CTEMaterialize::CTEMaterializeAlways;
            }
            if (*cte).ctematerialized != CTEMaterialize::CTEMaterializeAlways
                && (*cte).cterefcount == 1
                && !(*cte).cterecursive
                && (*inner).commandType == pg_sys::CmdType::CMD_SELECT
            {
                pgrx::debug2!("rewrite: a WITH query becomes a subquery");
                replace_references(query, &*cte);
            } else {
                kept.push(cte);
            }
        }
        (*query).cteList = list_of(kept);
    }
}

/// SAFETY: `cte` is a WITH query of `query`, which is the caller's own copy.
#[allow(unsafe_code)]
unsafe fn replace_references(query: *mut Query, cte: &CommonTableExpr) {
    // SAFETY: the cast follows the tag. An entry is visited after its contents, so the new subquery is not searched.
    unsafe {
        walk_levels(query.cast(), pg_sys::QTW_EXAMINE_RTES_AFTER, |node, tag, depth| {
            if tag != NodeTag::T_RangeTblEntry {
                return Step::Enter;
            }
            let (entry, levels_up) = (&mut *node.cast::<RangeTblEntry>(), depth - 1);
            if entry.rtekind == RTEKind::RTE_CTE
                && entry.ctelevelsup == levels_up
                && CStr::from_ptr(entry.ctename) == CStr::from_ptr(cte.ctename)
            {
                let subquery = pg_sys::copyObjectImpl(cte.ctequery.cast());
                pg_sys::IncrementVarSublevelsUp(subquery.cast(), levels_up as i32, 1);
                *entry = RangeTblEntry {
                    rtekind: RTEKind::RTE_SUBQUERY,
                    subquery: subquery.cast(),
                    alias: entry.eref,
                    ctename: null_mut(),
                    ctelevelsup: 0,
                    coltypes: null_mut(),
                    coltypmods: null_mut(),
                    colcollations: null_mut(),
                    ..*entry
                };
            }
            Step::Skip
        });
    }
}
