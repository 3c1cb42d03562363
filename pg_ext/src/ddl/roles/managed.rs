//! Managed roles: the members of the role `global`, the same on every node.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg::lists::cells;
use pg::strings::text_of;
use pg::{OrRaise, Report, compat};
use pgrx::prelude::*;

use crate::catalog::objects::with_system_names;
use crate::catalog::queries;
use crate::schema_change::dependencies::always;
use crate::schema_change::send::provide_elsewhere;

/// Membership in this role is what makes a role managed.
const GLOBAL: &CStr = c"global";

/// The options that name members of a role.
const MEMBERS: &[&str] = &["rolemembers", "adminmembers"];

/// Whether a statement creates or changes a managed role, or its membership in any role, and so runs on every node.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn concerns_managed_role(statement: *mut pg_sys::Node) -> bool {
    use pg_sys::NodeTag;
    // SAFETY: each arm casts to the struct that the tag names; the grammar makes
    // lists of RoleSpec, AccessPriv and DefElem.
    unsafe {
        match (*statement).type_ {
            NodeTag::T_CreateRoleStmt => {
                let create: *mut pg_sys::CreateRoleStmt = statement.cast();
                roles_of((*create).options, &["addroleto"])
                    .any(|it| is_global(&text_of((*it).rolename)))
                    || roles_of((*create).options, MEMBERS).any(|role| is_managed(role))
            }
            NodeTag::T_AlterRoleStmt => {
                let alter: *mut pg_sys::AlterRoleStmt = statement.cast();
                let mut members = roles_of((*alter).options, MEMBERS).peekable();
                is_managed((*alter).role)
                    || members.peek().is_some() && is_global(&text_of((*(*alter).role).rolename))
                    || members.any(|role| is_managed(role))
            }
            NodeTag::T_AlterRoleSetStmt => {
                is_managed((*statement.cast::<pg_sys::AlterRoleSetStmt>()).role)
            }
            NodeTag::T_DropRoleStmt => {
                let drop: *mut pg_sys::DropRoleStmt = statement.cast();
                cells((*drop).roles).map(|role| role_of(role)).any(is_member_or_group)
            }
            NodeTag::T_GrantRoleStmt => {
                let grant: *mut pg_sys::GrantRoleStmt = statement.cast();
                cells::<pg_sys::AccessPriv>((*grant).granted_roles)
                    .any(|role| is_global(&text_of((*role).priv_name)))
                    || cells((*grant).grantee_roles).any(|role| is_managed(role))
            }
            NodeTag::T_RenameStmt => {
                let rename: *mut pg_sys::RenameStmt = statement.cast();
                (*rename).renameType == pg_sys::ObjectType::OBJECT_ROLE
                    && is_member_or_group(pg_sys::get_role_oid((*rename).subname, true))
            }
            NodeTag::T_CommentStmt => {
                let comment: *mut pg_sys::CommentStmt = statement.cast();
                (*comment).objtype == pg_sys::ObjectType::OBJECT_ROLE
                    && is_member(pg_sys::get_role_oid(
                        (*(*comment).object.cast::<pg_sys::String>()).sval,
                        true,
                    ))
            }
            _ => false,
        }
    }
}

/// The roles whose memberships a statement changes, and which are not managed before it.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn unmanaged_members(statement: *mut pg_sys::Node) -> Vec<pg_sys::Oid> {
    // SAFETY: each arm casts to the struct that the tag names; both lists are of RoleSpec.
    let members: Vec<_> = unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_GrantRoleStmt => {
                let grant: *mut pg_sys::GrantRoleStmt = statement.cast();
                cells((*grant).grantee_roles).map(|role| role_of(role)).collect()
            }
            pg_sys::NodeTag::T_AlterRoleStmt => {
                let alter: *mut pg_sys::AlterRoleStmt = statement.cast();
                roles_of((*alter).options, MEMBERS).map(|role| role_of(role)).collect()
            }
            _ => Vec::new(),
        }
    };
    members.into_iter().filter(|role| !is_member(*role)).collect()
}

