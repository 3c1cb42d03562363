//! `ON CONFLICT` of an INSERT whose rows go to a leaf on another node.
//!
//! The clause is made from the executor's plan, which has it over the parent. Names of columns are the same on leaves,
//! so it is printed over two range table entries with the parent's columns: the leaf and `excluded`. What is the same
//! for all rows (parameters, stable functions, sub-selects that ran) becomes a parameter; the rest must mean the same
//! on the remote side.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char};
use std::ptr::null_mut;

use pg::compat;
use pg::lists::{cells, ints, oids};
use pg::nodes::{has_placeholder, make_node};
use pg::strings::{bytes_of, name_of, quote_identifier, string_node};
use pg::walk::{Step, replace_nodes, walk_expression};
use pgrx::pg_sys::{self, Node, NodeTag};

use super::Parameters;
use super::casts::show_casts;
use super::parameters::typed_as_base;
use crate::placement::Placement;
use crate::shippable::{NotShippable, is_shippable_grouped};
use crate::types::{TransmissionModes, is_builtin};

/// What the leaf is called in an INSERT with DO UPDATE.
pub const ALIAS: &CStr = c"r1";

/// The clause of an INSERT.
#[derive(Clone, Default)]
pub struct OnConflict {
    /// The clause as SQL, with a leading space; empty for none.
    pub clause: Vec<u8>,
    /// Whether the clause names the leaf by [`ALIAS`], which the INSERT must then declare.
    pub has_alias: bool,
    /// Parameters that it takes, in front of those of rows.
    pub parameters: usize,
}

impl OnConflict {
    /// `ON CONFLICT DO NOTHING`, if that is wanted.
    pub fn nothing(is_wanted: bool) -> OnConflict {
        let clause = if is_wanted { b" ON CONFLICT DO NOTHING".to_vec() } else { Vec::new() };
        OnConflict { clause, ..OnConflict::default() }
    }
}

/// The clause of a plan with conflict action and arbiters, over the parent `root`. Takes its parameters from
/// `parameters`; `is_guarded` adds one more, an integer: the command of the transaction on the remote side with which
/// the user's statement began.
///
/// # Safety
/// `plan` belongs to the executor, and `root` is open.
pub unsafe fn conflict_clause(
    plan: *mut pg_sys::ModifyTable,
    root: pg_sys::Relation,
    target: i32,
    there: Placement,
    is_guarded: bool,
    parameters: &mut Parameters,
) -> Result<OnConflict, NotShippable> {
    // SAFETY: `plan` belongs to the executor, and `root` is open.
    unsafe {
        if (*plan).onConflictAction != pg_sys::OnConflictAction::ONCONFLICT_UPDATE {
            return Ok(skipping_clause(plan, root));
        }
        let mut clause = b" ON CONFLICT".to_vec();
        clause.extend(conflict_target((*plan).arbiterIndexes, root));
        let mut printer = Printer { context: context(root), target, there, parameters };
        clause.extend(b" DO UPDATE SET ");
        let columns = ints((*plan).onConflictCols);
        let entries: Vec<*mut pg_sys::TargetEntry> = cells((*plan).onConflictSet).collect();
        if entries.iter().any(|entry| (**entry).resjunk) {
            return Err(NotShippable { reason: "it sets several columns from one sub-select" });
        }
        if entries.is_empty() {
            return Err(NotShippable { reason: "it assigns to generated columns only" });
        }
        for (i, (entry, column)) in entries.iter().zip(columns).enumerate() {
            if i > 0 {
                clause.extend(b", ");
            }
            let name = bytes_of(pg_sys::get_attname((*root).rd_id, column as i16, false));
            clause.extend(quote_identifier(&name));
            clause.extend(b" = ");
            clause.extend(printer.expression((**entry).expr.cast())?);
        }
        let mut conditions = Vec::new();
        // The planner has turned the condition into an implicitly ANDed list.
        for condition in cells::<Node>((*plan).onConflictWhere.cast()) {
            conditions.push([b"(", printer.expression(condition)?.as_slice(), b")"].concat());
        }
        let mut count = printer.parameters.count();
        if is_guarded {
            count += 1;
            let alias = ALIAS.to_str().unwrap_or_default();
            let guard = format!("shardman.is_first_change({alias}.xmin, {alias}.cmin, ${count})");
            conditions.insert(0, guard.into_bytes());
        }
        if !conditions.is_empty() {
            clause.extend(b" WHERE ");
            clause.extend(conditions.join(&b" AND "[..]));
        }
        Ok(OnConflict { clause, has_alias: true, parameters: count })
    }
}

