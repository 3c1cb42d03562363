//! ON CONFLICT DO UPDATE of a row on another node with values that are computed here.
//!
//! The INSERT has locked the row on the remote server and left it as it is (`shardman.note_conflict`). It is fetched,
//! condition, policies and assignments are evaluated by the executor's own expressions for this partition, and an
//! UPDATE by ctid changes it. That is up to two more round trips for each such row.
#![allow(unsafe_code)]

use std::rc::Rc;

use pg::attributes::attributes;
use pg::compat::{self, raw};
use pg::lists::ints;
use pg::strings::bytes_of;
use pg::{Error, Report, callback};
use pgrx::pg_sys::{self, CmdType, EState, ModifyTableState, ResultRelInfo, TupleTableSlot};

use super::conflict::{Conflict, VIEW_CONFLICT_CHECK};
use super::insert::collected_in;
use super::pipeline::modified_by_trigger;
use super::policies::check_updated;
use super::private::ModifyPrivate;
use super::returning::Returning;
use super::state::{ModifyState, Shape};
use super::transition;
use crate::deparse::ALIAS;
use crate::placement::{Placement, RemoteRelation};
use crate::row_triggers;
use crate::session::{self, Request, Slot, Statement};

/// The number of ctid as a column.
const CTID: i32 = pg_sys::SelfItemPointerAttributeNumber;

/// Updates the rows with which an INSERT conflicts.
pub struct Resolver {
    /// The executor's node of the INSERT.
    node: *mut ModifyTableState,
    /// Fetches the conflicting row.
    existing: Lookup,
    /// Fetches the row that was to be inserted, if triggers may have changed it.
    proposed: Option<Lookup>,
    /// The UPDATE.
    update: *mut ModifyState,
}

/// A query for one row of the relation.
pub struct Lookup {
    statement: Statement,
    rows: Returning,
}

impl Lookup {
    /// The query for the row with which the last INSERT has conflicted.
    ///
    /// # Safety
    /// The remote partition `relation` and `context` outlive the value.
    pub unsafe fn of_existing(
        relation: pg_sys::Relation,
        context: pg_sys::MemoryContext,
    ) -> Result<Lookup, Error> {
        let from = ["", " WHERE r1.ctid = (SELECT shardman.take_conflict())::tid"];
        // SAFETY: both outlive the value.
        unsafe { Lookup::new(relation, context, "r1", Some(CTID), from) }
    }

    /// Selects the columns of `row` and a system column. The partition stands between the two parts of `from`.
    ///
    /// SAFETY: the remote partition `relation` and `context` outlive the value.
    unsafe fn new(
        relation: pg_sys::Relation,
        context: pg_sys::MemoryContext,
        row: &str,
        system: Option<i32>,
        from: [&str; 2],
    ) -> Result<Lookup, Error> {
        // SAFETY: the relation is open.
        unsafe {
            let all = attributes((*relation).rd_att);
            let there = RemoteRelation::of((*relation).rd_id, Placement::of((*relation).rd_id)?);
            let columns = Vec::from_iter(all.iter().map(|it| i32::from(it.number)).chain(system));
            let name = |number: &i32| {
                [row.as_bytes(), b".", &there.column_by_number(&all, *number)].concat()
            };
            let names = Vec::from_iter(columns.iter().map(name)).join(&b", "[..]);
            let [before, after] = from.map(str::as_bytes);
            let select = [
                b"SELECT ",
                &names[..],
                b" FROM ",
                before,
                &there.sql_name,
                b" AS ",
                ALIAS.to_bytes(),
                after,
            ];
            let rows = Returning::new(&all, &columns, (*relation).rd_att, context);
            let statement = Statement {
                result_formats: rows.formats().into(),
                ..Statement::prepared(select.concat().into())
            };
            Ok(Lookup { statement, rows })
        }
    }

    /// Puts the row into `slot`; false if there is none.
    ///
    /// # Safety
    /// `slot` has the relation's descriptor.
    pub unsafe fn run(&mut self, on: &Rc<Slot>, slot: *mut TupleTableSlot) -> Result<bool, Error> {
        let request = Request::new(&self.statement, &[]);
        let reply = session::collect(on, on.send(&request)?, &self.statement)?;
        // SAFETY: `slot` has the relation's descriptor.
        unsafe { self.rows.store(&reply.rows, slot) }
    }
}

