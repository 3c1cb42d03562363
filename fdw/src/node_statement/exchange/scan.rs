//! The plan node in place of `shardman.exchanged(…)`.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::sharding::{Exchange, Kept};
use pg::compat::raw;
use pg::lists::{self, cells, entry_at, int_list, ints, list_of};
use pg::nodes::make_node;
use pg::strings::text_of;
use pg::{Error, Report, callback};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, CustomExecMethods, CustomPath, CustomPathMethods, CustomScan, CustomScanMethods,
    CustomScanState, EState, ExprState, List, Node, NodeTag, Plan, PlannerInfo, RTEKind,
    RangeTblEntry, RangeTblFunction, RelOptInfo, ScanState, TupleTableSlot,
};

use super::estimate::{self, Estimate};
use super::fetch::Incoming;
use super::functions;
use crate::custom_scan::{
    Calls, Methods, exec_methods, new_state, next_row, register, restart, scan_methods,
    set_only_path,
};
use crate::{cluster_map, nested};

/// What it costs to have another node send its part.
const REQUEST_COST: f64 = 10.0;
/// The cost of transferring a row, as a multiple of `cpu_tuple_cost`.
const TRANSFER: f64 = 1.5;

static PATH_METHODS: Methods<CustomPathMethods> = Methods(CustomPathMethods {
    CustomName: c"Exchange".as_ptr(),
    PlanCustomPath: Some(plan),
    ReparameterizeCustomPathByChild: None,
});

static SCAN_METHODS: Methods<CustomScanMethods> = scan_methods(c"Exchange", create);

static EXEC_METHODS: Methods<CustomExecMethods> =
    exec_methods(c"Exchange", Calls { begin, execute, end, rescan, explain });

/// Registers the plan node; called once, at load.
pub fn init() {
    register(&SCAN_METHODS);
    estimate::init();
}

/// The call in an entry of the range table that reads exchanged rows.
unsafe fn call_in(entry: *const RangeTblEntry) -> Option<*mut RangeTblFunction> {
    // SAFETY: a valid entry; casts follow the tags.
    unsafe {
        if (*entry).rtekind != RTEKind::RTE_FUNCTION {
            return None;
        }
        let item = cells::<RangeTblFunction>((*entry).functions).next()?;
        let call: *mut pg_sys::FuncExpr = (*item).funcexpr.cast();
        let is_call = (*(*item).funcexpr).type_ == NodeTag::T_FuncExpr;
        (is_call && functions::is_exchanged((*call).funcid)).then_some(item)
    }
}

/// What is known of the rows that an entry of the range table reads, if they are exchanged.
///
/// # Safety
/// `entry` is a valid range table entry.
pub unsafe fn estimate_in(entry: *const RangeTblEntry) -> Option<Estimate> {
    // SAFETY: `entry` is a valid range table entry; the cast follows the tag.
    unsafe {
        let call: *mut pg_sys::FuncExpr = (*call_in(entry)?).funcexpr.cast();
        known_text(cells((*call).args).last()?).map(|text| Estimate::parse(&text))
    }
}

/// An argument that is known when the statement is planned.
unsafe fn known_text(argument: *mut Node) -> Option<String> {
    // SAFETY: a valid expression; the cast follows the tag.
    unsafe {
        let constant: *mut pg_sys::Const = argument.cast();
        let is_known = (*argument).type_ == NodeTag::T_Const && !(*constant).constisnull;
        is_known.then(|| text_of(pg_sys::text_to_cstring((*constant).constvalue.cast_mut_ptr())))
    }
}

/// Has an entry that reads exchanged rows read by this plan node.
///
/// # Safety
/// The pointers are the planner's, for a function entry.
pub unsafe fn add_path(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    entry: *mut RangeTblEntry,
) -> Result<(), Error> {
    // SAFETY: the pointers are the planner's, for a function entry; new nodes are allocated here.
    unsafe {
        let Some(item) = call_in(entry) else { return Ok(()) };
        let call: *mut pg_sys::FuncExpr = (*item).funcexpr.cast();
        let arguments: Vec<*mut Node> = cells((*call).args).collect();
        let [_, _, kept, estimate] = arguments[..] else {
            return Err(Report::internal("exchanged rows are asked for wrongly").into());
        };
        let here = cluster_map::local_node()?;
        let kept = known_text(kept).and_then(|kept| Kept::parse_all(&kept));
        let counted = kept
            .zip(here)
            .map(|(kept, here)| kept.iter().map(|kept| kept.rows_for(here)).sum::<u64>() as f64);
        let estimated = known_text(estimate).map(|text| Estimate::parse(&text).rows);
        let rows = pg_sys::clamp_row_est(counted.or(estimated).unwrap_or(1000.0));
        let left = if (*rel).tuples > 0.0 { (*rel).rows / (*rel).tuples } else { 1.0 };
        (*rel).tuples = rows;
        (*rel).rows = pg_sys::clamp_row_est(rows * left);
        let conditions = (*rel).baserestrictcost;
        let each = (1.0 + TRANSFER) * pg_sys::cpu_tuple_cost + conditions.per_tuple;
        set_only_path(root, rel, &PATH_METHODS, |custom| {
            custom.path.startup_cost = REQUEST_COST + conditions.startup;
            custom.path.total_cost = custom.path.startup_cost + rows * each;
        });
        Ok(())
    }
}

