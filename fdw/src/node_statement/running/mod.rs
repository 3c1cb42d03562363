//! A fragment that is being run: the same request to each other node that holds partitions.
#![allow(unsafe_code)]

mod owners;

use std::ptr::null_mut;
use std::rc::Rc;

use cluster::NodeId;
use cluster::sharding::{Kept, Share, Steady};
use pg::Error;
use pg::attributes::attributes;
use pg::compat::copy_datum;
use pg::lists::cells;
use pg::strings::text_of;
use pg::walk::replace_in_tree;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, CustomScanState, NodeTag, PlanState};

use super::arrays::length;
use super::exchange;
use super::lists::LONG;
use super::plan_cache::{Plans, Ready};
use super::private::{Fragment, Writing};
use super::tables::partitions;
use crate::cluster_map;
use crate::nested::{self, Evaluation};
use crate::router::gather::FIRST;
use crate::scan::{Effects, Effort, Evaluated, FIRST_ROWS, ScanState, statement_writes};
use crate::session::{self, Statement, StatementSnapshot, Target};
use crate::types::{ColumnReader, ParameterWriter, RowReader};

/// The executor's node, extended by the fragment's state.
#[repr(C)]
pub struct NodesScan {
    /// The part that PostgreSQL knows.
    pub scan: CustomScanState,
    /// This node's share; null if it has none.
    pub here: *mut PlanState,
    /// Whether this node's share has returned its last row.
    pub is_done_here: bool,
    /// This node's share, if it was planned when the fragment began; otherwise null.
    pub nested: *mut pg_sys::QueryDesc,
    /// The execution state; null until the node has begun.
    pub running: *mut Running,
}

/// What the frame without destructors does next.
#[derive(Clone, Copy)]
pub enum Step {
    /// The nodes are at work.
    Ready,
    /// Evaluate the parameters, then step again.
    Evaluate(Evaluation),
    /// Plan this, hand it to [`Running::planned`], step again.
    Plan {
        /// A copy of the query, which the planner may change.
        query: *mut pg_sys::Query,
        /// Values to plan for, or to estimate by, or null.
        parameters: pg_sys::ParamListInfo,
        /// Whether the query reads only this node's partitions, and may return states of aggregates.
        is_share: bool,
    },
    /// Run this, hand its row to [`Running::gathered`], step again.
    Gather {
        /// The plan that [`Step::Plan`] asked for.
        planned: *mut pg_sys::PlannedStmt,
    },
    /// Start this node's share, then step again.
    StartHere {
        /// The plan that [`Step::Plan`] asked for.
        planned: *mut pg_sys::PlannedStmt,
        /// The values to run the plan with.
        parameters: pg_sys::ParamListInfo,
    },
}

/// The cache key of this node's share. Sources are cached under their indexes.
const SHARE: u64 = u64::MAX;

/// The request to one node.
struct Remote {
    node: NodeId,
    scan: Box<ScanState>,
}

/// State of one plan node.
pub struct Running {
    fragment: Fragment,
    /// The local node.
    here: Option<NodeId>,
    parameters: Evaluated,
    types: Vec<pg_sys::Oid>,
    /// What the statement sees of each node.
    snapshot: Rc<StatementSnapshot>,
    /// Several nodes write, one after the other.
    takes_turns: bool,
    is_evaluated: bool,
    /// The requests that may have more rows; the last one is being read.
    remotes: Vec<Remote>,
    /// The nodes that a statement which writes in order has yet to ask, in reverse order.
    waiting: Vec<(NodeId, Share)>,
    /// Columns of sources that have been read.
    columns: Vec<(pg_sys::Datum, bool)>,
    /// The number of sources that have been read.
    sources: usize,
    /// For each cut, the node of each row.
    owners: Vec<Vec<NodeId>>,
    /// The node of each value that the distribution column may have, `None` for NULL, if there is a list.
    listed: Vec<Option<NodeId>>,
    is_started: bool,
    /// This node's share has to be started.
    waits_for_share: bool,
    /// Whether the requests have their snapshots, and wait to be asked for rows.
    is_bound: bool,
    plans: Plans,
    /// The plans that this execution runs.
    in_use: Vec<Ready>,
    /// The node and the counts of requests and rows of each finished scan.
    past: Vec<(NodeId, u64, u64)>,
}

