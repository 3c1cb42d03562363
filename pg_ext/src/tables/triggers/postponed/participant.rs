//! Keeps the events of foreign keys' triggers in a node session, and hands them back to PostgreSQL when asked.

use std::cell::RefCell;
use std::ffi::{CStr, c_char};
use std::ptr::null_mut;

use fdw::session::POSTPONING_STATEMENT;
use pg::compat::raw;
use pg::lists::cells;
use pg::transaction::Subtransaction;
use pg::{Report, executor};
use pgrx::itemptr::item_pointer_get_both;
use pgrx::pg_sys::{self, Datum, ItemPointerData, Oid, QueryDesc, ResultRelInfo, SubTransactionId};
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::{FIRE, FIRE_SOME};
use crate::catalog::registry;
use crate::node::session_kind::is_node_session;
use crate::tables::references::built_in;
use crate::tables::triggers::reports;
use crate::txn::statement_snapshot::is_the_portals;

/// The number of the coordinator's statement that the running request belongs to; -1 if it postpones nothing.
static STATEMENT: GucSetting<i32> = GucSetting::<i32>::new(-1);

/// A call of a trigger that has not been made.
#[derive(Clone, Copy)]
struct Event {
    statement: i32,
    subtransaction: SubTransactionId,
    partition: Oid,
    trigger: Oid,
    /// The table at the other end of a foreign key.
    other: Oid,
    operation: u32,
    /// The row as it was and as it is; for INSERT, DELETE and a row that has moved out both are the same.
    rows: [ItemPointerData; 2],
}

thread_local! {
    static EVENTS: RefCell<Vec<Event>> = const { RefCell::new(Vec::new()) };
}

/// Defines the setting; once, at load.
pub fn init() {
    GucRegistry::define_int_guc(
        POSTPONING_STATEMENT,
        c"Internal: the statement of another node at whose end foreign keys act.",
        c"Has no effect in the sessions of clients.",
        &STATEMENT,
        -1,
        i32::MAX,
        GucContext::Suset,
        GucFlags::NO_SHOW_ALL,
    );
}

/// Whether the coordinator has sent this statement, rather than a trigger or function.
fn is_request(statement: &QueryDesc) -> bool {
    is_node_session() && is_the_portals(statement)
}

/// Has the triggers of foreign keys only record their events, if the coordinator asks for that. A frame without
/// destructors.
///
/// # Safety
/// `statement` has run, and its AFTER triggers have not fired yet.
#[allow(unsafe_code)]
pub unsafe fn postpone(statement: *mut QueryDesc) {
    // SAFETY: a result relation has an FmgrInfo for each trigger, which PostgreSQL fills only if it has no OID yet.
    unsafe {
        if STATEMENT.get() < 0 || !is_request(&*statement) {
            return;
        }
        let estate = (*statement).estate;
        let written =
            [(*estate).es_opened_result_relations, (*estate).es_tuple_routing_result_relations];
        for info in written.into_iter().flat_map(|list| cells::<ResultRelInfo>(list)) {
            // The triggers of a range fire with another result relation than the one that has written it.
            let rel = (*(*info).ri_RelationDesc).rd_id;
            let info =
                pg::callback(|| Ok(pg_sys::ExecGetTriggerResultRel(estate, rel, null_mut())));
            let is_table =
                (*(*(*info).ri_RelationDesc).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION;
            let Some(triggers) = (*info).ri_TrigDesc.as_ref().filter(|_| is_table) else {
                continue;
            };
            for (at, trigger) in fdw::triggers_in(triggers).iter().enumerate() {
                if pg_sys::RI_FKey_trigger_type(trigger.tgfoid) != pg_sys::RI_TRIGGER_NONE as i32
                    || trigger.tgfoid.to_u32() == pg_sys::F_UNIQUE_KEY_RECHECK
                {
                    let function = (*info).ri_TrigFunctions.add(at);
                    (*function).fn_oid = trigger.tgfoid;
                    (*function).fn_addr = Some(record_event);
                    (*function).fn_stats = pg_sys::TrackFunctionsLevel::TRACK_FUNC_ALL as u8;
                }
            }
        }
    }
}

/// Stands in for the function of a foreign key's trigger. Raises nothing.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn record_event(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it as a trigger AFTER each row, which has a new row only for an UPDATE.
    let event = unsafe {
        let data = &*(*call).context.cast::<pg_sys::TriggerData>();
        let row = (*data.tg_trigtuple).t_self;
        Event {
            statement: STATEMENT.get(),
            subtransaction: pg_sys::GetCurrentSubTransactionId(),
            partition: (*data.tg_relation).rd_id,
            trigger: (*data.tg_trigger).tgoid,
            other: (*data.tg_trigger).tgconstrrelid,
            operation: data.tg_event & pg_sys::TRIGGER_EVENT_OPMASK,
            rows: [row, data.tg_newtuple.as_ref().map_or(row, |new| new.t_self)],
        }
    };
    EVENTS.with_borrow_mut(|events| events.push(event));
    Datum::null()
}

