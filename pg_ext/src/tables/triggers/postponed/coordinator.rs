//! Which statements have other nodes postpone the triggers of constraints, and their end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use cluster::NodeId;
use cluster::metadata::LogVersion;
use fdw::session::Everywhere;
use pg::lists::cells;
use pg::{Report, executor};
use pgrx::pg_sys::{self, CmdType, CommandId, QueryDesc, ResultRelInfo};

use super::{FIRE, FIRE_SOME};
use crate::catalog::{database, registry};
use crate::node::serving;
use crate::tables::references;

/// The nodes that statements have used, by the numbers of these.
type Used = BTreeMap<CommandId, BTreeSet<NodeId>>;

thread_local! {
    /// The nodes that each postponing statement has used. Its number is the command id of its snapshot, which
    /// distinguishes it from the statements of its triggers and functions.
    static RUNNING: RefCell<Used> = const { RefCell::new(BTreeMap::new()) };
    /// For each statement whose triggers are firing, the nodes that have yet to check its keys to replicated tables.
    static UNCHECKED: RefCell<BTreeMap<*mut pg_sys::EState, Used>> = const { RefCell::new(BTreeMap::new()) };
}

/// A running statement.
struct Postponing {
    /// The statement's number. Those of its actions are greater.
    number: CommandId,
    estate: *mut pg_sys::EState,
    writes_replicated: bool,
}

impl Drop for Postponing {
    fn drop(&mut self) {
        // The thread's variables are gone if the process is exiting, and then nothing is left to forget.
        RUNNING.try_with(|running| running.borrow_mut().split_off(&self.number)).ok();
        UNCHECKED.try_with(|all| all.borrow_mut().remove(&self.estate)).ok();
    }
}

/// Why a statement may send a node several requests that write a table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Steps {
    /// It inserts rows.
    Insertions,
    /// It updates or deletes rows one by one, also by ON CONFLICT.
    Changes,
    /// It has several parts that write, or writes via the parent.
    Parts,
}

