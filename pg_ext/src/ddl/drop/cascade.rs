//! What a statement drops together with what it names.
//!
//! PostgreSQL reports every object that it drops, however far CASCADE has reached. A part of a managed table is dropped
//! on every node or not at all: a column that one node alone has lost takes its values with it.

use std::cell::{Cell, RefCell};

use cluster::ddl::TableLock;
use cluster::sharding::LeafName;
use pg::relation::{printed_name, table_of_index};
use pg::strings::text_of;
use pg::{Report, rows, syscache};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{ActingAs, queries, registry};
use crate::ddl::common::broadcast_state::{is_broadcast_to_all, is_broadcasting};
use crate::ddl::common::drop_permit::is_permitted;
use crate::ddl::common::in_use::{check_table_not_moving, with_log_or_replicas};
use crate::ddl::common::step::Reach;
use crate::ddl::replicated::alter;
use crate::ddl::sequences;
use crate::ha::replicas;
use crate::node::identity::my_identity_if_any;
use crate::partitions::lookup::owner_of;
use crate::schema_change::is_replaying;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::settings;
use crate::tables::row_log;

thread_local! {
    static REACH: Cell<Reach> = const { Cell::new(Reach::ThisNode) };
    /// The managed tables of which the statement has dropped a part, and whether that was a column or an index.
    static REACHED: RefCell<Vec<(pg_sys::Oid, bool)>> = const { RefCell::new(Vec::new()) };
}

/// Catalogues whose rows belong to a table, and the column that says to which.
const PARTS: [(u32, &str, &str); 6] = [
    (2604, "pg_attrdef", "adrelid"),
    (2606, "pg_constraint", "conrelid"),
    (2618, "pg_rewrite", "ev_class"),
    (2620, "pg_trigger", "tgrelid"),
    (3256, "pg_policy", "polrelid"),
    (3381, "pg_statistic_ext", "stxrelid"),
];

/// Sets the reach of a statement that begins, and returns the previous one, since statements nest. Never raises.
pub fn enter(reach: Reach) -> Reach {
    REACH.replace(reach)
}

/// Whether other nodes would miss the running statement, without the user having asked for that.
pub fn leaves_nodes_out() -> Result<bool, Report> {
    let is_local = REACH.get() == Reach::ThisNode && !is_broadcast_to_all();
    Ok(is_local && settings::sync_schema() && registry()?.members().len() > 1)
}

/// Whether the tables that store a type are prepared for the running statement to change it.
pub fn is_prepared_for(type_id: pg_sys::Oid) -> bool {
    REACH.get() == Reach::StoredType(type_id)
}

/// Checks an object that is about to be dropped. `is_internal` means that another replaces it, as in REINDEX
/// CONCURRENTLY and CLUSTER.
pub fn before_drop(
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    column: i32,
    is_internal: bool,
) -> Result<(), Report> {
    if OwnWork::is_going_on() || ActingAs::is_anyone() {
        return Ok(());
    }
    let is_relation = class == pg_sys::RelationRelationId;
    let part = PARTS.iter().find(|(oid, ..)| *oid == class.to_u32());
    if (!is_relation && part.is_none()) || registry()?.members().is_empty() {
        return Ok(());
    }
    let table = match part {
        Some((_, catalog, owner)) => {
            let object = object.to_u32();
            let query = format!(
                "SELECT {owner} FROM pg_catalog.{catalog} WHERE oid OPERATOR(pg_catalog.=) '{object}'"
            );
            let found = queries::read_latest_uncached(class, &query)?;
            rows::parse_all(&found)?.pop().unwrap_or(pg_sys::InvalidOid)
        }
        None => table_of_index(object),
    };
    let Some(managed) = managed_table(table)? else { return Ok(()) };
    let is_whole =
        is_relation && column == 0 && registry()?.sequence(object).is_none() && table == object;
    if is_internal && !is_whole
        || class == pg_sys::TriggerRelationId && is_for_ordinary_table(object)?
    {
        return Ok(());
    }
    // A server that has left its cluster may drop anything.
    if is_permitted(managed) || my_identity_if_any()?.is_none() {
        return Ok(());
    }
    if is_whole {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            format!("cannot drop table {} together with another object", printed_name(managed)),
        )
        .detail("It exists on every node, and the statement would drop it on this one only.")
        .hint("Drop it with DROP TABLE first."));
    }
    if is_broadcasting() && !is_replaying() {
        check_in_broadcast(managed, is_relation)?;
    }
    if !leaves_nodes_out()? {
        REACHED.with_borrow_mut(|reached| {
            if !reached.contains(&(managed, is_relation)) {
                reached.push((managed, is_relation));
            }
        });
        return Ok(());
    }
    let name = printed_name(managed);
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
        format!("cannot drop {} on this node only", describe(class, object, column, table, &name)),
    )
    .detail("It is the same on every node, and the statement runs on this one.")
    .hint("Set shardman.broadcast_ddl to on: then the statement runs on every node."))
}