/// Fires the postponed triggers of a statement, if this request asks for that. A frame without destructors.
///
/// # Safety
/// `request` has been started and has not ended.
#[allow(unsafe_code)]
pub unsafe fn fire_if_asked(request: *mut QueryDesc) {
    // SAFETY: a statement's text is a C string, and its executor's state closes the relations of triggers when it ends.
    unsafe {
        if EVENTS.with_borrow(Vec::is_empty) || !is_request(&*request) {
            return;
        }
        let text = CStr::from_ptr((*request).sourceText).to_str().unwrap_or_default();
        let Some(Ok(statement)) =
            text.strip_prefix(FIRE).or(text.strip_prefix(FIRE_SOME)).map(str::parse::<i32>)
        else {
            return;
        };
        let estate = (*request).estate;
        reports::begin_in_function();
        raw::AfterTriggerBeginQuery();
        pg::callback(|| {
            let registry = registry()?;
            let is_due =
                |it: &Event| text.starts_with(FIRE) || registry.replicated_of(it.other).is_none();
            let events: Vec<_> = EVENTS.with_borrow_mut(|all| {
                all.extract_if(.., |it| it.statement == statement && is_due(it)).collect()
            });
            Ok(events.into_iter().try_for_each(|event| enqueue(estate, event))?)
        });
        raw::AfterTriggerEndQuery(estate);
    }
}

/// Puts an event into PostgreSQL's queue again, for its own trigger alone.
///
/// SAFETY: `estate` is a running statement's, between AfterTriggerBeginQuery and AfterTriggerEndQuery.
#[allow(unsafe_code)]
unsafe fn enqueue(estate: *mut pg_sys::EState, event: Event) -> Result<(), Report> {
    let [mut old, new] = event.rows;
    // SAFETY: guarded calls. The transaction has locked the partition and has written the rows, so they are still
    // there. The result relation has its own copy of the triggers.
    unsafe {
        let info = pg_sys::ExecGetTriggerResultRel(estate, event.partition, null_mut());
        let (relation, row) =
            ((*info).ri_RelationDesc, pg_sys::ExecGetTriggerNewSlot(estate, info));
        if !executor::fetch_row(relation, new, row) {
            return Err(Report::internal("could not find the row of a postponed trigger"));
        }
        let mut indexes = null_mut();
        for trigger in executor::triggers_of(info) {
            let is_meant = trigger.tgoid == event.trigger;
            trigger.tgenabled =
                if is_meant { pg_sys::TRIGGER_FIRES_ALWAYS } else { pg_sys::TRIGGER_DISABLED }
                    as c_char;
            if is_meant {
                indexes = pg_sys::lappend_oid(indexes, trigger.tgconstrindid);
            }
        }
        let (no_tuple, no_capture) = (null_mut(), null_mut());
        match event.operation {
            pg_sys::TRIGGER_EVENT_INSERT => {
                pg_sys::ExecARInsertTriggers(estate, info, row, indexes, no_capture)
            }
            pg_sys::TRIGGER_EVENT_DELETE => pg_sys::ExecARDeleteTriggers(
                estate,
                info,
                &raw mut old,
                no_tuple,
                no_capture,
                false,
            ),
            _ if item_pointer_get_both(old) == item_pointer_get_both(new) => {
                built_in::check_moved_row(estate, info, old)
            }
            _ => executor::queue_update_triggers(estate, info, old, row, indexes),
        }
        pg_sys::list_free(indexes);
    }
    Ok(())
}

/// Refuses to commit while a trigger has not fired. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE};
    let are_any_left = !EVENTS.take().is_empty();
    if are_any_left && matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) {
        // SAFETY: these events may raise, and this frame has nothing to drop.
        unsafe {
            pg::callback(|| {
                Err(Report::internal("postponed triggers of foreign keys have not fired").into())
            })
        }
    }
}

/// Forgets the events of a subtransaction that is rolled back. Raises nothing.
pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, sub: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        EVENTS.with_borrow_mut(|events| events.retain(|it| it.subtransaction < sub.id));
    }
}
