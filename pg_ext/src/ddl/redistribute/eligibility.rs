//! Whether a job can rebuild tables while they are written.

use cluster::metadata::LogVersion;
use pg::relation::qualified_name;
use pg::{Report, compat, transaction};
use pgrx::prelude::*;

use super::capture::key_of;
use super::columns::{is_array, is_composite};
use super::goal::is_in_distributed_schema;
use crate::catalog::database::is_upgraded;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{queries, registry};
use crate::ddl::common::conversion::check_session;
use crate::ddl::common::dependents;
use crate::node::serving;
use crate::schema_change;

/// The size from which a job converts an ordinary table. Smaller ones are copied in about the time of a cutover.
const LARGE: i64 = 8 << 20;

/// Whether a job can rebuild `rels` online: the statement must be its whole transaction, and the rows must have a key.
pub fn is_online(rels: &[pg_sys::Oid]) -> Result<bool, Report> {
    let is_block = transaction::is_in_block();
    // In a function that has changed the schema the job would wait for this transaction.
    let is_part = is_block || schema_change::is_going_on() || has_done_more()?;
    if is_part || !serving::all_have(LogVersion(2)) {
        return Ok(false);
    }
    for rel in rels {
        if let Some(why) = obstacle(*rel)? {
            notice_writers_wait(*rel, why);
            return Ok(false);
        }
    }
    Ok(true)
}

/// Why a job could not follow the changes of a table.
pub fn obstacle(rel: pg_sys::Oid) -> Result<Option<&'static str>, Report> {
    let registry = registry()?;
    let placing =
        || registry.table_of(rel).into_iter().flat_map(|table| &table.distribution_columns);
    Ok(match key_of(rel)? {
        None => Some("It has no primary key, and no unique key whose columns are NOT NULL."),
        Some(key) if key.iter().chain(placing()).any(|it| is_array(rel, it)) => {
            Some("Its key has a column of an array type.")
        }
        Some(key) if key.iter().chain(placing()).any(|it| is_composite(rel, it)) => {
            Some("Its key has a column of a composite type.")
        }
        Some(_) => forces_row_security(rel).then_some("Row security applies to its owner."),
    })
}

/// Whether a job should convert an ordinary table: a large one, of which nothing is lost when it is replaced. Errors in
/// the call are left to the user's transaction to report.
pub fn is_for_a_job(rel: pg_sys::Oid) -> Result<bool, Report> {
    if !is_called_by_client() || !is_upgraded() || check_session().is_err() {
        return Ok(false);
    }
    let is_large = queries::look_up_pinned::<bool>(
        "SELECT pg_table_size(oid) >= $2 FROM pg_class
         WHERE oid = $1 AND relkind = 'r' AND relpersistence = 'p'",
        &[rel.into(), LARGE.into()],
    )?;
    let registry = registry()?;
    let is_fit = is_large == Some(true)
        && registry.managed_id(rel).is_none()
        && registry.members().iter().all(|member| member.is_active || member.is_witness)
        && compat::owns_relation(rel)
        && !is_leaf_schema(rel)
        && !is_in_distributed_schema(rel)?;
    if !is_fit || !is_online(&[rel])? {
        return Ok(false);
    }
    let other = queries::look_up::<String>(
        "SELECT CASE WHEN reltablespace OPERATOR(pg_catalog.<>) 0 THEN 'It has a tablespace.'
                     WHEN oid OPERATOR(pg_catalog.=) ANY (SELECT srrelid FROM pg_catalog.pg_subscription_rel)
                         THEN 'A subscription writes it.'
                     ELSE shardman.schema_obstacle(ARRAY[oid]) END
         FROM pg_catalog.pg_class WHERE oid OPERATOR(pg_catalog.=) $1",
        &[rel.into()],
    )?;
    let lost =
        dependents::refuse_dependents(vec![rel], true).err().and_then(|report| report.detail);
    let why = dependents::tie_to_this_node(rel, &[])?.or(other).or(lost);
    Ok(why.inspect(|why| notice_writers_wait(rel, why)).is_none())
}

/// Whether the client's own statement calls the function that runs. Within another function the change has to
/// be rolled back if that one fails later.
#[allow(unsafe_code)]
fn is_called_by_client() -> bool {
    // SAFETY: each pointer is null or valid. An expression is evaluated in memory below that of its statement.
    unsafe {
        let statement = pg_sys::ActivePortal.as_ref().and_then(|portal| portal.queryDesc.as_ref());
        let statement = statement.filter(|it| it.sourceText == pg_sys::debug_query_string);
        let state = statement.and_then(|statement| statement.estate.as_ref());
        state.is_some_and(|state| state.es_query_cxt == (*pg_sys::CurrentMemoryContext).parent)
    }
}

fn notice_writers_wait(rel: pg_sys::Oid, why: &str) {
    ereport!(
        PgLogLevel::NOTICE,
        PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION,
        format!("writers of table {} wait until its rows are copied", qualified_name(rel)),
        why
    );
}

/// Whether this transaction has used tables before: a job might wait for it, and what it does would stay if the
/// transaction is rolled back.
fn has_done_more() -> Result<bool, Report> {
    if transaction::xid_if_any() != pg_sys::InvalidTransactionId {
        return Ok(true);
    }
    let found = queries::look_up::<bool>(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_locks AS l JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) l.relation
                             JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
                        WHERE l.pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() AND l.locktype OPERATOR(pg_catalog.=) 'relation'
                          AND n.nspname OPERATOR(pg_catalog.<>) ALL ('{pg_catalog,pg_toast,shardman}'))",
        &[],
    )?;
    Ok(found == Some(true))
}

#[allow(unsafe_code)]
fn forces_row_security(rel: pg_sys::Oid) -> bool {
    // SAFETY: the relation's cache entry is null, or valid until it is closed below.
    unsafe {
        let relation = pg_sys::RelationIdGetRelation(rel);
        if relation.is_null() {
            return false;
        }
        let form = (*relation).rd_rel;
        let forces = (*form).relrowsecurity && (*form).relforcerowsecurity;
        pg_sys::RelationClose(relation);
        forces
    }
}
