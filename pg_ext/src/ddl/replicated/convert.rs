//! Turning a local table into a replicated one, and back.

use cluster::ddl::NodeCommand;
use cluster::identifier::quote_identifier;
use cluster::jobs::Goal;
use cluster::row_log::RowLogId;
use cluster::sharding::SequenceDefinition;
use pg::relation::{check_owner, printed_name, qualified_name};
use pg::{OrRaise, Report, locks, query};
use pgrx::prelude::*;

use super::create::{all_nodes_present, check_partitions, make_elsewhere, register_new};
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{
    ActingAs, ReplicatedTable, future_definition_of_sequence, owned_sequences, queries,
    register_sequence, registry, unregister_table,
};
use crate::ddl::common::dependents::{self, refuse_on_other_nodes};
use crate::ddl::redistribute::try_online;
use crate::ddl::sequences::options::share_used_sequences;
use crate::ddl::sequences::unregister_owned_sequences;
use crate::node::identity;
use crate::schema_change::{self, cutover_record, lock_ddl, send};
use crate::tables::replicated::partitions::{ancestors, is_partitioned, with_partitions};
use crate::tables::replicated::ship::{Outgoing, all_rows};
use crate::tables::replicated::{Key, lock_table, overlap, own_triggers};
use crate::tables::row_log::{self, id_of};

#[pg_extern(sql = false)]
fn replicate_table(rel: pg_sys::Oid) {
    if !try_online(rel, Goal::Replicated, |_| ()).or_raise() {
        replicate(rel).or_raise();
    }
}

#[pg_extern(sql = false)]
fn unreplicate_table(rel: pg_sys::Oid) {
    unreplicate(rel).or_raise()
}

/// Makes a table of this node a replicated one, with its rows.
pub fn replicate(rel: pg_sys::Oid) -> Result<(), Report> {
    replicate_under(rel, None)
}

/// Makes a table of this node a replicated one, whose changes are carried by `log` if one is given.
pub fn replicate_under(rel: pg_sys::Oid, log: Option<RowLogId>) -> Result<(), Report> {
    check_owner(rel)?;
    identity::my_identity()?;
    lock_ddl()?;
    // The log can replay neither the copy of the rows nor the conversion of the local table.
    schema_change::note_other_work();
    if log.is_some() {
        row_log::before_reference(rel)?;
    }
    refuse_partition(rel)?;
    if is_partitioned(rel) {
        check_partitions(log.is_some())?;
    }
    locks::lock_relation(rel, pg_sys::AccessExclusiveLock);
    let tables = with_partitions(rel)?;
    dependents::hold_definitions(&tables)?;
    tables.into_iter().try_for_each(|rel| replicate_one(rel, log))
}

/// Refuses a partition, which is replicated only together with its parent.
fn refuse_partition(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some(root) = ancestors(rel).last() else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
        format!("{} is a partition of table {}", printed_name(rel), printed_name(root)),
    )
    .hint("Name that table instead."))
}

#[allow(unsafe_code)]
fn replicate_one(rel: pg_sys::Oid, log: Option<RowLogId>) -> Result<(), Report> {
    check_owner(rel)?;
    // SAFETY: the relation is open and locked while it is used; what is opened is closed below or by the transaction's
    // end.
    unsafe {
        let relation = pg_sys::table_open(rel, pg_sys::AccessExclusiveLock as i32);
        check_kind(relation)?;
        // A statement that has the table open would not fire the new triggers.
        if (*relation).rd_refcnt > 1 {
            return Err(overlap::in_use(rel));
        }
        dependents::refuse_subscribed(rel)?;
        // The other copies are to have the same owner.
        let _acting = ActingAs::user((*(*relation).rd_rel).relowner);
        let table = register_new(rel, log)?;
        if log.is_some() {
            all_nodes_present("replicate a table with rows")?;
        }
        share_sequences(rel)?;
        share_used_sequences(rel)?;
        make_elsewhere(table)?;
        if (*relation).rd_createSubid == 0 {
            cutover_record::record_cutover(&qualified_name(rel))?;
        }
        if !is_partitioned(rel) {
            let mut outgoing = Outgoing::to_others(table.table_id)?;
            pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
            all_rows(relation, &Key::of(relation), &mut |bytes| outgoing.send(bytes))?;
            pg_sys::PopActiveSnapshot();
            outgoing.wait()?;
        }
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
    }
    Ok(())
}

/// Makes the locked sequences of a table's columns managed ones, which continue at their current positions.
fn share_sequences(rel: pg_sys::Oid) -> Result<(), Report> {
    let known = registry()?;
    for sequence in owned_sequences(rel)? {
        if known.sequence(sequence).is_some() {
            continue;
        }
        let definition = future_definition_of_sequence(sequence)?;
        let SequenceDefinition { sequence_id, first, block_size, .. } = definition;
        register_sequence(sequence, sequence_id, first, block_size)?;
    }
    Ok(())
}

