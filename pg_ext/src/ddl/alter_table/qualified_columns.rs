//! Columns that a new CHECK constraint or generated column qualifies with the table's name.
//!
//! PostgreSQL analyses such an expression again for each partition, where that name is unknown. So it is left out.
#![allow(unsafe_code)]

use pg::lists::cells;
use pg::nodes::is_a;
use pg::strings::text_of;
use pgrx::pg_sys::{self, AlterTableStmt, ColumnRef, Constraint, NodeTag};

use crate::ddl::common::parse_tree::column_references;

/// The references of the form `table.column`.
///
/// # Safety
/// `statement` is valid, as the grammar makes it.
pub unsafe fn find(statement: *mut AlterTableStmt) -> Vec<*mut ColumnRef> {
    let mut found: Vec<*mut ColumnRef> = Vec::new();
    // SAFETY: the casts follow the commands' kinds. All fields of a reference but the last are strings.
    unsafe {
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            let constraints: Vec<*mut Constraint> = match (*command).subtype {
                pg_sys::AlterTableType::AT_AddConstraint => vec![(*command).def.cast()],
                pg_sys::AlterTableType::AT_AddColumn => {
                    cells((*(*command).def.cast::<pg_sys::ColumnDef>()).constraints).collect()
                }
                _ => continue,
            };
            for constraint in constraints {
                found.extend(column_references((*constraint).raw_expr));
            }
        }
        found.retain(|reference| {
            match Vec::from_iter(cells::<pg_sys::String>((**reference).fields))[..] {
                [table, column] => {
                    is_a(column.cast(), NodeTag::T_String)
                        && text_of((*table).sval) == text_of((*(*statement).relation).relname)
                }
                _ => false,
            }
        });
    }
    found
}

/// Takes the table's name out of those references.
///
/// # Safety
/// `statement` is valid, as the grammar makes it, and may be modified.
pub unsafe fn unqualify(statement: *mut AlterTableStmt) {
    // SAFETY: each of the references has two fields.
    unsafe {
        find(statement)
            .into_iter()
            .for_each(|it| (*it).fields = pg_sys::list_delete_first((*it).fields))
    }
}
