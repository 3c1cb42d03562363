//! Finds the schemas in which a statement creates or changes objects other than tables.

use cluster::ddl::ObjectAddress;
use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::changed::{address, changed_object, granted_objects, named};
use crate::catalog::objects::relation_address;
use crate::catalog::queries;
use crate::ddl::common::target::relations_of;

/// Whether a statement creates or changes an object in one of `schemas`, or is about such a schema itself.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn is_about_one_of(
    statement: *mut pg_sys::Node,
    schemas: &[pg_sys::Oid],
) -> Result<bool, Report> {
    // SAFETY: `statement` is a valid utility statement.
    let (made_in, objects) = unsafe { (made_in(statement), objects_of(statement)?) };
    if made_in.is_some_and(|schema| schemas.contains(&schema)) {
        return Ok(true);
    }
    for (catalog, id) in objects {
        let schema = if catalog == pg_sys::NamespaceRelationId.to_u32() {
            Some(pg_sys::Oid::from(id))
        } else {
            queries::look_up::<pg_sys::Oid>(
                "SELECT pg_catalog.to_regnamespace(schema)::pg_catalog.oid
                 FROM pg_catalog.pg_identify_object($1, $2, 0)",
                &[pg_sys::Oid::from(catalog).into(), pg_sys::Oid::from(id).into()],
            )?
        };
        if schema.is_some_and(|schema| schemas.contains(&schema)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The schema of a view, sequence, type, function or the like that is created. Raises what the statement itself would
/// if there is none.
///
/// SAFETY: `statement` is a valid utility statement.
#[allow(unsafe_code)]
unsafe fn made_in(statement: *mut pg_sys::Node) -> Option<pg_sys::Oid> {
    use pg_sys::NodeTag::*;
    // SAFETY: each cast follows the tag; the grammar makes a RangeVar or a list of names.
    unsafe {
        let of =
            |relation: *mut pg_sys::RangeVar| Some(pg_sys::RangeVarGetCreationNamespace(relation));
        let names = match (*statement).type_ {
            T_ViewStmt => return of((*statement.cast::<pg_sys::ViewStmt>()).view),
            T_CreateSeqStmt => return of((*statement.cast::<pg_sys::CreateSeqStmt>()).sequence),
            T_CompositeTypeStmt => {
                return of((*statement.cast::<pg_sys::CompositeTypeStmt>()).typevar);
            }
            T_CreateFunctionStmt => (*statement.cast::<pg_sys::CreateFunctionStmt>()).funcname,
            T_DefineStmt => (*statement.cast::<pg_sys::DefineStmt>()).defnames,
            T_CreateEnumStmt => (*statement.cast::<pg_sys::CreateEnumStmt>()).typeName,
            T_CreateRangeStmt => (*statement.cast::<pg_sys::CreateRangeStmt>()).typeName,
            T_CreateDomainStmt => (*statement.cast::<pg_sys::CreateDomainStmt>()).domainname,
            _ => return None,
        };
        let mut name = std::ptr::null_mut();
        Some(pg_sys::QualifiedNameGetCreationNamespace(names, &mut name))
    }
}

/// The existing objects that the statement changes or drops.
///
/// SAFETY: `statement` is a valid utility statement.
#[allow(unsafe_code)]
unsafe fn objects_of(statement: *mut pg_sys::Node) -> Result<Vec<ObjectAddress>, Report> {
    use pg_sys::NodeTag::*;
    use pg_sys::ObjectType::OBJECT_SCHEMA;
    let schema = |name: *mut pg_sys::String| {
        // SAFETY: `name` is a String node of the statement.
        let id = unsafe { pg_sys::get_namespace_oid((*name).sval, true) };
        address((pg_sys::NamespaceRelationId, id))
    };
    let names_schemas = |grant: &pg_sys::GrantStmt| {
        grant.objtype == OBJECT_SCHEMA
            || grant.targtype == pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA
    };
    // SAFETY: each cast follows the tag; lists are the grammar's.
    unsafe {
        let mut objects = match (*statement).type_ {
            T_GrantStmt if names_schemas(&*statement.cast()) => {
                cells((*statement.cast::<pg_sys::GrantStmt>()).objects).filter_map(schema).collect()
            }
            T_GrantStmt => granted_objects(statement.cast())?,
            T_DropStmt => {
                let drop: *mut pg_sys::DropStmt = statement.cast();
                let kind = (*drop).removeType;
                let objects = cells::<pg_sys::Node>((*drop).objects);
                objects.filter_map(|object| address(object_named(kind, object)?)).collect()
            }
            T_CommentStmt => {
                let comment: *mut pg_sys::CommentStmt = statement.cast();
                let object = object_named((*comment).objtype, (*comment).object);
                object.and_then(address).into_iter().collect()
            }
            T_AlterDefaultPrivilegesStmt => {
                let alter: *mut pg_sys::AlterDefaultPrivilegesStmt = statement.cast();
                cells::<pg_sys::DefElem>((*alter).options)
                    .filter(|option| text_of((**option).defname) == "schemas")
                    .flat_map(|option| cells::<pg_sys::String>((*option).arg.cast()))
                    .filter_map(schema)
                    .collect()
            }
            T_AlterSeqStmt => {
                let sequence = relation_of((*statement.cast::<pg_sys::AlterSeqStmt>()).sequence);
                sequence.map(relation_address).into_iter().collect()
            }
            _ => changed_object(statement).into_iter().collect::<Vec<_>>(),
        };
        let is_no_table = |rel: &pg_sys::Oid| {
            let kind = syscache::relation_kind(*rel);
            [pg_sys::RELKIND_VIEW, pg_sys::RELKIND_SEQUENCE].contains(&kind)
        };
        let names_relations = matches!(
            (*statement).type_,
            T_DropStmt | T_GrantStmt | T_CommentStmt | T_RenameStmt | T_CreateTrigStmt | T_RuleStmt
        );
        if names_relations {
            let relations = relations_of(statement)?.into_iter().filter(is_no_table);
            objects.extend(relations.map(relation_address));
        }
        Ok(objects)
    }
}

/// Looks up an object of DROP or COMMENT, which name types differently from ALTER.
///
/// SAFETY: `object` is the node that the grammar makes for an object of this `kind`.
#[allow(unsafe_code)]
unsafe fn object_named(
    kind: pg_sys::ObjectType::Type,
    object: *mut pg_sys::Node,
) -> Option<(pg_sys::Oid, pg_sys::Oid)> {
    // SAFETY: the cast follows the tag.
    unsafe {
        if (*object).type_ != pg_sys::NodeTag::T_TypeName {
            return named(kind, object);
        }
        let id = pg_sys::LookupTypeNameOid(std::ptr::null_mut(), object.cast(), true);
        Some((pg_sys::TypeRelationId, id))
    }
}