/// Turns an exchange's path into a plan node; a frame without destructors.
unsafe extern "C-unwind" fn plan(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: *mut CustomPath,
    target_list: *mut List,
    clauses: *mut List,
    _children: *mut List,
) -> *mut Plan {
    // SAFETY: called by the planner with a path of `add_path`; no destructor is live here.
    unsafe { callback(|| make_plan(root, rel, path, target_list, clauses)) }
}

unsafe fn make_plan(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: *mut CustomPath,
    target_list: *mut List,
    clauses: *mut List,
) -> Result<*mut Plan, Error> {
    // SAFETY: the planner's pointers outlive this call; new nodes are allocated here.
    unsafe {
        let index = (*rel).relid as i32;
        let entry = entry_at((*(*root).parse).rtable, index);
        let Some(item) = call_in(entry) else {
            return Err(
                Report::internal("exchanged rows are planned without their function").into()
            );
        };
        let call: *mut pg_sys::FuncExpr = (*item).funcexpr.cast();
        let mut arguments = cells::<Node>((*call).args);
        let (exchange, table) = (arguments.next(), arguments.next());
        let table = table.map_or(0, |table| (*table.cast::<pg_sys::Const>()).constvalue.value());
        let scan: *mut CustomScan = make_node(NodeTag::T_CustomScan);
        (*scan).scan.plan.targetlist = target_list;
        (*scan).scan.plan.qual = pg_sys::extract_actual_clauses(clauses, false);
        (*scan).flags = (*path).flags;
        (*scan).custom_exprs = list_of(exchange.into_iter().chain(arguments.next()));
        (*scan).custom_private = list_of([int_list(&[table as i32])]);
        let types = lists::oids((*item).funccoltypes);
        let collations = lists::oids((*item).funccolcollations);
        let modifiers = ints((*item).funccoltypmods);
        let columns = (1i16..).zip(types).zip(collations).zip(modifiers);
        (*scan).custom_scan_tlist =
            list_of(columns.map(|(((number, kind), collation), modifier)| {
                let column = pg_sys::makeVar(index, number, kind, modifier, collation, 0);
                pg_sys::makeTargetEntry(column.cast(), number, null_mut(), false)
            }));
        (*scan).methods = &raw const SCAN_METHODS.0;
        Ok(scan.cast())
    }
}

/// The executor's node, extended by the exchange's state.
#[repr(C)]
struct ExchangeScan {
    scan: CustomScanState,
    /// The expressions for the exchange and for what the nodes keep.
    expressions: [*mut ExprState; 2],
    values: [pg_sys::Datum; 2],
    nulls: [bool; 2],
    /// The slot for incoming rows.
    slot: *mut TupleTableSlot,
    /// The nesting level of the transaction that it belongs to: cursors go on after savepoints.
    level: i32,
    /// The incoming rows; null until the node has begun.
    incoming: *mut Option<Incoming>,
}

unsafe extern "C-unwind" fn create(_plan: *mut CustomScan) -> *mut Node {
    // SAFETY: called by the executor; the state begins with the executor's own, and is made of
    // numbers and pointers.
    unsafe { callback(|| Ok(new_state::<ExchangeScan>(&EXEC_METHODS))) }
}

