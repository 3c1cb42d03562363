//! Rebuilds tables in a schema of their own, and then replaces the present ones with them.

use cluster::TableId;
use cluster::ddl::{SubpartChange, TableLock};
use cluster::identifier::quote_identifier;
use cluster::jobs::{Goal, Redistribution};
use cluster::redistribution::{RebuildPlan, plan_rebuild, redirect_views, without_validation};
use cluster::sharding::{SecondLevel, TableDefinition};
use pg::relation::{check_owner, qualified_name};
use pg::rows::Required;
use pg::{Report, rows, syscache};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::goal::{
    affected_tables, check_ranges, is_in_distributed_schema, layout, options, refused,
};
use crate::catalog::grantors::sets_grantors;
use crate::catalog::own_work::OwnWork;
use crate::catalog::printed::as_printed;
use crate::catalog::relation::find_relation;
use crate::catalog::{
    ActingAs, definition_of, future_definition_of_sequence, note_changed_placement,
    owned_sequences, queries, ranges, read_definition, registry,
};
use crate::ddl::common::conversion::{analyze_unless_small, storage_of};
use crate::ddl::common::dependents;
use crate::ddl::common::next_layout::NextLayout;
use crate::ddl::ranges::apply_everywhere;
use crate::ddl::sequences::options::share_used_sequences;
use crate::ddl::tablespace::is_on_every_node;
use crate::partitions::created_leaf;
use crate::partitions::lookup::role_name;
use crate::schema_change::cutover_record::{record_cutover, run_everywhere};
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::tables::unique;

/// Tables of one owner that are rebuilt together.
pub struct Rebuild<'a> {
    pub rels: Vec<pg_sys::Oid>,
    pub owner: pg_sys::Oid,
    /// The schema in which the new tables are built.
    pub schema: String,
    wanted: &'a Redistribution,
    /// The qualified names of the present tables.
    names: Vec<String>,
}

