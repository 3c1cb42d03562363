//! The hash of an argument, as if it were a value of a table's distribution column.
#![allow(unsafe_code)]

use pg::syscache;
use pgrx::pg_sys;

use crate::router::partition_key::{hash_key, hash_of_values};

/// Hashes values of one type consistently with a table's distribution column.
#[derive(Clone, Copy, Debug)]
pub struct KeyHash {
    function: pg_sys::Oid,
    collation: pg_sys::Oid,
}

impl KeyHash {
    /// `None` if the sharded table is not distributed by one column that can be compared with `kind`.
    pub fn of(table: pg_sys::Oid, kind: pg_sys::Oid) -> Option<KeyHash> {
        let [column] = hash_key(table).ok()?[..] else { return None };
        let kind = syscache::base_type(kind);
        let own = syscache::base_type(syscache::column_typing(table, column.attribute).0);
        // SAFETY: a guarded lookup, which takes any types.
        let is_same = unsafe { pg_sys::IsBinaryCoercible(kind, own) };
        let function = column.hash_function(if is_same { column.input_type } else { kind })?;
        Some(KeyHash { function, collation: column.collation })
    }

    /// # Safety
    /// `value` has the type that this was made for.
    pub(super) unsafe fn hash(mut self, value: pg_sys::Datum) -> u64 {
        // SAFETY: `fmgr_info` fills the zeroed struct in, and the key has one column.
        unsafe {
            let mut function = std::mem::zeroed();
            pg_sys::fmgr_info(self.function, &raw mut function);
            hash_of_values(&mut [value], &mut [false], &raw mut function, &raw mut self.collation)
        }
    }
}
