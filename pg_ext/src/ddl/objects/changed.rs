//! Changes of the objects that managed tables need reach every node, as the tables' own do. An enum with another value
//! on one node only would give rows that the others cannot read.

use std::ptr::null_mut;

use cluster::ddl::ObjectAddress;
use pg::compat::{TEXT_SEARCH_CONFIGURATIONS, TEXT_SEARCH_DICTIONARIES};
use pg::lists::{cells, list_of};
use pg::relation::relation_of;
use pg::{Report, locks, rows, syscache};
use pgrx::prelude::*;

use crate::catalog::objects::{
    addresses, query_json_array, relation_address, with_portable_printing,
};
use crate::catalog::{find_catalog, queries};
use crate::ddl::common::distributed_schemas;
use crate::ddl::common::target::{oids_of, relations_of};
use crate::schema_change::dependencies::rights_tag;

/// Whether a statement changes a type, a function or the like that a managed table needs.
///
/// An object that no table needs is changed on this node alone. It is locked, so that no node creates anything that
/// needs it before this transaction ends: that would compare the old definition.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn changes_needed(statement: *mut pg_sys::Node) -> Result<bool, Report> {
    // SAFETY: `statement` is a valid utility statement; the cast follows the tag.
    let (object, several) =
        unsafe { (changed_object(statement), objects_named_together(statement)?) };
    let Some(object) = object else {
        return if several.is_empty() { Ok(false) } else { is_any_needed(&several) };
    };
    if is_needed(&[object])? {
        return Ok(true);
    }
    let (catalog, id, lock) = (object.0.into(), object.1.into(), pg_sys::AccessExclusiveLock);
    // This is the lock of DROP.
    locks::lock_object(catalog, id, lock);
    // The transaction that we waited for may have created a table.
    let is_needed = is_needed(&[object])?;
    // SAFETY: `statement` outlives this call, and waiting for the lock does not change it.
    let is_replaced = unsafe { changed_object(statement) } != Some(object);
    if is_needed || is_replaced {
        // The holder of the DDL lock may need this lock.
        locks::unlock_object(catalog, id, lock);
    }
    // SAFETY: `statement` outlives this call. Each repetition follows a commit that has given the name to another
    // object.
    if is_replaced { unsafe { changes_needed(statement) } } else { Ok(is_needed) }
}

/// Whether one of the objects is needed. If not, none is copied to other nodes before this transaction ends, since the
/// copy would get the old privileges.
#[allow(unsafe_code)]
fn is_any_needed(objects: &[ObjectAddress]) -> Result<bool, Report> {
    if is_needed(objects)? {
        return Ok(true);
    }
    // Changes of privileges do not wait for each other.
    let lock = pg_sys::RowExclusiveLock as i32;
    let tags = || objects.iter().copied().map(rights_tag);
    // SAFETY: the numbers only form a tag, and the lock goes with the transaction.
    tags()
        .for_each(|(class, id, part)| unsafe { pg_sys::LockDatabaseObject(class, id, part, lock) });
    // The transaction that we waited for may have created a table.
    let is_needed = is_needed(objects)?;
    if is_needed {
        // SAFETY: this function took the locks. The holder of the DDL lock may need them.
        tags().for_each(|(class, id, part)| unsafe {
            pg_sys::UnlockDatabaseObject(class, id, part, lock)
        });
    }
    Ok(is_needed)
}

/// The needed object that a statement changes, if it may use other objects afterwards than before.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn redefined(statement: *mut pg_sys::Node) -> Result<Option<ObjectAddress>, Report> {
    use pg_sys::NodeTag::{T_AlterExtensionStmt, T_AlterOwnerStmt, T_RenameStmt};
    // SAFETY: `statement` is a valid utility statement.
    let (tag, object) = unsafe { ((*statement).type_, changed_object(statement)) };
    match object {
        _ if matches!(tag, T_AlterExtensionStmt | T_AlterOwnerStmt | T_RenameStmt) => Ok(None),
        Some(object) if is_needed(&[object])? => Ok(Some(object)),
        _ => Ok(None),
    }
}

