//! Constraint triggers that can be deferred, for rows of other nodes.
//!
//! PostgreSQL keeps rows of foreign tables for their triggers to the end of the statement and no longer. So such a
//! trigger fires then in any case, and is deferred here: it is queued up again as an event of the table itself, without
//! a row. PostgreSQL knows when that is due: at once, with SET CONSTRAINTS or with COMMIT; and forgets it with its
//! savepoint. The row waits here.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::c_char;
use std::ptr::null_mut;

use pg::compat::raw;
use pg::session;
use pg::transaction::Subtransaction;
use pgrx::pg_sys::{
    self, HeapTuple, Oid, SubTransactionId, SubXactEvent, Trigger, TriggerData, XactEvent,
};

/// The row change that a trigger is called with.
#[derive(Clone, Copy)]
pub struct Change {
    /// INSERT, UPDATE or DELETE, of a row.
    pub event: pg_sys::TriggerEvent,
    /// The old row, or the new one of an INSERT.
    pub row: HeapTuple,
    /// The new row of an UPDATE; null otherwise.
    pub new: HeapTuple,
}

struct Waiting {
    trigger: Oid,
    change: Change,
    /// The trigger depth at which the event was queued.
    depth: i32,
    queued_in: SubTransactionId,
    /// The subtransaction in which the trigger has fired; a rollback undoes that.
    fired_in: Option<SubTransactionId>,
}

thread_local! {
    /// The waiting rows, in the order of their events in PostgreSQL's queue.
    static WAITING: RefCell<VecDeque<Waiting>> = const { RefCell::new(VecDeque::new()) };
    /// The highest `fired_in` that any waiting row has had.
    static LAST_FIRED_IN: Cell<SubTransactionId> = const { Cell::new(0) };
}

/// The trigger as the table has it, if it can be deferred; null otherwise.
///
/// # Safety
/// An open relation.
#[allow(unsafe_code)]
pub unsafe fn deferrable(table: pg_sys::Relation, trigger: Oid) -> *const Trigger {
    // SAFETY: `table` is open; the description has as many triggers as it says.
    unsafe {
        let Some(triggers) = (*table).trigdesc.as_ref() else { return null_mut() };
        let all = fdw::triggers_in(triggers);
        match all.iter().find(|it| it.tgoid == trigger && it.tgdeferrable) {
            Some(found) => found,
            None => null_mut(),
        }
    }
}

/// Defers a trigger until it is due. A frame without destructors.
///
/// # Safety
/// In a trigger's call at the end of a statement; `trigger` is one of the open `table`.
#[allow(unsafe_code)]
pub unsafe fn defer(table: pg_sys::Relation, trigger: *const Trigger, change: Change) {
    const ALWAYS: c_char = b'A' as c_char;
    const PLAIN: c_char = pg_sys::RELKIND_RELATION as c_char;
    // SAFETY: `trigger` belongs to the open `table`. What is made here is read by the call alone, which looks at the
    // trigger, the relation's kind and OID, and the place of the row, which is none. It has conditions neither of
    // columns nor of values: they held.
    unsafe {
        let former = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = pg_sys::TopTransactionContext;
        let copy = |row: HeapTuple| if row.is_null() { row } else { raw::heap_copytuple(row) };
        let change = Change { row: copy(change.row), new: copy(change.new), ..change };
        pg_sys::CurrentMemoryContext = former;
        let waiting = Waiting {
            trigger: (*trigger).tgoid,
            change,
            depth: raw::pg_trigger_depth(null_mut()).value() as i32,
            queued_in: pg_sys::GetCurrentSubTransactionId(),
            fired_in: None,
        };
        WAITING.with_borrow_mut(|all| all.push_back(waiting));

        let mut class = *(*table).rd_rel;
        class.relkind = PLAIN;
        let mut plain = *table;
        plain.rd_rel = &raw mut class;
        let mut event = Trigger {
            tgtype: (pg_sys::TRIGGER_TYPE_ROW | pg_sys::TRIGGER_TYPE_INSERT) as i16,
            tgenabled: ALWAYS,
            tgnattr: 0,
            tgqual: null_mut(),
            ..*trigger
        };
        let mut triggers = pg_sys::TriggerDesc {
            triggers: &raw mut event,
            numtriggers: 1,
            trig_insert_after_row: true,
            ..Default::default()
        };
        let mut info = std::mem::zeroed::<pg_sys::ResultRelInfo>();
        info.ri_RelationDesc = &raw mut plain;
        info.ri_TrigDesc = &raw mut triggers;
        let mut nowhere = std::mem::zeroed::<pg_sys::TupleTableSlot>();
        raw::ExecARInsertTriggers(
            null_mut(),
            &raw mut info,
            &raw mut nowhere,
            null_mut(),
            null_mut(),
        );
    }
}

