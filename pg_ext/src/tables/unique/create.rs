//! Creates and drops the entry tables and triggers of unique keys, by ordinary statements.

use std::cell::Cell;

use cluster::identifier::quote_identifier;
use cluster::metadata::LogVersion;
use cluster::sharding::{SubpartBound, TableDefinition};
use pg::relation::{owner_of, qualified_name};
use pg::rows::{Required, parse, parse_all};
use pg::strings::text_of;
use pg::{Report, syscache, transaction};
use pgrx::PgRelation;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use super::entry::{Entry, entry_of, row_of};
use super::flush::{self, Names, Written};
use super::key::{Column, Key, SCHEMA, as_owner, keys_of};
use crate::catalog::key_types::{check_key_collation, check_key_type};
use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, queries, ranges, registry, replica_levels};
use crate::node::serving::needs_version;
use crate::partitions::created_leaf::without_default_rights;
use crate::schema_change;
use crate::schema_change::cutover_record::record_cutover;
use crate::txn::statement_snapshot::with_latest_rows;

/// Rows that are read at a time when a key is made.
const FETCH_ROWS: i64 = 8192;

thread_local! {
    static IS_INTERNAL_DDL: Cell<bool> = const { Cell::new(false) };
}

/// Whether this module has issued the running statement.
pub fn is_internal_ddl() -> bool {
    IS_INTERNAL_DDL.get()
}

/// The triggers that enforce a key, as the catalogues describe them.
pub struct KeyTrigger {
    rel: Oid,
    /// The name of the row trigger.
    pub name: String,
    /// The key's index; invalid if it is gone.
    pub index: Oid,
    /// The table with the values.
    kept_in: String,
    /// The columns of UPDATE OF.
    pub watched: Vec<i16>,
    /// Whether a trigger of the user's may change other columns than a statement names.
    misses_changes: bool,
    is_enabled: bool,
}

/// The key triggers of a table; with `None`, those of all tables whose index is gone.
pub fn key_triggers(rel: Option<Oid>) -> Result<Vec<KeyTrigger>, Report> {
    let rows = queries::read_latest(
        pg_sys::TriggerRelationId,
        "SELECT t.tgrelid, k.name, k.index::pg_catalog.oid, k.kept_in, t.tgattr, shardman.changes_rows_before_update(k.rel), o.is_enabled
         FROM shardman.unique_keys AS k
              JOIN pg_catalog.pg_trigger AS t ON t.tgrelid OPERATOR(pg_catalog.=) k.rel::pg_catalog.oid AND t.tgname OPERATOR(pg_catalog.=) k.name,
              LATERAL (SELECT pg_catalog.bool_and(tgfoid OPERATOR(pg_catalog.<>) t.tgfoid OR tgenabled OPERATOR(pg_catalog.=) 'A')
                       FROM pg_catalog.pg_trigger WHERE tgrelid OPERATOR(pg_catalog.=) t.tgrelid) AS o(is_enabled)
         WHERE coalesce(t.tgrelid OPERATOR(pg_catalog.=) $1, k.index IS NULL)",
        &[rel.into()],
    )?;
    let rows = parse_all::<(Oid, String, Option<Oid>, String, String, bool, bool)>(&rows)?;
    let mut triggers = Vec::new();
    for (rel, name, index, kept_in, watched, has_before_update, is_enabled) in rows {
        let watched: Vec<i16> = watched.split_whitespace().map(parse).collect::<Result<_, _>>()?;
        let index = index.unwrap_or(pg_sys::InvalidOid);
        let misses_changes = has_before_update && !watched.is_empty();
        triggers.push(KeyTrigger {
            rel,
            name,
            index,
            kept_in,
            watched,
            misses_changes,
            is_enabled,
        });
    }
    Ok(triggers)
}

impl KeyTrigger {
    /// The names of the trigger for rows, and of that for TRUNCATE.
    pub fn triggers(&self) -> [String; 2] {
        [self.name.clone(), format!("truncate_{}", self.kept_in)]
    }

