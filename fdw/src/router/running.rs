//! A routed statement that is being run: parameters, then the partition, then
//! either a remote statement or a plan over local leaves.
#![allow(unsafe_code)]

use std::ptr::null_mut;
use std::rc::Rc;

use pg::attributes::{Attribute, attributes};
use pg::lists::cells;
use pg::locks::lock_relation;
use pg::nodes::mentions_of;
use pg::{Error, Report};
use pgrx::{PgMemoryContexts, PgSqlErrorCode, pg_sys};

use super::callbacks::RouterScan;
use super::leaf::{over_leaves, remote_sql};
use super::memo::{At, Known, Memo, Translators, version_of};
use super::plan::{has_subpartitions, is_local, leaf_of, repeats_leaf};
use super::replicas;
use super::routed::{Repetition, Violation};
use super::statement_triggers::StatementTriggers;
use crate::nested::{self, Evaluation};
use crate::placement::Placement;
use crate::scan::{Effects, Evaluated, ScanState};
use crate::session::{self, Autocommit, Statement, StatementSnapshot};
use crate::types::{ColumnReader, ColumnReaders, ParameterWriter, RowReader};

/// What the frame without destructors does next.
#[derive(Clone, Copy)]
pub enum Step {
    /// The statement can be asked for rows.
    Ready,
    /// Evaluate the parameters, then step again.
    Evaluate(Evaluation),
    /// Plan this, hand it to [`Running::planned`], step again.
    Plan {
        /// The query over local leaves, which the planner may change.
        query: *mut pg_sys::Query,
        /// Values to plan for, or null.
        parameters: pg_sys::ParamListInfo,
    },
    /// Start this, hand it to [`Running::started`], step again.
    Start {
        /// The plan over local leaves.
        planned: *mut pg_sys::PlannedStmt,
        /// Values to run it with.
        parameters: pg_sys::ParamListInfo,
    },
}

/// How far the execution has progressed.
enum Stage {
    New,
    Evaluating,
    /// To be planned over local leaves.
    Unplanned(Local),
    Planned(*mut pg_sys::PlannedStmt),
    Started(*mut pg_sys::QueryDesc),
    Remote {
        scan: Box<ScanState>,
        leaves: Rc<[pg_sys::Oid]>,
        sql: Rc<[u8]>,
        is_started: bool,
    },
}

#[derive(Clone)]
struct Local {
    at: At,
    leaves: Rc<[pg_sys::Oid]>,
    version: u64,
}

/// Where a statement is run.
pub enum Place {
    /// Not known yet.
    Unknown,
    /// Here, by a plan of its own.
    Here(*mut pg_sys::QueryDesc),
    /// On the node of these remote partitions.
    There { leaves: Rc<[pg_sys::Oid]>, sql: Rc<[u8]> },
}

/// State of one router node.
pub struct Running {
    memo: Rc<Memo>,
    parameters: Evaluated,
    types: Vec<pg_sys::Oid>,
    stage: Stage,
    /// The current partition of a statement that is run for each.
    partition: u32,
    /// Held from the start by a statement that may wait, or whose triggers may write, before a node is asked.
    snapshot: Option<Rc<StatementSnapshot>>,
    /// Keeps the plan over local leaves from being freed.
    in_use: Option<Rc<()>>,
}

impl Running {
    /// Makes the state of a node; it lives in the query's context.
    ///
    /// # Safety
    /// `node` is being initialised by the executor.
    pub unsafe fn begin(node: *mut RouterScan) -> Result<(), Error> {
        // SAFETY: the executor's pointers are valid during this call. Dropping the state does no I/O.
        unsafe {
            let plan: *mut pg_sys::CustomScan = (*node).scan.ss.ps.plan.cast();
            let context = (*(*node).scan.ss.ps.state).es_query_cxt;
            let expressions = (*plan).custom_exprs;
            let mut state = Running {
                memo: Memo::of(plan),
                snapshot: None,
                parameters: Evaluated::unwritten(node.cast(), expressions, context),
                types: cells::<pg_sys::Node>(expressions).map(|e| pg_sys::exprType(e)).collect(),
                stage: Stage::New,
                partition: 0,
                in_use: None,
            };
            if state.triggers().fire() || state.partitions().is_some() {
                let estate = (*node).scan.ss.ps.state;
                let snapshot = StatementSnapshot::of(estate);
                snapshot.use_later();
                if (*estate).es_top_eflags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as i32 == 0 {
                    state.want_snapshots_first(&snapshot)?;
                }
                state.snapshot = Some(snapshot);
            }
            (*node).running = PgMemoryContexts::For(context).leak_and_drop_on_delete(state);
        }
        Ok(())
    }

