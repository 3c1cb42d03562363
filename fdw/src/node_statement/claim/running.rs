//! A claim that is being run: what to do next.
#![allow(unsafe_code)]

use std::collections::{HashSet, VecDeque};
use std::ptr::null_mut;
use std::rc::Rc;

use cluster::NodeId;
use pg::attributes::attributes;
use pg::compat::copy_datum;
use pg::lists::cells;
use pg::nodes::number_const;
use pg::strings::text_of;
use pg::{Error, Report};
use pgrx::{PgMemoryContexts, pg_sys};

use super::callbacks::ClaimScan;
use super::plan::Claim;
use crate::cluster_map;
use crate::nested::{self, Evaluation};
use crate::node_statement::plan_cache::{Plans, Ready};
use crate::scan::Evaluated;
use crate::session::{self, Everywhere, StatementSnapshot};
use crate::types::{EncodingGuard, ParameterWriter};

/// How many more candidates are read than rows are wanted, since other sessions may have locked some.
const SPARE: u64 = 10;
/// The factor by which the next search grows if the candidates do not suffice.
const GROWTH: u64 = 10;

/// What the frame without destructors does next.
#[derive(Clone, Copy)]
pub enum Step {
    /// Evaluate the values, then step again.
    Evaluate(Evaluation),
    /// Plan this, hand it to [`Running::planned`], step again.
    Plan {
        /// A copy of the query, which the planner may change.
        query: *mut pg_sys::Query,
        /// Values to plan for, or null.
        parameters: pg_sys::ParamListInfo,
    },
    /// Run this, hand its rows to [`Running::record_candidate`], step again.
    Search {
        /// The plan that [`Step::Plan`] asked for.
        planned: *mut pg_sys::PlannedStmt,
        /// The values to run the plan with.
        parameters: pg_sys::ParamListInfo,
    },
    /// Run this. Its row is the next one; if there is none, step again.
    Lock {
        /// The plan that [`Step::Plan`] asked for.
        planned: *mut pg_sys::PlannedStmt,
        /// The values to run the plan with.
        parameters: pg_sys::ParamListInfo,
    },
    /// There are no more rows.
    Done,
}

type Key = Vec<(pg_sys::Datum, bool)>;

/// The cache key of the statement that locks a row. The searches for candidates are cached under their limits.
const LOCK: u64 = 0;

/// State of one plan node.
pub struct Running {
    claim: Claim,
    values: Evaluated,
    types: Vec<pg_sys::Oid>,
    is_evaluated: bool,
    /// Rows that are still to be returned.
    wanted: u64,
    /// The limit of the search for candidates; 0 before the first.
    limit: u64,
    /// The number of rows that the last search returned.
    found: u64,
    /// The candidates that have not been tried yet.
    candidates: VecDeque<Key>,
    /// The keys seen so far, in wire format: a later search finds them again.
    known: HashSet<Vec<u8>>,
    writers: Vec<ParameterWriter>,
    /// Whether the limit of the next search has been chosen.
    is_searching: bool,
    /// The plan that searches for candidates.
    search: Option<Ready>,
    /// The plan that locks a row.
    lock: Option<Ready>,
    plans: Plans,
    /// Makes all searches and locks see the nodes at one instant.
    _snapshot: Rc<StatementSnapshot>,
}

impl Running {
    /// Makes the state of a node; it lives in the query's context.
    ///
    /// # Safety
    /// `node` is being initialised by the executor.
    pub unsafe fn begin(node: *mut ClaimScan) -> Result<(), Error> {
        // SAFETY: the executor's pointers are valid during this call. Dropping the state does no I/O.
        unsafe {
            let estate = (*node).scan.ss.ps.state;
            let plan: *mut pg_sys::CustomScan = (*node).scan.ss.ps.plan.cast();
            let context = (*estate).es_query_cxt;
            let expressions = (*plan).custom_exprs;
            let types: Vec<_> =
                cells::<pg_sys::Node>(expressions).map(|e| pg_sys::exprType(e)).collect();
            let Some(claim) = Claim::from_list((*plan).custom_private) else {
                return Err(Report::internal("a claim has lost its queries").into());
            };
            let writer = |at: &i32| ParameterWriter::new(types[*at as usize], context);
            let snapshot = StatementSnapshot::of(estate);
            if session::belongs_to_cursor(estate) {
                // A cursor looks for rows later, and is not to see what is written meanwhile.
                session::ahead_of_run(estate, || {
                    Everywhere::open(&other_nodes_of(claim.table())?)?.take(&snapshot)
                })?;
            }
            let state = Running {
                writers: claim.key.iter().map(writer).collect(),
                claim,
                values: Evaluated::unwritten(node.cast(), expressions, context),
                types,
                is_evaluated: false,
                wanted: 0,
                limit: 0,
                found: 0,
                candidates: VecDeque::new(),
                known: HashSet::new(),
                is_searching: false,
                search: None,
                lock: None,
                plans: Plans::of(plan),
                _snapshot: snapshot,
            };
            (*node).running = PgMemoryContexts::For(context).leak_and_drop_on_delete(state);
        }
        Ok(())
    }

    /// # Safety
    /// `node` went through [`Running::begin`].
    pub unsafe fn of<'a>(node: *mut ClaimScan) -> &'a mut Running {
        // SAFETY: `node` went through `Running::begin`; the executor runs a node once at a time.
        unsafe { &mut *(*node).running }
    }

