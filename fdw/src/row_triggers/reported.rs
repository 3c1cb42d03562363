//! What other nodes have reported of rows, until the statement takes it: see `modify::reported`.

use std::cell::RefCell;
use std::collections::VecDeque;

use pg::{Error, Report};

use crate::transport::Changes;

thread_local! {
    /// Reports that have come with replies and that no statement has taken.
    static REPORTED: RefCell<VecDeque<Changes>> = RefCell::default();
}

/// Records the reports that came with a reply.
pub fn note(changes: Changes) {
    REPORTED.with_borrow_mut(|reported| reported.push_back(changes));
}

/// Takes all reports that were recorded since the last call.
pub fn take() -> VecDeque<Changes> {
    REPORTED.take()
}

/// Discards the reports when a transaction ends or a subtransaction aborts. Raises nothing.
pub fn forget() {
    REPORTED.with(|reported| drop(reported.take()));
}

/// Refuses to commit changes whose triggers have not fired.
pub fn check_all_fired() -> Result<(), Error> {
    match are_any() {
        true => Err(Report::internal("triggers of rows on other nodes have not fired").into()),
        false => Ok(()),
    }
}

/// Whether any reports are waiting to be taken.
pub fn are_any() -> bool {
    REPORTED.with_borrow(|reported| !reported.is_empty())
}
