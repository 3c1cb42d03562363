//! The client's side of triggers for rows that another node changes by itself (`row_triggers::report`).
//!
//! What it has done is queued up here for the triggers AFTER each row, as if the wrapper had changed the
//! rows one by one. What it has left to this node, since triggers BEFORE each row fire here, the wrapper
//! does now (`left`).
#![allow(unsafe_code)]

use pgrx::PgSqlErrorCode;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ptr::null_mut;

use pg::attributes::attributes;
use pg::compat::{self, raw};
use pg::memory::tuple_context;
use pg::{Error, Report, callback};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, CmdType, EState, HeapTuple, ItemPointerData, Oid, ResultRelInfo, Trigger, TupleTableSlot,
};

use super::left::{self, Made, Writer};
use crate::images::ImageReader;
use crate::row_triggers;
use crate::row_triggers::{fire_after, fire_before, install, of_description, parent_of};
use crate::transport::Changes;

thread_local! {
    /// Of all statements that run and have queued up any. They are in the statements' memory.
    static QUEUES: RefCell<Vec<*mut Queue>> = const { RefCell::new(Vec::new()) };
}

/// Does what is left to this node of what has been reported, and has PostgreSQL fire the triggers AFTER
/// each row at the end of the statement that `estate` runs. A plain-old frame.
///
/// # Safety
/// The executor's; the statement has not ended.
pub unsafe fn take_up(estate: *mut EState) {
    if !row_triggers::are_any() {
        return;
    }
    // As in the queries of foreign keys.
    const AS_OWNER: i32 =
        (pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_NOFORCE_RLS) as i32;
    // SAFETY: per the contract; no destructor in this frame. An error ends the transaction or the
    // savepoint, which puts the user back.
    unsafe {
        let queue = callback(|| Ok(Queue::begin(estate)));
        let (mut user, mut context) = (pg_sys::InvalidOid, 0);
        pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut context);
        loop {
            let mut change = callback(|| (*queue).next());
            if change.command == CmdType::CMD_NOTHING {
                return;
            }
            if change.is_action {
                let owner = (*(*(*change.info).ri_RelationDesc).rd_rel).relowner;
                pg_sys::SetUserIdAndSecContext(owner, context | AS_OWNER);
            }
            if !change.is_left || left::make(estate, queue, &raw mut change) {
                queue_up(estate, &raw const change);
            }
            pg_sys::SetUserIdAndSecContext(user, context);
        }
    }
}

/// Has the triggers AFTER a change fire. From 18 on they run as the user that has made it, who is the
/// present one. A plain-old frame.
///
/// SAFETY: as for `take_up`; the change is the queue's present one.
unsafe fn queue_up(estate: *mut EState, change: *const Change) {
    let (none, nobody, nowhere) = (null_mut(), null_mut(), null_mut());
    // SAFETY: the caller's.
    unsafe {
        let Change { command, info, old, new, .. } = *change;
        match command {
            CmdType::CMD_INSERT => raw::ExecARInsertTriggers(estate, info, new, none, nobody),
            CmdType::CMD_DELETE => {
                raw::ExecARDeleteTriggers(estate, info, nowhere, old, nobody, false);
            }
            _ => {
                let (source, destination) = (null_mut(), null_mut());
                raw::ExecARUpdateTriggers(
                    estate,
                    info,
                    source,
                    destination,
                    nowhere,
                    old,
                    new,
                    none,
                    nobody,
                    false,
                );
            }
        }
    }
}

/// The same in a function, for what it has had other nodes do; the triggers AFTER each row fire at once.
/// A plain-old frame.
///
/// # Safety
/// In a transaction, with an active snapshot.
pub unsafe fn take_up_alone() {
    if !row_triggers::are_any() {
        return;
    }
    // SAFETY: per the contract; no destructor in this frame. What is left open by an error ends with the
    // transaction or the savepoint.
    unsafe {
        let estate = raw::CreateExecutorState();
        raw::AfterTriggerBeginQuery();
        take_up(estate);
        raw::AfterTriggerEndQuery(estate);
        raw::ExecResetTupleTable((*estate).es_tupleTable, false);
        raw::ExecCloseResultRelations(estate);
        raw::FreeExecutorState(estate);
    }
}