/// The tables whose rows on other nodes a statement may write before its last request.
///
/// SAFETY: `statement` has been started, and outlives the result.
#[allow(unsafe_code)]
unsafe fn written_in_steps(
    statement: *mut QueryDesc,
    is_via_parent: bool,
) -> impl Iterator<Item = (u32, Steps)> {
    // SAFETY: the result relations of all parts of a started statement are open, and so are their roots.
    unsafe {
        let steps = match is_via_parent || (*(*statement).plannedstmt).hasModifyingCTE {
            true => Some(Steps::Parts),
            false => steps_of_insert(statement),
        };
        // Such statements open their partitions only when they route a row.
        let is_meant = move |info: &&ResultRelInfo| match steps {
            Some(_) => {
                (*(*info.ri_RelationDesc).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
            }
            None => !info.ri_FdwRoutine.is_null() && !info.ri_usesFdwDirectModify,
        };
        cells::<ResultRelInfo>((*(*statement).estate).es_opened_result_relations)
            .map(|info| &*info)
            .filter(is_meant)
            .map(|info| info.ri_RootResultRelInfo.as_ref().unwrap_or(info))
            .map(move |root| {
                ((*root.ri_RelationDesc).rd_id.to_u32(), steps.unwrap_or(Steps::Changes))
            })
    }
}

/// The steps of a statement, if it is an INSERT in which a row may be followed by another, or by a function that writes.
///
/// SAFETY: `statement` has been started.
#[allow(unsafe_code)]
unsafe fn steps_of_insert(statement: *mut QueryDesc) -> Option<Steps> {
    use pg_sys::NodeTag::{T_ModifyTable, T_Result};
    // SAFETY: a started statement has a plan. The cast follows the tag, and such a node has a subplan.
    unsafe {
        let planned = &*(*statement).plannedstmt;
        let write = ((*planned.planTree).type_ == T_ModifyTable)
            .then(|| &*planned.planTree.cast::<pg_sys::ModifyTable>())
            .filter(|it| it.operation == CmdType::CMD_INSERT)?;
        let source = &*write.plan.lefttree;
        let is_one_row = source.type_ == T_Result && source.lefttree.is_null();
        if is_one_row && !(planned.hasReturning && fdw::has_effects((*statement).estate)) {
            return None;
        }
        let updates = write.onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_UPDATE;
        Some(if updates { Steps::Changes } else { Steps::Insertions })
    }
}

/// Whether functions of a statement, or BEFORE triggers of its table, may write between its steps.
///
/// SAFETY: `estate` is running, and has locked `table`.
#[allow(unsafe_code)]
unsafe fn has_nested_steps(estate: *mut pg_sys::EState, table: pg_sys::Oid) -> bool {
    use CmdType::{CMD_DELETE, CMD_INSERT, CMD_UPDATE};
    // SAFETY: the triggers are read while the table is open.
    unsafe {
        let table = pgrx::PgRelation::open(table);
        fdw::has_effects(estate)
            || [CMD_INSERT, CMD_UPDATE, CMD_DELETE]
                .into_iter()
                .any(|command| fdw::fire_before(pg::relation::entry(&table).trigdesc, command))
    }
}

/// Whether a node could enforce a constraint of a table too early, between two steps.
fn depends_on_later_steps(table: pg_sys::Oid, steps: Steps) -> Result<bool, Report> {
    if steps == Steps::Insertions {
        return references::references_itself(table);
    }
    Ok(references::key_with_action_on(table)?.is_some()
        || references::has_constraint_across_rows(table)?
        || steps == Steps::Parts && references::has_keys_on_nodes(table)?)
}

/// Whether [`begin`] has anything to check. Cheap, and raises nothing.
///
/// # Safety
/// `statement` has been started.
#[allow(unsafe_code)]
pub unsafe fn concerns(statement: *mut QueryDesc, is_via_parent: bool) -> bool {
    // SAFETY: the iterator ends here.
    unsafe { written_in_steps(statement, is_via_parent) }.next().is_some()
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
        let (estate, number, registry) =
            ((*statement).estate, (*(*statement).snapshot).curcid, registry()?);
        let writes_replicated = cells::<ResultRelInfo>((*estate).es_opened_result_relations)
            .any(|it| registry.triggered_of((*(*it).ri_RelationDesc).rd_id).is_some());
        let is_part_of_caller = is_via_parent && executor::leaves_triggers_to_caller(estate);
        // A row that one action moves may still have an old value for the next one.
        let is_action = is_part_of_caller || is_via_parent && references::is_acting();
        for (table, steps) in BTreeSet::from_iter(written_in_steps(statement, is_via_parent)) {
            if registry.table_of(table.into()).is_none() {
                continue;
            }
            if depends_on_later_steps(table.into(), steps)?
                || has_nested_steps(estate, table.into())
                    && references::has_constraint_on_nodes(table.into())?
                || (writes_replicated || is_action)
                    && references::has_key_to_replicated(table.into())?
            {
                if !is_part_of_caller {
                    executor::run_before_triggers(
                        estate,
                        Postponing { number, estate, writes_replicated },
                        end,
                    );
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
            let postponed = RUNNING.with_borrow_mut(|running| running.split_off(&statement.number));
            if !statement.writes_replicated {
                return fire(FIRE, &postponed);
            }
            fire(FIRE_SOME, &postponed)?;
            UNCHECKED.with_borrow_mut(|all| all.insert(estate, postponed));
            Ok(())
        });
        fdw::process_reports(estate);
    }
}

/// Has the nodes check the keys to replicated tables, whose changes the statement's triggers have sent by now. A frame
/// without destructors.
#[allow(unsafe_code)]
pub unsafe fn after_triggers(estate: *mut pg_sys::EState) {
    if UNCHECKED.with_borrow(|all| all.contains_key(&estate)) {
        // SAFETY: this frame has nothing to drop.
        unsafe {
            pg::callback(|| {
                fire(
                    FIRE,
                    &UNCHECKED.with_borrow_mut(|all| all.remove(&estate)).unwrap_or_default(),
                )
            })
        }
    }
}

fn fire(request: &str, postponed: &Used) -> Result<(), pg::Error> {
    postponed.iter().try_for_each(|(number, nodes)| {
        Everywhere::open(&Vec::from_iter(nodes.iter().copied()))?
            .send(&format!("{request}{number}"))?
            .collect()
    })
}
