//! Keeps the partition keys in the relation cache equal to those in the catalogue.
//!
//! PostgreSQL assumes that keys never change, and keeps those of open or new tables through every invalidation. So a key
//! is replaced here when it is written, and again when a subtransaction that wrote it is rolled back. No catalogue can
//! be read then, so the cache's entries are remembered. After the rollback of a transaction no table is open or new.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ptr::null_mut;

use pg::rows::Required;
use pg::transaction::{self, Subtransaction};
use pg::{Report, compat, syscache};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, MemoryContext, Relation, SubXactEvent, XactEvent};

use crate::catalog::queries;

/// A key that the transaction has written. The last one of a relation is the one that the relation has.
struct Written {
    relation: Relation,
    key: pg_sys::PartitionKey,
    context: MemoryContext,
    written_in: pg_sys::SubTransactionId,
}

thread_local! {
    static WRITTEN: RefCell<Vec<Written>> = const { RefCell::new(Vec::new()) };
}

/// Lives in a key's context, which is freed with the cache's entry, and forgets that entry then.
struct Watch(MemoryContext);

impl Drop for Watch {
    fn drop(&mut self) {
        WRITTEN.with_borrow_mut(|all| {
            let freed = all.iter().find(|it| it.context == self.0).map(|it| it.relation);
            all.retain(|it| Some(it.relation) != freed);
        });
    }
}

/// Reads the partition key of a locked table again, and discards the partition constraints derived from it.
pub fn reload(parent: pg_sys::Oid) -> Result<(), Report> {
    let partitions = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = $1)",
        &[parent.into()],
    )?;
    let partitions = partitions.required("the list of partitions")?;
    partitions.into_iter().chain([parent]).for_each(syscache::invalidate_relation);
    transaction::next_command();
    // SAFETY: the table is partitioned and locked, and open while its key is replaced. An error resets the counter.
    unsafe {
        let relation = pg_sys::relation_open(parent, pg_sys::NoLock as i32);
        // Nothing watches an entry without a key, so the earlier keys are set aside, and a cancel waits.
        pg_sys::InterruptHoldoffCount += 1;
        let earlier = WRITTEN.with_borrow_mut(|all| {
            Vec::from_iter(all.extract_if(.., |it| it.relation == relation))
        });
        discard_key(relation);
        let (key, context) = (compat::partition_key(relation), (*relation).rd_partkeycxt);
        PgMemoryContexts::For(context).leak_and_drop_on_delete(Watch(context));
        let written =
            Written { relation, key, context, written_in: transaction::subtransaction_id() };
        WRITTEN.with_borrow_mut(|all| all.extend(earlier.into_iter().chain([written])));
        pg_sys::InterruptHoldoffCount -= 1;
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
    }
    Ok(())
}

/// Takes its key from a cache entry. Running statements may still use the key, so it lives as long as the transaction.
///
/// SAFETY: `relation` is an entry of the relation cache.
unsafe fn discard_key(relation: Relation) {
    // SAFETY: the key has a context of its own. Giving that another parent cannot fail.
    unsafe {
        if !(*relation).rd_partkeycxt.is_null() {
            pg_sys::MemoryContextSetParent(
                (*relation).rd_partkeycxt,
                pg_sys::TopTransactionContext,
            );
        }
        ((*relation).rd_partkey, (*relation).rd_partkeycxt) = (null_mut(), null_mut());
    }
}

/// Undoes the keys that an aborted subtransaction has written. Raises nothing.
pub fn at_subtransaction(event: SubXactEvent::Type, sub: Subtransaction) {
    if event != SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        return;
    }
    WRITTEN.with_borrow_mut(|all| {
        while let Some(Written { relation, .. }) = all.pop_if(|it| it.written_in >= sub.id) {
            // SAFETY: a `Watch` removes the entries that are freed, and earlier keys live as long as the transaction.
            unsafe {
                discard_key(relation);
                if let Some(earlier) = all.iter().rfind(|it| it.relation == relation) {
                    pg_sys::MemoryContextSetParent(earlier.context, pg_sys::CacheMemoryContext);
                    ((*relation).rd_partkey, (*relation).rd_partkeycxt) =
                        (earlier.key, earlier.context);
                }
            }
        }
    });
}

/// Forgets the keys of a transaction that has ended. Raises nothing.
pub fn at_transaction(event: XactEvent::Type) {
    use XactEvent::*;
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        WRITTEN.with_borrow_mut(Vec::clear);
    }
}