/// A change as PostgreSQL is told of it.
#[derive(Clone, Copy)]
pub struct Change {
    /// `CMD_NOTHING` after the last one.
    pub command: CmdType::Type,
    /// It is still to be made.
    pub is_left: bool,
    /// The action of a foreign key makes it, and not the statement.
    pub is_action: bool,
    pub info: *mut ResultRelInfo,
    pub old: HeapTuple,
    pub new: *mut TupleTableSlot,
    /// The number of the partition among those of the queue.
    pub leaf: usize,
}

/// Rows that are being queued up.
pub struct Queue {
    pub estate: *mut EState,
    /// The first ones are being queued up.
    changes: VecDeque<Changes>,
    pub leaves: Vec<Leaf>,
    /// What has been made here.
    pub made: Made,
    /// For one row.
    context: pg_sys::MemoryContext,
}

/// A partition of another node.
pub struct Leaf {
    name: Vec<u8>,
    /// Its triggers fire with this one.
    pub info: *mut ResultRelInfo,
    /// The same with those triggers only that mind changes of `columns`.
    of_columns: *mut ResultRelInfo,
    columns: Option<Vec<u16>>,
    reader: ImageReader,
    /// The row as it was, and where it is.
    pub old: *mut TupleTableSlot,
    new: *mut TupleTableSlot,
    pub writers: Vec<Writer>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        // Called when the statement's memory goes: never panics.
        let _ = QUEUES.try_with(|queues| {
            if let Ok(mut queues) = queues.try_borrow_mut() {
                queues.retain(|queue| !std::ptr::eq(*queue, self));
            }
        });
    }
}

impl Queue {
    /// The statement's, which lives as long as it, with what has been reported since.
    ///
    /// SAFETY: the executor's state.
    unsafe fn begin(estate: *mut EState) -> *mut Queue {
        // SAFETY: the caller's; guarded.
        unsafe {
            let mut changes = row_triggers::take();
            let known = QUEUES.with_borrow(|queues| {
                queues.iter().copied().find(|queue| (**queue).estate == estate)
            });
            if let Some(queue) = known {
                (*queue).changes.append(&mut changes);
                return queue;
            }
            let home = (*estate).es_query_cxt;
            let context = tuple_context(home);
            let queue =
                Queue { estate, changes, leaves: Vec::new(), made: Made::default(), context };
            let queue = PgMemoryContexts::For(home).leak_and_drop_on_delete(queue);
            QUEUES.with_borrow_mut(|queues| queues.push(queue));
            queue
        }
    }

    /// Takes what has been reported of a change that was made here.
    pub fn note_consequences(&mut self) {
        self.changes.append(&mut row_triggers::take());
    }

    /// The row in a slot, until the next change.
    ///
    /// SAFETY: a filled slot.
    pub unsafe fn row_in(&self, slot: *mut TupleTableSlot) -> HeapTuple {
        // SAFETY: the caller's; guarded.
        unsafe {
            let former = pg_sys::MemoryContextSwitchTo(self.context);
            let row = pg_sys::heap_form_tuple(
                (*slot).tts_tupleDescriptor,
                (*slot).tts_values,
                (*slot).tts_isnull,
            );
            pg_sys::MemoryContextSwitchTo(former);
            row
        }
    }