    /// Requests the nodes' snapshots in advance: a statement that runs for each partition may wait for a lock in one
    /// before it reaches the next.
    ///
    /// # Safety
    /// The plan is running.
    unsafe fn want_snapshots_first(&self, snapshot: &StatementSnapshot) -> Result<(), Error> {
        for remainder in 0..self.partitions().unwrap_or(0) {
            // SAFETY: a running plan has locked its parents.
            let leaf = unsafe { leaf_of(self.memo.private.parents[0], remainder)? };
            if !is_local(leaf)
                && let Placement::Node(node) = Placement::of(leaf)?
            {
                snapshot.want_first(node);
            }
        }
        Ok(())
    }

    /// # Safety
    /// `node` went through [`Running::begin`].
    pub unsafe fn of<'a>(node: *mut RouterScan) -> &'a mut Running {
        // SAFETY: `node` went through `Running::begin`; the executor runs a node once at a time.
        unsafe { &mut *(*node).running }
    }

    /// Advances until rows can be fetched, or until the caller has to take a step.
    ///
    /// # Safety
    /// `node` is this state's; its query's memory context is current.
    pub unsafe fn prepare(&mut self, node: *mut RouterScan) -> Result<Step, Error> {
        match &self.stage {
            Stage::New => {
                self.stage = Stage::Evaluating;
                Ok(Step::Evaluate(self.parameters.evaluation(self.types.len())))
            }
            Stage::Evaluating => {
                // SAFETY: `node` is this state's; its query's memory context is current; the parameters have been
                // evaluated.
                unsafe { self.choose(node)? };
                // SAFETY: `node` belongs to this state, and its query's memory context is still current.
                unsafe { self.prepare(node) }
            }
            Stage::Unplanned(local) => {
                let private = &self.memo.private;
                // SAFETY: the query belongs to the plan, which is running.
                let query = unsafe { over_leaves(private.query, &private.parents, &local.leaves) };
                let parameters =
                    if private.is_for_values { self.parameter_list() } else { null_mut() };
                Ok(Step::Plan { query, parameters })
            }
            Stage::Planned(planned) => {
                Ok(Step::Start { planned: *planned, parameters: self.parameter_list() })
            }
            Stage::Started(_) | Stage::Remote { .. } => Ok(Step::Ready),
        }
    }

