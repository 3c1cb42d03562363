//! The walk over an expression.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr::null_mut;

use pg::compat::{self, TEXT_SEARCH_CONFIGURATIONS};
use pg::length_checks::has_length_check;
use pg::lists::{cells, oids};
use pg::nodes::read_as_base_type;
use pg::plan_dependencies;
use pgrx::pg_sys::{self, Node, NodeTag};

use super::collation::{Collation, is_lost};
use super::extensions::{comes_with_columns, is_known_there, may_name};
use super::stable::{is_same_everywhere, prints};
use super::values::differs_there;
use crate::cluster_map;
use crate::placement::Placement;
use crate::types::{base_type, has_checked_elements, is_builtin};

/// Why an expression stays here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotShippable {
    /// A clause for EXPLAIN and debug output.
    pub reason: &'static str,
}

type Verdict = Result<Collation, NotShippable>;

fn no(reason: &'static str) -> Verdict {
    Err(NotShippable { reason })
}

/// Whether a condition on the relation with range table index `relid` may be
/// evaluated there. `there` is the place: its default
/// collation may be the same, and it may have the same extensions.
///
/// # Safety
/// `expression` is a valid expression of the planner.
pub unsafe fn is_shippable(
    expression: *mut Node,
    relid: u32,
    there: Placement,
) -> Result<(), NotShippable> {
    // SAFETY: `expression` is a valid expression of the planner.
    unsafe {
        let relids = pg_sys::bms_make_singleton(relid as i32);
        Walker::over(relids, there).check(expression)
    }
}

/// Like [`is_shippable`], for a condition in which columns of other relations become parameters.
///
/// # Safety
/// `expression` is a valid expression of the planner.
pub unsafe fn is_shippable_with_outer(
    expression: *mut Node,
    relid: u32,
    there: Placement,
) -> Result<(), NotShippable> {
    // SAFETY: `expression` is a valid expression of the planner.
    unsafe {
        let relids = pg_sys::bms_make_singleton(relid as i32);
        let walker = Walker { takes_outer_columns: true, ..Walker::over(relids, there) };
        walker.check(expression)
    }
}

/// Whether an expression over grouped rows of the relations `relids`, which may
/// call aggregates, may be computed there.
///
/// # Safety
/// `expression` is a valid expression, and `relids` is a valid set.
pub unsafe fn is_shippable_grouped(
    expression: *mut Node,
    relids: *mut pg_sys::Bitmapset,
    there: Placement,
) -> Result<(), NotShippable> {
    let walker = Walker { takes_aggregates: true, ..Walker::over(relids, there) };
    // SAFETY: `expression` is a valid expression, and `relids` is a valid set.
    unsafe { walker.check(expression) }
}

/// Whether an expression can be sent as part of a whole statement. It may read columns of outer queries; its subqueries
/// are checked separately.
///
/// # Safety
/// `expression` is a valid expression, and `relids` is a valid set.
pub unsafe fn is_shippable_query(
    expression: *mut Node,
    relids: *mut pg_sys::Bitmapset,
    there: Placement,
) -> Result<(), NotShippable> {
    let walker =
        Walker { takes_aggregates: true, takes_queries: true, ..Walker::over(relids, there) };
    // SAFETY: `expression` is a valid expression, and `relids` is a valid set.
    unsafe { walker.check(expression) }
}

/// Whether rows of the relations `relids` (or groups, if it `takes_aggregates`) may
/// be sorted or grouped there by an expression: the comparison takes its collation
/// from it.
///
/// # Safety
/// `expression` is a valid expression, and `relids` is a valid set.
pub unsafe fn is_comparable(
    expression: *mut Node,
    relids: *mut pg_sys::Bitmapset,
    there: Placement,
    takes_aggregates: bool,
) -> Result<(), NotShippable> {
    // SAFETY: `expression` is a valid expression, and `relids` is a valid set.
    unsafe {
        let walker = Walker { takes_aggregates, ..Walker::over(relids, there) };
        walker.check(expression)?;
        walker.input(walker.walk(expression, None)?, pg_sys::exprCollation(expression))
    }
}

