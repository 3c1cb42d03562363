//! Plans of what a plan node runs by itself, kept for the next executions of its own plan.
//!
//! The first time such a statement is planned for the values at hand, the second time for any. The
//! latter plan is kept if it costs no more than the former with its planning, as PostgreSQL decides it
//! for prepared statements. It goes with the plan of the node.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::c_void;
use std::rc::Rc;

use pg::lists::cells;
use pg::locks::lock_relation;
use pgrx::pg_sys::{self, CustomScan, PlannedStmt, RTEKind, RangeTblEntry};

use crate::router::memo::{LocalPlan, changes, version_of};

/// The most statements cached for one plan node. Each different limit is another statement.
const MAX_CACHED_STATEMENTS: usize = 16;

/// What is known of a statement.
enum Known {
    /// The cost of a custom plan, including its planning.
    Cost(f64),
    /// A plan for any values costs too much, or may not be kept.
    Differs,
    /// A plan for any values.
    Plan { plan: LocalPlan, relations: Vec<(pg_sys::Oid, i32)> },
}

/// What a statement is to be planned for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Values {
    /// The values at hand: a custom plan.
    Given,
    /// Any values: a generic plan.
    Any,
}

/// A plan that is to be run.
pub struct Ready {
    /// The plan.
    pub planned: *mut PlannedStmt,
    /// Keeps a cached plan from being freed while it runs.
    _in_use: Option<Rc<()>>,
}

impl Ready {
    /// A plan that nobody keeps.
    fn once(planned: *mut PlannedStmt) -> Ready {
        Ready { planned, _in_use: None }
    }
}

/// The plans of one plan node.
struct Kept {
    home: pg_sys::MemoryContext,
    known: RefCell<HashMap<u64, Known>>,
}

/// A statement that is being planned.
struct Planning {
    number: u64,
    values: Values,
    changes: u64,
}

thread_local! {
    static KEPT: RefCell<HashMap<usize, Rc<Kept>>> = RefCell::default();
}

impl Kept {
    /// The cached plans of a plan node; none at its first execution.
    ///
    /// # Safety
    /// `plan` is in a memory context of its own plan tree.
    unsafe fn of(plan: *mut CustomScan) -> Rc<Kept> {
        let address = plan as usize;
        if let Some(known) = KEPT.with(|kept| kept.borrow().get(&address).cloned()) {
            return known;
        }
        // SAFETY: `plan` is in a memory context of its own plan tree. The callback's struct lives in the context whose
        // end calls it.
        unsafe {
            let home = pg_sys::GetMemoryChunkContext(plan.cast());
            let size = size_of::<pg_sys::MemoryContextCallback>();
            let callback: *mut pg_sys::MemoryContextCallback =
                pg_sys::MemoryContextAllocZero(home, size).cast();
            (*callback).func = Some(forget);
            (*callback).arg = plan.cast();
            pg_sys::MemoryContextRegisterResetCallback(home, callback);
            let kept = Rc::new(Kept { home, known: RefCell::default() });
            KEPT.with(|all| all.borrow_mut().insert(address, kept.clone()));
            kept
        }
    }

    /// The plan of a statement that is called by a number, with its relations locked; or how it is to
    /// be planned.
    fn look_up(&self, number: u64) -> Result<Ready, Planning> {
        let found = match self.known.borrow().get(&number) {
            Some(Known::Plan { plan, relations }) => Some((plan.clone(), relations.clone())),
            _ => None,
        };
        if let Some((plan, relations)) = found {
            for (relation, mode) in &relations {
                lock_relation(*relation, *mode as u32);
            }
            if plan.version == version(&relations) {
                return Ok(Ready { planned: plan.planned, _in_use: Some(plan.in_use) });
            }
        }
        let values = match self.known.borrow().get(&number) {
            None | Some(Known::Differs) => Values::Given,
            Some(Known::Cost(_) | Known::Plan { .. }) => Values::Any,
        };
        Err(Planning { number, values, changes: changes() })
    }

