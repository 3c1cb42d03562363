//! Properties of a trigger's table that decide where the trigger fires.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;

use pg::syscache;
use pgrx::pg_sys;
use pgrx::pg_sys::{Datum, Oid};

use super::parent_of;
use crate::cluster_map;

/// Whether row security is enabled on the table that has a trigger, or whose partition has it.
pub fn is_on_secured_table(trigger: Oid) -> bool {
    let Some(table) = root_table_of(trigger) else { return false };
    // SAFETY: the cache's entry is released after it has been read.
    unsafe {
        let entry =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as i32, Datum::from(table));
        if entry.is_null() {
            return false;
        }
        let is_secured =
            (*pg_sys::GETSTRUCT!(entry).get().cast::<pg_sys::FormData_pg_class>()).relrowsecurity;
        pg_sys::ReleaseSysCache(entry);
        is_secured
    }
}

/// Whether the table that has a trigger, or whose partition has it, was created with `partition_by`.
pub fn is_on_table_with_ranges(trigger: Oid) -> bool {
    thread_local! {
        static KNOWN: RefCell<HashMap<Oid, bool>> = RefCell::default();
    }
    KNOWN.with_borrow(|known| known.get(&trigger).copied()).unwrap_or_else(|| {
        let table = cluster_map::map().zip(root_table_of(trigger));
        let has_ranges = table.is_some_and(|(map, table)| map.has_ranges(table));
        KNOWN.with_borrow_mut(|known| known.insert(trigger, has_ranges));
        has_ranges
    })
}

fn root_table_of(trigger: Oid) -> Option<Oid> {
    thread_local! {
        static TABLES: RefCell<HashMap<Oid, Oid>> = RefCell::default();
    }
    let known = TABLES.with_borrow(|tables| tables.get(&trigger).copied());
    let mut table = known.or_else(|| table_of(trigger))?;
    TABLES.with_borrow_mut(|tables| tables.insert(trigger, table));
    while syscache::is_partition(table) {
        table = parent_of(table);
    }
    Some(table)
}

/// Looks up the table of a trigger, which PostgreSQL's `Trigger` struct does not name.
fn table_of(trigger: Oid) -> Option<Oid> {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the row is a copy of one of pg_trigger, or null.
    unsafe {
        let catalog = pg_sys::table_open(pg_sys::TriggerRelationId, lock);
        let row =
            pg_sys::get_catalog_object_by_oid(catalog, pg_sys::Anum_pg_trigger_oid as i16, trigger);
        pg_sys::table_close(catalog, lock);
        (!row.is_null())
            .then(|| (*pg_sys::GETSTRUCT!(row).get().cast::<pg_sys::FormData_pg_trigger>()).tgrelid)
    }
}
