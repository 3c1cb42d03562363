//! The values that ALTER TABLE computes for existing rows, from the default of a new column or from USING.
//!
//! Each node does that for its own rows, in a session of its own. So the parts of an expression that
//! have one value for all rows, and may have another one in another session, are computed in the
//! client's, and every node runs the statement with constants in their places.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::ptr::null_mut;

use cluster::ddl::{ComputedValue, ObjectAddress};
use cluster::identifier::quote_identifier;
use fdw::{TransmissionModes, is_stored_as_oid};
use pg::compat::owns_relation;
use pg::lists::{cells, list_of};
use pg::relation::{qualified_name, relation_of};
use pg::strings::text_of;
use pg::walk::{Step, replace_nodes, walk_expression};
use pg::{Report, functions, length_checks, nodes, syscache};
use pgrx::pg_sys::{AlterTableCmd, AlterTableStmt, ColumnDef, Node, NodeTag, Oid};
use pgrx::prelude::*;

use super::{node_dependence, qualified_columns};
use crate::catalog::own_work::OwnWork;
use crate::catalog::used_objects::add_used;
use crate::catalog::{check_printable, oids};

thread_local! {
    static RECEIVED: Cell<Vec<ComputedValue>> = const { Cell::new(Vec::new()) };
}

/// The result of analysing the defaults and USING expressions of an ALTER TABLE.
#[derive(Default)]
pub struct Values {
    /// The expressions in which parts were replaced by constants.
    pub computed: Vec<ComputedValue>,
    /// The columns whose values still depend on the node.
    pub of_each_node: Vec<NodeDependent>,
    /// The columns whose values come from volatile functions, so that copies of a row get different ones.
    pub drawn: Vec<String>,
    /// The user-defined objects that every node needs to compute the values.
    pub used: BTreeSet<ObjectAddress>,
}

impl Values {
    /// Whether two nodes may come to different values for the same row.
    pub fn may_differ(&self) -> bool {
        !self.of_each_node.is_empty() || !self.drawn.is_empty()
    }
}

/// A column for which a node would compute other values than the client's session.
pub struct NodeDependent {
    /// The column's name.
    pub column: String,
    /// A sentence that says why the values would differ.
    reason: String,
}

impl NodeDependent {
    /// The error where the values cannot be made equal afterwards.
    pub fn refusal(&self) -> Report {
        Report::not_supported(format!("cannot compute the values of column \"{}\" on other nodes", self.column),
        )
        .detail(self.reason.clone())
        .hint("Add a column without a default and fill it by UPDATE. Declare a function IMMUTABLE if it depends on its arguments alone.")
    }
}

