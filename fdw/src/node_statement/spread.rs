//! A short list of distribution values, sent value by value: a node then looks in each partition only
//! for those that may be there.
//!
//! PostgreSQL prunes partitions when a cached plan runs, but not by an array that is one parameter. It does prune by an
//! array of parameters, and ignores those that are NULL.
#![allow(unsafe_code)]

use cluster::NodeId;
use pg::lists::{cells, list_of};
use pg::nodes::{is_parameter, parameter, type_of};
use pg::walk::{Step, walk_tree};
use pgrx::pg_sys::{self, ArrayExpr, Node, NodeTag, Query, ScalarArrayOpExpr};

use crate::deparse::typed;

/// The longest list that is spread. Beyond it each value costs more than it saves.
pub const MAX_SPREAD_VALUES: usize = 32;

/// The parameters that the values of a list are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spread {
    /// The parameter index of the first value.
    first: usize,
    /// The parameter index of the second value; the others follow it.
    others: usize,
}

impl Spread {
    /// Puts an array of parameters in place of the one parameter `list`, the single values among
    /// `values`, and the list itself behind them all, which is not sent. `None` if that is not a short
    /// list of single values.
    ///
    /// # Safety
    /// `sent` is the caller's own copy, and `values` what its parameters stand for, all of them sent.
    pub unsafe fn of(sent: *mut Query, values: &mut Vec<*mut Node>, list: usize) -> Option<Spread> {
        // SAFETY: `sent` is the caller's own copy, and `values` what its parameters stand for, all of them sent; the
        // cast follows the tag.
        unsafe {
            let array: *mut ArrayExpr = values[list].cast();
            if (*array).xpr.type_ != NodeTag::T_ArrayExpr || (*array).multidims {
                return None;
            }
            let elements: Vec<*mut Node> = cells((*array).elements).collect();
            if !(2..=MAX_SPREAD_VALUES).contains(&elements.len()) {
                return None;
            }
            let spread = Spread { first: list, others: values.len() };
            let numbered = elements.iter().enumerate().map(|(at, element)| {
                typed(parameter(spread.parameter(at) as i32 + 1, type_of(*element)).cast())
            });
            let open: *mut ArrayExpr = pg_sys::copyObjectImpl(array.cast()).cast();
            (*open).elements = list_of(numbered);
            if !replace_list(sent.cast(), list as i32 + 1, open.cast()) {
                return None;
            }
            pgrx::debug2!("rewrite: a list of keys is sent value by value");
            values[list] = elements[0];
            values.extend(&elements[1..]);
            values.push(array.cast());
            Some(spread)
        }
    }

    /// The parameter of a value.
    fn parameter(self, at: usize) -> usize {
        if at == 0 { self.first } else { self.others + at - 1 }
    }

    /// Sets the values that belong to other nodes than `node` to NULL.
    ///
    /// # Safety
    /// `nulls` has an entry for each value; `owners` are the nodes of the list's.
    pub unsafe fn leave_out(self, nulls: *mut bool, owners: &[Option<NodeId>], node: NodeId) {
        for (at, _) in owners.iter().enumerate().filter(|(_, owner)| **owner != Some(node)) {
            // SAFETY: `nulls` has an entry for each value.
            unsafe { *nulls.add(self.parameter(at)) = true };
        }
    }

    /// Encodes the indexes for the plan.
    pub fn to_numbers(spread: Option<Spread>) -> [i32; 2] {
        spread.map_or([-1, -1], |spread| [spread.first as i32, spread.others as i32])
    }

    /// Reads what [`Spread::to_numbers`] made.
    pub fn from_numbers(first: i32, others: i32) -> Option<Spread> {
        Some(Spread { first: first.try_into().ok()?, others: others.try_into().ok()? })
    }
}

/// Puts `array` in place of the parameter of `ANY ($number)`. Returns whether there was one.
unsafe fn replace_list(tree: *mut Node, number: i32, array: *mut Node) -> bool {
    // SAFETY: casts follow the tags; the tree is the caller's own copy.
    unsafe {
        walk_tree(tree, |node, tag| {
            if tag == NodeTag::T_ScalarArrayOpExpr
                && let any = &mut *node.cast::<ScalarArrayOpExpr>()
                && let [column, list] = cells::<Node>(any.args).collect::<Vec<_>>()[..]
                && is_parameter(list, number)
            {
                any.args = list_of([column, array]);
                return Step::Found;
            }
            Step::Enter
        })
    }
}
