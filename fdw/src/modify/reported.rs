//! The coordinator's side of triggers for rows that another node changes by itself (`row_triggers::report`).
//!
//! Changes that the node has made are queued here for the AFTER ROW triggers, as if the wrapper had changed the rows
//! one by one. Changes that it has delegated, because BEFORE ROW triggers fire here, are applied by [`super::delegated`].
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ptr::null_mut;

use pg::attributes::attributes;
use pg::compat::{self, raw};
use pg::memory::tuple_context;
use pg::{Error, Report, callback};
use pgrx::pg_sys::{
    self, CmdType, EState, HeapTuple, ItemPointerData, Oid, ResultRelInfo, Trigger, TupleTableSlot,
};
use pgrx::{PgMemoryContexts, PgSqlErrorCode};

use super::delegated::{self, Applied, Writer};
use crate::images::ImageReader;
use crate::row_triggers;
use crate::row_triggers::{fire_after, fire_before, install, parent_of, triggers_in};
use crate::transport::Changes;

thread_local! {
    /// The queues of all running statements. Each lives in its statement's memory.
    static QUEUES: RefCell<Vec<*mut Queue>> = const { RefCell::new(Vec::new()) };
}

/// Processes the reported rows: applies delegated changes, and queues AFTER ROW triggers for the end of the statement
/// that `estate` runs. A frame without destructors.
///
/// # Safety
/// `estate` belongs to a statement that has not ended.
pub unsafe fn process_reports(estate: *mut EState) {
    if !row_triggers::are_any() {
        return;
    }
    // The security context in which PostgreSQL runs the queries of foreign keys.
    const AS_OWNER: i32 =
        (pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_NOFORCE_RLS) as i32;
    // SAFETY: the queue lives as long as `estate`, and this frame has no destructors. After an error, the abort of the
    // transaction or subtransaction restores the user.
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
            if !change.is_delegated || delegated::apply(estate, queue, &raw mut change) {
                queue_after_triggers(estate, &raw const change);
            }
            pg_sys::SetUserIdAndSecContext(user, context);
        }
    }
}

/// Queues the AFTER triggers of a change. From PostgreSQL 18 on they run as the user who is current now, and who has
/// made the change. A frame without destructors.
///
/// SAFETY: `estate` belongs to a running statement, and `change` is its queue's current change.
unsafe fn queue_after_triggers(estate: *mut EState, change: *const Change) {
    let (none, nobody, nowhere) = (null_mut(), null_mut(), null_mut());
    // SAFETY: the rows of the current change are valid, and its relation has a trigger descriptor.
    unsafe {
        let Change { command, info, old, new, .. } = *change;
        match command {
            CmdType::CMD_INSERT => raw::ExecARInsertTriggers(estate, info, new, none, nobody),
            CmdType::CMD_DELETE => {
                raw::ExecARDeleteTriggers(estate, info, nowhere, old, nobody, false);
            }
            _ => {
                super::transition::after_update(estate, info, (old, new), nobody);
            }
        }
    }
}

/// Processes reported rows outside an executor, for a function that has had other nodes change rows. AFTER ROW triggers
/// fire at once. A frame without destructors.
///
/// # Safety
/// In a transaction, with an active snapshot.
pub unsafe fn process_reports_now() {
    if !row_triggers::are_any() {
        return;
    }
    // SAFETY: a transaction and a snapshot are active, and this frame has no destructors. After an error, the abort
    // releases what is still open.
    unsafe {
        let estate = raw::CreateExecutorState();
        raw::AfterTriggerBeginQuery();
        process_reports(estate);
        raw::AfterTriggerEndQuery(estate);
        raw::ExecResetTupleTable((*estate).es_tupleTable, false);
        raw::ExecCloseResultRelations(estate);
        raw::FreeExecutorState(estate);
    }
}

/// A reported change, in the form that PostgreSQL's trigger functions take.
#[derive(Clone, Copy)]
pub struct Change {
    /// `CMD_NOTHING` after the last one.
    pub command: CmdType::Type,
    /// Whether the change was delegated to this node and is still to be applied.
    pub is_delegated: bool,
    /// Whether a foreign key action causes the change, and not the statement itself.
    pub is_action: bool,
    pub info: *mut ResultRelInfo,
    pub old: HeapTuple,
    pub new: *mut TupleTableSlot,
    /// The number of the partition among those of the queue.
    pub leaf: usize,
}

/// The reported changes that one statement has yet to process.
pub struct Queue {
    pub estate: *mut EState,
    /// Batches of reports; the first one is being processed.
    changes: VecDeque<Changes>,
    pub leaves: Vec<Leaf>,
    /// The delegated changes that have been applied.
    pub applied: Applied,
    /// Memory that is reset for each row.
    context: pg_sys::MemoryContext,
}

/// A partition of another node.
pub struct Leaf {
    name: Vec<u8>,
    /// The result relation with all triggers of the partition.
    pub info: *mut ResultRelInfo,
    /// A copy of `info` without the UPDATE OF triggers that name none of `columns`.
    of_columns: *mut ResultRelInfo,
    columns: Option<Vec<u16>>,
    reader: ImageReader,
    /// The old row, with its ctid.
    pub old: *mut TupleTableSlot,
    new: *mut TupleTableSlot,
    pub writers: Vec<Writer>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        // This runs while the statement's memory is deleted, so it must not panic.
        let _ = QUEUES.try_with(|queues| {
            if let Ok(mut queues) = queues.try_borrow_mut() {
                queues.retain(|queue| !std::ptr::eq(*queue, self));
            }
        });
    }
}

