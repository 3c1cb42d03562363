//! What a statement sees on other nodes: one snapshot on each.
//!
//! A statement may ask a node often: for each of its partitions, for the same ones in another part of the statement,
//! and for what its STABLE functions read. The session on the remote server keeps the snapshot of the first portal and
//! reads with it for all that follow, so that they see the node at one moment, and nothing that the statement has done
//! since.
//!
//! The local snapshot (`es_snapshot`) decides what belongs together: a statement and its STABLE functions run with the
//! same one, VOLATILE functions with new ones.
//!
//! PostgreSQL locks a statement's tables before it takes the snapshot, or the statement would miss the rows
//! of a transaction that has locked, rewritten or refilled them. So a node waits for these locks first.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

use cluster::NodeId;
use cluster::txn::SnapshotName;
use pg::Error;
use pg::lists::cells;
use pgrx::{PgMemoryContexts, pg_sys};

use super::{Everywhere, Session};
use crate::cluster_map;

/// The remote snapshots that correspond to one local snapshot, shared by all scans that read with it. A running
/// statement holds the local snapshot, so its address is not reused meanwhile.
pub struct StatementSnapshot {
    /// The local snapshot. Null until it is taken, since other nodes may take theirs first.
    here: Cell<pg_sys::Snapshot>,
    name: SnapshotName,
    /// The tables of the statement that it was taken for, with their lock modes.
    tables: Vec<(pg_sys::Oid, pg_sys::LOCKMODE)>,
    scans: Cell<u32>,
    /// Whether the snapshot may be used after this or another statement has written.
    is_used_later: Cell<bool>,
    /// The nodes that are to take theirs before the statement runs.
    wanted_first: RefCell<BTreeSet<NodeId>>,
    /// The error that [`ahead_of_run`] has kept, and the statement that it belongs to.
    failure: RefCell<Option<(*mut pg_sys::EState, Error)>>,
}

thread_local! {
    /// All statement snapshots of this backend, indexed by the `place` in their names.
    static ALL: RefCell<Vec<Weak<StatementSnapshot>>> = const { RefCell::new(Vec::new()) };
    static NEXT_NUMBER: Cell<u64> = const { Cell::new(1) };
}

impl StatementSnapshot {
    /// The snapshot of a running statement.
    ///
    /// # Safety
    /// `estate` is the executor's, and the result goes with its memory context.
    pub unsafe fn of(estate: *const pg_sys::EState) -> Rc<StatementSnapshot> {
        // SAFETY: `estate` belongs to a running statement, so its plan is valid or null.
        unsafe { Self::beside((*estate).es_snapshot, (*estate).es_plannedstmt) }
    }

    /// Finds or creates the statement snapshot for a local snapshot.
    ///
    /// SAFETY: `plan` is valid or null.
    unsafe fn beside(
        here: pg_sys::Snapshot,
        plan: *const pg_sys::PlannedStmt,
    ) -> Rc<StatementSnapshot> {
        ALL.with_borrow_mut(|all| {
            let mut living = all.iter().filter_map(Weak::upgrade);
            living.find(|known| known.here.get() == here)
        })
        // SAFETY: the plan is valid or null.
        .unwrap_or_else(|| unsafe { Self::new(here, plan) })
    }

    /// Creates a snapshot that other nodes take before this node does; see [`Everywhere::take`].
    ///
    /// # Safety
    /// `plan` is the statement's.
    pub unsafe fn ahead(plan: *const pg_sys::PlannedStmt) -> Rc<StatementSnapshot> {
        // SAFETY: the plan is valid.
        unsafe { Self::new(std::ptr::null_mut(), plan) }
    }

    /// Ties this to the local snapshot with which the statement is about to start.
    pub fn belongs_to(&self, here: pg_sys::Snapshot) {
        self.here.set(here);
    }

    /// SAFETY: `plan` is valid, or null as under COPY.
    unsafe fn new(
        here: pg_sys::Snapshot,
        plan: *const pg_sys::PlannedStmt,
    ) -> Rc<StatementSnapshot> {
        // SAFETY: a range table is a list of RangeTblEntry.
        let entries = unsafe {
            plan.as_ref()
                .into_iter()
                .flat_map(|plan| cells::<pg_sys::RangeTblEntry>(plan.rtable))
                .map(|it| &*it)
        };
        let tables = entries.filter(|it| it.rtekind == pg_sys::RTEKind::RTE_RELATION);
        let tables = tables.map(|it| (it.relid, it.rellockmode)).collect();
        ALL.with_borrow_mut(|all| {
            let free = all.iter().position(|known| known.strong_count() == 0);
            let place = free.unwrap_or_else(|| {
                all.push(Weak::new());
                all.len() - 1
            });
            let new = Rc::new(StatementSnapshot {
                here: Cell::new(here),
                name: SnapshotName { place, number: NEXT_NUMBER.replace(NEXT_NUMBER.get() + 1) },
                tables,
                scans: Cell::new(0),
                is_used_later: Cell::new(false),
                wanted_first: RefCell::default(),
                failure: RefCell::default(),
            });
            all[place] = Rc::downgrade(&new);
            new
        })
    }

