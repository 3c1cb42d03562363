//! The triggers that keep a foreign key: made, and made anew when they are not what they should be.
#![allow(unsafe_code)]

use std::ffi::CString;

use cluster::identifier::quote_identifier;
use pg::Report;
use pg::lists::list_of;
use pg::relation::{printed_name, qualified_name};
use pgrx::pg_sys::{DependencyType, ObjectAddress, Oid};
use pgrx::prelude::*;

use super::key::{End, PG_CONSTRAINT, key_of};
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, queries};

/// A trigger that is due.
struct Due {
    rel: Oid,
    /// The table at the other end.
    other: Oid,
    is_referencing: bool,
    events: i16,
    columns: Vec<String>,
    is_deferrable: bool,
    is_deferred: bool,
    /// The name of one that is not what it should be.
    former: Option<String>,
}

/// Has a new constraint kept by triggers of ours. PostgreSQL's own are gone.
pub fn keep(constraint: Oid) -> Result<(), Report> {
    let is_possible = queries::look_up::<bool>(
        "SELECT pg_catalog.to_regproc('shardman.keep_reference') IS NOT NULL",
        &[],
    )?;
    if is_possible != Some(true) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot create a foreign key between rows of different nodes",
        )
        .detail("The extension's catalogue on this node is of an earlier release.")
        .hint("Run ALTER EXTENSION shardman UPDATE, and try again."));
    }
    let rows = queries::read_latest(
        pg_sys::TriggerRelationId,
        "SELECT rel, other, is_referencing, events, pg_catalog.to_json(columns), is_deferrable, is_deferred, former
         FROM shardman.due_reference_triggers($1)",
        &[constraint.into()],
    )?;
    for due in rows.into_iter().filter_map(read) {
        if let Some(former) = &due.former {
            refuse_if_pending(constraint, &due)?;
            let _own_work = OwnWork::begin();
            let _acting = ActingAs::owner_of_the_catalogs();
            let (name, table) = (quote_identifier(former), qualified_name(due.rel));
            Spi::run(&format!("DROP TRIGGER {name} ON {table}"))?;
        }
        create(constraint, &due);
    }
    Ok(())
}

/// PostgreSQL forgets the pending events of a trigger that is dropped, so their rows would never be checked.
fn refuse_if_pending(constraint: Oid, due: &Due) -> Result<(), Report> {
    // SAFETY: reads the transaction's queue of events.
    if !unsafe { pg_sys::AfterTriggerPendingOnRel(due.rel) } {
        return Ok(());
    }
    let key = key_of(constraint)?;
    let table = key.rel(if due.is_referencing { End::Referencing } else { End::Referenced });
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        format!(
            "cannot change table {} because it has pending trigger events",
            printed_name(table)
        ),
    )
    .detail(format!("The statement changes when foreign key \"{}\" is checked.", key.name))
    .hint("Run SET CONSTRAINTS ALL IMMEDIATE first."))
}

/// Whether a table is at either end of a foreign key that is kept so.
pub fn concern(rel: Oid) -> Result<bool, Report> {
    let found = queries::look_up::<bool>(
        "SELECT true FROM pg_catalog.pg_trigger WHERE tgrelid OPERATOR(pg_catalog.=) $1
           AND tgfoid::pg_catalog.oid OPERATOR(pg_catalog.=) ANY (ARRAY[pg_catalog.to_regproc('shardman.keep_reference'),
                                                        pg_catalog.to_regproc('shardman.keep_referenced')]::pg_catalog.oid[])",
        &[rel.into()],
    )?;
    Ok(found.is_some())
}

fn read(row: Vec<Option<String>>) -> Option<Due> {
    let mut row = row.into_iter();
    let mut next = || row.next().flatten();
    let oid = |text: String| text.parse::<u32>().ok().map(Oid::from);
    Some(Due {
        rel: oid(next()?)?,
        other: oid(next()?)?,
        is_referencing: next()? == "t",
        events: next()?.parse().ok()?,
        columns: serde_json::from_str(&next()?).ok()?,
        is_deferrable: next()? == "t",
        is_deferred: next()? == "t",
        former: next(),
    })
}

/// As PostgreSQL makes those of its own: internal ones, which no tool shows or dumps. But they may go
/// with their table, and the constraint stays.
fn create(constraint: Oid, due: &Due) {
    let function = if due.is_referencing { c"keep_reference" } else { c"keep_referenced" };
    let c_string = |name: &String| CString::new(name.as_str()).unwrap_or_default();
    // SAFETY: nodes and strings are made in the current memory context; guarded calls; both tables exist.
    unsafe {
        let name = |text: &std::ffi::CStr| pg_sys::makeString(pg_sys::pstrdup(text.as_ptr()));
        let names = list_of([name(c"shardman"), name(function)]);
        let columns = list_of(due.columns.iter().map(|column| name(&c_string(column))));
        let mut statement =
            PgBox::<pg_sys::CreateTrigStmt>::alloc_node(pg_sys::NodeTag::T_CreateTrigStmt);
        statement.isconstraint = true;
        statement.trigname = pg_sys::pstrdup(function.as_ptr());
        statement.funcname = names;
        statement.row = true;
        statement.events = due.events;
        statement.columns = columns;
        statement.deferrable = due.is_deferrable;
        statement.initdeferred = due.is_deferred;
        let none = pg_sys::InvalidOid;
        let trigger = pg_sys::CreateTrigger(
            statement.into_pg(),
            std::ptr::null(),
            due.rel,
            due.other,
            constraint,
            none,
            none,
            none,
            std::ptr::null_mut(),
            true,
            false,
        );
        pg_sys::CommandCounterIncrement();
        pg_sys::deleteDependencyRecordsFor(trigger.classId, trigger.objectId, false);
        let owners = [(PG_CONSTRAINT, constraint), (pg_sys::RelationRelationId, due.rel)];
        for (class, object) in owners {
            let owner = ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
            pg_sys::recordDependencyOn(&trigger, &owner, DependencyType::DEPENDENCY_AUTO);
        }
        pg_sys::CommandCounterIncrement();
    }
}

/// Gives the partitions of a table that have come to this node the triggers that they lack.
pub fn align(rel: Oid) -> Result<(), Report> {
    kept(Some(rel))?.into_iter().try_for_each(keep)
}

/// The same for all tables: a statement may have changed their constraints or triggers.
pub fn align_all() -> Result<(), Report> {
    kept(None)?.into_iter().try_for_each(keep)
}

/// Constraints that triggers of ours keep: those of a table, or all.
fn kept(rel: Option<Oid>) -> Result<Vec<Oid>, Report> {
    let rows = queries::read_latest(
        pg_sys::TriggerRelationId,
        "SELECT DISTINCT t.tgconstraint FROM pg_catalog.pg_trigger AS t
              JOIN pg_catalog.pg_constraint AS k ON k.oid OPERATOR(pg_catalog.=) t.tgconstraint
         WHERE t.tgfoid OPERATOR(pg_catalog.=) pg_catalog.to_regproc('shardman.keep_reference')
           AND ($1 IS NULL OR $1 OPERATOR(pg_catalog.=) ANY (ARRAY[k.conrelid, k.confrelid]))
         ORDER BY 1",
        &[rel.into()],
    )?;
    let oids = rows.into_iter().flatten().flatten().filter_map(|text| text.parse::<u32>().ok());
    Ok(oids.map(Oid::from).collect())
}