/// The objects changed by a statement that can name several.
///
/// SAFETY: `statement` is a valid utility statement.
#[allow(unsafe_code)]
unsafe fn objects_named_together(
    statement: *mut pg_sys::Node,
) -> Result<Vec<ObjectAddress>, Report> {
    use pg_sys::NodeTag::*;
    // SAFETY: `statement` is a valid utility statement; each cast follows the tag.
    unsafe {
        match (*statement).type_ {
            T_GrantStmt => Ok([
                granted_objects(statement.cast())?,
                granted_views_and_schemas(statement.cast())?,
            ]
            .concat()),
            T_DropOwnedStmt => of_roles((*statement.cast::<pg_sys::DropOwnedStmt>()).roles, "{a}"),
            T_ReassignOwnedStmt => {
                of_roles((*statement.cast::<pg_sys::ReassignOwnedStmt>()).roles, "{o}")
            }
            T_DropStmt => {
                use pg_sys::ObjectType::{OBJECT_RULE, OBJECT_TRIGGER};
                let kind = (*statement.cast::<pg_sys::DropStmt>()).removeType;
                if !matches!(kind, OBJECT_RULE | OBJECT_TRIGGER) {
                    return Ok(Vec::new());
                }
                Ok(relations_of(statement)?
                    .into_iter()
                    .filter(is_view)
                    .map(relation_address)
                    .collect())
            }
            _ => Ok(Vec::new()),
        }
    }
}

/// The objects of this database that roles own (`{o}`) or have privileges on (`{a}`).
///
/// SAFETY: `roles` is a list of RoleSpecs.
#[allow(unsafe_code)]
unsafe fn of_roles(roles: *mut pg_sys::List, kinds: &str) -> Result<Vec<ObjectAddress>, Report> {
    // SAFETY: `roles` is a list of RoleSpec.
    let roles = unsafe { oids_of(roles) };
    with_portable_printing(|| {
        query_json_array(
            "SELECT json_agg(json_build_array(d.classid::bigint, d.objid::bigint))::text
             FROM pg_shdepend AS d JOIN pg_database AS b ON b.oid = d.dbid
             WHERE b.datname = current_database() AND d.refobjid = ANY ($1) AND d.deptype = ANY ($2::\"char\"[])",
            &[roles.into(), kinds.into()],
        )
    })
}

fn is_view(rel: &pg_sys::Oid) -> bool {
    syscache::relation_kind(*rel) == pg_sys::RELKIND_VIEW
}

/// Whether a managed table or an object of a distributed schema needs a view.
pub fn is_needed_view(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(is_view(&rel) && is_needed(&[relation_address(rel)])?)
}

/// Whether a managed table or an object of a distributed schema needs one of these, as of now.
fn is_needed(objects: &[ObjectAddress]) -> Result<bool, Report> {
    // Before CREATE EXTENSION no table is managed.
    let Some(source) = find_catalog(c"sharded_table") else { return Ok(false) };
    let [catalogs, ids] = addresses(objects);
    let arguments = [catalogs, ids, distributed_schemas::all()?.into()];
    with_portable_printing(|| {
        let found = queries::read_latest(source, include_str!("users.sql"), &arguments)?;
        rows::parse_first(&found)
    })
}

/// The functions and types that GRANT or REVOKE names.
///
/// SAFETY: `grant` is a valid GrantStmt.
#[allow(unsafe_code)]
pub(super) unsafe fn granted_objects(
    grant: *mut pg_sys::GrantStmt,
) -> Result<Vec<ObjectAddress>, Report> {
    use pg_sys::ObjectType::*;
    // SAFETY: the grammar makes lists of names, of functions with arguments, or of schemas.
    unsafe {
        let kind = (*grant).objtype;
        if !matches!(
            kind,
            OBJECT_FUNCTION | OBJECT_PROCEDURE | OBJECT_ROUTINE | OBJECT_TYPE | OBJECT_DOMAIN
        ) {
            return Ok(Vec::new());
        }
        if (*grant).targtype == pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA {
            let functions = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
                "SELECT array_agg(oid) FROM pg_proc WHERE pronamespace = ANY ($1)",
                &[granted_schemas(grant).into()],
            )?;
            let functions = functions.unwrap_or_default().into_iter();
            return Ok(functions
                .map(|id| (pg_sys::ProcedureRelationId.to_u32(), id.to_u32()))
                .collect());
        }
        let objects = cells::<pg_sys::Node>((*grant).objects);
        Ok(objects.filter_map(|object| address(named(kind, object)?)).collect())
    }
}