    /// Counts a scan that reads with this snapshot.
    pub fn add_scan(&self) {
        self.scans.set(self.scans.get() + 1);
    }

    /// Records that the snapshot may be used after something has been written.
    pub fn use_later(&self) {
        self.is_used_later.set(true);
    }

    /// Has `node` take its snapshot before the statement runs. Otherwise, if the statement waits for a lock first, a
    /// row that moves away from the node meanwhile would be missed on both nodes.
    pub fn want_first(&self, node: NodeId) {
        self.use_later();
        self.wanted_first.borrow_mut().insert(node);
    }

    /// Has the nodes of [`want_first`](Self::want_first) take their snapshots, all at the same time.
    pub fn take_first(&self) -> Result<(), Error> {
        let nodes = Vec::from_iter(self.wanted_first.take());
        Everywhere::open(&nodes)?.take(self)
    }

    /// Whether [`use_later`](Self::use_later) was called.
    pub fn is_used_later(&self) -> bool {
        self.is_used_later.get()
    }

    /// Whether more than one scan, or a function, may read with it.
    pub fn is_shared(&self) -> bool {
        self.scans.get() > 1 || self.is_used_later.get()
    }
}

/// Whether a statement calls functions that are not built in, which may read other nodes.
/// Raises nothing.
///
/// # Safety
/// `statement` is a valid plan.
pub unsafe fn calls_functions(statement: *const pg_sys::PlannedStmt) -> bool {
    let functions = pg_sys::SysCacheIdentifier::PROCOID as i32;
    // SAFETY: the `invalItems` of a valid plan are PlanInvalItems.
    unsafe {
        cells::<pg_sys::PlanInvalItem>((*statement).invalItems)
            .any(|item| (*item).cacheId == functions)
    }
}

/// Whether a trigger or function of a running statement that writes has written something itself.
///
/// # Safety
/// `estate` belongs to a running statement that writes.
pub unsafe fn has_nested_writes(estate: *const pg_sys::EState) -> bool {
    // SAFETY: a volatile function may advance the counter at any point of a statement, too.
    unsafe {
        pg_sys::CommandCounterIncrement();
        // Each statement that writes uses up one command id.
        pg_sys::GetCurrentCommandId(false) > (*estate).es_output_cid + 1
    }
}

/// Has all functions of a statement that is being started read with its snapshot, also
/// where it reads nothing itself.
///
/// # Safety
/// `estate` belongs to a statement that has been started.
pub unsafe fn share_snapshot_with_functions(estate: *mut pg_sys::EState) {
    // SAFETY: the query context of `estate` owns the snapshot, and dropping it raises nothing.
    unsafe {
        let snapshot = StatementSnapshot::of(estate);
        snapshot.use_later();
        PgMemoryContexts::For((*estate).es_query_cxt).leak_and_drop_on_delete(snapshot);
    }
}

/// Has all that reads with the active snapshot share one on each other node, until `owner` is deleted.
///
/// # Safety
/// There is an active snapshot, which lives as long as the memory context `owner`.
pub unsafe fn share_active_snapshot(owner: pg_sys::MemoryContext) {
    // SAFETY: there is an active snapshot, and the plan may be null. Dropping the result raises nothing.
    let snapshot =
        unsafe { StatementSnapshot::beside(pg_sys::GetActiveSnapshot(), std::ptr::null()) };
    snapshot.use_later();
    PgMemoryContexts::For(owner).leak_and_drop_on_delete(snapshot);
}

/// Whether a statement that has just been started is waiting for [`take_snapshots_first`]. Raises nothing.
pub fn are_snapshots_wanted_first() -> bool {
    let is_wanted = |it: Rc<StatementSnapshot>| {
        !it.wanted_first.borrow().is_empty() || it.failure.borrow().is_some()
    };
    ALL.with_borrow(|all| all.iter().filter_map(Weak::upgrade).any(is_wanted))
}

