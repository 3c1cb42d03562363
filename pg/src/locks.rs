//! Heavyweight locks. A mode is a constant such as `pg_sys::AccessShareLock`.

use pgrx::pg_sys::{self, Oid};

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

/// Releases a lock of [`lock_object`].
#[allow(unsafe_code)]
pub fn unlock_object(catalog: Oid, id: Oid, mode: u32) {
    // SAFETY: the lock manager takes any OID and raises an error for an unknown mode.
    unsafe { pg_sys::UnlockDatabaseObject(catalog, id, 0, mode as i32) }
}
