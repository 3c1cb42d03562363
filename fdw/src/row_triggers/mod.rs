//! Triggers for rows on other nodes fire on the coordinator, so that they read, write and notify in the client's
//! session.
//!
//! The triggers are those of the parent. PostgreSQL fires a foreign table's triggers around the wrapper's changes, so
//! the remote partition is made to look as if it had them. An alias of the leaf instructs the row's owner not to fire
//! its own.
//!
//! Triggers that only read or change their own row fire on its owner, which saves a round trip (`reach`). That applies
//! to all BEFORE triggers of a table or to none, since each sees the result of the previous one, and to all AFTER
//! triggers or none. A node that changes rows by itself reports them for the coordinator's AFTER triggers, and
//! delegates the changes that its BEFORE triggers have to see first (`report`, `reported`, `modify::reported`).
#![allow(unsafe_code)]

mod assigned;
mod reach;
mod report;
mod reported;
mod tables;

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{CStr, c_char};

use pg::attributes::attributes;
use pg::{Error, compat};
use pgrx::pg_sys::{self, CmdType, Trigger, TriggerDesc};

use crate::cluster_map;
use crate::types::is_builtin;

pub use assigned::pass_assigned_columns;
pub use reach::init;
pub use report::{IS_ACTION, report, report_rows};
pub use reported::{are_any, check_all_fired, forget, note, take};

/// The aliases of a leaf whose row triggers the sender of the statement fires.
const BEFORE_FIRED: &CStr = c"before_fired_by_sender";
const AFTER_FIRED: &CStr = c"after_fired_by_sender";
pub const ALL_FIRED: &CStr = c"fired_by_sender";

const ROW: i16 = pg_sys::TRIGGER_TYPE_ROW as i16;
const BEFORE: i16 = pg_sys::TRIGGER_TYPE_BEFORE as i16;
const AFTER: i16 = pg_sys::TRIGGER_TYPE_AFTER as i16;
const WHEN: i16 = BEFORE | pg_sys::TRIGGER_TYPE_INSTEAD as i16;

/// Which triggers of a table fire where the client is.
#[derive(Clone, Copy)]
pub struct FiredBySender {
    /// The BEFORE ROW triggers.
    before: bool,
    /// The AFTER ROW triggers.
    after: bool,
}

impl FiredBySender {
    /// All row triggers that belong to the table rather than to a partition.
    pub const ALL: FiredBySender = FiredBySender { before: true, after: true };

    /// # Safety
    /// `triggers` is a valid descriptor of the parent or of a leaf.
    unsafe fn of(triggers: &TriggerDesc) -> FiredBySender {
        // SAFETY: the descriptor is valid, so it has `numtriggers` entries.
        let triggers = unsafe { triggers_in(triggers) };
        let at = |when| triggers.iter().filter(move |it| is_users(it, when) && !is_disabled(it));
        let reach = |when| at(when).any(|it| reach::reach_of(it).is_beyond_row);
        // Policies are checked here, and have to see what the triggers have made of a row.
        let is_secured =
            || at(BEFORE).next().is_some_and(|it| tables::is_on_secured_table(it.tgoid));
        let before = reach(BEFORE) || is_secured();
        // A row that BEFORE triggers have seen is sent with all columns assigned, which would fire every `UPDATE OF`.
        let minds_columns = before && at(AFTER).any(|it| !columns_of(it).is_empty());
        FiredBySender { before, after: minds_columns || reach(AFTER) }
    }

    /// Whether BEFORE UPDATE row triggers fire on the coordinator.
    ///
    /// # Safety
    /// `triggers` is null or a valid descriptor of the parent or of a leaf.
    pub unsafe fn before_update(triggers: *const TriggerDesc) -> bool {
        // SAFETY: `triggers` is null or a valid trigger descriptor.
        unsafe { fire_before(triggers, CmdType::CMD_UPDATE) }
    }

    /// Decodes the alias of a leaf; `None` if it says nothing about triggers.
    pub fn said_by(alias: &CStr) -> Option<FiredBySender> {
        let (before, after) =
            ([BEFORE_FIRED, ALL_FIRED].contains(&alias), [AFTER_FIRED, ALL_FIRED].contains(&alias));
        (before || after).then_some(FiredBySender { before, after })
    }

