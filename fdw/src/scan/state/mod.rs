//! A running scan: a statement, its parameters and the portal that brings its
//! rows.
#![allow(unsafe_code)]

mod sending;

use std::rc::Rc;

use cluster::NodeId;
use pg::attributes::{Attribute, attributes};
use pg::lists::cells;
use pg::tuples::{SystemColumns, form_tuple};
use pg::{Error, memory};
use pgrx::{PgMemoryContexts, pg_sys};

use super::ScanPrivate;
use super::effort::Effort;
use super::evaluated::Evaluated;
use super::merge_append::Together;
use super::rescans::may_be_rescanned;
use super::run::{Run, not_running};
use super::timing::{Timing, snapshot_timing};
use crate::nested::Evaluation;
use crate::placement::Placement;
use crate::session::{self, Autocommit, Statement, StatementSnapshot, Target};
use crate::transport::RowBuffer;
use crate::types::{ColumnReaders, ParameterWriter, RowReader};

/// What the caller's frame does next.
#[derive(Clone, Copy)]
pub enum Step {
    /// The scan slot holds the row, or is empty at the end.
    Slot,
    /// Evaluate the parameters of this scan or another one, in its context, then step again.
    Evaluate(Evaluation, *mut pg_sys::ExprContext),
}

/// What a statement does on the remote server besides returning rows.
#[derive(Clone, Copy)]
pub struct Effects {
    /// The statement may lock rows.
    pub may_lock: bool,
    /// The statement changes rows.
    pub writes: bool,
}

/// State of one scan node.
pub struct ScanState {
    relations: Vec<pg_sys::Oid>,
    /// The node that runs the statement, if that does not follow from the relations.
    node: Option<NodeId>,
    user: pg_sys::Oid,
    statement: Statement,
    rows: RowReader,
    needs_heap_tuples: bool,
    /// The statement may lock rows there.
    may_lock: bool,
    /// The statement is a direct modification, and not a SELECT.
    writes: bool,
    fetch_size: i32,
    parameters: Evaluated,
    /// All rows of a pass are kept for the next one.
    keeps_rows: bool,
    /// The scan runs under an asynchronous Append.
    is_async: bool,
    /// The remote snapshot, which the scan shares with the rest of the local statement.
    snapshot: Option<Rc<StatementSnapshot>>,
    /// The statement writes, and finds its rows with `snapshot`, too.
    changes_as_of_start: bool,
    /// The scans that are to be asked together with this one.
    together: Option<Rc<Together>>,
    pub(super) run: Option<Run>,
    effort: Rc<Effort>,
}

