//! Statements whose work is a job: CREATE INDEX CONCURRENTLY and its like.
#![allow(unsafe_code)]

use std::collections::BTreeSet;

use cluster::ddl::ObjectAddress;
use cluster::identifier::quote_identifier;
use cluster::jobs::{IndexBuild, JobKind};
use cluster::sharding::LEAF_SCHEMA;
use pg::lists::cells;
use pg::relation::{owner_name, qualified_name, relation_of, table_of_index};
use pg::rows::Required;
use pg::strings::text_of;
use pg::transaction::run_and_roll_back;
use pg::{Report, compat, syscache};
use pgrx::prelude::*;

use crate::catalog::objects::{relation_address, with_portable_printing};
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::{self, is_leaf_schema};
use crate::catalog::{self, ActingAs, registry};
use crate::ddl::common::keyless::{is_whole_table, lacks_key};
use crate::ddl::common::parse_tree::{dropped_relations, range_var, run_utility};
use crate::ddl::common::step::Step;
use crate::ddl::common::target::check_top_level;
use crate::ddl::redistribute;
use crate::jobs::submit::{commit_statement, submit_and_wait};
use crate::partitions::schema_rights::SchemaRights;
use crate::schema_change::{dependencies, lock_ddl, recheck_after_wait, send};
use crate::settings;

/// CREATE INDEX CONCURRENTLY on the managed table `parent`.
///
/// # Safety
/// `statement` is a valid IndexStmt.
pub unsafe fn create_index(
    statement: *mut pg_sys::IndexStmt,
    parent: pg_sys::Oid,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    let done = Step::DoneAs(pg_sys::CommandTag::CMDTAG_CREATE_INDEX);
    // SAFETY: `statement` is a valid IndexStmt.
    unsafe {
        check_top_level(context, c"CREATE INDEX CONCURRENTLY")?;
        if !(*(*statement).relation).inh {
            // ON ONLY makes no index of a leaf: PostgreSQL reports the error itself.
            return Ok(Step::Pass);
        }
        check_owner(parent)?;
        if (*statement).unique && registry()?.logged_of(parent).is_some() {
            return Err(Report::not_supported(
                "cannot create a unique index concurrently on a table with a log",
            )
            .detail("All nodes must begin to compare its keys at the same entry of the log.")
            .hint("Use CREATE UNIQUE INDEX."));
        }
        if !(*statement).idxname.is_null() && is_taken(statement, parent)? {
            return Ok(done);
        }
        let (build, needed) = describe(statement, parent)?;
        let brings_objects = settings::sync_schema() && !needed.is_empty();
        if brings_objects {
            lock_ddl()?;
            send::bring_objects(&needed)?;
        }
        recheck_after_wait()?;
        let columns =
            cells::<pg_sys::IndexElem>((*statement).indexParams).map(|it| text_of((*it).name));
        let has_several = registry()?.table_of(parent).is_some() && !is_whole_table(parent)?;
        let job = match build.is_unique && has_several && lacks_key(parent, columns.collect())? {
            true => redistribute::with_index(parent, build)?,
            false => JobKind::CreateIndex(build),
        };
        // The job begins at once, and has to find the objects on every node.
        if brings_objects {
            commit_statement();
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        }
        submit_and_wait(job)?;
    }
    Ok(done)
}

/// DROP INDEX CONCURRENTLY, if it is about an index of a managed table.
///
/// # Safety
/// `statement` is a valid DropStmt.
pub unsafe fn before_drop(
    statement: *mut pg_sys::DropStmt,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    // SAFETY: `statement` is a valid DropStmt; for indexes the objects are lists of name strings.
    let named = unsafe {
        let is_ours =
            (*statement).concurrent && (*statement).removeType == pg_sys::ObjectType::OBJECT_INDEX;
        if !is_ours {
            return Ok(Step::Pass);
        }
        dropped_relations(statement)
    };
    let registry = registry()?;
    // PostgreSQL takes one index at a time, and no CASCADE.
    let [index] = named[..] else { return Ok(Step::Pass) };
    if is_leaf_schema(index) || registry.managed_id(table_of_index(index)).is_none() {
        return Ok(Step::Pass);
    }
    // SAFETY: `statement` is a valid DropStmt.
    unsafe {
        if (*statement).behavior == pg_sys::DropBehavior::DROP_CASCADE {
            return Err(Report::not_supported("DROP INDEX CONCURRENTLY does not support CASCADE")
                .hint("Drop the dependent objects first, or omit CONCURRENTLY."));
        }
        check_top_level(context, c"DROP INDEX CONCURRENTLY")?;
    }
    check_owner(index)?;
    check_unconstrained(index)?;
    submit_and_wait(JobKind::DropIndex { index: qualified_name(index) })?;
    // Make the job's changes visible.
    syscache::accept_invalidations();
    // The job finds nothing under the name if the schema was renamed, or the table was moved to another.
    if table_of_index(index) != index {
        return Err(relation::changed_concurrently(table_of_index(index)));
    }
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_DROP_INDEX))
}

