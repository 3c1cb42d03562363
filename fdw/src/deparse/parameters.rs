//! Parameters of remote SQL: each Param of the plan, and each column of the outer side of a nested loop, becomes `$n`,
//! in order of first appearance. So do operands whose values were parameters of the client's statement before the
//! planner put them in: with the values in its text, the statement would be parsed, analysed and prepared again for
//! each of them.
#![allow(unsafe_code)]

use pg::lists::{cells, list_of};
use pg::nodes::{make_node, parameter, read_as_base_type, type_of};
use pg::walk::replace_children;
use pgrx::pg_sys::{self, Node, NodeTag};

use crate::types::{Format, base_type, is_builtin, wire_format};

/// The plan's expressions behind `$1`, `$2`, …
pub struct Parameters {
    found: *mut pg_sys::List,
    takes_constants: bool,
    /// The relations that the SQL reads; null if expressions have no others.
    read: *mut pg_sys::Bitmapset,
}

impl Parameters {
    /// An empty list, which leaves constants in the text.
    pub fn new() -> Parameters {
        Parameters {
            found: std::ptr::null_mut(),
            takes_constants: false,
            read: std::ptr::null_mut(),
        }
    }

    /// An empty list, which takes constants out of the text if the statement came with parameter values.
    ///
    /// # Safety
    /// `root` is the planner's.
    pub unsafe fn of_plan(root: *const pg_sys::PlannerInfo) -> Parameters {
        // SAFETY: `root` belongs to the planner and outlives this call.
        let takes_constants = unsafe { !(*(*root).glob).boundParams.is_null() };
        Parameters { takes_constants, ..Parameters::new() }
    }

    /// Has columns of other relations than the one with this range table index
    /// become parameters.
    pub fn of_all_but(self, index: u32) -> Parameters {
        // SAFETY: allocates in the planner's context.
        let read = unsafe { pg_sys::bms_make_singleton(index as i32) };
        Parameters { read, ..self }
    }

    /// A copy of an expression with its Params numbered for the remote side.
    ///
    /// # Safety
    /// `expression` is a valid expression tree.
    pub unsafe fn number(&mut self, expression: *mut Node) -> *mut Node {
        // SAFETY: `expression` is null or valid, and casts follow its tag.
        unsafe {
            let Some(tag) = expression.as_ref().map(|it| it.type_) else { return expression };
            let is_read = |it: *mut pg_sys::Var| {
                self.read.is_null() || pg_sys::bms_is_member((*it).varno, self.read)
            };
            match tag {
                NodeTag::T_Param => {
                    let copy: *mut pg_sys::Param = pg_sys::copyObjectImpl(expression.cast()).cast();
                    (*copy).paramkind = pg_sys::ParamKind::PARAM_EXTERN;
                    (*copy).paramid = self.position(expression);
                    typed(copy.cast())
                }
                // Only operands: elsewhere a constant may be part of the syntax.
                NodeTag::T_OpExpr | NodeTag::T_ScalarArrayOpExpr if self.takes_constants => {
                    replace_children(expression, |arguments| self.operands(arguments.cast()).cast())
                }
                NodeTag::T_Var if !is_read(expression.cast()) => {
                    typed_as_base(self.value(expression))
                }
                _ => without_domain_check(replace_children(expression, |child| self.number(child))),
            }
        }
    }

    /// The `$n` that stands for the value of a whole expression. Within a larger one it has to be [`typed`].
    ///
    /// # Safety
    /// `expression` is a valid expression tree without columns.
    pub unsafe fn value(&mut self, expression: *mut Node) -> *mut Node {
        // SAFETY: guarded calls; a zeroed node of the right size and tag.
        unsafe { parameter(self.position(expression), type_of(expression)).cast() }
    }

    /// Like [`Parameters::number`], for an expression that stands alone, as in SET, and may itself become a parameter.
    ///
    /// # Safety
    /// `expression` is a valid expression tree.
    pub unsafe fn number_operand(&mut self, expression: *mut Node) -> *mut Node {
        // SAFETY: `expression` is a valid expression tree.
        unsafe {
            if self.takes_constants && can_be_parameter(expression) {
                self.value(expression)
            } else {
                self.number(expression)
            }
        }
    }