struct Walker {
    relids: *mut pg_sys::Bitmapset,
    there: Placement,
    takes_aggregates: bool,
    /// Columns of other relations will be parameters.
    takes_outer_columns: bool,
    /// Whether the expression's subqueries and outer queries are sent, too.
    takes_queries: bool,
    /// The top of the expression.
    whole: Cell<*mut Node>,
    /// What the node that was entered last reads as a value of its base type.
    base_operand: Cell<Option<*mut Node>>,
}

impl Walker {
    /// A walker for expressions that read only columns of `relids`.
    fn over(relids: *mut pg_sys::Bitmapset, there: Placement) -> Walker {
        Walker {
            relids,
            there,
            takes_aggregates: false,
            takes_outer_columns: false,
            takes_queries: false,
            whole: Cell::new(null_mut()),
            base_operand: Cell::new(None),
        }
    }

    /// # Safety
    /// `expression` is a valid expression of the planner.
    unsafe fn check(&self, expression: *mut Node) -> Result<(), NotShippable> {
        self.whole.set(expression);
        // SAFETY: `expression` is a valid expression of the planner.
        let is_mutable = unsafe {
            self.walk(expression, None)?;
            if has_length_check(pg_sys::strip_implicit_coercions(expression)) {
                return Err(NotShippable {
                    reason: "a value that is too long for its type would be cut there",
                });
            }
            match self.there {
                Placement::Server(_) => pg_sys::contain_mutable_functions(expression),
                // How a part of a statement is to print depends on the rest of it.
                Placement::Node(_) => !self.takes_queries && prints(expression),
            }
        };
        if is_mutable {
            return Err(NotShippable { reason: "it contains a function that is not immutable" });
        }
        Ok(())
    }