    /// Decides on the next step towards a row.
    ///
    /// # Safety
    /// The query's memory context is current.
    pub unsafe fn step(&mut self) -> Result<Step, Error> {
        if !self.is_evaluated {
            self.is_evaluated = true;
            return Ok(Step::Evaluate(self.values.evaluation(self.types.len())));
        }
        if self.limit == 0 {
            // SAFETY: the last value, a bigint: how many rows are wanted. NULL: all.
            let wanted = unsafe {
                let last = self.types.len() - 1;
                let is_null = *self.values.nulls.add(last);
                if is_null { i64::MAX } else { (*self.values.values.add(last)).value() as i64 }
            };
            if wanted < 0 {
                let code = pgrx::PgSqlErrorCode::ERRCODE_INVALID_ROW_COUNT_IN_LIMIT_CLAUSE;
                return Err(Report::new(code, "LIMIT must not be negative").into());
            }
            self.wanted = wanted as u64;
        }
        if self.wanted == 0 {
            return Ok(Step::Done);
        }
        if let Some(key) = self.candidates.front() {
            let Some(lock) = &self.lock else {
                self.lock = self.plans.find(LOCK);
                // SAFETY: the plan's own query, copied.
                let query = unsafe { pg_sys::copyObjectImpl(self.claim.lock.cast()).cast() };
                return match self.lock {
                    // SAFETY: the query's memory context is current.
                    Some(_) => unsafe { self.step() },
                    None => Ok(Step::Plan { query, parameters: null_mut() }),
                };
            };
            let planned = lock.planned;
            for (at, (value, is_null)) in self.claim.key.iter().zip(key) {
                // SAFETY: both arrays have an entry for each value.
                unsafe {
                    *self.values.values.add(*at as usize) = *value;
                    *self.values.nulls.add(*at as usize) = *is_null;
                }
            }
            self.candidates.pop_front();
            return Ok(Step::Lock { planned, parameters: self.parameters(0) });
        }
        if !self.is_searching {
            if self.limit > 0 && self.found < self.limit {
                return Ok(Step::Done);
            }
            self.limit = match self.limit {
                0 => self.wanted.saturating_add(SPARE),
                before => before.saturating_mul(GROWTH),
            }
            .min(i64::MAX as u64);
            self.found = 0;
            self.is_searching = true;
        }
        let parameters = self.parameters(pg_sys::PARAM_FLAG_CONST);
        if let Some(search) = self.plans.find(self.limit) {
            self.is_searching = false;
            let planned = search.planned;
            self.search = Some(search);
            return Ok(Step::Search { planned, parameters });
        }
        let is_for_any = self.plans.is_for_any();
        // SAFETY: a copy of the plan's own query.
        unsafe {
            let query: *mut pg_sys::Query =
                pg_sys::copyObjectImpl(self.claim.candidates.cast()).cast();
            (*query).limitCount = number_const(pg_sys::INT8OID, self.limit);
            let parameters = if is_for_any { null_mut() } else { parameters };
            Ok(Step::Plan { query, parameters })
        }
    }

    /// All values but the last one, for a statement that is part of this one.
    fn parameters(&self, flags: u32) -> pg_sys::ParamListInfo {
        let types = &self.types[..self.types.len() - 1];
        let Evaluated { values, nulls, .. } = self.values;
        // SAFETY: both arrays have an entry for each value.
        unsafe { nested::parameters(types, values, nulls, flags) }
    }

    /// Takes the key of a row that may be locked.
    ///
    /// # Safety
    /// The slot holds a row of [`Step::Search`]; the query's memory context is current.
    pub unsafe fn record_candidate(&mut self, slot: *mut pg_sys::TupleTableSlot) {
        // SAFETY: the slot holds a row of `Step::Search`; the query's memory context is current; values are copied.
        unsafe {
            self.found += 1;
            pg_sys::slot_getallattrs(slot);
            let mut key = Key::new();
            let mut image = Vec::new();
            let _encoding = EncodingGuard::enter();
            for (attribute, writer) in
                attributes((*slot).tts_tupleDescriptor).iter().zip(&mut self.writers)
            {
                let at = attribute.number as usize - 1;
                let (value, is_null) = (*(*slot).tts_values.add(at), *(*slot).tts_isnull.add(at));
                let (mut length, mut is_by_value) = (0, false);
                pg_sys::get_typlenbyval(attribute.type_oid, &mut length, &mut is_by_value);
                writer.write(value, is_null, &mut image);
                key.push((copy_datum(value, is_by_value, length), is_null));
            }
            if self.known.insert(image) {
                self.candidates.push_back(key);
            }
        }
    }

    /// Accepts the plan that [`Step::Plan`] asked for.
    ///
    /// # Safety
    /// `planned` was made for the last [`Step::Plan`].
    pub unsafe fn planned(&mut self, planned: *mut pg_sys::PlannedStmt) {
        // SAFETY: `planned` was made for the last `Step::Plan`.
        unsafe { self.plans.take(planned, 1.0) };
    }

    /// Counts a row that has been locked.
    pub fn count(&mut self) {
        self.wanted -= 1;
    }

    /// The name of the table whose rows are locked.
    pub fn table(&self) -> String {
        // SAFETY: the plan's own claim; a guarded lookup of a table that is locked.
        unsafe { text_of(pg_sys::get_rel_name(self.claim.table())) }
    }

    /// Resets the state for a rescan.
    pub fn rewind(&mut self) {
        self.is_evaluated = false;
        self.is_searching = false;
        self.limit = 0;
        self.candidates.clear();
        self.known.clear();
    }
}

/// The other nodes that have partitions of a table.
fn other_nodes_of(table: pg_sys::Oid) -> Result<Vec<NodeId>, Error> {
    let Some(map) = cluster_map::map() else { return Ok(Vec::new()) };
    let Some(group) = map.colocation_group(table)? else { return Ok(Vec::new()) };
    let mut nodes = map.placement(group)?.to_vec();
    nodes.sort_unstable();
    nodes.dedup();
    let here = map.local_node()?;
    nodes.retain(|node| Some(*node) != here);
    Ok(nodes)
}