    /// Whether `trigger` fires on the coordinator.
    pub fn has(self, trigger: &Trigger) -> bool {
        self.after && is_users(trigger, AFTER) || self.before && is_users(trigger, BEFORE)
    }
}

/// Whether `trigger` is a row trigger with the timing `when` that may need more than the rows of one node: a
/// user-defined one, or the internal one of a foreign key between nodes.
fn is_users(trigger: &Trigger, when: i16) -> bool {
    let is_between_nodes =
        trigger.tgconstraint != pg_sys::InvalidOid && !is_builtin(trigger.tgfoid);
    trigger.tgtype & (ROW | WHEN) == ROW | when && (!trigger.tgisinternal || is_between_nodes)
}

fn is_disabled(trigger: &Trigger) -> bool {
    const DISABLED: c_char = b'D' as c_char;
    trigger.tgenabled == DISABLED
}

/// The columns of `UPDATE OF`; empty if the trigger fires for any column.
pub fn columns_of(trigger: &Trigger) -> &[i16] {
    match trigger.tgnattr {
        0 => &[],
        // SAFETY: `tgattr` has `tgnattr` entries.
        count => unsafe { std::slice::from_raw_parts(trigger.tgattr, count as usize) },
    }
}

/// Whether a trigger fires on the coordinator for an UPDATE of the columns `assigned`. Generated columns that change as
/// a result are not considered.
///
/// # Safety
/// `triggers` is null or a valid descriptor of the parent or of a leaf.
pub unsafe fn fire_for_columns(triggers: *const TriggerDesc, assigned: &[i16]) -> bool {
    let event = event_of(CmdType::CMD_UPDATE);
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe {
        fire_before(triggers, CmdType::CMD_UPDATE)
            || triggers.as_ref().is_some_and(|triggers| {
                let fired = FiredBySender::of(triggers);
                triggers_in(triggers).iter().any(|it| {
                    let columns = columns_of(it);
                    it.tgtype & event != 0
                        && is_users(it, AFTER)
                        && fired.has(it)
                        && (columns.is_empty() || columns.iter().any(|it| assigned.contains(it)))
                })
            })
    }
}

/// Whether a BEFORE ROW trigger for one of the commands assigns to one of the columns, as far as its text shows.
///
/// # Safety
/// `table` is locked.
pub unsafe fn triggers_assign(
    table: pg_sys::Oid,
    commands: &[CmdType::Type],
    columns: &[String],
) -> bool {
    let fires = |it: &&Trigger| {
        let is_for = |command: &CmdType::Type| {
            *command != CmdType::CMD_DELETE && it.tgtype & event_of(*command) != 0
        };
        is_users(it, BEFORE) && !is_disabled(it) && commands.iter().any(is_for)
    };
    // SAFETY: the functions are copied while the table is open.
    let functions: Vec<_> = unsafe {
        let relation = pg_sys::table_open(table, pg_sys::NoLock as i32);
        let triggers = (*relation).trigdesc.as_ref().map_or(&[][..], |it| triggers_in(it));
        let functions = triggers.iter().filter(fires).map(|it| it.tgfoid).collect();
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        functions
    };
    functions.iter().any(|function| columns.iter().any(|column| reach::assigns(*function, column)))
}

/// The bit of a command in the type of a trigger.
pub fn event_of(command: CmdType::Type) -> i16 {
    let event = match command {
        CmdType::CMD_INSERT => pg_sys::TRIGGER_TYPE_INSERT,
        CmdType::CMD_UPDATE => pg_sys::TRIGGER_TYPE_UPDATE,
        CmdType::CMD_DELETE => pg_sys::TRIGGER_TYPE_DELETE,
        _ => 0,
    };
    event as i16
}

/// Whether a row trigger for `command` fires on the coordinator.
///
/// # Safety
/// `triggers` is null or a valid descriptor of the parent or of a leaf.
pub unsafe fn fire_for(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe { fire_before(triggers, command) || fire_after(triggers, command) }
}

/// Whether a BEFORE ROW trigger for `command` fires on the coordinator, which then has to see each row first.
///
/// # Safety
/// `triggers` is null or a valid descriptor of the parent or of a leaf.
pub unsafe fn fire_before(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe { fire_at(triggers, command, BEFORE) }
}