impl Running {
    /// Makes the state of a node; it lives in the query's context.
    ///
    /// # Safety
    /// `node` is being initialised by the executor.
    pub unsafe fn begin(node: *mut NodesScan) -> Result<(), Error> {
        // SAFETY: the executor's pointers are valid during this call. Dropping the state does no I/O.
        unsafe {
            let scan = &raw mut (*node).scan.ss;
            let plan: *mut pg_sys::CustomScan = (*scan).ps.plan.cast();
            // Rows of this node come as its plan makes them, the others' as values.
            (*scan).ps.scanopsset = true;
            (*scan).ps.scanopsfixed = false;
            pg_sys::ExecAssignScanProjectionInfoWithVarno(scan, pg_sys::INDEX_VAR);
            (*scan).ps.qual = pg_sys::ExecInitQual((*plan).scan.plan.qual, node.cast());
            let context = (*(*scan).ps.state).es_query_cxt;
            let expressions = (*plan).custom_exprs;
            let fragment = Fragment::from_list((*plan).custom_private);
            // The remote statement is prepared again when a table's definition changes.
            session::note_relations((*scan).ps.state, &fragment.tables);
            let snapshot = StatementSnapshot::of((*scan).ps.state);
            snapshot.add_scan();
            let state = Running {
                fragment,
                here: cluster_map::local_node()?,
                snapshot,
                takes_turns: false,
                parameters: Evaluated::unwritten(node.cast(), expressions, context),
                types: cells::<pg_sys::Node>(expressions).map(|e| pg_sys::exprType(e)).collect(),
                is_evaluated: false,
                remotes: Vec::new(),
                waiting: Vec::new(),
                columns: Vec::new(),
                sources: 0,
                owners: Vec::new(),
                listed: Vec::new(),
                is_started: false,
                waits_for_share: false,
                is_bound: false,
                plans: Plans::of(plan),
                in_use: Vec::new(),
                past: Vec::new(),
            };
            (*node).running = PgMemoryContexts::For(context).leak_and_drop_on_delete(state);
        }
        Ok(())
    }

    /// # Safety
    /// `node` went through [`Running::begin`].
    pub unsafe fn of<'a>(node: *mut NodesScan) -> &'a mut Running {
        // SAFETY: `node` went through `Running::begin`; the executor runs a node once at a time.
        unsafe { &mut *(*node).running }
    }

    /// Whether the other nodes have been asked for rows.
    pub fn is_started(&self) -> bool {
        self.is_started && !self.is_bound
    }

    /// Whether the nodes must take their snapshot when the statement begins: it writes, or other
    /// statements may before it ends.
    ///
    /// # Safety
    /// `estate` is the executor's.
    pub unsafe fn binds_ahead(&self, estate: *mut pg_sys::EState) -> bool {
        self.fragment.writing == Writing::No
            // SAFETY: `estate` belongs to the executor and outlives this call.
            && unsafe { statement_writes(estate) || session::belongs_to_cursor(estate) }
    }

