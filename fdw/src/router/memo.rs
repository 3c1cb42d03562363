//! What executions of one plan leave for the next ones: remote statements and
//! local plans, by partition.
//!
//! It lives exactly as long as the plan: it is found by the plan's address, and a
//! callback of the plan's memory context forgets it.
#![allow(unsafe_code)]

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::ffi::c_void;
use std::rc::Rc;

use pg::memory::ContextGuard;
use pg::plan_dependencies;
use pgrx::pg_sys;

use super::partition_key::hash_of_values;
use super::private::RouterPrivate;
use super::replicas::reads_only_columns;
use crate::session::Statement;
use crate::types::{ColumnReaders, ParameterWriter};

/// Where a statement is run: a partition, or its replica on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct At {
    /// The partition's number.
    pub partition: u32,
    /// Whether the statement runs on the local replica.
    pub is_replica: bool,
}

/// What is cached for a partition or replica.
#[derive(Clone)]
pub enum Known {
    /// The partition is on another node.
    Remote {
        /// Remote partitions, in the order of the plan's parents.
        leaves: Rc<[pg_sys::Oid]>,
        /// The whole statement, for their owner.
        statement: Statement,
    },
    /// The partition or replica is on this node.
    Local {
        /// Local partitions, in the order of the plan's parents.
        leaves: Rc<[pg_sys::Oid]>,
        /// The statement over them, planned; `None` if that is still to be done.
        plan: Option<LocalPlan>,
    },
}

/// A plan that another one runs, in a memory context of its own.
#[derive(Clone)]
pub struct LocalPlan {
    /// The plan.
    pub planned: *mut pg_sys::PlannedStmt,
    /// The version of the relations for which the plan was made.
    pub version: u64,
    context: pg_sys::MemoryContext,
    /// Each execution of the plan holds a clone of this.
    pub in_use: Rc<()>,
}

/// The cache of one plan.
pub struct Memo {
    /// The plan's private data.
    pub private: RouterPrivate,
    /// Hash functions of the key, ready to be called; they live in `context`.
    functions: *mut pg_sys::FmgrInfo,
    collations: *mut pg_sys::Oid,
    /// The plan's memory context.
    context: pg_sys::MemoryContext,
    /// How often the plan has been run.
    pub executions: Cell<u64>,
    known: RefCell<HashMap<At, Known>>,
    reads_only_columns: OnceCell<bool>,
    /// The translators of the last execution.
    translators: RefCell<Option<Translators>>,
}

/// What turns parameters into what is sent, and what comes back into rows: the same
/// for all partitions.
pub struct Translators {
    /// A writer for each parameter.
    pub writers: Vec<ParameterWriter>,
    /// A reader for each output column.
    pub columns: ColumnReaders,
}

thread_local! {
    static MEMOS: RefCell<HashMap<usize, Rc<Memo>>> = RefCell::default();
    /// Counts changes of each leaf that a local plan was made for.
    static VERSIONS: RefCell<HashMap<pg_sys::Oid, u64>> = RefCell::default();
    /// Counts invalidations of all relations at once.
    static ALL: Cell<u64> = const { Cell::new(0) };
    /// Counts every invalidation of the relation cache.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
}

impl Memo {
    /// The cache of a plan, empty at its first execution.
    ///
    /// # Safety
    /// `plan` is a router's plan, in a memory context of its own plan tree.
    pub unsafe fn of(plan: *mut pg_sys::CustomScan) -> Rc<Memo> {
        let address = plan as usize;
        if let Some(known) = MEMOS.with(|memos| memos.borrow().get(&address).cloned()) {
            return known;
        }
        // SAFETY: `plan` is a router's plan, in a memory context of its own plan tree. The callback's struct lives in
        // the context whose end calls it.
        unsafe {
            let home = pg_sys::GetMemoryChunkContext(plan.cast());
            let private = RouterPrivate::from_list((*plan).custom_private);
            let allocate = |size: usize| pg_sys::MemoryContextAllocZero(home, size);
            let n = private.keys.len();
            let functions: *mut pg_sys::FmgrInfo =
                allocate(n * size_of::<pg_sys::FmgrInfo>()).cast();
            let collations: *mut pg_sys::Oid = allocate(n * size_of::<pg_sys::Oid>()).cast();
            for (i, key) in private.keys.iter().enumerate() {
                pg_sys::fmgr_info_cxt(key.function, functions.add(i), home);
                *collations.add(i) = key.collation;
            }
            let memo = Rc::new(Memo {
                private,
                functions,
                collations,
                context: home,
                executions: Cell::new(0),
                known: RefCell::default(),
                reads_only_columns: OnceCell::new(),
                translators: RefCell::default(),
            });
            let callback: *mut pg_sys::MemoryContextCallback =
                allocate(size_of::<pg_sys::MemoryContextCallback>()).cast();
            (*callback).func = Some(forget);
            (*callback).arg = plan.cast();
            pg_sys::MemoryContextRegisterResetCallback(home, callback);
            MEMOS.with(|memos| memos.borrow_mut().insert(address, memo.clone()));
            memo
        }
    }

