//! Classifies statements by their effect on rows. One that can fail because of rows, or destroy some, cannot be
//! replayed later by a node that is down. Replicas can follow one that has the same effect on every copy.
#![allow(unsafe_code)]

use cluster::ddl::{Coverage, Rows};
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::prelude::*;

/// Whether a statement needs every node.
///
/// # Safety
/// `statement` is a valid utility statement of the kind `coverage`.
pub unsafe fn needs_every_node(statement: *mut pg_sys::Node, coverage: &Coverage) -> bool {
    use pg_sys::NodeTag::*;
    // SAFETY: `statement` is a valid utility statement; the cast follows the tag.
    unsafe {
        match (*statement).type_ {
            // These touch no rows, whatever the kind of object.
            T_RenameStmt | T_AlterOwnerStmt | T_AlterObjectSchemaStmt => false,
            T_AlterTableStmt => {
                let commands = (*statement.cast::<pg_sys::AlterTableStmt>()).cmds;
                cells::<pg_sys::AlterTableCmd>(commands).any(|command| touches_rows(command))
            }
            _ => coverage.rows() == Rows::Touched,
        }
    }
}

/// Whether an ALTER TABLE may drop foreign keys, also to add them again.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn may_drop_keys(statement: *mut pg_sys::AlterTableStmt) -> bool {
    use pg_sys::AlterTableType::{AT_AlterColumnType, AT_DropColumn, AT_DropConstraint};
    // SAFETY: `statement` is a valid AlterTableStmt; the grammar makes a list of commands.
    unsafe {
        cells::<pg_sys::AlterTableCmd>((*statement).cmds).any(|it| {
            [AT_AlterColumnType, AT_DropColumn, AT_DropConstraint].contains(&(*it).subtype)
        })
    }
}

/// Whether the rows that are there before an ALTER TABLE could just as well be inserted after it.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(non_upper_case_globals)]
pub unsafe fn takes_present_rows(statement: *mut pg_sys::Node) -> bool {
    use pg_sys::AlterTableType::*;
    // SAFETY: the cast follows the tag; the grammar makes a list of commands, and a Constraint for ADD CONSTRAINT.
    unsafe {
        (*statement).type_ == pg_sys::NodeTag::T_AlterTableStmt
            && cells::<pg_sys::AlterTableCmd>((*statement.cast::<pg_sys::AlterTableStmt>()).cmds)
                .all(|it| match (*it).subtype {
                    AT_AddConstraint => !(*(*it).def.cast::<pg_sys::Constraint>()).skip_validation,
                    AT_ClusterOn | AT_ColumnDefault | AT_SetNotNull | AT_SetStatistics => true,
                    _ => is_about_the_table(it),
                })
    }
}

/// What an ALTER TABLE means for copies of the table's rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ForCopies {
    /// The copies are not affected.
    Nothing,
    /// The statement has the same effect when it is run on the copies.
    TheSame,
    /// The copies would get other values, or could no longer identify changed rows.
    Rebuild,
}

/// What a statement with the tag ALTER TABLE means for copies of the table's rows.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn for_copies(statement: *mut pg_sys::Node) -> ForCopies {
    use pg_sys::ObjectType::{OBJECT_COLUMN, OBJECT_TABCONSTRAINT};
    // SAFETY: `statement` is a valid utility statement; the cast follows the tag.
    unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_AlterTableStmt => {
                let list = (*statement.cast::<pg_sys::AlterTableStmt>()).cmds;
                let commands = || cells::<pg_sys::AlterTableCmd>(list);
                // Columns and keys change under the strongest lock only.
                if pg_sys::AlterTableGetLockLevel(list) < pg_sys::AccessExclusiveLock as i32
                    || commands().all(|command| is_about_the_table(command))
                {
                    ForCopies::Nothing
                } else if commands().all(|command| does_the_same_everywhere(command)) {
                    ForCopies::TheSame
                } else {
                    ForCopies::Rebuild
                }
            }
            pg_sys::NodeTag::T_RenameStmt
                if [OBJECT_COLUMN, OBJECT_TABCONSTRAINT]
                    .contains(&(*statement.cast::<pg_sys::RenameStmt>()).renameType) =>
            {
                ForCopies::TheSame
            }
            _ => ForCopies::Nothing,
        }
    }
}

/// SAFETY: `command` is valid, as the grammar makes it.
#[allow(non_upper_case_globals)]
unsafe fn does_the_same_everywhere(command: *mut pg_sys::AlterTableCmd) -> bool {
    use pg_sys::AlterTableType::*;
    use pg_sys::ConstrType::{CONSTR_DEFAULT, CONSTR_IDENTITY};
    // SAFETY: `command` is a valid AlterTableCmd; ADD COLUMN and ALTER TYPE have a ColumnDef.
    unsafe {
        let column: *mut pg_sys::ColumnDef = (*command).def.cast();
        match (*command).subtype {
            // A domain may have a default. A serial column has no type that can be looked up.
            AT_AddColumn => {
                !is_domain((*column).typeName)
                    && cells::<pg_sys::Constraint>((*column).constraints).all(|it| {
                        (*it).contype != CONSTR_IDENTITY
                            && ((*it).contype != CONSTR_DEFAULT || is_plain((*it).raw_expr))
                    })
            }
            AT_AlterColumnType => {
                (*column).raw_default.is_null() || is_plain((*column).raw_default)
            }
            AT_ReplicaIdentity | AT_SetTableSpace => false,
            _ => true,
        }
    }
}

