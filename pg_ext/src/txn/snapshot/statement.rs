//! Other nodes fix what a statement at READ COMMITTED sees of them before it is started.
//!
//! They do if the session wants one instant of all nodes: then this one renews its snapshot, too, all while nothing is
//! committed on any. And they do if the statement is about to wait, with the snapshot that it has of this node.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;

use fdw::session::{Everywhere, StatementSnapshot, node_participants};
use pg::Report;
use pg::lists::oids;
use pg::transaction::isolation;
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::take::{Operation, at_one_instant, is_wanted};
use crate::catalog::registry;
use crate::node::identity;
use crate::rpc::peers::others_in;
use crate::settings;
use crate::txn::statement_snapshot::renew_snapshot;

/// The snapshots that other nodes have taken for a statement that is being started. It has no destructor: until the
/// statement has a memory context, the caller's keeps it, and drops it after an error.
#[derive(Clone, Copy)]
pub struct Taken(*mut Option<Rc<StatementSnapshot>>);

impl Taken {
    fn new(snapshot: Rc<StatementSnapshot>) -> Taken {
        Taken(PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(Some(snapshot)))
    }

    /// Makes the statement read other nodes with these snapshots. Raises no error.
    ///
    /// # Safety
    /// The snapshots were taken for `statement`, which is about to be started and has its final snapshot.
    pub unsafe fn before_start(self, statement: *mut pg_sys::QueryDesc) {
        // SAFETY: `statement` is valid, and the memory context that owns the snapshots still exists.
        unsafe { (*self.0).iter().for_each(|it| it.belongs_to((*statement).snapshot)) }
    }

    /// Keeps the snapshots as long as the statement runs.
    ///
    /// # Safety
    /// `estate` is that of the statement, which has just been started.
    pub unsafe fn after_start(self, estate: *mut pg_sys::EState) {
        // SAFETY: a started statement has its query context, and dropping the snapshots raises no error.
        unsafe {
            PgMemoryContexts::For((*estate).es_query_cxt).leak_and_drop_on_delete((*self.0).take());
        }
    }
}

/// Whether a statement may have to see all nodes at one instant. Raises no error.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn may_concern(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a statement that is about to be started has its plan.
    settings::global_statement_snapshot()
        && isolation() < pg_sys::XACT_REPEATABLE_READ
        && unsafe { (*(*statement).plannedstmt).commandType } == pg_sys::CmdType::CMD_SELECT
}

/// Takes a snapshot of all nodes at one instant, if the statement reads sharded tables of several nodes. Logs are
/// applied after their transactions have committed, so it takes another until `sees_logs`.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn before_statement(
    statement: *mut pg_sys::QueryDesc,
    sees_logs: &dyn Fn() -> Result<bool, Report>,
) -> Result<Option<Taken>, Report> {
    const ATTEMPTS: usize = 10;
    for _ in 0..ATTEMPTS {
        // SAFETY: the statement is about to be started.
        let Some(snapshot) = (unsafe { take_instant(statement) })? else { return Ok(None) };
        if sees_logs()? {
            return Ok(Some(Taken::new(snapshot)));
        }
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not take a snapshot of the cluster in time",
    )
    .detail("A table with a log was written during each attempt.")
    .hint("Run the statement again."))
}

/// SAFETY: `statement` is about to be started.
unsafe fn take_instant(
    statement: *mut pg_sys::QueryDesc,
) -> Result<Option<Rc<StatementSnapshot>>, Report> {
    // SAFETY: a statement that is about to be started has its plan.
    let tables = unsafe { partitioned_tables(statement) };
    if tables.is_empty() || !is_wanted() {
        return Ok(None);
    }
    let Some(identity) = identity::my_identity_if_any()? else { return Ok(None) };
    let (me, registry) = (identity.node_id, registry()?);
    let others = others_in(&registry)?;
    if others.is_empty() || !tables.iter().any(|table| registry.table_of(*table).is_some()) {
        return Ok(None);
    }
    // SAFETY: a statement that is about to be started has its plan.
    let snapshot = unsafe { StatementSnapshot::ahead((*statement).plannedstmt) };
    let is_renewed = Cell::new(false);
    at_one_instant(
        me,
        &others,
        &Operation {
            there: &|all| Ok(all.take(&snapshot)?),
            // SAFETY: `statement` has its snapshot and has not been started yet.
            here: &|| is_renewed.set(unsafe { renew_snapshot(statement) }),
            late: PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            may_restart: node_participants() == 0,
        },
    )?;
    // A snapshot that cannot be renewed belongs to the statement around, which has the instant.
    Ok(is_renewed.get().then_some(snapshot))
}

/// Has the nodes of the statement's sharded tables take their snapshots now. After the wait for a writer lock they would show
/// what its holder has committed, and this node would not.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn before_waiting(statement: *mut pg_sys::QueryDesc) -> Result<Option<Taken>, Report> {
    // SAFETY: a statement that is about to be started has its plan.
    let tables = unsafe { partitioned_tables(statement) };
    if tables.is_empty() || isolation() >= pg_sys::XACT_REPEATABLE_READ {
        return Ok(None);
    }
    let registry = registry()?;
    let groups = tables.iter().filter_map(|table| Some(registry.table_of(*table)?.group_id));
    let placements: Vec<_> = groups.filter_map(|group| registry.placement(group)).collect();
    let mut nodes = others_in(&registry)?;
    nodes.retain(|node| placements.iter().any(|it| it.contains(node)));
    if nodes.is_empty() {
        return Ok(None);
    }
    // SAFETY: a statement that is about to be started has its plan.
    let snapshot = unsafe { StatementSnapshot::ahead((*statement).plannedstmt) };
    snapshot.use_later();
    Everywhere::open(&nodes)?.take(&snapshot)?;
    Ok(Some(Taken::new(snapshot)))
}

/// The partitioned tables of a plan. Does not use the registry, which is itself loaded by statements on plain tables.
///
/// SAFETY: `statement` is valid.
unsafe fn partitioned_tables(statement: *mut pg_sys::QueryDesc) -> Vec<pg_sys::Oid> {
    // SAFETY: `statement` has its plan, whose `relationOids` is a list of OIDs.
    unsafe {
        let all = oids((*(*statement).plannedstmt).relationOids);
        let is_partitioned = |table: &pg_sys::Oid| {
            pg_sys::get_rel_relkind(*table) as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
        };
        all.into_iter().filter(is_partitioned).collect()
    }
}
