//! INSERT with ON CONFLICT over partitions of which some are elsewhere.
//!
//! For each partition that a row is routed to, PostgreSQL looks for the indexes that correspond to the parent's
//! arbiters, and fails without them. A remote partition has no indexes; its owner does the arbitration. So the parent's
//! list is hidden while the partition is set up (`HIDDEN_ARBITERS`). It is restored before the next row is fetched,
//! because a local partition that is set up later needs it.
//!
//! The rows of one leaf may be sent in several requests, each of which is a remote command. PostgreSQL detects a row
//! that is changed twice only within one command. `shardman.is_first_change` detects it across commands, by the command
//! id with which the statement began.
//!
//! What DO UPDATE says may mean something on this node only (volatile functions, sub-selects, functions that are not
//! built in, row security), or triggers may fire here. Then the owner locks the conflicting row, and `conflict_resolver` does
//! here what PostgreSQL would do next.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg::executor::opened_relation;
use pg::lists::{cells, oids};
use pg::rows::Required;
use pg::strings::bytes_of;
use pg::{Error, Report};
use pgrx::pg_sys;

use super::readers::has_effects;
use crate::deparse::{OnConflict, Parameters, conflict_clause, recording_clause, skipping_clause};
use crate::placement::Placement;
use crate::row_triggers::{ALL_FIRED, alias_of};
use crate::session;
use crate::types::{EncodingGuard, Format, ParameterWriter, TransmissionModes};

/// A clause and the values of its parameters.
#[derive(Default)]
pub struct Conflict {
    /// The clause of the remote INSERT.
    pub on: OnConflict,
    /// The types and formats of the parameters.
    pub parameters: Vec<(u32, Format)>,
    /// The values of the parameters in wire format.
    pub wire: Vec<u8>,
    /// What DO UPDATE does to a row is computed on this node.
    pub is_resolved_here: bool,
}

/// An arbiter list that is hidden from tuple routing.
struct HiddenArbiters {
    /// The node that rows come from, and its function.
    source: *mut pg_sys::PlanState,
    function: pg_sys::ExecProcNodeMtd,
    root: *mut pg_sys::ResultRelInfo,
    list: *mut pg_sys::List,
}

thread_local! {
    /// Entries left behind by an error are harmless: a `source` is looked up only after its entry was replaced.
    static HIDDEN_ARBITERS: RefCell<Vec<HiddenArbiters>> = const { RefCell::new(Vec::new()) };
    /// The command id with which each statement began on each node.
    static FIRST_COMMAND_IDS: RefCell<Vec<(*mut pg_sys::EState, Placement, i32)>> =
        const { RefCell::new(Vec::new()) };
}

/// Builds the clause for a leaf of `root`, and hides the parent's arbiters. `has_one_row`: the statement writes a
/// single row. `fires_triggers`: triggers fire here, so the outcome for each row has to be known here.
///
/// # Safety
/// The pointers are those of BeginForeignInsert, and the plan has a conflict action.
pub unsafe fn begin(
    node: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    root: *mut pg_sys::ResultRelInfo,
    there: Placement,
    has_one_row: bool,
    fires_triggers: bool,
) -> Result<Conflict, Error> {
    // SAFETY: the plan of `node` is a ModifyTable with a conflict action, and both relations are open.
    unsafe {
        let plan: *mut pg_sys::ModifyTable = (*node).ps.plan.cast();
        let updates = (*plan).onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_UPDATE;
        let target = (*(*node).resultRelInfo).ri_RangeTableIndex as i32;
        let mut parameters = Parameters::new();
        let relation = (*root).ri_RelationDesc;
        refuse_ambiguous_arbiters(&oids((*plan).arbiterIndexes), relation)?;
        // Transition tables hold inserted and updated rows apart.
        let needs_outcome = fires_triggers
            || !(*node).mt_transition_capture.is_null()
            || !(*node).mt_oc_transition_capture.is_null();
        // A value that is sent is computed first, whereas a sub-select is to run only if there is a conflict.
        let runs_sub_select = has_effects((*node).ps.state)
            && [(*plan).onConflictSet.cast(), (*plan).onConflictWhere.cast()]
                .into_iter()
                .any(|it| !pg_sys::pull_paramids(it).is_null());
        let sent = if updates
            && (needs_outcome || runs_sub_select || checks_conflicts((*info).ri_WithCheckOptions))
        {
            None
        } else {
            let is_guarded = updates && !has_one_row;
            conflict_clause(plan, relation, target, there, is_guarded, &mut parameters).ok()
        };
        let is_guarded = updates && (!has_one_row || sent.is_none());
        let mut conflict = match sent {
            Some(on) => {
                let mut conflict = Conflict { on, ..Conflict::default() };
                conflict.evaluate(node, parameters.into_list());
                conflict
            }
            None => Conflict {
                on: recording_clause(
                    plan,
                    relation,
                    fires_triggers.then(|| alias_of((*info).ri_RelationDesc)),
                ),
                is_resolved_here: true,
                ..Conflict::default()
            },
        };
        if is_guarded {
            conflict.add_guard((*node).ps.state, there)?;
        }
        hide_arbiters(node, root);
        Ok(conflict)
    }
}

