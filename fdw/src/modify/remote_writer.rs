//! A remote partition that is written via its parent, with the results of a table access method.
//!
//! The node only stores the rows: the table's triggers and the actions of foreign keys run on the coordinator. A row is
//! locked before it is changed, so the change need not be waited for. Successive insertions or deletions share a request,
//! which keeps the order of changes within the partition.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;
use std::ptr::null_mut;
use std::rc::Rc;

use pg::attributes::attributes;
use pg::memory::ContextGuard;
use pg::rows::Required;
use pg::{Error, compat};
use pgrx::itemptr::item_pointer_get_both;
use pgrx::pg_sys::TM_Result::{TM_Deleted, TM_Ok, TM_SelfModified, TM_Updated};
use pgrx::pg_sys::{
    self, CmdType, ItemPointerData, LockClauseStrength, LockTupleMode, Oid, TM_FailureData,
    TM_Result, TupleTableSlot,
};

use super::conflict::{self, Conflict};
use super::conflict_resolver::Lookup;
use super::private::ModifyPrivate;
use super::recheck::may_have_changed;
use super::row_locker::{Locked, RowLocker};
use super::state::{ModifyState, Shape};
use crate::deparse::RowLock;
use crate::placement::Placement;
use crate::session::{self, StatementSnapshot};

/// The size in bytes at which a batch is sent, however few rows it has.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// The remote rows that the parts of a statement have changed, by partition and by the ctid at which they were read.
pub type ChangedRows = RefCell<HashSet<(Oid, (u32, u16))>>;

/// One part of a statement that writes via the parent.
pub struct Writing {
    /// The executor's node.
    pub node: *mut pg_sys::ModifyTableState,
    /// The statement's executor state.
    pub estate: *mut pg_sys::EState,
    /// The rows that the statement has changed so far.
    pub changed: Rc<ChangedRows>,
    /// The names of the columns that an update may change.
    pub assigned: Vec<Vec<u8>>,
    /// The lock that an update takes.
    pub lock_mode: LockTupleMode::Type,
    /// Whether RETURNING reads a system column.
    pub returns_system_columns: bool,
    /// Whether changes are sent without waiting for their replies.
    pub is_pipelined: bool,
}

/// What happens to a row in one partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RowChange {
    /// The row is inserted, or moves in.
    Insert,
    /// The row is updated and stays.
    Update,
    /// The row is deleted.
    Delete,
    /// An update takes the row to another partition.
    MoveOut,
}

impl RowChange {
    /// The command that makes the change.
    pub fn command(self) -> CmdType::Type {
        match self {
            RowChange::Insert => CmdType::CMD_INSERT,
            RowChange::Update => CmdType::CMD_UPDATE,
            RowChange::Delete | RowChange::MoveOut => CmdType::CMD_DELETE,
        }
    }

    /// Whether the partition stores a new version.
    pub fn has_new_row(self) -> bool {
        matches!(self, RowChange::Insert | RowChange::Update)
    }
}

/// The state of the current row's lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lock {
    Missing,
    Held,
    /// A newer version is locked, which the executor has not seen yet.
    OfNewerVersion,
}

/// A remote partition with its current row.
pub struct RemoteWriter {
    writing: Rc<Writing>,
    relation: pg_sys::Relation,
    rel: Oid,
    placement: Placement,
    /// Receives the rows that are locked, and holds those that are to be written.
    row: *mut TupleTableSlot,
    /// The lock with which the statement's scan returns rows.
    initial_lock: Lock,
    lock: Lock,
    /// Where the current row was read, and where its locked version is.
    read_at: ItemPointerData,
    ctid: ItemPointerData,
    /// The state for each kind of change; null until its first use. It lives in the statement's memory.
    states: [*mut ModifyState; 4],
    /// The kind and the number of the changes that are composed and not yet sent.
    batch: Option<(RowChange, usize)>,
    /// The state for ON CONFLICT, and the query for the row that DO UPDATE changes.
    upsert: Option<(*mut ModifyState, Option<Lookup>)>,
    /// The lockers for FOR NO KEY UPDATE and FOR UPDATE.
    lockers: [Option<RowLocker>; 2],
}

