//! Turning a filled table into a sharded one: `shardman.distribute_table` and
//! `CREATE TABLE … WITH (distributed_by = …) AS`; or by the latter into a replicated one.

pub mod conversion;

use cluster::identifier::quote_identifier;
use cluster::jobs::{Goal, Redistribution};
use cluster::sharding::{RequestedDistribution, StorageParameter, separate_options};
use pg::functions::not_null;
use pg::relation::{self, printed_name};
use pg::{OrRaise, Report, locks, syscache};
use pgrx::prelude::*;

use super::common::conversion::{check_session, storage_of};
use super::common::dependents;
use super::common::keyless::possible_columns;
use super::common::options::{
    option_error, print_parameter, read_options, without_shardman_options,
};
use super::common::step::{Finish, Step};
use super::common::table_kind::{REPLICATED, SHARDED};
use super::create_table::{in_distributed_schema, polarx};
use super::replicated::convert;
use super::try_online;
use crate::catalog::database::is_upgraded;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{queries, registry};
use crate::ddl::common::parse_tree::NewRelation;
use crate::schema_change::{self, lock_ddl};
use crate::settings;
use crate::tables::row_log;
use conversion::{Change, convert_together};

/// `shardman.distribute_table(regclass, text, integer, text)`.
#[pg_extern(sql = false)]
fn distribute_table(
    rel: Option<pg_sys::Oid>,
    distributed_by: Option<&str>,
    num_parts: Option<i32>,
    colocate_with: Option<&str>,
) {
    let rel = not_null(rel, "the table").or_raise();
    let distributed_by = not_null(distributed_by, "the distribution key").or_raise();
    let distribution = requested(distributed_by, num_parts, colocate_with).or_raise();
    let options = |wanted: &mut Redistribution| {
        wanted.distributed_by = Some(distributed_by.to_owned());
        wanted.colocate_with = colocate_with.map(str::to_owned);
        wanted.num_parts = num_parts.or(Some(settings::num_parts().into()));
        wanted.replicas = Some(settings::replicas().into()).filter(|count| *count > 0);
    };
    if !try_online(rel, Goal::Sharded, options).or_raise() {
        distribute(vec![(rel, distribution)], None).or_raise();
    }
}

/// `shardman.distribute_tables(regclass[], integer)`.
#[pg_extern(sql = false)]
fn distribute_tables(rels: Option<Vec<Option<pg_sys::Oid>>>, num_parts: Option<i32>) {
    let mut rels: Vec<_> = rels.into_iter().flatten().flatten().collect();
    rels.sort_unstable_by_key(|rel| rel.to_u32());
    rels.dedup();
    let by_own_key = |rel| {
        let column = possible_columns(rel)?.first().map(|name| quote_identifier(name));
        Ok((rel, requested(&column.unwrap_or_default(), num_parts, None)?))
    };
    if !rels.is_empty() {
        let tables: Result<_, Report> = rels.into_iter().map(by_own_key).collect();
        distribute(tables.or_raise(), None).or_raise();
    }
}

fn requested(
    distributed_by: &str,
    num_parts: Option<i32>,
    colocate_with: Option<&str>,
) -> Result<RequestedDistribution, Report> {
    let option = |name: &str, value: String| StorageParameter {
        namespace: None,
        name: name.into(),
        value: Some(value),
    };
    let options = [
        Some(option("distributed_by", distributed_by.into())),
        num_parts.map(|number| option("num_parts", number.to_string())),
        colocate_with.map(|table| option("colocate_with", table.into())),
    ];
    Ok(separate_options(options.into_iter().flatten())
        .map_err(option_error)?
        .distribution
        .unwrap_or_default())
}

/// What a table is to become once CREATE TABLE AS has filled it.
enum FilledKind {
    /// A sharded table, with the storage parameters of its leaves.
    Sharded(RequestedDistribution, Vec<String>),
    /// A replicated table, with the name of its log, if it has one.
    Replicated(Option<String>),
}

/// Decides how to run `CREATE TABLE AS` and `SELECT INTO`.
///
/// # Safety
/// `pstmt` is a valid statement of that kind.
#[allow(unsafe_code)]
pub unsafe fn before_table_as(pstmt: *mut pg_sys::PlannedStmt) -> Result<Step, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run; the grammar makes an IntoClause.
    unsafe {
        let statement: *mut pg_sys::CreateTableAsStmt = (*pstmt).utilityStmt.cast();
        let into = (*statement).into;
        if into.is_null() {
            return Ok(Step::Pass);
        }
        let requested = read_options((*into).options)?;
        if polarx::is_temporary((*into).rel, (*into).options) {
            return Ok(without_options(pstmt));
        }
        let is_table = (*statement).objtype == pg_sys::ObjectType::OBJECT_TABLE;
        let distribution = match requested.distribution {
            None if is_table && !requested.is_local && !requested.is_replicated => {
                in_distributed_schema::by_default_as((*into).rel)?
            }
            asked => asked,
        };
        let by_default = || polarx::by_default((*into).rel, requested.is_local || !is_table);
        let kind = if requested.is_replicated {
            FilledKind::Replicated(requested.log)
        } else if let Some(distribution) =
            distribution.map_or_else(by_default, |it| Ok(Some(it)))?
        {
            let leaf_options = requested.storage.iter().map(print_parameter).collect();
            FilledKind::Sharded(distribution, leaf_options)
        } else {
            return Ok(if requested.is_local { without_options(pstmt) } else { Step::Pass });
        };
        let persistence = (*(*into).rel).relpersistence as u8;
        let new = NewRelation::resolve((*into).rel);
        if persistence != pg_sys::RELPERSISTENCE_PERMANENT || new.is_temporary {
            let persistence = match persistence {
                pg_sys::RELPERSISTENCE_UNLOGGED => "an unlogged",
                _ => "a temporary",
            };
            return Err(match kind {
                FilledKind::Sharded(..) => SHARDED.not_permanent(persistence),
                FilledKind::Replicated(_) => REPLICATED.not_permanent(persistence),
            });
        }
        check_session()?;
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let into = (*(*copy).utilityStmt.cast::<pg_sys::CreateTableAsStmt>()).into;
        (*into).options = match kind {
            FilledKind::Sharded(..) => std::ptr::null_mut(),
            FilledKind::Replicated(_) => without_shardman_options((*into).options),
        };
        if new.was_taken {
            // PostgreSQL reports the existing table by an error, or a notice under IF NOT EXISTS.
            return Ok(Step::Run { statement: copy, finish: None });
        }
        let finish = Some(Finish::everywhere(move || kind.convert(new.created())));
        Ok(Step::Run { statement: copy, finish })
    }
}

