//! Statements after which a name or an enum's label stands for something else.
//!
//! PostgreSQL keeps most plans after them, because a plan holds OIDs. A plan for other nodes holds text, and those
//! nodes keep it prepared under that text. After such a statement the text has to be printed and parsed again.

use pgrx::pg_sys::{self, NodeTag, ObjectType};

/// Whether plans for other nodes may be out of date after a statement, though no relation of theirs has changed.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn outdates_plans(statement: *const pg_sys::Node) -> bool {
    // SAFETY: each arm casts to the struct that the statement's tag names.
    let kind = unsafe {
        match (*statement).type_ {
            NodeTag::T_AlterEnumStmt => {
                return !(*statement.cast::<pg_sys::AlterEnumStmt>()).oldVal.is_null();
            }
            NodeTag::T_CreateCastStmt | NodeTag::T_DropOwnedStmt => return true,
            NodeTag::T_RenameStmt => (*statement.cast::<pg_sys::RenameStmt>()).renameType,
            NodeTag::T_AlterObjectSchemaStmt => {
                (*statement.cast::<pg_sys::AlterObjectSchemaStmt>()).objectType
            }
            NodeTag::T_DropStmt => (*statement.cast::<pg_sys::DropStmt>()).removeType,
            _ => return false,
        }
    };
    // PostgreSQL tracks functions, operators, schemas and relations by itself. Fields of rows and
    // users' collations are not named in statements for other nodes.
    matches!(
        kind,
        ObjectType::OBJECT_CAST
            | ObjectType::OBJECT_DOMAIN
            | ObjectType::OBJECT_EXTENSION
            | ObjectType::OBJECT_TSCONFIGURATION
            | ObjectType::OBJECT_TSDICTIONARY
            | ObjectType::OBJECT_TYPE
    )
}

/// Makes this backend rebuild all plans and remote statements, and the others once the transaction commits.
#[allow(unsafe_code)]
pub fn invalidate_plans() {
    // SAFETY: a guarded call within the transaction of a utility statement.
    unsafe { pg_sys::CacheInvalidateRelcacheAll() };
}
