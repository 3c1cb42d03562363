//! INSERT with ON CONFLICT over partitions of which some are elsewhere.
//!
//! PostgreSQL looks, for each partition that a row is routed to, for the indexes
//! that stand for the parent's arbiters, and gives up if they are not there; a
//! foreign leaf has no indexes. The owner does the arbitration. So while the
//! partition is set up the parent's list is away, and comes back before the next
//! row is asked for (`ARBITERS_AWAY`): a local partition that is set up later
//! must find it.
//!
//! Rows of one leaf may go in several requests, which are several commands over
//! there. That the user's statement changes no row twice PostgreSQL notices
//! within a command only; `shardman.is_first_change` notices it between them, by
//! the number of the command with which the statement began.
//!
//! What DO UPDATE says may mean something on this node only (volatile functions,
//! sub-selects, functions that are not built in, row security), or triggers may fire here.
//! Then the owner locks the row in the way, and `resolving` does here what PostgreSQL would
//! do next.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg::lists::{cells, oids};
use pg::strings::bytes_of;
use pg::{Error, Report};
use pgrx::pg_sys;

use super::readers::has_effects;
use crate::deparse::{OnConflict, Parameters, conflict_clause, noting_clause};
use crate::placement::Placement;
use crate::row_triggers::alias_of;
use crate::session;
use crate::types::{EncodingGuard, Format, ParameterWriter, TransmissionModes};

/// A clause and the values of its parameters.
#[derive(Default)]
pub struct Conflict {
    /// In the INSERT.
    pub on: OnConflict,
    /// Types and formats of the parameters.
    pub parameters: Vec<(u32, Format)>,
    /// Their values in wire form.
    pub wire: Vec<u8>,
    /// What DO UPDATE does to a row is computed on this node.
    pub is_resolved_here: bool,
}

/// An arbiter list that is away.
struct Away {
    /// The node that rows come from, and its function.
    source: *mut pg_sys::PlanState,
    function: pg_sys::ExecProcNodeMtd,
    root: *mut pg_sys::ResultRelInfo,
    list: *mut pg_sys::List,
}

thread_local! {
    /// Entries that an error left behind are void: `source` is looked for only
    /// after it was entered anew.
    static ARBITERS_AWAY: RefCell<Vec<Away>> = const { RefCell::new(Vec::new()) };
    /// With which command a statement began on a node.
    static BEGINNINGS: RefCell<Vec<(*mut pg_sys::EState, Placement, i32)>> =
        const { RefCell::new(Vec::new()) };
}

