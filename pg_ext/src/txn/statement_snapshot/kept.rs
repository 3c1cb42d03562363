//! The receiving end of `fdw::session::statement_snapshot`: a node session keeps the
//! snapshot of a statement's first portal, and those that follow read with it.
//!
//! The snapshot is exchanged before the executor starts, on top of the stack of active
//! snapshots, too: functions that the statement calls see the same. Row locks look at the
//! newest version of a row, as they do at READ COMMITTED.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::CStr;

use cluster::txn::SnapshotName;
use pg::Report;
use pg::lists::cells;
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::exchange::{exchange, is_the_portals};
use crate::node::session_kind::is_node_session;

struct Kept {
    number: u64,
    /// Registered for the transaction: a savepoint that is rolled back does not take it.
    snapshot: pg_sys::Snapshot,
}

thread_local! {
    /// The kept snapshots, indexed by the `place` of their names.
    static KEPT: RefCell<Vec<Option<Kept>>> = const { RefCell::new(Vec::new()) };
}

/// Whether another node has sent the statement with a named snapshot. Raises no error.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn concerns(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: `statement` is a valid QueryDesc, which has its plan and its snapshot.
    unsafe { name_for(statement).is_some() }
}

/// The name of the snapshot that the portal's own statement is to read with; what its
/// functions run is no concern of ours.
unsafe fn name_for(statement: *mut pg_sys::QueryDesc) -> Option<SnapshotName> {
    // SAFETY: the active portal and its name are valid.
    unsafe {
        let portal = pg_sys::ActivePortal.as_ref()?;
        let name = SnapshotName::of_portal(CStr::from_ptr(portal.name).to_str().ok()?)?;
        is_the_portals(&*statement).then_some(name)
    }
}

/// Gives a statement the snapshot that belongs to it, if there is one.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn before_checks(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: `statement` is a valid QueryDesc, which has its plan and its snapshot.
    unsafe {
        if let Some(snapshot) = kept_for(statement)
            && takes_kept(statement)
        {
            exchange(statement, || snapshot);
        }
    }
    Ok(())
}

/// Keeps the first snapshot of a name. Another one that a check has put in the place of
/// the kept one still does not show what the statement has done.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn after_checks(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: both snapshots are registered, that of the statement as a copy of its own.
    unsafe {
        let own = (*statement).snapshot;
        match kept_for(statement) {
            Some(kept) if kept != own && takes_kept(statement) => {
                (*own).curcid = (*kept).curcid;
            }
            Some(_) => {}
            None => keep(statement),
        }
    }
    Ok(())
}

/// Whether a statement reads with a snapshot that others have read with before it.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn is_in_use(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: `statement` is a valid QueryDesc, which has its plan and its snapshot.
    unsafe { kept_for(statement) == Some((*statement).snapshot) }
}

unsafe fn kept_for(statement: *mut pg_sys::QueryDesc) -> Option<pg_sys::Snapshot> {
    // SAFETY: `statement` is a valid QueryDesc, which has its plan and its snapshot.
    let name = unsafe { name_for(statement) }?;
    KEPT.with_borrow(|all| {
        let kept = all.get(name.place)?.as_ref()?;
        (kept.number == name.number).then_some(kept.snapshot)
    })
}

unsafe fn keep(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: the statement's snapshot is valid, and the resource owner lives as long as the transaction.
    unsafe {
        let Some(name) = name_for(statement).filter(|_| is_node_session()) else { return };
        let owner = pg_sys::TopTransactionResourceOwner;
        let snapshot = pg_sys::RegisterSnapshotOnOwner((*statement).snapshot, owner);
        let kept = Kept { number: name.number, snapshot };
        let former = KEPT.with_borrow_mut(|all| {
            if all.len() <= name.place {
                all.resize_with(name.place + 1, || None);
            }
            all[name.place].replace(kept)
        });
        if let Some(former) = former {
            pg_sys::UnregisterSnapshotFromOwner(former.snapshot, owner);
        }
        if only_reads(statement) {
            // Changes with this snapshot write under its command id. What triggers write meanwhile must have a
            // later one, for PostgreSQL tells the two apart by that.
            pg_sys::GetCurrentCommandId(true);
            pg_sys::CommandCounterIncrement();
        }
    }
}