/// A broadcast runs on each node by itself, so it cannot wait for a table's rows that are in transit, and
/// [`check_reached`] does not follow it.
fn check_in_broadcast(table: pg_sys::Oid, is_column_or_index: bool) -> Result<(), Report> {
    check_table_not_moving(table)?;
    let may_lose_needed_key = is_column_or_index
        && registry()?.replicated_of(table).is_some()
        && alter::is_referenced(table)?;
    if !may_lose_needed_key && !with_log_or_replicas()?.contains(&table) {
        return Ok(());
    }
    let name = printed_name(table);
    Err(Report::not_supported(format!("cannot drop a part of table {name} in a broadcast"),
    )
    .detail("The table has replicas or a log, or it is a replicated table that a foreign key references.")
    .hint(format!("Drop that part of {name} by a statement of its own first.")))
}

/// Whether a trigger serves the foreign key of a table that is on this node alone.
fn is_for_ordinary_table(trigger: pg_sys::Oid) -> Result<bool, Report> {
    let other = queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT tgconstrrelid FROM pg_trigger
         WHERE oid = $1 AND tgisinternal AND tgconstrrelid <> 0",
        &[trigger.into()],
    )?;
    other.map_or(Ok(false), |other| Ok(managed_table(other)?.is_none()))
}

/// The sharded or replicated table that a relation is, or is a partition of, or whose
/// columns draw from it; a managed sequence without a table is its own.
fn managed_table(rel: pg_sys::Oid) -> Result<Option<pg_sys::Oid>, Report> {
    let registry = registry()?;
    if registry.managed_id(rel).is_some() {
        return Ok(Some(rel));
    }
    if registry.sequence(rel).is_some() {
        return Ok(Some(sequences::owner_of(rel).map_or(rel, |(table, _)| table)));
    }
    if !is_leaf_schema(rel) {
        return Ok(None);
    }
    let name = syscache::relation_name(rel);
    Ok(LeafName::parse(&name).and_then(|leaf| Some(registry.table(leaf.table)?.rel)))
}

/// Describes an object for a message, with the table's name in place of a partition's.
#[allow(unsafe_code)]
fn describe(
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    column: i32,
    table: pg_sys::Oid,
    name: &str,
) -> String {
    // SAFETY: the object still exists, and the lookups return C strings or null.
    unsafe {
        if class == pg_sys::RelationRelationId && column != 0 {
            let column = text_of(pg_sys::get_attname(object, column as i16, true));
            return format!("column {column} of table {name}");
        }
        if is_leaf_schema(table) {
            return format!("a part of table {name}");
        }
        let address =
            pg_sys::ObjectAddress { classId: class, objectId: object, objectSubId: column };
        text_of(pg_sys::getObjectDescription(&raw const address, true))
    }
}

/// After a statement that other nodes will run, too, checks the managed tables that it has cascaded to. The tables that
/// it has `named` are checked separately.
pub fn check_reached(named: &[pg_sys::Oid]) -> Result<(), Report> {
    for (rel, has_other_shape) in REACHED.take().into_iter().filter(|it| !named.contains(&it.0)) {
        check_table_not_moving(rel)?;
        let registry = registry()?;
        if let Some(table) = registry.table_of(rel).filter(|_| has_other_shape)
            && replicas::may_have_replicas(table.group_id)?
        {
            // Only a table's owner may lock it, and the dropped object may belong to another role.
            let _acting = ActingAs::client(owner_of(rel)?);
            lock_on_all_nodes(rel, TableLock::AccessExclusive)?;
            replicas::copy_at_commit(rel)?;
        }
        if registry.logged_of(rel).is_some_and(|(table, _)| !row_log::is_ready_for_change(table)) {
            let name = printed_name(rel);
            return Err(Report::not_supported(format!(
                "cannot change table {name}, which has a log, together with another object"
            ))
            .detail("All nodes must change it at the same entry of the log.")
            .hint(format!("Change {name} with ALTER TABLE first.")));
        }
        if let Some(table) = registry.replicated_of(rel) {
            alter::check_result(table)?;
        }
    }
    Ok(())
}

/// Forgets what an earlier statement has reached, which may have failed.
pub fn forget_reached() {
    REACHED.take();
}