    /// Copies operands with their values taken out.
    unsafe fn operands(&mut self, arguments: *mut pg_sys::List) -> *mut pg_sys::List {
        // SAFETY: a list of valid expressions.
        unsafe { list_of(cells::<Node>(arguments).map(|it| self.number_operand(it))) }
    }

    /// The number of parameters.
    pub fn count(&self) -> usize {
        // SAFETY: `found` is null or a list that `position` has built.
        unsafe { self.found.as_ref() }.map_or(0, |list| list.length as usize)
    }

    /// The expressions, for `fdw_exprs`.
    pub fn into_list(self) -> *mut pg_sys::List {
        self.found
    }

    unsafe fn position(&mut self, parameter: *mut Node) -> i32 {
        // SAFETY: guarded calls on valid nodes.
        unsafe {
            for (i, known) in cells::<Node>(self.found).enumerate() {
                if pg_sys::equal(known.cast(), parameter.cast()) {
                    return i as i32 + 1;
                }
            }
            self.found = pg_sys::lappend(self.found, pg_sys::copyObjectImpl(parameter.cast()));
            (*self.found).length
        }
    }
}

/// Whether a node is a constant that can be sent as a parameter. A collation of its own would be lost, and a type that
/// is not built in may not be known on the remote side.
///
/// # Safety
/// `node` is a valid expression.
pub unsafe fn can_be_parameter(node: *mut Node) -> bool {
    // SAFETY: the cast follows the tag.
    let constant =
        unsafe { pg::nodes::is_a(node, NodeTag::T_Const).then(|| &*node.cast::<pg_sys::Const>()) };
    constant.is_some_and(|it| {
        !it.constisnull
            && matches!(it.constcollid, pg_sys::InvalidOid | pg_sys::DEFAULT_COLLATION_OID)
            && is_builtin(it.consttype)
            && wire_format(it.consttype) == Format::Binary
    })
}

/// A parameter with its type, if that is one that a user made: the other side is not sent its OID, and
/// cannot always infer it.
///
/// # Safety
/// `parameter` is a valid Param.
pub unsafe fn typed(parameter: *mut Node) -> *mut Node {
    // SAFETY: `parameter` is a valid Param; a zeroed node of the right size and tag.
    unsafe {
        let p = &*parameter.cast::<pg_sys::Param>();
        if is_builtin(p.paramtype) {
            return parameter;
        }
        let cast: *mut pg_sys::RelabelType = make_node(NodeTag::T_RelabelType);
        (*cast).arg = parameter.cast();
        (*cast).resulttype = p.paramtype;
        (*cast).resulttypmod = -1;
        (*cast).resultcollid = p.paramcollid;
        (*cast).relabelformat = pg_sys::CoercionForm::COERCE_EXPLICIT_CAST;
        (*cast).location = -1;
        cast.cast()
    }
}

/// Like [`typed`], with the base type in place of a domain, which the value need not satisfy if it comes from a row.
///
/// # Safety
/// `parameter` is a valid Param.
pub unsafe fn typed_as_base(parameter: *mut Node) -> *mut Node {
    // SAFETY: `typed` returns its argument, or a new RelabelType.
    unsafe {
        let node = typed(parameter);
        if node != parameter {
            let cast = &mut *node.cast::<pg_sys::RelabelType>();
            cast.resulttype = base_type(cast.resulttype, -1).0;
        }
        node
    }
}

/// Has a cast or a test for null take its value as one of the base type. A cast to the domain would check
/// the value again, and an outer join or an empty sub-select makes nulls of a domain that allows none.
///
/// # Safety
/// `node` is a valid expression and the caller's own copy, whose parameters are [`typed`].
pub unsafe fn without_domain_check(node: *mut Node) -> *mut Node {
    // SAFETY: `node` is a valid expression and the caller's own copy, whose parameters are `typed`; casts follow the
    // tags.
    unsafe {
        let Some(value) = read_as_base_type(node) else { return node };
        let kind = match (*value).type_ {
            NodeTag::T_Const => &mut (*value.cast::<pg_sys::Const>()).consttype,
            NodeTag::T_RelabelType => {
                let cast = &mut *value.cast::<pg_sys::RelabelType>();
                if (*cast.arg).type_ != NodeTag::T_Param {
                    return node;
                }
                &mut cast.resulttype
            }
            _ => return node,
        };
        *kind = base_type(*kind, -1).0;
        node
    }
}
