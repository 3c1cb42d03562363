//! Keeps triggers and functions from reading copies that lack the changes of the statement around them.
//!
//! Other nodes get a statement's changes when it ends. Until then the planners treat the table like one that only this
//! node has, and kept plans that would read it elsewhere are made again.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use pg::syscache;
use pgrx::pg_sys::Oid;

use super::overlap;
use super::partitions::root_of;

thread_local! {
    /// Whether the statement that is being planned may run within another one.
    static IS_NESTED: Cell<bool> = const { Cell::new(true) };
    /// The tables that kept plans of such statements may read on other nodes.
    static READ_ELSEWHERE: RefCell<HashSet<Oid>> = RefCell::default();
}

/// Records whether the statement that is about to be planned is nested, or was sent by the client.
pub fn record_planning(is_nested: bool) {
    IS_NESTED.set(is_nested);
}

/// Whether the statement that is being planned may read other nodes' copies of a replicated table.
pub fn may_read_elsewhere(rel: Oid) -> bool {
    let root = root_of(rel).unwrap_or(rel);
    let is_sent = !overlap::is_being_written(root);
    if is_sent && IS_NESTED.get() {
        READ_ELSEWHERE.with_borrow_mut(|tables| tables.insert(root));
    }
    is_sent
}

/// Invalidates plans that read other nodes' copies, when a statement begins to write the table.
pub fn invalidate_plans(rel: Oid) {
    let root = root_of(rel).unwrap_or(rel);
    if READ_ELSEWHERE.with_borrow_mut(|tables| tables.remove(&root)) {
        syscache::invalidate_plans();
    }
}