    /// The next change; what it points to lives until the one after it.
    unsafe fn next(&mut self) -> Result<Change, Error> {
        let nothing = Change {
            command: CmdType::CMD_NOTHING,
            is_left: false,
            is_action: false,
            info: null_mut(),
            old: null_mut(),
            new: null_mut(),
            leaf: 0,
        };
        loop {
            let Some(changes) = self.changes.front_mut() else { return Ok(nothing) };
            if changes.advance().map_err(unreadable)? {
                break;
            }
            self.changes.pop_front();
        }
        let Some(changes) = self.changes.front() else { return Ok(nothing) };
        let report = RowReport::read(changes.present()).ok_or_else(short)?;
        let RowReport { event, is_left, is_action, name, columns, place, mut images } = report;
        let at = match self.leaves.iter().position(|leaf| leaf.name == name) {
            Some(at) => at,
            None => {
                // SAFETY: the state of a running statement.
                self.leaves.push(unsafe { Leaf::find(self.estate, name)? });
                self.leaves.len() - 1
            }
        };
        let leaf = &mut self.leaves[at];
        // SAFETY: slots and reader are of the leaf; guarded. Nothing points to the former row.
        unsafe {
            leaf.choose(self.estate, columns);
            pg_sys::MemoryContextReset(self.context);
            leaf.reader.forget_rows();
            let info = leaf.of_columns;
            let mut change = Change { info, is_left, is_action, leaf: at, ..nothing };
            let old = leaf.old;
            if event != pg_sys::TRIGGER_EVENT_INSERT {
                leaf.reader.row(&mut images, old)?;
                (*old).tts_tid = place;
            }
            if event != pg_sys::TRIGGER_EVENT_DELETE {
                leaf.reader.row(&mut images, leaf.new)?;
                change.new = leaf.new;
            }
            if event != pg_sys::TRIGGER_EVENT_INSERT {
                change.old = self.row_in(old);
            }
            change.command = match event {
                pg_sys::TRIGGER_EVENT_INSERT => CmdType::CMD_INSERT,
                pg_sys::TRIGGER_EVENT_DELETE => CmdType::CMD_DELETE,
                _ => CmdType::CMD_UPDATE,
            };
            // The owner has left triggers out, which would otherwise fire nowhere.
            let leaf = &self.leaves[at];
            let fire_here = if is_left { fire_before } else { fire_after };
            if !fire_here((*leaf.info).ri_TrigDesc, change.command) {
                return Err(unknown(&leaf.name));
            }
            Ok(change)
        }
    }
}

impl Leaf {
    /// SAFETY: the state of a running statement.
    unsafe fn find(estate: *mut EState, name: &[u8]) -> Result<Leaf, Error> {
        const LOCK: i32 = pg_sys::RowExclusiveLock as i32;
        // SAFETY: the caller's; guarded. The relation is open as long as the statement runs.
        unsafe {
            let schema = pg_sys::get_namespace_oid(c"shardman_remote".as_ptr(), false);
            let text = [name, b"\0"].concat();
            let leaf = pg_sys::get_relname_relid(text.as_ptr().cast(), schema);
            if leaf == pg_sys::InvalidOid {
                return Err(unknown(name));
            }
            // Rows that a foreign key's action changes may be of a table that the statement does
            // not name.
            let lock = |relation: Oid| pg_sys::LockRelationOid(relation, LOCK);
            lock(parent_of(leaf));
            lock(leaf);
            let home = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
            let info = pg_sys::ExecGetTriggerResultRel(estate, leaf, null_mut());
            if (*info).ri_TrigDesc.is_null() && !install(estate, info)? {
                return Err(unknown(name));
            }
            let descriptor = (*(*info).ri_RelationDesc).rd_att;
            let slot = || {
                let kind = &raw const pg_sys::TTSOpsVirtual;
                pg_sys::ExecInitExtraTupleSlot(estate, descriptor, kind)
            };
            let (old, new) = (slot(), slot());
            let reader = ImageReader::new(descriptor, &[]);
            pg_sys::MemoryContextSwitchTo(home);
            let (name, of_columns) = (name.to_vec(), null_mut());
            let writers = Vec::new();
            Ok(Leaf { name, info, of_columns, columns: None, reader, old, new, writers })
        }
    }

    /// Whether the present change assigns to a column, by its position among those that exist.
    pub fn has_assigned(&self, column: u16) -> bool {
        self.columns.as_ref().is_some_and(|columns| columns.contains(&column))
    }

