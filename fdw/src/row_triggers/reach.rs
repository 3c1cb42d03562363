//! Which trigger functions need the client's session.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_void};

use pg::functions::spell_out_defaults;
use pg::strings::bytes_of;
use pg::syscache;
use pgrx::pg_sys::SysCacheIdentifier::{PROCNAMEARGSNSP, PROCOID};
use pgrx::pg_sys::{self, Datum, Oid};

use super::tables::is_on_table_with_ranges;
use crate::cluster_map;
use crate::types::is_builtin;

/// Built-in functions that give another value each time, and do nothing else.
const ONLY_VOLATILE: [&str; 4] = ["clock_timestamp", "gen_random_uuid", "random", "timeofday"];

/// Name prefixes of built-in functions that depend on the session, the transaction, the catalogues or the server, and
/// so may give another result on the row's node.
const OF_THE_NODE: [&str; 17] = [
    "col_description",
    "current_schema",
    "database_to_xml",
    "format_type",
    "has_",
    "inet_client_",
    "inet_server_",
    "obj_description",
    "oidvectortypes",
    "pg_",
    "row_security_active",
    "schema_to_xml",
    "shobj_description",
    "statement_timestamp",
    "table_to_xml",
    "to_reg",
    "txid_",
];

thread_local! {
    /// The reach of each function; cleared when any function changes.
    static KNOWN: RefCell<HashMap<Oid, Reach>> = RefCell::default();
    /// Whether a function assigns to a field; cleared when any function changes.
    static ASSIGNED: RefCell<HashMap<(Oid, String), bool>> = RefCell::default();
    /// Whether each WHEN condition depends on more than the row; cleared when any function changes.
    static CONDITIONS: RefCell<HashMap<CString, bool>> = RefCell::default();
}

/// What a trigger function may do.
#[derive(Clone, Copy)]
pub struct Reach {
    /// The function may do more than read and change its row.
    pub is_beyond_row: bool,
    /// The function may skip an inserted row.
    pub may_skip_row: bool,
}

/// Registers the invalidation callback for functions when the library is loaded.
pub fn init() {
    // SAFETY: a plain function that only forgets what is known and planned.
    unsafe {
        pg_sys::CacheRegisterSyscacheCallback(PROCOID as i32, Some(forget), Datum::from(0usize))
    };
}

unsafe extern "C-unwind" fn forget(_arg: Datum, _cache: i32, _hash: u32) {
    CONDITIONS.take();
    let was_any_known = KNOWN.with(|known| {
        known.try_borrow_mut().is_ok_and(|mut known| !std::mem::take(&mut *known).is_empty())
    });
    // A plan says where triggers fire, but PostgreSQL does not count their functions among what it depends on.
    if !ASSIGNED.take().is_empty() || was_any_known {
        syscache::invalidate_plans();
    }
}

/// What a trigger may do, by its function and its WHEN condition.
pub fn reach_of(trigger: &pg_sys::Trigger) -> Reach {
    let mut reach = reach_of_function(trigger.tgfoid);
    // A node cannot report rows in place of a built-in function, whose calls no hook sees.
    if reach.is_beyond_row || is_builtin(trigger.tgfoid) {
        return reach;
    }
    // A constraint trigger may fire at COMMIT, whose user the row's node need not know. With ranges it cannot be
    // deferred on the coordinator.
    if trigger.tgconstraint != pg_sys::InvalidOid && !is_on_table_with_ranges(trigger.tgoid) {
        reach.is_beyond_row = true;
    } else if !trigger.tgqual.is_null() {
        // SAFETY: the condition in a description of triggers is a C string.
        reach.is_beyond_row = condition_reaches_out(unsafe { CStr::from_ptr(trigger.tgqual) });
    }
    reach
}

