//! Tables of this node that become sharded ones in the user's transaction.
//!
//! A table is locked against writing, and put out of the way by changes of its catalogue rows, which other sessions do
//! not see before the end: they go on reading it. Then a sharded table is created from its definition on all nodes, the
//! rows are copied, and what would act on them (triggers, policies, foreign keys) comes last.

use std::collections::BTreeMap;

use cluster::ddl::NodeCommand;
use cluster::sharding::{ForeignKeyDefinition, RequestedDistribution, TableDefinition};
use pg::copy_progress::CopyProgress;
use pg::relation::printed_name;
use pg::rows::Required;
use pg::{Report, query};
use pgrx::PgRelation;
use pgrx::prelude::*;

use crate::catalog::database::is_upgraded;
use crate::catalog::objects::with_system_names;
use crate::catalog::own_work::OwnWork;
use crate::catalog::printed::as_printed;
use crate::catalog::relation::parent_of_definition;
use crate::catalog::{
    ActingAs, future_definition_of_sequence, note_table_id, owned_sequences, queries,
};
use crate::ddl::common::conversion::analyze_unless_small;
use crate::ddl::common::create_partitions::{attach, create_from_definition};
use crate::ddl::common::dependents::refuse_subscribed;
use crate::ddl::create_table::CreatedTable;
use crate::ddl::sequences::options::share_used_sequences;
use crate::ddl::{foreign_keys, sequences};
use crate::schema_change::cutover_record::record_cutover;
use crate::schema_change::send;
use crate::tables::unique;

/// Pages that one statement copies.
const PAGES_PER_STEP: i64 = 1024;
/// Pages that are copied between two notices.
const PAGES_PER_NOTICE: i64 = 8192;

/// A key as `shardman.schema_foreign_keys` describes it: the OIDs of both tables, name, definition, comment.
type Described = (u32, u32, String, String, Option<String>);

/// Converts tables together, with the foreign keys among them. The statements `views` redirect their views.
pub fn convert_together(mut changes: Vec<Change>, views: &[String]) -> Result<(), Report> {
    if is_upgraded() {
        add_keys_among(&mut changes)?;
    }
    changes.iter_mut().try_for_each(Change::put_aside)?;
    changes.iter().try_for_each(Change::make)?;
    replace_old(views, changes.iter().map(|change| change.old.as_str()))?;
    changes.iter().try_for_each(Change::attach)?;
    changes
        .iter()
        .try_for_each(|it| unique::enforce_new_keys(parent_of_definition(&it.definition)?))?;
    changes.iter().try_for_each(Change::add_foreign_keys)
}

/// Adds the foreign keys among the converted tables: definitions lack those to tables that are not managed yet.
fn add_keys_among(changes: &mut [Change]) -> Result<(), Report> {
    let tables: Vec<_> = changes.iter().map(|change| change.rel).collect();
    let keys = queries::look_up::<String>(
        "SELECT shardman.schema_foreign_keys($1)::pg_catalog.text",
        &[tables.into()],
    )?;
    let keys: Vec<Described> = serde_json::from_str(&keys.required("the list of foreign keys")?)
        .map_err(|error| {
            Report::internal("could not read foreign keys").detail(error.to_string())
        })?;

    let ids = changes.iter().map(|it| (it.rel.to_u32(), it.definition.table_id));
    let ids: BTreeMap<_, _> = ids.collect();
    for (from, to, name, definition, comment) in keys {
        let (Some(from), Some(references)) = (ids.get(&from), ids.get(&to).copied()) else {
            continue;
        };
        let key = ForeignKeyDefinition { name, definition, references, comment };
        let change = changes.iter_mut().find(|it| it.definition.table_id == *from);
        change.into_iter().for_each(|it| it.definition.foreign_keys.push(key.clone()));
    }
    Ok(())
}

/// Has views read the new tables, and drops the old ones.
pub fn replace_old<'a>(views: &[String], old: impl Iterator<Item = &'a str>) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    with_system_names(|| {
        as_printed(|| Ok(views.iter().try_for_each(|view| Spi::run(view))?))?;
        // One statement drops all tables, since they may reference each other.
        Ok(Spi::run(&format!("DROP TABLE {}", old.collect::<Vec<_>>().join(", ")))?)
    })
}