impl ScanState {
    /// Makes the state of a node; it lives in the query's context.
    ///
    /// # Safety
    /// `node` is being initialised by the executor.
    pub unsafe fn begin(node: *mut pg_sys::ForeignScanState) -> Result<(), Error> {
        // SAFETY: `node` is being initialised for a plan of this wrapper. The state is dropped with the query's
        // context, and dropping it does no I/O.
        unsafe {
            let plan: *mut pg_sys::ForeignScan = (*node).ss.ps.plan.cast();
            let estate = (*node).ss.ps.state;
            let context = (*estate).es_query_cxt;
            let private = ScanPrivate::from_list((*plan).fdw_private);
            session::note_relations(estate, &private.relations);
            // A grouped relation has no descriptor other than that of the scan slot.
            let descriptor = (*(*node).ss.ss_ScanTupleSlot).tts_tupleDescriptor;
            let mut attributes = attributes(descriptor);
            name_row_types(estate, plan, &mut attributes);
            let natts = (*descriptor).natts as usize;
            let from = Placement::of(private.relations[0])?;
            let rows = RowReader::new(from, &attributes, &private.columns, natts, context);
            let parameters = Evaluated::new(node, (*plan).fdw_exprs, context);
            let user = match private.user {
                pg_sys::InvalidOid => pg_sys::GetUserId(),
                user => user,
            };
            let statement = Statement {
                sql: private.sql.as_slice().into(),
                types: parameters.writers.iter().map(ParameterWriter::type_oid).collect(),
                parameter_formats: parameters.writers.iter().map(|w| w.format().code()).collect(),
                result_formats: rows.formats().into(),
                is_kept: true,
            };
            let statement_here = (*estate).es_plannedstmt;
            let may_lock = (*statement_here).commandType != pg_sys::CmdType::CMD_SELECT
                || (*statement_here).hasModifyingCTE
                || !(*statement_here).rowMarks.is_null();
            let mut state = ScanState {
                may_lock,
                writes: (*plan).operation != pg_sys::CmdType::CMD_SELECT,
                relations: private.relations,
                node: None,
                user,
                statement,
                rows,
                needs_heap_tuples: private.needs_heap_tuples,
                fetch_size: private.fetch_size,
                parameters,
                keeps_rows: false,
                is_async: (*node).ss.ps.async_capable,
                snapshot: Some(StatementSnapshot::of(estate)),
                changes_as_of_start: false,
                together: Together::join(node),
                run: None,
                effort: Rc::default(),
            };
            if let Some(snapshot) = &state.snapshot {
                snapshot.add_scan();
            }
            if state.is_async || state.together.is_some() {
                session::announce(Placement::of_all(&state.relations)?.target(user));
            }
            state.time_snapshot(snapshot_timing(node))?;
            if !state.writes && (statement_writes(estate) || session::belongs_to_cursor(estate)) {
                if !state.parameters.writers.is_empty() {
                    // It cannot be bound ahead, and may get its values only after a wait for a lock or for the client.
                    state.time_snapshot(Timing::First)?;
                }
                state.keeps_rows = may_be_rescanned(statement_here, (*plan).scan.plan.plan_node_id);
                session::ahead_of_run(estate, || state.bind_ahead())?;
            }
            let mut home = PgMemoryContexts::For(context);
            (*node).fdw_state = home.leak_and_drop_on_delete(state).cast();
        }
        Ok(())
    }

    fn time_snapshot(&mut self, timing: Timing) -> Result<(), Error> {
        let Some(snapshot) = &self.snapshot else { return Ok(()) };
        match timing {
            Timing::WhenAsked => {}
            Timing::BeforeWrites => snapshot.use_later(),
            Timing::First => {
                if let Target::Node(node) = self.target()? {
                    snapshot.want_first(node);
                    self.changes_as_of_start = self.writes;
                }
            }
        }
        Ok(())
    }

    /// Has a statement that writes find its rows with the snapshot that it reads with.
    pub fn change_as_of_start(&mut self) {
        self.changes_as_of_start = true;
    }