/// Whether an AFTER ROW trigger for `command` fires on the coordinator, to which rows can be reported.
///
/// # Safety
/// `triggers` is null or a valid descriptor of the parent or of a leaf.
pub unsafe fn fire_after(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe { fire_at(triggers, command, AFTER) }
}

/// SAFETY: `triggers` is null or a valid trigger descriptor.
unsafe fn fire_at(triggers: *const TriggerDesc, command: CmdType::Type, when: i16) -> bool {
    let event = event_of(command);
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe {
        triggers.as_ref().is_some_and(|triggers| {
            let fired = FiredBySender::of(triggers);
            let is_one = |it: &Trigger| it.tgtype & event != 0 && it.tgtype & WHEN == when;
            triggers_in(triggers).iter().any(|it| is_one(it) && fired.has(it))
        })
    }
}

/// Whether the triggers of a sharded table skip no inserted row, and do not depend on when rows reach their nodes.
///
/// # Safety
/// `triggers` is null or a valid descriptor of the parent.
pub unsafe fn allow_buffered_inserts(triggers: *const TriggerDesc) -> bool {
    let event = event_of(CmdType::CMD_INSERT);
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe {
        triggers.as_ref().is_none_or(|triggers| {
            !fire_before(triggers, CmdType::CMD_INSERT)
                && !triggers.trig_insert_after_statement
                && !triggers.trig_insert_new_table
                && triggers_in(triggers)
                    .iter()
                    .filter(|it| it.tgtype & event != 0 && it.tgtype & ROW != 0)
                    .all(|it| {
                        let reach = reach::reach_of(it);
                        !reach.is_beyond_row
                            && (is_users(it, AFTER) || is_users(it, BEFORE) && !reach.may_skip_row)
                    })
        })
    }
}

/// What a leaf on another node is called in statements whose triggers fire here.
///
/// # Safety
/// The relation is an open remote partition.
pub unsafe fn alias_of(leaf: pg_sys::Relation) -> &'static CStr {
    // SAFETY: `leaf` is open, and `of_parent` returns null or a copy of the descriptor.
    let fired = unsafe { of_parent(leaf).as_ref().map(|triggers| FiredBySender::of(triggers)) };
    match fired {
        Some(FiredBySender { before: true, after: false }) => BEFORE_FIRED,
        Some(FiredBySender { before: false, after: true }) => AFTER_FIRED,
        _ => ALL_FIRED,
    }
}

/// Whether triggers that fire here may change what an UPDATE writes to a leaf on another node.
///
/// # Safety
/// `relation` is open.
pub unsafe fn change_rows_of(relation: pg_sys::Relation) -> Result<bool, Error> {
    // SAFETY: `relation` is open, and its parent is looked up only if it is a leaf.
    unsafe {
        Ok(is_leaf(relation)?
            && of_parent(relation).as_ref().is_some_and(|triggers| triggers.trig_update_before_row))
    }
}

/// Whether rows that a command changes in a foreign table have to pass by here: it is a leaf,
/// and triggers want to see them, one by one or together in transition tables.
///
/// # Safety
/// `relation` is open.
pub unsafe fn want_rows_of(
    relation: pg_sys::Relation,
    command: CmdType::Type,
) -> Result<bool, Error> {
    // SAFETY: `relation` is open, and its parent is looked up only if it is a leaf.
    unsafe { Ok(is_leaf(relation)? && want_rows_of_leaf(relation, command)) }
}

/// Whether triggers on the coordinator need the rows that `command` changes in a remote partition.
///
/// # Safety
/// The relation is an open remote partition.
pub unsafe fn want_rows_of_leaf(relation: pg_sys::Relation, command: CmdType::Type) -> bool {
    // SAFETY: `relation` is an open leaf, and `of_parent` returns null or a copy of the descriptor.
    unsafe {
        let triggers = of_parent(relation);
        fire_for(triggers, command) || has_transition_tables(triggers, command)
    }
}

