//! The order of `SET (a, b) = (SELECT …)` in remote SQL.
//!
//! The rewriter sorts assignments by column number. PostgreSQL's printer was made for queries that
//! have not been rewritten: it pairs a sub-select's outputs with the columns in the order of the list.
#![allow(unsafe_code)]

use pg::lists::{cells, list_of};
use pg::walk::{Step, walk_tree};
use pgrx::pg_sys::{self, List, Node, NodeTag, TargetEntry};

/// Puts the columns that a sub-select assigns next to each other, in the order of its outputs, in
/// every SET clause of a statement.
///
/// # Safety
/// `node` is NULL or a part of the caller's own copy of a query.
pub unsafe fn order_assignments(node: *mut Node) {
    // SAFETY: `node` is null or valid, and casts follow the tags.
    unsafe {
        walk_tree(node, |node, tag| {
            match tag {
                NodeTag::T_Query => order(&mut (*node.cast::<pg_sys::Query>()).targetList),
                NodeTag::T_OnConflictExpr => {
                    order(&mut (*node.cast::<pg_sys::OnConflictExpr>()).onConflictSet)
                }
                NodeTag::T_MergeAction => {
                    order(&mut (*node.cast::<pg_sys::MergeAction>()).targetList)
                }
                _ => {}
            }
            Step::Enter
        });
    }
}

/// Sorts a target list by [`output_of`]. The other entries stay in their order.
unsafe fn order(targets: &mut *mut List) {
    // SAFETY: a target list holds TargetEntries.
    unsafe {
        let mut entries: Vec<_> =
            cells::<TargetEntry>(*targets).map(|entry| (output_of(entry), entry)).collect();
        if entries.iter().any(|(output, _)| output.is_some()) {
            entries.sort_by_key(|(output, _)| *output);
            *targets = list_of(entries.into_iter().map(|(_, entry)| entry));
        }
    }
}

/// Whether an entry is one of the columns of `SET (a, b) = (SELECT …)`. Its expression has a value only within that
/// list.
///
/// # Safety
/// `entry` is of an analysed query.
pub unsafe fn is_assigned_by_sub_select(entry: *const TargetEntry) -> bool {
    // SAFETY: the entry is valid.
    unsafe { output_of(entry).is_some() }
}

/// The sub-select's output that an entry assigns, if any: the number of the sub-select in the upper
/// half, and that of the output in the lower one.
unsafe fn output_of(entry: *const TargetEntry) -> Option<i32> {
    // SAFETY: an entry has an expression; the cast follows the tag.
    unsafe {
        let value = pg_sys::strip_implicit_coercions((*entry).expr.cast());
        let parameter =
            ((*value).type_ == NodeTag::T_Param).then(|| &*value.cast::<pg_sys::Param>())?;
        (parameter.paramkind == pg_sys::ParamKind::PARAM_MULTIEXPR).then_some(parameter.paramid)
    }
}
