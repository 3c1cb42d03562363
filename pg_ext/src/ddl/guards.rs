//! Protects the objects that the cluster needs from ordinary statements.
#![allow(unsafe_code)]

use std::ffi::CStr;

use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA};
use pg::Report;
use pg::lists::{cells, list_of};
use pg::relation::{printed_name, relation_of};
use pg::strings::text_of;
use pgrx::prelude::*;

use super::common::target::relations_of;
use super::tablespace::managed_tablespace;
use crate::catalog::registry;
use crate::node::role::grant_connect_to_nodes;
use crate::node::session_kind::{NODE_ROLE, is_node_session};
use crate::schema_change::is_replaying;
use crate::tables::replicated::own_triggers;

/// The extension's schema, server and wrapper.
const OWN: &str = "shardman";

/// Refuses a statement that would break the cluster on this node.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn check(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::NodeTag::*;
    use pg_sys::ObjectType::*;
    // SAFETY: `statement` is a valid utility statement; each arm casts to the struct that the tag names, objects
    // without arguments are named by strings.
    unsafe {
        let tag = (*statement).type_;
        let is_ours = matches!(
            tag,
            T_DropRoleStmt
                | T_DropStmt
                | T_RenameStmt
                | T_AlterForeignServerStmt
                | T_AlterObjectSchemaStmt
                | T_AlterTableStmt
                | T_CreateTrigStmt
                | T_RuleStmt
                | T_GrantStmt
        );
        // The extension's own scripts may change its objects.
        if !is_ours || pg_sys::creating_extension || registry()?.members().is_empty() {
            return Ok(());
        }
        match tag {
            T_DropRoleStmt => {
                let drop: *mut pg_sys::DropRoleStmt = statement.cast();
                cells::<pg_sys::RoleSpec>((*drop).roles)
                    .map(|role| text_of((*role).rolename))
                    .find(|role| is_own_role(role))
                    .map_or(Ok(()), |role| Err(needed("drop", "role", &role)))
            }
            T_AlterForeignServerStmt => {
                let alter: *mut pg_sys::AlterForeignServerStmt = statement.cast();
                match text_of((*alter).servername) {
                    name if name == OWN => Err(needed("alter", "server", &name)),
                    _ => Ok(()),
                }
            }
            T_RenameStmt => {
                let rename: *mut pg_sys::RenameStmt = statement.cast();
                let object = || match (*rename).object {
                    object if !object.is_null() && (*object).type_ == T_String => {
                        text_of((*object.cast::<pg_sys::String>()).sval)
                    }
                    _ => String::new(),
                };
                let (kind, name) = match (*rename).renameType {
                    // The metadata log knows a tablespace by its name.
                    OBJECT_TABLESPACE => {
                        return match managed_tablespace(statement)? {
                            Some(name) => Err(needed("rename", "tablespace", &name)),
                            None => Ok(()),
                        };
                    }
                    OBJECT_TRIGGER
                        if is_own_trigger((*rename).relation, &text_of((*rename).subname))? =>
                    {
                        return Err(needed("rename", "trigger", &text_of((*rename).subname)));
                    }
                    OBJECT_ROLE => ("role", text_of((*rename).subname)),
                    OBJECT_SCHEMA => ("schema", text_of((*rename).subname)),
                    OBJECT_FOREIGN_SERVER => ("server", object()),
                    OBJECT_FDW => ("foreign-data wrapper", object()),
                    _ => return check_relations(statement),
                };
                let is_own = match kind {
                    "role" => is_own_role(&name),
                    "schema" => is_own_schema(&name),
                    _ => name == OWN,
                };
                if is_own { Err(needed("rename", kind, &name)) } else { Ok(()) }
            }
            T_DropStmt => before_drop(statement.cast()),
            T_GrantStmt => before_revoke(statement.cast()),
            _ => check_relations(statement),
        }
    }
}

/// SAFETY: a valid DropStmt.
unsafe fn before_drop(statement: *mut pg_sys::DropStmt) -> Result<(), Report> {
    // SAFETY: the grammar names a trigger by a list of strings: its table's name, then its own.
    unsafe {
        if (*statement).removeType != pg_sys::ObjectType::OBJECT_TRIGGER {
            return Ok(());
        }
        for names in cells::<pg_sys::List>((*statement).objects) {
            let mut names: Vec<_> = cells::<pg_sys::String>(names).collect();
            let Some(trigger) = names.pop().map(|name| text_of((*name).sval)) else { continue };
            if is_own_trigger(pg_sys::makeRangeVarFromNameList(list_of(names)), &trigger)? {
                return Err(needed("drop", "trigger", &trigger));
            }
        }
    }
    Ok(())
}

/// Whether a trigger keeps the copies of a replicated table equal. These are known by their names.
///
/// SAFETY: `table` is valid.
unsafe fn is_own_trigger(table: *mut pg_sys::RangeVar, name: &String) -> Result<bool, Report> {
    // SAFETY: `table` is a RangeVar that outlives this call.
    let rel = unsafe { relation_of(table) };
    let registry = registry()?;
    // What another node has accepted is not refused here.
    let is_new = !is_node_session() && !is_replaying();
    Ok(is_new
        && own_triggers().contains(name)
        && rel.is_some_and(|rel| registry.replicated_of(rel).is_some()))
}

/// SAFETY: `statement` is a valid utility statement.
unsafe fn check_relations(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: `statement` is a valid utility statement.
    unsafe {
        let own = pg_sys::get_namespace_oid(c"shardman".as_ptr(), true);
        let found = relations_of(statement)?.into_iter();
        let mut found = found.filter(|rel| pg_sys::get_rel_namespace(*rel) == own);
        found.next().map_or(Ok(()), |rel| Err(needed("alter", "relation", &printed_name(rel))))
    }
}

/// Grants CONNECT to the role that nodes log in with before PUBLIC, through which it usually has it, loses it.
///
/// SAFETY: a valid GrantStmt.
unsafe fn before_revoke(statement: *mut pg_sys::GrantStmt) -> Result<(), Report> {
    // SAFETY: `statement` is a valid GrantStmt; its lists hold the node types that the grammar gives them.
    unsafe {
        if (*statement).is_grant || (*statement).objtype != pg_sys::ObjectType::OBJECT_DATABASE {
            return Ok(());
        }
        let node_role = NODE_ROLE.to_string_lossy();
        let mut grantees = cells::<pg_sys::RoleSpec>((*statement).grantees);
        if grantees.any(|role| text_of((*role).rolename) == node_role) {
            return Err(needed("revoke rights of", "role", &node_role));
        }
    }
    grant_connect_to_nodes()
}

fn is_own_role(name: &str) -> bool {
    [NODE_ROLE, c"global"].map(CStr::to_bytes).contains(&name.as_bytes())
}

fn is_own_schema(name: &str) -> bool {
    [OWN, LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA].contains(&name)
}

fn needed(what: &str, kind: &str, name: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
        format!("cannot {what} {kind} \"{name}\""),
    )
    .detail("The cluster that this server belongs to needs it as it is.")
}
