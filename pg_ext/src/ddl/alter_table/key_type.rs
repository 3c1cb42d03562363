//! ALTER COLUMN TYPE of a distribution column, which is allowed if every row keeps its hash.
#![allow(unsafe_code)]

use pg::compat::owns_relation;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::strings::text_of;
use pg::{Report, syscache};
use pgrx::pg_sys::{self, AlterTableCmd, Node, NodeTag, Oid};

use super::computed_values::analyse_using;
use crate::catalog::distribution_key::key_columns;
use crate::catalog::key_types::hashed_as;
use crate::catalog::registry;

/// The casts between integer types, which keep a value or fail.
const INTEGER_CASTS: [u32; 6] = [
    pg_sys::F_INT2_INT4,
    pg_sys::F_INT2_INT8,
    pg_sys::F_INT4_INT2,
    pg_sys::F_INT4_INT8,
    pg_sys::F_INT8_INT2,
    pg_sys::F_INT8_INT4,
];

/// Refuses an ALTER TABLE after which rows might belong to other partitions.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn check(statement: *mut Node) -> Result<(), Report> {
    // SAFETY: the cast follows the tag, and ALTER COLUMN TYPE names a column.
    unsafe {
        if (*statement).type_ != NodeTag::T_AlterTableStmt {
            return Ok(());
        }
        let alter = &*statement.cast::<pg_sys::AlterTableStmt>();
        let commands = cells::<AlterTableCmd>(alter.cmds);
        for command in
            commands.filter(|it| (**it).subtype == pg_sys::AlterTableType::AT_AlterColumnType)
        {
            let Some(rel) = relation_of(alter.relation).filter(|rel| owns_relation(*rel)) else {
                break;
            };
            let key = registry()?.table_of(rel).map(key_columns).transpose()?;
            let column = text_of((*command).name);
            if key.is_some_and(|key| key.contains(&column)) && !keeps_hash(rel, command) {
                let table = printed_name(rel);
                return Err(Report::not_supported(format!("cannot convert distribution column \"{column}\" of {table} in this way"))
                    .detail("The new values might belong to other partitions. They stay if an integer type replaces another, or a varchar becomes longer or text.")
                    .hint("Distribute the table by another column with shardman.redistribute_table(), change the type, and distribute it by this one again."));
            }
        }
    }
    Ok(())
}

/// SAFETY: `command` is a valid ALTER COLUMN TYPE about a column of `rel`.
unsafe fn keeps_hash(rel: Oid, command: *mut AlterTableCmd) -> bool {
    // SAFETY: such a command has a ColumnDef.
    unsafe {
        // PostgreSQL reports an unknown type or a missing cast.
        let Some(value) = analyse_using(rel, command, std::ptr::null()) else { return true };
        let (number, new) = (pg_sys::get_attnum(rel, (*command).name), pg_sys::exprType(value));
        let (old, _, collation) = syscache::column_typing(rel, number);
        hashed_as(old) == hashed_as(new)
            && pg_sys::GetColumnDefCollation(std::ptr::null_mut(), (*command).def.cast(), new) == collation
            // The planner removes the check of a length that no value can exceed.
            && is_value_of(pg_sys::expression_planner(value.cast()).cast(), number)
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