    /// Sends the requests, once the parameters have been evaluated.
    ///
    /// # Safety
    /// `node` is this state's; its query's memory context is current.
    pub unsafe fn start(&mut self, node: *mut NodesScan) -> Result<Step, Error> {
        if !self.is_evaluated {
            self.is_evaluated = true;
            return Ok(Step::Evaluate(self.parameters.evaluation(self.types.len())));
        }
        if let Some(source) = self.fragment.sources.get(self.sources) {
            // SAFETY: the plan's own query; the executor's pointers.
            return Ok(unsafe { self.gather(*source, (*node).scan.ss.ps.state) });
        }
        if self.waits_for_share {
            // SAFETY: `node` is this state's; its query's memory context is current.
            return Ok(unsafe { self.start_here() });
        }
        for (value, column) in &self.fragment.gathered {
            let (datum, is_null) = self.columns[*column];
            // SAFETY: both arrays have an entry for each value.
            unsafe {
                *self.parameters.values.add(*value) = datum;
                *self.parameters.nulls.add(*value) = is_null;
            }
        }
        if self.is_bound {
            self.is_bound = false;
            for remote in &mut self.remotes {
                remote.scan.ask()?;
            }
            return Ok(Step::Ready);
        }
        if self.is_started {
            return Ok(Step::Ready);
        }
        self.is_started = true;
        // SAFETY: `node` is this state's; its query's memory context is current.
        unsafe {
            let estate = (*node).scan.ss.ps.state;
            self.is_bound = self.binds_ahead(estate);
            self.find_owners()?;
            let (mut shares, is_here) = self.shares()?;
            for (other, _) in &shares {
                session::announce(Target::Node(*other));
            }
            if self.fragment.writing == Writing::InOrder {
                self.take_snapshots(&shares, is_here)?;
                shares.reverse();
                self.waiting = std::mem::take(&mut shares);
            }
            let is_alone = self.is_alone(node);
            // `remotes` is read from its end.
            for (other, share) in shares.into_iter().rev() {
                let mut scan = Box::new(self.request(node, other, share));
                if self.is_bound {
                    scan.bind()?;
                } else if is_alone {
                    scan.start_alone()?;
                } else {
                    scan.start(None)?;
                }
                self.remotes.push(Remote { node: other, scan });
            }
            if is_here && !self.fragment.here.is_null() {
                self.waits_for_share = true;
                return Ok(self.start_here());
            }
        }
        Ok(Step::Ready)
    }

    /// Nodes that write in order take their snapshots first, if there are several.
    fn take_snapshots(&mut self, shares: &[(NodeId, Share)], is_here: bool) -> Result<(), Error> {
        self.takes_turns = shares.len() + usize::from(is_here) > 1;
        if !self.takes_turns {
            return Ok(());
        }
        shares.iter().for_each(|(node, _)| self.snapshot.want_first(*node));
        self.snapshot.take_first()
    }

    /// Has a source planned, or run.
    unsafe fn gather(&mut self, source: *mut pg_sys::Query, estate: *mut pg_sys::EState) -> Step {
        // SAFETY: `source` belongs to the plan that `estate` runs, and only a copy is changed.
        unsafe {
            if let Some(planned) = self.take_ready(self.sources as u64) {
                return Step::Gather { planned };
            }
            let (query, has_values) = with_values(source, &self.columns);
            if has_values {
                self.plans.keep_none();
            }
            let parameters = match self.plans.is_for_any() {
                true => null_mut(),
                false => (*estate).es_param_list_info,
            };
            Step::Plan { query, parameters, is_share: false }
        }
    }

    /// Has this node's share planned, or started.
    unsafe fn start_here(&mut self) -> Step {
        // SAFETY: the plan's own query, copied; the values have been evaluated.
        unsafe {
            let parameters = self.parameter_list(pg_sys::PARAM_FLAG_CONST);
            // A generic plan would assume that the lists are short.
            let is_kept = self.plans.has_ready() || !self.has_long_lists();
            if is_kept && let Some(planned) = self.take_ready(SHARE) {
                self.waits_for_share = false;
                return Step::StartHere { planned, parameters };
            }
            let query = pg_sys::copyObjectImpl(self.fragment.here.cast()).cast();
            // A generic plan is estimated with the values at hand.
            let parameters =
                if self.plans.is_for_any() { self.parameter_list(0) } else { parameters };
            Step::Plan { query, parameters, is_share: true }
        }
    }