/// Builds the clause for a partition that is written via its parent; `None` if the statement has none.
///
/// # Safety
/// `node` is running, with the parent as its only result relation.
pub unsafe fn via_parent(
    node: *mut pg_sys::ModifyTableState,
    there: Placement,
) -> Result<Option<Conflict>, Error> {
    // SAFETY: the plan of `node` is a ModifyTable, and the executor has opened its result relation.
    unsafe {
        let (plan, estate) = ((*node).ps.plan.cast::<pg_sys::ModifyTable>(), (*node).ps.state);
        if (*plan).onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_NONE {
            return Ok(None);
        }
        let parent = opened_relation(estate, (*(*node).resultRelInfo).ri_RangeTableIndex)
            .required("the parent")?;
        refuse_ambiguous_arbiters(&oids((*plan).arbiterIndexes), parent)?;
        if (*plan).onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_NOTHING {
            return Ok(Some(Conflict { on: skipping_clause(plan, parent), ..Conflict::default() }));
        }
        let on = recording_clause(plan, parent, Some(ALL_FIRED));
        let mut conflict = Conflict { on, is_resolved_here: true, ..Conflict::default() };
        conflict.add_guard(estate, there)?;
        Ok(Some(conflict))
    }
}

/// Other nodes infer the arbiters from their columns. That would also find a key which the statement has not chosen,
/// and which takes other values for equal.
///
/// SAFETY: `table` is open, and the arbiters are indexes of it.
unsafe fn refuse_ambiguous_arbiters(
    arbiters: &[pg_sys::Oid],
    table: pg_sys::Relation,
) -> Result<(), Error> {
    // SAFETY: an open index has a collation and an operator family for each key column.
    let describe = |oid| unsafe {
        let index = pg_sys::index_open(oid, pg_sys::AccessShareLock as i32);
        let form = &*(*index).rd_index;
        let is_key = form.indisunique && pg_sys::RelationGetIndexPredicate(index).is_null();
        let numbers = form.indkey.values.as_slice(form.indnkeyatts as usize).iter().enumerate();
        let mut columns: Vec<_> = numbers
            .map(|(at, number)| {
                (
                    *number,
                    [(*index).rd_indcollation, (*index).rd_opfamily]
                        .map(|it| (*it.add(at)).to_u32()),
                )
            })
            .collect();
        columns.sort_unstable();
        let (numbers, equalities): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
        let expressions =
            numbers.contains(&0).then(|| bytes_of(pg_sys::pg_get_indexdef_columns(oid, false)));
        let equality = (equalities, form.indnullsnotdistinct);
        pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
        is_key.then_some(((numbers, expressions), equality))
    };
    let Some((columns, equality)) = arbiters.iter().find_map(|it| describe(*it)) else {
        return Ok(());
    };
    // SAFETY: the table is open.
    let others = unsafe { oids(pg_sys::RelationGetIndexList(table)) };
    let mut others = others.into_iter().filter(|it| !arbiters.contains(it)).filter_map(describe);
    if !others.any(|other| other.0 == columns && other.1 != equality) {
        return Ok(());
    }
    Err(Report::not_supported("ON CONFLICT cannot choose between unique keys on the same columns")
        .detail("The keys differ in NULLS NOT DISTINCT, a collation or an operator class.")
        .hint("Name only the columns: then a conflict in any of these keys counts.")
        .into())
}

impl Conflict {
    /// `ON CONFLICT DO NOTHING` without a target, or nothing.
    pub fn nothing(is_wanted: bool) -> Conflict {
        Conflict { on: OnConflict::nothing(is_wanted), ..Conflict::default() }
    }

    /// Adds the parameter of `shardman.is_first_change`.
    fn add_guard(&mut self, estate: *mut pg_sys::EState, there: Placement) -> Result<(), Error> {
        self.parameters.push((pg_sys::INT4OID.to_u32(), Format::Binary));
        self.wire.extend(4i32.to_be_bytes());
        self.wire.extend(first_command_id(estate, there)?.to_be_bytes());
        Ok(())
    }

    /// SAFETY: expressions of the node's plan without columns.
    unsafe fn evaluate(&mut self, node: *mut pg_sys::ModifyTableState, list: *mut pg_sys::List) {
        // SAFETY: `list` holds expressions of the node's plan without columns; `evalfunc` is called inside a guard.
        unsafe {
            for expression in cells::<pg_sys::Expr>(list) {
                let state = pg_sys::ExecInitExpr(expression, &raw mut (*node).ps);
                let context = (*node).ps.ps_ExprContext;
                let mut is_null = false;
                let value = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                    let evaluate = (*state).evalfunc;
                    evaluate.map(|evaluate| evaluate(state, context, &raw mut is_null))
                });
                let type_oid = pg_sys::exprType(expression.cast());
                let home = pg_sys::CurrentMemoryContext;
                let mut writer = ParameterWriter::new(type_oid, home);
                let modes =
                    (writer.format() == Format::Text).then(|| TransmissionModes::enter(None));
                {
                    let _encoding = EncodingGuard::enter();
                    let value = value.unwrap_or(pg_sys::Datum::from(0));
                    writer.write(value, is_null, &mut self.wire);
                }
                if let Some(modes) = modes {
                    modes.leave();
                }
                self.parameters.push((writer.type_oid(), writer.format()));
            }
        }
    }
}