impl<'a> Rebuild<'a> {
    /// Finds the tables to rebuild, and checks that the current user owns them and that nothing prevents it.
    pub fn of(wanted: &'a Redistribution, schema: String) -> Result<Self, Report> {
        let Some(tables) = Rebuild::unchecked(wanted, schema)? else {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
                format!("table {} was dropped meanwhile", wanted.relation),
            )
            .detail(
                "Another session has dropped or replaced the table since the statement began.",
            ));
        };
        for rel in tables.rels.iter().copied() {
            check_owner(rel)?;
            if owner_of(rel)? != Some(tables.owner) {
                return Err(refused(
                    rel,
                    "The tables that are colocated with each other belong to several roles.",
                    "Give them one owner for the time being, with ALTER TABLE … OWNER TO.",
                ));
            }
            check_ranges(rel, &wanted.goal)?;
            if is_in_distributed_schema(rel)? {
                return Err(refused(
                    rel,
                    "It is together with the other tables of a distributed schema.",
                    "Take it out with ALTER TABLE … SET SCHEMA, or use shardman.undistribute_schema().",
                ));
            }
        }
        dependents::refuse_dependents(tables.rels.clone(), true)?;
        layout(wanted)?;
        Ok(tables)
    }

    /// Finds the tables to rebuild without checking for obstacles; `None` if this node does not have them.
    pub fn unchecked(wanted: &'a Redistribution, schema: String) -> Result<Option<Self>, Report> {
        let rels = affected_tables(wanted)?;
        let Some(owner) = rels.first().map(|rel| owner_of(*rel)).transpose()?.flatten() else {
            return Ok(None);
        };
        let names = rels.iter().map(|rel| qualified_name(*rel)).collect();
        Ok(Some(Rebuild { rels, owner, schema, wanted, names }))
    }

    /// Locks the present tables against writes. The caller acts as their owner.
    pub fn lock_writers_out(&self) -> Result<(), Report> {
        let mut rels = self.rels.iter().copied();
        rels.try_for_each(|rel| lock_on_all_nodes(rel, TableLock::ShareRowExclusive))?;
        lock(&self.names, "SHARE ROW EXCLUSIVE")
    }

    /// Locks the present tables against all use. The caller acts as their owner.
    pub fn lock_all_out(&self) -> Result<(), Report> {
        let mut rels = self.rels.iter().copied();
        rels.try_for_each(|rel| lock_on_all_nodes(rel, TableLock::AccessExclusive))?;
        // Partitions, too: a transaction may be over on one node and not yet on another.
        lock(&self.names, "ACCESS EXCLUSIVE")
    }

    /// Locks the new tables and those of their unique keys, with all partitions. A node that has committed the cutover
    /// sends statements to one that has not, where they must wait for the last changes.
    pub fn lock_new(&self) -> Result<(), Report> {
        for rel in &self.rels {
            let new = find_relation(&self.schema, &definition(*rel)?.name)?;
            lock(&[qualified_name(new)], "ACCESS EXCLUSIVE")?;
            for entries in unique::tables_of_keys(new)? {
                lock(&[qualified_name(entries)], "ACCESS EXCLUSIVE")?;
            }
        }
        Ok(())
    }

    /// The statements that rebuild each table, from its current definition.
    pub fn describe(&self) -> Result<Vec<RebuildPlan>, Report> {
        let mut wanted = options(self.wanted, &self.schema);
        let describe = |rel: &pg_sys::Oid| {
            let mut definition = definition(*rel)?;
            unique::leave_out_triggers(*rel, &mut definition)?;
            if let Goal::Indexed(index) = &self.wanted.goal {
                let name = index.name.as_deref().map(quote_identifier).unwrap_or_default();
                let (table, rest) = (definition.qualified_name(), index.definition.trim_start());
                definition.indexes.push(format!("CREATE UNIQUE INDEX {name} ON {table} {rest}"));
            }
            let wanted = wanted(*rel, &definition)?;
            let mut made = plan_rebuild(&definition, wanted, &self.schema, |sequence| {
                if definition.placement.is_empty() {
                    return Ok(sequence.first);
                }
                let name = quote_literal(sequence.qualified_name());
                let unused = format!("SELECT shardman.unused_value({name}::pg_catalog.regclass)");
                let next = Spi::get_one::<i64>(&unused)?.unwrap_or(sequence.first);
                if sequence.ends_at(next) {
                    return Err(Report::new(
                        PgSqlErrorCode::ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED,
                        format!("sequence {} has no values left", sequence.qualified_name()),
                    )
                    .detail("Its table cannot be rebuilt without a value to go on with.")
                    .hint("Widen its range with ALTER SEQUENCE."));
                }
                Ok(next)
            })?;
            made.indexes.extend(self.index_settings(*rel, &definition)?);
            Ok(made)
        };
        self.rels.iter().map(describe).collect()
    }

    /// Statements for what a definition leaves out of indexes because not every table can have it: a
    /// tablespace may be one node's, and PostgreSQL has no CLUSTER ON for partitioned tables.
    fn index_settings(
        &self,
        rel: pg_sys::Oid,
        present: &TableDefinition,
    ) -> Result<Vec<String>, Report> {
        let indexes = queries::read_latest(
            pg_sys::IndexRelationId,
            "SELECT pg_catalog.quote_ident(c.relname), s.spcname, i.indisclustered
             FROM pg_catalog.pg_index AS i JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.indexrelid
                  LEFT JOIN pg_catalog.pg_tablespace AS s ON s.oid OPERATOR(pg_catalog.=) c.reltablespace
             WHERE i.indrelid OPERATOR(pg_catalog.=) $1",
            &[rel.into()],
        )?;
        let (schema, table) = (&self.schema, quote_identifier(&present.name));
        let mut statements = Vec::new();
        for (index, tablespace, is_clustered) in
            rows::parse_all::<(String, Option<String>, bool)>(&indexes)?
        {
            if let Some(name) = &tablespace
                && (matches!(self.wanted.goal, Goal::Ordinary(_)) || is_on_every_node(name)?)
            {
                let name = quote_identifier(name);
                statements.push(format!("ALTER INDEX {schema}.{index} SET TABLESPACE {name}"));
            }
            if is_clustered && matches!(self.wanted.goal, Goal::Replicated) {
                statements.push(format!("ALTER TABLE {schema}.{table} CLUSTER ON {index}"));
            }
        }
        Ok(statements)
    }

    /// Creates the schema and the new tables, without rows and indexes. The caller acts as their owner.
    pub fn create(&self) -> Result<Vec<RebuildPlan>, Report> {
        self.create_schema()?;
        self.rels.iter().try_for_each(|rel| share_used_sequences(*rel))?;
        let made = self.describe()?;
        let _layout = NextLayout::set(layout(self.wanted)?);
        made.iter().flat_map(|it| &it.create).try_for_each(|sql| run(sql))?;
        self.change_new_ranges(|level| {
            level.subparts.into_iter().map(SubpartChange::Create).collect()
        })?;
        Ok(made)
    }

    /// Gathers statistics of the new tables, which have their rows. The caller acts as their owner.
    pub fn analyze(&self) -> Result<(), Report> {
        self.rels.iter().try_for_each(|rel| {
            analyze_unless_small(&qualified_name(find_relation(
                &self.schema,
                &syscache::relation_name(*rel),
            )?))
        })
    }

    /// Changes the ranges of the new tables according to those of the present ones.
    fn change_new_ranges(
        &self,
        changes: impl Fn(SecondLevel) -> Vec<SubpartChange>,
    ) -> Result<(), Report> {
        for rel in &self.rels {
            let Some(level) = ranges::of_relation(*rel)? else { continue };
            let new = find_relation(&self.schema, &syscache::relation_name(*rel))?;
            let new = registry()?.managed_id(new).required("the new table")?;
            changes(level).into_iter().try_for_each(|change| apply_everywhere(new, change))?;
        }
        Ok(())
    }

    /// The colocation groups of the tables that have these names.
    pub fn groups(&self) -> Result<Vec<TableId>, Report> {
        let registry = registry()?;
        let mut groups = Vec::new();
        for name in &self.names {
            let rel = Spi::get_one_with_args::<pg_sys::Oid>(
                "SELECT pg_catalog.to_regclass($1)::pg_catalog.oid",
                &[name.as_str().into()],
            )?;
            groups.extend(rel.and_then(|rel| registry.table_of(rel)).map(|table| table.group_id));
        }
        groups.dedup();
        Ok(groups)
    }

    /// Creates the schema on this node. It reaches the others as a dependency of its tables.
    fn create_schema(&self) -> Result<(), Report> {
        let owner = role_name(self.owner);
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        Ok(Spi::run(&format!("CREATE SCHEMA {} AUTHORIZATION {owner}", self.schema))?)
    }

    /// Has the views of the present tables read the new ones, on each node. The first call comes before others are
    /// locked out of the tables, because a session that reads a view locks it first.
    pub fn redirect_views(&self) -> Result<(), Report> {
        self.rels.iter().try_for_each(|rel| {
            let present = definition(*rel)?;
            as_printed(|| {
                run_everywhere(&redirect_views(&present.schema, &present.name, &self.schema))
            })
        })
    }

    /// Replaces the present tables with the filled new ones, and drops `others` with the former. The caller acts as the
    /// owner. If there are `others`, foreign keys are left to be validated.
    pub fn replace_tables(&self, made: &[RebuildPlan], others: &[String]) -> Result<(), Report> {
        let each = |statements: fn(&RebuildPlan) -> &Vec<String>| {
            made.iter().flat_map(statements).try_for_each(|sql| run(sql))
        };
        dependents::refuse_dependents(self.rels.clone(), true)?;
        dependents::refuse_on_other_nodes(&self.rels)?;
        // Until now, a rule must not change the ranges of a new table.
        self.change_new_ranges(|level| vec![SubpartChange::Retain(level.retention)])?;
        let referencing = dependents::referencing(self.rels.clone())?;
        referencing.iter().try_for_each(|key| run(&key.drop))?;
        each(|it| &it.release)?;
        let dropped: Vec<_> = others.iter().chain(&self.names).map(String::as_str).collect();
        run(&format!("DROP TABLE {}", dropped.join(", ")))?;
        {
            // The owner may have lost the privilege to create tables in the schema.
            let _acting = ActingAs::owner_of_the_catalogs();
            made.iter().try_for_each(|it| run(&it.replace))?;
            // Not broadcast, whatever the session's settings are.
            let _own_work = OwnWork::begin();
            each(|it| &it.local_sequences)?;
        }
        each(|it| &it.sequences)?;
        if matches!(self.wanted.goal, Goal::Ordinary(_) | Goal::Replicated) {
            self.names.iter().try_for_each(|name| record_cutover(name))?;
        }
        drop_schema(&self.schema, &self.groups()?)?;
        let keys = made.iter().flat_map(|it| &it.foreign_keys);
        let keys = keys.chain(referencing.iter().flat_map(|key| &key.add));
        keys.into_iter().try_for_each(|sql| match others.is_empty() {
            true => run(sql),
            false => run(&without_validation(sql)),
        })?;
        self.names.iter().try_for_each(|name| revoke_defaults(name))?;
        // No hook would carry what sets grantors to other nodes.
        let attach = |sql: &String| if sets_grantors(sql) { run_everywhere(sql) } else { run(sql) };
        made.iter().flat_map(|it| &it.attach).try_for_each(attach)
    }
}

