//! Refuses the action of a foreign key that would bypass a trigger FOR EACH STATEMENT.
//!
//! A key to a colocated or replicated table is a key of each partition, so its action is a statement on one
//! partition, on that partition's node. The table's triggers for statements would not hear of the rows.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::CStr;

use pg::Report;
use pg::compat::raw;
use pg::lists::cells;
use pg::relation::printed_name;
use pg::strings::text_of;
use pgrx::pg_sys::{self, Bitmapset, CmdType, Oid, Relation, Trigger, TriggerData};

use crate::catalog::{registry, relation};

/// Whether a statement that has run may be an action that has changed rows. Cheap, and raises nothing.
///
/// # Safety
/// `statement` has been started.
pub unsafe fn concerns(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a started statement has its executor's state; the rest reads variables of the backend.
    unsafe {
        let estate = &*(*statement).estate;
        estate.es_top_eflags & pg_sys::EXEC_FLAG_SKIP_TRIGGERS as i32 != 0
            && matches!((*statement).operation, CmdType::CMD_UPDATE | CmdType::CMD_DELETE)
            && estate.es_processed > 0
            // A worker applies what has been committed already.
            && pg_sys::MyBackendType == pg_sys::BackendType::B_BACKEND
    }
}

/// Checks an action that has changed rows.
///
/// # Safety
/// [`concerns`] is true of `statement`.
pub unsafe fn check_statement(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: the result relations of a statement that has not ended are open; guarded.
    unsafe {
        let estate = (*statement).estate;
        let mut targets = cells::<pg_sys::ResultRelInfo>((*estate).es_opened_result_relations);
        // The first one is the relation that the statement names.
        let Some(target) = targets.next() else { return Ok(()) };
        let assigned = pg_sys::ExecGetUpdatedCols(target, estate);
        check((*target).ri_RelationDesc, (*statement).operation, assigned)
    }
}

/// Checks an action that is about to change a row, which it may leave to another node.
///
/// # Safety
/// `data` is that of a call of a row trigger.
pub unsafe fn check_row(data: &TriggerData) -> Result<(), Report> {
    let command = match data.tg_event & pg_sys::TRIGGER_EVENT_OPMASK {
        pg_sys::TRIGGER_EVENT_UPDATE => CmdType::CMD_UPDATE,
        pg_sys::TRIGGER_EVENT_DELETE => CmdType::CMD_DELETE,
        _ => return Ok(()),
    };
    // SAFETY: a trigger's relation is open.
    unsafe { check(data.tg_relation, command, data.tg_updatedcols) }
}

/// SAFETY: `partition` is open; `assigned` is null or a set of its columns.
unsafe fn check(
    partition: Relation,
    command: CmdType::Type,
    assigned: *const Bitmapset,
) -> Result<(), Report> {
    // SAFETY: `partition` is open; this frame holds nothing to drop yet.
    let Some(table) = (unsafe { parent_of(partition) }) else { return Ok(()) };
    if registry()?.table_of(table).is_none() {
        return Ok(());
    }
    // SAFETY: a change of the table's triggers locks its partitions, too. The name is copied while the table is open.
    let missed = unsafe {
        let is_assigned = |column: &i16| {
            let name = pg_sys::get_attname(table, *column, false);
            let own = i32::from(pg_sys::get_attnum((*partition).rd_id, name));
            pg_sys::bms_is_member(own - pg_sys::FirstLowInvalidHeapAttributeNumber, assigned)
        };
        let relation = pg_sys::RelationIdGetRelation(table);
        let triggers = (*relation).trigdesc.as_ref().map_or(&[][..], |it| fdw::triggers_in(it));
        let missed = triggers.iter().filter(|it| is_for_statement(it, command)).find(|it| {
            let columns = fdw::columns_of(it);
            command == CmdType::CMD_DELETE || columns.is_empty() || columns.iter().any(is_assigned)
        });
        let missed = missed.map(|trigger| text_of(trigger.tgname));
        pg_sys::RelationClose(relation);
        missed
    };
    missed.map_or(Ok(()), |trigger| Err(refusal(table, &trigger)))
}

/// Whether it is a user's trigger FOR EACH STATEMENT that fires where actions of foreign keys do.
fn is_for_statement(trigger: &Trigger, command: CmdType::Type) -> bool {
    let event = fdw::event_of(command);
    trigger.tgtype & (event | pg_sys::TRIGGER_TYPE_ROW as i16) == event
        && !trigger.tgisinternal
        && [pg_sys::TRIGGER_FIRES_ON_ORIGIN, pg_sys::TRIGGER_FIRES_ALWAYS]
            .contains(&(trigger.tgenabled as u8))
}

fn refusal(table: Oid, trigger: &str) -> Report {
    Report::not_supported(format!("cannot fire trigger \"{trigger}\" of table {} for the action of a foreign key", printed_name(table)),
    )
    .detail("The action of a key that references a colocated or replicated table runs on each partition by itself, where triggers FOR EACH STATEMENT do not fire.")
    .hint("Delete or update the referencing rows first, or use a trigger FOR EACH ROW.")
}

thread_local! {
    /// The tables that partitions belong to. They never change.
    static PARENTS: RefCell<HashMap<Oid, Oid>> = RefCell::default();
}

/// The sharded table of a partition; `None` for any other relation.
///
/// # Safety
/// An open relation.
pub unsafe fn parent_of(relation: pg_sys::Relation) -> Option<Oid> {
    const LEAF: &[u8] = b"shard_";
    // SAFETY: an open relation has its row of pg_class, whose name ends with a NUL.
    unsafe {
        let name = CStr::from_ptr((*(*relation).rd_rel).relname.data.as_ptr()).to_bytes();
        if !(*(*relation).rd_rel).relispartition || !name.starts_with(LEAF) {
            return None;
        }
        let partition = (*relation).rd_id;
        let known = PARENTS.with_borrow(|parents| parents.get(&partition).copied());
        if known.is_none() && !pg::callback(|| Ok(relation::is_leaf_schema(partition))) {
            return None;
        }
        Some(known.unwrap_or_else(|| {
            let mut parent = raw::get_partition_parent(partition, true);
            // The parent of a range is a leaf.
            if raw::get_rel_relispartition(parent) {
                parent = raw::get_partition_parent(parent, true);
            }
            PARENTS.with_borrow_mut(|parents| parents.insert(partition, parent));
            parent
        }))
    }
}
