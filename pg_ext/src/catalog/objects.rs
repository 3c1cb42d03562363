//! Runs the queries that describe database objects for other nodes.

use cluster::ddl::ObjectAddress;
use cluster::environment::{EXACT_FLOATS, NO_JIT, SEARCH_PATH};
use pg::Report;
use pg::guc::with_settings;
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;
use serde::de::DeserializeOwned;

use super::user_switch::ActingAs;
use super::{queries, table_definition};

/// Works as the owner of the catalogues, with only PostgreSQL's own objects in the search path.
pub fn with_system_names<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    with_settings(&[SEARCH_PATH], work)
}

/// The object address of a relation.
pub fn relation_address(rel: pg_sys::Oid) -> ObjectAddress {
    (pg_sys::RelationRelationId.to_u32(), rel.to_u32())
}

/// Object addresses as two query arguments: the array of their catalogues and that of their OIDs.
pub fn addresses(objects: &[ObjectAddress]) -> [DatumWithOid<'static>; 2] {
    let (catalogs, ids): (Vec<_>, Vec<_>) = objects
        .iter()
        .map(|(catalog, id)| (pg_sys::Oid::from(*catalog), pg_sys::Oid::from(*id)))
        .unzip();
    [catalogs.into(), ids.into()]
}

/// Runs `work` with only PostgreSQL's own objects in the search path, and with constants printed so that every session
/// reads them alike.
pub fn with_portable_printing<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    let settings = [
        SEARCH_PATH,
        ("datestyle", "ISO"),
        ("intervalstyle", "postgres"),
        EXACT_FLOATS,
        // To compile queries of the catalogues takes longer than to run them.
        NO_JIT,
    ];
    with_settings(&settings, work)
}

/// The answer of a query that gives one JSON array, or NULL for an empty one.
pub fn query_json_array<T: DeserializeOwned>(
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Vec<T>, Report> {
    // Prints stored expressions, evaluates none of them.
    let json = queries::look_up::<String>(query, arguments)?;
    json.as_deref().map_or(Ok(()), table_definition::check_literals)?;
    serde_json::from_str(json.as_deref().unwrap_or("[]")).map_err(|error| {
        Report::internal("could not read what tables need").detail(error.to_string())
    })
}