    /// Leaves out triggers for the UPDATE of columns that were not assigned. What was is told by
    /// the owner: the statement may have no entry for this relation.
    ///
    /// SAFETY: the state of the statement that the leaf was made for.
    unsafe fn choose(&mut self, estate: *mut EState, columns: Vec<u16>) {
        if self.columns.as_ref() == Some(&columns) {
            return;
        }
        // SAFETY: the caller's; guarded; a copy of our own is changed.
        unsafe {
            let home = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
            let all = attributes((*(*self.info).ri_RelationDesc).rd_att);
            let assigned = |number: i16| {
                columns.iter().any(|at| all.get(*at as usize).is_some_and(|a| a.number == number))
            };
            let triggers = pg_sys::CopyTriggerDesc((*self.info).ri_TrigDesc);
            (*triggers).trig_insert_after_row = true;
            (*triggers).trig_update_after_row = true;
            (*triggers).trig_delete_after_row = true;
            for at in 0..of_description(&*triggers).len() {
                let trigger: &mut Trigger = &mut *(*triggers).triggers.add(at);
                if trigger.tgnattr > 0 {
                    let own = std::slice::from_raw_parts(trigger.tgattr, trigger.tgnattr as usize);
                    if !own.iter().any(|number| assigned(*number)) {
                        trigger.tgtype &= !(pg_sys::TRIGGER_TYPE_UPDATE as i16);
                    }
                    trigger.tgnattr = 0;
                }
            }
            let copy: *mut ResultRelInfo = pg_sys::palloc(size_of::<ResultRelInfo>()).cast();
            *copy = *self.info;
            (*copy).ri_TrigDesc = triggers;
            compat::forget_generated(copy);
            let numbers = all.iter().map(|it| it.number).filter(|it| assigned(*it));
            row_triggers::pass_assigned_columns(copy, numbers);
            pg_sys::MemoryContextSwitchTo(home);
            self.of_columns = copy;
            self.columns = Some(columns);
        }
    }
}

/// As [`row_triggers::report`] writes it.
struct RowReport<'a> {
    event: u32,
    is_left: bool,
    is_action: bool,
    name: &'a [u8],
    columns: Vec<u16>,
    /// Where the row is that is still to be changed.
    place: ItemPointerData,
    images: &'a [u8],
}

impl RowReport<'_> {
    /// `None` if it is cut short.
    fn read(bytes: &[u8]) -> Option<RowReport<'_>> {
        let (first, rest) = bytes.split_first()?;
        let first = u32::from(*first);
        let event = first & pg_sys::TRIGGER_EVENT_OPMASK;
        let is_left = first & pg_sys::TRIGGER_EVENT_BEFORE != 0;
        let is_action = first & row_triggers::IS_ACTION != 0;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (name, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        let (count, rest) = rest.split_first_chunk::<2>()?;
        let (columns, mut images) =
            rest.split_at_checked(2 * usize::from(u16::from_be_bytes(*count)))?;
        let columns = columns.as_chunks::<2>().0.iter().map(|at| u16::from_be_bytes(*at)).collect();
        let mut place = ItemPointerData::default();
        if is_left && event != pg_sys::TRIGGER_EVENT_INSERT {
            let (ctid, rest) = images.split_first_chunk::<6>()?;
            let part = |at: usize| u16::from_be_bytes([ctid[at], ctid[at + 1]]);
            place.ip_blkid = pg_sys::BlockIdData { bi_hi: part(0), bi_lo: part(2) };
            place.ip_posid = part(4);
            images = rest;
        }
        Some(RowReport { event, is_left, is_action, name, columns, place, images })
    }
}

fn unreadable(error: std::io::Error) -> Error {
    Report::internal(format!("reports of changed rows could not be read again: {error}")).into()
}

fn short() -> Error {
    let message = "another node's report of a changed row is cut short";
    Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, message).into()
}

fn unknown(leaf: &[u8]) -> Error {
    let leaf = String::from_utf8_lossy(leaf);
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("triggers of partition \"{leaf}\" on another node are not known here"),
    )
    .hint("They may have just been changed: try the transaction again. If the error stays, make their functions, and those that they call, the same on all nodes.")
    .into()
}