    /// Has a modification that is about to be sent find its rows with the statement's snapshot, if the statement's
    /// triggers or functions have written.
    ///
    /// # Safety
    /// `estate` runs that statement.
    pub unsafe fn overlook_nested_writes(&mut self, estate: *const pg_sys::EState) {
        // A statement in which that can happen has had its snapshot taken before they wrote.
        let is_kept = self.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_used_later());
        // SAFETY: the statement writes, since this part of it does.
        self.changes_as_of_start |=
            self.writes && is_kept && unsafe { session::has_nested_writes(estate) };
    }

    /// The state of a statement that another plan node runs; to be started and
    /// filled by that node. `relations` are the tables it names, all in one place.
    pub fn of_statement(
        statement: Statement,
        relations: Vec<pg_sys::Oid>,
        rows: RowReader,
        parameters: Evaluated,
        effects: Effects,
    ) -> ScanState {
        ScanState {
            may_lock: effects.may_lock,
            writes: effects.writes,
            relations,
            node: None,
            user: pg_sys::InvalidOid,
            statement,
            rows,
            needs_heap_tuples: false,
            fetch_size: 0,
            parameters,
            keeps_rows: false,
            is_async: false,
            snapshot: None,
            changes_as_of_start: false,
            together: None,
            run: None,
            effort: Rc::default(),
        }
    }

    /// Reads with the snapshot of a running statement.
    ///
    /// # Safety
    /// `estate` is the executor's and outlives this.
    pub unsafe fn read_as(&mut self, estate: *const pg_sys::EState) {
        // SAFETY: `estate` belongs to a running statement and outlives this scan.
        let snapshot = unsafe { StatementSnapshot::of(estate) };
        snapshot.add_scan();
        self.read_with(snapshot);
    }

    /// Reads with a snapshot that has already counted this scan.
    pub fn read_with(&mut self, snapshot: Rc<StatementSnapshot>) {
        self.snapshot = Some(snapshot);
    }

    /// Creates the state of a statement that a node runs over its own partitions.
    pub fn on_node(
        node: NodeId,
        statement: Statement,
        rows: RowReader,
        parameters: Evaluated,
        effects: Effects,
    ) -> ScanState {
        let state = ScanState::of_statement(statement, Vec::new(), rows, parameters, effects);
        ScanState { node: Some(node), ..state }
    }

    fn target(&self) -> Result<Target, Error> {
        match self.node {
            Some(node) => Ok(Target::Node(node)),
            None => Ok(Placement::of_all(&self.relations)?.target(self.user)),
        }
    }

    /// Asks for the first rows of a portal that is bound.
    pub fn ask(&mut self) -> Result<(), Error> {
        if let Some(run) = &mut self.run
            && run.pending.is_none()
        {
            run.pending = Some(run.ask(run.next_size(self.fetch_size))?);
        }
        Ok(())
    }

    /// # Safety
    /// `node` went through [`ScanState::begin`].
    pub unsafe fn of<'a>(node: *mut pg_sys::ForeignScanState) -> &'a mut ScanState {
        // SAFETY: `begin` has stored a `ScanState` there, and the executor does not re-enter a node.
        unsafe { &mut *(*node).fdw_state.cast::<ScanState>() }
    }

    /// Goes on until a row is in the slot, the end is reached, or parameters
    /// are to be evaluated.
    ///
    /// # Safety
    /// `node` is the running scan that owns this state.
    pub unsafe fn step(&mut self, node: *mut pg_sys::ForeignScanState) -> Result<Step, Error> {
        if self.waits_to_ask() {
            // SAFETY: `node` is the running scan that owns this state.
            if let Some(evaluate) = unsafe { self.ask_together(node)? } {
                return Ok(evaluate);
            }
        }
        if self.run.is_none() {
            // SAFETY: `node` is the running scan that owns this state.
            if let Some(evaluate) = unsafe { self.needs_values(node) } {
                return Ok(evaluate);
            }
            // SAFETY: `node` is running, and the calling frame has evaluated the parameters.
            unsafe {
                self.overlook_nested_writes((*node).ss.ps.state);
                let autocommit = self.autocommit_kind(node);
                self.start(autocommit)?;
            }
        }
        // SAFETY: the scan slot belongs to the node.
        unsafe { self.fill((*node).ss.ss_ScanTupleSlot)? };
        Ok(Step::Slot)
    }

    /// Sends the statement, in remote autocommit if `autocommit` is given and that is possible.
    ///
    /// # Safety
    /// The parameters have been evaluated and still live.
    pub unsafe fn start(&mut self, autocommit: Option<Autocommit>) -> Result<(), Error> {
        // SAFETY: the parameters have been evaluated, and their values are still valid.
        unsafe { self.parameters.encode() };
        let run = autocommit.map_or(Ok(None), |autocommit| self.run_autocommit(autocommit))?;
        self.run = Some(match run {
            Some(run) => run,
            None => self.open()?,
        });
        Ok(())
    }

    /// Sends the statement in remote autocommit if possible, without waiting for the reply.
    ///
    /// # Safety
    /// The parameter values are valid. The statement only reads, and nothing else reads in this transaction.
    pub unsafe fn start_alone(&mut self) -> Result<(), Error> {
        // SAFETY: the parameters have been evaluated, and their values are still valid.
        unsafe { self.parameters.encode() };
        session::open_announced()?;
        let slot = session::acquire(self.target()?)?;
        let asked = slot.send_autocommit(&self.request("", self.first_rows()))?;
        self.run = Some(match asked {
            None => self.open()?,
            Some((ticket, owner)) => Run {
                slot,
                owner,
                portal: String::new(),
                style: self.statement.style(),
                bound: None,
                pending: Some(ticket),
                waiting: None,
                chunk: RowBuffer::default(),
                position: 0,
                chunks: 0,
                is_single: true,
                is_exhausted: false,
                affected: 0,
                effort: self.effort.clone(),
            },
        });
        Ok(())
    }

    /// Has the portal bound, to see what is there now, without asking for rows. The
    /// parameters have been evaluated.
    ///
    /// # Safety
    /// The parameters have been evaluated and still live.
    pub unsafe fn bind(&mut self) -> Result<(), Error> {
        // SAFETY: the parameters have been evaluated, and their values are still valid.
        unsafe { self.parameters.encode() };
        self.run = Some(self.bound_run()?);
        Ok(())
    }

    /// Puts the next row into `slot`, or leaves it empty at the end; in async mode
    /// also if it has not come.
    ///
    /// # Safety
    /// The scan was started; the slot has its columns.
    pub unsafe fn fill(&mut self, slot: *mut pg_sys::TupleTableSlot) -> Result<(), Error> {
        let Some(run) = &mut self.run else { return Err(not_running()) };
        loop {
            if let Some(body) = run.chunk.next_row(&mut run.position) {
                // SAFETY: the slot's arrays have natts entries; clearing it ends
                // the use of the former row.
                unsafe {
                    pg_sys::ExecClearTuple(slot);
                    let system = self.rows.read(body, (*slot).tts_values, (*slot).tts_isnull)?;
                    store(slot, system, self.needs_heap_tuples, &self.rows);
                }
                return Ok(());
            }
            // In async mode an empty slot can also mean that the row has not arrived yet.
            if run.is_exhausted || (self.is_async && !run.is_ready(self.fetch_size)?) {
                // SAFETY: `slot` is an initialized slot.
                unsafe { pg_sys::ExecClearTuple(slot) };
                return Ok(());
            }
            run.fetch(&self.statement, self.fetch_size, self.keeps_rows)?;
            if std::mem::take(&mut run.is_single) && !run.is_exhausted {
                run.slot.require_transaction(&self.statement);
                self.run = Some(self.open()?);
                // SAFETY: the scan was just started again, and `slot` has its columns.
                return unsafe { self.fill(slot) };
            }
        }
    }

    /// Parameters that have not been evaluated for the coming run.
    ///
    /// # Safety
    /// `node` is the running scan that owns this state.
    unsafe fn needs_values(&mut self, node: *mut pg_sys::ForeignScanState) -> Option<Step> {
        let p = &mut self.parameters;
        if p.writers.is_empty() || p.is_fresh {
            return None;
        }
        p.is_fresh = true;
        // SAFETY: `node` is the running scan that owns this state.
        let context = unsafe { (*node).ss.ps.ps_ExprContext };
        Some(Step::Evaluate(p.evaluation(p.writers.len()), context))
    }

    /// Whether no rows have been requested yet.
    fn waits_to_ask(&self) -> bool {
        self.run
            .as_ref()
            .is_none_or(|run| run.chunks == 0 && run.pending.is_none() && !run.is_exhausted)
    }

    /// Has the scans that MergeAppend will want next ask for their rows. Stops to
    /// have parameters evaluated; then it is to be called again.
    ///
    /// # Safety
    /// `node` is the running scan that owns this state.
    unsafe fn ask_together(
        &self,
        node: *mut pg_sys::ForeignScanState,
    ) -> Result<Option<Step>, Error> {
        let Some(together) = &self.together else { return Ok(None) };
        let mut position = 0;
        while let Some(other) = together.scan(position) {
            position += 1;
            // SAFETY: scans of the same statement, initialised; this state is
            // skipped, so that no other reference to it comes up. One whose
            // parameters changed is to be rescanned first, by its own parent.
            unsafe {
                if other == node
                    || (*other).fdw_state.is_null()
                    || !(*other).ss.ps.chgParam.is_null()
                {
                    continue;
                }
                let state = ScanState::of(other);
                if !state.waits_to_ask() {
                    continue;
                }
                if let Some(run) = &mut state.run {
                    let first = run.next_size(state.fetch_size);
                    run.pending = Some(run.ask(first)?);
                    continue;
                }
                if let Some(evaluate) = state.needs_values(other) {
                    return Ok(Some(evaluate));
                }
                state.parameters.encode();
                state.run = Some(state.open()?);
            }
        }
        Ok(None)
    }

    /// Back to the first row. A scan whose rows are all in the first chunk, or that has not gone past it, needs nothing
    /// from the remote server.
    pub fn rescan(&mut self, parameters_changed: bool) {
        let goes_back = self.run.as_ref().is_some_and(|r| r.chunks <= 1 || self.keeps_rows);
        // Conditions that stay here do not change what the remote server sends.
        let asks_again = parameters_changed && !self.parameters.writers.is_empty();
        if goes_back && !asks_again {
            if let Some(run) = &mut self.run {
                run.position = 0;
                run.waiting = None;
            }
            return;
        }
        self.end();
        self.parameters.is_fresh = false;
    }

    /// Takes the number of rows that a modification without RETURNING has changed.
    pub fn take_affected(&mut self) -> u64 {
        self.run.as_mut().map_or(0, |run| std::mem::take(&mut run.affected))
    }

    /// The counters of the scan's remote requests.
    pub fn effort(&self) -> &Effort {
        &self.effort
    }

    /// Takes the parameter writers and column readers, for reuse by a scan of the same shape. This scan cannot read
    /// afterwards.
    pub fn take_translators(&mut self) -> (Vec<ParameterWriter>, ColumnReaders) {
        (std::mem::take(&mut self.parameters.writers), self.rows.take_columns())
    }

    /// Gives the portal up; the session closes it with its next request.
    pub fn end(&mut self) {
        if let Some(run) = self.run.take() {
            let tickets = [run.bound, run.pending];
            session::forget_portal(&run.slot, run.owner, run.portal, &tickets);
        }
    }
}

