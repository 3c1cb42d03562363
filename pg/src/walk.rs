//! PostgreSQL's tree walkers and mutators, with a closure in place of a C function and its untyped context.

use std::ffi::c_void;

use pgrx::pg_sys::{self, Node, NodeTag};

use crate::compat::{mutate_expression, mutate_query};

/// How a walk goes on after a node.
#[derive(Clone, Copy)]
pub enum Step {
    /// The node's children come next.
    Enter,
    /// The node's children are left out.
    Skip,
    /// The walk ends, and returns true.
    Found,
}

impl Step {
    /// Ends the walk if `is_found`, and otherwise goes on to the node's children.
    pub fn found_if(is_found: bool) -> Step {
        if is_found { Step::Found } else { Step::Enter }
    }
}

struct Walk<'a> {
    visit: &'a mut dyn FnMut(*mut Node, NodeTag, u32) -> Step,
    /// The `QTW_` flags for queries; `None` if they are not entered.
    flags: Option<u32>,
    depth: u32,
}

/// Visits the nodes of an expression, parents first, but not those within its sub-selects.
///
/// # Safety
/// `node` is null or valid, and `visit` leaves it so.
#[allow(unsafe_code)]
pub unsafe fn walk_expression(
    node: *mut Node,
    mut visit: impl FnMut(*mut Node, NodeTag) -> Step,
) -> bool {
    // SAFETY: `node` is null or valid.
    unsafe {
        step(node, &mut Walk { visit: &mut |it, tag, _| visit(it, tag), flags: None, depth: 0 })
    }
}

/// Visits the nodes of a query or an expression, parents first, with those of all queries within it.
///
/// # Safety
/// `node` is null or valid, and `visit` leaves it so.
#[allow(unsafe_code)]
pub unsafe fn walk_tree(
    node: *mut Node,
    mut visit: impl FnMut(*mut Node, NodeTag) -> Step,
) -> bool {
    // SAFETY: `node` is null or valid.
    unsafe { walk_levels(node, 0, |node, tag, _| visit(node, tag)) }
}

/// Like [`walk_tree`] with `QTW_` flags. `visit` also gets the number of queries that the walk has entered.
///
/// # Safety
/// `node` is null or valid, and `visit` leaves it so.
#[allow(unsafe_code)]
pub unsafe fn walk_levels(
    node: *mut Node,
    flags: u32,
    mut visit: impl FnMut(*mut Node, NodeTag, u32) -> Step,
) -> bool {
    // SAFETY: `node` is null or valid.
    unsafe { step(node, &mut Walk { visit: &mut visit, flags: Some(flags), depth: 0 }) }
}

/// Visits a query and all queries within it, outer ones first.
///
/// # Safety
/// `query` is valid, and `visit` leaves it so.
#[allow(unsafe_code)]
pub unsafe fn for_each_query(query: *mut pg_sys::Query, mut visit: impl FnMut(*mut pg_sys::Query)) {
    let visit = |node: *mut Node, tag| {
        if tag == NodeTag::T_Query {
            visit(node.cast());
        }
        Step::Enter
    };
    // SAFETY: `query` is valid.
    unsafe { walk_tree(query.cast(), visit) };
}

/// A visitor that finds any node of one kind.
pub fn any(wanted: NodeTag) -> impl Fn(*mut Node, NodeTag) -> Step {
    move |_, tag| Step::found_if(tag == wanted)
}

#[allow(unsafe_code)]
unsafe fn step(node: *mut Node, walk: &mut Walk<'_>) -> bool {
    // SAFETY: `node` is null or valid, the cast follows its tag, and `walk` outlives the walk of its children.
    unsafe {
        let Some(tag) = node.as_ref().map(|node| node.type_) else { return false };
        match (walk.visit)(node, tag, walk.depth) {
            Step::Found => true,
            Step::Skip => false,
            Step::Enter if tag == NodeTag::T_Query => walk.flags.is_some_and(|flags| {
                let mut inner =
                    Walk { visit: walk.visit, flags: walk.flags, depth: walk.depth + 1 };
                let context = (&raw mut inner).cast();
                pg_sys::query_tree_walker(node.cast(), Some(walker), context, flags as i32)
            }),
            Step::Enter => {
                pg_sys::expression_tree_walker(node, Some(walker), (&raw mut *walk).cast())
            }
        }
    }
}

#[allow(unsafe_code)]
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn walker(node: *mut Node, walk: *mut c_void) -> bool {
    // SAFETY: PostgreSQL passes null or a valid node, and the context that `step` has given it.
    unsafe { step(node, &mut *walk.cast()) }
}

type Replace<'a> = &'a mut dyn FnMut(*mut Node, NodeTag) -> Option<*mut Node>;

/// A copy of an expression in which each node for which `replace` returns one is replaced as a whole. The queries of
/// sub-selects are shared with the original.
///
/// # Safety
/// `node` is null or valid, and so is what `replace` returns.
#[allow(unsafe_code)]
pub unsafe fn replace_nodes(
    node: *mut Node,
    mut replace: impl FnMut(*mut Node, NodeTag) -> Option<*mut Node>,
) -> *mut Node {
    let mut replace: Replace<'_> = &mut replace;
    // SAFETY: `node` is null or valid, and `replace` outlives the call.
    unsafe { mutator(node, (&raw mut replace).cast()) }
}

/// A copy of an expression's top node, with what `replace` returns for each of its children.
///
/// # Safety
/// `node` is valid, and so is what `replace` returns.
#[allow(unsafe_code)]
pub unsafe fn replace_children(
    node: *mut Node,
    mut replace: impl FnMut(*mut Node) -> *mut Node,
) -> *mut Node {
    let mut replace: Replace<'_> = &mut |child, _| Some(replace(child));
    // SAFETY: `node` is valid, and `replace` outlives the call.
    unsafe { mutate_expression(node, mutator, (&raw mut replace).cast()) }
}

/// Like [`replace_nodes`] for the parts of a query that the `QTW_` flags leave. `replace` gets subqueries, too.
///
/// # Safety
/// `query` is valid, and so is what `replace` returns.
#[allow(unsafe_code)]
pub unsafe fn replace_in_query(
    query: *mut pg_sys::Query,
    flags: u32,
    mut replace: Replace<'_>,
) -> *mut pg_sys::Query {
    // SAFETY: `query` is valid, and `replace` outlives the call.
    unsafe { mutate_query(query, mutator, (&raw mut replace).cast(), flags as i32) }
}

/// Like [`replace_nodes`] for a query and all queries in it.
///
/// # Safety
/// `query` is valid, and so is what `replace` returns.
#[allow(unsafe_code)]
pub unsafe fn replace_in_tree(
    query: *mut pg_sys::Query,
    replace: Replace<'_>,
) -> *mut pg_sys::Query {
    // SAFETY: `query` is valid, and the cast follows the tag.
    unsafe {
        replace_in_query(query, 0, &mut |node, tag| match tag {
            NodeTag::T_Query => Some(replace_in_tree(node.cast(), replace).cast()),
            _ => replace(node, tag),
        })
    }
}

#[allow(unsafe_code)]
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn mutator(node: *mut Node, replace: *mut c_void) -> *mut Node {
    // SAFETY: PostgreSQL passes null or a valid node, and the closure that it was given as the context.
    unsafe {
        let Some(tag) = node.as_ref().map(|node| node.type_) else { return node };
        let replaced = (*replace.cast::<Replace<'_>>())(node, tag);
        replaced.unwrap_or_else(|| mutate_expression(node, mutator, replace))
    }
}
