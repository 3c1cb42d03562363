//! Finds the objects of a statement that are local to one node, or that other nodes may lack.
#![allow(unsafe_code)]

use cluster::ddl::Subject;
use cluster::identifier::quote_identifier;
use pg::lists::cells;
use pg::relation::{is_temporary_relation, qualified_name, relation_of};
use pg::strings::text_of;
use pg::{Report, query};
use pgrx::prelude::*;

use super::relation_lists::has_list;
use crate::catalog::{ActingAs, registry};
use crate::ddl::common::parse_tree::strings_of;
use crate::ddl::common::target::relations_of;
use crate::ddl::objects::changed::is_needed_view;
use crate::settings;

/// Whether a statement is about temporary objects or large ones: always this node's.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn is_of_this_node(statement: *mut pg_sys::Node) -> Result<bool, Report> {
    use pg_sys::NodeTag;
    use pg_sys::ObjectType::OBJECT_LARGEOBJECT;
    let is_in = |names: *mut pg_sys::List| {
        // SAFETY: `names` is a list of Strings, as the grammar makes it for a new object.
        unsafe { strings_of(names) }.first().is_some_and(|schema| schema.starts_with("pg_temp"))
    };
    // SAFETY: each cast follows the tag.
    let is_new_here = unsafe {
        match (*statement).type_ {
            NodeTag::T_CreateStmt => {
                makes_temporary((*statement.cast::<pg_sys::CreateStmt>()).relation)
            }
            NodeTag::T_CreateSeqStmt => {
                makes_temporary((*statement.cast::<pg_sys::CreateSeqStmt>()).sequence)
            }
            NodeTag::T_ViewStmt => makes_temporary((*statement.cast::<pg_sys::ViewStmt>()).view),
            NodeTag::T_CompositeTypeStmt => {
                makes_temporary((*statement.cast::<pg_sys::CompositeTypeStmt>()).typevar)
            }
            NodeTag::T_CreateFunctionStmt => {
                is_in((*statement.cast::<pg_sys::CreateFunctionStmt>()).funcname)
            }
            NodeTag::T_DefineStmt => is_in((*statement.cast::<pg_sys::DefineStmt>()).defnames),
            NodeTag::T_CreateDomainStmt => {
                is_in((*statement.cast::<pg_sys::CreateDomainStmt>()).domainname)
            }
            NodeTag::T_CreateEnumStmt => {
                is_in((*statement.cast::<pg_sys::CreateEnumStmt>()).typeName)
            }
            NodeTag::T_GrantStmt => {
                (*statement.cast::<pg_sys::GrantStmt>()).objtype == OBJECT_LARGEOBJECT
            }
            NodeTag::T_CommentStmt => {
                (*statement.cast::<pg_sys::CommentStmt>()).objtype == OBJECT_LARGEOBJECT
            }
            _ => false,
        }
    };
    // SAFETY: `statement` is a valid utility statement.
    let (relations, is_list) = unsafe { (relations_of(statement)?, has_list(statement)) };
    let temporary = relations.iter().filter(|rel| is_temporary_relation(**rel)).count();
    // Other nodes take from a list what they have.
    Ok(is_new_here || temporary > 0 && (temporary == relations.len() || !is_list))
}

unsafe fn makes_temporary(range: *mut pg_sys::RangeVar) -> bool {
    // SAFETY: `range` is null or a valid RangeVar.
    unsafe {
        !range.is_null()
            && ((*range).relpersistence as u8 == pg_sys::RELPERSISTENCE_TEMP
                || text_of((*range).schemaname).starts_with("pg_temp"))
    }
}

/// The unmanaged objects that a statement names.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn subject_of(statement: *mut pg_sys::Node) -> Result<Subject, Report> {
    use pg_sys::NodeTag;
    use pg_sys::ObjectType::{OBJECT_SEQUENCE, OBJECT_TABLE};
    let registry = registry()?;
    let mut subject = Subject::default();
    // SAFETY: `statement` is a valid utility statement; each cast follows the tag, lists are the grammar's.
    unsafe {
        let relations = relations_of(statement)?.into_iter();
        let relations: Vec<_> =
            relations.filter(|rel| registry.managed_id(*rel).is_none()).collect();
        subject.is_list = !relations.is_empty() && has_list(statement);
        // LOCK TABLE is never broadcast.
        let is_broadcast = settings::broadcast_ddl() && (*statement).type_ != NodeTag::T_LockStmt;
        let is_grant = (*statement).type_ == NodeTag::T_GrantStmt;
        for rel in relations {
            if !subject.is_list || is_broadcast || is_grant && is_needed_view(rel)? {
                subject.relations.push(qualified_name(rel));
            }
        }
        match (*statement).type_ {
            NodeTag::T_ViewStmt => {
                let create: *mut pg_sys::ViewStmt = statement.cast();
                let replaced = relation_of((*create).view).filter(|_| (*create).replace);
                subject.replaced = replaced.map(qualified_name);
            }
            NodeTag::T_GrantStmt => {
                let grant: *mut pg_sys::GrantStmt = statement.cast();
                if !matches!((*grant).objtype, OBJECT_TABLE | OBJECT_SEQUENCE) {
                    subject.roles = role_names((*grant).grantees);
                }
            }
            NodeTag::T_DropOwnedStmt => {
                subject.roles = role_names((*statement.cast::<pg_sys::DropOwnedStmt>()).roles);
            }
            NodeTag::T_AlterDefaultPrivilegesStmt => {
                let alter: *mut pg_sys::AlterDefaultPrivilegesStmt = statement.cast();
                let mut roles = role_names((*(*alter).action).grantees);
                for option in cells::<pg_sys::DefElem>((*alter).options) {
                    match text_of((*option).defname).as_str() {
                        "schemas" => {
                            let names = strings_of((*option).arg.cast());
                            subject.schemas = names.iter().map(|it| quote_identifier(it)).collect();
                        }
                        _ => roles.extend(role_names((*option).arg.cast())),
                    }
                }
                subject.roles = roles;
            }
            _ => {}
        }
    }
    Ok(subject)
}

/// Roles by name; none if PUBLIC or the current one is among them, which are everywhere.
unsafe fn role_names(roles: *mut pg_sys::List) -> Vec<String> {
    // SAFETY: `roles` is a list of RoleSpec.
    let names = unsafe { cells::<pg_sys::RoleSpec>(roles).map(|role| text_of((*role).rolename)) };
    let names: Vec<_> = names.collect();
    if names.iter().any(String::is_empty) {
        return Vec::new();
    }
    names.iter().map(|name| quote_identifier(name)).collect()
}

/// The relations that a view reads, besides the system's. `None` for a temporary view.
pub fn read_by_view(view: pg_sys::Oid) -> Result<Option<Vec<String>>, Report> {
    if is_temporary_relation(view) {
        return Ok(None);
    }
    let registry = registry()?;
    let _acting = ActingAs::owner_of_the_catalogs();
    let read = query::get_one::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(DISTINCT d.refobjid)
         FROM pg_rewrite AS r
              JOIN pg_depend AS d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
                  AND d.refclassid = 'pg_class'::regclass
         WHERE r.ev_class = $1 AND d.refobjid <> $1",
        &[view.into()],
    )?;
    let read = read.unwrap_or_default().into_iter();
    let read = read.filter(|rel| registry.managed_id(*rel).is_none());
    Ok(Some(read.map(qualified_name).collect()))
}