/// SAFETY: an open relation.
#[allow(unsafe_code)]
unsafe fn check_kind(relation: pg_sys::Relation) -> Result<(), Report> {
    // SAFETY: `relation` is open, so its cache entry and `rd_rel` are valid.
    let (form, rel) = unsafe { (&*(*relation).rd_rel, (*relation).rd_id) };
    let refused = |why: &str| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("cannot replicate table {}", printed_name(rel)),
        )
        .detail(why)
    };
    if registry()?.managed_id(rel).is_some() || is_leaf_schema(rel) {
        return Err(refused("It is sharded or replicated already."));
    }
    if form.relkind as u8 != pg_sys::RELKIND_RELATION && !is_partitioned(rel)
        || form.relpersistence as u8 != pg_sys::RELPERSISTENCE_PERMANENT
    {
        return Err(refused("It is not an ordinary permanent table."));
    }
    // SAFETY: `relation` is open, so its cache entry is valid.
    if unsafe { !(*relation).rd_rules.is_null() } {
        return Err(refused("It has a rule, which the other nodes would not have.")
            .hint("Replace the rule by a trigger."));
    }
    let disabled = queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT oid FROM pg_trigger WHERE tgrelid = $1 AND tgisinternal AND tgenabled <> 'O'",
        &[rel.into()],
    )?;
    if disabled.is_some() {
        return Err(refused(
            "The triggers of its constraints are disabled, and would not be on the other nodes.",
        )
        .hint("Run ALTER TABLE … ENABLE TRIGGER ALL first."));
    }
    let inherits = {
        let _acting = ActingAs::owner_of_the_catalogs();
        query::get_one::<bool>(
            "SELECT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = $1 OR inhparent = $1)",
            &[rel.into()],
        )? == Some(true)
    };
    if inherits && !form.relispartition && !is_partitioned(rel) {
        return Err(refused("It has part in inheritance."));
    }
    Ok(())
}

fn unreplicate(rel: pg_sys::Oid) -> Result<(), Report> {
    let not_replicated = || {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a replicated table", printed_name(rel)),
        )
        .hint("Look at shardman.global_tables.")
    };
    let owned_table = || {
        let table = registry()?.replicated_of(rel).ok_or_else(not_replicated)?;
        check_owner(rel).map(|()| table)
    };
    owned_table()?;
    lock_ddl()?;
    // The transaction that held the lock may have changed the table.
    let table = owned_table()?;
    // The log cannot replay the conversion to a local table.
    schema_change::note_other_work();
    match table.log {
        Some(log) => row_log::fence(table, log)?,
        None => lock_table(table.table_id)?,
    }
    refuse_partition(rel)?;
    refuse_referrers(rel)?;
    if table.log.is_some() {
        refuse_references(rel)?;
    }
    refuse_on_other_nodes(&with_partitions(rel)?)?;
    let name = qualified_name(rel);
    let statement = format!("DROP TABLE {name} RESTRICT");
    let registry = registry()?;
    let all: Vec<_> =
        with_partitions(rel)?.into_iter().filter_map(|rel| registry.replicated_of(rel)).collect();
    let tables = all.iter().map(|table| table.table_id).collect();
    send::send_to_all(&NodeCommand::Drop { tables, statement })?;
    all.into_iter().try_for_each(unregister)
}

fn unregister(table: ReplicatedTable) -> Result<(), Report> {
    let name = qualified_name(table.rel);
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    for trigger in own_triggers() {
        let trigger = quote_identifier(&trigger);
        Spi::run(&format!("DROP TRIGGER {trigger} ON {name}"))?;
    }
    unregister_owned_sequences(table.rel)?;
    unregister_table(table.table_id)
}

/// Tables that exist on every node cannot refer to one that does not.
fn refuse_referrers(rel: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = query::get_one::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(conrelid) FROM pg_constraint
         WHERE confrelid = $1 AND contype = 'f' AND conrelid <> confrelid",
        &[rel.into()],
    )?;
    let registry = registry()?;
    match found.into_iter().flatten().find(|other| registry.managed_id(*other).is_some()) {
        None => Ok(()),
        Some(other) => Err(Report::new(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            format!("cannot make table {} a local one", printed_name(rel)),
        )
        .detail(format!("Table {} references it on every node.", printed_name(other)))
        .hint("Drop the foreign key first.")),
    }
}

/// A table with a log references only others with that log, which would take no notice of an ordinary table's key.
fn refuse_references(rel: pg_sys::Oid) -> Result<(), Report> {
    let referenced = queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT confrelid FROM pg_constraint
         WHERE conrelid = $1 AND contype = 'f' AND conrelid <> confrelid",
        &[rel.into()],
    )?;
    let Some(referenced) = referenced.map(printed_name) else { return Ok(()) };
    Err(Report::not_supported(format!("cannot make table {} a local one", printed_name(rel)))
        .detail(format!("It references table {referenced}, which has a log."))
        .hint("Drop the foreign key first."))
}

#[pg_extern(sql = false)]
fn replicate_table_in_log(log: &str, rel: pg_sys::Oid) {
    id_of(log).and_then(|log| replicate_under(rel, Some(log))).or_raise()
}