    /// A plan that is there, for this execution to run.
    fn take_ready(&mut self, number: u64) -> Option<*mut pg_sys::PlannedStmt> {
        let ready = self.plans.find(number)?;
        let planned = ready.planned;
        self.in_use.push(ready);
        Some(planned)
    }

    /// Accepts the plan that [`Step::Plan`] asked for.
    ///
    /// # Safety
    /// `planned` was made for the last [`Step::Plan`].
    pub unsafe fn planned(&mut self, planned: *mut pg_sys::PlannedStmt) -> Result<(), Error> {
        let is_share = self.sources == self.fragment.sources.len();
        let excess = match is_share && !self.fragment.key.is_empty() {
            true => partitions(&self.fragment)?.0.max(1.0),
            false => 1.0,
        };
        // SAFETY: `planned` was made for the last `Step::Plan`.
        unsafe { self.plans.take(planned, excess) };
        Ok(())
    }

    /// Whether this node's share returns states of aggregates.
    pub fn has_states(&self) -> bool {
        self.fragment.has_states
    }

    /// Whether each node's few rows are all that the transaction wants of it.
    unsafe fn is_alone(&self, node: *mut NodesScan) -> bool {
        // SAFETY: the executor's pointers are valid during this call.
        unsafe {
            let scan = &(*node).scan.ss;
            let is_short = (*scan.ps.plan).plan_rows <= f64::from(FIRST_ROWS);
            let is_shared = self.fragment.writing != Writing::No || self.snapshot.is_shared();
            is_short && !is_shared && !self.is_bound && session::reads_alone(scan.ps.state)
        }
    }

    /// Takes the row of a source.
    ///
    /// # Safety
    /// The slot holds a row, or none; the query's memory context is current.
    pub unsafe fn gathered(&mut self, slot: *mut pg_sys::TupleTableSlot) {
        // SAFETY: the slot holds a row, or none; the query's memory context is current; values are copied.
        unsafe {
            self.sources += 1;
            pg_sys::slot_getallattrs(slot);
            for attribute in attributes((*slot).tts_tupleDescriptor) {
                let at = attribute.number as usize - 1;
                let is_null = *(*slot).tts_isnull.add(at);
                let (mut length, mut is_by_value) = (0, false);
                pg_sys::get_typlenbyval(attribute.type_oid, &mut length, &mut is_by_value);
                let value = match is_null {
                    true => pg_sys::Datum::from(0usize),
                    false => {
                        let value = *(*slot).tts_values.add(at);
                        copy_datum(value, is_by_value, length)
                    }
                };
                self.columns.push((value, is_null));
            }
        }
    }

    /// The values that are sent, for this node's share.
    fn parameter_list(&self, flags: u32) -> pg_sys::ParamListInfo {
        let types = &self.types[..self.fragment.sent];
        let all = (self.parameters.values, self.parameters.nulls);
        // SAFETY: both arrays have an entry for each value.
        unsafe {
            let (values, nulls) = self.here.map_or(all, |here| self.values_for(here));
            nested::parameters(types, values, nulls, flags)
        }
    }

    unsafe fn request(&self, node: *mut NodesScan, other: NodeId, share: Share) -> ScanState {
        // SAFETY: the executor's pointers are valid during this call; readers and writers live as long as the query.
        unsafe {
            let estate = (*node).scan.ss.ps.state;
            let context = (*estate).es_query_cxt;
            let descriptor = (*(*node).scan.ss.ss_ScanTupleSlot).tts_tupleDescriptor;
            let natts = (*descriptor).natts as usize;
            let columns = attributes(descriptor)
                .iter()
                .map(|a| (i32::from(a.number), ColumnReader::new(a.type_oid, a.typmod, context)))
                .collect();
            let rows = RowReader::of(columns, natts, context);
            let sent = self.types.iter().take(self.fragment.sent);
            let writers: Vec<ParameterWriter> =
                sent.map(|kind| ParameterWriter::new(*kind, context)).collect();
            // A generic plan would assume that the lists are short.
            let is_kept = !self.has_long_lists() && !self.fragment.is_once;
            let text: &[u8] = if is_kept { &self.fragment.sql } else { self.sql() };
            let statement = Statement {
                sql: [share.to_string().as_bytes(), text].concat().into(),
                types: writers.iter().map(ParameterWriter::type_oid).collect(),
                parameter_formats: writers.iter().map(|w| w.format().code()).collect(),
                result_formats: rows.formats().into(),
                is_kept,
            };
            let (values, nulls) = self.values_for(other);
            let parameters =
                Evaluated { writers, wire: Vec::new(), values, nulls, ..self.parameters };
            let writes = self.fragment.writing != Writing::No;
            let effects = Effects { may_lock: writes, writes };
            let mut scan = ScanState::on_node(other, statement, rows, parameters, effects);
            scan.read_with(self.snapshot.clone());
            scan.overlook_nested_writes(estate);
            if self.takes_turns {
                scan.change_as_of_start();
            }
            scan
        }
    }