    /// `case_argument` is the collation of the enclosing CASE's argument.
    ///
    /// # Safety
    /// `node` is null or a valid expression node; casts follow its tag.
    unsafe fn walk(&self, node: *mut Node, case_argument: Option<Collation>) -> Verdict {
        if node.is_null() {
            return Ok(Collation::None);
        }
        // SAFETY: `node` is a valid expression, and each cast is to the struct that its tag names.
        unsafe {
            pg_sys::check_stack_depth();
            let is_base_value = self.base_operand.replace(read_as_base_type(node)) == Some(node);
            let collation = match (*node).type_ {
                NodeTag::T_Var => self.variable(node.cast())?,
                NodeTag::T_Const => self.constant(&*node.cast())?,
                NodeTag::T_Param => self.parameter(node.cast(), is_base_value)?,
                NodeTag::T_FuncExpr => {
                    let f = node.cast::<pg_sys::FuncExpr>();
                    self.function((*f).funcid)?;
                    let arguments = self.all((*f).args, case_argument)?;
                    self.input(arguments, (*f).inputcollid)?;
                    arguments.of_result((*f).funccollid)
                }
                NodeTag::T_OpExpr | NodeTag::T_DistinctExpr | NodeTag::T_NullIfExpr => {
                    let o = node.cast::<pg_sys::OpExpr>();
                    self.operator((*o).opno)?;
                    if (*node).type_ != NodeTag::T_OpExpr {
                        implied_operator((*o).opno)?;
                    }
                    let arguments = self.all((*o).args, case_argument)?;
                    self.input(arguments, (*o).inputcollid)?;
                    arguments.of_result((*o).opcollid)
                }
                NodeTag::T_ScalarArrayOpExpr => {
                    let o = node.cast::<pg_sys::ScalarArrayOpExpr>();
                    self.operator((*o).opno)?;
                    let arguments = self.all((*o).args, case_argument)?;
                    self.input(arguments, (*o).inputcollid)?;
                    Collation::None
                }
                NodeTag::T_RelabelType => {
                    // Printed without its collation: it must not introduce one.
                    let r = node.cast::<pg_sys::RelabelType>();
                    self.walk((*r).arg.cast(), case_argument)?.of_result((*r).resultcollid)
                }
                NodeTag::T_CoerceViaIO => {
                    let c = node.cast::<pg_sys::CoerceViaIO>();
                    if has_cast_function(pg_sys::exprType((*c).arg.cast()), (*c).resulttype) {
                        return no(
                            "its conversion by way of text would be taken for a user's cast",
                        );
                    }
                    self.walk((*c).arg.cast(), case_argument)?.of_result((*c).resultcollid)
                }
                NodeTag::T_BoolExpr => {
                    self.all((*node.cast::<pg_sys::BoolExpr>()).args, case_argument)?;
                    Collation::None
                }
                NodeTag::T_NullTest => {
                    let t = node.cast::<pg_sys::NullTest>();
                    if (*t).argisrow {
                        return no("it tests a row for null");
                    }
                    self.walk((*t).arg.cast(), case_argument)?;
                    Collation::None
                }
                NodeTag::T_BooleanTest => {
                    self.walk((*node.cast::<pg_sys::BooleanTest>()).arg.cast(), case_argument)?;
                    Collation::None
                }
                NodeTag::T_Aggref if self.takes_aggregates => self.aggregate(node.cast())?,
                NodeTag::T_WindowFunc if self.takes_queries => {
                    let w = node.cast::<pg_sys::WindowFunc>();
                    self.function((*w).winfnoid)?;
                    let arguments = self.all((*w).args, None)?;
                    self.walk((*w).aggfilter.cast(), None)?;
                    self.input(arguments, (*w).inputcollid)?;
                    arguments.of_result((*w).wincollid)
                }
                NodeTag::T_GroupingFunc if self.takes_queries => {
                    self.all((*node.cast::<pg_sys::GroupingFunc>()).args, None)?;
                    Collation::None
                }
                NodeTag::T_CaseExpr => self.case(node.cast(), case_argument)?,
                NodeTag::T_CaseTestExpr => {
                    let c = node.cast::<pg_sys::CaseTestExpr>();
                    match case_argument {
                        None => return no("it contains an inlined CASE"),
                        Some(argument) => argument.of_result((*c).collation),
                    }
                }
                NodeTag::T_ArrayExpr => {
                    let a = node.cast::<pg_sys::ArrayExpr>();
                    self.all((*a).elements, case_argument)?.of_result((*a).array_collid)
                }
                NodeTag::T_CoalesceExpr => {
                    let c = node.cast::<pg_sys::CoalesceExpr>();
                    self.all((*c).args, case_argument)?.of_result((*c).coalescecollid)
                }
                NodeTag::T_MinMaxExpr => {
                    let m = node.cast::<pg_sys::MinMaxExpr>();
                    let arguments = self.all((*m).args, case_argument)?;
                    self.input(arguments, (*m).inputcollid)?;
                    arguments.of_result((*m).minmaxcollid)
                }
                NodeTag::T_RowCompareExpr => {
                    let r = node.cast::<pg_sys::RowCompareExpr>();
                    let operators = oids((*r).opnos).into_iter().zip(oids((*r).inputcollids));
                    let sides = cells::<Node>((*r).largs).zip(cells::<Node>((*r).rargs));
                    for ((operator, input), (left, right)) in operators.zip(sides) {
                        implied_operator(operator)?;
                        let left = self.walk(left, case_argument)?;
                        self.input(left.and(self.walk(right, case_argument)?), input)?;
                    }
                    Collation::None
                }
                NodeTag::T_CoerceToDomain => {
                    let c = node.cast::<pg_sys::CoerceToDomain>();
                    self.walk((*c).arg.cast(), case_argument)?.of_result((*c).resultcollid)
                }
                NodeTag::T_ArrayCoerceExpr => {
                    // Its inner expression takes an element for the argument of a CASE.
                    let a = node.cast::<pg_sys::ArrayCoerceExpr>();
                    let argument = self.walk((*a).arg.cast(), case_argument)?;
                    self.walk((*a).elemexpr.cast(), Some(argument))?;
                    argument.of_result((*a).resultcollid)
                }
                NodeTag::T_CollateExpr => {
                    let c = node.cast::<pg_sys::CollateExpr>();
                    self.walk((*c).arg.cast(), case_argument)?;
                    if !is_builtin((*c).collOid) {
                        return no("it names a collation that other nodes may lack");
                    }
                    // A subquery's default collation yields to any other, but would win once a rewrite has inlined it.
                    if (*c).collOid == pg_sys::DEFAULT_COLLATION_OID {
                        return no("it names the default collation");
                    }
                    Collation::of_column((*c).collOid)
                }
                NodeTag::T_SubscriptingRef => {
                    let s = node.cast::<pg_sys::SubscriptingRef>();
                    if !(*s).refassgnexpr.is_null() {
                        return no("it assigns to an array element");
                    }
                    self.all((*s).refupperindexpr, case_argument)?;
                    self.all((*s).reflowerindexpr, case_argument)?;
                    self.walk((*s).refexpr.cast(), case_argument)?.of_result((*s).refcollid)
                }
                NodeTag::T_SubLink if self.takes_queries => {
                    let link = node.cast::<pg_sys::SubLink>();
                    // Several columns are compared by one operator's name.
                    let test = (*link).testexpr;
                    if !test.is_null() && (*test).type_ == NodeTag::T_BoolExpr {
                        implied_operators(test)?;
                    }
                    self.walk(test, None)?;
                    Collation::of_column(pg_sys::exprCollation(node))
                }
                _ if self.takes_queries && compat::is_merge_action(node) => {
                    Collation::of_column(pg_sys::exprCollation(node))
                }
                _ => return no("it contains an expression of a kind that is not shipped"),
            };
            if pg_sys::exprType(node) == pg_sys::CSTRINGOID {
                return no("it contains a conversion that the planner has begun");
            }
            if !self.is_known(pg_sys::TypeRelationId, pg_sys::exprType(node)) {
                return no("it contains a value of a type that other nodes may lack");
            }
            if let Some(reason) = differs_there(node, node == self.whole.get()) {
                return no(reason);
            }
            if matches!(self.there, Placement::Node(_)) && !is_same_everywhere(node) {
                return no("it contains a function whose result may differ there");
            }
            Ok(collation)
        }
    }