    /// Finds the partition and what is known of it.
    unsafe fn choose(&mut self, node: *mut RouterScan) -> Result<(), Error> {
        let memo = self.memo.clone();
        if self.partition == 0 {
            memo.executions.set(memo.executions.get() + 1);
        }
        for check in &memo.private.checks {
            // SAFETY: each check's parameter is a boolean that has been evaluated.
            let is_true = unsafe {
                !*self.parameters.nulls.add(check.parameter)
                    && (*self.parameters.values.add(check.parameter)).value() != 0
            };
            if !is_true {
                return Err(violated(&check.violation));
            }
        }
        let partition = match memo.private.repetition {
            // SAFETY: the plan is running, and its parameters have been evaluated.
            Repetition::Once => unsafe {
                memo.partition(self.parameters.values, self.parameters.nulls)
            },
            Repetition::EachPartition(parameter) => {
                if let Some(parameter) = parameter {
                    let number = pg_sys::Datum::from(self.partition as i32);
                    // SAFETY: an int4 that was evaluated with the others.
                    unsafe { *self.parameters.values.add(parameter) = number };
                }
                self.partition
            }
        };
        let mut at = At { partition, is_replica: false };
        let mut known = match memo.known(at) {
            Some(known) => known,
            None => {
                // SAFETY: `node` is the running executor node of this state.
                let known = unsafe { self.resolve_partition(node, partition)? };
                memo.learn(at, known.clone());
                known
            }
        };
        if let Known::Remote { leaves, .. } = &known
            // SAFETY: `node` is the running executor node of this state.
            && let Some(replicas) = unsafe { self.replicas(node, leaves) }
        {
            at.is_replica = true;
            known = match memo.known(at) {
                Some(Known::Local { leaves, plan }) if leaves == replicas => {
                    Known::Local { leaves, plan }
                }
                _ => Known::Local { leaves: replicas, plan: None },
            };
        }
        self.stage = match known {
            Known::Remote { leaves, statement } => {
                // SAFETY: `node` is the running executor node of this state.
                unsafe { self.remote(node, leaves, statement) }
            }
            Known::Local { leaves, plan } => {
                lock_leaves(&memo.private.modes, &leaves);
                let version = version_of(&leaves);
                match plan {
                    Some(plan) if plan.version == version => {
                        self.in_use = Some(plan.in_use.clone());
                        Stage::Planned(plan.planned)
                    }
                    _ => Stage::Unplanned(Local { at, leaves, version }),
                }
            }
        };
        Ok(())
    }

    /// Locks and returns the local replicas that can be read in place of `leaves`.
    unsafe fn replicas(
        &self,
        node: *mut RouterScan,
        leaves: &[pg_sys::Oid],
    ) -> Option<Rc<[pg_sys::Oid]>> {
        // SAFETY: `node` is the running executor node of this state.
        let replicas = unsafe { replicas::in_place_of(leaves, (*node).scan.ss.ps.state)? };
        self.memo.reads_only_columns().then_some(replicas)
    }

    unsafe fn resolve_partition(
        &self,
        node: *mut RouterScan,
        partition: u32,
    ) -> Result<Known, Error> {
        let private = &self.memo.private;
        let leaves: Rc<[pg_sys::Oid]> = private
            .parents
            .iter()
            // SAFETY: the plan's parents are locked.
            .map(|parent| unsafe { leaf_of(*parent, partition) })
            .collect::<Result<_, _>>()?;
        let here = leaves.iter().filter(|leaf| is_local(**leaf)).count();
        if here == leaves.len() {
            return Ok(Known::Local { leaves, plan: None });
        }
        if here > 0 {
            return Err(Report::internal("partitions of one group are on different nodes").into());
        }
        // SAFETY: the plan's query and the node's own slot.
        unsafe {
            let sql = remote_sql(private.query, &private.parents, &leaves);
            let translators =
                self.memo.take_translators().unwrap_or_else(|| self.translators(node));
            let Translators { writers, columns } = &translators;
            // The other node cannot infer a user's type for a value that only chooses the partition.
            let declared = |(number, writer): (i32, &ParameterWriter)| match writer.type_oid() {
                0 if mentions_of(private.query, number) == 0 => pg_sys::TEXTOID.to_u32(),
                kind => kind,
            };
            let statement = Statement {
                sql: sql.into(),
                types: (1..).zip(writers).map(declared).collect(),
                parameter_formats: writers.iter().map(|w| w.format().code()).collect(),
                result_formats: columns.iter().map(|(_, c)| c.format().code()).collect(),
                is_kept: true,
            };
            self.memo.give_back(translators);
            Ok(Known::Remote { leaves, statement })
        }
    }