/// Runs a CREATE TABLE AS without the options that declare the table ordinary.
///
/// SAFETY: `pstmt` is a valid CREATE TABLE AS.
#[allow(unsafe_code)]
unsafe fn without_options(pstmt: *mut pg_sys::PlannedStmt) -> Step {
    // SAFETY: `pstmt` holds the statement that is about to run; the copy lives as long as the statement runs.
    unsafe {
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let into = (*(*copy).utilityStmt.cast::<pg_sys::CreateTableAsStmt>()).into;
        (*into).options = without_shardman_options((*into).options);
        Step::Run { statement: copy, finish: None }
    }
}

impl FilledKind {
    /// Converts the table into a sharded or replicated one, as requested.
    fn convert(&self, rel: pg_sys::Oid) -> Result<(), Report> {
        let (mut distribution, leaf_options) = match self {
            FilledKind::Sharded(distribution, options) => (distribution.clone(), options.clone()),
            FilledKind::Replicated(log) => {
                let log = log.as_deref().map(row_log::id_of).transpose()?;
                return convert::replicate_under(rel, log);
            }
        };
        if distribution.lacks_key() {
            let of_schema = distribution.colocate_with.is_some();
            let possible = if of_schema { possible_columns(rel)?.into_iter().next() } else { None };
            let first = || syscache::column_name(rel, 1);
            distribution.columns.push(possible.unwrap_or_else(first));
        }
        distribute(vec![(rel, distribution)], Some(leaf_options))
    }
}

/// Converts ordinary tables into sharded ones. If `leaf_options` is `None`, each keeps its storage parameters.
fn distribute(
    tables: Vec<(pg_sys::Oid, RequestedDistribution)>,
    leaf_options: Option<Vec<String>>,
) -> Result<(), Report> {
    check_session()?;
    let rels: Vec<_> = tables.iter().map(|(rel, _)| *rel).collect();
    rels.iter().copied().try_for_each(relation::check_owner)?;
    let facts = rels.iter().map(|rel| Facts::of(*rel)).collect::<Result<Vec<_>, _>>()?;
    lock_ddl()?;
    // Copying the rows and dropping the old tables is work besides the schema change.
    schema_change::note_other_work();
    for (rel, facts) in rels.iter().zip(&facts) {
        locks::lock_relation(*rel, pg_sys::ShareRowExclusiveLock);
        facts.check(*rel, &rels)?;
    }
    dependents::hold_definitions(&rels)?;
    dependents::refuse_dependents(rels.clone(), is_upgraded())?;
    let views = is_upgraded().then(|| {
        queries::look_up::<Vec<String>>("SELECT shardman.schema_views($1)", &[rels.into()])
    });
    let views = views.transpose()?.flatten().unwrap_or_default();
    let changes = tables.into_iter().zip(facts).map(|((rel, distribution), facts)| {
        let options = leaf_options.clone().map_or_else(|| storage_of(rel), Ok)?;
        Change::prepare(rel, facts.owner, distribution, options, &[])
    });
    convert_together(changes.collect::<Result<_, _>>()?, &views)
}

/// What pg_class says of a table.
struct Facts {
    owner: pg_sys::Oid,
    kind: u8,
    persistence: u8,
}

impl Facts {
    #[allow(unsafe_code)]
    fn of(rel: pg_sys::Oid) -> Result<Self, Report> {
        // SAFETY: the entry is read while it is open.
        unsafe {
            let relation = pg_sys::relation_open(rel, pg_sys::AccessShareLock as i32);
            let row = (*relation).rd_rel;
            let facts = Facts {
                owner: (*row).relowner,
                kind: (*row).relkind as u8,
                persistence: (*row).relpersistence as u8,
            };
            pg_sys::relation_close(relation, pg_sys::NoLock as i32);
            Ok(facts)
        }
    }

    fn check(&self, rel: pg_sys::Oid, together: &[pg_sys::Oid]) -> Result<(), Report> {
        let name = printed_name(rel);
        let wrong = |why: &str| {
            Report::new(
                PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
                format!("cannot distribute table {name}"),
            )
            .detail(why.to_owned())
        };
        let known = registry()?;
        if known.managed_id(rel).is_some() {
            return Err(wrong("It is sharded or replicated already."));
        }
        if is_leaf_schema(rel) || self.kind != pg_sys::RELKIND_RELATION {
            return Err(wrong("Only an ordinary table can become a sharded one."));
        }
        if self.persistence != pg_sys::RELPERSISTENCE_PERMANENT {
            return Err(wrong("It is temporary or unlogged."));
        }
        match dependents::tie_to_this_node(rel, if is_upgraded() { together } else { &[] })? {
            Some(why) => Err(wrong(&why)
                .code(PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST)
                .hint("shardman.distribute_tables() takes tables together, with the foreign keys among them.")),
            None => Ok(()),
        }
    }
}
