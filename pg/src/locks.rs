//! Heavyweight locks. A mode is a constant such as `pg_sys::AccessShareLock`.

use std::ptr::null_mut;

use pgrx::pg_sys::{self, AsPgCStr, Oid};

/// Locks a relation until the transaction ends.
#[allow(unsafe_code)]
pub fn lock_relation(rel: Oid, mode: u32) {
    // SAFETY: the lock manager takes any OID and raises an error for an unknown mode.
    unsafe { pg_sys::LockRelationOid(rel, mode as i32) }
}

/// Releases a lock of [`lock_relation`].
#[allow(unsafe_code)]
pub fn unlock_relation(rel: Oid, mode: u32) {
    // SAFETY: the lock manager takes any OID and raises an error for an unknown mode.
    unsafe { pg_sys::UnlockRelationOid(rel, mode as i32) }
}

/// Locks a relation if that needs no wait.
#[allow(unsafe_code)]
pub fn try_lock_relation(rel: Oid, mode: u32) -> bool {
    // SAFETY: the lock manager takes any OID and raises an error for an unknown mode.
    unsafe { pg_sys::ConditionalLockRelationOid(rel, mode as i32) }
}

/// Locks an object of this database until the transaction ends.
#[allow(unsafe_code)]
pub fn lock_object(catalog: Oid, id: Oid, mode: u32) {
    // SAFETY: the lock manager takes any OID and raises an error for an unknown mode.
    unsafe { pg_sys::LockDatabaseObject(catalog, id, 0, mode as i32) }
}

/// Locks a schema until the transaction ends, and raises an error if there is none of this name.
#[allow(unsafe_code)]
pub fn lock_schema(name: &str, mode: u32) {
    // SAFETY: the name is a palloc'd C string.
    let schema = unsafe { pg_sys::get_namespace_oid(name.as_pg_cstr(), false) };
    lock_object(pg_sys::NamespaceRelationId, schema, mode);
}

/// Releases a lock of [`lock_object`].
#[allow(unsafe_code)]
pub fn unlock_object(catalog: Oid, id: Oid, mode: u32) {
    // SAFETY: the lock manager takes any OID and raises an error for an unknown mode.
    unsafe { pg_sys::UnlockDatabaseObject(catalog, id, 0, mode as i32) }
}

/// The tag of an advisory lock in this database. The locks that SQL can take have the classes 1 and 2.
#[allow(unsafe_code)]
pub fn advisory_tag(class: u16, first: u32, second: u32) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        // SAFETY: `MyDatabaseId` does not change after the process has connected.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: first,
        locktag_field3: second,
        locktag_field4: class,
        locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
        locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
    }
}

/// Waits until a transaction of this server has ended.
#[allow(unsafe_code)]
pub fn wait_for_transaction(xid: pg_sys::TransactionId) {
    // SAFETY: with `XLTW_None` the function reads neither pointer.
    unsafe { pg_sys::XactLockTableWait(xid, null_mut(), null_mut(), pg_sys::XLTW_Oper::XLTW_None) }
}
