//! Which statements have other nodes postpone the triggers of foreign keys, and their end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ptr::null_mut;

use cluster::NodeId;
use cluster::metadata::LogVersion;
use fdw::session::Everywhere;
use pg::Report;
use pg::lists::cells;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, CommandId, PlanState, QueryDesc, ResultRelInfo};

use super::FIRE;
use crate::catalog::database;
use crate::node::serving;
use crate::tables::references;

thread_local! {
    /// The nodes that each postponing statement has used. Its number is the command id of its snapshot, which
    /// distinguishes it from the statements of its triggers and functions.
    static RUNNING: RefCell<BTreeMap<CommandId, BTreeSet<NodeId>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Stands last among the writing WITH queries that the executor runs to their end before it fires AFTER triggers.
#[repr(C)]
struct LastPart {
    /// The node comes first, so that a pointer to it is one to the whole.
    node: PlanState,
    number: CommandId,
}

impl Drop for LastPart {
    fn drop(&mut self) {
        // The thread's variables are gone if the process is exiting, and then nothing is left to forget.
        RUNNING.try_with(|running| running.borrow_mut().remove(&self.number)).ok();
    }
}

/// The tables whose rows on other nodes a statement may update or delete before its last request.
///
/// SAFETY: `statement` has been started, and outlives the result.
#[allow(unsafe_code)]
unsafe fn changed_in_steps(statement: *mut QueryDesc) -> impl Iterator<Item = pg_sys::Oid> {
    // SAFETY: the result relations of all parts of a started statement are open, and so are their roots.
    unsafe {
        let has_parts = (*(*statement).plannedstmt).hasModifyingCTE;
        cells::<ResultRelInfo>((*(*statement).estate).es_opened_result_relations)
            .map(|leaf| &*leaf)
            .filter(move |leaf| {
                !leaf.ri_FdwRoutine.is_null() && (has_parts || !leaf.ri_usesFdwDirectModify)
            })
            .filter_map(|leaf| Some((*leaf.ri_RootResultRelInfo.as_ref()?.ri_RelationDesc).rd_id))
    }
}

/// Whether [`begin`] has anything to check. Cheap, and raises nothing.
///
/// # Safety
/// `statement` has been started.
#[allow(unsafe_code)]
pub unsafe fn concerns(statement: *mut QueryDesc) -> bool {
    // SAFETY: the iterator ends here.
    unsafe { changed_in_steps(statement) }.next().is_some()
}

/// Has the triggers postponed if a foreign key with an action references one of the statement's tables.
///
/// # Safety
/// `statement` has been started, and has not run yet.
#[allow(unsafe_code)]
pub unsafe fn begin(statement: *mut QueryDesc) -> Result<(), Report> {
    // Nodes of earlier releases refuse the setting.
    if !database::in_cluster_database() || !serving::all_have(LogVersion(3)) {
        return Ok(());
    }
    // SAFETY: the part lives in the statement's memory, and the executor does nothing with it but call its function.
    unsafe {
        for table in BTreeSet::from_iter(changed_in_steps(statement).map(pg_sys::Oid::to_u32)) {
            if references::key_with_action_on(table.into())?.is_none() {
                continue;
            }
            let (state, number) = ((*statement).estate, (*(*statement).snapshot).curcid);
            let node = PlanState { state, ExecProcNode: Some(end), ..Default::default() };
            PgMemoryContexts::For((*state).es_query_cxt).switch_to(|home| {
                let part = home.leak_and_drop_on_delete(LastPart { node, number });
                (*state).es_auxmodifytables =
                    pg_sys::lappend((*state).es_auxmodifytables, part.cast());
            });
            RUNNING.with_borrow_mut(|running| running.insert(number, BTreeSet::new()));
            break;
        }
    }
    Ok(())
}

/// The number that goes with a request to a node, if the statement that sends it postpones triggers.
#[allow(unsafe_code)]
pub fn number_for(node: NodeId) -> Option<CommandId> {
    RUNNING.with_borrow_mut(|running| {
        // SAFETY: the active snapshot is valid if there is one.
        let number = unsafe {
            (!running.is_empty() && pg_sys::ActiveSnapshotSet())
                .then(|| (*pg_sys::GetActiveSnapshot()).curcid)?
        };
        running.get_mut(&number)?.insert(node);
        Some(number)
    })
}

/// Has the nodes fire the triggers, and processes the rows that their actions report. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn end(node: *mut PlanState) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: only `begin` makes nodes with this function, and their statement is still running.
    unsafe {
        let number = (*node.cast::<LastPart>()).number;
        pg::callback(|| {
            let nodes = RUNNING.with_borrow_mut(|running| running.remove(&number));
            let nodes = Vec::from_iter(nodes.into_iter().flatten());
            Everywhere::open(&nodes)?.send(&format!("{FIRE}{number}"))?.collect()
        });
        fdw::process_reports((*node).state);
    }
    null_mut()
}