/// Makes a locked table of this node a sharded one: an ordinary table, or one whose rows and foreign keys are in the
/// `leaves`, which go with it. The DDL lock is held.
pub fn make_sharded(
    rel: pg_sys::Oid,
    owner: pg_sys::Oid,
    distribution: RequestedDistribution,
    leaf_options: Vec<String>,
    leaves: &[pg_sys::Oid],
) -> Result<(), Report> {
    let mut change = Change::prepare(rel, owner, distribution, leaf_options, leaves)?;
    change.put_aside()?;
    change.make()?;
    // Leaves that another node's dump has brought are not attached.
    let leaves = change.sources.iter().filter(|rows| **rows != change.old);
    replace_old(&[], leaves.chain([&change.old]).map(String::as_str))?;
    change.attach()?;
    change.add_foreign_keys()
}

/// A table of this node that becomes a sharded one, in steps that several tables can take together.
pub struct Change {
    rel: pg_sys::Oid,
    owner: pg_sys::Oid,
    created: CreatedTable,
    /// The definition of the new table.
    pub definition: TableDefinition,
    owned: Vec<pg_sys::Oid>,
    /// The name that the old table gets.
    pub old: String,
    /// The tables that hold the rows to copy.
    sources: Vec<String>,
}

impl Change {
    /// Reads the table's definition, and renames its leaves out of the way.
    pub fn prepare(
        rel: pg_sys::Oid,
        owner: pg_sys::Oid,
        distribution: RequestedDistribution,
        leaf_options: Vec<String>,
        leaves: &[pg_sys::Oid],
    ) -> Result<Self, Report> {
        let _acting = ActingAs::user(owner);
        let put_aside_leaves = leaves.iter().map(|leaf| put_aside(*leaf, &[]));
        let sources = put_aside_leaves.collect::<Result<Vec<_>, _>>()?;
        share_used_sequences(rel)?;
        let created = CreatedTable::new(distribution, leaf_options)?;
        let mut definition = created.definition(rel)?;
        check_keys(rel, &definition)?;
        // Reserve the id, so that the next table gets another.
        note_table_id(definition.table_id)?;
        let owned = owned_sequences(rel)?;
        let described = owned.iter().map(|sequence| future_definition_of_sequence(*sequence));
        definition.sequences = described.collect::<Result<Vec<_>, _>>()?;
        if !leaves.is_empty() {
            // The leaves have more foreign keys than the parent, and the caller adds them.
            definition.foreign_keys.clear();
        }
        Ok(Change { rel, owner, created, definition, owned, old: String::new(), sources })
    }

    /// Renames the old table, so that the new one can take its name.
    pub fn put_aside(&mut self) -> Result<(), Report> {
        self.old = put_aside(self.rel, &self.owned)?;
        if self.sources.is_empty() {
            self.sources.push(self.old.clone());
        }
        Ok(())
    }

    /// Makes the new table on every node, with the rows and nothing that acts on them.
    #[allow(unsafe_code)]
    pub fn make(&self) -> Result<(), Report> {
        let _acting = ActingAs::user(self.owner);
        let bare = bare_definition(&self.definition);
        as_printed(|| {
            let _own_work = OwnWork::begin();
            bare.parent_statements().iter().try_for_each(|sql| Spi::run(sql))?;
            bare.sequences.iter().try_for_each(sequences::register_definition)?;
            create_from_definition(&bare)?;
            attach(&bare)
        })?;
        send::send_to_all(&NodeCommand::CreateTable(bare))?;
        // SAFETY: the transaction has locked the old table.
        if pg::relation::entry(&unsafe { PgRelation::open(self.rel) }).rd_createSubid == 0 {
            record_cutover(&self.definition.qualified_name())?;
        }
        self.sources.iter().try_for_each(|rows| copy_rows(rows, &self.definition))?;
        analyze_unless_small(&self.definition.qualified_name())
    }

    /// Gives the new table the triggers, policies and other attachments of the old one, which has been dropped.
    pub fn attach(&self) -> Result<(), Report> {
        let _acting = ActingAs::user(self.owner);
        as_printed(|| attach(&self.definition))?;
        send::send_to_all(&NodeCommand::Attach(self.definition.clone()))?;
        self.created.keep_replicas(self.definition.group_id)
    }

    /// Adds the foreign keys. This step comes last, when the referenced tables have their rows.
    pub fn add_foreign_keys(&self) -> Result<(), Report> {
        let _acting = ActingAs::user(self.owner);
        let keys = &self.definition.foreign_keys;
        if keys.is_empty() {
            return Ok(());
        }
        foreign_keys::add_defined_everywhere(self.definition.table_id, keys)
    }
}

