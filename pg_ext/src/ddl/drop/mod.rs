//! `DROP TABLE` of managed tables and `DROP INDEX` of their indexes; `DROP SCHEMA` and `DROP OWNED`
//! that take some with them.

pub mod cascade;

use cluster::TableId;
use cluster::ddl::{NodeCommand, TableLock};
use cluster::identifier::quote_identifier;
use pg::guc::with_settings;
use pg::lists::cells;
use pg::relation::{is_temporary_relation, qualified_name, table_of_index};
use pg::{Report, session, syscache};
use pgrx::prelude::*;

use super::common::broadcast_state::is_broadcasting;
use super::common::drop_permit::{end_permit, permit};
use super::common::in_use::check_table_not_moving;
use super::common::partition_guard::{direct_change_error, is_off_limits};
use super::common::range_limits;
use super::common::step::{Finish, Reach, Step};
use super::common::stored_names::before_rename_or_drop;
use super::common::target::{granted_to, in_schema, owned_by};
use super::{foreign_keys, sequences};
use crate::catalog::own_work::OwnWork;
use crate::catalog::{note_changed_placement, registry, unregister_table};
use crate::ddl::common::parse_tree::{dropped_relations, strings_of};
use crate::ha::replicas;
use crate::node::session_kind::is_node_session;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::schema_change::{self, lock_ddl, send};
use crate::settings;
use crate::tables::{replicated, row_log, unique};

/// What a DROP is about to remove.
pub struct DroppedObjects {
    /// The managed tables that are dropped.
    tables: Vec<TableId>,
    /// The statement for the other nodes, without the objects that are local to this one.
    statement: String,
    /// Whether the other nodes keep their objects. Only for indexes: a table is on all nodes or on none.
    is_of_this_node: bool,
    /// Tables whose replicas lose the same indexes.
    followed: Vec<pg_sys::Oid>,
}

/// Decides how to run a DROP.
///
/// # Safety
/// `statement` is a valid DropStmt.
#[allow(unsafe_code)]
pub unsafe fn before(statement: *mut pg_sys::DropStmt) -> Result<Step, Report> {
    use pg_sys::ObjectType::*;
    // SAFETY: `statement` is a valid DropStmt.
    let (kind, is_cascade) = unsafe {
        let cascade = (*statement).behavior == pg_sys::DropBehavior::DROP_CASCADE;
        ((*statement).removeType, cascade)
    };
    let noun = match kind {
        OBJECT_TABLE => "TABLE",
        OBJECT_FOREIGN_TABLE => "FOREIGN TABLE",
        OBJECT_VIEW => "VIEW",
        OBJECT_INDEX => "INDEX",
        // Without CASCADE PostgreSQL refuses a schema that is not empty.
        // SAFETY: `statement` is a valid DropStmt.
        OBJECT_SCHEMA if is_cascade => return unsafe { before_schemas(&*statement) },
        _ => return Ok(Step::Pass),
    };
    // SAFETY: for relations the objects are lists of name strings.
    let named = || unsafe { dropped_relations(statement) };
    if let Some(leaf) = named().iter().find(|rel| is_off_limits(**rel)) {
        return Err(direct_change_error(*leaf));
    }
    let goes_along = |rel: &pg_sys::Oid| is_broadcast() && !is_temporary_relation(*rel);
    // SAFETY: `statement` is a valid DropStmt. A name that is not found may be one elsewhere.
    let is_known = named().len() == unsafe { cells::<pg_sys::List>((*statement).objects).count() };
    if managed(&named())?.is_empty() && !(is_known && named().iter().any(goes_along)) {
        return Ok(Step::Pass);
    }
    lock_ddl()?;
    let named = named();
    let managed = managed(&with_partitions(&named)?)?;
    let tables: Vec<_> = managed.iter().map(|(rel, _)| table_of_index(*rel)).collect();
    tables.iter().try_for_each(|rel| check_table_not_moving(*rel))?;
    managed.iter().try_for_each(|(rel, _)| range_limits::check_drop(*rel, is_cascade))?;
    before_rename_or_drop(&tables)?;
    managed.iter().try_for_each(|(rel, _)| row_log::before_change(*rel))?;
    managed.iter().try_for_each(|(rel, _)| row_log::before_drop(*rel))?;
    tables.iter().try_for_each(|rel| lock_on_all_nodes(*rel, TableLock::AccessExclusive))?;
    // An index among them has no keys.
    managed.iter().try_for_each(|(rel, _)| foreign_keys::lock_for_drop(*rel))?;
    tables.iter().try_for_each(|rel| replicated::before_change(*rel))?;
    let mut followed = Vec::new();
    if kind == OBJECT_INDEX {
        for rel in tables {
            followed.extend(replicas::drain_streams(rel)?.then_some(rel));
        }
    } else {
        drop_replicas(&tables)?;
    }
    // If DDL is broadcast, unmanaged objects are dropped everywhere, too; a node may lack them.
    let goes =
        |rel: &&pg_sys::Oid| managed.iter().any(|(managed, _)| managed == *rel) || goes_along(rel);
    let names: Vec<_> = named.iter().filter(goes).map(|rel| qualified_name(*rel)).collect();
    let behavior = if is_cascade { "CASCADE" } else { "RESTRICT" };
    let statement = format!("DROP {noun} IF EXISTS {} {behavior}", names.join(", "));
    let is_whole = names.len() == named.len();
    let tables: Vec<_> = match noun {
        "TABLE" => managed.iter().map(|(_, table)| *table).collect(),
        _ => Vec::new(),
    };
    permit(managed.iter().map(|(rel, _)| *rel).collect());
    let is_of_this_node = noun == "INDEX" && !settings::sync_schema();
    Ok(DroppedObjects { tables, statement, is_of_this_node, followed }.into_step(is_whole))
}