/// The views and schemas that GRANT or REVOKE names.
///
/// SAFETY: `grant` is a valid GrantStmt.
#[allow(unsafe_code)]
unsafe fn granted_views_and_schemas(
    grant: *mut pg_sys::GrantStmt,
) -> Result<Vec<ObjectAddress>, Report> {
    // SAFETY: the grammar makes a list of relations or of schemas.
    unsafe {
        if (*grant).objtype == pg_sys::ObjectType::OBJECT_SCHEMA {
            let schemas = granted_schemas(grant).into_iter();
            return Ok(schemas
                .filter_map(|id| address((pg_sys::NamespaceRelationId, id)))
                .collect());
        }
        if (*grant).objtype != pg_sys::ObjectType::OBJECT_TABLE {
            return Ok(Vec::new());
        }
        if (*grant).targtype != pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA {
            let named = cells((*grant).objects);
            return Ok(named.filter_map(|range| address(view_or_type(range)?)).collect());
        }
        let views = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
            "SELECT array_agg(oid) FROM pg_class WHERE relnamespace = ANY ($1) AND relkind = 'v'",
            &[granted_schemas(grant).into()],
        )?;
        Ok(views.into_iter().flatten().map(relation_address).collect())
    }
}

/// SAFETY: a valid GRANT or REVOKE on schemas, or on ALL … IN SCHEMA.
#[allow(unsafe_code)]
unsafe fn granted_schemas(grant: *mut pg_sys::GrantStmt) -> Vec<pg_sys::Oid> {
    // SAFETY: the grammar makes a list of names.
    unsafe {
        let names = cells::<pg_sys::String>((*grant).objects);
        names.map(|name| pg_sys::get_namespace_oid((*name).sval, true)).collect()
    }
}

/// While alive, the client gets no NOTICE.
struct Quiet {
    level: i32,
}

impl Quiet {
    #[allow(unsafe_code)]
    fn begin() -> Quiet {
        // SAFETY: the backend's own variable on its main thread.
        unsafe {
            let level = pg_sys::client_min_messages;
            pg_sys::client_min_messages = level.max(pg_sys::WARNING as i32);
            Quiet { level }
        }
    }
}

impl Drop for Quiet {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        // SAFETY: only this process's main thread uses the variable.
        unsafe { pg_sys::client_min_messages = self.level };
    }
}

pub(super) fn address((catalog, id): (pg_sys::Oid, pg_sys::Oid)) -> Option<ObjectAddress> {
    (id != pg_sys::InvalidOid).then_some((catalog.to_u32(), id.to_u32()))
}