    unsafe fn all(&self, list: *mut pg_sys::List, case_argument: Option<Collation>) -> Verdict {
        let mut collation = Collation::None;
        // SAFETY: a list of expressions, by the callers' casts.
        unsafe {
            for node in cells::<Node>(list) {
                collation = collation.and(self.walk(node, case_argument)?);
            }
        }
        Ok(collation)
    }

    /// A text search configuration or dictionary is looked up there by its name.
    fn constant(&self, constant: &pg_sys::Const) -> Verdict {
        let object = pg_sys::Oid::from(constant.constvalue.value() as u32);
        let is_users = !constant.constisnull && object.to_u32() >= pg_sys::FirstNormalObjectId;
        let may_differ = match constant.consttype {
            pg_sys::REGCONFIGOID => is_users && !self.is_known(TEXT_SEARCH_CONFIGURATIONS, object),
            pg_sys::REGDICTIONARYOID => is_users,
            _ => false,
        };
        match may_differ {
            true => no("it uses a text search object that may differ there"),
            false => Ok(Collation::of_outside(constant.constcollid)),
        }
    }

    unsafe fn variable(&self, variable: *const pg_sys::Var) -> Verdict {
        // SAFETY: a valid Var.
        let v = unsafe { &*variable };
        // SAFETY: a valid set.
        let is_ours = v.varno > 0 && unsafe { pg_sys::bms_is_member(v.varno, self.relids) };
        if !is_ours && self.takes_outer_columns && v.varno > 0 && v.varlevelsup == 0 {
            // A whole row has no place on the wire as a parameter.
            if v.varattno == 0 {
                return no("it refers to a whole row of another relation");
            }
            let parameter = pg_sys::Param {
                paramkind: pg_sys::ParamKind::PARAM_EXEC,
                paramtype: v.vartype,
                paramcollid: v.varcollid,
                ..Default::default()
            };
            // SAFETY: the Param lives until the call returns.
            return unsafe { self.parameter(&parameter, true) };
        }
        let is_around = self.takes_queries && v.varlevelsup > 0 && v.varattno > 0;
        if is_around {
            return Ok(Collation::of_column(v.varcollid));
        }
        if !is_ours || v.varlevelsup != 0 {
            return no("it refers to another relation");
        }
        // Other system columns can be read only by a statement that runs there as a whole.
        let is_known = match i32::from(v.varattno) {
            pg_sys::SelfItemPointerAttributeNumber => true,
            pg_sys::TableOidAttributeNumber => false,
            number => number >= 0 || self.takes_queries,
        };
        if !is_known {
            return no("it refers to a system column, which differs there");
        }
        Ok(Collation::of_column(v.varcollid))
    }