/// Whether a part of ALTER TABLE concerns the table's owner, triggers, policies or replica identity,
/// which its partitions do not inherit.
///
/// SAFETY: `command` is valid.
#[allow(non_upper_case_globals)]
unsafe fn is_about_the_table(command: *mut pg_sys::AlterTableCmd) -> bool {
    use pg_sys::AlterTableType::*;
    // SAFETY: `command` is a valid AlterTableCmd.
    let subtype = unsafe { (*command).subtype };
    matches!(
        subtype,
        AT_ChangeOwner
            | AT_EnableTrig
            | AT_EnableAlwaysTrig
            | AT_EnableReplicaTrig
            | AT_DisableTrig
            | AT_EnableTrigAll
            | AT_DisableTrigAll
            | AT_EnableTrigUser
            | AT_DisableTrigUser
            | AT_EnableRowSecurity
            | AT_DisableRowSecurity
            | AT_ForceRowSecurity
            | AT_NoForceRowSecurity
            | AT_ReplicaIdentity
    )
}

/// SAFETY: `command` is valid, as the grammar makes it.
#[allow(non_upper_case_globals)]
unsafe fn touches_rows(command: *mut pg_sys::AlterTableCmd) -> bool {
    use pg_sys::AlterTableType::*;
    // SAFETY: `command` is a valid AlterTableCmd; ADD COLUMN has a ColumnDef.
    unsafe {
        match (*command).subtype {
            _ if is_about_the_table(command) => false,
            // A column that is NULL in all rows. A default may be volatile, and
            // a domain may have constraints.
            AT_AddColumn => {
                let column: *mut pg_sys::ColumnDef = (*command).def.cast();
                let constraints = cells::<pg_sys::Constraint>((*column).constraints);
                constraints.into_iter().any(|constraint| !is_plain_default(constraint))
                    || (*column).is_not_null
                    || is_domain((*column).typeName)
            }
            AT_ColumnDefault | AT_DropNotNull | AT_SetStatistics | AT_SetOptions
            | AT_ResetOptions | AT_SetStorage | AT_SetCompression => false,
            _ => true,
        }
    }
}

/// Whether a constraint is a default that is the same for all rows, or the no-op constraint NULL.
unsafe fn is_plain_default(constraint: *mut pg_sys::Constraint) -> bool {
    use pg_sys::ConstrType::{CONSTR_DEFAULT, CONSTR_NULL};
    // SAFETY: `constraint` is a Constraint as the grammar makes it.
    unsafe {
        let value = (*constraint).raw_expr;
        match (*constraint).contype {
            CONSTR_DEFAULT if !value.is_null() => is_plain(value),
            other => other == CONSTR_NULL,
        }
    }
}

/// Whether an expression has the same value on every node, as its text shows: a constant, a column, or
/// the time of the transaction, also cast.
///
/// SAFETY: a valid expression, as the grammar makes it.
unsafe fn is_plain(value: *mut pg_sys::Node) -> bool {
    use pg_sys::NodeTag::{T_A_Const, T_ColumnRef, T_FuncCall, T_SQLValueFunction, T_TypeCast};
    // SAFETY: `value` is a valid expression; the cast follows the tag; a function's name is a list of strings.
    unsafe {
        match (*value).type_ {
            T_A_Const | T_ColumnRef | T_SQLValueFunction => true,
            T_TypeCast => is_plain((*value.cast::<pg_sys::TypeCast>()).arg),
            T_FuncCall => {
                let call = &*value.cast::<pg_sys::FuncCall>();
                call.args.is_null() && text_of(pg_sys::NameListToString(call.funcname)) == "now"
            }
            _ => false,
        }
    }
}

/// Whether a type is a domain. Also true if it cannot be looked up, which PostgreSQL will report.
unsafe fn is_domain(name: *mut pg_sys::TypeName) -> bool {
    // SAFETY: `name` is a valid TypeName, and the tuple is read before it is released.
    unsafe {
        let found = pg_sys::LookupTypeName(std::ptr::null_mut(), name, std::ptr::null_mut(), true);
        if found.is_null() {
            return true;
        }
        let oid = pg_sys::typeTypeId(found);
        pg_sys::ReleaseSysCache(found);
        pg_sys::get_typtype(oid) as u8 == pg_sys::TYPTYPE_DOMAIN
    }
}