/// The existing object that the statement changes.
///
/// SAFETY: `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub(super) unsafe fn changed_object(statement: *mut pg_sys::Node) -> Option<ObjectAddress> {
    use pg_sys::NodeTag::*;
    use pg_sys::ObjectType::OBJECT_SCHEMA;
    // SAFETY: each arm casts to the struct that the tag names; lookups find nothing where there is nothing.
    address(unsafe {
        match (*statement).type_ {
            T_AlterEnumStmt => type_named((*statement.cast::<pg_sys::AlterEnumStmt>()).typeName),
            T_AlterDomainStmt => {
                type_named((*statement.cast::<pg_sys::AlterDomainStmt>()).typeName)
            }
            T_AlterTableStmt => {
                view_or_type((*statement.cast::<pg_sys::AlterTableStmt>()).relation)?
            }
            T_ViewStmt => {
                let create: *mut pg_sys::ViewStmt = statement.cast();
                let found = relation_of((*create).view).filter(|_| (*create).replace)?;
                // A view further down the search path is not replaced.
                if pg_sys::get_rel_namespace(found)
                    != pg_sys::RangeVarGetCreationNamespace((*create).view)
                {
                    return None;
                }
                view_or_type((*create).view)?
            }
            T_AlterFunctionStmt => {
                let alter: *mut pg_sys::AlterFunctionStmt = statement.cast();
                function((*alter).objtype, (*alter).func.cast())
            }
            T_RuleStmt => view_or_type((*statement.cast::<pg_sys::RuleStmt>()).relation)?,
            T_CreateTrigStmt => {
                view_or_type((*statement.cast::<pg_sys::CreateTrigStmt>()).relation)?
            }
            T_CreateFunctionStmt => {
                let create = &*statement.cast::<pg_sys::CreateFunctionStmt>();
                create.replace.then(|| function_taking(create.funcname, create.parameters))?
            }
            T_DefineStmt => replaced_aggregate(&*statement.cast())?,
            T_AlterOperatorStmt => {
                let name = (*statement.cast::<pg_sys::AlterOperatorStmt>()).opername;
                named(pg_sys::ObjectType::OBJECT_OPERATOR, name.cast())?
            }
            T_AlterExtensionStmt => {
                extension((*statement.cast::<pg_sys::AlterExtensionStmt>()).extname)
            }
            T_AlterTSConfigurationStmt => {
                let alter: *mut pg_sys::AlterTSConfigurationStmt = statement.cast();
                let id = pg_sys::get_ts_config_oid((*alter).cfgname, true);
                (TEXT_SEARCH_CONFIGURATIONS, id)
            }
            T_AlterTSDictionaryStmt => {
                let alter: *mut pg_sys::AlterTSDictionaryStmt = statement.cast();
                let id = pg_sys::get_ts_dict_oid((*alter).dictname, true);
                (TEXT_SEARCH_DICTIONARIES, id)
            }
            T_RenameStmt => {
                let rename: *mut pg_sys::RenameStmt = statement.cast();
                match (*rename).renameType {
                    OBJECT_SCHEMA => schema((*rename).subname),
                    _ if !(*rename).relation.is_null() => view_or_type((*rename).relation)?,
                    kind => named(kind, (*rename).object)?,
                }
            }
            T_AlterObjectSchemaStmt => {
                let alter: *mut pg_sys::AlterObjectSchemaStmt = statement.cast();
                match (*alter).relation.is_null() {
                    true => named((*alter).objectType, (*alter).object)?,
                    false => view_or_type((*alter).relation)?,
                }
            }
            T_AlterOwnerStmt => {
                let alter: *mut pg_sys::AlterOwnerStmt = statement.cast();
                named((*alter).objectType, (*alter).object)?
            }
            _ => return None,
        }
    })
}

/// The catalogue and OID of an object that a statement names by its kind and name.
#[allow(unsafe_code)]
pub(super) unsafe fn named(
    kind: pg_sys::ObjectType::Type,
    object: *mut pg_sys::Node,
) -> Option<(pg_sys::Oid, pg_sys::Oid)> {
    use pg_sys::ObjectType::*;
    // SAFETY: depending on `kind`, the grammar makes `object` a name, a list of names, or functions with arguments.
    unsafe {
        Some(match kind {
            OBJECT_SCHEMA => schema((*object.cast::<pg_sys::String>()).sval),
            OBJECT_EXTENSION => extension((*object.cast::<pg_sys::String>()).sval),
            OBJECT_TYPE | OBJECT_DOMAIN | OBJECT_DOMCONSTRAINT => type_named(object.cast()),
            OBJECT_FUNCTION | OBJECT_PROCEDURE | OBJECT_ROUTINE | OBJECT_AGGREGATE => {
                function(kind, object)
            }
            OBJECT_OPERATOR => {
                (pg_sys::OperatorRelationId, pg_sys::LookupOperWithArgs(object.cast(), true))
            }
            OBJECT_COLLATION => {
                (pg_sys::CollationRelationId, pg_sys::get_collation_oid(object.cast(), true))
            }
            OBJECT_TSCONFIGURATION => {
                (TEXT_SEARCH_CONFIGURATIONS, pg_sys::get_ts_config_oid(object.cast(), true))
            }
            OBJECT_TSDICTIONARY => {
                (TEXT_SEARCH_DICTIONARIES, pg_sys::get_ts_dict_oid(object.cast(), true))
            }
            _ => return None,
        })
    }
}

#[allow(unsafe_code)]
unsafe fn schema(name: *const std::ffi::c_char) -> (pg_sys::Oid, pg_sys::Oid) {
    // SAFETY: `name` is a C string of the statement.
    (pg_sys::NamespaceRelationId, unsafe { pg_sys::get_namespace_oid(name, true) })
}