/// Revokes on all nodes what default privileges have granted on a new table and its sequences.
pub fn revoke_defaults(table: &str) -> Result<(), Report> {
    created_leaf::without_default_rights(table)?.iter().try_for_each(|sql| run(sql))
}

/// Locks tables as a superuser: an owner may have revoked its own privileges that LOCK TABLE asks for.
fn lock(tables: &[String], mode: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    run(&format!("LOCK TABLE {} IN {mode} MODE", tables.join(", ")))
}

/// Drops a schema where tables were rebuilt, on every node, with functions that are in it. Snapshots from before do not
/// see the rows of those colocation groups.
pub fn drop_schema(schema: &str, groups: &[TableId]) -> Result<(), Report> {
    let moved = groups.iter().map(|group| {
        format!(
            "UPDATE shardman.placement SET moved_by = pg_catalog.pg_current_xact_id()
             WHERE group_id OPERATOR(pg_catalog.=) {group}; "
        )
    });
    run_everywhere(&format!(
        "{}DROP SCHEMA IF EXISTS {schema} CASCADE",
        moved.collect::<String>()
    ))?;
    note_changed_placement()
}

/// The definition of a sharded or an ordinary table. The latter has no placement.
pub fn definition(rel: pg_sys::Oid) -> Result<TableDefinition, Report> {
    if let Some(table) = registry()?.table_of(rel) {
        return definition_of(table);
    }
    let none = TableId(0);
    let definition = read_definition(rel, none, none, Vec::new(), Vec::new(), storage_of(rel)?)?;
    let sequences = owned_sequences(rel)?.into_iter().map(future_definition_of_sequence);
    Ok(TableDefinition { sequences: sequences.collect::<Result<_, _>>()?, ..definition })
}

/// A table's owner, read without a lock: the session may wait for a job that needs the table.
fn owner_of(rel: pg_sys::Oid) -> Result<Option<pg_sys::Oid>, Report> {
    queries::look_up_pinned("SELECT relowner FROM pg_class WHERE oid = $1", &[rel.into()])
}

/// Runs a generated statement through the same checks as a user's.
pub fn run(statement: &str) -> Result<(), Report> {
    as_printed(|| Ok(Spi::run(statement)?))
}

/// The relation that a name finds under the current search path.
pub fn relation_named(name: &str) -> Result<Option<pg_sys::Oid>, Report> {
    queries::look_up("SELECT pg_catalog.to_regclass($1)::pg_catalog.oid", &[name.into()])
}