/// Drops the replicas of tables that are about to be dropped. Those of other colocated tables stay.
fn drop_replicas(rels: &[pg_sys::Oid]) -> Result<(), Report> {
    let registry = registry()?;
    rels.iter().filter_map(|rel| registry.table_of(*rel)).try_for_each(|table| {
        let mut group = registry.tables().iter().filter(|it| it.group_id == table.group_id);
        if group.all(|it| rels.contains(&it.rel)) {
            return replicas::drop_all_for_change(table.group_id);
        }
        replicas::drop_unable_to_follow(table.group_id)?;
        replicas::drop_table(table.table_id)
    })
}

/// Whether unmanaged objects are to be dropped on every node, too.
fn is_broadcast() -> bool {
    let is_script = session::is_creating_extension();
    settings::broadcast_ddl()
        && !is_script
        && !is_broadcasting()
        && !is_node_session()
        && registry().is_ok_and(|registry| !registry.members().is_empty())
}

/// Schemas that hold managed tables are on every node, and go on every node.
///
/// SAFETY: the objects of the statement are strings.
#[allow(unsafe_code)]
unsafe fn before_schemas(statement: &pg_sys::DropStmt) -> Result<Step, Report> {
    // SAFETY: the objects of DROP SCHEMA are Strings.
    let names: Vec<_> = unsafe { strings_of(statement.objects) };
    let tables = || names.iter().map(|name| in_schema(name)).collect::<Result<Vec<_>, _>>();
    if tables()?.iter().all(Vec::is_empty) {
        return Ok(Step::Pass);
    }
    lock_ddl()?;
    // The tables of unique keys are in another schema, but may use a type or collation of these.
    tables()?.concat().into_iter().try_for_each(unique::drop_keys)?;
    let tables = tables()?;
    let everywhere = names.iter().zip(&tables).filter(|(_, tables)| !tables.is_empty());
    let everywhere: Vec<_> = match settings::broadcast_ddl() {
        true => names.iter().map(|name| quote_identifier(name)).collect(),
        false => everywhere.map(|(name, _)| quote_identifier(name)).collect(),
    };
    let is_whole = everywhere.len() == names.len();
    let if_exists = if statement.missing_ok { "IF EXISTS " } else { "" };
    drop_with_tables(
        tables.concat(),
        format!("DROP SCHEMA {if_exists}{} CASCADE", everywhere.join(", ")),
        is_whole,
    )
}

