//! Statements whose volatile functions may read the rows that the statement has inserted so far.
#![allow(unsafe_code)]

use pgrx::pg_sys;
use pgrx::pg_sys::CmdType;

use crate::backend::{calls_any, cells};
use crate::shippable::is_users_volatile;

/// Stands among a plan's dependencies, where PostgreSQL takes it for the id of a cache that never changes, if the
/// statement calls a function that may read the rows which it has inserted so far.
const HAS_READERS: i32 = -1;

/// Whether a statement that may insert rows calls a volatile function of a user's. Ask before the query is planned,
/// which changes it.
///
/// # Safety
/// `query` is valid.
pub unsafe fn may_have_readers(query: *mut pg_sys::Query) -> bool {
    // SAFETY: a valid query is a node.
    unsafe {
        ((*query).commandType == CmdType::CMD_INSERT || (*query).hasModifyingCTE)
            && calls_any(query.cast(), is_users_volatile)
    }
}

/// Keeps the rows of a statement of which [`may_have_readers`] is true out of the executor's batches, which nothing
/// could send before the function reads.
///
/// # Safety
/// `planned` has just been made, in the current memory context.
pub unsafe fn note_readers(planned: *mut pg_sys::PlannedStmt) {
    // SAFETY: a node of this size is written before the plan's list takes it.
    unsafe {
        let item: *mut pg_sys::PlanInvalItem =
            pg_sys::palloc(size_of::<pg_sys::PlanInvalItem>()).cast();
        item.write(pg_sys::PlanInvalItem {
            type_: pg_sys::NodeTag::T_PlanInvalItem,
            cacheId: HAS_READERS,
            hashValue: 0,
        });
        (*planned).invalItems = pg_sys::lappend((*planned).invalItems, item.cast());
    }
}

/// Whether a statement's plan has that note.
///
/// # Safety
/// `estate` is null or a running statement's.
pub unsafe fn has_readers(estate: *mut pg_sys::EState) -> bool {
    // SAFETY: COPY has no plan; that of another statement has a list of PlanInvalItems.
    unsafe {
        let planned = estate.as_ref().and_then(|estate| estate.es_plannedstmt.as_ref());
        planned.is_some_and(|it| {
            cells::<pg_sys::PlanInvalItem>(it.invalItems).any(|item| (*item).cacheId == HAS_READERS)
        })
    }
}