/// The range column of a remote partition, if it has one and its row triggers fire here. For those triggers, a row that
/// moves to another range is deleted and inserted.
///
/// # Safety
/// `relation` is open.
pub unsafe fn watched_range_column(relation: pg_sys::Relation) -> Result<Option<String>, Error> {
    use CmdType::{CMD_DELETE, CMD_INSERT, CMD_UPDATE};
    // SAFETY: `relation` is open, and its parent is looked up only if it is a leaf.
    unsafe {
        let Some(map) = cluster_map::map() else { return Ok(None) };
        if !is_leaf(relation)? {
            return Ok(None);
        }
        let triggers = of_parent(relation);
        if ![CMD_INSERT, CMD_UPDATE, CMD_DELETE].into_iter().any(|it| fire_for(triggers, it)) {
            return Ok(None);
        }
        Ok(map.range_column(parent_of((*relation).rd_id))?)
    }
}

/// Whether an UPDATE or DELETE cannot be left to the owner of the rows as a whole, since
/// triggers want to see each row before it is changed, or all of them together.
///
/// # Safety
/// `relation` is open.
pub unsafe fn prevent_direct_modify(
    relation: pg_sys::Relation,
    command: CmdType::Type,
) -> Result<bool, Error> {
    // SAFETY: `relation` is open, and its parent is looked up only if it is a leaf.
    unsafe {
        if !is_leaf(relation)? {
            return Ok(false);
        }
        let triggers = of_parent(relation);
        Ok(fire_before(triggers, command) || has_transition_tables(triggers, command))
    }
}

/// Whether triggers on the other node may make something else of a row that a command changes
/// there.
///
/// # Safety
/// The relation is an open remote partition.
pub unsafe fn owner_changes_rows(relation: pg_sys::Relation, command: CmdType::Type) -> bool {
    // SAFETY: `relation` is an open leaf, and the statement has locked its parent.
    unsafe {
        let parent = pg_sys::RelationIdGetRelation(parent_of((*relation).rd_id));
        if parent.is_null() {
            return true;
        }
        let changes = (*parent).trigdesc.as_ref().is_some_and(|triggers| {
            let is_one = |it: &Trigger| {
                it.tgtype & event_of(command) != 0 && is_users(it, BEFORE) && !is_disabled(it)
            };
            !FiredBySender::of(triggers).before && triggers_in(triggers).iter().any(is_one)
        });
        pg_sys::RelationClose(parent);
        changes
    }
}

/// SAFETY: `triggers` is null or a valid trigger descriptor.
unsafe fn has_transition_tables(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    unsafe { triggers.as_ref() }.is_some_and(|t| match command {
        CmdType::CMD_INSERT => t.trig_insert_new_table,
        CmdType::CMD_UPDATE => t.trig_update_old_table || t.trig_update_new_table,
        CmdType::CMD_DELETE => t.trig_delete_old_table,
        _ => false,
    })
}

/// Installs the triggers that fire on the coordinator in a result relation. Returns whether there are any.
///
/// # Safety
/// `info` is a foreign result relation of the running statement `estate`.
pub unsafe fn install(
    estate: *mut pg_sys::EState,
    info: *mut pg_sys::ResultRelInfo,
) -> Result<bool, Error> {
    // SAFETY: `info` is open, and all allocations live as long as the statement. PostgreSQL fills the zeroed entries
    // for functions and conditions on first use.
    unsafe {
        let relation = (*info).ri_RelationDesc;
        if !(*info).ri_TrigDesc.is_null() || !is_leaf(relation)? {
            return Ok(false);
        }
        let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let triggers = of_parent(relation);
        let count = triggers.as_ref().map_or(0, |triggers| triggers.numtriggers as usize);
        if count > 0 {
            // Events are queued through `info` but fired through `alone`, which is the relation without its parent.
            let (relid, no_root) = ((*relation).rd_id, std::ptr::null_mut());
            let alone = pg_sys::ExecGetTriggerResultRel(estate, relid, no_root);
            for info in [info, alone] {
                (*info).ri_TrigDesc = triggers;
                (*info).ri_TrigFunctions =
                    pg_sys::palloc0(count * size_of::<pg_sys::FmgrInfo>()).cast();
                (*info).ri_TrigWhenExprs =
                    pg_sys::palloc0(count * size_of::<*mut pg_sys::ExprState>()).cast();
            }
        }
        pg_sys::MemoryContextSwitchTo(before);
        Ok(count > 0)
    }
}

