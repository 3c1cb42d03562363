//! Whether the running transaction has used a user's table on this node.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::{c_char, c_void};

use pg::compat::local_transaction_id;
use pg::strings::text_of;
use pg::transaction::isolation;
use pgrx::prelude::*;

use super::current::is_of_the_cluster;
use crate::catalog::database;
use crate::node::session_kind::is_node_session;

const INSTALLED_WITH_POSTGRES: u32 = pg_sys::FirstNormalObjectId;

thread_local! {
    /// The relations that a transaction had locked when subtransactions of it were rolled back.
    static RELEASED: RefCell<(pg_sys::LocalTransactionId, HashSet<pg_sys::Oid>)> = RefCell::default();
}

/// Its locks show that: those on tables with rows here that other sessions may see, and that are not the
/// extension's own. Looks through the locks of all sessions, so it is for levels that few use over several nodes.
pub fn has_used_this_node() -> bool {
    let mut relations = locked_relations();
    with_released(|released| relations.extend(released.iter()));
    // SAFETY: a transaction is running.
    relations.into_iter().any(|rel| unsafe { is_a_users_table(rel) })
}

/// What a subtransaction has read still counts after its rollback, which releases its locks. A plain-old frame.
pub unsafe extern "C-unwind" fn at_subtransaction(
    event: pg_sys::SubXactEvent::Type,
    _ended: pg_sys::SubTransactionId,
    _parent: pg_sys::SubTransactionId,
    _: *mut c_void,
) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB
        && isolation() >= pg_sys::XACT_REPEATABLE_READ
        && !is_of_the_cluster()
        && !is_node_session()
        && database::in_cluster_database()
    {
        // SAFETY: this frame has nothing to drop, and only a lack of memory raises an error.
        unsafe {
            pg::callback(|| {
                let locked = locked_relations();
                with_released(|released| released.extend(locked));
                Ok(())
            })
        }
    }
}

fn with_released(work: impl FnOnce(&mut HashSet<pg_sys::Oid>)) {
    RELEASED.with_borrow_mut(|(transaction, released)| {
        if *transaction != local_transaction_id() {
            *transaction = local_transaction_id();
            released.clear();
        }
        work(released);
    });
}

fn locked_relations() -> Vec<pg_sys::Oid> {
    // SAFETY: guarded; returns a palloc'd copy of the lock table, which is freed after it was read.
    unsafe {
        let data = pg_sys::GetLockStatusData();
        let locks = std::slice::from_raw_parts((*data).locks, (*data).nelements as usize);
        let own = locks.iter().filter(|lock| {
            lock.pid == pg_sys::MyProcPid
                && lock.holdMask != 0
                && u32::from(lock.locktag.locktag_type) == pg_sys::LockTagType::LOCKTAG_RELATION
                && lock.locktag.locktag_field1 == pg_sys::MyDatabaseId.to_u32()
        });
        let relations = own.map(|lock| lock.locktag.locktag_field2.into()).collect();
        pg_sys::pfree((*data).locks.cast());
        pg_sys::pfree(data.cast());
        relations
    }
}

/// SAFETY: in a transaction.
unsafe fn is_a_users_table(rel: pg_sys::Oid) -> bool {
    if rel.to_u32() < INSTALLED_WITH_POSTGRES {
        return false;
    }
    // SAFETY: the caller's; syscache look-ups.
    unsafe {
        let kind = pg_sys::get_rel_relkind(rel);
        let has_rows = [pg_sys::RELKIND_RELATION, pg_sys::RELKIND_MATVIEW]
            .iter()
            .any(|k| kind == *k as c_char);
        has_rows
            && pg_sys::get_rel_persistence(rel) != pg_sys::RELPERSISTENCE_TEMP as c_char
            && text_of(pg_sys::get_namespace_name(pg_sys::get_rel_namespace(rel))) != "shardman"
    }
}
