//! SESSION_USER in the place of a role's name. On other nodes it would mean the role that nodes log in with.

use pg::Report;
use pg::lists::cells;
use pgrx::pg_sys::{Node, RoleSpec};
use pgrx::prelude::*;

use super::managed::roles_of;

/// The options whose values are lists of roles.
const OPTIONS: &[&str] = &["addroleto", "rolemembers", "adminmembers", "roles"];

/// Refuses a statement that other nodes are to run, if it names a role by SESSION_USER.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn check(statement: *mut Node) -> Result<(), Report> {
    // SAFETY: the statement is valid, and each of its roles is null or valid.
    let mut roles = unsafe { roles_in(statement).into_iter().filter_map(|role| role.as_ref()) };
    if roles.all(|role| role.roletype != pg_sys::RoleSpecType::ROLESPEC_SESSION_USER) {
        return Ok(());
    }
    Err(Report::not_supported("cannot name a role by SESSION_USER in a statement for all nodes")
        .detail("The sessions between nodes have another session user.")
        .hint("Write the name of the role, or CURRENT_USER."))
}

/// SAFETY: `node` is a valid utility statement.
#[allow(unsafe_code)]
unsafe fn roles_in(node: *mut Node) -> Vec<*mut RoleSpec> {
    use pg_sys::NodeTag::*;
    // SAFETY: each arm casts to the struct that the tag names, and the grammar makes these lists of RoleSpec.
    unsafe {
        match (*node).type_ {
            T_GrantStmt => {
                let grant = &*node.cast::<pg_sys::GrantStmt>();
                cells(grant.grantees).chain([grant.grantor]).collect()
            }
            T_GrantRoleStmt => {
                let grant = &*node.cast::<pg_sys::GrantRoleStmt>();
                cells(grant.grantee_roles).chain([grant.grantor]).collect()
            }
            T_AlterDefaultPrivilegesStmt => {
                let alter = &*node.cast::<pg_sys::AlterDefaultPrivilegesStmt>();
                roles_of(alter.options, OPTIONS).chain(roles_in(alter.action.cast())).collect()
            }
            T_CreateSchemaStmt => {
                let create = &*node.cast::<pg_sys::CreateSchemaStmt>();
                let within = cells(create.schemaElts).flat_map(|element| roles_in(element));
                within.chain([create.authrole]).collect()
            }
            T_ReassignOwnedStmt => {
                let reassign = &*node.cast::<pg_sys::ReassignOwnedStmt>();
                cells(reassign.roles).chain([reassign.newrole]).collect()
            }
            T_AlterRoleStmt => {
                let alter = &*node.cast::<pg_sys::AlterRoleStmt>();
                roles_of(alter.options, OPTIONS).chain([alter.role]).collect()
            }
            T_AlterTableStmt => {
                cells::<pg_sys::AlterTableCmd>((*node.cast::<pg_sys::AlterTableStmt>()).cmds)
                    .map(|command| (*command).newowner)
                    .collect()
            }
            T_CreateRoleStmt => {
                roles_of((*node.cast::<pg_sys::CreateRoleStmt>()).options, OPTIONS).collect()
            }
            T_CreatePolicyStmt => cells((*node.cast::<pg_sys::CreatePolicyStmt>()).roles).collect(),
            T_AlterPolicyStmt => cells((*node.cast::<pg_sys::AlterPolicyStmt>()).roles).collect(),
            T_DropOwnedStmt => cells((*node.cast::<pg_sys::DropOwnedStmt>()).roles).collect(),
            T_AlterRoleSetStmt => vec![(*node.cast::<pg_sys::AlterRoleSetStmt>()).role],
            T_AlterOwnerStmt => vec![(*node.cast::<pg_sys::AlterOwnerStmt>()).newowner],
            T_CreateUserMappingStmt => vec![(*node.cast::<pg_sys::CreateUserMappingStmt>()).user],
            T_AlterUserMappingStmt => vec![(*node.cast::<pg_sys::AlterUserMappingStmt>()).user],
            T_DropUserMappingStmt => vec![(*node.cast::<pg_sys::DropUserMappingStmt>()).user],
            _ => Vec::new(),
        }
    }
}