    /// Takes a plan. `None` if it costs more than one for the values at hand, which is to be made then.
    /// The cost of one for any values is `excess` times too high if it finds its partitions when it runs.
    ///
    /// # Safety
    /// `planned` was made as [`Kept::look_up`] said.
    unsafe fn take(
        &self,
        planning: Planning,
        planned: *mut PlannedStmt,
        excess: f64,
    ) -> Option<Ready> {
        let Planning { number, values, changes: before } = planning;
        // SAFETY: a fresh plan, which is copied.
        unsafe {
            let relations = relations_of(planned);
            let cost = (*(*planned).planTree).total_cost;
            let ready = Ready::once(planned);
            let mut known = self.known.borrow_mut();
            if values == Values::Given {
                // The cost of planning, as PostgreSQL estimates it.
                let planning = 1000.0 * pg_sys::cpu_operator_cost * (relations.len() + 1) as f64;
                if known.len() < MAX_CACHED_STATEMENTS || known.contains_key(&number) {
                    known.entry(number).or_insert(Known::Cost(cost + planning));
                }
                return Some(ready);
            }
            let cost = cost / excess;
            let limit = match known.get(&number) {
                Some(Known::Cost(cost)) => *cost,
                _ => f64::INFINITY,
            };
            let may_be_kept = (*planned).invalItems.is_null()
                && !(*planned).dependsOnRole
                && !(*planned).transientPlan;
            if cost > limit || !may_be_kept {
                known.insert(number, Known::Differs);
                return (cost <= limit).then_some(ready);
            }
            if changes() != before {
                return Some(ready);
            }
            let plan = LocalPlan::copy(planned, self.home, version(&relations));
            let ready = Ready { planned: plan.planned, _in_use: Some(plan.in_use.clone()) };
            if let Some(Known::Plan { plan: former, .. }) =
                known.insert(number, Known::Plan { plan, relations })
            {
                former.free();
            }
            Some(ready)
        }
    }
}

/// The plans that one execution of a plan node runs: those of former executions, and the one that is
/// being made.
pub struct Plans {
    kept: Rc<Kept>,
    /// What is being planned, if the plan may be kept.
    planning: Option<Planning>,
    /// What is to be run next.
    ready: Option<Ready>,
}

impl Plans {
    /// The plans of a plan node.
    ///
    /// # Safety
    /// `plan` is in a memory context of its own plan tree.
    pub unsafe fn of(plan: *mut CustomScan) -> Plans {
        // SAFETY: `plan` is in a memory context of its own plan tree.
        Plans { kept: unsafe { Kept::of(plan) }, planning: None, ready: None }
    }

    /// The plan of a statement, if it is there; otherwise records how it is to be made.
    pub fn find(&mut self, number: u64) -> Option<Ready> {
        if let Some(ready) = self.ready.take() {
            return Some(ready);
        }
        match self.kept.look_up(number) {
            Ok(ready) => Some(ready),
            Err(planning) => {
                self.planning = Some(planning);
                None
            }
        }
    }

    /// Whether a plan has been made that is still to be run.
    pub fn has_ready(&self) -> bool {
        self.ready.is_some()
    }

    /// Prevents the next plan from being cached.
    pub fn keep_none(&mut self) {
        self.planning = None;
    }

    /// Forgets a plan that was not run.
    pub fn drop_ready(&mut self) {
        self.ready = None;
    }

    /// Whether the plan that is to be made is for any values.
    pub fn is_for_any(&self) -> bool {
        self.planning.as_ref().is_some_and(|planning| planning.values == Values::Any)
    }

    /// Takes the plan that was to be made; `excess` as in [`Kept::take`].
    ///
    /// # Safety
    /// `planned` was made as [`Plans::find`] recorded.
    pub unsafe fn take(&mut self, planned: *mut PlannedStmt, excess: f64) {
        self.ready = match self.planning.take() {
            // SAFETY: `planned` was made as `Plans::find` recorded.
            Some(planning) => unsafe { self.kept.take(planning, planned, excess) },
            None => Some(Ready::once(planned)),
        };
    }
}

/// What a plan locks, in its order.
unsafe fn relations_of(planned: *const PlannedStmt) -> Vec<(pg_sys::Oid, i32)> {
    let mut found = Vec::new();
    // SAFETY: the range table of a finished plan holds valid entries.
    unsafe {
        for entry in cells::<RangeTblEntry>((*planned).rtable) {
            let relation = ((*entry).relid, (*entry).rellockmode);
            if (*entry).rtekind == RTEKind::RTE_RELATION && !found.contains(&relation) {
                found.push(relation);
            }
        }
    }
    found
}

/// A counter that changes whenever one of the relations does.
fn version(relations: &[(pg_sys::Oid, i32)]) -> u64 {
    let relations: Vec<_> = relations.iter().map(|(relation, _)| *relation).collect();
    version_of(&relations)
}

/// Called while a plan's memory is freed: raises nothing.
unsafe extern "C-unwind" fn forget(plan: *mut c_void) {
    let kept = KEPT.with(|all| all.borrow_mut().remove(&(plan as usize)));
    drop(kept);
}