/// Evaluates the session-dependent parts of the statement's expressions. Other errors are left for PostgreSQL to
/// report.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about `rel`, parsed from the C string `query`.
#[allow(non_upper_case_globals)]
pub unsafe fn compute(
    statement: *mut AlterTableStmt,
    query: *const std::ffi::c_char,
    rel: Oid,
) -> Result<Values, Report> {
    use pg_sys::AlterTableType::{AT_AddColumn, AT_AlterColumnType, AT_ColumnDefault};
    let mut values = Values::default();
    if !owns_relation(rel) {
        return Ok(values);
    }
    // SAFETY: `statement` is a valid AlterTableStmt; both kinds of commands have a ColumnDef.
    unsafe {
        let commands: Vec<_> = cells::<AlterTableCmd>((*statement).cmds).collect();
        for (at, &command) in commands.iter().enumerate() {
            let column: *mut ColumnDef = (*command).def.cast();
            let (name, expression) = match (*command).subtype {
                AT_AddColumn if is_added(rel, &commands, at) => {
                    (text_of((*column).colname), analyse_default(column))
                }
                AT_AlterColumnType => {
                    (text_of((*command).name), analyse_using(rel, command, query))
                }
                _ => continue,
            };
            if constraint_of(column, pg_sys::ConstrType::CONSTR_IDENTITY).is_some() {
                let reason = "Each node would number its rows by itself.".to_owned();
                values.of_each_node.push(NodeDependent { column: name.clone(), reason });
            }
            let Some(expression) = expression else { continue };
            oids::check_quoted(expression, &text_of(query))?;
            let expression =
                functions::spell_out_defaults(pg_sys::copyObjectImpl(expression.cast()).cast());
            let folded = replace_nodes(expression, |node, _| fold(node));
            if oids::looks_up_oid(folded) {
                // The other nodes of a replicated table could fail before they get this node's values.
                let reason = oids::OTHER_OID.to_owned();
                return Err(NodeDependent { column: name, reason }.refusal());
            }
            add_used(folded, &mut values.used);
            let reason = node_dependence::node_dependence(folded);
            let of_each_node = reason.map(|reason| NodeDependent { column: name.clone(), reason });
            values.of_each_node.extend(of_each_node);
            if pg_sys::contain_volatile_functions(folded) {
                values.drawn.push(name.clone());
            }
            if !pg_sys::equal(folded.cast(), expression.cast()) {
                let has_no_default = (*command).subtype == AT_AddColumn
                    && constraint_of(column, pg_sys::ConstrType::CONSTR_DEFAULT).is_none()
                    && !names_column(&commands, AT_ColumnDefault, &name);
                values.computed.push(ComputedValue {
                    command: at,
                    expression: print(folded, rel)?,
                    without_default: has_no_default.then_some(name),
                });
            }
        }
        if values.may_differ() {
            // A new generated column may be computed from the columns that differ.
            let added = commands.iter().filter(|it| (***it).subtype == AT_AddColumn);
            let generated = added
                .map(|it| (**it).def.cast::<ColumnDef>())
                .filter(|it| constraint_of(*it, pg_sys::ConstrType::CONSTR_GENERATED).is_some());
            values.drawn.extend(generated.map(|it| text_of((*it).colname)));
        }
    }
    Ok(values)
}

/// Whether a command of this kind is about the column.
///
/// SAFETY: the commands are valid, and those of that kind have a name.
unsafe fn names_column(
    commands: &[*mut AlterTableCmd],
    kind: pg_sys::AlterTableType::Type,
    column: &str,
) -> bool {
    // SAFETY: `commands` point to valid AlterTableCmds.
    commands.iter().any(|it| unsafe { (**it).subtype == kind && text_of((**it).name) == column })
}

/// Whether the ADD COLUMN at this place finds no column of its name. Columns are dropped first.
///
/// SAFETY: the commands are valid.
unsafe fn is_added(rel: Oid, commands: &[*mut AlterTableCmd], at: usize) -> bool {
    use pg_sys::AlterTableType::{AT_AddColumn, AT_DropColumn};
    // SAFETY: `commands` point to valid AlterTableCmds; ADD COLUMN has a ColumnDef.
    unsafe {
        let name_of = |command: *mut AlterTableCmd| (*(*command).def.cast::<ColumnDef>()).colname;
        let name = text_of(name_of(commands[at]));
        let mut earlier = commands[..at].iter().filter(|it| (***it).subtype == AT_AddColumn);
        !earlier.any(|it| text_of(name_of(*it)) == name)
            && (pg_sys::get_attnum(rel, name_of(commands[at])) == 0
                || names_column(commands, AT_DropColumn, &name))
    }
}

/// SAFETY: `column` is valid, as the grammar makes it.
unsafe fn constraint_of(
    column: *mut ColumnDef,
    kind: pg_sys::ConstrType::Type,
) -> Option<*mut pg_sys::Constraint> {
    // SAFETY: `column` is a valid ColumnDef; the list has Constraints.
    unsafe { cells::<pg_sys::Constraint>((*column).constraints).find(|it| (**it).contype == kind) }
}

/// The column's type and type modifier; `None` if the type does not exist.
///
/// SAFETY: `column` is valid, as the grammar makes it.
unsafe fn type_of(column: *mut ColumnDef) -> Option<(Oid, i32)> {
    let (mut kind, mut modifier) = (pg_sys::InvalidOid, -1);
    // SAFETY: `column` is a valid ColumnDef.
    unsafe {
        let name = (*column).typeName;
        if pg_sys::LookupTypeNameOid(null_mut(), name, true) == pg_sys::InvalidOid {
            return None;
        }
        pg_sys::typenameTypeIdAndMod(null_mut(), name, &raw mut kind, &raw mut modifier);
    }
    Some((kind, modifier))
}