/// Refuses an index that belongs to a constraint, before there is a job.
fn check_unconstrained(index: pg_sys::Oid) -> Result<(), Report> {
    let constraint = syscache::constraint_of(index);
    if constraint == pg_sys::InvalidOid {
        return Ok(());
    }
    let (index, constraint) =
        (syscache::relation_name(index), syscache::constraint_name(constraint));
    let code = PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST;
    Err(Report::new(code, format!("cannot drop index {index} because a constraint requires it"))
        .hint(format!("You can drop constraint {constraint} instead.")))
}

/// REINDEX CONCURRENTLY, if it is about a managed table or an index of one.
///
/// # Safety
/// `statement` is a valid ReindexStmt.
pub unsafe fn before_reindex(
    statement: *mut pg_sys::ReindexStmt,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    use pg_sys::ReindexObjectType::{REINDEX_OBJECT_INDEX, REINDEX_OBJECT_TABLE};
    // SAFETY: `statement` is a valid ReindexStmt; params is a list of DefElem.
    let named = unsafe {
        let is_one = matches!((*statement).kind, REINDEX_OBJECT_INDEX | REINDEX_OBJECT_TABLE);
        let is_concurrent = cells::<pg_sys::DefElem>((*statement).params).any(|option| {
            text_of((*option).defname) == "concurrently" && pg_sys::defGetBoolean(option)
        });
        if !is_one || !is_concurrent {
            return Ok(Step::Pass);
        }
        relation_of((*statement).relation)
    };
    let Some(named) = named else { return Ok(Step::Pass) };
    let rel = table_of_index(named);
    let registry = registry()?;
    let Some(table) = registry.managed_id(rel) else { return Ok(Step::Pass) };
    // SAFETY: `statement` is a valid ReindexStmt.
    unsafe { check_top_level(context, c"REINDEX CONCURRENTLY")? };
    check_owner(named)?;
    let index = (named != rel).then(|| qualified_name(named));
    submit_and_wait(JobKind::Reindex { table, relation: qualified_name(rel), index })?;
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_REINDEX))
}

fn check_owner(rel: pg_sys::Oid) -> Result<(), Report> {
    if compat::owns_relation(rel) {
        return Ok(());
    }
    let name = syscache::relation_name(rel);
    let code = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
    Err(Report::new(code, format!("must be owner of relation {name}")))
}

/// Whether the name is taken and IF NOT EXISTS was said; an error without it.
unsafe fn is_taken(statement: *mut pg_sys::IndexStmt, parent: pg_sys::Oid) -> Result<bool, Report> {
    // SAFETY: `statement` is a valid IndexStmt.
    unsafe {
        let name = text_of((*statement).idxname);
        let namespace = pg_sys::get_rel_namespace(parent);
        if pg_sys::get_relname_relid((*statement).idxname, namespace) == pg_sys::InvalidOid {
            return Ok(false);
        }
        let message = format!("relation \"{name}\" already exists");
        if (*statement).if_not_exists {
            notice!("{message}, skipping");
            return Ok(true);
        }
        Err(Report::new(PgSqlErrorCode::ERRCODE_DUPLICATE_TABLE, message))
    }
}