/// Enables the AFTER ROW triggers of `command` for the next row; a conflict or a move disables them. Raises nothing.
///
/// # Safety
/// `info` is a result relation of a running statement.
pub unsafe fn begin_row(info: *mut pg_sys::ResultRelInfo, command: CmdType::Type) {
    // SAFETY: `ri_TrigDesc` is null or the statement's own copy.
    unsafe {
        let Some(triggers) = (*info).ri_TrigDesc.as_mut() else { return };
        let event = event_of(command);
        let is_one = |t: &Trigger| t.tgtype & event != 0 && t.tgtype & (ROW | WHEN) == ROW;
        if triggers_in(triggers).iter().any(is_one) {
            match command {
                CmdType::CMD_INSERT => triggers.trig_insert_after_row = true,
                _ => triggers.trig_update_after_row = true,
            }
        }
    }
}

/// SAFETY: `relation` is open.
unsafe fn is_leaf(relation: pg_sys::Relation) -> Result<bool, Error> {
    // SAFETY: `relation` is open.
    let (is_partition, relid) =
        unsafe { ((*(*relation).rd_rel).relispartition, (*relation).rd_id) };
    match cluster_map::map() {
        Some(map) if is_partition => Ok(map.node_of_leaf(relid)?.is_some()),
        _ => Ok(false),
    }
}

/// The triggers of a leaf's parent that are of interest here, for the columns of the leaf; null
/// if there are none.
///
/// SAFETY: an open leaf.
unsafe fn of_parent(leaf: pg_sys::Relation) -> *mut TriggerDesc {
    let none = std::ptr::null_mut();
    // SAFETY: `leaf` is open. The statement has locked the parent, and what is kept of it is copied.
    unsafe {
        let parent = pg_sys::RelationIdGetRelation(parent_of((*leaf).rd_id));
        if parent.is_null() {
            return none;
        }
        let triggers = if has_any((*parent).trigdesc) {
            let triggers = pg_sys::CopyTriggerDesc((*parent).trigdesc);
            watch_generated_columns(&mut *triggers, (*parent).rd_att);
            keep_fired_by_sender(&mut *triggers);
            map_columns_to_leaf(&mut *triggers, (*parent).rd_att, (*leaf).rd_att);
            triggers
        } else {
            none
        };
        pg_sys::RelationClose(parent);
        triggers
    }
}

/// The parent of a leaf. It never changes, so the cache is never invalidated.
pub fn parent_of(leaf: pg_sys::Oid) -> pg_sys::Oid {
    thread_local! {
        static PARENTS: RefCell<HashMap<pg_sys::Oid, pg_sys::Oid>> = RefCell::default();
    }
    let known = PARENTS.with_borrow(|parents| parents.get(&leaf).copied());
    known.unwrap_or_else(|| {
        let parent = compat::partition_parent(leaf);
        PARENTS.with_borrow_mut(|parents| parents.insert(leaf, parent));
        parent
    })
}

/// SAFETY: `triggers` is null or a valid trigger descriptor.
unsafe fn has_any(triggers: *const TriggerDesc) -> bool {
    // SAFETY: `triggers` is null or a valid trigger descriptor.
    let Some(t) = (unsafe { triggers.as_ref() }) else { return false };
    let has_tables = t.trig_insert_new_table
        || t.trig_update_old_table
        || t.trig_update_new_table
        || t.trig_delete_old_table;
    // SAFETY: the descriptor is valid, so it has `numtriggers` entries.
    has_tables
        || unsafe {
            let fired = FiredBySender::of(t);
            triggers_in(t).iter().any(|trigger| fired.has(trigger))
        }
}

/// The triggers in a descriptor.
///
/// # Safety
/// `triggers` is a valid descriptor.
pub unsafe fn triggers_in(triggers: &TriggerDesc) -> &[Trigger] {
    // SAFETY: a valid descriptor has `numtriggers` entries.
    unsafe { std::slice::from_raw_parts(triggers.triggers, triggers.numtriggers as usize) }
}