/// The default of a new column, which may be that of its type.
///
/// SAFETY: `column` is valid, as the grammar makes it.
unsafe fn analyse_default(column: *mut ColumnDef) -> Option<*mut Node> {
    use pg_sys::ConstrType::{CONSTR_DEFAULT, CONSTR_GENERATED, CONSTR_IDENTITY};
    // SAFETY: `column` is a valid ColumnDef. The analysis changes its input, so it gets a copy.
    unsafe {
        if constraint_of(column, CONSTR_GENERATED)
            .or(constraint_of(column, CONSTR_IDENTITY))
            .is_some()
        {
            return None;
        }
        let (kind, modifier) = type_of(column)?;
        let default = match constraint_of(column, CONSTR_DEFAULT) {
            Some(own) => {
                let raw = pg_sys::copyObjectImpl((*own).raw_expr.cast()).cast();
                let state = pg_sys::make_parsestate(null_mut());
                pg_sys::cookDefault(state, raw, kind, modifier, (*column).colname, 0)
            }
            None => pg_sys::get_typdefault(kind),
        };
        (!default.is_null()).then_some(default)
    }
}

/// The expression that converts a column to its new type, as `ATPrepAlterColumnType()` builds it.
///
/// SAFETY: `command` is a valid ALTER COLUMN TYPE about `rel`; `query` is its text, or null.
pub(super) unsafe fn analyse_using(
    rel: Oid,
    command: *mut AlterTableCmd,
    query: *const std::ffi::c_char,
) -> Option<*mut Node> {
    // SAFETY: `command` is a valid AlterTableCmd. The analysis changes its input, so it gets a copy.
    unsafe {
        let column: *mut ColumnDef = (*command).def.cast();
        let number = pg_sys::get_attnum(rel, (*command).name);
        let (kind, modifier) = type_of(column).filter(|_| number > 0)?;
        let state = pg_sys::make_parsestate(null_mut());
        (*state).p_sourcetext = query;
        let value = if (*column).raw_default.is_null() {
            let (old, modifier, collation) = syscache::column_typing(rel, number);
            pg_sys::makeVar(1, number, old, modifier, collation, 0).cast()
        } else {
            let lock = pg_sys::AccessShareLock as i32;
            let table = pg_sys::relation_open(rel, lock);
            let item =
                pg_sys::addRangeTableEntryForRelation(state, table, lock, null_mut(), false, true);
            pg_sys::addNSItemToQuery(state, item, false, true, true);
            let raw = pg_sys::copyObjectImpl((*column).raw_default.cast()).cast();
            let place = pg_sys::ParseExprKind::EXPR_KIND_ALTER_COL_TRANSFORM;
            let value = pg_sys::transformExpr(state, raw, place);
            pg_sys::relation_close(table, lock);
            value
        };
        let value = pg_sys::coerce_to_target_type(
            state,
            value,
            pg_sys::exprType(value),
            kind,
            modifier,
            pg_sys::CoercionContext::COERCION_ASSIGNMENT,
            pg_sys::CoercionForm::COERCE_IMPLICIT_CAST,
            -1,
        );
        pg_sys::assign_expr_collations(state, value);
        (!value.is_null()).then_some(value)
    }
}

/// The constant for a part of an expression that depends on the session but not on the row.
unsafe fn fold(node: *mut Node) -> Option<*mut Node> {
    // SAFETY: `node` is valid. The planner gets a copy.
    unsafe {
        if !may_become_constant(node) {
            return None;
        }
        let planned = pg_sys::expression_planner(pg_sys::copyObjectImpl(node.cast()).cast());
        // Only the planned expression contains the bodies of SQL functions.
        let is_of_session = pg_sys::contain_mutable_functions(node)
            || pg_sys::contain_mutable_functions(planned.cast())
            || has_oid(node);
        (is_of_session && !pg_sys::contain_volatile_functions(planned.cast())).then(|| {
            let (kind, modifier) = (pg_sys::exprType(node), pg_sys::exprTypmod(node));
            pg_sys::evaluate_expr(planned, kind, modifier, pg_sys::exprCollation(node)).cast()
        })
    }
}

