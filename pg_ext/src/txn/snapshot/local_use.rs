//! Whether the running transaction has used a user's table on this node.

use std::collections::HashSet;
use std::ffi::c_char;

use pg::syscache;
use pg::transaction::{Subtransaction, isolation};
use pg::txn_local::{InTransaction, TxnLocal};
use pgrx::prelude::*;

use super::current::is_of_the_cluster;
use crate::catalog::database;
use crate::node::session_kind::is_node_session;

thread_local! {
    /// The relations that a transaction had locked when subtransactions of it were rolled back.
    static RELEASED: TxnLocal<HashSet<pg_sys::Oid>> = const { TxnLocal::unset() };
}

/// Whether the transaction has locked a table that has rows here, is visible to other sessions and is not the
/// extension's own. This scans the locks of all sessions, so it is for isolation levels that are rare over several
/// nodes.
pub fn has_used_this_node() -> bool {
    let mut relations = locked_relations();
    RELEASED.with_current(|released| relations.extend(released.iter()));
    relations.into_iter().any(is_user_table)
}

/// What a subtransaction has read still counts after its rollback, which releases its locks. A frame without
/// destructors.
#[allow(unsafe_code)]
pub unsafe fn at_subtransaction(event: pg_sys::SubXactEvent::Type, _: Subtransaction) {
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
                RELEASED.with_current(|released| released.extend(locked));
                Ok(())
            })
        }
    }
}

#[allow(unsafe_code)]
fn locked_relations() -> Vec<pg_sys::Oid> {
    // SAFETY: returns a palloc'd copy of the lock table, which is freed after it was read.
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

#[allow(unsafe_code)]
fn is_user_table(rel: pg_sys::Oid) -> bool {
    rel.to_u32() >= pg_sys::FirstNormalObjectId
        && matches!(syscache::relation_kind(rel), pg_sys::RELKIND_RELATION | pg_sys::RELKIND_MATVIEW)
        // SAFETY: the lookup takes no pointer, and the relation has just been found.
        && unsafe { pg_sys::get_rel_persistence(rel) } != pg_sys::RELPERSISTENCE_TEMP as c_char
        && syscache::schema_name_of(rel) != "shardman"
}