/// Makes the index on the table `name` in the schema of leaves.
///
/// SAFETY: `statement` is a valid IndexStmt.
unsafe fn create_on(statement: *mut pg_sys::IndexStmt, name: &str) {
    // SAFETY: `statement` is a valid IndexStmt; the copies live in the current context.
    unsafe {
        let tried: *mut pg_sys::IndexStmt = pg_sys::copyObjectImpl(statement.cast()).cast();
        (*tried).relation = range_var(LEAF_SCHEMA, name);
        (*tried).concurrent = false;
        let context = pg_sys::ProcessUtilityContext::PROCESS_UTILITY_QUERY;
        run_utility(tried.cast(), c"CREATE INDEX", context);
        pg_sys::CommandCounterIncrement();
    }
}

/// Creates the index on an empty copy of the table and rolls back, which finds errors and resolves names at once. Returns
/// it with the objects that it needs.
unsafe fn describe(
    statement: *mut pg_sys::IndexStmt,
    parent: pg_sys::Oid,
) -> Result<(IndexBuild, BTreeSet<ObjectAddress>), Report> {
    let registry = registry()?;
    let table = registry.managed_id(parent).ok_or_else(|| {
        let code = PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE;
        Report::new(code, format!("{} is not a managed table", qualified_name(parent)))
    })?;
    let name = format!("job_{table}");
    let copy = format!("{LEAF_SCHEMA}.{}", quote_identifier(&name));
    // What the index computes runs as the table's owner, whichever user makes it.
    let owner = quote_identifier(&owner_name(parent));
    let (described, needed) = run_and_roll_back(|| {
        let _own_work = OwnWork::begin();
        let rights = SchemaRights::borrow()?;
        {
            let _acting = ActingAs::owner_of_the_catalogs();
            let key = Spi::get_one_with_args::<String>(
                "SELECT pg_catalog.pg_get_partkeydef($1)",
                &[parent.into()],
            )?;
            // A replicated table may have no partition key.
            let partitions = key.map(|key| format!(" PARTITION BY {key}")).unwrap_or_default();
            let like = qualified_name(parent);
            Spi::run(&format!(
                "CREATE TABLE {copy} (LIKE {like} INCLUDING GENERATED){partitions}"
            ))?;
            Spi::run(&format!("ALTER TABLE {copy} OWNER TO {owner}"))?;
        }
        // SAFETY: `statement` is a valid IndexStmt.
        unsafe { create_on(statement, &name) };
        relation::find_by_name(LEAF_SCHEMA, &name)
            .map_or(Ok(()), catalog::check_printable_table)?;
        let (described, index) = {
            let _acting = ActingAs::owner_of_the_catalogs();
            Spi::get_two_with_args::<String, pg_sys::Oid>(
                "SELECT shardman.describe_index(indexrelid), indexrelid FROM pg_catalog.pg_index
                 WHERE indrelid OPERATOR(pg_catalog.=) $1::pg_catalog.regclass",
                &[copy.clone().into()],
            )?
        };
        let index = relation_address(index.required("the index")?);
        let needs = with_portable_printing(|| dependencies::read_needs(&[index]))?;
        rights.give_back()?;
        Ok((
            described.required("the definition of the index")?,
            dependencies::with_definitions(&needs),
        ))
    })?;
    catalog::check_literals(&described)?;
    let definition = described
        .split_once(&format!(" ON {LEAF_SCHEMA}.{name} "))
        .map(|(_, rest)| rest.to_owned());
    // SAFETY: `statement` is a valid IndexStmt.
    let (name, is_unique, tablespace) = unsafe {
        let name = (*statement).idxname;
        let name = (!name.is_null()).then(|| text_of(name));
        (name, (*statement).unique, text_of((*statement).tableSpace))
    };
    if !tablespace.is_empty() {
        return Err(Report::not_supported(
            "TABLESPACE is not supported with CONCURRENTLY on sharded tables",
        )
        .hint("Create the index without CONCURRENTLY, or move it afterwards with ALTER INDEX ... SET TABLESPACE."));
    }
    let definition = definition.ok_or_else(|| {
        Report::internal("could not read the index's definition").detail(described.clone())
    })?;
    Ok((
        IndexBuild { table, relation: qualified_name(parent), name, is_unique, definition },
        needed,
    ))
}