/// Whether a node has one value for all rows that can be written as a constant. The cast to a domain
/// stays, since its constraints fail only if there are rows.
///
/// SAFETY: `node` is a valid part of an expression.
unsafe fn may_become_constant(node: *mut Node) -> bool {
    use NodeTag::*;
    // SAFETY: `node` is a valid expression; these tags are those of whole expressions, which have a type.
    unsafe {
        matches!(
            (*node).type_,
            T_FuncExpr
                | T_OpExpr
                | T_DistinctExpr
                | T_NullIfExpr
                | T_ScalarArrayOpExpr
                | T_SQLValueFunction
                | T_CoerceViaIO
                | T_RelabelType
                | T_ArrayCoerceExpr
                | T_CaseExpr
                | T_CoalesceExpr
        ) && pg_sys::get_typtype(pg_sys::exprType(node)) as u8 != pg_sys::TYPTYPE_PSEUDO
            && !pg_sys::contain_var_clause(node)
            && !pg_sys::contain_volatile_functions(node)
            && !nodes::has_placeholder(node)
    }
}

/// Whether an expression has a value like `'t'::regclass`, which is another number on each node.
unsafe fn has_oid(expression: *mut Node) -> bool {
    use NodeTag::{T_Const, T_FuncExpr, T_RelabelType};
    // SAFETY: `expression` is valid; nodes of these tags have a type.
    unsafe {
        walk_expression(expression, |node, tag| {
            Step::found_if(
                matches!(tag, T_Const | T_FuncExpr | T_RelabelType)
                    && fdw::find_within(pg_sys::exprType(node), &is_stored_as_oid).is_some(),
            )
        })
    }
}

/// SAFETY: `expression` is analysed, and its columns are those of `rel`.
unsafe fn print(expression: *mut Node, rel: Oid) -> Result<String, Report> {
    // SAFETY: `expression` is a valid expression; only a copy is changed.
    unsafe {
        let expression = pg_sys::copyObjectImpl(expression.cast()).cast();
        length_checks::spell_out_length_checks(pg_sys::strip_implicit_coercions(expression));
        check_printable(expression)?;
        let modes = TransmissionModes::enter(None);
        let context = pg_sys::deparse_context_for(pg_sys::get_rel_name(rel), rel);
        let printed = text_of(pg_sys::deparse_expression(expression, context, false, false));
        modes.leave();
        Ok(printed)
    }
}

/// Parses an expression that `print` has produced.
fn parse(expression: &str) -> Result<*mut Node, Report> {
    let query = CString::new(format!("SELECT ({expression})")).map_err(|_| does_not_fit())?;
    let modes = TransmissionModes::enter(None);
    // SAFETY: the text begins with SELECT and a parenthesis, so its first statement is a
    // SelectStmt, whose list has ResTargets.
    let parsed = unsafe {
        let all = pg_sys::raw_parser(query.as_ptr(), pg_sys::RawParseMode::RAW_PARSE_DEFAULT);
        cells::<pg_sys::RawStmt>(all).next().and_then(|raw| {
            let targets = (*(*raw).stmt.cast::<pg_sys::SelectStmt>()).targetList;
            cells::<pg_sys::ResTarget>(targets).next().map(|target| (*target).val)
        })
    };
    modes.leave();
    parsed.ok_or_else(does_not_fit)
}

fn does_not_fit() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "could not put a computed value into ALTER TABLE",
    )
}

/// Whether [`substitute_values`] has anything to do.
///
/// # Safety
/// `statement` is a valid AlterTableStmt.
pub unsafe fn needs_rewrite(statement: *mut AlterTableStmt, computed: &[ComputedValue]) -> bool {
    // SAFETY: `statement` is a valid AlterTableStmt.
    !computed.is_empty()
        || unsafe {
            !with_using(statement).is_empty() || !qualified_columns::find(statement).is_empty()
        }
}

/// SAFETY: `statement` is a valid AlterTableStmt.
unsafe fn with_using(statement: *mut AlterTableStmt) -> Vec<*mut AlterTableCmd> {
    // SAFETY: `statement` is a valid AlterTableStmt; ALTER COLUMN TYPE has a ColumnDef.
    unsafe {
        cells::<AlterTableCmd>((*statement).cmds)
            .filter(|it| (**it).subtype == pg_sys::AlterTableType::AT_AlterColumnType)
            .filter(|it| !(*(**it).def.cast::<ColumnDef>()).raw_default.is_null())
            .collect()
    }
}