impl RemoteWriter {
    /// # Safety
    /// `relation` is a remote partition and `row` a slot for it. They live as long as the statement, and the writer does
    /// not live longer.
    pub unsafe fn new(
        writing: Rc<Writing>,
        relation: pg_sys::Relation,
        row: *mut TupleTableSlot,
    ) -> Result<RemoteWriter, Error> {
        // SAFETY: the relation is open, and the node is running.
        unsafe {
            let placement = Placement::of((*relation).rd_id)?;
            let is_unlocked = (*writing.node).operation == CmdType::CMD_MERGE
                || may_have_changed(writing.node, placement, relation);
            let mut writer = RemoteWriter {
                writing,
                relation,
                rel: (*relation).rd_id,
                placement,
                row,
                initial_lock: if is_unlocked { Lock::Missing } else { Lock::Held },
                lock: Lock::Missing,
                read_at: ItemPointerData::default(),
                ctid: ItemPointerData::default(),
                states: [null_mut(); 4],
                batch: None,
                upsert: None,
                lockers: [None, None],
            };
            writer.prepare_upsert()?;
            Ok(writer)
        }
    }

    /// Makes the row current that the statement has found at `ctid`.
    pub fn begin_row(&mut self, ctid: ItemPointerData) {
        (self.read_at, self.ctid, self.lock) = (ctid, ctid, self.initial_lock);
    }

    /// Locks the current row as `table_tuple_lock()` does. The slot is filled if there is a newer version.
    ///
    /// # Safety
    /// `failure` can be written.
    pub unsafe fn lock(
        &mut self,
        mode: LockTupleMode::Type,
        failure: *mut TM_FailureData,
    ) -> Result<TM_Result::Type, Error> {
        let result = self.acquire_lock(mode)?;
        // SAFETY: the caller has room for the value.
        unsafe { failure.write(self.failure(result)) };
        if result != TM_Updated {
            return Ok(result);
        }
        self.lock = Lock::Held;
        Ok(TM_Ok)
    }

    /// Inserts a row or changes the current one. If RETURNING needs system columns, the slot gets them.
    ///
    /// # Safety
    /// The slot holds the new row if the change has one. Unless it is an insertion, `failure` can be written.
    pub unsafe fn write(
        &mut self,
        change: RowChange,
        failure: *mut TM_FailureData,
    ) -> Result<TM_Result::Type, Error> {
        // SAFETY: the state lives as long as the statement, and the slot has the relation's columns.
        unsafe {
            let state = self.state(change)?;
            if change != RowChange::Insert {
                let is_update = change == RowChange::Update;
                let result = self.acquire_lock(if is_update {
                    self.writing.lock_mode
                } else {
                    LockTupleMode::LockTupleExclusive
                })?;
                if result != TM_Ok {
                    failure.write(self.failure(result));
                    return Ok(result);
                }
                let places =
                    [self.read_at, self.ctid].map(|it| (self.rel, item_pointer_get_both(it)));
                self.writing.changed.borrow_mut().extend(places);
            }
            if self.batch.is_some_and(|(kind, _)| kind != change) {
                self.send_batch()?;
            }
            let state = &mut *state;
            (*self.row).tts_tid = self.ctid;
            state.compose(self.row, self.row)?;
            if self.writing.is_pipelined {
                let (_, rows) = self.batch.get_or_insert((change, 0));
                *rows += 1;
                if *rows >= state.batch_size || state.composed() >= MAX_BATCH_BYTES {
                    self.send_batch()?;
                }
                return Ok(TM_Ok);
            }
            let reply = state.execute(1)?;
            if reply.affected() == 0 {
                // The row is locked, so this transaction has changed it: in a trigger or function, or by ON CONFLICT.
                if change == RowChange::Insert || session::has_nested_writes(self.writing.estate) {
                    return Err(super::modified_by_trigger(change.command()));
                }
                failure.write(self.failure(TM_SelfModified));
                return Ok(TM_SelfModified);
            }
            if let Some(returning) = &mut state.returning {
                returning.store(&reply.rows, self.row)?;
            }
            Ok(TM_Ok)
        }
    }