    /// Drops the triggers and the table.
    pub fn remove(&self) -> Result<(), Report> {
        self.triggers().iter().try_for_each(|name| self.drop_trigger(name))?;
        run(&format!("DROP TABLE {SCHEMA}.{}", self.kept_in))
    }

    /// Drops or renames the triggers if a statement has dropped or renamed the index.
    pub fn follow_index(&self) -> Result<(), Report> {
        match syscache::relation_name(self.index) {
            name if name.is_empty() => self.remove(),
            name if name == self.name => Ok(()),
            name => {
                let (old, new) = (quote_identifier(&self.name), quote_identifier(&name));
                run(&format!("ALTER TRIGGER {old} ON {} RENAME TO {new}", qualified_name(self.rel)))
            }
        }
    }

    /// Updates the triggers after a statement that may have created or disabled triggers: a key cannot be disabled.
    pub fn follow_triggers(&self) -> Result<(), Report> {
        if self.misses_changes {
            self.drop_trigger(&self.name)?;
            create_row_trigger(self.index, &self.kept_in)?;
        } else if self.is_enabled {
            return Ok(());
        }
        let enable =
            self.triggers().map(|it| format!("ENABLE ALWAYS TRIGGER {}", quote_identifier(&it)));
        run(&format!("ALTER TABLE {} {}", qualified_name(self.rel), enable.join(", ")))
    }

    fn drop_trigger(&self, name: &str) -> Result<(), Report> {
        run(&format!("DROP TRIGGER {} ON {}", quote_identifier(name), qualified_name(self.rel)))
    }
}

/// Whether the schema of the keys' tables is there: the extension makes it, from release 0.2.0 on.
pub fn has_schema() -> bool {
    syscache::find_schema(c"shardman_unique") != pg_sys::InvalidOid
}

/// Whether a sharded table has unique indexes without the distribution columns.
pub fn has_keys(rel: Oid) -> Result<bool, Report> {
    const ANY: &str = "SELECT true FROM shardman.spanning_index WHERE rel = $1 LIMIT 1";
    Ok(has_schema() && queries::look_up_pinned::<bool>(ANY, &[rel.into()])?.is_some())
}

/// Whether a key without the distribution columns has an expression or condition, and uses a column of one of these
/// types. If their fields changed, a row's entry would not be found again.
pub fn computes_key_from(rel: Oid, types: &[Oid]) -> Result<bool, Report> {
    const ANY: &str = "
        SELECT true FROM shardman.spanning_index AS s
             JOIN pg_index AS i ON i.indexrelid = s.index
             JOIN pg_depend AS d ON d.objid = s.index AND d.refobjid = s.rel
                  AND d.classid = 'pg_class'::regclass
             JOIN pg_attribute AS a ON a.attrelid = s.rel AND a.attnum = d.refobjsubid
        WHERE s.rel = $1 AND a.atttypid = ANY ($2)
          AND coalesce(i.indexprs, i.indpred) IS NOT NULL LIMIT 1";
    Ok(has_schema()
        && queries::look_up_pinned::<bool>(ANY, &[rel.into(), types.to_vec().into()])?.is_some())
}

/// Sets up enforcement for a table's new keys. The transaction has created them, and blocks writers of the table.
pub fn enforce_new_keys(rel: Oid) -> Result<(), Report> {
    if !has_keys(rel)? {
        return Ok(());
    }
    let new = queries::read_latest(
        pg_sys::IndexRelationId,
        "SELECT s.index, s.obstacle FROM shardman.spanning_index AS s
         WHERE s.rel OPERATOR(pg_catalog.=) $1
           AND NOT EXISTS (SELECT FROM shardman.unique_keys AS k WHERE k.index::pg_catalog.oid OPERATOR(pg_catalog.=) s.index)
         ORDER BY s.index",
        &[rel.into()],
    )?;
    for (index, obstacle) in parse_all(&new)? {
        let key = Key::of_index(index)?;
        check(&key, obstacle)?;
        create_entry_table(key)?;
    }
    key_triggers(Some(rel))?.iter().try_for_each(KeyTrigger::follow_triggers)
}

