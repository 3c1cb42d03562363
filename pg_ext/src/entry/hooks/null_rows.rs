//! `key IS NULL` is also true of a composite value whose fields are all null. PostgreSQL overlooks that when it prunes
//! partitions, and reads only that of the null value. So such a test is hidden from it.

use std::ptr::null_mut;

use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{Node, NodeTag};
use pgrx::prelude::*;

/// Whether a relation is partitioned by a composite value.
///
/// # Safety
/// The planner has described `rel`.
#[allow(unsafe_code)]
pub unsafe fn has_composite_key(rel: &pg_sys::RelOptInfo) -> bool {
    // SAFETY: a scheme has a type for each of its columns.
    unsafe {
        rel.part_scheme.as_ref().is_some_and(|scheme| {
            std::slice::from_raw_parts(scheme.partopcintype, scheme.partnatts as usize)
                .contains(&pg_sys::RECORDOID)
        })
    }
}

/// Makes `COALESCE(value) IS NULL` of such tests in the conditions of a query and in the policies of an entry.
///
/// # Safety
/// The query is being planned, and the entry's partitions have not been pruned yet.
#[allow(unsafe_code)]
pub unsafe fn hide_tests(query: &pg_sys::Query, entry: &pg_sys::RangeTblEntry) {
    for conditions in [query.jointree.cast(), entry.securityQuals.cast()] {
        // SAFETY: the planner may change these expressions.
        unsafe { walk_expression(conditions, |node, tag| hide(node, tag)) };
    }
}

#[allow(unsafe_code)]
unsafe fn hide(node: *mut Node, tag: NodeTag) -> Step {
    // SAFETY: the cast follows the tag, and the new node lives as long as the planning.
    unsafe {
        if tag != NodeTag::T_NullTest {
            return Step::Enter;
        }
        let test = &mut *node.cast::<pg_sys::NullTest>();
        let is_hidden = (*test.arg).type_ == NodeTag::T_CoalesceExpr;
        if test.argisrow && test.nulltesttype == pg_sys::NullTestType::IS_NULL && !is_hidden {
            let mut same = PgBox::<pg_sys::CoalesceExpr>::alloc_node(NodeTag::T_CoalesceExpr);
            same.coalescetype = pg_sys::exprType(test.arg.cast());
            same.args = pg_sys::lappend(null_mut(), test.arg.cast());
            test.arg = same.into_pg().cast();
        }
        Step::Skip
    }
}