#[allow(unsafe_code)]
unsafe fn extension(name: *const std::ffi::c_char) -> (pg_sys::Oid, pg_sys::Oid) {
    // SAFETY: `name` is a C string of the statement.
    (pg_sys::ExtensionRelationId, unsafe { pg_sys::get_extension_oid(name, true) })
}

/// The view or composite type of that name. The statement's key word does not say which: ALTER TABLE takes both.
#[allow(unsafe_code)]
unsafe fn view_or_type(range: *mut pg_sys::RangeVar) -> Option<(pg_sys::Oid, pg_sys::Oid)> {
    // SAFETY: `range` is null or a RangeVar of the statement.
    unsafe {
        let rel = relation_of(range)?;
        match syscache::relation_kind(rel) {
            pg_sys::RELKIND_VIEW => Some((pg_sys::RelationRelationId, rel)),
            pg_sys::RELKIND_COMPOSITE_TYPE => {
                Some((pg_sys::TypeRelationId, pg_sys::get_rel_type_id(rel)))
            }
            _ => None,
        }
    }
}

#[allow(unsafe_code)]
unsafe fn type_named(names: *mut pg_sys::List) -> (pg_sys::Oid, pg_sys::Oid) {
    // SAFETY: `names` is a list of Strings.
    let id = unsafe {
        pg_sys::LookupTypeNameOid(null_mut(), pg_sys::makeTypeNameFromNameList(names), true)
    };
    (pg_sys::TypeRelationId, id)
}

#[allow(unsafe_code)]
unsafe fn function(
    kind: pg_sys::ObjectType::Type,
    named: *mut pg_sys::Node,
) -> (pg_sys::Oid, pg_sys::Oid) {
    // SAFETY: `named` is an ObjectWithArgs of the statement.
    (pg_sys::ProcedureRelationId, unsafe { pg_sys::LookupFuncWithArgs(kind, named.cast(), true) })
}

/// The aggregate that CREATE OR REPLACE would replace.
#[allow(unsafe_code)]
unsafe fn replaced_aggregate(define: &pg_sys::DefineStmt) -> Option<(pg_sys::Oid, pg_sys::Oid)> {
    // SAFETY: the first of `args` is a list of FunctionParameter, or null for a star. The old syntax has none, and then
    // the name has to be unique.
    define.replace.then(|| unsafe {
        match define.oldstyle {
            true => {
                let id =
                    pg_sys::LookupFuncName(as_created(define.defnames), -1, std::ptr::null(), true);
                (pg_sys::ProcedureRelationId, id)
            }
            false => function_taking(define.defnames, pg_sys::list_nth(define.args, 0).cast()),
        }
    })
}

/// A name with the schema in which CREATE puts its object. Objects further down the search path are not replaced.
#[allow(unsafe_code)]
unsafe fn as_created(names: *mut pg_sys::List) -> *mut pg_sys::List {
    let mut name = null_mut();
    // SAFETY: `names` is a list of Strings, and the call points `name` to the last of them.
    unsafe {
        let schema = pg_sys::QualifiedNameGetCreationNamespace(names, &mut name);
        list_of([pg_sys::get_namespace_name_or_temp(schema), name].map(|it| pg_sys::makeString(it)))
    }
}

/// The function that CREATE OR REPLACE with a name and a list of FunctionParameter would replace.
#[allow(unsafe_code)]
unsafe fn function_taking(
    name: *mut pg_sys::List,
    parameters: *mut pg_sys::List,
) -> (pg_sys::Oid, pg_sys::Oid) {
    use pg_sys::FunctionParameterMode::{FUNC_PARAM_OUT, FUNC_PARAM_TABLE};
    // SAFETY: `name` is a list of Strings, and `parameters` a list of FunctionParameter.
    unsafe {
        let taken = cells::<pg_sys::FunctionParameter>(parameters)
            .filter(|parameter| !matches!((**parameter).mode, FUNC_PARAM_OUT | FUNC_PARAM_TABLE));
        // PostgreSQL will send its own notice about %TYPE.
        let _quiet = Quiet::begin();
        let types: Vec<_> = taken
            .map(|parameter| pg_sys::LookupTypeNameOid(null_mut(), (*parameter).argType, true))
            .collect();
        let id = pg_sys::LookupFuncName(as_created(name), types.len() as i32, types.as_ptr(), true);
        (pg_sys::ProcedureRelationId, id)
    }
}
