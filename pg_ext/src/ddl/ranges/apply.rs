//! What a change of ranges does on each node.

use cluster::TableId;
use cluster::ddl::SubpartChange;
use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName, REPLICA_SCHEMA};
use pg::Report;
use pg::relation::{owner_name, owner_of};
use pgrx::prelude::*;

use crate::catalog::constraints::set_validated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::find_relation;
use crate::catalog::tablespaces::tablespace_clause;
use crate::catalog::{ActingAs, ShardedTable, ranges, registry};
use crate::ddl::foreign_keys::{enforce, enforce_without_validation, follow};
use crate::ha::replicas;
use crate::partitions::lookup::catalog_list;
use crate::partitions::schema_rights::SchemaRights;
use crate::tables::{references, unique};
use crate::transfer::has_full_identity;
use crate::txn::statement_snapshot::LatestHere;

/// Changes the partitions and replicas that are here, and what the node knows of them.
pub fn apply(table: TableId, change: &SubpartChange) -> Result<(), Report> {
    let registry = registry()?;
    let Some(table) = registry.table(table) else { return Ok(()) };
    let replicas = match for_replicas(table.table_id, change)? {
        ForReplicas::AtOnce => replicas::lock_replicas(table.table_id)?,
        ForReplicas::AfterDraining => replicas::up_to_date(table.table_id)?,
        ForReplicas::Nothing | ForReplicas::Dropped => Vec::new(),
    };
    for leaf in replicas.iter().filter_map(|(_, leaf)| LeafName::parse(&leaf.name)) {
        change_tables(table, REPLICA_SCHEMA, &leaf, change)?;
    }
    for leaf in leaves_here(table)? {
        change_tables(table, LEAF_SCHEMA, &leaf, change)?;
        change_keys(table, &leaf, change)?;
    }
    match change {
        SubpartChange::Create(subpart) | SubpartChange::Attach(subpart) => {
            ranges::record_range(table.table_id, subpart)
        }
        SubpartChange::Detach { number } => ranges::detach(table.table_id, *number),
        SubpartChange::Drop { number } => ranges::remove(table.table_id, *number),
        SubpartChange::Retain(retention) => ranges::retain(table.table_id, retention.as_ref()),
    }
}

/// What a change of ranges means for the replicas of its table.
pub enum ForReplicas {
    /// The change does not concern them.
    Nothing,
    /// They follow the change, whatever rows are on their way.
    AtOnce,
    /// They follow the change when they have all earlier rows.
    AfterDraining,
    /// They cannot follow the change.
    Dropped,
}

/// Classifies a change that has not been applied yet.
pub fn for_replicas(table: TableId, change: &SubpartChange) -> Result<ForReplicas, Report> {
    Ok(match change {
        SubpartChange::Retain(_) => ForReplicas::Nothing,
        // A replica's default partition may still have rows of the new range that its source has deleted.
        SubpartChange::Create(_) if ranges::of(table)?.is_some_and(|it| it.has_default()) => {
            ForReplicas::AfterDraining
        }
        SubpartChange::Create(_) => ForReplicas::AtOnce,
        SubpartChange::Drop { .. } => ForReplicas::AfterDraining,
        SubpartChange::Detach { .. } | SubpartChange::Attach(_) => ForReplicas::Dropped,
    })
}

/// Changes the ranges of the leaf or replica in `schema`.
fn change_tables(
    table: &ShardedTable,
    schema: &str,
    leaf: &LeafName,
    change: &SubpartChange,
) -> Result<(), Report> {
    let parent = format!("{schema}.{}", quote_identifier(leaf.as_str()));
    let name = |number| format!("{schema}.{}", quote_identifier(&leaf.subpart(number)));
    let statements = match change {
        SubpartChange::Create(subpart) => {
            let name = name(subpart.number);
            let identity = has_full_identity(find_relation(schema, leaf.as_str())?)?
                .then(|| format!("ALTER TABLE {name} REPLICA IDENTITY FULL"));
            [create_statement(table, &parent, &name)].into_iter().chain(identity).collect()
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
    rights.give_back()
}

/// Has the foreign keys of a leaf follow a change of its ranges.
fn change_keys(
    table: &ShardedTable,
    leaf: &LeafName,
    change: &SubpartChange,
) -> Result<(), Report> {
    let name = |number| format!("{LEAF_SCHEMA}.{}", quote_identifier(&leaf.subpart(number)));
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