/// Has the other nodes warn of those `roles` that are managed now and differ there. They are not aligned, since the
/// user may lack the privilege to change them.
pub fn warn_of_differences(roles: &[pg_sys::Oid]) -> Result<(), Report> {
    const STATE: &str = "SELECT ROW(rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls,
            rolconnlimit, extract(epoch FROM rolvaliduntil), ARRAY(SELECT unnest(rolconfig) ORDER BY 1),
            ARRAY(SELECT DISTINCT pg_get_userbyid(roleid) || admin_option FROM pg_auth_members WHERE member = r.oid ORDER BY 1))::text
        FROM pg_roles AS r WHERE rolname =";
    let query = format!(
        "SELECT format('DO %L', format('BEGIN IF (%s %L) <> %L THEN RAISE WARNING USING MESSAGE = %L, HINT = %L; END IF; END',
                       $2, name, ({STATE} name), format('role %I differs between the nodes', name),
                       'Repeat ALTER ROLE, GRANT or REVOKE now: they reach every node while the role is managed.'))
         FROM pg_get_userbyid($1) AS name"
    );
    let mut checks = Vec::new();
    for role in roles.iter().copied().filter(|role| is_member(*role)) {
        let check = with_system_names(|| {
            Ok(Spi::get_one_with_args::<String>(&query, &[role.into(), STATE.into()])?)
        })?;
        checks.push(always("comparison of a role", Vec::from_iter(check)));
    }
    provide_elsewhere(checks)
}

/// The roles that some options of a statement name.
///
/// SAFETY: `options` is the statement's list, and these options have lists of RoleSpec.
pub(super) unsafe fn roles_of(
    options: *mut pg_sys::List,
    names: &'static [&str],
) -> impl Iterator<Item = *mut pg_sys::RoleSpec> {
    // SAFETY: `options` is a list of DefElem.
    unsafe {
        cells::<pg_sys::DefElem>(options)
            .filter(move |option| names.contains(&text_of((**option).defname).as_str()))
            .flat_map(|option| cells::<pg_sys::RoleSpec>((*option).arg.cast()))
    }
}

fn is_global(name: &str) -> bool {
    name.as_bytes() == GLOBAL.to_bytes()
}

/// SAFETY: null or a valid RoleSpec.
unsafe fn is_managed(role: *mut pg_sys::RoleSpec) -> bool {
    // SAFETY: `role` is null or a valid RoleSpec.
    is_member(unsafe { role_of(role) })
}

/// The invalid OID stands for PUBLIC, ALL and roles that do not exist.
///
/// SAFETY: null or a valid RoleSpec.
unsafe fn role_of(role: *mut pg_sys::RoleSpec) -> pg_sys::Oid {
    // SAFETY: a null pointer is not followed, and the lookup raises nothing for a missing role.
    unsafe {
        if role.is_null() || (*role).roletype == pg_sys::RoleSpecType::ROLESPEC_PUBLIC {
            return pg_sys::InvalidOid;
        }
        pg_sys::get_rolespec_oid(role, true)
    }
}

/// Whether a role is managed or has a managed member, whose memberships depend on it.
fn is_member_or_group(role: pg_sys::Oid) -> bool {
    let members = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT member FROM pg_auth_members WHERE roleid = $1)",
        &[role.into()],
    );
    members.or_raise().into_iter().flatten().chain([role]).any(is_member)
}

/// Whether a role is a direct member of `global`. An indirect member may exist on one node only.
fn is_member(role: pg_sys::Oid) -> bool {
    // SAFETY: `GLOBAL` is a static C string.
    let global = unsafe { pg_sys::get_role_oid(GLOBAL.as_ptr(), true) };
    let is_there = role != pg_sys::InvalidOid && global != pg_sys::InvalidOid;
    is_there && compat::was_granted(global, role)
}
