//! Whether this database is the cluster's, and how current the extension's catalogue in it is.

use std::cell::Cell;

use pg::strings;
use pgrx::prelude::*;

use super::relation::find_catalog;
use crate::settings;

/// Whether this backend is connected to the database that the cluster lives
/// in. Elsewhere every hook is inert. Must be called in a transaction.
#[allow(unsafe_code)]
pub fn in_cluster_database() -> bool {
    thread_local! {
        static KNOWN: Cell<Option<bool>> = const { Cell::new(None) };
    }
    if let Some(known) = KNOWN.get() {
        return known;
    }
    // SAFETY: reads backend state; the lookup runs in a transaction and returns a palloc'd name or null.
    unsafe {
        if pg_sys::MyDatabaseId == pg_sys::InvalidOid || !pg_sys::IsTransactionState() {
            return false;
        }
        let name = strings::text_of(pg_sys::get_database_name(pg_sys::MyDatabaseId));
        let known = name == settings::database();
        KNOWN.set(Some(known));
        known
    }
}

/// Whether the extension's objects in this database are those of release 0.2.0 or later.
pub fn is_upgraded() -> bool {
    find_catalog(c"subpart").is_some()
}