/// The clause for a leaf of `root`; puts the parent's arbiters away.
/// `has_one_row`: the statement writes a single row. `fires_triggers`: here, so that what is
/// done to each row has to be known here.
///
/// # Safety
/// The executor's pointers, from BeginForeignInsert; the plan has a conflict
/// action.
pub unsafe fn begin(
    node: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    root: *mut pg_sys::ResultRelInfo,
    there: Placement,
    has_one_row: bool,
    fires_triggers: bool,
) -> Result<Conflict, Error> {
    // SAFETY: per the contract; guarded.
    unsafe {
        let plan: *mut pg_sys::ModifyTable = (*node).ps.plan.cast();
        let updates = (*plan).onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_UPDATE;
        let target = (*(*node).resultRelInfo).ri_RangeTableIndex as i32;
        let mut parameters = Parameters::new();
        let relation = (*root).ri_RelationDesc;
        refuse_ambiguous_arbiters(&oids((*plan).arbiterIndexes), relation)?;
        // Transition tables hold inserted and updated rows apart.
        let is_told_apart = fires_triggers
            || !(*node).mt_transition_capture.is_null()
            || !(*node).mt_oc_transition_capture.is_null();
        // A value that is sent is computed first, whereas a sub-select is to run only if there is a conflict.
        let runs_sub_select = has_effects((*node).ps.state)
            && [(*plan).onConflictSet.cast(), (*plan).onConflictWhere.cast()]
                .into_iter()
                .any(|it| !pg_sys::pull_paramids(it).is_null());
        let sent = if updates
            && (is_told_apart || runs_sub_select || checks_conflicts((*info).ri_WithCheckOptions))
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
                on: noting_clause(
                    plan,
                    relation,
                    fires_triggers.then(|| alias_of((*info).ri_RelationDesc)),
                ),
                is_resolved_here: true,
                ..Conflict::default()
            },
        };
        if is_guarded {
            let beginning = beginning((*node).ps.state, there)?;
            conflict.parameters.push((pg_sys::INT4OID.to_u32(), Format::Binary));
            conflict.wire.extend(4i32.to_be_bytes());
            conflict.wire.extend(beginning.to_be_bytes());
        }
        put_arbiters_away(node, root);
        Ok(conflict)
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
    // SAFETY: guarded; an open index has a collation and an operator family for each key column.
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
    // SAFETY: guarded; the table is open.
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

    /// SAFETY: expressions of the node's plan without columns.
    unsafe fn evaluate(&mut self, node: *mut pg_sys::ModifyTableState, list: *mut pg_sys::List) {
        // SAFETY: the caller's; the evaluation is guarded like any call of the
        // server's functions.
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
fn beginning(estate: *mut pg_sys::EState, there: Placement) -> Result<i32, Error> {
    let known = BEGINNINGS.with_borrow(|all| {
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
    BEGINNINGS.with_borrow_mut(|all| all.push((estate, there, command)));
    Ok(command)
}

/// The statement of this executor state is over.
pub fn forget(estate: *mut pg_sys::EState) {
    // Also called when memory is given back: it raises nothing.
    let _ = BEGINNINGS.try_with(|all| {
        if let Ok(mut all) = all.try_borrow_mut() {
            all.retain(|(e, _, _)| *e != estate);
        }
    });
}

/// SAFETY: the executor's pointers.
unsafe fn put_arbiters_away(node: *mut pg_sys::ModifyTableState, root: *mut pg_sys::ResultRelInfo) {
    // SAFETY: the caller's: a running INSERT has a source of rows.
    unsafe {
        let list = (*root).ri_onConflictArbiterIndexes;
        if list.is_null() {
            return;
        }
        let source = (*node).ps.lefttree;
        let function = (*source).ExecProcNode;
        (*root).ri_onConflictArbiterIndexes = std::ptr::null_mut();
        (*source).ExecProcNode = Some(bring_arbiters_back);
        ARBITERS_AWAY.with_borrow_mut(|all| {
            all.retain(|away| away.source != source);
            all.push(Away { source, function, root, list });
        });
    }
}

/// In place of the source's own function, once. A plain-old frame.
unsafe extern "C-unwind" fn bring_arbiters_back(
    source: *mut pg_sys::PlanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: installed by `put_arbiters_away`, in the same execution of the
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

/// SAFETY: as above.
unsafe fn restore(source: *mut pg_sys::PlanState) -> pg_sys::ExecProcNodeMtd {
    let away = ARBITERS_AWAY.with_borrow_mut(|all| {
        let at = all.iter().position(|away| away.source == source)?;
        Some(all.swap_remove(at))
    })?;
    // SAFETY: the caller's.
    unsafe { (*away.root).ri_onConflictArbiterIndexes = away.list };
    away.function
}

/// `WCO_VIEW_CONFLICT_CHECK`, which only newer minor releases have: the row that is there must be in the view.
pub const VIEW_CONFLICT_CHECK: pg_sys::WCOKind::Type =
    pg_sys::WCOKind::WCO_RLS_MERGE_DELETE_CHECK + 1;

/// Whether a policy or a view looks at the row that is there, or at what becomes of it before it is written.
///
/// SAFETY: a list of WithCheckOption.
unsafe fn checks_conflicts(options: *mut pg_sys::List) -> bool {
    use pg_sys::WCOKind::{WCO_RLS_INSERT_CHECK, WCO_VIEW_CHECK};
    // SAFETY: the caller's.
    unsafe {
        cells::<pg_sys::WithCheckOption>(options)
            .any(|o| !matches!((*o).kind, WCO_VIEW_CHECK | WCO_RLS_INSERT_CHECK))
    }
}
