//! What is computed here, once, before the statement is run at the leaf: every parameter, the values of keys, what an
//! INSERT puts in, and functions whose result could differ on the remote side. Each becomes `$n` of a statement of its
//! own.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::compat;
use pg::functions::calls_any;
use pg::lists::cells;
use pg::nodes::{depends_on_rows, parameter, type_of};
use pgrx::pg_sys::{self, Node, NodeTag};

use crate::deparse::{typed, without_domain_check};
use crate::types::is_builtin;

/// The expressions behind `$1`, `$2`, …
#[derive(Default)]
pub struct Hoist {
    /// The expressions, ordered by parameter number.
    pub values: Vec<*mut Node>,
    /// Nodes of the query that are taken whole.
    wanted: Vec<*mut Node>,
    /// The wanted nodes that are assigned directly to a column.
    assigned: Vec<*mut Node>,
    /// The index in `values` of each wanted node that has been replaced.
    met: Vec<(*mut Node, usize)>,
    /// The nesting depth of expressions that may not evaluate all their arguments.
    conditional: u32,
}

impl Hoist {
    /// Has a node of the query computed here.
    pub fn want(&mut self, node: *mut Node) {
        if !node.is_null() && !self.wanted.contains(&node) {
            self.wanted.push(node);
        }
    }

    /// Like [`Hoist::want`], for a value that is assigned directly to a column. Its parameter takes the column's type
    /// on the remote node, so the type need not be named. Elsewhere an untyped parameter may be taken for text.
    pub fn want_assigned(&mut self, node: *mut Node) {
        self.want(node);
        self.assigned.push(node);
    }

    /// Copies the query and its subqueries, with parameters in place of the hoisted expressions.
    ///
    /// # Safety
    /// `query` is valid and analysed.
    pub unsafe fn rewrite(&mut self, query: *mut pg_sys::Query) -> *mut pg_sys::Query {
        // SAFETY: the mutator gets `self` back as its context and copies what it
        // changes; the C prototype leaves the mutator's arguments open.
        unsafe {
            compat::mutate_query(
                query,
                mutate,
                (self as *mut Hoist).cast(),
                pg_sys::QTW_IGNORE_JOINALIASES as i32,
            )
        }
    }

    /// Copies an expression, with parameters in place of its hoisted parts.
    ///
    /// # Safety
    /// `expression` is a valid expression of an analysed query.
    pub unsafe fn rewrite_expression(&mut self, expression: *mut Node) -> *mut Node {
        // SAFETY: `expression` is valid, and the mutator gets `self` back as its context.
        unsafe { mutate(expression, (self as *mut Hoist).cast()) }
    }

    /// The index in `values` of a node of the query, once that was rewritten.
    pub fn index_or_add(&mut self, node: *mut Node) -> usize {
        let met = self.met.iter().find(|(met, _)| *met == node).map(|(_, index)| *index);
        // SAFETY: a valid expression of the query.
        met.unwrap_or_else(|| unsafe { self.position(node) })
    }

    /// Adds a value that the statement does not mention, and returns its index.
    pub fn add(&mut self, node: *mut Node) -> usize {
        self.values.push(node);
        self.values.len() - 1
    }

    unsafe fn take(&mut self, node: *mut Node) -> *mut Node {
        // SAFETY: a valid expression.
        unsafe { parameter(self.position(node) as i32 + 1, type_of(node)).cast() }
    }