/// The clause of a plan with DO NOTHING.
///
/// # Safety
/// `plan` belongs to the executor, and `root` is open.
pub unsafe fn skipping_clause(
    plan: *mut pg_sys::ModifyTable,
    root: pg_sys::Relation,
) -> OnConflict {
    // SAFETY: the arbiters are indexes of `root`.
    let target = unsafe { conflict_target((*plan).arbiterIndexes, root) };
    OnConflict {
        clause: [b" ON CONFLICT", &target[..], b" DO NOTHING"].concat(),
        ..OnConflict::default()
    }
}

/// The clause that replaces a DO UPDATE which is computed on this node: it locks the conflicting row, has the remote
/// node record it, and leaves it unchanged. Its one parameter is the guard's of [`conflict_clause`]. `alias` is the
/// INSERT's name for the leaf, if it has one already.
///
/// # Safety
/// `plan` belongs to the executor, and `root` is open.
pub unsafe fn recording_clause(
    plan: *mut pg_sys::ModifyTable,
    root: pg_sys::Relation,
    alias: Option<&CStr>,
) -> OnConflict {
    // SAFETY: `plan` belongs to the executor, and `root` is open.
    unsafe {
        let relid = (*root).rd_id;
        let all = (1..=i32::from((*(*root).rd_rel).relnatts)).map(|number| number as i16);
        // The strength of the lock depends on the columns that are assigned.
        let assigned = ints((*plan).onConflictCols).into_iter().map(|number| number as i16);
        let name = assigned
            .chain(all)
            // A dropped column has no type.
            .filter(|number| pg_sys::get_atttype(relid, *number) != pg_sys::InvalidOid)
            .find(|number| pg_sys::get_attgenerated(relid, *number) == 0)
            .map(|number| bytes_of(pg_sys::get_attname(relid, number, false)));
        let name = quote_identifier(&name.unwrap_or_default());
        let mut clause = b" ON CONFLICT".to_vec();
        clause.extend(conflict_target((*plan).arbiterIndexes, root));
        clause.extend(b" DO UPDATE SET ");
        clause.extend(&name);
        let leaf = alias.unwrap_or(ALIAS).to_string_lossy();
        clause.extend(format!(" = {leaf}.").as_bytes());
        clause.extend(&name);
        clause.extend(format!(" WHERE shardman.is_first_change({leaf}.xmin, {leaf}.cmin, $1) AND shardman.note_conflict({leaf}.ctid, excluded.*)").as_bytes());
        OnConflict { clause, has_alias: alias.is_none(), parameters: 1 }
    }
}

/// `(columns) WHERE predicate` of the arbiters; nothing if there are none. Several
/// have the same columns and expressions; one without a predicate speaks for all.
unsafe fn conflict_target(arbiters: *mut pg_sys::List, root: pg_sys::Relation) -> Vec<u8> {
    // SAFETY: the plan's list of indexes of `root`.
    unsafe {
        let mut chosen: Option<(pg_sys::Oid, Vec<u8>)> = None;
        for index in oids(arbiters) {
            let relation = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            let predicate = pg_sys::RelationGetIndexPredicate(relation);
            let predicate = if predicate.is_null() {
                Vec::new()
            } else {
                let name = (*(*root).rd_rel).relname.data.as_ptr();
                let context = pg_sys::deparse_context_for(name, (*root).rd_id);
                let whole = pg_sys::make_ands_explicit(predicate);
                printed(|| pg_sys::deparse_expression(whole.cast(), context, false, false))
            };
            pg_sys::index_close(relation, pg_sys::AccessShareLock as i32);
            if chosen.is_none() || predicate.is_empty() {
                chosen = Some((index, predicate));
            }
        }
        let Some((index, predicate)) = chosen else { return Vec::new() };
        let columns = printed(|| pg_sys::pg_get_indexdef_columns(index, false));
        let mut target = [b" (", columns.as_slice(), b")"].concat();
        if !predicate.is_empty() {
            target.extend(b" WHERE (");
            target.extend(predicate);
            target.push(b')');
        }
        target
    }
}

/// What one of PostgreSQL's printers writes with qualified names and exact constants.
///
/// SAFETY: `print` returns a C string.
unsafe fn printed(print: impl FnOnce() -> *mut c_char) -> Vec<u8> {
    let modes = TransmissionModes::enter(Some("pg_catalog"));
    let text = print();
    modes.leave();
    // SAFETY: `print` returns a C string.
    unsafe { bytes_of(text) }
}

struct Printer<'a> {
    /// The context for PostgreSQL's printer.
    context: *mut pg_sys::List,
    /// The parent's number in the plan's range table.
    target: i32,
    there: Placement,
    parameters: &'a mut Parameters,
}