impl Queue {
    /// Returns the statement's queue, which lives as long as the statement, after adding the new reports to it.
    ///
    /// SAFETY: `estate` belongs to a running statement.
    unsafe fn begin(estate: *mut EState) -> *mut Queue {
        // SAFETY: `estate` is running, and a queue removes itself from `QUEUES` when it is dropped.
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
                Queue { estate, changes, leaves: Vec::new(), applied: Applied::default(), context };
            let queue = PgMemoryContexts::For(home).leak_and_drop_on_delete(queue);
            QUEUES.with_borrow_mut(|queues| queues.push(queue));
            queue
        }
    }

    /// Appends the reports that applying a delegated change has caused.
    pub fn take_new_reports(&mut self) {
        self.changes.append(&mut row_triggers::take());
    }

    /// Forms a tuple from a slot. It is valid until the next change.
    ///
    /// SAFETY: `slot` holds a row with all attributes extracted.
    pub unsafe fn row_in(&self, slot: *mut TupleTableSlot) -> HeapTuple {
        // SAFETY: `slot` holds a row with all attributes extracted.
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
            is_delegated: false,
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
        let RowReport { event, is_delegated, is_action, name, columns, place, mut images } = report;
        let at = match self.leaves.iter().position(|leaf| leaf.name == name) {
            Some(at) => at,
            None => {
                // SAFETY: the queue does not outlive `self.estate`.
                self.leaves.push(unsafe { Leaf::find(self.estate, name)? });
                self.leaves.len() - 1
            }
        };
        let leaf = &mut self.leaves[at];
        // SAFETY: the slots and the reader have the leaf's descriptor, and nothing points to the previous row.
        unsafe {
            leaf.select_triggers(self.estate, columns);
            pg_sys::MemoryContextReset(self.context);
            leaf.reader.forget_rows();
            let info = leaf.of_columns;
            let mut change = Change { info, is_delegated, is_action, leaf: at, ..nothing };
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
            let fire_here = if is_delegated { fire_before } else { fire_after };
            if !fire_here((*leaf.info).ri_TrigDesc, change.command) {
                return Err(unknown(&leaf.name));
            }
            Ok(change)
        }
    }
}

impl Leaf {
    /// SAFETY: `estate` belongs to a running statement.
    unsafe fn find(estate: *mut EState, name: &[u8]) -> Result<Leaf, Error> {
        const LOCK: i32 = pg_sys::RowExclusiveLock as i32;
        // SAFETY: `estate` is running and keeps the relation open; `text` is NUL-terminated.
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

    /// Whether the current change assigns to a column, by its position among those that exist.
    pub fn has_assigned(&self, column: u16) -> bool {
        self.columns.as_ref().is_some_and(|columns| columns.contains(&column))
    }

    /// Disables the UPDATE OF triggers whose columns were not assigned. The owner reports the assigned columns, because
    /// the statement may have no range table entry for this relation.
    ///
    /// SAFETY: `estate` is the statement for which the leaf was opened.
    unsafe fn select_triggers(&mut self, estate: *mut EState, columns: Vec<u16>) {
        if self.columns.as_ref() == Some(&columns) {
            return;
        }
        // SAFETY: `self.info` is open and has triggers; only copies in the memory of `estate` are changed.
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
            for at in 0..triggers_in(&*triggers).len() {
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

/// One report, in the format that `row_triggers::report` writes.
struct RowReport<'a> {
    event: u32,
    is_delegated: bool,
    is_action: bool,
    name: &'a [u8],
    columns: Vec<u16>,
    /// The ctid of the row of a delegated change.
    place: ItemPointerData,
    images: &'a [u8],
}

impl RowReport<'_> {
    /// Parses a report; `None` if it is truncated.
    fn read(bytes: &[u8]) -> Option<RowReport<'_>> {
        let (first, rest) = bytes.split_first()?;
        let first = u32::from(*first);
        let event = first & pg_sys::TRIGGER_EVENT_OPMASK;
        let is_delegated = first & pg_sys::TRIGGER_EVENT_BEFORE != 0;
        let is_action = first & row_triggers::IS_ACTION != 0;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (name, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        let (count, rest) = rest.split_first_chunk::<2>()?;
        let (columns, mut images) =
            rest.split_at_checked(2 * usize::from(u16::from_be_bytes(*count)))?;
        let columns = columns.as_chunks::<2>().0.iter().map(|at| u16::from_be_bytes(*at)).collect();
        let mut place = ItemPointerData::default();
        if is_delegated && event != pg_sys::TRIGGER_EVENT_INSERT {
            let (ctid, rest) = images.split_first_chunk::<6>()?;
            let part = |at: usize| u16::from_be_bytes([ctid[at], ctid[at + 1]]);
            place.ip_blkid = pg_sys::BlockIdData { bi_hi: part(0), bi_lo: part(2) };
            place.ip_posid = part(4);
            images = rest;
        }
        Some(RowReport { event, is_delegated, is_action, name, columns, place, images })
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
