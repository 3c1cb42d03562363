//! Trees of queries and expressions.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pgrx::pg_sys::{self, List, Node, Query, RangeTblEntry};

/// What PostgreSQL calls for each node of a tree.
pub type Mutator = unsafe extern "C-unwind" fn(*mut Node, *mut c_void) -> *mut Node;

/// A copy of an expression whose parts `mutator` has made.
///
/// # Safety
/// `node` is valid, and `context` what `mutator` takes.
pub unsafe fn mutate_expression(
    node: *mut Node,
    mutator: Mutator,
    context: *mut c_void,
) -> *mut Node {
    // SAFETY: `node` is valid, and `context` is what `mutator` expects.
    unsafe {
        #[cfg(not(feature = "pg15"))]
        if let Some(copy) = mutate_json(node, mutator, context) {
            return copy;
        }
        pg_sys::expression_tree_mutator(node, Some(mutator), context)
    }
}

/// Mutates a JSON expression while hiding its format nodes, which are no expressions: PostgreSQL passes them to
/// mutators, though not to walkers. `None` for all other nodes.
///
/// SAFETY: `node` is valid, and `context` is what `mutator` expects.
#[cfg(not(feature = "pg15"))]
unsafe fn mutate_json(
    node: *mut Node,
    mutator: Mutator,
    context: *mut c_void,
) -> Option<*mut Node> {
    use pg_sys::{JsonConstructorExpr, JsonIsPredicate, JsonValueExpr, NodeTag};
    macro_rules! without {
        ($kind:ty, $form:ident) => {{
            let mut bare = *node.cast::<$kind>();
            let form = std::mem::replace(&mut bare.$form, std::ptr::null_mut());
            let copy = (&raw mut bare).cast();
            let copy = pg_sys::expression_tree_mutator(copy, Some(mutator), context);
            (*copy.cast::<$kind>()).$form = pg_sys::copyObjectImpl(form.cast()).cast();
            Some(copy)
        }};
    }
    // SAFETY: casts follow the tag. Both copies are flat, and PostgreSQL makes its own of the one on the stack.
    unsafe {
        match node.as_ref()?.type_ {
            NodeTag::T_JsonConstructorExpr => without!(JsonConstructorExpr, returning),
            NodeTag::T_JsonValueExpr => without!(JsonValueExpr, format),
            NodeTag::T_JsonIsPredicate => without!(JsonIsPredicate, format),
            _ => None,
        }
    }
}

/// A copy of a query whose parts `mutator` has made.
///
/// # Safety
/// `query` is valid, and `context` what `mutator` takes.
pub unsafe fn mutate_query(
    query: *mut Query,
    mutator: Mutator,
    context: *mut c_void,
    flags: i32,
) -> *mut Query {
    // SAFETY: `query` is valid, and `context` is what `mutator` expects.
    unsafe { pg_sys::query_tree_mutator(query, Some(mutator), context, flags) }
}

/// A copy of a tree in which the columns of the range table entry `index` are what `targets`
/// computes; all that it names has to be there. `has_sub_links` may be null if the tree is an
/// expression.
///
/// # Safety
/// All are valid; `entry` is what the tree calls `index`.
pub unsafe fn replace_columns(
    tree: *mut Node,
    index: i32,
    entry: *mut RangeTblEntry,
    targets: *mut List,
    has_sub_links: *mut bool,
) -> *mut Node {
    // SAFETY: the trees are valid, and `entry` is number `index` of the tree's range table.
    unsafe {
        pg_sys::ReplaceVarsFromTargetList(
            tree,
            index,
            0,
            entry,
            targets,
            #[cfg(feature = "pg18")]
            0,
            pg_sys::ReplaceVarsNoMatchOption::REPLACEVARS_REPORT_ERROR,
            0,
            has_sub_links,
        )
    }
}

/// Replaces references to the columns of joins by references to the underlying tables.
///
/// # Safety
/// Both are valid, and the expression is the query's.
pub unsafe fn without_joins(query: *mut Query, expression: *mut Node) -> *mut Node {
    // SAFETY: `expression` belongs to the valid `query`.
    unsafe {
        pg_sys::flatten_join_alias_vars(
            #[cfg(not(feature = "pg15"))]
            std::ptr::null_mut(),
            query,
            expression,
        )
    }
}

/// Records that a column is NULL where the outer join with this range table entry finds nothing.
///
/// # Safety
/// A valid Var of the nullable side.
pub unsafe fn may_be_null(variable: *mut pg_sys::Var, join: i32) {
    #[cfg(feature = "pg15")]
    let _ = (variable, join);
    #[cfg(not(feature = "pg15"))]
    // SAFETY: `variable` is a valid Var.
    unsafe {
        (*variable).varnullingrels = pg_sys::bms_add_member((*variable).varnullingrels, join);
    }
}

