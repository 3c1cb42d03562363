//! What is computed here, once, before the statement is run at the leaf: every parameter, the values of keys, what an
//! INSERT puts in, and functions whose result could differ on the remote side. Each becomes `$n` of a statement of its
//! own.
#![allow(unsafe_code)]

use pg::functions::calls_any;
use pg::lists::cells;
use pg::nodes::{depends_on_rows, parameter, type_of};
use pg::walk::{Step, replace_children, replace_in_query, walk_expression};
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
    /// Expressions that have one parameter wherever they stand. The hoisted parts of grouping keys are among them, or
    /// else the other node would not recognise a repeated key.
    shared: Vec<*mut Node>,
}

impl Hoist {
    /// Has a node of the query computed here.
    pub fn want(&mut self, node: *mut Node) {
        if !node.is_null() && !self.wanted.contains(&node) {
            self.wanted.push(node);
        }
    }

    /// Has an expression and all that equal it computed here, as one parameter.
    pub fn want_everywhere(&mut self, node: *mut Node) {
        self.shared.push(node);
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
        // SAFETY: the clauses of a valid query refer to its target list.
        unsafe {
            let keys = pg_sys::get_sortgrouplist_exprs((*query).groupClause, (*query).targetList);
            walk_expression(keys.cast(), |node, tag| match tag {
                NodeTag::T_CaseExpr | NodeTag::T_CoalesceExpr => Step::Skip,
                _ if is_computed_here(node) => {
                    self.shared.push(node);
                    Step::Skip
                }
                _ => Step::Enter,
            });
            let flags = pg_sys::QTW_IGNORE_JOINALIASES;
            replace_in_query(query, flags, &mut |node, _| Some(self.copy(node, false)))
        }
    }

    /// Copies an expression, with parameters in place of its hoisted parts.
    ///
    /// # Safety
    /// `expression` is a valid expression of an analysed query.
    pub unsafe fn rewrite_expression(&mut self, expression: *mut Node) -> *mut Node {
        // SAFETY: `expression` is valid.
        unsafe { self.copy(expression, false) }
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

    /// Finds or adds `node` in `values`. Equal parameters, lists or parts of grouping keys share an index.
    unsafe fn position(&mut self, node: *mut Node) -> usize {
        // SAFETY: valid expressions.
        let known = unsafe {
            let is_mentioned = match (*node).type_ {
                NodeTag::T_Param => true,
                // Equal scalar constants are not shared: one may be a placeholder for a value that is not known yet.
                NodeTag::T_Const | NodeTag::T_ArrayExpr if is_plain_list(node) => true,
                _ => self.is_shared(node),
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

    unsafe fn is_shared(&self, node: *mut Node) -> bool {
        // SAFETY: both are valid expressions.
        self.shared.iter().any(|it| unsafe { pg_sys::equal(it.cast(), node.cast()) })
    }

    /// Copies a node. `is_conditional` says that the expression around it may not evaluate it.
    unsafe fn copy(&mut self, node: *mut Node, is_conditional: bool) -> *mut Node {
        // SAFETY: `node` is null or belongs to an analysed query, and casts follow its tag.
        unsafe {
            let Some(tag) = node.as_ref().map(|node| node.type_) else { return node };
            if self.wanted.contains(&node) {
                let parameter = self.take(node);
                self.met.push((node, (*parameter.cast::<pg_sys::Param>()).paramid as usize - 1));
                let is_bare = is_builtin(pg_sys::exprType(node)) || self.assigned.contains(&node);
                return if is_bare { parameter } else { typed(parameter) };
            }
            match tag {
                NodeTag::T_Query => self.rewrite(node.cast()).cast(),
                NodeTag::T_Param if is_given(node) => typed(self.take(node)),
                NodeTag::T_CaseExpr | NodeTag::T_CoalesceExpr => {
                    replace_children(node, |child| self.copy(child, true))
                }
                _ if self.is_shared(node) || !is_conditional && is_computed_here(node) => {
                    typed(self.take(node))
                }
                _ => {
                    without_domain_check(replace_children(node, |it| self.copy(it, is_conditional)))
                }
            }
        }
    }
}

/// Whether an expression that is always evaluated becomes a parameter.
unsafe fn is_computed_here(node: *mut Node) -> bool {
    use NodeTag::*;
    // SAFETY: `node` is a valid expression.
    unsafe {
        match (*node).type_ {
            // The text is the same for other lists, so it is prepared once.
            T_Const | T_ArrayExpr => is_plain_list(node),
            T_FuncExpr | T_OpExpr | T_SQLValueFunction | T_CoerceViaIO | T_ArrayCoerceExpr => {
                pg_sys::contain_mutable_functions(node)
                    && !pg_sys::contain_volatile_functions(node)
                    && !depends_on_rows(node)
                    // A user's function may fail, or be noticed, although no row asks for its value.
                    && !calls_any(node, |function| !is_builtin(function))
            }
            _ => false,
        }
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