/// Each partition checks its own rows, so unique keys must have the distribution columns, unless there is one partition
/// or `tables::unique` enforces them.
fn check_keys(rel: pg_sys::Oid, definition: &TableDefinition) -> Result<(), Report> {
    if definition.placement.len() == 1 || unique::can_enforce_new_keys() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let lacking = Spi::get_one_with_args::<Vec<String>>(
        "SELECT ARRAY[i.indexrelid::pg_catalog.regclass::pg_catalog.text, a.attname::pg_catalog.text]
         FROM pg_catalog.pg_index AS i
              JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) i.indrelid
                   AND a.attname::pg_catalog.text OPERATOR(pg_catalog.=) ANY ($2)
         WHERE i.indrelid OPERATOR(pg_catalog.=) $1 AND i.indisunique
           AND a.attnum OPERATOR(pg_catalog.<>) ALL (
                   (pg_catalog.string_to_array(i.indkey::pg_catalog.text, ' ')::pg_catalog.int2[])[1:i.indnkeyatts])
         UNION ALL SELECT NULL LIMIT 1",
        &[rel.into(), definition.distribution_columns.clone().into()],
    )?;
    let Some([index, column]) = lacking.as_deref() else { return Ok(()) };
    Err(Report::not_supported(format!(
        "cannot distribute table {} by column \"{column}\"",
        printed_name(rel)
    ))
    .detail(format!(
        "Its unique index {index} lacks the column, and each partition can check its own rows only."
    ))
    .hint("Distribute the table by a column that all its unique keys have, or drop the index."))
}

/// A definition without anything that acts on rows.
fn bare_definition(definition: &TableDefinition) -> TableDefinition {
    let mut bare = definition.clone();
    bare.attachments.clear();
    bare.foreign_keys.clear();
    bare.sequences.iter_mut().for_each(|sequence| sequence.attachments.clear());
    bare
}

/// Renames or moves a table with its indexes, types, constraints and sequences. Returns the table's new name.
pub fn put_aside(rel: pg_sys::Oid, sequences: &[pg_sys::Oid]) -> Result<String, Report> {
    // The table will be dropped, which takes it out of its subscriptions without a message.
    refuse_subscribed(rel)?;
    let _acting = ActingAs::owner_of_the_catalogs();
    let arguments = [rel.into(), sequences.to_vec().into()];
    query::update(
        "UPDATE pg_type AS t
         SET typname = ('old_' || t.oid::text)::name,
             typnamespace = 'shardman'::regnamespace
         FROM pg_class AS c
              JOIN pg_type AS y ON y.oid = c.reltype
         WHERE c.oid = $1
           AND (t.oid = c.reltype OR t.oid = y.typarray)",
        &arguments[..1],
    )?;
    query::update(
        "UPDATE pg_constraint SET connamespace = 'shardman'::regnamespace WHERE conrelid = $1",
        &arguments[..1],
    )?;
    // Nothing of row security applies to a table that is only copied.
    query::update(
        "UPDATE pg_class AS c
         SET relname = ('old_' || c.oid::text)::name,
             relnamespace = 'shardman'::regnamespace,
             relrowsecurity = false, relforcerowsecurity = false
         WHERE c.oid = $1 OR c.oid = ANY ($2)
            OR c.oid = ANY (
                   SELECT indexrelid FROM pg_index
                   WHERE indrelid = $1)",
        &arguments,
    )?;
    Ok(format!("shardman.old_{}", rel.to_u32()))
}

/// Copies all rows, and reports the progress.
fn copy_rows(old: &str, definition: &TableDefinition) -> Result<(), Report> {
    let columns = definition.stored_columns();
    let (old_oid, pages) = Spi::get_two::<pg_sys::Oid, i64>(&format!(
        "SELECT '{old}'::pg_catalog.regclass::pg_catalog.oid,
                pg_catalog.pg_relation_size('{old}') OPERATOR(pg_catalog./)
                pg_catalog.current_setting('block_size')::pg_catalog.int8"
    ))?;
    let pages = pages.required("the size of the old table")?;
    let mut progress = CopyProgress::begin(old_oid.required("the old table")?, pages);
    let table = definition.qualified_name();
    let into = match columns.is_empty() {
        true => table.clone(),
        false => format!("{table} ({columns}) OVERRIDING SYSTEM VALUE"),
    };
    let mut from = 0;
    while from < pages {
        let to = from + PAGES_PER_STEP;
        let statement = format!(
            "INSERT INTO {into} SELECT {columns} FROM {old}
             WHERE ctid OPERATOR(pg_catalog.>=) '({from},0)' AND ctid OPERATOR(pg_catalog.<) '({to},0)'"
        );
        let rows = Spi::connect_mut(|spi| spi.update(&statement, None, &[]).map(|it| it.len()))?;
        progress.advance(rows as i64, to.min(pages));
        from = to;
        if from < pages && from % PAGES_PER_NOTICE == 0 {
            pgrx::notice!("copied {from} of {pages} pages of table {table}");
        }
    }
    progress.end();
    Ok(())
}