    /// Whether arrays with many values are sent.
    fn has_long_lists(&self) -> bool {
        let Evaluated { values, nulls, .. } = self.parameters;
        let sent = self.types.iter().take(self.fragment.sent).enumerate();
        // SAFETY: arrays of an entry for each value, which have been evaluated.
        sent.into_iter().any(|(at, kind)| unsafe {
            pg_sys::get_element_type(*kind) != pg_sys::InvalidOid
                && !*nulls.add(at)
                && length(*values.add(at)) > LONG
        })
    }

    /// Whether rows of this node are wanted now, if there are any left. Nodes that write in order do
    /// so by their ids.
    pub fn is_turn_of_this_node(&self) -> bool {
        let comes_first = |other: NodeId| Some(other) < self.here;
        self.fragment.writing != Writing::InOrder
            || !(self.remotes.iter().any(|remote| comes_first(remote.node))
                || self.waiting.iter().any(|(other, _)| comes_first(*other)))
    }

    /// Puts the next row of another node into the scan's slot. The slot is left empty when this node's turn has come,
    /// and when all nodes have finished.
    ///
    /// # Safety
    /// `node` is this state's; its query's memory context is current.
    pub unsafe fn fetch(&mut self, node: *mut NodesScan) -> Result<(), Error> {
        // SAFETY: `node` is this state's; its query's memory context is current.
        unsafe {
            let slot = (*node).scan.ss.ss_ScanTupleSlot;
            let was_turn = self.is_turn_of_this_node();
            loop {
                if self.remotes.is_empty()
                    && let Some((other, share)) = self.waiting.pop()
                {
                    let mut scan = Box::new(self.request(node, other, share));
                    scan.start(None)?;
                    self.remotes.push(Remote { node: other, scan });
                }
                let Some(remote) = self.remotes.last_mut() else { break };
                remote.scan.fill(slot)?;
                let is_row = (*slot).tts_flags as u32 & pg_sys::TTS_FLAG_EMPTY == 0;
                self.count(node, is_row);
                if is_row {
                    return Ok(());
                }
                self.end_last();
                if !was_turn && self.is_turn_of_this_node() {
                    break;
                }
            }
            pg_sys::ExecClearTuple(slot);
        }
        Ok(())
    }

    /// Counts what a node has changed.
    unsafe fn count(&mut self, node: *mut NodesScan, is_row: bool) {
        let Some(remote) = self.remotes.last_mut() else { return };
        // SAFETY: the executor's pointers are valid during this call.
        unsafe {
            let estate = (*node).scan.ss.ps.state;
            let whole = (*estate).es_plannedstmt;
            if self.fragment.writing != Writing::No && (*whole).canSetTag {
                (*estate).es_processed += match (*whole).hasReturning {
                    true => u64::from(is_row),
                    false => remote.scan.take_affected(),
                };
            }
        }
    }

    fn end_last(&mut self) {
        if let Some(mut remote) = self.remotes.pop() {
            let (requests, rows) = counts(remote.scan.effort());
            remote.scan.end();
            self.past.push((remote.node, requests, rows));
        }
    }