    /// Finds or adds `node` in `values`. Equal parameters or lists share an index; each call gets its own.
    unsafe fn position(&mut self, node: *mut Node) -> usize {
        // SAFETY: valid expressions.
        let known = unsafe {
            let is_mentioned = match (*node).type_ {
                NodeTag::T_Param => true,
                // Equal scalar constants are not shared: one may be a placeholder for a value that is not known yet.
                NodeTag::T_Const | NodeTag::T_ArrayExpr => is_plain_list(node),
                _ => false,
            };
            is_mentioned
                .then(|| self.values.iter().position(|v| pg_sys::equal((*v).cast(), node.cast())))
                .flatten()
        };
        known.unwrap_or_else(|| {
            // SAFETY: `node` is a valid expression.
            self.values.push(unsafe { pg_sys::copyObjectImpl(node.cast()).cast() });
            self.values.len() - 1
        })
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn mutate(node: *mut Node, context: *mut c_void) -> *mut Node {
    if node.is_null() {
        return node;
    }
    // SAFETY: casts follow the tag; `context` is the Hoist of `rewrite`, of which
    // no reference lives across the calls that lead back here.
    unsafe {
        let hoist: *mut Hoist = context.cast();
        if (*hoist).wanted.contains(&node) {
            let parameter = (*hoist).take(node);
            let index = (*parameter.cast::<pg_sys::Param>()).paramid as usize - 1;
            (*hoist).met.push((node, index));
            let is_bare = is_builtin(pg_sys::exprType(node)) || (*hoist).assigned.contains(&node);
            return if is_bare { parameter } else { typed(parameter) };
        }
        match (*node).type_ {
            // What a subquery returns for the row at hand.
            NodeTag::T_Param
                if (*node.cast::<pg_sys::Param>()).paramkind != pg_sys::ParamKind::PARAM_EXTERN =>
            {
                return pg_sys::copyObjectImpl(node.cast()).cast();
            }
            NodeTag::T_Param => return typed((*hoist).take(node)),
            // The text is the same for other lists, so it is prepared once.
            NodeTag::T_Const | NodeTag::T_ArrayExpr
                if (*hoist).conditional == 0 && is_plain_list(node) =>
            {
                return typed((*hoist).take(node));
            }
            NodeTag::T_Query => {
                let flags = pg_sys::QTW_IGNORE_JOINALIASES as i32;
                let conditional = std::mem::take(&mut (*hoist).conditional);
                let copy = compat::mutate_query(node.cast(), mutate, context, flags);
                (*hoist).conditional = conditional;
                return copy.cast();
            }
            // These evaluate only some of their parts.
            NodeTag::T_CaseExpr | NodeTag::T_CoalesceExpr => {
                (*hoist).conditional += 1;
                let copy = compat::mutate_expression(node, mutate, context);
                (*hoist).conditional -= 1;
                return copy;
            }
            NodeTag::T_FuncExpr
            | NodeTag::T_OpExpr
            | NodeTag::T_SQLValueFunction
            | NodeTag::T_CoerceViaIO
            | NodeTag::T_ArrayCoerceExpr
                if (*hoist).conditional == 0
                    && pg_sys::contain_mutable_functions(node)
                    && !pg_sys::contain_volatile_functions(node)
                    && !depends_on_rows(node)
                    && !calls_users_function(node) =>
            {
                return typed((*hoist).take(node));
            }
            _ => {}
        }
        without_domain_check(compat::mutate_expression(node, mutate, context))
    }
}

/// Whether a node is a list of values that are known before the statement is run.
unsafe fn is_plain_list(node: *mut Node) -> bool {
    // SAFETY: a valid expression; casts follow the tags.
    unsafe {
        let element = pg_sys::get_element_type(pg_sys::exprType(node));
        let is_list = element != pg_sys::InvalidOid && is_builtin(element);
        if (*node).type_ == NodeTag::T_Const {
            return is_list && !(*node.cast::<pg_sys::Const>()).constisnull;
        }
        let elements = (*node.cast::<pg_sys::ArrayExpr>()).elements;
        is_list && cells::<Node>(elements).all(|element| is_given(element))
    }
}

/// Whether an element is a constant or a parameter, or one that was brought to the type of the others.
unsafe fn is_given(element: *mut Node) -> bool {
    // SAFETY: a valid expression; casts follow the tags.
    unsafe {
        match (*element).type_ {
            NodeTag::T_Const => true,
            NodeTag::T_Param => {
                (*element.cast::<pg_sys::Param>()).paramkind == pg_sys::ParamKind::PARAM_EXTERN
            }
            NodeTag::T_FuncExpr => {
                let call = &*element.cast::<pg_sys::FuncExpr>();
                call.funcformat == pg_sys::CoercionForm::COERCE_IMPLICIT_CAST
                    && is_builtin(call.funcid)
                    && cells::<Node>(call.args).all(|argument| is_given(argument))
            }
            _ => false,
        }
    }
}

/// Whether an expression calls a function that a user made: one that may fail, or
/// be noticed, although no row asks for its value.
unsafe fn calls_users_function(node: *mut Node) -> bool {
    // SAFETY: the caller's expression is valid.
    unsafe { calls_any(node, |function| !is_builtin(function)) }
}