/// PostgreSQL analyses USING again for each partition, and fails on what the first analysis has
/// left of `f(a) IS NULL` or of named arguments. So it gets the expressions analysed.
///
/// SAFETY: `statement` is a valid AlterTableStmt that may be modified.
unsafe fn analyse_once(statement: *mut AlterTableStmt) {
    // SAFETY: `statement` is a valid AlterTableStmt; ALTER COLUMN TYPE has a ColumnDef.
    unsafe {
        let rel = relation_of((*statement).relation);
        let Some(rel) = rel.filter(|rel| owns_relation(*rel)) else { return };
        for command in with_using(statement) {
            if let Some(value) = analyse_using(rel, command, std::ptr::null()) {
                let column: *mut ColumnDef = (*command).def.cast();
                ((*column).raw_default, (*column).cooked_default) = (null_mut(), value);
            }
        }
    }
}

/// Puts the computed values into the statement. A new column gets its own default after the rows are filled.
///
/// # Safety
/// `statement` is a valid AlterTableStmt that may be modified.
#[allow(non_upper_case_globals)]
pub unsafe fn substitute_values(
    statement: *mut AlterTableStmt,
    computed: &[ComputedValue],
) -> Result<(), Report> {
    use pg_sys::AlterTableType::{AT_AddColumn, AT_AlterColumnType, AT_ColumnDefault};
    use pg_sys::ConstrType::CONSTR_DEFAULT;
    // SAFETY: `statement` is a valid AlterTableStmt; both kinds of commands have a ColumnDef. New nodes are zeroed and
    // tagged.
    unsafe {
        let mut commands: Vec<_> = cells::<AlterTableCmd>((*statement).cmds).collect();
        // Work backwards, so that the positions of the remaining commands stay valid.
        for value in computed.iter().rev() {
            let command = *commands.get(value.command).ok_or_else(does_not_fit)?;
            let (column, raw) = ((*command).def.cast::<ColumnDef>(), parse(&value.expression)?);
            match (*command).subtype {
                AT_AlterColumnType => (*column).raw_default = raw,
                AT_AddColumn => match constraint_of(column, CONSTR_DEFAULT) {
                    Some(own) => {
                        let mut set = PgBox::<AlterTableCmd>::alloc_node(NodeTag::T_AlterTableCmd);
                        (set.subtype, set.name) = (AT_ColumnDefault, (*column).colname);
                        set.def = std::mem::replace(&mut (*own).raw_expr, raw);
                        commands.insert(value.command + 1, set.into_pg());
                    }
                    None => {
                        let mut new =
                            PgBox::<pg_sys::Constraint>::alloc_node(NodeTag::T_Constraint);
                        (new.contype, new.raw_expr, new.location) = (CONSTR_DEFAULT, raw, -1);
                        (*column).constraints =
                            pg_sys::lappend((*column).constraints, new.into_pg().cast());
                    }
                },
                _ => return Err(does_not_fit()),
            }
        }
        (*statement).cmds = list_of(commands);
        analyse_once(statement);
        qualified_columns::unqualify(statement);
    }
    Ok(())
}

/// After the statement, new columns that had no default of their own lose the one that they were given.
pub fn drop_temporary_defaults(rel: Oid, computed: &[ComputedValue]) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    for column in computed.iter().filter_map(|value| value.without_default.as_deref()) {
        let (table, column) = (qualified_name(rel), quote_identifier(column));
        Spi::run(&format!("ALTER TABLE {table} ALTER COLUMN {column} DROP DEFAULT"))?;
    }
    Ok(())
}

/// While alive, the next ALTER TABLE is another node's, which has computed these values for it.
pub struct Received(());

impl Received {
    /// Stores the values that the coordinator has sent.
    pub fn begin(computed: &[ComputedValue]) -> Self {
        RECEIVED.set(computed.to_vec());
        Received(())
    }

    /// Takes the stored values, so that only one statement uses them.
    pub fn take() -> Vec<ComputedValue> {
        RECEIVED.take()
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        RECEIVED.take();
    }
}