impl Resolver {
    /// Creates the resolver for a partition of the INSERT's table.
    ///
    /// # Safety
    /// The pointers are those of BeginForeignInsert. `returning` lists the columns that the INSERT returns, and
    /// `fires_triggers` says whether triggers fire here.
    pub unsafe fn create(
        node: *mut ModifyTableState,
        info: *mut ResultRelInfo,
        root: *mut ResultRelInfo,
        user: pg_sys::Oid,
        returning: Vec<i32>,
        fires_triggers: bool,
    ) -> Result<Resolver, Error> {
        // SAFETY: the plan of `node` is a ModifyTable, and both relations stay open as long as its query context.
        unsafe {
            let relation = (*info).ri_RelationDesc;
            let context = (*(*node).ps.state).es_query_cxt;
            let all = attributes((*relation).rd_att);
            let plan: *mut pg_sys::ModifyTable = (*node).ps.plan.cast();
            // The plan has the parent's numbers.
            let parent = (*(*root).ri_RelationDesc).rd_id;
            let assigned: Vec<Vec<u8>> = ints((*plan).onConflictCols)
                .into_iter()
                .map(|number| bytes_of(pg_sys::get_attname(parent, number as i16, false)))
                .collect();
            let triggers = (*info).ri_TrigDesc.as_ref();
            let is_any = fires_triggers && triggers.is_some_and(|t| t.trig_update_before_row);
            let targets = all
                .iter()
                .filter(|a| is_any || assigned.contains(&a.name))
                .map(|a| i32::from(a.number))
                .collect();
            let existing = Lookup::of_existing(relation, context)?;
            let has_triggers =
                (*root).ri_TrigDesc.as_ref().is_some_and(|t| t.trig_insert_before_row);
            let from = ["(SELECT shardman.proposed_row(r1.*) AS proposed FROM ", " LIMIT 1) AS p"];
            let proposed = has_triggers
                .then(|| Lookup::new(relation, context, "(p.proposed)", None, from))
                .transpose()?;
            let update = ModifyState::create(Shape {
                fires_triggers,
                transition: std::ptr::null_mut(),
                operation: CmdType::CMD_UPDATE,
                node: std::ptr::null_mut(),
                private: ModifyPrivate { targets, returning, does_nothing_on_conflict: false },
                conflict: Conflict::nothing(false),
                estate: std::ptr::null_mut(),
                relation,
                user,
                ctid: Some(CTID as i16),
                context,
                buffered_for: None,
            })?;
            Ok(Resolver { node, existing, proposed, update })
        }
    }

    /// After an INSERT that inserted nothing, fetches the conflicting row for the executor's expressions, and the
    /// proposed row into `proposed`. Returns false if there was no conflict, because a trigger skipped the row.
    ///
    /// # Safety
    /// `info` and `proposed` are the arguments of ExecForeignInsert.
    pub unsafe fn find(
        &mut self,
        on: &Rc<Slot>,
        info: *mut ResultRelInfo,
        proposed: *mut TupleTableSlot,
    ) -> Result<bool, Error> {
        // SAFETY: the executor has prepared the partition for DO UPDATE, since the plan says so.
        unsafe {
            let is_there = self.existing.run(on, (*(*info).ri_onConflict).oc_Existing)?;
            if let (true, Some(lookup)) = (is_there, &mut self.proposed) {
                lookup.run(on, proposed)?;
            }
            Ok(is_there)
        }
    }

    /// Sends the UPDATE and stores the returned row in `slot`. SAFETY: `info` is prepared for DO UPDATE, and `new`
    /// holds the whole new row.
    unsafe fn change(
        &mut self,
        info: *mut ResultRelInfo,
        new: *mut TupleTableSlot,
        slot: *mut TupleTableSlot,
    ) -> Result<*mut TupleTableSlot, Error> {
        // SAFETY: `self.node` and `self.update` live as long as the statement, and `find` has filled `oc_Existing`.
        unsafe {
            if !pg_sys::ExecPartitionCheck(info, new, (*self.node).ps.state, false) {
                return Err(Report::not_supported("invalid ON UPDATE specification",
                )
                .detail("The result tuple would appear in a different partition than the original tuple.")
                .into());
            }
            let update = &mut *self.update;
            update.compose(new, (*(*info).ri_onConflict).oc_Existing)?;
            let reply = update.execute(1)?;
            let is_there = match &mut update.returning {
                Some(returning) => returning.store(&reply.rows, slot)?,
                None => reply.affected() > 0,
            };
            // The row is locked, so only a trigger on its node may skip it.
            if !is_there
                && session::has_nested_writes((*self.node).ps.state)
                && !row_triggers::owner_changes_rows((*info).ri_RelationDesc, CmdType::CMD_UPDATE)
            {
                return Err(modified_by_trigger(CmdType::CMD_UPDATE));
            }
            Ok(if is_there { slot } else { std::ptr::null_mut() })
        }
    }
}

