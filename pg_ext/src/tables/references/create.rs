//! Creates the triggers that enforce a foreign key, and replaces them when they are out of date.

use cluster::identifier::quote_identifier;
use pg::Report;
use pg::json::read_answer;
use pg::lists::list_of;
use pg::relation::{printed_name, qualified_name};
use pg::rows::parse_all;
use pg::strings::string_node;
use pgrx::pg_sys::{DependencyType, ObjectAddress, Oid};
use pgrx::prelude::*;

use super::disabled::disable_new_triggers;
use super::key::{End, PG_CONSTRAINT, key_of};
use crate::catalog::own_work::OwnWork;
use crate::catalog::ranges::has_ranges;
use crate::catalog::{ActingAs, queries};

/// A trigger that has to be created.
#[derive(serde::Deserialize)]
struct WantedTrigger {
    rel: u32,
    /// The table at the other end.
    other: u32,
    is_referencing: bool,
    events: i16,
    columns: Vec<String>,
    is_deferrable: bool,
    is_deferred: bool,
    /// The name of the outdated trigger that this one replaces.
    former: Option<String>,
}

/// Creates or updates our triggers for a constraint. PostgreSQL's own triggers have been removed.
pub fn create_triggers(constraint: Oid) -> Result<(), Report> {
    // Ranges get triggers from the release on that has `describe_ranges`.
    let needed = if check_ranges(constraint)? {
        "shardman.describe_ranges"
    } else {
        "shardman.keep_reference"
    };
    let is_possible =
        queries::look_up_pinned::<bool>("SELECT to_regproc($1) IS NOT NULL", &[needed.into()])?;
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
        "SELECT pg_catalog.row_to_json(due) FROM (
             SELECT rel::pg_catalog.int8, other::pg_catalog.int8, is_referencing, events, columns, is_deferrable, is_deferred, former
             FROM shardman.due_reference_triggers($1)) AS due",
        &[constraint.into()],
    )?;
    for row in parse_all::<String>(&rows)? {
        let due: WantedTrigger = read_answer(&row)?;
        if let Some(former) = &due.former {
            refuse_if_pending(constraint, &due)?;
            let _own_work = OwnWork::begin();
            let _acting = ActingAs::owner_of_the_catalogs();
            let (name, table) = (quote_identifier(former), qualified_name(due.rel.into()));
            Spi::run(&format!("DROP TRIGGER {name} ON {table}"))?;
        }
        create(constraint, &due);
    }
    if rows.is_empty() { Ok(()) } else { disable_new_triggers() }
}

/// Whether a table of a foreign key has ranges. Refuses such a key if it is deferrable: at the commit, a node could not
/// tell for which rows of a range the coordinator has fired the triggers.
fn check_ranges(constraint: Oid) -> Result<bool, Report> {
    let rows = queries::read_latest(
        PG_CONSTRAINT,
        "SELECT pg_catalog.unnest(ARRAY[conrelid, confrelid]), conname, condeferrable
         FROM pg_catalog.pg_constraint WHERE oid OPERATOR(pg_catalog.=) $1",
        &[constraint.into()],
    )?;
    for (rel, name, is_deferrable) in parse_all::<(Oid, String, bool)>(&rows)? {
        if !has_ranges(rel)? {
            continue;
        }
        if !is_deferrable {
            return Ok(true);
        }
        return Err(Report::not_supported(format!("foreign key \"{name}\" cannot be deferrable"))
            .detail(format!(
                "Table {} has subpartitions, and the key is checked between nodes.",
                printed_name(rel)
            ))
            .hint("Declare the key NOT DEFERRABLE."));
    }
    Ok(false)
}

/// Drops our triggers from a range that has been detached, whose rows no longer count for any key.
pub fn drop_triggers_of(range: &str) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    let names = queries::look_up_pinned::<Vec<String>>("SELECT array_agg(quote_ident(tgname)) FROM pg_trigger
         WHERE tgrelid = $1::regclass AND tgfoid = ANY ('{shardman.keep_reference, shardman.keep_referenced}'::regproc[])",
        &[range.into()],
    )?;
    names
        .iter()
        .flatten()
        .try_for_each(|name| Ok(Spi::run(&format!("DROP TRIGGER {name} ON {range}"))?))
}

/// PostgreSQL forgets the pending events of a trigger that is dropped, so their rows would never be checked.
#[allow(unsafe_code)]
fn refuse_if_pending(constraint: Oid, due: &WantedTrigger) -> Result<(), Report> {
    // SAFETY: reads the transaction's queue of events.
    if !unsafe { pg_sys::AfterTriggerPendingOnRel(due.rel.into()) } {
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

/// Whether a table is at either end of a foreign key that our triggers enforce.
pub fn has_cross_node_key(rel: Oid) -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT true FROM pg_trigger WHERE tgrelid = $1
           AND tgfoid::oid = ANY (ARRAY[to_regproc('shardman.keep_reference'),
                                                        to_regproc('shardman.keep_referenced')]::oid[])",
        &[rel.into()],
    )?;
    Ok(found.is_some())
}

/// Creates an internal trigger, which no tool shows or dumps. Unlike PostgreSQL's own, it can be dropped with its table
/// while the constraint remains.
#[allow(unsafe_code)]
fn create(constraint: Oid, due: &WantedTrigger) {
    let function = if due.is_referencing { c"keep_reference" } else { c"keep_referenced" };
    // SAFETY: nodes and strings are made in the current memory context; guarded calls; both tables exist.
    unsafe {
        let names = list_of([string_node(b"shardman"), string_node(function.to_bytes())]);
        let columns = list_of(due.columns.iter().map(|column| string_node(column.as_bytes())));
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
            due.rel.into(),
            due.other.into(),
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
        let owners = [(PG_CONSTRAINT, constraint), (pg_sys::RelationRelationId, due.rel.into())];
        for (class, object) in owners {
            let owner = ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
            pg_sys::recordDependencyOn(&trigger, &owner, DependencyType::DEPENDENCY_AUTO);
        }
        pg_sys::CommandCounterIncrement();
    }
}

/// Gives the partitions of a table that have come to this node the triggers that they lack.
pub fn update_triggers(rel: Oid) -> Result<(), Report> {
    enforced_constraints(Some(rel))?.into_iter().try_for_each(create_triggers)
}

/// Updates the triggers of all tables, after a statement that may have changed constraints or triggers.
pub fn update_all_triggers() -> Result<(), Report> {
    enforced_constraints(None)?.into_iter().try_for_each(create_triggers)
}

/// The constraints that our triggers enforce: those of one table, or all.
pub fn enforced_constraints(rel: Option<Oid>) -> Result<Vec<Oid>, Report> {
    let rows = queries::read_latest(
        pg_sys::TriggerRelationId,
        "SELECT DISTINCT t.tgconstraint FROM pg_catalog.pg_trigger AS t
              JOIN pg_catalog.pg_constraint AS k ON k.oid OPERATOR(pg_catalog.=) t.tgconstraint
         WHERE t.tgfoid OPERATOR(pg_catalog.=) pg_catalog.to_regproc('shardman.keep_reference')
           AND ($1 IS NULL OR $1 OPERATOR(pg_catalog.=) ANY (ARRAY[k.conrelid, k.confrelid]))
         ORDER BY 1",
        &[rel.into()],
    )?;
    parse_all(&rows)
}