    /// # Safety
    /// `aggregate` is a valid Aggref.
    unsafe fn aggregate(&self, aggregate: *const pg_sys::Aggref) -> Verdict {
        // SAFETY: `aggregate` is a valid Aggref; its lists hold what its definition says.
        unsafe {
            let a = &*aggregate;
            if a.agglevelsup != 0 {
                return no("it contains an aggregate of an outer query");
            }
            self.function(a.aggfnoid)?;
            let mut arguments = self.all(a.aggdirectargs, None)?;
            for entry in cells::<pg_sys::TargetEntry>(a.args) {
                arguments = arguments.and(self.walk((*entry).expr.cast(), None)?);
            }
            for clause in cells::<pg_sys::SortGroupClause>(a.aggorder).chain(cells(a.aggdistinct)) {
                let key = pg_sys::get_sortgroupref_tle((*clause).tleSortGroupRef, a.args);
                let key = (*key).expr.cast();
                self.input(self.walk(key, None)?, pg_sys::exprCollation(key))?;
                for operator in [(*clause).sortop, (*clause).eqop] {
                    if operator != pg_sys::InvalidOid {
                        self.operator(operator)?;
                    }
                }
            }
            self.walk(a.aggfilter.cast(), None)?;
            self.input(arguments, a.inputcollid)?;
            Ok(arguments.of_result(a.aggcollid))
        }
    }

    unsafe fn parameter(&self, parameter: *const pg_sys::Param, is_base_value: bool) -> Verdict {
        // SAFETY: a valid Param.
        let p = unsafe { &*parameter };
        // The columns of a sub-select, compared or assigned.
        let is_column = matches!(
            p.paramkind,
            pg_sys::ParamKind::PARAM_SUBLINK | pg_sys::ParamKind::PARAM_MULTIEXPR
        );
        if self.takes_queries && is_column {
            return Ok(Collation::of_column(p.paramcollid));
        }
        if !matches!(p.paramkind, pg_sys::ParamKind::PARAM_EXTERN | pg_sys::ParamKind::PARAM_EXEC) {
            return no("it contains a parameter that another part of the plan computes");
        }
        if [pg_sys::RECORDOID, pg_sys::RECORDARRAYOID].contains(&p.paramtype) {
            return no("it contains a value of an anonymous record, which cannot be read there");
        }
        // An outer join or an empty sub-select makes a null that the domain may not allow.
        let is_from_rows = p.paramkind == pg_sys::ParamKind::PARAM_EXEC;
        let is_checked = || !is_base_value && base_type(p.paramtype, -1).0 != p.paramtype;
        if is_from_rows && (is_checked() || has_checked_elements(p.paramtype)) {
            return no("it contains a value of a domain, which would be checked again there");
        }
        Ok(if is_lost(p) { Collation::Unsafe } else { Collation::of_outside(p.paramcollid) })
    }

    unsafe fn case(&self, case: *const pg_sys::CaseExpr, outer: Option<Collation>) -> Verdict {
        // SAFETY: a valid CaseExpr; its list holds CaseWhens.
        unsafe {
            let argument = if (*case).arg.is_null() {
                None
            } else {
                Some(self.walk((*case).arg.cast(), outer)?)
            };
            let mut results = Collation::None;
            for when in cells::<pg_sys::CaseWhen>((*case).args) {
                if argument.is_some() && !compares_the_argument((*when).expr.cast()) {
                    return no("it contains a CASE that the planner has rewritten");
                }
                if argument.is_some() {
                    implied_operators((*when).expr.cast())?;
                }
                self.walk((*when).expr.cast(), argument)?;
                results = results.and(self.walk((*when).result.cast(), outer)?);
            }
            results = results.and(self.walk((*case).defresult.cast(), outer)?);
            Ok(results.of_result((*case).casecollid))
        }
    }

