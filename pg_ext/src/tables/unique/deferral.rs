//! Tracks which DEFERRABLE keys are deferred, since PostgreSQL does not expose the state of SET CONSTRAINTS.

use std::cell::{Cell, RefCell};

use pg::rows::parse_all;
use pg::{Report, session, transaction};
use pgrx::pg_sys::{self, Oid, SubTransactionId};

use super::key::Key;
use crate::catalog::queries;

/// One SET CONSTRAINTS.
struct Mode {
    /// The indexes of the named constraints, whose names may change; `None` for ALL.
    indexes: Option<Vec<Oid>>,
    is_deferred: bool,
    set_in: SubTransactionId,
}

thread_local! {
    /// The transaction's SET CONSTRAINTS commands, in order.
    static MODES: RefCell<Vec<Mode>> = const { RefCell::new(Vec::new()) };
    static WAITS_FOR_STATEMENT: Cell<bool> = const { Cell::new(false) };
}

/// Records a SET CONSTRAINTS command.
pub fn record(names: Option<Vec<String>>, is_deferred: bool) -> Result<(), Report> {
    let indexes = names.map(indexes_of).transpose()?;
    let set_in = transaction::subtransaction_id();
    MODES.with_borrow_mut(|modes| modes.push(Mode { indexes, is_deferred, set_in }));
    Ok(())
}

/// The indexes of the deferrable keys that have these names.
fn indexes_of(names: Vec<String>) -> Result<Vec<Oid>, Report> {
    parse_all(&queries::read_latest(
        pg_sys::IndexRelationId,
        "SELECT conindid FROM pg_catalog.pg_constraint
         WHERE conname OPERATOR(pg_catalog.=) ANY ($1::pg_catalog.name[])
           AND condeferrable AND contype OPERATOR(pg_catalog.=) ANY ('{p,u}')",
        &[names.into()],
    )?)
}

/// Whether changes of a key are not due when a statement ends. One that a trigger runs ends before the
/// statement that has fired it, which may have more rows.
pub fn waits(key: &Key) -> bool {
    if is_deferred(key) {
        return true;
    }
    let is_nested = key.deferral.is_some() && session::trigger_depth() > 0;
    WAITS_FOR_STATEMENT.set(WAITS_FOR_STATEMENT.get() || is_nested);
    is_nested
}

/// Whether changes that have waited for the outermost statement are due.
pub fn are_due() -> bool {
    WAITS_FOR_STATEMENT.get() && session::trigger_depth() == 0
}

/// Resets [`are_due`].
pub fn forget_due() {
    WAITS_FOR_STATEMENT.set(false);
}

/// Whether changes of a key wait for the end of the transaction.
pub fn is_deferred(key: &Key) -> bool {
    let Some(initially) = key.deferral else { return false };
    let is_meant = |mode: &&Mode| mode.indexes.as_ref().is_none_or(|it| it.contains(&key.index));
    MODES.with_borrow(|modes| modes.iter().rfind(is_meant).map_or(initially, |it| it.is_deferred))
}

/// Forgets the commands of the aborted subtransaction `first` and later ones.
pub fn forget_since(first: SubTransactionId) {
    MODES.with_borrow_mut(|modes| modes.retain(|it| it.set_in < first));
}