/// Whether this call is that of a deferred trigger: a row event without a row.
pub fn is_due(data: &TriggerData) -> bool {
    data.tg_event & pg_sys::TRIGGER_EVENT_ROW != 0 && data.tg_trigtuple.is_null()
}

/// Returns the change for a trigger that is due, if it is known, and whether its rows can be freed afterwards. Triggers
/// that are due at once come before those that statements further out have queued up.
#[allow(unsafe_code)]
pub fn take(trigger: Oid) -> Option<(Change, bool)> {
    // SAFETY: reads of the backend's variables.
    let (depth, here) = unsafe {
        let depth = raw::pg_trigger_depth(null_mut()).value() as i32;
        (depth, pg_sys::GetCurrentSubTransactionId())
    };
    WAITING.with_borrow_mut(|all| {
        let is_one = |it: &Waiting| it.trigger == trigger && it.fired_in.is_none();
        let at = all
            .iter()
            .position(|it| is_one(it) && it.depth == depth)
            .or_else(|| all.iter().position(is_one))?;
        if all[at].queued_in == here {
            return all.remove(at).map(|it| (it.change, true));
        }
        all[at].fired_in = Some(here);
        LAST_FIRED_IN.set(LAST_FIRED_IN.get().max(here));
        Some((all[at].change, false))
    })
}

/// Called when a statement's triggers have fired. Those that still wait are deferred, and take their turn among those
/// of statements further out. Raises nothing.
pub fn end_statement() {
    WAITING.with_borrow_mut(|all| {
        let outer = || session::trigger_depth().max(1);
        all.iter_mut().rev().take_while(|it| it.depth > outer()).for_each(|it| it.depth = outer());
    });
}

/// Frees the rows.
///
/// # Safety
/// [`take`] has said that they are not needed after the trigger, which has been called.
#[allow(unsafe_code)]
pub unsafe fn free(change: Change) {
    // SAFETY: both rows are our own copies, and are not used again.
    unsafe {
        raw::heap_freetuple(change.row);
        if !change.new.is_null() {
            raw::heap_freetuple(change.new);
        }
    }
}

/// Forgets the waiting events when the transaction ends. Raises nothing.
pub fn at_transaction(event: XactEvent::Type) {
    use XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        // The rows go with the transaction's memory.
        WAITING.with(|all| drop(all.take()));
        LAST_FIRED_IN.set(0);
    }
}

/// Passes what a subtransaction has recorded to its parent, or forgets it. Raises nothing.
pub fn at_subtransaction(event: SubXactEvent::Type, sub: Subtransaction) {
    // A trigger with an EXCEPTION clause comes here for each row, so earlier rows must not be visited.
    let has_only_queued = LAST_FIRED_IN.get() < sub.id;
    WAITING.with_borrow_mut(|all| match event {
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB if has_only_queued => {
            all.truncate(all.partition_point(|it| it.queued_in < sub.id));
        }
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB if has_only_queued => {
            let own = all.iter_mut().rev().take_while(|it| it.queued_in == sub.id);
            own.for_each(|it| it.queued_in = sub.parent);
        }
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            all.retain(|it| it.queued_in < sub.id);
            for it in all {
                it.fired_in = it.fired_in.filter(|fired| *fired < sub.id);
            }
        }
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            for it in all.iter_mut() {
                if it.queued_in == sub.id {
                    it.queued_in = sub.parent;
                }
                if it.fired_in == Some(sub.id) {
                    it.fired_in = Some(sub.parent);
                }
            }
            all.retain(|it| it.fired_in != Some(it.queued_in));
        }
        _ => {}
    });
}