    /// Inserts the slot's row, unless it conflicts with one in the statement's arbiters. For DO UPDATE that row is
    /// locked, stored in the slot and made current.
    ///
    /// # Safety
    /// The slot holds a row.
    pub unsafe fn try_insert(&mut self) -> Result<bool, Error> {
        let (state, existing) = self.upsert.as_mut().required("the clause ON CONFLICT")?;
        // SAFETY: the state lives as long as the statement, and the slot has the relation's columns.
        unsafe {
            let state = &mut **state;
            state.compose(self.row, null_mut())?;
            let reply = state.execute(1)?;
            if reply.affected() > 0 {
                return state
                    .returning
                    .as_mut()
                    .map_or(Ok(true), |it| it.store(&reply.rows, self.row));
            }
            if let Some(existing) = existing {
                existing
                    .run(&state.slot, self.row)?
                    .then_some(())
                    .required("the conflicting row")?;
                self.begin_row((*self.row).tts_tid);
                self.lock = Lock::Held;
            }
        }
        Ok(false)
    }

    /// Prepares ON CONFLICT, if the statement has it. This comes before the first write, since the node has to tell
    /// the statement's rows from older ones, including those that have moved in.
    fn prepare_upsert(&mut self) -> Result<(), Error> {
        let Writing { node, estate, .. } = *self.writing;
        // SAFETY: the node is running, and the relation is open as long as the statement's memory lives.
        unsafe {
            let Some(conflict) = conflict::via_parent(node, self.placement)? else { return Ok(()) };
            let context = (*estate).es_query_cxt;
            let existing =
                conflict.is_resolved_here.then(|| Lookup::of_existing(self.relation, context));
            self.upsert =
                Some((self.create_state(RowChange::Insert, conflict)?, existing.transpose()?));
        }
        Ok(())
    }

    fn send_batch(&mut self) -> Result<(), Error> {
        let Some((change, rows)) = self.batch.take() else { return Ok(()) };
        // SAFETY: the state has composed the rows, and lives as long as the statement.
        unsafe { (*self.states[change as usize]).send_pipelined(rows) }
    }