/// Calls [`StatementSnapshot::take_first`] for a statement that has just been started, or returns the error that
/// [`ahead_of_run`] has kept.
///
/// # Safety
/// `estate` belongs to a statement that has been started.
pub unsafe fn take_snapshots_first(estate: *mut pg_sys::EState) -> Result<(), Error> {
    // SAFETY: the result is dropped here.
    let snapshot = unsafe { StatementSnapshot::of(estate) };
    let failure = snapshot.failure.borrow_mut().take_if(|(of, _)| *of == estate);
    failure.map_or_else(|| snapshot.take_first(), |(_, error)| Err(error))
}

/// Has a plan that is being initialized reach other nodes. For a cursor an error is kept for [`take_snapshots_first`],
/// and this and further steps return `None`: only a portal with a whole plan can wait for a failover.
///
/// # Safety
/// `estate` belongs to a statement that is being started.
pub unsafe fn ahead_of_run<T>(
    estate: *mut pg_sys::EState,
    step: impl FnOnce() -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    // SAFETY: the statement has its plan, its snapshot and its memory. Dropping a snapshot raises nothing.
    unsafe {
        if !super::belongs_to_cursor(estate) {
            return step().map(Some);
        }
        let snapshot = StatementSnapshot::of(estate);
        if snapshot.failure.borrow().as_ref().is_some_and(|(of, _)| *of == estate) {
            return Ok(None);
        }
        step().map(Some).or_else(|error| {
            // A function's cursor may share the snapshot with a statement that has failed.
            if snapshot.failure.borrow().is_some() {
                return Err(error);
            }
            snapshot.failure.replace(Some((estate, error)));
            PgMemoryContexts::For((*estate).es_query_cxt).leak_and_drop_on_delete(snapshot);
            Ok(None)
        })
    }
}

/// The snapshots that the other side of a session has.
#[derive(Default)]
pub struct RemoteSnapshots(Vec<u64>);

impl RemoteSnapshots {
    /// Records that a portal uses the snapshot `name`. Returns false if the node already has it.
    fn note(&mut self, name: SnapshotName) -> bool {
        if self.0.len() <= name.place {
            self.0.resize(name.place + 1, 0);
        }
        std::mem::replace(&mut self.0[name.place], name.number) != name.number
    }

    /// Forgets which snapshots the node has.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

impl Session {
    /// A name for a portal that uses a statement's snapshot. `name` is the method of [`SnapshotName`] that says how.
    pub fn new_portal_with(
        &mut self,
        snapshot: &StatementSnapshot,
        name: fn(SnapshotName, &str) -> String,
    ) -> Result<String, Error> {
        let portal = self.new_portal();
        if self.node.is_none() {
            return Ok(portal);
        }
        if self.snapshots.note(snapshot.name) {
            // A change with this snapshot is seen by all that are taken after it, even before the change is made.
            self.take_snapshots_before(snapshot.name.number)?;
            // The portal of an only scan locks all that is read with the snapshot.
            if snapshot.is_used_later() || snapshot.scans.get() != 1 {
                self.wait_for_tables(snapshot)?;
            }
        }
        Ok(name(snapshot.name, &portal))
    }

    /// Before a remote write, has the node take the snapshots that may be used later and must not see the write. The
    /// commands are sent with the next request.
    pub fn take_snapshots(&mut self) -> Result<(), Error> {
        match self.node {
            Some(_) => self.take_snapshots_before(u64::MAX),
            None => Ok(()),
        }
    }

    /// Queues the wait for the statement's table locks, before the portal that takes the snapshot.
    fn wait_for_tables(&mut self, snapshot: &StatementSnapshot) -> Result<(), Error> {
        let (Some(map), Some(node)) = (cluster_map::map(), self.node) else { return Ok(()) };
        map.wait_for_tables(node, &snapshot.tables)?
            .map_or(Ok(()), |command| self.queue_command(&command))
    }

    fn take_snapshots_before(&mut self, number: u64) -> Result<(), Error> {
        let mut living: Vec<_> =
            ALL.with_borrow(|all| all.iter().filter_map(Weak::upgrade).collect());
        living.retain(|it| it.is_used_later() && it.name.number < number);
        living.sort_by_key(|it| it.name.number);
        for snapshot in living {
            if self.snapshots.note(snapshot.name) {
                self.wait_for_tables(&snapshot)?;
                let portal = snapshot.name.portal(&self.new_portal());
                // A portal has its snapshot when it is bound, whatever it returns.
                self.queue_bind("SELECT", &portal)?;
                self.close_portal(portal);
            }
        }
        Ok(())
    }
}
