//! The grantors of rights. The copy of an object gets all rights from its owner first; a last
//! attachment then puts the grantors in, or `REVOKE … CASCADE` would miss what was passed on.
#![allow(unsafe_code)]

use cluster::ddl::ObjectAddress;
use pgrx::prelude::*;

use super::changed::granted_objects;
use super::{addresses, read, relation, with_names_of_the_system};
use crate::catalog::{ActingAs, plans};
use crate::ddl::fences::relation_of;
use crate::lists::{elements, text};
use crate::report::Report;

/// No other attachment begins so, whatever names users have chosen.
const BEGINNING: &str = "DO /* grantors */ ";

/// Those attachments, each with its object. Most objects need none.
pub(super) fn grantors_of(
    objects: &[ObjectAddress],
) -> Result<Vec<(ObjectAddress, String)>, Report> {
    let blocks: Vec<(u32, u32, String)> = read(include_str!("grantors.sql"), &addresses(objects))?;
    let attachment = |(catalog, id, block)| ((catalog, id), format!("{BEGINNING}{block}"));
    Ok(blocks.into_iter().map(attachment).collect())
}

/// The same of tables and sequences.
pub fn grantors_of_relations(rels: &[pg_sys::Oid]) -> Result<Vec<String>, Report> {
    let objects: Vec<_> = rels.iter().copied().map(relation).collect();
    let found = with_names_of_the_system(|| grantors_of(&objects))?;
    Ok(found.into_iter().map(|(_, attachment)| attachment).collect())
}

/// Whether an attachment is one of them.
pub fn sets_grantors(attachment: &str) -> bool {
    attachment.starts_with(BEGINNING)
}

/// Runs any attachment on this node. Only the owner of the catalogues may set grantors.
pub fn run_attachment(attachment: &str) -> Result<(), Report> {
    let _acting = sets_grantors(attachment).then(ActingAs::owner_of_the_catalogs);
    Ok(Spi::run(attachment)?)
}

/// Refuses a GRANT or REVOKE that the user may make in the name of several roles. PostgreSQL takes
/// the first in the order of their OIDs, which is each node's own.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn check_grantor(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: the caller's; the tag names the struct, whose lists are the grammar's.
    let (objects, (kind, names), privileges, user) = unsafe {
        if (*statement).type_ != pg_sys::NodeTag::T_GrantStmt || pg_sys::superuser() {
            return Ok(());
        }
        let grant: *mut pg_sys::GrantStmt = statement.cast();
        let mut objects = granted_objects(grant)?;
        let ranges = elements::<pg_sys::Node>((*grant).objects)
            .filter(|object| (**object).type_ == pg_sys::NodeTag::T_RangeVar);
        objects.extend(ranges.filter_map(|range| relation_of(range.cast())).map(relation));
        (objects, plain_names(grant), privileges_of(grant), pg_sys::GetUserId())
    };
    let [catalogs, ids] = addresses(&objects);
    let arguments = [catalogs, ids, kind.into(), names.into(), privileges.into(), user.into()];
    let query = include_str!("possible_grantors.sql");
    let found = with_names_of_the_system(|| {
        plans::read_latest(pg_sys::RelationRelationId, query, &arguments)
    })?;
    let Some([Some(object), Some(roles)]) = found.first().map(Vec::as_slice) else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot choose a grantor for {object}"),
    )
    .detail(format!(
        "You have grant options of the roles {roles}, and each node might take another one."
    ))
    .hint("Choose one with SET ROLE."))
}

/// The objects that are named by one word, and their kind as `possible_grantors.sql` calls it.
///
/// SAFETY: `grant` is valid.
unsafe fn plain_names(grant: *mut pg_sys::GrantStmt) -> (&'static str, Vec<String>) {
    use pg_sys::ObjectType::*;
    // SAFETY: the caller's; for these kinds the grammar makes a list of Strings.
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
        (kind, elements::<pg_sys::String>((*grant).objects).map(|it| text((*it).sval)).collect())
    }
}

/// As `aclexplode()` calls them; none for ALL.
///
/// SAFETY: `grant` is valid.
unsafe fn privileges_of(grant: *mut pg_sys::GrantStmt) -> Vec<String> {
    // SAFETY: the caller's; the grammar makes a list of AccessPriv, without a name for ALL (columns).
    unsafe {
        let names = elements::<pg_sys::AccessPriv>((*grant).privileges).map(|it| {
            (!(*it).priv_name.is_null()).then(|| match text((*it).priv_name).to_uppercase() {
                name if name == "TEMP" => "TEMPORARY".to_owned(),
                name => name,
            })
        });
        names.collect::<Option<_>>().unwrap_or_default()
    }
}