    /// Closes what is open on other nodes, and has them delete their exchanged rows.
    pub fn end(&mut self) -> Result<(), Error> {
        let unfinished: Vec<NodeId> = self.remotes.iter().map(|remote| remote.node).collect();
        while !self.remotes.is_empty() {
            self.end_last();
        }
        if !self.fragment.exchanged.is_empty()
            && let Some((name, false)) = self.columns.first()
        {
            // After a LIMIT some nodes are still at work, and read the files of the others. Each
            // answers this query when it has stopped; only then may any file go.
            for node in unfinished {
                session::for_node(node)?.query("SELECT", &[])?;
            }
            // SAFETY: the source has returned a text that is not NULL.
            exchange::end(&unsafe { text_of(pg_sys::text_to_cstring(name.cast_mut_ptr())) })?;
        }
        self.waiting.clear();
        self.columns.clear();
        self.sources = 0;
        self.owners.clear();
        self.listed.clear();
        self.is_started = false;
        self.waits_for_share = false;
        self.is_bound = false;
        self.is_evaluated = false;
        self.plans.drop_ready();
        self.in_use.clear();
        Ok(())
    }

    /// The SQL that is sent to the nodes.
    pub fn sql(&self) -> &[u8] {
        Steady::skip(&self.fragment.sql)
    }

    /// The names of the exchanged tables and, once known, the number of their rows and of those sent to another node.
    pub fn exchanged(&self) -> Option<(String, Option<(u64, u64)>)> {
        let tables = &self.fragment.exchanged;
        let names = tables.iter().map(|table| String::from_utf8_lossy(&table.name));
        let names = names.collect::<Vec<_>>().join(", ");
        let (mut all, mut travelled) = (0, 0);
        for table in tables {
            let Some((kept, is_null)) = self.columns.get(table.column) else {
                return Some((names, None));
            };
            if *is_null {
                continue;
            }
            // SAFETY: the source has returned a text that is not NULL.
            let kept = unsafe { text_of(pg_sys::text_to_cstring(kept.cast_mut_ptr())) };
            for kept in Kept::parse_all(&kept).unwrap_or_default() {
                let rows: u64 = kept.parts.iter().map(|(_, rows)| rows).sum();
                all += rows;
                travelled += rows - kept.rows_for(kept.node);
            }
        }
        (!tables.is_empty()).then_some((names, Some((all, travelled))))
    }

    /// Requests and rows so far, of all other nodes.
    pub fn effort(&self) -> (u64, u64) {
        let now = self.remotes.iter().map(|remote| counts(remote.scan.effort()));
        let past = self.past.iter().map(|(_, requests, rows)| (*requests, *rows));
        now.chain(past).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }
}

/// A copy of a source with what earlier ones have returned, and whether it reads any of that.
unsafe fn with_values(
    source: *mut pg_sys::Query,
    columns: &[(pg_sys::Datum, bool)],
) -> (*mut pg_sys::Query, bool) {
    let mut is_read = false;
    // SAFETY: `source` is a valid query, and the cast follows the tag.
    let copy = unsafe {
        replace_in_tree(source, &mut |node, tag| {
            let parameter = (tag == NodeTag::T_Param).then(|| &*node.cast::<pg_sys::Param>())?;
            let (value, is_null) = columns[usize::try_from(parameter.paramid - FIRST).ok()?];
            is_read = true;
            let (mut length, mut is_by_value) = (0, false);
            pg_sys::get_typlenbyval(parameter.paramtype, &mut length, &mut is_by_value);
            let (kind, collation, length) =
                (parameter.paramtype, parameter.paramcollid, length.into());
            Some(pg_sys::makeConst(kind, -1, collation, length, value, is_null, is_by_value).cast())
        })
    };
    (copy, is_read)
}

fn counts(effort: &Effort) -> (u64, u64) {
    (effort.requests(), effort.rows())
}
