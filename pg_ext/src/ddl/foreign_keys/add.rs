//! Adding and dropping foreign keys of a parent.

use cluster::TableId;
use cluster::ddl::{NodeCommand, TableLock};
use cluster::identifier::quote_identifier;
use cluster::metadata::LogVersion;
use cluster::sharding::{ForeignKeyDefinition, NOT_VALID};
use pg::lists::list_of;
use pg::relation::{qualified_name, relation_of};
use pg::{Report, compat, query, syscache, transaction};
use pgrx::prelude::*;

use super::checks::check_reference;
use super::clauses::Taken;
use super::leaves::enforce;
use crate::catalog::constraints::set_validated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::no_such_table;
use crate::catalog::{ActingAs, definition_of, registry};
use crate::ddl::common::parse_tree::run_utility;
use crate::node::serving::needs_version;
use crate::partitions::hide::Hidden;
use crate::partitions::lookup::catalog_list;
use crate::schema_change::send;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::tables::references;
use crate::txn::statement_snapshot::LatestHere;

/// Adds the foreign keys of a user's statement to the sharded table `rel`, which has its leaves, here and on all other
/// nodes. The DDL lock is held.
#[allow(unsafe_code)]
pub fn add(rel: pg_sys::Oid, taken: &Taken) -> Result<(), Report> {
    references::check_new(rel, &taken.validated)?;
    if taken.is_empty() {
        return Ok(());
    }
    let before = foreign_keys_of(rel)?;
    for constraint in &taken.constraints {
        // SAFETY: `Taken` holds valid foreign-key constraints of our own.
        let is_valid = unsafe { take_validity(*constraint) };
        // SAFETY: `Taken` holds valid foreign-key constraints.
        let referenced = unsafe { relation_of((**constraint).pktable) };
        if let Some(referenced) = referenced {
            // SAFETY: `Taken` holds valid foreign-key constraints.
            unsafe { check_reference(*constraint, rel, referenced) }?;
            if referenced != rel {
                lock_on_all_nodes(referenced, TableLock::AccessExclusive)?;
            }
        }
        // SAFETY: `Taken` holds valid foreign-key constraints, which live as long as the statement.
        let run = || unsafe { run_alter_table(rel, *constraint) };
        // Without the referenced table PostgreSQL says what is wrong.
        add_to_parent(rel, referenced.unwrap_or(rel), is_valid, run)?;
        if referenced.map(references::has_moving_action).transpose()? == Some(true) {
            needs_version(
                LogVersion(3),
                "an action from a replicated table that changes a distribution column",
            )?;
        }
    }
    let registry = registry()?;
    let Some(table) = registry.table_of(rel) else { return Ok(()) };
    let all = definition_of(table)?.foreign_keys;
    let new: Vec<_> = all.into_iter().filter(|key| !before.contains(&key.name)).collect();
    let names: Vec<_> = new.iter().map(|key| key.name.clone()).collect();
    send::send_to_all(&NodeCommand::AddForeignKeys { table: table.table_id, foreign_keys: new })?;
    references::check_new(rel, &names)
}

/// Adds foreign keys that another node has, or this one had.
pub fn add_defined(table: TableId, foreign_keys: &[ForeignKeyDefinition]) -> Result<(), Report> {
    let rel = rel_of(table)?;
    let present = foreign_keys_of(rel)?;
    for key in foreign_keys.iter().filter(|key| !present.contains(&key.name)) {
        let (parent, name) = (qualified_name(rel), quote_identifier(&key.name));
        let run = |definition: &str| {
            Ok(Spi::run(&format!("ALTER TABLE {parent} ADD CONSTRAINT {name} {definition}"))?)
        };
        if registry()?.replicated_of(rel).is_some() {
            let _own_work = OwnWork::begin();
            run(&key.definition)?;
        } else {
            let valid = key.definition.strip_suffix(NOT_VALID);
            let definition = valid.unwrap_or(&key.definition);
            add_to_parent(rel, rel_of(key.references)?, valid.is_none(), || run(definition))?;
        }
        if let Some(statement) = key.comment_statement(&parent) {
            let _own_work = OwnWork::begin();
            Spi::run(&statement)?;
        }
    }
    Ok(())
}

/// Adds foreign keys from their definitions on every node.
pub fn add_defined_everywhere(
    table: TableId,
    foreign_keys: &[ForeignKeyDefinition],
) -> Result<(), Report> {
    add_defined(table, foreign_keys)?;
    send::send_to_all(&NodeCommand::AddForeignKeys { table, foreign_keys: foreign_keys.to_vec() })?;
    let names: Vec<_> = foreign_keys.iter().map(|key| key.name.clone()).collect();
    references::check_new(rel_of(table)?, &names)
}

/// Drops foreign keys by name, with those of the leaves.
pub fn drop_named(table: TableId, names: &[String]) -> Result<(), Report> {
    let parent = qualified_name(rel_of(table)?);
    let _own_work = OwnWork::begin();
    names.iter().try_for_each(|name| {
        let name = quote_identifier(name);
        Ok(Spi::run(&format!("ALTER TABLE {parent} DROP CONSTRAINT {name}"))?)
    })
}