fn check(key: &Key, obstacle: Option<String>) -> Result<(), Report> {
    let nested = key.columns.iter().any(|column| may_hold_domains(column.type_oid));
    let nested = nested.then(|| "It or the distribution columns have a composite type, or an array or range of a domain.".to_owned());
    if ranges::has_ranges(key.rel)? {
        needs_version(
            LogVersion(3),
            "a unique key without the distribution columns of a table with subpartitions",
        )?;
    }
    let Some(why) = obstacle.or(nested) else { return Ok(()) };
    Err(Report::not_supported(format!(
        "unique key \"{}\" must include all distribution columns",
        key.name()
    ))
    .detail(why)
    .hint("Add the distribution columns to the key."))
}

/// A superuser writes the values of keys, and must not run the checks of a user's domain.
fn may_hold_domains(type_oid: Oid) -> bool {
    let parts = [syscache::element_type, syscache::range_subtype, syscache::multirange_range];
    let (kind, parts) = (syscache::type_kind(type_oid), parts.map(|part| part(type_oid)));
    [pg_sys::TYPTYPE_DOMAIN, pg_sys::TYPTYPE_COMPOSITE].contains(&kind)
        || parts.into_iter().any(|part| part != pg_sys::InvalidOid && may_hold_domains(part))
}

#[allow(unsafe_code)]
fn create_entry_table(mut key: Key) -> Result<(), Report> {
    let registry = registry()?;
    let Some(table) = registry.table_of(key.rel) else { return Ok(()) };
    let name = free_name(&key.name(), table.table_id.0);
    key.kept_in = format!("{SCHEMA}.{name}");
    let own: Vec<_> = (1..=key.width).map(|place| format!("k{place}")).collect();
    let names = own.iter().cloned().chain((1..).map(|place| format!("d{place}")));
    let columns: Vec<_> =
        key.columns.iter().zip(names).map(|(it, name)| clause(&name, it)).collect();
    // Entries are placed by a hash, which has to be the same on every node. Enums have none.
    let is_fit = |(_, it): &(&String, &Column)| {
        check_key_type("", it.type_oid)
            .and(check_key_collation("", it.type_oid, it.collation))
            .is_ok()
    };
    let placing: Vec<_> =
        own.iter().zip(&key.columns).filter(is_fit).map(|it| it.0.as_str()).collect();
    let (placing, parts) = match placing.is_empty() {
        true => ("d1".to_owned(), 1),
        false => (
            placing.join(", "),
            registry.placement(table.group_id).required("the placement of a sharded table")?.len(),
        ),
    };
    let kind = if key.are_nulls_distinct { "PRIMARY KEY" } else { "UNIQUE NULLS NOT DISTINCT" };
    let (columns, own) = (columns.join(", "), own.join(", "));
    let replicas = replica_levels::levels()?.get(&table.group_id).copied().unwrap_or(0);
    run(&format!(
        "CREATE TABLE {} ({columns}, {kind} ({own})) WITH (distributed_by = '{placing}', num_parts = {parts}, replicas = {replicas})",
        key.kept_in
    ))?;
    // pg_stats would show the key's values to roles that may not read its table.
    without_default_rights(&key.kept_in)?.iter().try_for_each(|sql| run(sql))?;
    create_row_trigger(key.index, &name)?;
    run(&format!(
        "CREATE TRIGGER truncate_{name} AFTER TRUNCATE ON {} FOR EACH STATEMENT EXECUTE FUNCTION shardman.keep_unique('{name}')",
        qualified_name(key.rel)
    ))?;
    // SAFETY: the transaction has locked the table.
    let is_new = pg::relation::entry(&unsafe { PgRelation::open(key.rel) }).rd_createSubid != 0;
    if is_new {
        return fill(&key);
    }
    schema_change::note_other_work();
    record_cutover(&key.kept_in)?;
    with_latest_rows(&[key.rel], || fill(&key))
}

/// Chooses an unused name for a key's table that needs no quotes.
fn free_name(key: &str, table: u64) -> String {
    let is_plain = key.len() <= 40 && pgrx::spi::quote_identifier(key) == key;
    let first = format!("{}_{table}", if is_plain { key } else { "key" });
    let mut names =
        std::iter::once(first.clone()).chain((1..).map(|number| format!("{first}_{number}")));
    names.find(|name| find_by_name(SCHEMA, name).is_none()).unwrap_or_default()
}