    /// The partition's number: the remainder of what PostgreSQL itself hashes the
    /// key's values to.
    ///
    /// # Safety
    /// The plan still lives; there is a valid value for each parameter.
    pub unsafe fn partition(&self, values: *const pg_sys::Datum, nulls: *const bool) -> u32 {
        let mut key = Vec::with_capacity(self.private.keys.len());
        let mut is_null = Vec::with_capacity(self.private.keys.len());
        for part in &self.private.keys {
            // SAFETY: the plan still lives; there is a valid value for each parameter.
            let (value, null) =
                part.parameter.map_or((pg_sys::Datum::from(0usize), true), |at| unsafe {
                    (*values.add(at), *nulls.add(at))
                });
            key.push(value);
            is_null.push(null);
        }
        // SAFETY: the functions live as long as the plan.
        let hash =
            unsafe { hash_of_values(&mut key, &mut is_null, self.functions, self.collations) };
        (hash % u64::from(self.private.modulus)) as u32
    }

    /// The translators, if no other execution is using them; otherwise they are to be
    /// made in [`Memo::context`].
    pub fn take_translators(&self) -> Option<Translators> {
        self.translators.take()
    }

    /// Keeps the translators for the next execution.
    pub fn give_back(&self, translators: Translators) {
        self.translators.replace(Some(translators));
    }

    /// The memory context that lives as long as the plan.
    pub fn context(&self) -> pg_sys::MemoryContext {
        self.context
    }

    /// What is cached for a partition or replica.
    pub fn known(&self, at: At) -> Option<Known> {
        self.known.borrow().get(&at).cloned()
    }

    /// Caches what is known of a partition or replica.
    pub fn learn(&self, at: At, known: Known) {
        self.known.borrow_mut().insert(at, known);
    }

    /// Whether the statement means the same on replicas.
    pub fn reads_only_columns(&self) -> bool {
        // SAFETY: the query belongs to the plan, which is running.
        *self.reads_only_columns.get_or_init(|| unsafe { reads_only_columns(self.private.query) })
    }

    /// Keeps a plan over local leaves in place of the one before it.
    ///
    /// # Safety
    /// `planned` is a valid plan; it is copied.
    pub unsafe fn keep(
        &self,
        at: At,
        leaves: Rc<[pg_sys::Oid]>,
        planned: *mut pg_sys::PlannedStmt,
        version: u64,
    ) -> LocalPlan {
        // SAFETY: `planned` is a valid plan; it is copied.
        unsafe {
            plan_dependencies::watch((*planned).invalItems);
            let plan = LocalPlan::copy(planned, self.context, version);
            let known = Known::Local { leaves, plan: Some(plan.clone()) };
            let former = self.known.borrow_mut().insert(at, known);
            if let Some(Known::Local { plan: Some(former), .. }) = former {
                former.free();
            }
            plan
        }
    }
}

impl LocalPlan {
    /// Copies a plan into a memory context below `home`.
    ///
    /// # Safety
    /// `planned` is valid; `home` is the memory of the plan that this one is run by.
    pub unsafe fn copy(
        planned: *mut pg_sys::PlannedStmt,
        home: pg_sys::MemoryContext,
        version: u64,
    ) -> LocalPlan {
        // SAFETY: `planned` is valid; `home` is the memory of the plan that this one is run by.
        unsafe {
            let context = pg_sys::AllocSetContextCreateInternal(
                home,
                c"shardman inner plan".as_ptr(),
                0,
                1024,
                1024 * 1024,
            );
            let _context = ContextGuard::enter(context);
            let planned = pg_sys::copyObjectImpl(planned.cast()).cast();
            LocalPlan { planned, version, context, in_use: Rc::new(()) }
        }
    }

    /// Frees a plan that has been replaced. If it is still running, it is freed with its parent context.
    pub fn free(self) {
        if Rc::strong_count(&self.in_use) == 1 {
            // SAFETY: nobody else holds the plan.
            unsafe { pg_sys::MemoryContextDelete(self.context) };
        }
    }
}

/// Called while a plan's memory is freed: raises nothing.
unsafe extern "C-unwind" fn forget(plan: *mut c_void) {
    let memo = MEMOS.with(|memos| memos.borrow_mut().remove(&(plan as usize)));
    drop(memo);
}

/// Registers the invalidation callbacks; called once, at load.
pub fn init() {
    plan_dependencies::init();
    // SAFETY: a plain function that raises nothing.
    unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_invalidation), pg_sys::Datum::from(0usize));
    }
}

unsafe extern "C-unwind" fn on_invalidation(_argument: pg_sys::Datum, rel: pg_sys::Oid) {
    CHANGES.set(CHANGES.get() + 1);
    if rel == pg_sys::InvalidOid {
        ALL.set(ALL.get() + 1);
    } else {
        VERSIONS.with(|versions| {
            if let Ok(mut versions) = versions.try_borrow_mut()
                && let Some(version) = versions.get_mut(&rel)
            {
                *version += 1;
            }
        });
    }
}

/// A counter that changes whenever any relation does.
pub fn changes() -> u64 {
    CHANGES.get()
}

/// A counter that changes with the definition, indexes or statistics of any of the leaves, which must be locked.
pub fn version_of(leaves: &[pg_sys::Oid]) -> u64 {
    VERSIONS.with(|versions| {
        let mut versions = versions.borrow_mut();
        leaves.iter().map(|leaf| *versions.entry(*leaf).or_insert(0)).sum::<u64>()
    }) + ALL.get()
}