/// Takes NOT VALID off a constraint, which PostgreSQL 15 refuses on partitioned tables. Returns whether existing rows
/// must be validated.
///
/// SAFETY: a valid Constraint that may be modified.
#[allow(unsafe_code)]
unsafe fn take_validity(constraint: *mut pg_sys::Constraint) -> bool {
    // SAFETY: `constraint` is a valid Constraint.
    unsafe {
        let is_valid = (*constraint).initially_valid && compat::is_enforced(constraint);
        (*constraint).skip_validation = false;
        (*constraint).initially_valid = true;
        is_valid
    }
}

/// Has PostgreSQL create and check the parent's constraint while the leaves of both tables are hidden, and then sets up
/// its enforcement. Existing rows are checked only if `is_valid`.
fn add_to_parent(
    rel: pg_sys::Oid,
    referenced: pg_sys::Oid,
    is_valid: bool,
    run: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    // The partitions of a table may be newer than the transaction's snapshot.
    let _latest = LatestHere::begin();
    let before = constraint_oids(rel)?;
    let own = Hidden::hide_all(rel)?;
    let other = (referenced != rel).then(|| Hidden::hide_all(referenced)).transpose()?;
    {
        let _own_work = OwnWork::begin();
        run()?;
    }
    transaction::next_command();
    own.show()?;
    other.map_or(Ok(()), |other| other.show())?;
    for constraint in constraint_oids(rel)?.into_iter().filter(|oid| !before.contains(oid)) {
        drop_triggers(constraint, rel, referenced)?;
        if !references::stays_on_a_node(constraint, rel, referenced)? {
            references::create_triggers(constraint)?;
        }
        if !is_valid {
            set_validated(constraint, rel, false)?;
        }
    }
    enforce(rel, None)
}

/// `ALTER TABLE rel ADD` a constraint that is a parse node: its names mean what
/// they mean to the user.
///
/// SAFETY: a valid foreign-key Constraint in a live memory context.
#[allow(unsafe_code)]
unsafe fn run_alter_table(
    rel: pg_sys::Oid,
    constraint: *mut pg_sys::Constraint,
) -> Result<(), Report> {
    use pg_sys::NodeTag;
    // SAFETY: nodes are zeroed and tagged in the current memory context; the
    // names are palloc'd copies; the query string is only quoted in messages.
    unsafe {
        (*constraint).location = -1;
        let schema = pg_sys::get_namespace_name(pg_sys::get_rel_namespace(rel));
        let range = pg_sys::makeRangeVar(schema, pg_sys::get_rel_name(rel), -1);
        let mut command = PgBox::<pg_sys::AlterTableCmd>::alloc_node(NodeTag::T_AlterTableCmd);
        command.subtype = pg_sys::AlterTableType::AT_AddConstraint;
        command.def = constraint.cast();
        command.behavior = pg_sys::DropBehavior::DROP_RESTRICT;
        let mut alter = PgBox::<pg_sys::AlterTableStmt>::alloc_node(NodeTag::T_AlterTableStmt);
        alter.relation = range;
        alter.objtype = pg_sys::ObjectType::OBJECT_TABLE;
        alter.cmds = list_of([command.into_pg()]);
        let context = pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND;
        run_utility(alter.into_pg().cast(), c"ALTER TABLE ADD FOREIGN KEY", context);
    }
    Ok(())
}

/// Drops PostgreSQL's triggers of a foreign key on the parents, where they are useless: no row is in a parent, and what
/// moves a row between partitions is refused where they would matter.
fn drop_triggers(
    constraint: pg_sys::Oid,
    rel: pg_sys::Oid,
    referenced: pg_sys::Oid,
) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "WITH gone AS (
             DELETE FROM pg_trigger WHERE tgconstraint = $1 RETURNING oid)
         DELETE FROM pg_depend AS d USING gone
         WHERE d.classid = 'pg_trigger'::regclass AND d.objid = gone.oid",
        &[constraint.into()],
    )?;
    syscache::invalidate_relation(rel);
    syscache::invalidate_relation(referenced);
    transaction::next_command();
    Ok(())
}

/// Drops the triggers of all foreign keys of a parent that `pg_upgrade` has recreated.
pub fn drop_parent_triggers(rel: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let keys = query::select::<(pg_sys::Oid, pg_sys::Oid)>(
        "SELECT oid, confrelid FROM pg_constraint WHERE conrelid = $1 AND contype = 'f'",
        &[rel.into()],
    )?;
    keys.into_iter().try_for_each(|(key, referenced)| drop_triggers(key, rel, referenced))
}

fn rel_of(table: TableId) -> Result<pg_sys::Oid, Report> {
    registry()?.managed_rel(table).ok_or_else(|| no_such_table(table))
}

fn foreign_keys_of(rel: pg_sys::Oid) -> Result<Vec<String>, Report> {
    catalog_list(
        "SELECT array_agg(conname::text) FROM pg_constraint WHERE conrelid = $1 AND contype = 'f'",
        &[rel.into()],
    )
}

fn constraint_oids(rel: pg_sys::Oid) -> Result<Vec<pg_sys::Oid>, Report> {
    catalog_list(
        "SELECT array_agg(oid) FROM pg_constraint WHERE conrelid = $1 AND contype = 'f'",
        &[rel.into()],
    )
}
