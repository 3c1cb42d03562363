//! Which statements have other nodes postpone the triggers of constraints, and their end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use cluster::NodeId;
use cluster::metadata::LogVersion;
use fdw::session::Everywhere;
use pg::lists::cells;
use pg::{Report, executor};
use pgrx::pg_sys::{self, CommandId, QueryDesc, ResultRelInfo};

use super::FIRE;
use crate::catalog::database;
use crate::node::serving;
use crate::tables::references;

thread_local! {
    /// The nodes that each postponing statement has used. Its number is the command id of its snapshot, which
    /// distinguishes it from the statements of its triggers and functions.
    static RUNNING: RefCell<BTreeMap<CommandId, BTreeSet<NodeId>>> = const { RefCell::new(BTreeMap::new()) };
}

/// The number of a running statement. Those of its actions are greater.
struct Postponing(CommandId);

impl Drop for Postponing {
    fn drop(&mut self) {
        // The thread's variables are gone if the process is exiting, and then nothing is left to forget.
        RUNNING.try_with(|running| running.borrow_mut().split_off(&self.0)).ok();
    }
}

/// The tables whose rows on other nodes a statement may change before its last request, each with whether other rows
/// may have to follow before its foreign keys hold.
///
/// SAFETY: `statement` has been started, and outlives the result.
#[allow(unsafe_code)]
unsafe fn changed_in_steps(
    statement: *mut QueryDesc,
    is_via_parent: bool,
) -> impl Iterator<Item = (u32, bool)> {
    // SAFETY: the result relations of all parts of a started statement are open, and so are their roots.
    unsafe {
        let has_parts = is_via_parent || (*(*statement).plannedstmt).hasModifyingCTE;
        let is_meant = move |info: &&ResultRelInfo| match has_parts {
            true => {
                (*(*info.ri_RelationDesc).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
            }
            false => !info.ri_FdwRoutine.is_null() && !info.ri_usesFdwDirectModify,
        };
        cells::<ResultRelInfo>((*(*statement).estate).es_opened_result_relations)
            .map(|info| &*info)
            .filter(is_meant)
            .map(|info| info.ri_RootResultRelInfo.as_ref().unwrap_or(info))
            .map(move |root| ((*root.ri_RelationDesc).rd_id.to_u32(), has_parts))
    }
}

/// Whether [`begin`] has anything to check. Cheap, and raises nothing.
///
/// # Safety
/// `statement` has been started.
#[allow(unsafe_code)]
pub unsafe fn concerns(statement: *mut QueryDesc, is_via_parent: bool) -> bool {
    // SAFETY: the iterator ends here.
    unsafe { changed_in_steps(statement, is_via_parent) }.next().is_some()
}

/// Has the triggers postponed if a constraint of one of the statement's tables needs that.
///
/// # Safety
/// `statement` has been started, and has not run yet.
#[allow(unsafe_code)]
pub unsafe fn begin(statement: *mut QueryDesc, is_via_parent: bool) -> Result<(), Report> {
    // Nodes of earlier releases refuse the setting.
    if !database::in_cluster_database() || !serving::all_have(LogVersion(3)) {
        return Ok(());
    }
    // SAFETY: a started statement has its executor's state and its snapshot.
    unsafe {
        for (table, has_parts) in BTreeSet::from_iter(changed_in_steps(statement, is_via_parent)) {
            if references::key_with_action_on(table.into())?.is_some()
                || references::has_deferrable_index(table.into())?
                || has_parts && references::has_keys_on_nodes(table.into())?
            {
                let (estate, number) = ((*statement).estate, (*(*statement).snapshot).curcid);
                if !(is_via_parent && executor::leaves_triggers_to_caller(estate)) {
                    executor::run_before_triggers(estate, Postponing(number), end);
                }
                RUNNING.with_borrow_mut(|running| running.insert(number, BTreeSet::new()));
                break;
            }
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
unsafe fn end(statement: &Postponing, estate: *mut pg_sys::EState) {
    // SAFETY: the statement is still running.
    unsafe {
        pg::callback(|| {
            let postponed = RUNNING.with_borrow_mut(|running| running.split_off(&statement.0));
            postponed.into_iter().try_for_each(|(number, nodes)| {
                Everywhere::open(&Vec::from_iter(nodes))?
                    .send(&format!("{FIRE}{number}"))?
                    .collect()
            })
        });
        fdw::process_reports(estate);
    }
}