#[allow(unsafe_code)]
fn clause(name: &str, column: &Column) -> String {
    let flags = (pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN | pg_sys::FORMAT_TYPE_FORCE_QUALIFY) as u16;
    // SAFETY: palloc'd names of a type and a collation that exist.
    unsafe {
        let kind = text_of(pg_sys::format_type_extended(column.type_oid, -1, flags));
        match column.collation {
            pg_sys::InvalidOid => format!("{name} {kind}"),
            collation => format!(
                "{name} {kind} COLLATE {}",
                text_of(pg_sys::generate_collation_name(collation))
            ),
        }
    }
}

fn create_row_trigger(index: Oid, kept_in: &str) -> Result<(), Report> {
    let print = "SELECT shardman.unique_key_trigger($1, $2)";
    run(&queries::look_up::<String>(print, &[index.into(), kept_in.into()])?.unwrap_or_default())
}

/// Writes the entries of the rows that are there. The table's owner reads them and computes their keys, as for
/// an index.
#[allow(unsafe_code)]
fn fill(key: &Key) -> Result<(), Report> {
    let (names, owner) = (Names::of_new(key), owner_of(key.rel));
    let _written = Written::begin(&names);
    // SAFETY: the transaction has locked the table.
    let table = unsafe { PgRelation::open(key.rel) };
    let rows = format!("SELECT t.*::{0} FROM {0} AS t", qualified_name(key.rel));
    let _without_policies = ActingAs::keeping_keys(owner);
    let mut cursor = Some(Spi::connect_mut(|client| {
        client.try_open_cursor_mut(&rows, &[]).map(|it| it.detach_into_name())
    })?);
    while let Some(name) = cursor.take() {
        let entries = Spi::connect(|client| -> Result<Vec<Entry>, Report> {
            let mut open = client.find_cursor(&name)?;
            let mut rows = as_owner(key.rel, || open.fetch(FETCH_ROWS))?;
            let is_last = (rows.len() as i64) < FETCH_ROWS;
            let mut entries = Vec::new();
            as_owner(key.rel, || {
                rows.try_for_each(|row| {
                    let value = row.get::<pgrx::AnyElement>(1)?;
                    // SAFETY: a row of the table.
                    entries.extend(value.and_then(|it| unsafe {
                        entry_of(key, pg::relation::entry(&table).rd_att, &mut row_of(it.datum()))
                    }));
                    Ok::<_, Report>(())
                })
            })?;
            cursor = (!is_last).then(|| open.detach_into_name());
            Ok(entries)
        })?;
        if !entries.is_empty() {
            // The log could not write these rows again.
            schema_change::note_other_work();
        }
        flush::insert(key, &entries.iter().collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Rebuilds the tables of a table's keys from its rows. None of these tables may lack a partition.
pub fn rebuild(rel: Oid) -> Result<(), Report> {
    flush::flush_table(rel)?;
    keys_of(rel)?.iter().try_for_each(|key| refill(key))
}

fn refill(key: &Key) -> Result<(), Report> {
    schema_change::note_other_work();
    run(&format!("LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE", qualified_name(key.rel)))?;
    run(&format!("TRUNCATE {}", key.kept_in))?;
    // An older snapshot would find no entry for the rows that it sees.
    record_cutover(&key.kept_in)?;
    with_latest_rows(&[key.rel], || fill(key))
}

/// Removes the entries of a subpartition that has left its table. Every key has the `column` of its bound.
pub fn forget_rows(rel: Oid, column: &str, bound: &SubpartBound) -> Result<(), Report> {
    flush::flush_table(rel)?;
    let number = syscache::column_number(rel, column);
    // An older snapshot would miss entries.
    let range = bound.range().filter(|_| transaction::isolation() < pg_sys::XACT_REPEATABLE_READ);
    // For other types, the built-in `<` need not be the order of the ranges.
    let is_ordered = |it: &Column| {
        it.number == number
            && it.collation == pg_sys::InvalidOid
            && it.type_oid.to_u32() < pg_sys::FirstNormalObjectId
    };
    keys_of(rel)?.iter().try_for_each(|key| {
        let Some((range, at)) = range.zip(key.columns[..key.width].iter().position(is_ordered))
        else {
            return refill(key);
        };
        // A writer of the table may not have committed its entries on all nodes yet.
        run(&format!("LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE", key.kept_in))?;
        run(&format!(
            "DELETE FROM {} WHERE {}",
            key.kept_in,
            range.condition(&format!("k{}", at + 1))
        ))
    })
}

/// Empties the table `kept_in` of a key after a TRUNCATE of `rel`. Triggers that have fired earlier may have
/// inserted rows again.
pub fn after_truncate(rel: Oid, kept_in: &str) -> Result<(), Report> {
    {
        let _acting = ActingAs::owner_of_the_catalogs();
        Spi::run(&format!("TRUNCATE {SCHEMA}.{}", quote_identifier(kept_in)))?;
    }
    let entries = find_by_name(SCHEMA, kept_in);
    keys_of(rel)?.iter().filter(|key| Some(key.entries) == entries).try_for_each(|key| fill(key))
}

/// Runs [`after_truncate`] for all keys of a table, ahead of their own triggers.
pub fn rebuild_after_truncate(rel: Oid) -> Result<(), Report> {
    flush::flush_table(rel)?;
    if !has_keys(rel)? {
        return Ok(());
    }
    key_triggers(Some(rel))?
        .iter()
        .try_for_each(|key_trigger| after_truncate(rel, &key_trigger.kept_in))
}

/// The tables that hold the values of a table's keys.
pub fn tables_of_keys(rel: Oid) -> Result<Vec<Oid>, Report> {
    Ok(keys_of(rel)?.iter().map(|key| key.entries).collect())
}

/// Drops the triggers and tables of the keys of a table that is about to be dropped.
pub fn drop_keys(rel: Oid) -> Result<(), Report> {
    if has_keys(rel)? {
        key_triggers(Some(rel))?.iter().try_for_each(KeyTrigger::remove)
    } else {
        Ok(())
    }
}

/// Drops what is left of keys whose indexes or tables are gone.
pub fn drop_orphans() -> Result<(), Report> {
    // DROP EXTENSION removes the schema.
    if !has_schema() {
        return Ok(());
    }
    key_triggers(None)?.iter().try_for_each(KeyTrigger::remove)?;
    let statements = queries::look_up_pinned::<Vec<String>>(
        "SELECT array_agg(format('DROP TABLE shardman_unique.%I', c.relname))
         FROM pg_class AS c
         WHERE c.relnamespace = 'shardman_unique'::regnamespace
           AND c.relkind = 'p'
           AND NOT EXISTS (SELECT FROM shardman.unique_keys AS k WHERE k.kept_in = c.relname)",
        &[],
    )?;
    statements.iter().flatten().try_for_each(|sql| run(sql))
}

/// Takes the triggers of its keys out of a table's definition: another table gets its own.
pub fn leave_out_triggers(rel: Oid, definition: &mut TableDefinition) -> Result<(), Report> {
    // Names are then quoted as in the definition, whatever `quote_all_identifiers` says.
    let _acting = ActingAs::owner_of_the_catalogs();
    for name in key_triggers(Some(rel))?.iter().flat_map(KeyTrigger::triggers) {
        let trigger = format!(" TRIGGER {}", pgrx::spi::quote_identifier(name));
        let is_its =
            |sql: &str| sql.starts_with(&format!("CREATE{trigger} ")) || sql.ends_with(&trigger);
        definition.attachments.retain(|sql| !is_its(sql));
    }
    Ok(())
}

/// Runs a statement that names everything with its schema, and runs no expression of a user.
fn run(statement: &str) -> Result<(), Report> {
    struct InternalDdl(bool);
    impl Drop for InternalDdl {
        fn drop(&mut self) {
            IS_INTERNAL_DDL.set(self.0);
        }
    }
    let _internal = InternalDdl(IS_INTERNAL_DDL.replace(true));
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run(statement)?)
}
