//! From a distributed schema back to tables of one node.

use cluster::ddl::{NodeCommand, TableLock};
use cluster::sharding::TableDefinition;
use pg::guc::with_settings;
use pg::relation::{check_owner, owner_of, printed_name};
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::convert::views_over;
use crate::catalog::own_work::OwnWork;
use crate::catalog::printed::as_printed;
use crate::catalog::{
    ActingAs, definition_of, owned_sequences, ranges, registry, unregister_table,
};
use crate::ddl::common::conversion::check_session;
use crate::ddl::common::create_partitions::attach;
use crate::ddl::common::dependents::{check_on_other_nodes, refuse_on_other_nodes};
use crate::ddl::common::distributed_schemas::{find_home, forget, not_distributed};
use crate::ddl::common::in_use::check_table_not_moving;
use crate::ddl::distribute::conversion::{put_aside, replace_old};
use crate::ddl::sequences::forget_dropped_sequences;
use crate::ha::replicas;
use crate::schema_change::cutover_record::record_cutover;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::schema_change::{self, lock_ddl, send};

/// A table that is to be an ordinary one.
struct Table {
    owner: pg_sys::Oid,
    definition: TableDefinition,
    /// Statements that set its sequences to where they go on.
    positions: Vec<String>,
    /// The temporary name of the sharded table.
    old: String,
}

/// Makes the tables of a distributed schema ordinary ones of this node.
pub fn undistribute(schema: pg_sys::Oid, name: &str) -> Result<(), Report> {
    check_session()?;
    lock_ddl()?;
    let home = find_home(schema)?.ok_or_else(|| not_distributed(name))?;
    let known = registry()?;
    let sharded: Vec<_> =
        known.tables().iter().filter(|table| table.group_id == home.group).collect();
    let rels: Vec<_> = sharded.iter().map(|table| table.rel).collect();
    for rel in &rels {
        if syscache::schema_of(*rel) != schema {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("cannot make the tables of schema \"{name}\" those of one node"),
            )
            .detail(format!("Table {}, too, is colocated with them.", printed_name(*rel)))
            .hint("Bring it into the schema by ALTER TABLE … SET SCHEMA, or drop it."));
        }
        check_owner(*rel)?;
        if ranges::has_ranges(*rel)? {
            return Err(Report::not_supported(format!("cannot make the tables of schema \"{name}\" those of one node"),
            )
            .detail(format!("Table {} is divided into ranges.", printed_name(*rel)))
            .hint("Copy its rows, also those of detached ranges, into a table without partition_by, and then drop it."));
        }
    }
    if !rels.is_empty() {
        schema_change::note_other_work();
        for table in &sharded {
            replicas::drop_all_for_change(table.group_id)?;
            check_table_not_moving(table.rel)?;
        }
        rels.iter().try_for_each(|rel| lock_on_all_nodes(*rel, TableLock::AccessExclusive))?;
        let refused = format!("cannot make the tables of schema \"{name}\" those of one node");
        let views = views_over(&rels, refused)?;
        refuse_on_other_nodes(&rels)?;
        // They drop the tables with CASCADE, which must take nothing but views along.
        check_on_other_nodes(include_str!("dependents.sql"), &rels)?;
        let definitions = sharded.iter().map(|table| definition_of(table));
        let definitions = definitions.collect::<Result<Vec<_>, _>>()?;
        let tables = rels.iter().zip(definitions).map(|(rel, it)| Table::put_aside(*rel, it));
        let tables = tables.collect::<Result<Vec<_>, _>>()?;
        as_printed(|| tables.iter().try_for_each(Table::make))?;
        replace_old(&views, tables.iter().map(|table| table.old.as_str()))?;
        tables.iter().try_for_each(|table| unregister_table(table.definition.table_id))?;
        forget_dropped_sequences()?;
        let names = tables.iter().map(|table| table.definition.qualified_name());
        let names = names.collect::<Vec<_>>().join(", ");
        send::send_to_all(&NodeCommand::Drop {
            tables: tables.iter().map(|table| table.definition.table_id).collect(),
            // There it takes views along.
            statement: format!("DROP TABLE IF EXISTS {names} CASCADE"),
        })?;
        as_printed(|| tables.iter().try_for_each(Table::attach))?;
        tables.iter().try_for_each(Table::add_foreign_keys)?;
        tables.iter().try_for_each(|table| record_cutover(&table.definition.qualified_name()))?;
    }
    forget(name)
}

impl Table {
    fn put_aside(rel: pg_sys::Oid, definition: TableDefinition) -> Result<Self, Report> {
        let owner = owner_of(rel);
        let sequences = owned_sequences(rel)?;
        let mut positions = Vec::new();
        for (sequence, defined) in sequences.iter().zip(&definition.sequences) {
            let _acting = ActingAs::owner_of_the_catalogs();
            let next = Spi::get_one_with_args::<i64>(
                "SELECT shardman.unused_value($1::pg_catalog.regclass)",
                &[(*sequence).into()],
            )?;
            positions.extend(next.map(|next| defined.position_statement(next)));
        }
        let old = put_aside(rel, &sequences)?;
        // Without distribution columns it is an ordinary table.
        let definition = TableDefinition { distribution_columns: Vec::new(), ..definition };
        Ok(Table { owner, definition, positions, old })
    }

    /// Creates the ordinary table, with its rows.
    fn make(&self) -> Result<(), Report> {
        let _acting = ActingAs::user(self.owner);
        let _own_work = OwnWork::begin();
        self.definition.parent_statements().iter().try_for_each(|sql| Spi::run(sql))?;
        let columns = self.definition.stored_columns();
        let name = self.definition.qualified_name();
        // Other nodes know the old table by its old name: they are asked for the partition.
        let settings =
            [("shardman.enable_node_statements", "off"), ("shardman.enable_router", "off")];
        if !columns.is_empty() {
            let copy = format!(
                "INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {}",
                self.old
            );
            with_settings(&settings, || Ok(Spi::run(&copy)?))?;
        }
        self.positions.iter().try_for_each(|sql| Ok(Spi::run(sql)?))
    }

    /// Adds the table's triggers, policies, privileges and comments.
    fn attach(&self) -> Result<(), Report> {
        let _acting = ActingAs::user(self.owner);
        attach(&self.definition)
    }

    fn add_foreign_keys(&self) -> Result<(), Report> {
        let _acting = ActingAs::user(self.owner);
        let _own_work = OwnWork::begin();
        let table = self.definition.qualified_name();
        let keys = self.definition.foreign_keys.iter();
        let mut statements = keys.flat_map(|key| key.statements(&table));
        Ok(statements.try_for_each(|sql| Spi::run(&sql))?)
    }
}