unsafe extern "C-unwind" fn begin(node: *mut CustomScanState, estate: *mut EState, _flags: i32) {
    let node: *mut ExchangeScan = node.cast();
    // SAFETY: called by the executor with a node of `create`; no destructor is live in this frame.
    unsafe {
        callback(|| {
            (*node).level = pg_sys::GetCurrentTransactionNestLevel();
            let scan = &raw mut (*node).scan.ss;
            let plan: *mut CustomScan = (*scan).ps.plan.cast();
            let kind = &raw const pg_sys::TTSOpsMinimalTuple;
            (*scan).ps.scanops = kind;
            (*scan).ps.scanopsset = true;
            (*scan).ps.scanopsfixed = true;
            pg_sys::ExecAssignScanProjectionInfoWithVarno(scan, pg_sys::INDEX_VAR);
            (*scan).ps.qual = pg_sys::ExecInitQual((*plan).scan.plan.qual, node.cast());
            let descriptor = (*(*scan).ss_ScanTupleSlot).tts_tupleDescriptor;
            (*node).slot = pg_sys::ExecInitExtraTupleSlot(estate, descriptor, kind);
            for (place, value) in (*node).expressions.iter_mut().zip(cells((*plan).custom_exprs)) {
                *place = pg_sys::ExecInitExpr(value, node.cast());
            }
            let none: Option<Incoming> = None;
            (*node).incoming =
                PgMemoryContexts::For((*estate).es_query_cxt).leak_and_drop_on_delete(none);
            Ok(())
        });
    }
}

unsafe extern "C-unwind" fn execute(node: *mut CustomScanState) -> *mut TupleTableSlot {
    // SAFETY: called by the executor after `begin`; there is nothing to recheck.
    unsafe { next_row(node, next) }
}

unsafe extern "C-unwind" fn next(node: *mut ScanState) -> *mut TupleTableSlot {
    let node: *mut ExchangeScan = node.cast();
    // SAFETY: the executor's pointers are valid during this call; no destructor is live in this frame.
    unsafe {
        loop {
            if let Some(incoming) = &mut *(*node).incoming {
                let row = incoming.next();
                if !row.is_null() {
                    return raw::ExecStoreMinimalTuple(row, (*node).slot, false);
                }
            } else {
                let evaluation = nested::Evaluation {
                    expressions: (&raw mut (*node).expressions).cast(),
                    values: (&raw mut (*node).values).cast(),
                    nulls: (&raw mut (*node).nulls).cast(),
                    count: 2,
                };
                nested::evaluate(evaluation, (*node).scan.ss.ps.ps_ExprContext);
            }
            if !callback(|| advance(node)) {
                return (*node).slot;
            }
        }
    }
}

unsafe fn advance(node: *mut ExchangeScan) -> Result<bool, Error> {
    // SAFETY: the executor's pointers are valid during this call; the arguments have been evaluated.
    unsafe {
        // The next block takes the place of the row that was returned last.
        pg_sys::ExecClearTuple((*node).slot);
        let incoming = &mut *(*node).incoming;
        if incoming.is_none() {
            let text = |at: usize| {
                let value = (*node).values[at];
                (!(*node).nulls[at]).then(|| text_of(pg_sys::text_to_cstring(value.cast_mut_ptr())))
            };
            let wrong = || Report::internal("exchanged rows are asked for wrongly");
            let exchange = text(0).and_then(|text| Exchange::parse(&text)).ok_or_else(wrong)?;
            let kept = Kept::parse_all(&text(1).unwrap_or_default()).ok_or_else(wrong)?;
            let plan: *mut CustomScan = (*node).scan.ss.ps.plan.cast();
            let table = cells::<List>((*plan).custom_private).next().map(|list| ints(list));
            let table = table.and_then(|numbers| numbers.first().copied()).unwrap_or_default();
            let context = (*(*node).scan.ss.ps.state).es_query_cxt;
            *incoming = Some(Incoming::ask(&exchange, table, &kept, context, (*node).level)?);
        }
        match incoming {
            Some(incoming) => incoming.advance(),
            None => Ok(false),
        }
    }
}

/// Stops reading the incoming rows.
unsafe fn stop(node: *mut ExchangeScan) {
    // SAFETY: the executor's pointers are valid during this call.
    unsafe {
        if let Some(mut incoming) = (*node).incoming.as_mut().and_then(Option::take) {
            incoming.end();
        }
    }
}

unsafe extern "C-unwind" fn end(node: *mut CustomScanState) {
    // SAFETY: called by the executor after `begin`; no destructor in this frame.
    unsafe {
        callback(|| {
            stop(node.cast());
            Ok(())
        });
    }
}

unsafe extern "C-unwind" fn rescan(node: *mut CustomScanState) {
    // SAFETY: the executor has begun `node`, and no destructor is live in this frame.
    unsafe {
        callback(|| {
            let node: *mut ExchangeScan = node.cast();
            pg_sys::ExecClearTuple((*node).slot);
            stop(node);
            Ok(())
        });
        restart(node);
    }
}

/// Adds nothing to EXPLAIN: the node's columns describe it.
unsafe extern "C-unwind" fn explain(
    _node: *mut CustomScanState,
    _ancestors: *mut List,
    _es: *mut pg_sys::ExplainState,
) {
}