/// DO UPDATE of the row that [`Resolver::find`] has found. Null if the condition or a trigger leaves it as it is. A
/// frame without destructors.
///
/// # Safety
/// The arguments are those of ExecForeignInsert; `slot` holds the proposed row.
pub unsafe fn resolve(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    let nothing = std::ptr::null_mut();
    // SAFETY: this frame has no destructors. The expressions were prepared by the executor for these three slots.
    unsafe {
        let node = callback(|| resolver(info).map(|resolver| resolver.node));
        let (existing, new) =
            ((*(*info).ri_onConflict).oc_Existing, (*(*info).ri_onConflict).oc_ProjSlot);
        let has_checks = !(*info).ri_WithCheckOptions.is_null();
        if has_checks {
            // Before the user's condition sees the row, as in the newer minor releases of PostgreSQL.
            for kind in [pg_sys::WCOKind::WCO_RLS_CONFLICT_CHECK, VIEW_CONFLICT_CHECK] {
                raw::ExecWithCheckOptions(kind, info, existing, estate);
            }
        }
        let context = (*node).ps.ps_ExprContext;
        (*context).ecxt_scantuple = existing;
        (*context).ecxt_innertuple = slot;
        (*context).ecxt_outertuple = std::ptr::null_mut();
        let condition = (*(*info).ri_onConflict).oc_WhereClause;
        let mut is_null = false;
        if !condition.is_null() {
            let holds = evaluate(condition, context, &raw mut is_null);
            if is_null || holds.value() == 0 {
                return nothing;
            }
        }
        let projection = (*(*info).ri_onConflict).oc_ProjInfo;
        clear(new);
        evaluate(&raw mut (*projection).pi_state, (*projection).pi_exprContext, &raw mut is_null);
        (*new).tts_flags &= !(pg_sys::TTS_FLAG_EMPTY as u16);
        (*new).tts_nvalid = (*(*new).tts_tupleDescriptor).natts as i16;
        let mut is_copy = false;
        let old = raw::ExecFetchSlotHeapTuple(existing, true, &raw mut is_copy);
        let triggers = (*info).ri_TrigDesc;
        if !triggers.is_null() && (*triggers).trig_update_before_row {
            let again = &raw mut (*node).mt_epqstate;
            if !compat::fire_before_update(estate, again, info, old, new) {
                return nothing;
            }
        }
        check_updated(estate, info, new, CmdType::CMD_UPDATE);
        let row = callback(|| resolver(info)?.change(info, new, slot));
        if !row.is_null() {
            if !triggers.is_null() {
                if (*triggers).trig_update_after_row {
                    transition::after_update(estate, info, (old, row), std::ptr::null_mut());
                }
                // PostgreSQL takes the row for one that was inserted.
                (*triggers).trig_insert_after_row = false;
            }
            let (transition, _) = callback(|| collected_in(info));
            transition::collect_conflicting(transition, node, estate, info, old, row);
        }
        row
    }
}

/// SAFETY: `info` is a result relation of this wrapper in a running INSERT.
unsafe fn resolver<'a>(info: *mut ResultRelInfo) -> Result<&'a mut Resolver, Error> {
    // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
    unsafe { ModifyState::of(info) }
        .and_then(|state| state.resolver.as_mut())
        .ok_or_else(|| Report::internal("a row in the way of an INSERT was not asked for").into())
}

/// Evaluates an expression in per-tuple memory. SAFETY: `expression` was prepared for `context`.
unsafe fn evaluate(
    expression: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: `expression` was prepared for `context`. After an error, the abort restores the memory context.
    unsafe {
        let home = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = (*context).ecxt_per_tuple_memory;
        let value = match (*expression).evalfunc {
            Some(evaluate) => evaluate(expression, context, is_null),
            None => pg_sys::Datum::from(0),
        };
        pg_sys::CurrentMemoryContext = home;
        value
    }
}

/// SAFETY: a valid slot.
unsafe fn clear(slot: *mut TupleTableSlot) {
    // SAFETY: `slot` is an initialized slot, so it has its table of operations.
    unsafe {
        if let Some(clear) = (*(*slot).tts_ops).clear {
            clear(slot);
        }
    }
}