    unsafe fn remote(
        &mut self,
        node: *mut RouterScan,
        leaves: Rc<[pg_sys::Oid]>,
        statement: Statement,
    ) -> Stage {
        // SAFETY: `node` is the running executor node of this state.
        unsafe {
            let estate = (*node).scan.ss.ps.state;
            let whole = (*estate).es_plannedstmt;
            let writes = (*whole).commandType != pg_sys::CmdType::CMD_SELECT;
            let effects = Effects { writes, may_lock: writes || !(*whole).rowMarks.is_null() };
            let translators =
                self.memo.take_translators().unwrap_or_else(|| self.translators(node));
            let natts = translators.columns.len();
            let rows = RowReader::of(translators.columns, natts, (*estate).es_query_cxt);
            let writers = translators.writers;
            let parameters = Evaluated { writers, wire: Vec::new(), ..self.parameters };
            let sql = statement.sql.clone();
            // The remote statement is prepared again when a leaf's definition changes.
            session::note_relations(estate, &leaves);
            let mut scan =
                ScanState::of_statement(statement, leaves.to_vec(), rows, parameters, effects);
            scan.read_as(estate);
            scan.overlook_nested_writes(estate);
            if self.partitions().is_some() {
                scan.change_as_of_start();
            }
            Stage::Remote { scan: Box::new(scan), leaves, sql, is_started: false }
        }
    }

    unsafe fn translators(&self, node: *mut RouterScan) -> Translators {
        let context = self.memo.context();
        // SAFETY: the node's own slot; the context lives as long as the plan.
        unsafe {
            let writers = self.types.iter().map(|t| ParameterWriter::new(*t, context)).collect();
            Translators { writers, columns: readers(node, context) }
        }
    }

    /// Accepts the plan over local leaves. It is cached once a second execution shows that the outer plan is cached.
    ///
    /// # Safety
    /// `planned` was made for the last [`Step::Plan`].
    pub unsafe fn planned(&mut self, planned: *mut pg_sys::PlannedStmt) -> Result<(), Error> {
        let Stage::Unplanned(local) = &self.stage else { return Err(out_of_order()) };
        let local = local.clone();
        let mut planned = planned;
        // A cached plan would lock only the leaves, not their subpartitions.
        let is_kept = !local.leaves.iter().any(|leaf| has_subpartitions(*leaf));
        if is_kept && self.memo.executions.get() > 1 {
            let Local { at, leaves, version } = local;
            // SAFETY: `planned` was made for the last `Step::Plan`.
            let plan = unsafe { self.memo.keep(at, leaves, planned, version) };
            planned = plan.planned;
            self.in_use = Some(plan.in_use);
        }
        self.stage = Stage::Planned(planned);
        Ok(())
    }

    /// Takes the started plan.
    pub fn started(&mut self, query: *mut pg_sys::QueryDesc) {
        self.stage = Stage::Started(query);
    }

    /// Whether rows can be asked for.
    pub fn is_ready(&self) -> bool {
        matches!(self.stage, Stage::Started(_) | Stage::Remote { .. })
    }

    /// The plan over local leaves, if it is run here; null otherwise.
    pub fn local(&self) -> *mut pg_sys::QueryDesc {
        match &self.stage {
            Stage::Started(query) => *query,
            _ => null_mut(),
        }
    }

    /// Where the statement is run.
    pub fn place(&self) -> Place {
        match &self.stage {
            Stage::Started(query) => Place::Here(*query),
            Stage::Remote { leaves, sql, .. } => {
                Place::There { leaves: leaves.clone(), sql: sql.clone() }
            }
            _ => Place::Unknown,
        }
    }

    /// Has a cursor's remote statement see what is there now, not what is there when
    /// it is first read from.
    ///
    /// # Safety
    /// The node has been prepared.
    pub unsafe fn bind(&mut self) -> Result<(), Error> {
        if let Stage::Remote { scan, is_started, .. } = &mut self.stage {
            *is_started = true;
            // SAFETY: the node has been prepared, so its parameters have been evaluated.
            unsafe { scan.bind()? };
        }
        Ok(())
    }

