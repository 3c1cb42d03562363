//! Parameters of a scan's remote SQL.
#![allow(unsafe_code)]

use pg::lists::cells;
use pgrx::pg_sys;

use crate::deparse::with_drawn_seed;
use crate::nested::Evaluation;
use crate::types::{EncodingGuard, Format, ParameterWriter, TransmissionModes};

/// Expressions of the plan and what they were last evaluated to.
pub struct Evaluated {
    /// One writer per parameter.
    pub writers: Vec<ParameterWriter>,
    /// ExprStates, one per parameter.
    pub expressions: *mut *mut pg_sys::ExprState,
    /// The value of each parameter.
    pub values: *mut pg_sys::Datum,
    /// Whether each value is NULL.
    pub nulls: *mut bool,
    /// Whether evaluation has begun for the current run.
    pub is_fresh: bool,
    /// The values in wire format.
    pub wire: Vec<u8>,
}

impl Evaluated {
    /// The state of a plan's `fdw_exprs`.
    ///
    /// # Safety
    /// `node` is being initialised by the executor; `context` is its query's.
    pub unsafe fn new(
        node: *mut pg_sys::ForeignScanState,
        expressions: *mut pg_sys::List,
        context: pg_sys::MemoryContext,
    ) -> Evaluated {
        // SAFETY: `node` is being initialised, and `context` lives as long as its query.
        unsafe {
            let expressions = with_drawn_seed(expressions);
            let mut evaluated = Evaluated::unwritten(node.cast(), expressions, context);
            evaluated.add_writers(expressions, context);
            evaluated
        }
    }

    /// Prepares the expressions of any plan node, without writers.
    ///
    /// # Safety
    /// `parent` is being initialised by the executor; `context` is its query's.
    pub unsafe fn unwritten(
        parent: *mut pg_sys::PlanState,
        expressions: *mut pg_sys::List,
        context: pg_sys::MemoryContext,
    ) -> Evaluated {
        // SAFETY: arrays of the list's length in the query's context.
        unsafe {
            let states: Vec<*mut pg_sys::ExprState> =
                cells(pg_sys::ExecInitExprList(expressions, parent)).collect();
            let n = states.len().max(1);
            let allocate = |size: usize| pg_sys::MemoryContextAllocZero(context, n * size);
            let array: *mut *mut pg_sys::ExprState = allocate(size_of::<usize>()).cast();
            for (i, state) in states.iter().enumerate() {
                *array.add(i) = *state;
            }
            Evaluated {
                writers: Vec::new(),
                expressions: array,
                values: allocate(size_of::<pg_sys::Datum>()).cast(),
                nulls: allocate(size_of::<bool>()).cast(),
                is_fresh: false,
                wire: Vec::new(),
            }
        }
    }

    /// What a frame without destructors needs to evaluate the first `count` expressions.
    pub fn evaluation(&self, count: usize) -> Evaluation {
        Evaluation { expressions: self.expressions, values: self.values, nulls: self.nulls, count }
    }

    /// Creates the writers that convert the values to wire format.
    ///
    /// # Safety
    /// `expressions` are those that this was made of; `context` outlives it.
    pub unsafe fn add_writers(
        &mut self,
        expressions: *mut pg_sys::List,
        context: pg_sys::MemoryContext,
    ) {
        // SAFETY: `expressions` is a list of expressions, and `context` outlives the writers.
        self.writers = unsafe {
            cells::<pg_sys::Node>(expressions)
                .map(|e| ParameterWriter::new(pg_sys::exprType(e), context))
                .collect()
        };
    }

    /// Writes the values in wire format.
    ///
    /// # Safety
    /// The values have been evaluated and still live.
    pub unsafe fn encode(&mut self) {
        self.wire.clear();
        if self.writers.is_empty() {
            return;
        }
        let modes = self
            .writers
            .iter()
            .any(|w| w.format() == Format::Text)
            .then(|| TransmissionModes::enter(None));
        {
            let _encoding = EncodingGuard::enter();
            for (i, writer) in self.writers.iter_mut().enumerate() {
                // SAFETY: the values are still valid, and the arrays have an entry per writer.
                unsafe {
                    writer.write(*self.values.add(i), *self.nulls.add(i), &mut self.wire);
                }
            }
        }
        if let Some(modes) = modes {
            modes.leave();
        }
    }
}