/// Beside a trigger BEFORE UPDATE, PostgreSQL takes every generated column for assigned. It does not do so for a remote
/// partition, which has no triggers of its own.
///
/// SAFETY: `triggers` is a copy of the caller's own, of the table that `columns` describes.
unsafe fn watch_generated_columns(triggers: &mut TriggerDesc, columns: pg_sys::TupleDesc) {
    if !triggers.trig_update_before_row {
        return;
    }
    // SAFETY: the description has `numtriggers` entries.
    let (all, columns) = unsafe {
        let all = std::slice::from_raw_parts_mut(triggers.triggers, triggers.numtriggers as usize);
        (all, attributes(columns))
    };
    let is_generated =
        |number: &i16| columns.iter().any(|it| it.number == *number && it.is_generated);
    for trigger in all.iter_mut().filter(|it| columns_of(it).iter().any(is_generated)) {
        trigger.tgnattr = 0;
    }
}

/// Removes the triggers that do not fire on the coordinator.
unsafe fn keep_fired_by_sender(triggers: &mut TriggerDesc) {
    // SAFETY: `triggers` is a private copy with `numtriggers` entries.
    let (fired, all) = unsafe { (FiredBySender::of(triggers), triggers_in(triggers)) };
    let kept: Vec<Trigger> = all.iter().filter(|trigger| fired.has(trigger)).copied().collect();
    for (at, trigger) in kept.iter().enumerate() {
        // `tgisclone` has the partition constraint rechecked after a BEFORE trigger. Rows of foreign tables are kept
        // only until the end of the statement; a trigger that fires then can still be deferred.
        let it =
            Trigger { tgisclone: true, tgdeferrable: false, tginitdeferred: false, ..*trigger };
        // SAFETY: `kept` is no longer than the array.
        unsafe { *triggers.triggers.add(at) = it };
    }
    let fires = |command, when| {
        let is_one = |t: &Trigger| t.tgtype & event_of(command) != 0 && t.tgtype & WHEN == when;
        kept.iter().any(is_one)
    };
    use CmdType::{CMD_DELETE, CMD_INSERT, CMD_UPDATE};
    *triggers = TriggerDesc {
        triggers: triggers.triggers,
        numtriggers: kept.len() as i32,
        trig_insert_before_row: fires(CMD_INSERT, BEFORE),
        trig_update_before_row: fires(CMD_UPDATE, BEFORE),
        trig_delete_before_row: fires(CMD_DELETE, BEFORE),
        trig_insert_after_row: fires(CMD_INSERT, AFTER),
        trig_update_after_row: fires(CMD_UPDATE, AFTER),
        trig_delete_after_row: fires(CMD_DELETE, AFTER),
        trig_insert_new_table: triggers.trig_insert_new_table,
        trig_update_old_table: triggers.trig_update_old_table,
        trig_update_new_table: triggers.trig_update_new_table,
        trig_delete_old_table: triggers.trig_delete_old_table,
        ..TriggerDesc::default()
    };
}

/// Maps the triggers' column numbers to those of the leaf, which differ if it was created after columns were dropped.
unsafe fn map_columns_to_leaf(
    triggers: &mut TriggerDesc,
    parent: pg_sys::TupleDesc,
    leaf: pg_sys::TupleDesc,
) {
    const OLD_AND_NEW: [i32; 2] = [1, 2];
    // SAFETY: the triggers are a copy of our own, their texts node trees.
    unsafe {
        let map = compat::attribute_map(leaf, parent);
        if map.is_null() {
            return;
        }
        let numbers = std::slice::from_raw_parts((*map).attnums, (*map).maplen as usize);
        for at in 0..triggers.numtriggers as usize {
            let trigger = &mut *triggers.triggers.add(at);
            for column in 0..trigger.tgnattr as usize {
                let number = trigger.tgattr.add(column);
                *number = numbers.get(*number as usize - 1).copied().unwrap_or(0);
            }
            if !trigger.tgqual.is_null() {
                let mut condition: *mut pg_sys::Node = pg_sys::stringToNode(trigger.tgqual).cast();
                for row in OLD_AND_NEW {
                    let mut has_whole_row = false;
                    condition = pg_sys::map_variable_attnos(
                        condition,
                        row,
                        0,
                        map,
                        pg_sys::InvalidOid,
                        &raw mut has_whole_row,
                    );
                }
                trigger.tgqual = pg_sys::nodeToString(condition.cast());
            }
        }
        pg_sys::free_attrmap(map);
    }
}
