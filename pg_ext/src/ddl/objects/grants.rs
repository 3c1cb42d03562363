//! Checks that GRANT and REVOKE choose the same grantor on every node.

use pg::Report;
use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pgrx::prelude::*;

use super::changed::granted_objects;
use crate::catalog::objects::{addresses, relation_address, with_portable_printing};
use crate::catalog::queries;
use crate::ddl::common::parse_tree::strings_of;

/// Refuses a GRANT or REVOKE that the user may make in the name of several roles. PostgreSQL takes
/// the first in the order of their OIDs, which is each node's own.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn check_grantor(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: `statement` is a valid utility statement; the tag names the struct, whose lists are the grammar's.
    let (objects, (kind, names), privileges, user) = unsafe {
        if (*statement).type_ != pg_sys::NodeTag::T_GrantStmt || pg_sys::superuser() {
            return Ok(());
        }
        let grant: *mut pg_sys::GrantStmt = statement.cast();
        let mut objects = granted_objects(grant)?;
        let ranges = cells::<pg_sys::Node>((*grant).objects)
            .filter(|object| (**object).type_ == pg_sys::NodeTag::T_RangeVar);
        objects.extend(ranges.filter_map(|range| relation_of(range.cast())).map(relation_address));
        (objects, plain_names(grant), privileges_of(grant), pg_sys::GetUserId())
    };
    let [catalogs, ids] = addresses(&objects);
    let arguments = [catalogs, ids, kind.into(), names.into(), privileges.into(), user.into()];
    let query = include_str!("possible_grantors.sql");
    let found = with_portable_printing(|| {
        queries::read_latest(pg_sys::RelationRelationId, query, &arguments)
    })?;
    let Some([Some(object), Some(roles)]) = found.first().map(Vec::as_slice) else { return Ok(()) };
    Err(Report::not_supported(format!("cannot choose a grantor for {object}"))
        .detail(format!(
            "You have grant options of the roles {roles}, and each node might take another one."
        ))
        .hint("Choose one with SET ROLE."))
}

/// The objects that are named by one word, and their kind as `possible_grantors.sql` calls it.
///
/// SAFETY: `grant` is valid.
#[allow(unsafe_code)]
unsafe fn plain_names(grant: *mut pg_sys::GrantStmt) -> (&'static str, Vec<String>) {
    use pg_sys::ObjectType::*;
    // SAFETY: `grant` is a valid GrantStmt; for these kinds the grammar makes a list of Strings.
    unsafe {
        let are_schemas = (*grant).targtype == pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA;
        let kind = match (*grant).objtype {
            OBJECT_TABLE if are_schemas => "tables in schema",
            OBJECT_SEQUENCE if are_schemas => "sequences in schema",
            OBJECT_SCHEMA => "schema",
            OBJECT_LANGUAGE => "language",
            OBJECT_DATABASE => "database",
            OBJECT_TABLESPACE => "tablespace",
            OBJECT_FDW => "wrapper",
            OBJECT_FOREIGN_SERVER => "server",
            OBJECT_PARAMETER_ACL => "parameter",
            _ => return ("", Vec::new()),
        };
        (kind, strings_of((*grant).objects))
    }
}

/// The statement's privileges, as `aclexplode()` names them; empty for ALL.
///
/// SAFETY: `grant` is valid.
#[allow(unsafe_code)]
unsafe fn privileges_of(grant: *mut pg_sys::GrantStmt) -> Vec<String> {
    // SAFETY: `grant` is a valid GrantStmt; the grammar makes a list of AccessPriv, without a name for ALL (columns).
    unsafe {
        let names = cells::<pg_sys::AccessPriv>((*grant).privileges).map(|it| {
            (!(*it).priv_name.is_null()).then(|| match text_of((*it).priv_name).to_uppercase() {
                name if name == "TEMP" => "TEMPORARY".to_owned(),
                name => name,
            })
        });
        names.collect::<Option<_>>().unwrap_or_default()
    }
}