    /// Puts the next row of a remote statement into the node's slot, or leaves it
    /// empty at the end, and counts what was changed.
    ///
    /// # Safety
    /// `node` is this state's.
    pub unsafe fn fetch(&mut self, node: *mut RouterScan) -> Result<(), Error> {
        let triggers = self.triggers();
        let Stage::Remote { scan, is_started, .. } = &mut self.stage else {
            return Err(out_of_order());
        };
        // SAFETY: the executor's pointers are valid during this call; the parameters live in the query's context.
        unsafe {
            let estate = (*node).scan.ss.ps.state;
            let whole = (*estate).es_plannedstmt;
            let writes = (*whole).commandType != pg_sys::CmdType::CMD_SELECT;
            if !*is_started {
                *is_started = true;
                let is_alone = self.memo.private.repetition == Repetition::Once
                    && !triggers.fire()
                    && !triggers.rows;
                let autocommit = if writes {
                    (is_alone && session::is_whole_transaction(estate)).then_some(Autocommit::Write)
                } else {
                    session::reads_alone(estate).then_some(Autocommit::Read)
                };
                scan.start(autocommit)?;
            }
            let slot = (*node).scan.ss.ss_ScanTupleSlot;
            scan.fill(slot)?;
            if writes && (*whole).canSetTag {
                let is_empty = (*slot).tts_flags as u32 & pg_sys::TTS_FLAG_EMPTY != 0;
                (*estate).es_processed += match ((*whole).hasReturning, is_empty) {
                    (true, is_empty) => u64::from(!is_empty),
                    (false, true) => scan.take_affected(),
                    (false, false) => 0,
                };
            }
        }
        Ok(())
    }

    /// The triggers that fire around the statement.
    pub fn triggers(&self) -> StatementTriggers {
        self.memo.private.triggers
    }

    /// The number of partitions, if the statement is run for each.
    pub fn partitions(&self) -> Option<u32> {
        let private = &self.memo.private;
        (private.repetition != Repetition::Once).then_some(private.modulus)
    }

    /// Moves on to the next partition. Returns false if there is none for this statement.
    pub fn advance(&mut self) -> Result<bool, Error> {
        let private = &self.memo.private;
        let Repetition::EachPartition(remainder) = private.repetition else { return Ok(false) };
        for next in self.partition + 1..private.modulus {
            // A statement that does not receive its remainder covers the whole leaf.
            // SAFETY: the running plan has locked its parents.
            if remainder.is_some()
                || !unsafe { repeats_leaf(private.parents[0], private.modulus, next) }?
            {
                self.end();
                (self.partition, self.stage) = (next, Stage::Evaluating);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Closes what is open on another node.
    pub fn end(&mut self) {
        if let Stage::Remote { scan, .. } = &mut self.stage {
            scan.end();
            let (writers, columns) = scan.take_translators();
            self.memo.give_back(Translators { writers, columns });
        }
    }

    fn parameter_list(&self) -> pg_sys::ParamListInfo {
        if self.types.is_empty() {
            return null_mut();
        }
        let Evaluated { values, nulls, .. } = self.parameters;
        // SAFETY: both arrays have an entry for each value.
        unsafe { nested::parameters(&self.types, values, nulls, pg_sys::PARAM_FLAG_CONST) }
    }
}

/// Readers of the node's output columns, in order.
unsafe fn readers(node: *mut RouterScan, context: pg_sys::MemoryContext) -> ColumnReaders {
    // SAFETY: the executor's pointers are valid during this call.
    unsafe {
        let descriptor = (*(*node).scan.ss.ss_ScanTupleSlot).tts_tupleDescriptor;
        let read =
            |a: &Attribute| (i32::from(a.number), ColumnReader::new(a.type_oid, a.typmod, context));
        attributes(descriptor).iter().map(read).collect()
    }
}

/// Locks the leaves as the statement locks their parents.
fn lock_leaves(modes: &[i32], leaves: &[pg_sys::Oid]) {
    for (mode, leaf) in modes.iter().zip(leaves) {
        lock_relation(*leaf, *mode as u32);
    }
}

fn violated(violation: &Violation) -> Error {
    let Violation { relation, policy } = violation;
    let policy = policy.as_ref().map(|name| format!(" \"{name}\"")).unwrap_or_default();
    let message =
        format!("new row violates row-level security policy{policy} for table \"{relation}\"");
    Report::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message).into()
}

fn out_of_order() -> Error {
    Report::internal("a routed statement was run out of order").into()
}