/// Names and Vars of the columns of a range table entry, which is number 1.
///
/// # Safety
/// `entry` is valid.
pub unsafe fn columns_of(entry: *mut RangeTblEntry, with_dropped: bool) -> (*mut List, *mut List) {
    let (mut names, mut values) = (std::ptr::null_mut(), std::ptr::null_mut());
    // SAFETY: `entry` is valid, and the results are written to locals.
    unsafe {
        pg_sys::expandRTE(
            entry,
            1,
            0,
            #[cfg(feature = "pg18")]
            pg_sys::VarReturningType::VAR_RETURNING_DEFAULT,
            -1,
            with_dropped,
            &raw mut names,
            &raw mut values,
        );
    }
    (names, values)
}

/// The user whose privileges a planned relation is read with; `InvalidOid` for the current one.
///
/// # Safety
/// `rel` is a base relation or partition of `root`.
pub unsafe fn user_of(
    root: *const pg_sys::PlannerInfo,
    rel: *const pg_sys::RelOptInfo,
) -> pg_sys::Oid {
    // SAFETY: `rel` is a base relation or partition of `root`, so it has a range table entry there.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            (**(*root).simple_rte_array.add((*rel).relid as usize)).checkAsUser
        }
        #[cfg(not(feature = "pg15"))]
        {
            let _ = root;
            (*rel).userid
        }
    }
}

/// The columns that a running UPDATE assigns, by the numbers of a target of it.
///
/// # Safety
/// `info` is a target of `estate`.
pub unsafe fn updated_by_statement(
    estate: *mut pg_sys::EState,
    info: *mut pg_sys::ResultRelInfo,
) -> *mut pg_sys::Bitmapset {
    // SAFETY: `info` is a result relation of `estate`.
    unsafe { pg_sys::ExecGetUpdatedCols(info, estate) }
}

/// The join condition of a MERGE. Null for other commands from 17 on, which keeps it apart from the join tree.
///
/// # Safety
/// `query` is a valid MERGE, or any query from 17 on.
pub unsafe fn merge_condition(query: *const Query) -> *mut Node {
    // SAFETY: `query` is valid, and before 17 it is a MERGE, which has a join tree.
    unsafe { *merge_condition_place(query.cast_mut()) }
}

/// The address of the field that holds the join condition of a MERGE.
///
/// # Safety
/// `query` is a valid MERGE, or any query from 17 on.
pub unsafe fn merge_condition_place(query: *mut Query) -> *mut *mut Node {
    // SAFETY: `query` is valid, and before 17 it is a MERGE, which has a join tree.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        {
            &raw mut (*(*query).jointree).quals
        }
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        {
            &raw mut (*query).mergeJoinCondition
        }
    }
}

/// Whether a MERGE also acts on rows of its source that meet no row of the target.
///
/// # Safety
/// `query` is valid.
pub unsafe fn inserts_unmatched(query: *const Query) -> bool {
    // SAFETY: `query` is valid, and its list of actions holds MergeActions.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        {
            (*query).mergeUseOuterJoin
        }
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        {
            has_action(query, pg_sys::MergeMatchKind::MERGE_WHEN_NOT_MATCHED_BY_TARGET)
        }
    }
}

/// Whether a MERGE also acts on rows of its target that meet no row of the source.
///
/// # Safety
/// `query` is valid.
pub unsafe fn acts_without_source(query: *const Query) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let _ = query;
        false
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: `query` is valid, and its list of actions holds MergeActions.
    unsafe {
        has_action(query, pg_sys::MergeMatchKind::MERGE_WHEN_NOT_MATCHED_BY_SOURCE)
    }
}

/// Whether an expression is `merge_action()`, which 17 has for RETURNING.
///
/// # Safety
/// `node` is valid.
pub unsafe fn is_merge_action(node: *const Node) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let _ = node;
        false
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: `node` is valid, and every node begins with its tag.
    unsafe {
        (*node).type_ == pg_sys::NodeTag::T_MergeSupportFunc
    }
}

/// Whether an action of a MERGE is for rows of its target that meet no row of the source.
///
/// # Safety
/// `action` is valid.
pub unsafe fn is_without_source(action: *const pg_sys::MergeAction) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let _ = action;
        false
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: `action` is a valid MergeAction.
    unsafe {
        (*action).matchKind == pg_sys::MergeMatchKind::MERGE_WHEN_NOT_MATCHED_BY_SOURCE
    }
}

/// SAFETY: `query` is valid.
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
unsafe fn has_action(query: *const Query, kind: pg_sys::MergeMatchKind::Type) -> bool {
    // SAFETY: `query` is valid, and its list of actions holds MergeActions.
    unsafe {
        super::elements::<pg_sys::MergeAction>((*query).mergeActionList)
            .any(|action| (*action).matchKind == kind)
    }
}
