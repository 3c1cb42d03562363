//! Columns that a new CHECK constraint or generated column qualifies with the table's name.
//!
//! PostgreSQL analyses such an expression again for each partition, where that name is unknown. So it is left out.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::lists::cells;
use pg::strings::text_of;
use pgrx::pg_sys::{self, AlterTableStmt, ColumnRef, Constraint, Node, NodeTag};
use pgrx::{is_a, pg_guard};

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
                collect((*constraint).raw_expr, (&raw mut found).cast());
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

/// Adds the column references of a raw expression to the vector that `found` points to.
#[pg_guard]
unsafe extern "C-unwind" fn collect(node: *mut Node, found: *mut c_void) -> bool {
    // SAFETY: `find` passes its vector, and the walker accepts null.
    unsafe {
        if is_a(node, NodeTag::T_ColumnRef) {
            (*found.cast::<Vec<*mut ColumnRef>>()).push(node.cast());
        }
        pg_sys::raw_expression_tree_walker(node, Some(collect), found)
    }
}
