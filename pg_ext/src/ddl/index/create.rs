//! `CREATE INDEX` on a sharded table.

use cluster::ddl::{NodeCommand, TableLock};
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::rows::Required;
use pg::{Report, syscache, transaction};
use pgrx::prelude::*;

use super::concurrently;
use crate::catalog::distribution_key::key_columns;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::find_relation;
use crate::catalog::{self, ActingAs, registry};
use crate::ddl::common::in_use::check_table_not_moving;
use crate::ddl::common::parse_tree::{column_references, strings_of};
use crate::ddl::common::partition_guard::{direct_change_error, is_off_limits};
use crate::ddl::common::step::{Finish, Step};
use crate::ddl::common::unique_keys::check_unique_index;
use crate::ha::replicas;
use crate::partitions::hide::Hidden;
use crate::partitions::lookup::catalog_list;
use crate::partitions::schema_rights::SchemaRights;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::schema_change::{self, lock_ddl, send};
use crate::settings;
use crate::tables::{replicated, row_log};

/// Decides how to run a CREATE INDEX.
///
/// # Safety
/// `statement` is a valid IndexStmt.
#[allow(unsafe_code)]
pub unsafe fn before(
    statement: *mut pg_sys::IndexStmt,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    // SAFETY: `statement` is a valid IndexStmt.
    let (parent, is_unique, is_concurrent) = unsafe {
        let Some(parent) = relation_of((*statement).relation) else { return Ok(Step::Pass) };
        (parent, (*statement).unique, (*statement).concurrent)
    };
    if is_off_limits(parent) {
        return Err(direct_change_error(parent));
    }
    let registry = registry()?;
    if registry.managed_id(parent).is_none() {
        return Ok(Step::Pass);
    }
    if let Some(table) = registry.table_of(parent) {
        // SAFETY: `statement` is a valid IndexStmt.
        unsafe {
            check_unique_index(statement, &key_columns(table)?)?;
            refuse_whole_row(&*statement, parent)?;
        }
    }
    if is_concurrent {
        // SAFETY: `statement` is a valid IndexStmt.
        return unsafe { concurrently::create_index(statement, parent, context) };
    }
    lock_ddl()?;
    check_table_not_moving(parent)?;
    row_log::before_addition(parent)?;
    lock_on_all_nodes(parent, TableLock::Share)?;
    replicated::before_change(parent)?;
    let replicas_follow = replicas::drain_streams(parent)?;
    let hides = is_unique && registry.table_of(parent).is_some();
    let hidden = hides.then(|| Hidden::hide(parent)).transpose()?;
    let indexes_before = indexes_of(parent)?;
    let rights = SchemaRights::borrow()?;
    // SAFETY: `statement` is a valid IndexStmt.
    let is_only =
        unsafe { !(*(*statement).relation).inh } && registry.replicated_of(parent).is_some();
    // Afterwards the other nodes create the index, under the name that it has got here.
    Ok(Step::run_then(Finish::everywhere(move || {
        transaction::next_command();
        rights.give_back()?;
        if let Some(hidden) = &hidden {
            hidden.show()?;
        }
        if !settings::sync_schema() {
            schema_change::note_other_work();
            return Ok(());
        }
        let indexes = indexes_of(parent)?;
        let new = indexes.into_iter().find(|index| !indexes_before.contains(index));
        // IF NOT EXISTS may have created no index.
        let Some(index) = new else { return Ok(()) };
        let mut statement = describe_index(index)?;
        // ON ONLY of a replicated table: its partitions get their indexes by statements of their own.
        if is_only {
            // The name is then quoted as in the statement, whatever `quote_all_identifiers` says.
            let _acting = ActingAs::owner_of_the_catalogs();
            let name = pgrx::spi::quote_identifier(syscache::relation_name(index));
            statement = statement.replacen(
                &format!("INDEX {name} ON "),
                &format!("INDEX {name} ON ONLY "),
                1,
            );
        }
        let schema = syscache::schema_name_of(parent);
        let table = syscache::relation_name(parent);
        send::send_to_all(&NodeCommand::CreateIndex { schema, table, is_unique, statement })?;
        if replicas_follow { replicas::align_everywhere(parent) } else { Ok(()) }
    })))
}

/// Refuses an index that reads the whole row, for which PostgreSQL has only an internal error on a partitioned table.
///
/// SAFETY: `statement` is valid, as the grammar makes it.
#[allow(unsafe_code)]
unsafe fn refuse_whole_row(
    statement: &pg_sys::IndexStmt,
    parent: pg_sys::Oid,
) -> Result<(), Report> {
    let table = syscache::relation_name(parent);
    // SAFETY: the keys are IndexElem nodes, and each field of a reference is a string or a star.
    let reads_whole_row = unsafe {
        let is_whole_row = |reference: *mut pg_sys::ColumnRef| {
            let fields = (*reference).fields;
            cells(fields).any(|it| pg::nodes::is_a(it, pg_sys::NodeTag::T_A_Star))
                || strings_of(fields) == [table.as_str()]
                    && syscache::column_number(parent, &table) == 0
        };
        let keys = cells::<pg_sys::IndexElem>(statement.indexParams).map(|key| (*key).expr);
        keys.chain([statement.whereClause]).flat_map(|it| column_references(it)).any(is_whole_row)
    };
    if !reads_whole_row {
        return Ok(());
    }
    Err(Report::not_supported(format!(
        "an index of sharded table {} cannot read the whole row",
        printed_name(parent)
    ))
    .hint("Name the columns that the index needs."))
}

/// Applies a CREATE INDEX that another node has forwarded.
pub fn apply(schema: &str, table: &str, is_unique: bool, statement: &str) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let rel = find_relation(schema, table)?;
    let hides = is_unique && registry()?.table_of(rel).is_some();
    let hidden = hides.then(|| Hidden::hide(rel)).transpose()?;
    let rights = SchemaRights::borrow()?;
    Spi::run(statement)?;
    rights.give_back()?;
    hidden.map_or(Ok(()), |hidden| hidden.show())
}

fn indexes_of(parent: pg_sys::Oid) -> Result<Vec<pg_sys::Oid>, Report> {
    catalog_list("SELECT array_agg(indexrelid) FROM pg_index WHERE indrelid = $1", &[parent.into()])
}

#[allow(unsafe_code)]
fn describe_index(index: pg_sys::Oid) -> Result<String, Report> {
    // SAFETY: the lookup takes any OID, and raises an error if it is not an index.
    catalog::check_printable_table(unsafe { pg_sys::IndexGetRelation(index, false) })?;
    let _acting = ActingAs::owner_of_the_catalogs();
    let described =
        Spi::get_one_with_args::<String>("SELECT shardman.describe_index($1)", &[index.into()])?;
    described.as_deref().map_or(Ok(()), catalog::check_literals)?;
    described.required("the definition of the index")
}
