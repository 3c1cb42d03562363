//! What a change of ranges does on each node.

use cluster::TableId;
use cluster::ddl::SubpartChange;
use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName};
use pg::Report;
use pg::relation::{owner_name, owner_of};
use pgrx::prelude::*;

use crate::catalog::constraints::set_validated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::tablespaces::tablespace_clause;
use crate::catalog::{ActingAs, ShardedTable, ranges, registry};
use crate::ddl::foreign_keys::{enforce, enforce_without_validation, follow};
use crate::partitions::lookup::catalog_list;
use crate::partitions::schema_rights::SchemaRights;
use crate::tables::{references, unique};
use crate::txn::statement_snapshot::LatestHere;

/// Changes the partitions that are here, and what the node knows of them.
pub fn apply(table: TableId, change: &SubpartChange) -> Result<(), Report> {
    let registry = registry()?;
    let Some(table) = registry.table(table) else { return Ok(()) };
    leaves_here(table)?.iter().try_for_each(|leaf| change_leaf(table, leaf, change))?;
    match change {
        SubpartChange::Create(subpart) | SubpartChange::Attach(subpart) => {
            ranges::record_range(table.table_id, subpart)
        }
        SubpartChange::Detach { number } => ranges::detach(table.table_id, *number),
        SubpartChange::Drop { number } => ranges::remove(table.table_id, *number),
        SubpartChange::Retain(retention) => ranges::retain(table.table_id, retention.as_ref()),
    }
}

fn change_leaf(
    table: &ShardedTable,
    leaf: &LeafName,
    change: &SubpartChange,
) -> Result<(), Report> {
    let parent = format!("{LEAF_SCHEMA}.{}", quote_identifier(leaf.as_str()));
    let name = |number| format!("{LEAF_SCHEMA}.{}", quote_identifier(&leaf.subpart(number)));
    let statements = match change {
        SubpartChange::Create(subpart) => {
            vec![create_statement(table, &parent, &name(subpart.number))]
        }
        SubpartChange::Attach(subpart) => {
            give_to_owner(table, &name(subpart.number))?;
            Vec::new()
        }
        SubpartChange::Detach { number } => {
            vec![format!("ALTER TABLE {parent} DETACH PARTITION {}", name(*number))]
        }
        SubpartChange::Drop { number } => vec![format!("DROP TABLE {}", name(*number))],
        SubpartChange::Retain(_) => return Ok(()),
    };
    let _own_work = OwnWork::begin();
    // Indexes may hold the owner's expressions.
    let _acting = ActingAs::user(owner_of(table.rel));
    let rights = SchemaRights::borrow()?;
    statements.iter().try_for_each(|sql| Spi::run(sql))?;
    if let SubpartChange::Create(subpart) | SubpartChange::Attach(subpart) = change {
        // The range gets the triggers of unique keys, whose function only a superuser may use.
        let _acting = unique::has_keys(table.rel)?.then(ActingAs::owner_of_the_catalogs);
        let (name, bound) = (name(subpart.number), subpart.bound.clause());
        Spi::run(&format!("ALTER TABLE {parent} ATTACH PARTITION {name} {bound}"))?;
    }
    rights.give_back()?;
    match change {
        SubpartChange::Create(_) => enforce_without_validation(table.rel, leaf.partition.0),
        // A detached range lacks the foreign keys that were added meanwhile, which may be newer than
        // the transaction's snapshot.
        SubpartChange::Attach(subpart) => {
            let _latest = LatestHere::begin();
            validate_again(&name(subpart.number))?;
            enforce(table.rel, Some(leaf.partition.0))
        }
        SubpartChange::Detach { number } => references::drop_triggers_of(&name(*number)),
        _ => Ok(()),
    }
}

/// Checks the foreign keys that a range has kept while it was detached, when no action via the parent reached its rows.
fn validate_again(range: &str) -> Result<(), Report> {
    let keys = pg::query::select::<(pg_sys::Oid, pg_sys::Oid)>(
        "SELECT oid, conrelid FROM pg_constraint WHERE conrelid = $1::regclass AND contype = 'f'",
        &[range.into()],
    )?;
    keys.into_iter().try_for_each(|(key, rel)| set_validated(key, rel, false))?;
    follow()
}

/// The statement that creates a range, to be attached later: PARTITION OF would block readers and writers.
fn create_statement(table: &ShardedTable, parent: &str, name: &str) -> String {
    let with = match table.leaf_options.as_slice() {
        [] => String::new(),
        options => format!(" WITH ({})", options.join(", ")),
    };
    format!(
        "CREATE TABLE {name} (LIKE {parent} INCLUDING DEFAULTS INCLUDING GENERATED
             INCLUDING CONSTRAINTS INCLUDING STORAGE INCLUDING COMPRESSION){with}{}",
        tablespace_clause(table.rel)
    )
}

/// Gives a range to the owner of its sharded table, who may have changed since the range was detached.
fn give_to_owner(table: &ShardedTable, name: &str) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    let owner = quote_identifier(&owner_name(table.rel));
    Ok(Spi::run(&format!("ALTER TABLE {name} OWNER TO {owner}"))?)
}

fn leaves_here(table: &ShardedTable) -> Result<Vec<LeafName>, Report> {
    let names = catalog_list::<String>(
        "SELECT array_agg(c.relname::text ORDER BY c.relname)
         FROM pg_inherits AS i
              JOIN pg_class AS c ON c.oid = i.inhrelid
         WHERE i.inhparent = $1 AND c.relkind = 'p'",
        &[table.rel.into()],
    )?;
    Ok(names.iter().filter_map(|name| LeafName::parse(name)).collect())
}