/// Whether a condition, as the text of its tree, depends on more than the row.
fn condition_reaches_out(condition: &CStr) -> bool {
    CONDITIONS.with_borrow(|known| known.get(condition).copied()).unwrap_or_else(|| {
        // SAFETY: PostgreSQL has stored the text as that of an expression.
        let is_mutable = unsafe {
            let tree = pg_sys::stringToNode(condition.as_ptr()).cast();
            pg_sys::contain_mutable_functions(spell_out_defaults(tree))
        };
        CONDITIONS.with_borrow_mut(|known| known.insert(condition.into(), is_mutable));
        is_mutable
    })
}

fn reach_of_function(function: Oid) -> Reach {
    if is_builtin(function) {
        return Reach { is_beyond_row: false, may_skip_row: false };
    }
    let known = KNOWN.with_borrow(|known| known.get(&function).copied());
    let mut reach = known.unwrap_or_else(|| {
        let reach = analyse_function(function);
        KNOWN.with_borrow_mut(|known| known.insert(function, reach));
        reach
    });
    reach.is_beyond_row |= cluster_map::map().is_some_and(|it| it.coordinator_fires_all_triggers());
    reach
}

/// Whether the text of a trigger function assigns to a field of the new row.
pub fn assigns(function: Oid, field: &str) -> bool {
    let key = (function, field.to_owned());
    ASSIGNED.with_borrow(|known| known.get(&key).copied()).unwrap_or_else(|| {
        let assigns = source_of(function).is_some_and(|it| cluster::assigns_field(&it, field));
        ASSIGNED.with_borrow_mut(|known| known.insert(key, assigns));
        assigns
    })
}

fn analyse_function(function: Oid) -> Reach {
    const UNKNOWN: Reach = Reach { is_beyond_row: true, may_skip_row: true };
    source_of(function).map_or(UNKNOWN, |source| Reach {
        is_beyond_row: !cluster::minds_its_row_only(&source, is_harmless),
        may_skip_row: !cluster::lets_rows_pass(&source),
    })
}

/// The text of a function in PL/pgSQL, the only language that can be analysed.
fn source_of(function: Oid) -> Option<String> {
    // SAFETY: guarded lookups in a transaction; the entry is released after its text was copied.
    unsafe {
        let plpgsql = pg_sys::get_language_oid(c"plpgsql".as_ptr(), true);
        let entry = pg_sys::SearchSysCache1(PROCOID as i32, Datum::from(function));
        if entry.is_null() {
            return None;
        }
        let mut is_null = false;
        let number = pg_sys::Anum_pg_proc_prosrc as i16;
        let source = pg_sys::SysCacheGetAttr(PROCOID as i32, entry, number, &raw mut is_null);
        let source = (!is_null).then(|| bytes_of(pg_sys::text_to_cstring(source.cast_mut_ptr())));
        let language =
            (*pg_sys::GETSTRUCT!(entry).get().cast::<pg_sys::FormData_pg_proc>()).prolang;
        pg_sys::ReleaseSysCache(entry);
        source.filter(|_| language == plpgsql).map(|it| String::from_utf8_lossy(&it).into_owned())
    }
}

/// Whether all functions of a name are built in, and give a value and no more, which is the same
/// on the row's node. A word in front of a parenthesis need not be a function.
fn is_harmless(name: &str, argument: Option<&str>) -> bool {
    if ONLY_VOLATILE.contains(&name) {
        return true;
    }
    // Not all of PostgreSQL's own settings are sent to nodes.
    let is_forwarded = |setting: &str| setting.contains('.') && !setting.starts_with("shardman.");
    if OF_THE_NODE.iter().any(|it| name.starts_with(it))
        // Send functions write text in the client's encoding.
        || name.ends_with("send")
        || name == "current_setting" && !argument.is_some_and(is_forwarded)
    {
        return false;
    }
    let Ok(name) = CString::new(name) else { return false };
    let none = Datum::from(0usize);
    // SAFETY: the list has `n_members` entries, and is released after they were read.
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
            let function = &*pg_sys::GETSTRUCT!(row).get().cast::<pg_sys::FormData_pg_proc>();
            is_builtin(function.oid) && function.provolatile != pg_sys::PROVOLATILE_VOLATILE as i8
        });
        pg_sys::ReleaseCatCacheList(list);
        is_harmless
    }
}