    /// Waits for the replies to all changes.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.send_batch()?;
        // SAFETY: the states live as long as the statement, and only this writer uses them.
        self.states
            .iter()
            .filter_map(|it| unsafe { it.as_mut() })
            .try_for_each(ModifyState::await_pipelined)
    }

    /// Locks the current row unless it is locked. `TM_Updated` means that the slot has a newer version, which is locked.
    fn acquire_lock(&mut self, mode: LockTupleMode::Type) -> Result<TM_Result::Type, Error> {
        if self.writing.changed.borrow().contains(&(self.rel, item_pointer_get_both(self.read_at)))
        {
            return Ok(TM_SelfModified);
        }
        let estate = self.writing.estate;
        // SAFETY: the statement is running, and the slots have the relation's columns.
        unsafe {
            if self.lock == Lock::Missing {
                let info = pg_sys::ExecGetTriggerResultRel(estate, self.rel, null_mut());
                let (newest, mut ctid) = (pg_sys::ExecGetReturningSlot(estate, info), self.read_at);
                self.lock = match self.locker(mode)?.lock((&raw mut ctid).into(), newest)? {
                    Locked::Unchanged => Lock::Held,
                    Locked::Changed => {
                        pg::executor::copy_row(newest, self.row);
                        self.ctid = (*newest).tts_tid;
                        Lock::OfNewerVersion
                    }
                    Locked::None => return self.check_gone().map(|()| TM_Deleted),
                };
            }
        }
        Ok(if self.lock == Lock::Held { TM_Ok } else { TM_Updated })
    }

    /// Fails if it is this transaction that has removed the current row.
    fn check_gone(&mut self) -> Result<(), Error> {
        let estate = self.writing.estate;
        // SAFETY: the statement is running, and a deletion reads only the slot's ctid.
        unsafe {
            if (*(*estate).es_plannedstmt).hasModifyingCTE
                && (*self.writing.node).operation == CmdType::CMD_MERGE
                || session::has_nested_writes(estate)
            {
                self.send_batch()?;
                let state = &mut *self.state(RowChange::Delete)?;
                (*self.row).tts_tid = self.read_at;
                state.compose(self.row, self.row)?;
                state.check_gone(&StatementSnapshot::of(estate))?;
            }
        }
        Ok(())
    }

    /// The details from which the executor learns that it has to recheck the row, or has changed it itself.
    fn failure(&self, result: TM_Result::Type) -> TM_FailureData {
        let mut failure = TM_FailureData {
            ctid: self.ctid,
            traversed: result == TM_Updated,
            ..Default::default()
        };
        if result == TM_SelfModified {
            // SAFETY: the statement is running, and may write.
            (failure.cmax, failure.xmax) = unsafe {
                ((*self.writing.estate).es_output_cid, pg_sys::GetCurrentTransactionId())
            };
        }
        failure
    }

    fn locker(&mut self, mode: LockTupleMode::Type) -> Result<&mut RowLocker, Error> {
        let (at, strength) = match mode {
            LockTupleMode::LockTupleExclusive => (1, LockClauseStrength::LCS_FORUPDATE),
            _ => (0, LockClauseStrength::LCS_FORNOKEYUPDATE),
        };
        let lock = RowLock { strength, wait: pg_sys::LockWaitPolicy::LockWaitBlock };
        Ok(match &mut self.lockers[at] {
            Some(known) => known,
            // SAFETY: the relation is open in the running statement.
            missing => missing.insert(unsafe {
                let _context = ContextGuard::enter((*self.writing.estate).es_query_cxt);
                RowLocker::new(self.writing.estate, self.relation, lock)?
            }),
        })
    }

    fn state(&mut self, change: RowChange) -> Result<*mut ModifyState, Error> {
        if self.states[change as usize].is_null() {
            self.states[change as usize] = self.create_state(change, Conflict::nothing(false))?;
        }
        Ok(self.states[change as usize])
    }

    fn create_state(
        &self,
        change: RowChange,
        conflict: Conflict,
    ) -> Result<*mut ModifyState, Error> {
        let Writing { node, estate, ref assigned, returns_system_columns, .. } = *self.writing;
        // SAFETY: the relation is open in the running statement, in whose memory the state is created.
        unsafe {
            let _context = ContextGuard::enter((*estate).es_query_cxt);
            let targets = attributes((*self.relation).rd_att).into_iter().filter(|column| {
                change == RowChange::Insert
                    || change == RowChange::Update && assigned.contains(&column.name)
            });
            let state = ModifyState::create(Shape {
                operation: change.command(),
                node: null_mut(),
                private: ModifyPrivate {
                    targets: targets.map(|it| it.number.into()).collect(),
                    returning: self
                        .placement
                        .system_columns()
                        .filter(|_| returns_system_columns && change != RowChange::MoveOut)
                        .collect(),
                    does_nothing_on_conflict: false,
                },
                conflict,
                estate: if change == RowChange::Insert { estate } else { null_mut() },
                relation: self.relation,
                fires_triggers: false,
                transition: null_mut(),
                user: compat::user_of_target(estate, (*node).resultRelInfo),
                ctid: (change != RowChange::Insert)
                    .then_some(pg_sys::SelfItemPointerAttributeNumber as i16),
                context: (*estate).es_query_cxt,
                buffered_for: None,
            })?;
            (*state).write_via_parent(change == RowChange::MoveOut);
            Ok(state)
        }
    }
}
