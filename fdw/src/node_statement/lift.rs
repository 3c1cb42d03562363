//! What the nodes compute of an expression, and what is computed here.
//!
//! Columns, what is grouped by and aggregates come from the fragment; the rest is evaluated here over
//! those, where conditions that stay here have been checked before.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::lists::{cells, entry_at};
use pg::nodes::{column_like, make_node};
use pg::walk::replace_nodes;
use pg::{compat, strings};
use pgrx::pg_sys::{self, Aggref, List, Node, NodeTag, Query, RangeTblEntry, TargetEntry};

use super::states::{COMBINED, mark_as_begun};
use crate::router::column_ref::OwnColumn;
use crate::router::expressions::SOME_NODE;
use crate::router::hoist::Hoist;
use crate::router::security::is_always_there;
use crate::shippable::{StateForm, is_shippable_query, transition};

/// What is done with the rows on the remote side.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The rows are returned as they are.
    Rows,
    /// The rows are grouped; aggregates return their transition states.
    Groups,
}

/// One column of the fragment.
struct Output {
    /// What the query asks for.
    wanted: *mut Node,
    /// What this node computes for its share.
    here: *mut Node,
    /// Whether the column is a grouping key.
    is_key: bool,
}

/// The columns of a fragment, as they come up.
pub struct Lift {
    kind: Kind,
    query: *const Query,
    relids: *mut pg_sys::Bitmapset,
    outputs: Vec<Output>,
    /// Columns that are states of aggregates, and not results.
    pub states: Vec<i16>,
    /// Why the query cannot be split, if it cannot.
    pub refusal: Option<&'static str>,
}

impl Lift {
    /// # Safety
    /// The query lives as long as the result.
    pub unsafe fn new(kind: Kind, query: *const Query) -> Lift {
        // SAFETY: the query lives as long as the result; makes a set.
        let relids = unsafe {
            let entries = cells::<RangeTblEntry>((*query).rtable).count() as i32;
            pg_sys::bms_add_range(null_mut(), 1, entries)
        };
        Lift { kind, query, relids, outputs: Vec::new(), states: Vec::new(), refusal: None }
    }

    /// Groups by an expression; false if that cannot be sent.
    ///
    /// # Safety
    /// `expression` is a valid expression of the query.
    pub unsafe fn group_by(&mut self, expression: *mut Node) -> bool {
        // SAFETY: `expression` is a valid expression of the query.
        unsafe {
            let is_column = (*expression).type_ == NodeTag::T_Var;
            if !is_column && !self.ships(expression) {
                return false;
            }
            self.column(expression, expression, true);
            true
        }
    }

    /// An expression of the query as one over the fragment's rows, which are range table entry 1.
    ///
    /// # Safety
    /// `expression` is a valid expression or list of the query.
    pub unsafe fn lift<T>(&mut self, expression: *mut T) -> *mut T {
        // SAFETY: `expression` is a valid expression or list of the query.
        unsafe { replace_nodes(expression.cast(), |node, tag| self.replacement(node, tag)).cast() }
    }

    /// Whether a condition or value can be computed on the remote side.
    ///
    /// # Safety
    /// `expression` is a valid expression of the query.
    pub unsafe fn ships(&self, expression: *mut Node) -> bool {
        // SAFETY: `expression` is a valid expression of the query; what is hoisted is put in place in a copy.
        unsafe {
            let sent = Hoist::default().rewrite_expression(expression);
            is_shippable_query(sent, self.relids, SOME_NODE).is_ok()
                && !pg_sys::expression_returns_set(expression)
        }
    }

    /// The fragment's target lists: for this node and for the others.
    pub fn target_lists(&self) -> (*mut List, *mut List) {
        let (mut here, mut there) = (null_mut(), null_mut());
        for (number, output) in (1i16..).zip(&self.outputs) {
            let name = format!("c{number}");
            for (list, expression) in [(&mut here, output.here), (&mut there, output.wanted)] {
                // SAFETY: valid expressions; guarded calls that allocate.
                unsafe {
                    let name = strings::string_node(name.as_bytes());
                    let name = (*name.cast::<pg_sys::String>()).sval;
                    let expression = pg_sys::copyObjectImpl(expression.cast()).cast();
                    let entry = pg_sys::makeTargetEntry(expression, number, name, false);
                    if output.is_key {
                        (*entry).ressortgroupref = number as pg_sys::Index;
                    }
                    *list = pg_sys::lappend(*list, entry.cast());
                }
            }
        }
        (here, there)
    }

    /// Columns that are grouped by, with their numbers, from the `first`.
    pub fn keys_from(&self, first: usize) -> Vec<(i16, *mut Node)> {
        let numbered = (1i16..).zip(&self.outputs).skip(first);
        numbered.filter(|(_, o)| o.is_key).map(|(number, o)| (number, o.wanted)).collect()
    }

    /// The number of columns so far.
    pub fn len(&self) -> usize {
        self.outputs.len()
    }

