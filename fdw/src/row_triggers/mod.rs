//! Triggers for rows on other nodes fire here, where the client is: what they write, notify
//! and find is the client's session.
//!
//! They are the parent's. PostgreSQL fires triggers of foreign tables around the changes that
//! wrappers make, so the foreign leaf is made to look as if it had them. The owner of the row
//! is told by an alias of the leaf not to fire its own.
//!
//! Those that only look at the row or make it what it is stay with its owner, as that saves a way
//! (`reach`): all BEFORE triggers of a table or none, since each sees what the one before it has
//! done, and all AFTER triggers or none. Where a node changes rows by itself, it reports them
//! for the AFTER triggers of this side, and leaves those changes to it that BEFORE triggers of this
//! side have to see first (`report`, `reported`, `modify::reported`).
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
const ALL_FIRED: &CStr = c"fired_by_sender";

const ROW: i16 = pg_sys::TRIGGER_TYPE_ROW as i16;
const BEFORE: i16 = pg_sys::TRIGGER_TYPE_BEFORE as i16;
const AFTER: i16 = pg_sys::TRIGGER_TYPE_AFTER as i16;
const WHEN: i16 = BEFORE | pg_sys::TRIGGER_TYPE_INSTEAD as i16;

/// Which triggers of a table fire where the client is.
#[derive(Clone, Copy)]
pub struct FiredBySender {
    /// Those BEFORE each row.
    before: bool,
    /// Those AFTER it.
    after: bool,
}

impl FiredBySender {
    /// # Safety
    /// A valid description, of the parent or of a leaf.
    unsafe fn of(triggers: &TriggerDesc) -> FiredBySender {
        // SAFETY: per the contract.
        let triggers = unsafe { of_description(triggers) };
        let at = |when| triggers.iter().filter(move |it| is_users(it, when) && !is_disabled(it));
        let reach = |when| at(when).any(|it| reach::reach_of(it).is_beyond_row);
        // Policies are checked here, and have to see what the triggers have made of a row.
        let is_secured =
            || at(BEFORE).next().is_some_and(|it| tables::is_on_secured_table(it.tgoid));
        let before = reach(BEFORE) || is_secured();
        // What these have made of a row is sent with all columns assigned, which would fire every `UPDATE OF`.
        let minds_columns = before && at(AFTER).any(|it| !columns_of(it).is_empty());
        FiredBySender { before, after: minds_columns || reach(AFTER) }
    }

    /// Whether the triggers BEFORE UPDATE of each row are among them.
    ///
    /// # Safety
    /// Null or a valid description, of the parent or of a leaf.
    pub unsafe fn before_update(triggers: *const TriggerDesc) -> bool {
        // SAFETY: per the contract.
        unsafe { fire_before(triggers, CmdType::CMD_UPDATE) }
    }

    /// What an alias says of them; `None` if it is another.
    pub fn said_by(alias: &CStr) -> Option<FiredBySender> {
        let (before, after) =
            ([BEFORE_FIRED, ALL_FIRED].contains(&alias), [AFTER_FIRED, ALL_FIRED].contains(&alias));
        (before || after).then_some(FiredBySender { before, after })
    }

    /// Whether this one does.
    pub fn has(self, trigger: &Trigger) -> bool {
        self.after && is_users(trigger, AFTER) || self.before && is_users(trigger, BEFORE)
    }
}

/// Whether it fires for each row, at this time, and has to see more than the rows of one node: a user's
/// does, and of the internal ones those of foreign keys between nodes.
fn is_users(trigger: &Trigger, when: i16) -> bool {
    let is_between_nodes =
        trigger.tgconstraint != pg_sys::InvalidOid && !is_builtin(trigger.tgfoid);
    trigger.tgtype & (ROW | WHEN) == ROW | when && (!trigger.tgisinternal || is_between_nodes)
}

fn is_disabled(trigger: &Trigger) -> bool {
    const DISABLED: c_char = b'D' as c_char;
    trigger.tgenabled == DISABLED
}

