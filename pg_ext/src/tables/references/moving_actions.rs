//! Actions from a replicated table that change the distribution columns of referencing rows.
//!
//! PostgreSQL's action in a partition cannot take a row to another one. So if one key has such an action for an event,
//! the writer's node runs that event's actions for all sharded tables, via their parents, once every copy has the changes.
#![allow(unsafe_code)]

use std::cell::Cell;

use cluster::metadata::LogVersion;
use pg::Report;
use pg::executor::{disable, triggers_of};
use pg::lists::cells;
use pg::transition::Rows;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, Oid, QueryDesc, ResultRelInfo, Tuplestorestate};

use super::actions::Event;
use super::built_in::is_action;
use super::colocated::ColocatedActions;
use super::scope::moves_rows;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{database, registry};
use crate::node::serving::all_have;

thread_local! {
    /// The number of [`MixedStatement`]s.
    static MIXED: Cell<usize> = const { Cell::new(0) };
}

/// Counts a running statement whose parts write a table with actions and a sharded table.
struct MixedStatement;

impl Drop for MixedStatement {
    fn drop(&mut self) {
        MIXED.set(MIXED.get() - 1);
    }
}

/// Whether an action could change rows that another part of its statement has written, before their keys are enforced.
pub fn may_overtake_a_part() -> bool {
    MIXED.get() > 0
}

/// Whether the writer's node runs the actions for an event of a table.
fn are_taken_over(rel: Oid, event: Event) -> Result<bool, Report> {
    // Release 0.1.0 has accepted such keys, and its nodes leave their actions to PostgreSQL.
    Ok(registry()?.triggered_of(rel).is_some()
        && all_have(LogVersion(3))
        && moves_rows(rel, event)?)
}

/// The tables that a statement writes, and that have PostgreSQL's triggers for actions.
///
/// SAFETY: `statement` has been started, and outlives the result.
unsafe fn tables_with_actions(
    statement: *mut QueryDesc,
) -> impl Iterator<Item = *mut ResultRelInfo> {
    // SAFETY: the result relations of a started statement are open, and nothing uses their triggers yet.
    unsafe {
        cells::<ResultRelInfo>((*(*statement).estate).es_opened_result_relations).filter(|info| {
            !(*(*(**info).ri_RelationDesc).rd_rel).relispartition
                && triggers_of(*info).iter().any(is_action)
        })
    }
}

/// Whether [`after_start`] has anything to check. Cheap, and raises nothing.
///
/// # Safety
/// `statement` has been started.
pub unsafe fn concerns(statement: *mut QueryDesc) -> bool {
    // SAFETY: the iterator ends here.
    unsafe { tables_with_actions(statement) }.next().is_some()
}

/// Calls [`disable_built_in`] for the tables that a statement writes.
///
/// # Safety
/// `statement` has been started, and has not run yet.
pub unsafe fn after_start(statement: *mut QueryDesc) -> Result<(), Report> {
    if !database::in_cluster_database() {
        return Ok(());
    }
    // SAFETY: no table of the statement has been written yet.
    unsafe {
        let (estate, registry) = (&*(*statement).estate, registry()?);
        let mut written = cells::<ResultRelInfo>(estate.es_opened_result_relations)
            .map(|it| (*(*it).ri_RelationDesc).rd_id);
        if written.any(|rel| registry.table_of(rel).is_some()) {
            PgMemoryContexts::For(estate.es_query_cxt).leak_and_drop_on_delete(MixedStatement);
            MIXED.set(MIXED.get() + 1);
        }
        tables_with_actions(statement).try_for_each(|info| disable_built_in(info))
    }
}

/// Disables those of PostgreSQL's actions on partitions that the writer's node runs instead.
///
/// # Safety
/// `table` is a result relation that has not been written yet.
pub unsafe fn disable_built_in(table: *mut ResultRelInfo) -> Result<(), Report> {
    // SAFETY: the relation is open, and nothing uses its triggers yet.
    let (rel, triggers) = unsafe { ((*(*table).ri_RelationDesc).rd_id, triggers_of(table)) };
    for trigger in triggers.iter_mut().filter(|it| is_action(it)) {
        let deletes = trigger.tgtype as u32 & pg_sys::TRIGGER_TYPE_DELETE != 0;
        if are_taken_over(rel, if deletes { Event::Delete } else { Event::Update })?
            && is_leaf_schema(trigger.tgconstrrelid)
        {
            disable(trigger);
        }
    }
    Ok(())
}

/// The actions that the writer's node has to run for a statement's changes.
///
/// # Safety
/// `table` is open, and each transition table is null or holds rows of it.
pub unsafe fn due(
    table: pg_sys::Relation,
    [old, new]: [*mut Tuplestorestate; 2],
) -> Result<ColocatedActions, Report> {
    let actions = ColocatedActions::default();
    let event = if new.is_null() { Event::Delete } else { Event::Update };
    // SAFETY: the transition tables of an UPDATE have the two versions of a row at the same position.
    unsafe {
        if are_taken_over((*table).rd_id, event)?
            && let Some(mut old) = Rows::of((*table).rd_att, old)
        {
            let mut new = Rows::of((*table).rd_att, new);
            while let Some(before) = old.next() {
                actions.record(
                    table,
                    before,
                    new.as_mut().and_then(|rows| rows.next()).unwrap_or_default(),
                )?;
            }
            new.into_iter().chain([old]).for_each(Rows::end);
        }
    }
    Ok(actions)
}