    unsafe fn column(&mut self, wanted: *mut Node, here: *mut Node, is_key: bool) -> *mut Node {
        // SAFETY: valid expressions.
        unsafe {
            let known =
                self.outputs.iter().position(|o| pg_sys::equal(o.wanted.cast(), wanted.cast()));
            let at = known.unwrap_or_else(|| {
                self.outputs.push(Output { wanted, here, is_key });
                self.outputs.len() - 1
            });
            column_like(1, at as i16 + 1, self.outputs[at].here)
        }
    }

    /// A row of a table as a whole, put together here of its columns. Not in groups, and not where
    /// the table may be left out: a row of NULLs is not the same as none.
    unsafe fn whole_row(&mut self, variable: *mut Node, index: u32) -> Option<*mut Node> {
        // SAFETY: a Var of the query's own range table; new nodes are allocated here.
        unsafe {
            let number = index as i32;
            let entry = entry_at((*self.query).rtable, number);
            let is_table = (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                && is_always_there((*self.query).jointree.cast(), index);
            if self.kind == Kind::Groups || !is_table {
                return None;
            }
            let (names, columns) = compat::columns_of(entry, true);
            pg_sys::ChangeVarNodes(columns.cast(), 1, number, 0);
            let mut values = null_mut();
            for column in cells::<Node>(columns) {
                let is_there = (*column).type_ == NodeTag::T_Var;
                let value = if is_there { self.column(column, column, false) } else { column };
                values = pg_sys::lappend(values, value.cast());
            }
            let row: *mut pg_sys::RowExpr = make_node(NodeTag::T_RowExpr);
            (*row).args = values;
            (*row).row_typeid = pg_sys::exprType(variable);
            (*row).row_format = pg_sys::CoercionForm::COERCE_IMPLICIT_CAST;
            (*row).colnames = names;
            (*row).location = -1;
            Some(row.cast())
        }
    }

    unsafe fn aggregate(&mut self, call: *mut Aggref) -> Option<*mut Node> {
        // SAFETY: a valid call; copies and nodes made here.
        unsafe {
            if !self.ships(call.cast()) {
                return None;
            }
            let transition = transition(call)?;
            let here: *mut Aggref = pg_sys::copyObjectImpl(call.cast()).cast();
            let is_marked = transition.form == StateForm::Marked;
            if is_marked {
                mark_as_begun(&mut *here, transition.state);
            }
            let state = self.column(call.cast(), here.cast(), false);
            let number = OwnColumn::of(state)?.number;
            if is_marked && !self.states.contains(&number) {
                self.states.push(number);
            }
            let combined: *mut Aggref = pg_sys::copyObjectImpl(call.cast()).cast();
            let argument = pg_sys::makeTargetEntry(state.cast(), 1, null_mut(), false);
            (*combined).args = pg_sys::lappend(null_mut(), argument.cast());
            (*combined).aggfilter = null_mut();
            (*combined).aggstar = false;
            (*combined).location = COMBINED;
            Some(combined.cast())
        }
    }

    /// What stands for a node in the query above the fragment; `None` if only its children are replaced.
    unsafe fn replacement(&mut self, node: *mut Node, tag: NodeTag) -> Option<*mut Node> {
        use NodeTag::*;
        if matches!(tag, T_List | T_TargetEntry | T_CaseWhen | T_WindowClause) {
            return None;
        }
        let is_grouped = self.kind == Kind::Groups;
        // SAFETY: `node` is a valid expression of the query, and the cast follows its tag.
        let replaced = unsafe {
            let mut keys = self.outputs.iter().filter(|output| output.is_key);
            if is_grouped && keys.any(|key| pg_sys::equal(key.wanted.cast(), node.cast())) {
                return Some(self.column(node, node, true));
            }
            match OwnColumn::of(node) {
                Some(OwnColumn { entry, number: 0 }) => {
                    self.whole_row(node, entry).ok_or("it reads a row as a whole")
                }
                Some(column) if !column.is_ordinary() => Err("it reads a system column"),
                // In a grouped query the column is functionally dependent on the grouping keys, so it can be one.
                Some(_) => Ok(self.column(node, node, is_grouped)),
                None if is_grouped && tag == T_Aggref => self
                    .aggregate(node.cast())
                    .ok_or("an aggregate cannot be begun on several nodes"),
                None if !pg_sys::contain_vars_of_level(node, 0)
                    && !pg_sys::contain_aggs_of_level(node, 0) =>
                {
                    Ok(pg_sys::copyObjectImpl(node.cast()).cast())
                }
                None if matches!(tag, T_SubLink | T_Query) => Err("a sub-select reads its rows"),
                None => return None,
            }
        };
        self.refusal = replaced.err().or(self.refusal);
        Some(replaced.unwrap_or(node))
    }
}

/// The entries of a target list that the query shows.
///
/// # Safety
/// `list` is a valid target list.
pub unsafe fn shown(list: *mut List) -> impl Iterator<Item = *mut TargetEntry> {
    // SAFETY: `list` is a valid target list.
    unsafe { cells::<TargetEntry>(list).filter(|entry| !(**entry).resjunk) }
}