/// The columns of `UPDATE OF`; none for any.
pub fn columns_of(trigger: &Trigger) -> &[i16] {
    match trigger.tgnattr {
        0 => &[],
        // SAFETY: as many as it says.
        count => unsafe { std::slice::from_raw_parts(trigger.tgattr, count as usize) },
    }
}

/// Whether one of them fires for rows to which an UPDATE assigns these columns, as far as can be told before:
/// generated columns may follow.
///
/// # Safety
/// As [`fire_for`].
pub unsafe fn fire_for_columns(triggers: *const TriggerDesc, assigned: &[i16]) -> bool {
    let event = event_of(CmdType::CMD_UPDATE);
    // SAFETY: per the contract.
    unsafe {
        fire_before(triggers, CmdType::CMD_UPDATE)
            || triggers.as_ref().is_some_and(|triggers| {
                let fired = FiredBySender::of(triggers);
                of_description(triggers).iter().any(|it| {
                    let columns = columns_of(it);
                    it.tgtype & event != 0
                        && is_users(it, AFTER)
                        && fired.has(it)
                        && (columns.is_empty() || columns.iter().any(|it| assigned.contains(it)))
                })
            })
    }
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

/// Whether one of them fires for rows that a command changes.
///
/// # Safety
/// Null or a valid description, of the parent or of a leaf.
pub unsafe fn fire_for(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: per the contract.
    unsafe { fire_before(triggers, command) || fire_after(triggers, command) }
}

/// The same of those BEFORE the change, which have to see the rows first.
///
/// # Safety
/// As [`fire_for`].
pub unsafe fn fire_before(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: per the contract.
    unsafe { fire_at(triggers, command, BEFORE) }
}

/// The same of those AFTER it, which rows can be reported to.
///
/// # Safety
/// As [`fire_for`].
pub unsafe fn fire_after(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: per the contract.
    unsafe { fire_at(triggers, command, AFTER) }
}

/// SAFETY: as for `fire_for`.
unsafe fn fire_at(triggers: *const TriggerDesc, command: CmdType::Type, when: i16) -> bool {
    let event = event_of(command);
    // SAFETY: the caller's.
    unsafe {
        triggers.as_ref().is_some_and(|triggers| {
            let fired = FiredBySender::of(triggers);
            let is_one = |it: &Trigger| it.tgtype & event != 0 && it.tgtype & WHEN == when;
            of_description(triggers).iter().any(|it| is_one(it) && fired.has(it))
        })
    }
}

/// Whether the triggers of a sharded table care how, and when, rows get to their nodes, and let
/// all of them pass.
///
/// # Safety
/// Null or a valid description, of the parent.
pub unsafe fn take_inserts_as_they_come(triggers: *const TriggerDesc) -> bool {
    let event = event_of(CmdType::CMD_INSERT);
    // SAFETY: per the contract.
    unsafe {
        triggers.as_ref().is_none_or(|triggers| {
            !fire_before(triggers, CmdType::CMD_INSERT)
                && !triggers.trig_insert_after_statement
                && !triggers.trig_insert_new_table
                && of_description(triggers)
                    .iter()
                    .filter(|it| it.tgtype & event != 0 && it.tgtype & ROW != 0)
                    .all(|it| {
                        let reach = reach::reach_of(it);
                        !reach.is_beyond_row
                            && (is_users(it, AFTER) || is_users(it, BEFORE) && !reach.may_hold_back)
                    })
        })
    }
}

/// What a leaf on another node is called in statements whose triggers fire here.
///
/// # Safety
/// An open relation that is one.
pub unsafe fn alias_of(leaf: pg_sys::Relation) -> &'static CStr {
    // SAFETY: per the contract; the description is a copy.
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
/// An open relation.
pub unsafe fn change_rows_of(relation: pg_sys::Relation) -> Result<bool, Error> {
    // SAFETY: per the contract; the description is a copy.
    unsafe {
        Ok(is_leaf(relation)?
            && of_parent(relation).as_ref().is_some_and(|triggers| triggers.trig_update_before_row))
    }
}

/// Whether rows that a command changes in a foreign table have to pass by here: it is a leaf,
/// and triggers want to see them, one by one or together in transition tables.
///
/// # Safety
/// An open relation.
pub unsafe fn want_rows_of(
    relation: pg_sys::Relation,
    command: CmdType::Type,
) -> Result<bool, Error> {
    // SAFETY: per the contract.
    unsafe { Ok(is_leaf(relation)? && want_rows_of_leaf(relation, command)) }
}

/// The same of a leaf on another node.
///
/// # Safety
/// An open relation that is one.
pub unsafe fn want_rows_of_leaf(relation: pg_sys::Relation, command: CmdType::Type) -> bool {
    // SAFETY: per the contract.
    unsafe {
        let triggers = of_parent(relation);
        fire_for(triggers, command) || want_tables(triggers, command)
    }
}

/// The column by which a leaf on another node is divided into ranges, if it is and triggers for its rows fire
/// here. To them a row that goes to another range is deleted and inserted.
///
/// # Safety
/// An open relation.
pub unsafe fn watched_range_column(relation: pg_sys::Relation) -> Result<Option<String>, Error> {
    use CmdType::{CMD_DELETE, CMD_INSERT, CMD_UPDATE};
    // SAFETY: per the contract; the description is a copy.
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
/// An open relation.
pub unsafe fn hold_rows_up(
    relation: pg_sys::Relation,
    command: CmdType::Type,
) -> Result<bool, Error> {
    // SAFETY: per the contract.
    unsafe {
        if !is_leaf(relation)? {
            return Ok(false);
        }
        let triggers = of_parent(relation);
        Ok(fire_before(triggers, command) || want_tables(triggers, command))
    }
}

/// Whether triggers on the other node may make something else of a row that a command changes
/// there.
///
/// # Safety
/// An open relation that is a leaf on another node.
pub unsafe fn owner_changes_rows(relation: pg_sys::Relation, command: CmdType::Type) -> bool {
    // SAFETY: per the contract; guarded; the parent is locked by the statement.
    unsafe {
        let parent = pg_sys::RelationIdGetRelation(parent_of((*relation).rd_id));
        if parent.is_null() {
            return true;
        }
        let changes = (*parent).trigdesc.as_ref().is_some_and(|triggers| {
            let is_one = |it: &Trigger| {
                it.tgtype & event_of(command) != 0 && is_users(it, BEFORE) && !is_disabled(it)
            };
            !FiredBySender::of(triggers).before && of_description(triggers).iter().any(is_one)
        });
        pg_sys::RelationClose(parent);
        changes
    }
}

/// SAFETY: null or a valid description.
unsafe fn want_tables(triggers: *const TriggerDesc, command: CmdType::Type) -> bool {
    // SAFETY: the caller's.
    unsafe { triggers.as_ref() }.is_some_and(|t| match command {
        CmdType::CMD_INSERT => t.trig_insert_new_table,
        CmdType::CMD_UPDATE => t.trig_update_old_table || t.trig_update_new_table,
        CmdType::CMD_DELETE => t.trig_delete_old_table,
        _ => false,
    })
}

/// Has PostgreSQL fire them for a result relation of a running statement. Returns whether
/// there are any.
///
/// # Safety
/// The executor's pointers; the relation is a leaf on another node.
pub unsafe fn install(
    estate: *mut pg_sys::EState,
    info: *mut pg_sys::ResultRelInfo,
) -> Result<bool, Error> {
    // SAFETY: per the contract; guarded calls, in a context that lives as long as the
    // statement. Functions and conditions are prepared when they are needed.
    unsafe {
        let relation = (*info).ri_RelationDesc;
        if !(*info).ri_TrigDesc.is_null() || !is_leaf(relation)? {
            return Ok(false);
        }
        let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let triggers = of_parent(relation);
        let count = triggers.as_ref().map_or(0, |triggers| triggers.numtriggers as usize);
        if count > 0 {
            // Rows are queued up with the one, and fired with the other, which stands for
            // the relation without its parent.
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

/// A row's change begins, whose AFTER triggers are those of the command unless something else
/// comes of it. Raises nothing.
///
/// # Safety
/// The executor's pointer.
pub unsafe fn begin_row(info: *mut pg_sys::ResultRelInfo, command: CmdType::Type) {
    // SAFETY: per the contract: null or valid.
    unsafe {
        let Some(triggers) = (*info).ri_TrigDesc.as_mut() else { return };
        let event = event_of(command);
        let is_one = |t: &Trigger| t.tgtype & event != 0 && t.tgtype & (ROW | WHEN) == ROW;
        if of_description(triggers).iter().any(is_one) {
            match command {
                CmdType::CMD_INSERT => triggers.trig_insert_after_row = true,
                _ => triggers.trig_update_after_row = true,
            }
        }
    }
}

/// SAFETY: an open relation.
unsafe fn is_leaf(relation: pg_sys::Relation) -> Result<bool, Error> {
    // SAFETY: the caller's.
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
    // SAFETY: the caller's; guarded calls. The parent is locked by the statement, and what is
    // kept of it is copied.
    unsafe {
        let parent = pg_sys::RelationIdGetRelation(parent_of((*leaf).rd_id));
        if parent.is_null() {
            return none;
        }
        let triggers = if has_any((*parent).trigdesc) {
            let triggers = pg_sys::CopyTriggerDesc((*parent).trigdesc);
            watch_generated_columns(&mut *triggers, (*parent).rd_att);
            keep_fired_by_sender(&mut *triggers);
            fit(&mut *triggers, (*parent).rd_att, (*leaf).rd_att);
            triggers
        } else {
            none
        };
        pg_sys::RelationClose(parent);
        triggers
    }
}

/// The table that a leaf belongs to, for ever.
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

/// SAFETY: null or valid.
unsafe fn has_any(triggers: *const TriggerDesc) -> bool {
    // SAFETY: the caller's.
    let Some(t) = (unsafe { triggers.as_ref() }) else { return false };
    let has_tables = t.trig_insert_new_table
        || t.trig_update_old_table
        || t.trig_update_new_table
        || t.trig_delete_old_table;
    // SAFETY: as above.
    has_tables
        || unsafe {
            let fired = FiredBySender::of(t);
            of_description(t).iter().any(|trigger| fired.has(trigger))
        }
}

/// The triggers that it describes.
///
/// # Safety
/// A valid description.
pub unsafe fn of_description(triggers: &TriggerDesc) -> &[Trigger] {
    // SAFETY: the caller's; as many as it says.
    unsafe { std::slice::from_raw_parts(triggers.triggers, triggers.numtriggers as usize) }
}

/// Beside a trigger BEFORE UPDATE, PostgreSQL takes every generated column for assigned. It does not do so for a
/// foreign leaf, which has no triggers of its own.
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

/// Leaves all others out.
unsafe fn keep_fired_by_sender(triggers: &mut TriggerDesc) {
    // SAFETY: a copy of our own with as many entries as it says.
    let (fired, all) = unsafe { (FiredBySender::of(triggers), of_description(triggers)) };
    let kept: Vec<Trigger> = all.iter().filter(|trigger| fired.has(trigger)).copied().collect();
    for (at, trigger) in kept.iter().enumerate() {
        // Where the row belongs is looked at again after a BEFORE trigger of a partition. Rows of
        // foreign tables are kept to the end of the statement: a trigger that is fired then can
        // still be put off.
        let it =
            Trigger { tgisclone: true, tgdeferrable: false, tginitdeferred: false, ..*trigger };
        // SAFETY: there are no more of them than before.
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

/// Columns have other numbers in a leaf that was made after some had been dropped.
unsafe fn fit(triggers: &mut TriggerDesc, parent: pg_sys::TupleDesc, leaf: pg_sys::TupleDesc) {
    const OLD_AND_NEW: [i32; 2] = [1, 2];
    // SAFETY: guarded calls; the triggers are a copy of our own, their texts node trees.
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
