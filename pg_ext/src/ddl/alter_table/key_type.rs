//! ALTER COLUMN TYPE of a distribution column.
//!
//! The rows are converted where they are. Unless each keeps its hash, the same transaction then rebuilds the table.
#![allow(unsafe_code)]

use pg::compat::owns_relation;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::strings::text_of;
use pg::{Report, syscache};
use pgrx::pg_sys::AlterTableType::{
    AT_AddColumn, AT_AddConstraint, AT_AlterColumnType, AT_ValidateConstraint,
};
use pgrx::pg_sys::{self, AlterTableCmd, Node, NodeTag, Oid};

use super::computed_values::analyse_using;
use crate::catalog::distribution_key::key_columns;
use crate::catalog::key_types::hashed_as;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{queries, registry};
use crate::ddl::common::partition_key::check_distribution_type;
use crate::ddl::common::step::{Finish, Step};
use crate::ddl::redistribute;

/// The casts between integer types, which keep a value or fail.
const INTEGER_CASTS: [u32; 6] = [
    pg_sys::F_INT2_INT4,
    pg_sys::F_INT2_INT8,
    pg_sys::F_INT4_INT2,
    pg_sys::F_INT4_INT8,
    pg_sys::F_INT8_INT2,
    pg_sys::F_INT8_INT4,
];

/// Has a table rebuilt after an ALTER TABLE that may leave its rows in the wrong partitions.
///
/// # Safety
/// `statement` is a valid utility statement, and `step` what was decided about it.
pub unsafe fn around(statement: *mut Node, step: Step) -> Result<Step, Report> {
    // SAFETY: the cast follows the tag.
    unsafe {
        // Other nodes get the rebuild from the coordinator.
        if (*statement).type_ != NodeTag::T_AlterTableStmt || OwnWork::is_going_on() {
            return Ok(step);
        }
        let alter = &*statement.cast::<pg_sys::AlterTableStmt>();
        Ok(match (step, misplacing_column(alter)?) {
            (Step::Run { statement, finish }, Some((rel, _))) => {
                let rebuild = move |inner: &Finish| {
                    inner.run().and_then(|()| redistribute::place_rows_again(rel))
                };
                Step::Run { statement, finish: Some(Finish::around(finish, rebuild)) }
            }
            (step, _) => step,
        })
    }
}

/// Refuses an ALTER TABLE that would look for rows while they are in the wrong partitions.
///
/// # Safety
/// `alter` is a valid statement.
pub unsafe fn check(alter: &pg_sys::AlterTableStmt) -> Result<(), Report> {
    // SAFETY: the statement is valid, and is about `rel`.
    unsafe {
        let Some((rel, column)) = misplacing_column(alter)? else { return Ok(()) };
        let Some((why, hint)) = obstacle(rel, alter)? else { return Ok(()) };
        let table = printed_name(rel);
        Err(Report::not_supported(format!(
            "cannot convert distribution column \"{column}\" of {table} in this way"
        ))
        .detail(format!("The new values might belong to other partitions, and {why}."))
        .hint(hint))
    }
}

/// The table and a distribution column of it whose new values may have other hashes.
///
/// SAFETY: `alter` is a valid statement.
unsafe fn misplacing_column(
    alter: &pg_sys::AlterTableStmt,
) -> Result<Option<(Oid, String)>, Report> {
    let mut found = None;
    // SAFETY: ALTER COLUMN TYPE names a column.
    unsafe {
        for command in
            cells::<AlterTableCmd>(alter.cmds).filter(|it| (**it).subtype == AT_AlterColumnType)
        {
            let Some(rel) = relation_of(alter.relation).filter(|rel| owns_relation(*rel)) else {
                break;
            };
            let key = registry()?.table_of(rel).map(key_columns).transpose()?;
            let column = text_of((*command).name);
            if key.is_some_and(|key| key.contains(&column)) && !keeps_hash(rel, command)? {
                found = Some((rel, column));
            }
        }
    }
    Ok(found)
}

/// Why the rows of a table must not be in the wrong partitions while a statement runs, and what to do about it.
///
/// SAFETY: `alter` is a valid statement about `rel`.
unsafe fn obstacle(
    rel: Oid,
    alter: &pg_sys::AlterTableStmt,
) -> Result<Option<(String, &'static str)>, Report> {
    // SAFETY: the list has commands.
    for command in unsafe { cells::<AlterTableCmd>(alter.cmds).map(|it| *it) } {
        if [AT_AddColumn, AT_AddConstraint, AT_ValidateConstraint].contains(&command.subtype) {
            let why = "constraints cannot be checked before the rows have moved";
            return Ok(Some((why.into(), "Give ALTER COLUMN TYPE a statement of its own.")));
        }
        if command.subtype != AT_AlterColumnType {
            continue;
        }
        // SAFETY: such a command names a column.
        let number = unsafe { pg_sys::get_attnum(rel, command.name) };
        let key = queries::look_up_pinned::<String>(
            "SELECT min(conname::text) FROM pg_constraint WHERE contype = 'f'
               AND (conrelid = $1 AND $2 = ANY (conkey) OR confrelid = $1 AND $2 = ANY (confkey))",
            &[rel.into(), number.into()],
        )?;
        if let Some(key) = key {
            let why = format!("foreign key \"{key}\" uses a column that changes");
            return Ok(Some((why, "Drop the foreign key, and add it again afterwards.")));
        }
    }
    Ok(None)
}

/// Whether every value keeps its hash. Refuses a type by which no table can be distributed.
///
/// SAFETY: `command` is a valid ALTER COLUMN TYPE about a column of `rel`.
unsafe fn keeps_hash(rel: Oid, command: *mut AlterTableCmd) -> Result<bool, Report> {
    // SAFETY: such a command has a ColumnDef.
    unsafe {
        // PostgreSQL reports an unknown type or a missing cast.
        let Some(value) = analyse_using(rel, command, std::ptr::null()) else { return Ok(true) };
        let (number, new) = (pg_sys::get_attnum(rel, (*command).name), pg_sys::exprType(value));
        let (old, _, collation) = syscache::column_typing(rel, number);
        let new_collation =
            pg_sys::GetColumnDefCollation(std::ptr::null_mut(), (*command).def.cast(), new);
        check_distribution_type(&text_of((*command).name), new)?;
        Ok(hashed_as(old) == hashed_as(new)
            && new_collation == collation
            // The planner removes the check of a length that no value can exceed.
            && is_value_of(pg_sys::expression_planner(value.cast()).cast(), number))
    }
}

/// Whether an expression equals the column with this number in every row for which it does not fail.
///
/// SAFETY: `node` is a valid expression.
unsafe fn is_value_of(node: *mut Node, number: i16) -> bool {
    // SAFETY: the casts follow the tag, and a cast's function has an argument.
    unsafe {
        let argument: *mut Node = match (*node).type_ {
            NodeTag::T_Var => return (*node.cast::<pg_sys::Var>()).varattno == number,
            NodeTag::T_RelabelType => (*node.cast::<pg_sys::RelabelType>()).arg.cast(),
            NodeTag::T_CoerceToDomain => (*node.cast::<pg_sys::CoerceToDomain>()).arg.cast(),
            NodeTag::T_FuncExpr
                if INTEGER_CASTS.contains(&(*node.cast::<pg_sys::FuncExpr>()).funcid.to_u32()) =>
            {
                pg_sys::list_nth((*node.cast::<pg_sys::FuncExpr>()).args, 0).cast()
            }
            _ => return false,
        };
        is_value_of(argument, number)
    }
}