impl Printer<'_> {
    /// SAFETY: `expression` is a valid expression of the plan.
    unsafe fn expression(&mut self, expression: *mut Node) -> Result<Vec<u8>, NotShippable> {
        // SAFETY: `expression` is a valid expression of the plan; a copy is changed and printed.
        unsafe {
            let copy: *mut Node = pg_sys::copyObjectImpl(expression.cast()).cast();
            if walk_expression(copy, |node, tag| renumber(node, tag, self.target)) {
                return Err(NotShippable { reason: "it refers to a whole row or a system column" });
            }
            // A value of the user's type has the column's type on the remote side, too.
            let is_foreign_value = (*copy).type_ == NodeTag::T_Const
                && !is_builtin((*copy.cast::<pg_sys::Const>()).consttype);
            if is_foreign_value {
                let value = self.parameters.value(copy);
                return Ok(printed(|| {
                    pg_sys::deparse_expression(value, self.context, true, false)
                }));
            }
            let copy = fixed_to_parameters(copy, self.parameters);
            // A column as it is needs no operator, and may be of any type.
            if (*copy).type_ != NodeTag::T_Var {
                let both = pg_sys::bms_add_member(pg_sys::bms_make_singleton(1), 2);
                is_shippable_grouped(copy, both, self.there)?;
            }
            let copy = replace_nodes(copy, |node, tag| {
                (tag == NodeTag::T_Param).then(|| typed_as_base(node))
            });
            show_casts(copy);
            Ok(printed(|| pg_sys::deparse_expression(copy, self.context, true, false)))
        }
    }
}

/// Gives a Var the number of one of the two entries, in place. Finds a Var that is not a column of theirs.
unsafe fn renumber(node: *mut Node, tag: NodeTag, target: i32) -> Step {
    if tag != NodeTag::T_Var {
        return Step::Enter;
    }
    // SAFETY: the node is part of a copy of our own; the cast follows the tag.
    let variable = unsafe { &mut *node.cast::<pg_sys::Var>() };
    variable.varno = match variable.varno {
        number if number == target => 1,
        pg_sys::INNER_VAR => 2,
        _ => return Step::Found,
    };
    variable.varnosyn = 0;
    variable.varattnosyn = 0;
    Step::found_if(variable.varattno <= 0)
}

/// Copies an expression with everything that is the same for all rows taken out.
unsafe fn fixed_to_parameters(expression: *mut Node, parameters: &mut Parameters) -> *mut Node {
    // SAFETY: `expression` is valid and our own copy.
    unsafe {
        replace_nodes(expression, |node, tag| {
            let is_fixed = is_value(tag)
                && !pg_sys::contain_var_clause(node)
                && !pg_sys::contain_volatile_functions(node)
                && !pg_sys::contain_subplans(node)
                && !has_placeholder(node);
            is_fixed.then(|| parameters.value(node))
        })
    }
}

/// Kinds of expressions that have a value of their own wherever they stand, but
/// constants, which may be part of the syntax.
fn is_value(tag: NodeTag) -> bool {
    matches!(
        tag,
        NodeTag::T_Param
            | NodeTag::T_FuncExpr
            | NodeTag::T_OpExpr
            | NodeTag::T_SQLValueFunction
            | NodeTag::T_CoalesceExpr
            | NodeTag::T_CoerceViaIO
            | NodeTag::T_MinMaxExpr
            | NodeTag::T_BoolExpr
            | NodeTag::T_ScalarArrayOpExpr
            | NodeTag::T_NullTest
    )
}

/// Two entries with the parent's columns, of the kind whose names PostgreSQL
/// takes as they are given.
unsafe fn context(root: pg_sys::Relation) -> *mut pg_sys::List {
    // SAFETY: nodes made here; the descriptor is the open relation's.
    unsafe {
        let (mut table, mut names) = (null_mut(), null_mut());
        for alias in [ALIAS.to_owned(), CString::from(c"excluded")] {
            let mut columns = null_mut();
            for attribute in compat::attributes((*root).rd_att) {
                // An empty name is that of a dropped column.
                let name =
                    if attribute.attisdropped { Vec::new() } else { name_of(&attribute.attname) };
                columns = pg_sys::lappend(columns, string_node(&name).cast());
            }
            let alias = pg_sys::pstrdup(alias.as_ptr());
            let entry: *mut pg_sys::RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
            (*entry).rtekind = pg_sys::RTEKind::RTE_CTE;
            (*entry).ctename = alias;
            (*entry).eref = pg_sys::makeAlias(alias, columns);
            table = pg_sys::lappend(table, entry.cast());
            names = pg_sys::lappend(names, alias.cast());
        }
        let statement: *mut pg_sys::PlannedStmt = make_node(NodeTag::T_PlannedStmt);
        (*statement).rtable = table;
        pg_sys::deparse_context_for_plan_tree(statement, names)
    }
}