/// The command with which the statement began on a node, asked once.
fn first_command_id(estate: *mut pg_sys::EState, there: Placement) -> Result<i32, Error> {
    let known = FIRST_COMMAND_IDS.with_borrow(|all| {
        all.iter().find(|(e, p, _)| *e == estate && *p == there).map(|(_, _, command)| *command)
    });
    if let Some(command) = known {
        return Ok(command);
    }
    let Placement::Node(node) = there else {
        return Err(Report::internal("a partition with arbiters is on no node").into());
    };
    let rows = session::for_node(node)?.query("SELECT shardman.current_command()", &[])?;
    let command = rows.into_iter().flatten().flatten().next().and_then(|text| text.parse().ok());
    let Some(command) = command else {
        return Err(Report::internal("a node did not say the number of its command").into());
    };
    FIRST_COMMAND_IDS.with_borrow_mut(|all| all.push((estate, there, command)));
    Ok(command)
}

/// Forgets the first command ids of a statement that has ended.
pub fn forget(estate: *mut pg_sys::EState) {
    // This also runs while a memory context is deleted, so it must not raise.
    let _ = FIRST_COMMAND_IDS.try_with(|all| {
        if let Ok(mut all) = all.try_borrow_mut() {
            all.retain(|(e, _, _)| *e != estate);
        }
    });
}

/// SAFETY: `node` is a running INSERT, and `root` is its target.
unsafe fn hide_arbiters(node: *mut pg_sys::ModifyTableState, root: *mut pg_sys::ResultRelInfo) {
    // SAFETY: a running INSERT has a subplan, and `root` lives as long as it.
    unsafe {
        let list = (*root).ri_onConflictArbiterIndexes;
        if list.is_null() {
            return;
        }
        let source = (*node).ps.lefttree;
        let function = (*source).ExecProcNode;
        (*root).ri_onConflictArbiterIndexes = std::ptr::null_mut();
        (*source).ExecProcNode = Some(restore_arbiters_and_fetch);
        HIDDEN_ARBITERS.with_borrow_mut(|all| {
            all.retain(|hidden| hidden.source != source);
            all.push(HiddenArbiters { source, function, root, list });
        });
    }
}

/// Replaces the subplan's `ExecProcNode` for one call, to restore the arbiters. A frame without destructors.
unsafe extern "C-unwind" fn restore_arbiters_and_fetch(
    source: *mut pg_sys::PlanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: installed by `hide_arbiters`, in the same execution of the
    // same node. No destructor is alive when the source's function runs.
    unsafe {
        let function = restore(source);
        (*source).ExecProcNode = function;
        match function {
            Some(function) => function(source),
            None => std::ptr::null_mut(),
        }
    }
}

/// SAFETY: `hide_arbiters` was called for `source` in the current execution.
unsafe fn restore(source: *mut pg_sys::PlanState) -> pg_sys::ExecProcNodeMtd {
    let hidden = HIDDEN_ARBITERS.with_borrow_mut(|all| {
        let at = all.iter().position(|hidden| hidden.source == source)?;
        Some(all.swap_remove(at))
    })?;
    // SAFETY: `root` belongs to the INSERT that is fetching from `source`.
    unsafe { (*hidden.root).ri_onConflictArbiterIndexes = hidden.list };
    hidden.function
}

/// `WCO_VIEW_CONFLICT_CHECK`, which only newer minor releases have: the conflicting row must be in the view.
pub const VIEW_CONFLICT_CHECK: pg_sys::WCOKind::Type =
    pg_sys::WCOKind::WCO_RLS_MERGE_DELETE_CHECK + 1;

/// Whether a policy or a view checks the conflicting row, or its new version before that is written.
///
/// SAFETY: `options` is a list of WithCheckOption nodes.
unsafe fn checks_conflicts(options: *mut pg_sys::List) -> bool {
    use pg_sys::WCOKind::{WCO_RLS_INSERT_CHECK, WCO_VIEW_CHECK};
    // SAFETY: `options` is a list of WithCheckOption nodes.
    unsafe {
        cells::<pg_sys::WithCheckOption>(options)
            .any(|o| !matches!((*o).kind, WCO_VIEW_CHECK | WCO_RLS_INSERT_CHECK))
    }
}

/// PostgreSQL's error for a conflict with a row of the same statement.
pub fn affected_twice() -> Report {
    Report::new(
            pgrx::PgSqlErrorCode::ERRCODE_CARDINALITY_VIOLATION,
            "ON CONFLICT DO UPDATE command cannot affect row a second time",
        )
        .hint("Ensure that no rows proposed for insertion within the same command have duplicate constrained values.")
}