/// Whole rows of a join may be of type record, which has no input function: gives
/// them the types of their tables.
///
/// # Safety
/// `plan` is of the running statement; `attributes` are those of its rows.
unsafe fn name_row_types(
    estate: *const pg_sys::EState,
    plan: *const pg_sys::ForeignScan,
    attributes: &mut [Attribute],
) {
    // SAFETY: `fdw_scan_tlist` holds TargetEntries, and the fields of a Var are read only after its tag was checked.
    unsafe {
        for (attribute, entry) in
            attributes.iter_mut().zip(cells::<pg_sys::TargetEntry>((*plan).fdw_scan_tlist))
        {
            let variable = (*entry).expr.cast::<pg_sys::Var>();
            let is_row = attribute.type_oid == pg_sys::RECORDOID
                && (*variable).xpr.type_ == pg_sys::NodeTag::T_Var
                && (*variable).varattno == 0
                && (*variable).varno > 0;
            let entry = if is_row {
                cells::<pg_sys::RangeTblEntry>((*estate).es_range_table)
                    .nth((*variable).varno as usize - 1)
            } else {
                None
            };
            if let Some(entry) = entry {
                attribute.type_oid = pg_sys::get_rel_type_id((*entry).relid);
            }
        }
    }
}

/// # Safety
/// `estate` is a running statement's.
pub unsafe fn statement_writes(estate: *mut pg_sys::EState) -> bool {
    // SAFETY: `estate` belongs to a running statement. An EvalPlanQual recheck reads no relation.
    unsafe {
        let statement = (*estate).es_plannedstmt;
        (*estate).es_epq_active.is_null()
            && !statement.is_null()
            && ((*statement).commandType != pg_sys::CmdType::CMD_SELECT
                || (*statement).hasModifyingCTE)
    }
}

/// Marks the slot filled. A virtual row serves all but system columns.
unsafe fn store(
    slot: *mut pg_sys::TupleTableSlot,
    system: SystemColumns,
    as_heap_tuple: bool,
    rows: &RowReader,
) {
    // SAFETY: the arrays were filled just now. A formed tuple lives in the rows' context like the values.
    unsafe {
        if as_heap_tuple {
            let _context = memory::ContextGuard::enter(rows.context());
            let tuple = form_tuple(
                (*slot).tts_tupleDescriptor,
                (*slot).tts_values,
                (*slot).tts_isnull,
                system,
            );
            pg_sys::ExecForceStoreHeapTuple(tuple, slot, false);
        } else {
            pg_sys::ExecStoreVirtualTuple(slot);
        }
        if let Some(ctid) = system.ctid {
            (*slot).tts_tid = ctid;
        }
    }
}
