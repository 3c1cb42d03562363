//! What other nodes have reported of rows, until the statement takes it: see `modify::reported`.

use std::cell::RefCell;
use std::collections::VecDeque;

use pg::{Error, Report};

use crate::transport::Changes;

thread_local! {
    /// What answers have brought and no statement has taken.
    static REPORTED: RefCell<VecDeque<Changes>> = RefCell::default();
}

/// Takes what came with an answer.
pub fn note(changes: Changes) {
    REPORTED.with_borrow_mut(|reported| reported.push_back(changes));
}

/// All that has been noted since the last call.
pub fn take() -> VecDeque<Changes> {
    REPORTED.take()
}

/// The transaction, or a savepoint, is over, and with it the changes. Raises nothing.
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

/// Whether any have been noted since.
pub fn are_any() -> bool {
    REPORTED.with_borrow(|reported| !reported.is_empty())
}
