//! Which trigger functions need the client's session.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{CString, c_void};
use std::ptr::null_mut;

use pgrx::pg_sys;
use pgrx::pg_sys::SysCacheIdentifier::{
    CASTSOURCETARGET, OPEROID, PROCNAMEARGSNSP, PROCOID, TSCONFIGOID,
};
use pgrx::pg_sys::{Datum, Oid};

use crate::backend::bytes_of;
use crate::compat::{CASTS, TEXT_SEARCH_CONFIGURATIONS};
use crate::types::is_builtin;

/// Built-in functions that give another value each time, and do nothing else.
const ONLY_VOLATILE: [&str; 4] = ["clock_timestamp", "gen_random_uuid", "random", "timeofday"];

/// Built-in functions that tell something of the connection, the transaction or the server they
/// run in, which is another on the row's node.
const OF_THE_NODE: [&str; 16] = [
    "inet_client_addr",
    "inet_client_port",
    "inet_server_addr",
    "inet_server_port",
    "pg_backend_pid",
    "pg_client_encoding",
    "pg_conf_load_time",
    "pg_current_snapshot",
    "pg_current_xact_id",
    "pg_current_xact_id_if_assigned",
    "pg_my_temp_schema",
    "pg_postmaster_start_time",
    "statement_timestamp",
    "txid_current",
    "txid_current_if_assigned",
    "txid_current_snapshot",
];

thread_local! {
    /// What is known of functions; empty after any has changed.
    static KNOWN: RefCell<HashMap<Oid, Reach>> = RefCell::default();
}

/// What a trigger function may do.
#[derive(Clone, Copy)]
pub struct Reach {
    /// More than look at its row and change it.
    pub is_beyond_row: bool,
    /// Hold back a row that is inserted.
    pub may_hold_back: bool,
}

/// Has changes of functions, and of what they may use, noticed; once, at load.
pub fn init() {
    for cache in [PROCOID, OPEROID, CASTSOURCETARGET, TSCONFIGOID] {
        // SAFETY: guarded; a plain function that only forgets what is known and planned.
        unsafe {
            pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(forget), Datum::from(0usize))
        };
    }
}

unsafe extern "C-unwind" fn forget(_arg: Datum, _cache: i32, _hash: u32) {
    let was_any_known = KNOWN.with(|known| {
        known.try_borrow_mut().is_ok_and(|mut known| !std::mem::take(&mut *known).is_empty())
    });
    // A plan says where triggers fire, but PostgreSQL does not count their functions among what it depends on.
    if was_any_known {
        // SAFETY: only marks plans as invalid, as PostgreSQL's own callbacks of this kind do.
        unsafe { pg_sys::ResetPlanCache() };
    }
}

/// What a trigger function may do.
pub fn reach_of(function: Oid) -> Reach {
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&function).copied()) {
        return known;
    }
    let reach = match is_builtin(function) {
        true => Reach { is_beyond_row: false, may_hold_back: false },
        false => look_into(function),
    };
    KNOWN.with_borrow_mut(|known| known.insert(function, reach));
    reach
}

/// Only functions in PL/pgSQL can be looked into.
fn look_into(function: Oid) -> Reach {
    const UNKNOWN: Reach = Reach { is_beyond_row: true, may_hold_back: true };
    // SAFETY: guarded look-ups in a transaction; the entry is released after its text was
    // copied.
    unsafe {
        let plpgsql = pg_sys::get_language_oid(c"plpgsql".as_ptr(), true);
        let entry = pg_sys::SearchSysCache1(PROCOID as i32, Datum::from(function));
        if entry.is_null() {
            return UNKNOWN;
        }
        let mut is_null = false;
        let number = pg_sys::Anum_pg_proc_prosrc as i16;
        let source = pg_sys::SysCacheGetAttr(PROCOID as i32, entry, number, &raw mut is_null);
        let source = (!is_null).then(|| bytes_of(pg_sys::text_to_cstring(source.cast_mut_ptr())));
        let language = (*pg_sys::GETSTRUCT(entry).cast::<pg_sys::FormData_pg_proc>()).prolang;
        pg_sys::ReleaseSysCache(entry);
        let Some(source) = source.filter(|_| language == plpgsql) else { return UNKNOWN };
        let source = String::from_utf8_lossy(&source);
        Reach {
            is_beyond_row: !cluster::minds_its_row_only(&source, is_harmless)
                || may_use_objects_of_this_node(),
            may_hold_back: !cluster::lets_rows_pass(&source),
        }
    }
}

/// The text of a function does not show which operators, casts and text search configurations it
/// uses, and other nodes may lack those that users have made.
fn may_use_objects_of_this_node() -> bool {
    [pg_sys::OperatorRelationId, CASTS, TEXT_SEARCH_CONFIGURATIONS]
        .into_iter()
        .any(has_users_objects)
}

/// Whether a catalogue has an object that belongs neither to PostgreSQL nor to an extension.
fn has_users_objects(catalog: Oid) -> bool {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: guarded calls in a transaction; the rows of these catalogues begin with their OID.
    unsafe {
        let table = pg_sys::table_open(catalog, lock);
        let scan =
            pg_sys::systable_beginscan(table, pg_sys::InvalidOid, false, null_mut(), 0, null_mut());
        let rows = std::iter::repeat_with(|| pg_sys::systable_getnext(scan))
            .take_while(|row| !row.is_null());
        let is_any = rows.map(|row| *pg_sys::GETSTRUCT(row).cast::<Oid>()).any(|object| {
            object.to_u32() >= pg_sys::FirstNormalObjectId
                && pg_sys::getExtensionOfObject(catalog, object) == pg_sys::InvalidOid
        });
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(table, lock);
        is_any
    }
}

/// Whether all functions of a name are built in, and give a value and no more, which is the same
/// on the row's node. A word in front of a parenthesis need not be a function.
fn is_harmless(name: &str, argument: Option<&str>) -> bool {
    if ONLY_VOLATILE.contains(&name) {
        return true;
    }
    // Of PostgreSQL's own settings not all are told to nodes.
    let is_told = |setting: &str| setting.contains('.') && !setting.starts_with("shardman.");
    if OF_THE_NODE.contains(&name) || name == "current_setting" && !argument.is_some_and(is_told) {
        return false;
    }
    let Ok(name) = CString::new(name) else { return false };
    let none = Datum::from(0usize);
    // SAFETY: guarded; the list has as many members as it says, and is released after they
    // were read.
    unsafe {
        let list = pg_sys::SearchSysCacheList(
            PROCNAMEARGSNSP as i32,
            1,
            Datum::from(name.as_ptr().cast::<c_void>()),
            none,
            none,
        );
        let members = (*list).members.as_slice((*list).n_members as usize);
        let is_harmless = members.iter().all(|member| {
            let row = &raw mut (**member).tuple;
            let function = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
            is_builtin(function.oid) && function.provolatile != pg_sys::PROVOLATILE_VOLATILE as i8
        });
        pg_sys::ReleaseCatCacheList(list);
        is_harmless
    }
}