/// Decides how to run `DROP OWNED`, which also revokes privileges. What the roles have is the same on every node if any
/// of it is managed.
///
/// # Safety
/// `statement` is a valid DropOwnedStmt.
#[allow(unsafe_code)]
pub unsafe fn before_owned(statement: *mut pg_sys::DropOwnedStmt) -> Result<Step, Report> {
    // SAFETY: `statement` is a valid DropOwnedStmt, with a list of RoleSpec; unknown roles raise what PostgreSQL would.
    unsafe {
        let roles = (*statement).roles;
        if owned_by(roles)?.is_empty() && granted_to(roles)?.is_empty() {
            return Ok(Step::Pass);
        }
        lock_ddl()?;
        let names = cells::<pg_sys::RoleSpec>(roles).map(|role| {
            let role = pg_sys::get_rolespec_oid(role, false);
            quote_identifier(&syscache::role_name(role))
        });
        let names = names.collect::<Vec<_>>().join(", ");
        let is_cascade = (*statement).behavior == pg_sys::DropBehavior::DROP_CASCADE;
        let behavior = if is_cascade { "CASCADE" } else { "RESTRICT" };
        drop_with_tables(owned_by(roles)?, format!("DROP OWNED BY {names} {behavior}"), true)
    }
}

/// Prepares for managed tables to be dropped along with other objects. The other nodes will run `statement`.
fn drop_with_tables(
    rels: Vec<pg_sys::Oid>,
    statement: String,
    is_whole: bool,
) -> Result<Step, Report> {
    let rels = with_partitions(&rels)?;
    rels.iter().try_for_each(|rel| check_table_not_moving(*rel))?;
    before_rename_or_drop(&rels)?;
    rels.iter().try_for_each(|rel| row_log::before_change(*rel))?;
    rels.iter().try_for_each(|rel| lock_on_all_nodes(*rel, TableLock::AccessExclusive))?;
    rels.iter().try_for_each(|rel| foreign_keys::lock_for_drop(*rel))?;
    drop_replicas(&rels)?;
    let registry = registry()?;
    let tables = rels.iter().filter_map(|rel| registry.managed_id(*rel)).collect();
    permit(rels);
    let dropped = DroppedObjects { tables, statement, is_of_this_node: false, followed: vec![] };
    Ok(dropped.into_step(is_whole))
}

/// The partitions of a replicated table are managed tables, too, and go with it.
fn with_partitions(rels: &[pg_sys::Oid]) -> Result<Vec<pg_sys::Oid>, Report> {
    let (registry, mut all) = (registry()?, rels.to_vec());
    for table in rels.iter().filter_map(|rel| registry.replicated_of(*rel)) {
        let mut partitions = replicated::with_partitions(table.rel)?;
        partitions.retain(|rel| !all.contains(rel));
        all.extend(partitions);
    }
    Ok(all)
}

/// The relations among `rels` that are sharded or replicated tables, or indexes of such tables.
fn managed(rels: &[pg_sys::Oid]) -> Result<Vec<(pg_sys::Oid, TableId)>, Report> {
    let registry = registry()?;
    let table_of = |rel: &pg_sys::Oid| Some((*rel, registry.managed_id(table_of_index(*rel))?));
    Ok(rels.iter().filter_map(table_of).collect())
}

impl DroppedObjects {
    /// CASCADE may reach other managed tables only if `statement` `is_whole`: it names all that the user has named.
    fn into_step(self, is_whole: bool) -> Step {
        let reach = if is_whole { Reach::EveryNode } else { Reach::ThisNode };
        Step::run_then(Finish::new(reach, move || self.finish()))
    }

    /// Removes the tables from the shard map and drops the same elsewhere.
    pub fn finish(&self) -> Result<(), Report> {
        end_permit();
        cascade::check_reached(&self.followed)?;
        if self.is_of_this_node {
            schema_change::note_other_work();
            return Ok(());
        }
        self.tables.iter().try_for_each(|table| unregister_table(*table))?;
        sequences::forget_dropped_sequences()?;
        let (tables, statement) = (self.tables.clone(), self.statement.clone());
        send::send_to_all(&NodeCommand::Drop { tables, statement })?;
        self.followed.iter().copied().try_for_each(replicas::align_everywhere)
    }
}

/// Applies a DROP that another node has forwarded.
pub fn apply(tables: &[TableId], statement: &str) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    // The client has had the notices of a cascade from its own node.
    with_settings(&[("client_min_messages", "warning")], || {
        tables.iter().try_for_each(|table| replicas::drop_table(*table))?;
        Ok(Spi::run(statement)?)
    })?;
    tables.iter().try_for_each(|table| unregister_table(*table))?;
    if tables.is_empty() {
        // This drops the schema of rebuilt tables: the shard map records since when they have their rows.
        note_changed_placement()?;
    }
    sequences::forget_dropped_sequences()
}