    /// Whether an object of the catalogue `class` means the same there.
    fn is_known(&self, class: pg_sys::Oid, object: pg_sys::Oid) -> bool {
        let is_agreed = || cluster_map::map().is_some_and(|map| map.is_agreed_on(class, object));
        // Another relation may be a table of this node alone, and so may the types of its columns.
        let is_there = |column: &pg_sys::Var| {
            // SAFETY: a valid set.
            !self.takes_outer_columns || unsafe { pg_sys::bms_is_member(column.varno, self.relids) }
        };
        is_known_there(class, object, self.there)
            || matches!(self.there, Placement::Node(_))
                && may_name(class, object)
                // SAFETY: the expression that is being looked at.
                && (unsafe { comes_with_columns(class, object, self.whole.get(), is_there) } || is_agreed())
    }

    fn function(&self, oid: pg_sys::Oid) -> Result<(), NotShippable> {
        if self.is_known(pg_sys::ProcedureRelationId, oid) {
            Ok(())
        } else {
            Err(NotShippable { reason: "it calls a function that is not built in" })
        }
    }

    fn operator(&self, oid: pg_sys::Oid) -> Result<(), NotShippable> {
        if self.is_known(pg_sys::OperatorRelationId, oid) {
            Ok(())
        } else {
            Err(NotShippable { reason: "it uses an operator that is not built in" })
        }
    }

    fn input(&self, arguments: Collation, input: pg_sys::Oid) -> Result<(), NotShippable> {
        if arguments.permits(input, matches!(self.there, Placement::Node(_))) {
            Ok(())
        } else {
            Err(NotShippable { reason: "its collation does not come from a foreign column" })
        }
    }
}

/// Whether `source::target` calls a function, where one of the types is not built in.
pub fn has_cast_function(source: pg_sys::Oid, target: pg_sys::Oid) -> bool {
    let [source, target] = [source, target].map(|it| base_type(it, -1).0);
    if is_builtin(source) && is_builtin(target) {
        return false;
    }
    plan_dependencies::watch_cast(source, target);
    let (explicit, mut function) = (pg_sys::CoercionContext::COERCION_EXPLICIT, pg_sys::InvalidOid);
    // SAFETY: a guarded catalogue lookup that writes to a local variable.
    let path =
        unsafe { pg_sys::find_coercion_pathway(target, source, explicit, &raw mut function) };
    path == pg_sys::CoercionPathType::COERCION_PATH_FUNC
}

/// An operator that the text cannot name with its schema, as that of IS DISTINCT FROM, NULLIF, a simple CASE, a
/// comparison of rows or USING. The other side looks for it in `pg_catalog`, where it may find that of another type.
fn implied_operator(operator: pg_sys::Oid) -> Result<(), NotShippable> {
    match is_builtin(operator) {
        true => Ok(()),
        false => Err(NotShippable { reason: "it implies an operator that is not built in" }),
    }
}

/// Checks that the operators of a comparison, or of several joined by AND or OR, need no schema.
///
/// # Safety
/// `comparisons` is null or a valid expression.
pub unsafe fn implied_operators(comparisons: *mut Node) -> Result<(), NotShippable> {
    // SAFETY: `comparisons` is null or a valid expression; casts follow the tags.
    unsafe {
        match comparisons.as_ref().map(|node| node.type_) {
            Some(NodeTag::T_OpExpr) => {
                implied_operator((*comparisons.cast::<pg_sys::OpExpr>()).opno)
            }
            Some(NodeTag::T_BoolExpr) => cells((*comparisons.cast::<pg_sys::BoolExpr>()).args)
                .try_for_each(|part| implied_operators(part)),
            _ => Ok(()),
        }
    }
}

/// `CaseTestExpr = something`, which is what the printer can undo.
unsafe fn compares_the_argument(when: *mut Node) -> bool {
    // SAFETY: a valid expression node.
    unsafe {
        if (*when).type_ != NodeTag::T_OpExpr {
            return false;
        }
        let arguments = (*when.cast::<pg_sys::OpExpr>()).args;
        let mut arguments = cells::<Node>(arguments);
        let (Some(first), Some(_), None) = (arguments.next(), arguments.next(), arguments.next())
        else {
            return false;
        };
        (*pg_sys::strip_implicit_coercions(first)).type_ == NodeTag::T_CaseTestExpr
    }
}
