//! The beginning of a change.
#![allow(unsafe_code)]

use cluster::ddl::NodeCommand;
use pgrx::prelude::*;

use super::{applied, tell, token, transaction};
use crate::report::Report;

/// Takes the right to change the schema until the transaction ends, and brings
/// all nodes that take part to where the last change has left it: before anything is
/// locked there, which what is still to be applied may want. Waits, answering to
/// cancel.
pub fn lock_ddl() -> Result<(), Report> {
    if transaction::is_going_on() {
        return Ok(());
    }
    let has_let_go = let_go_of_snapshot();
    // SAFETY: reads the backend's state.
    let is_alone = has_let_go && !unsafe { pg_sys::IsTransactionBlock() };
    if is_alone {
        applied::let_index_builds_go_on();
    }
    let (token, after) = token::take()?;
    transaction::begin(token, after);
    applied::wait_for(after, is_alone)?;
    tell::tell_present(&NodeCommand::ReachDdl { after, is_alone })?;
    if has_let_go {
        // SAFETY: the statement's portal is the active one, and has none.
        unsafe { pg_sys::EnsurePortalSnapshotExists() };
    }
    Ok(())
}

/// A concurrent index build waits for all snapshots, and the changes that this waits for may wait
/// for the build's table. So a statement that a client has sent waits without one, where another
/// does as well. Whether it had one.
fn let_go_of_snapshot() -> bool {
    // SAFETY: reads variables of the backend; the snapshot that is taken off is the one that the
    // portal of the running utility statement has put there, with nothing below it.
    unsafe {
        let portal = pg_sys::ActivePortal;
        if pg_sys::XactIsoLevel as u32 > pg_sys::XACT_READ_COMMITTED
            || portal.is_null()
            || !pg_sys::ActiveSnapshotSet()
            || (*portal).portalSnapshot != pg_sys::GetActiveSnapshot()
        {
            return false;
        }
        pg_sys::PopActiveSnapshot();
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            (*portal).portalSnapshot = pg_sys::GetActiveSnapshot();
            return false;
        }
        (*portal).portalSnapshot = std::ptr::null_mut();
        true
    }
}
