//! State of a backend that resets itself with the transaction.

use std::cell::{Cell, RefCell};
use std::thread::LocalKey;

use pgrx::pg_sys::LocalTransactionId;

use crate::compat::local_transaction_id;

/// A value in a `thread_local!` that each transaction finds at its default.
///
/// It needs no callback, so no error can skip the reset. The old value is dropped at the next use, and
/// must not own anything of the transaction that has ended. A rollback to a savepoint leaves it as it is.
pub struct TxnLocal<T> {
    transaction: Cell<LocalTransactionId>,
    value: RefCell<Option<T>>,
}

impl<T: Default> TxnLocal<T> {
    /// A value that no transaction has used.
    pub const fn unset() -> Self {
        TxnLocal { transaction: Cell::new(0), value: RefCell::new(None) }
    }

    fn with_value_of<R>(
        &self,
        transaction: LocalTransactionId,
        work: impl FnOnce(&mut T) -> R,
    ) -> R {
        let mut value = self.value.borrow_mut();
        if self.transaction.replace(transaction) != transaction {
            *value = None;
        }
        work(value.get_or_insert_default())
    }
}

/// Access to a [`TxnLocal`] in a `thread_local!`.
pub trait InTransaction<T> {
    /// Runs `work` with the current transaction's value. `work` must not use the same variable again.
    fn with_current<R>(&'static self, work: impl FnOnce(&mut T) -> R) -> R;
}

impl<T: Default> InTransaction<T> for LocalKey<TxnLocal<T>> {
    fn with_current<R>(&'static self, work: impl FnOnce(&mut T) -> R) -> R {
        self.with(|local| local.with_value_of(local_transaction_id(), work))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_transaction_finds_the_default() {
        let local = TxnLocal::<u32>::unset();
        let replace =
            |transaction, new| local.with_value_of(transaction, |it| std::mem::replace(it, new));
        assert_eq!([replace(1, 5), replace(1, 6), replace(2, 7), replace(2, 8)], [0, 5, 0, 7]);
    }
}