/// A change takes a new snapshot unless its sender asks for the kept one: a row that another part of the
/// statement has changed since would be taken for one that a trigger has changed, which is an error.
unsafe fn takes_kept(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a statement with a named snapshot runs in the active portal.
    unsafe { only_reads(statement) || SnapshotName::is_for_change(active_portal()) }
}

/// SAFETY: there is an active portal, and the name is used only while it is.
unsafe fn active_portal<'a>() -> &'a str {
    // SAFETY: a portal's name is a C string that lives as long as it.
    unsafe { CStr::from_ptr((*pg_sys::ActivePortal).name) }.to_str().unwrap_or_default()
}

unsafe fn only_reads(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: `statement` is a valid QueryDesc, which has its plan and its snapshot.
    unsafe {
        let planned = (*statement).plannedstmt;
        (*planned).commandType == pg_sys::CmdType::CMD_SELECT && !(*planned).hasModifyingCTE
    }
}

/// Has a started statement that locks or changes rows notice those that the transaction itself has
/// changed since its snapshot was taken. One that has been sent for a row returns it, where it
/// is by now.
///
/// # Safety
/// `statement` has just been started.
pub unsafe fn after_start(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: a started statement has its executor state and plan state; casts follow the tags.
    unsafe {
        let state = (*statement).planstate;
        let is_plain_read = only_reads(statement) && (*(*statement).plannedstmt).rowMarks.is_null();
        if is_plain_read || !takes_kept(statement) {
            return Ok(());
        }
        let estate = (*statement).estate;
        (*estate).es_output_cid = (*(*statement).snapshot).curcid;
        if SnapshotName::is_for_newest(active_portal())
            && (*state.cast::<pg_sys::Node>()).type_ == pg_sys::NodeTag::T_LockRowsState
            && is_node_session()
        {
            let checking = &mut (*state.cast::<pg_sys::LockRowsState>()).lr_epqstate;
            let plan = PgMemoryContexts::For((*estate).es_query_cxt).switch_to(|_| {
                let plan = pg_sys::copyObjectImpl(checking.plan.cast()).cast();
                drop_conditions(plan);
                plan
            });
            checking.plan = plan;
        }
    }
    Ok(())
}

/// PostgreSQL looks at the conditions again once it has locked a newer version of a row. The
/// only condition here is the place of the old one, so the plan is made to return the row at hand.
///
/// SAFETY: `plan` is null, or the caller's own copy of a plan that reads a partition by ctid.
unsafe fn drop_conditions(plan: *mut pg_sys::Plan) {
    use pg_sys::NodeTag::{T_Append, T_SeqScan, T_TidScan};
    // SAFETY: the cast follows the tag, and a SeqScan has no fields but those that a TidScan begins with.
    unsafe {
        let Some(node) = plan.as_mut() else { return };
        node.qual = std::ptr::null_mut();
        match node.type_ {
            T_TidScan => node.type_ = T_SeqScan,
            // A partition with ranges has a scan for each.
            T_Append => cells((*plan.cast::<pg_sys::Append>()).appendplans)
                .for_each(|scan| drop_conditions(scan)),
            _ => drop_conditions(node.lefttree),
        }
    }
}

/// Releases the kept snapshots when the transaction ends. A frame without destructors.
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE};
    let ends_well = matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE);
    if !ends_well && event != XACT_EVENT_ABORT {
        return;
    }
    let all = KEPT.take();
    if ends_well && !all.is_empty() {
        // SAFETY: these events may raise, and this frame has nothing to drop by then.
        unsafe {
            pg::callback(move || {
                unregister(all);
                Ok(())
            })
        }
    }
    // An abort releases all registered snapshots by itself.
}

fn unregister(all: Vec<Option<Kept>>) {
    for kept in all.into_iter().flatten() {
        // SAFETY: `keep` has registered the snapshot with this owner in this transaction.
        unsafe {
            let owner = pg_sys::TopTransactionResourceOwner;
            pg_sys::UnregisterSnapshotFromOwner(kept.snapshot, owner);
        }
    }
}
