//! The functions that `shardman.distribute_function()` has declared, cached in the backend.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::Hasher;
use std::rc::{Rc, Weak};

use cluster::TableId;
use fdw::calls::KeyHash;
use pg::guc::with_settings;
use pg::lists::oids;
use pg::rows::parse_all;
use pg::transaction::run_and_roll_back;
use pg::{Report, syscache};
use pgrx::prelude::*;
use siphasher::sip::SipHasher13;

use super::objects::with_portable_printing;
use super::queries::read_latest;
use super::{Registry, find_catalog, registry};

/// A function whose calls go to the node of their key.
pub struct DistributedFunction {
    /// The key's place among the input arguments, from 0.
    pub key: usize,
    /// How the key is hashed.
    pub hash: KeyHash,
    /// The colocation group that says where each key belongs.
    pub group: TableId,
    /// The same on nodes that have the same definition and owner for the function.
    digest: String,
}

impl DistributedFunction {
    /// The same on nodes where a call means the same, as far as that is quickly seen: the function's digest, whether
    /// the user is a superuser or bypasses row security, and which schemas of the search path exist.
    #[allow(unsafe_code)]
    pub fn fingerprint(&self) -> String {
        let mut hasher = SipHasher13::new();
        // SAFETY: guarded lookups; the search path is a new list of OIDs.
        unsafe {
            hasher.write(&[
                pg_sys::superuser().into(),
                pg_sys::has_bypassrls_privilege(pg_sys::GetUserId()).into(),
            ]);
            for schema in oids(pg_sys::fetch_search_path(false)) {
                hasher.write(syscache::schema_name(schema).as_bytes());
                hasher.write_u8(0);
            }
        }
        format!("{}/{:x}", self.digest, hasher.finish())
    }
}

#[derive(Default)]
struct Cache {
    /// The registry is dropped when a declaration or a table changes.
    registry: Weak<Registry>,
    /// The value of [`CHANGES`] for which the entries hold.
    changes: u64,
    functions: HashMap<pg_sys::Oid, Option<Rc<DistributedFunction>>>,
}

thread_local! {
    static CACHE: RefCell<Cache> = RefCell::default();
    /// How many changes of functions and schemas this backend has learned of.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
}

/// Registers the callbacks that outdate the cache. Called once, at load.
#[allow(unsafe_code)]
pub fn init() {
    use pg_sys::SysCacheIdentifier::{NAMESPACEOID, PROCOID};
    unsafe extern "C-unwind" fn at_change(_argument: pg_sys::Datum, _cache: i32, _hash: u32) {
        CHANGES.set(CHANGES.get().wrapping_add(1));
    }
    for cache in [PROCOID, NAMESPACEOID] {
        // SAFETY: a plain function that only counts.
        unsafe { pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(at_change), 0.into()) };
    }
}

/// The declaration of a function, if it has one that is in effect.
pub fn find(function: pg_sys::Oid) -> Result<Option<Rc<DistributedFunction>>, Report> {
    let (registry, changes) = (registry()?, CHANGES.get());
    let known = CACHE.with_borrow_mut(|cache| {
        if cache.changes != changes || cache.registry.as_ptr() != Rc::as_ptr(&registry) {
            *cache = Cache { registry: Rc::downgrade(&registry), changes, ..Cache::default() };
        }
        cache.functions.get(&function).cloned()
    });
    if let Some(known) = known {
        return Ok(known);
    }
    // Release 0.2.0 lacks the table.
    let Some(catalog) = find_catalog(c"distributed_function") else { return Ok(None) };
    // No lock of this lookup may stay: the deadlock detectors do not know that this session waits for its call.
    let found = run_and_roll_back(|| read(catalog, function, &registry))?.map(Rc::new);
    CACHE.with_borrow_mut(|cache| cache.functions.insert(function, found.clone()));
    Ok(found)
}

fn read(
    catalog: pg_sys::Oid,
    function: pg_sys::Oid,
    registry: &Registry,
) -> Result<Option<DistributedFunction>, Report> {
    let query = "
        SELECT d.key_position - 1, p.proargtypes[d.key_position - 1], d.colocated_with::oid,
               hashtextextended((pg_get_functiondef(p.oid) || pg_get_userbyid(p.proowner)) COLLATE \"C\", 0)
        FROM shardman.distributed_functions AS d JOIN pg_proc AS p ON p.oid = d.function WHERE p.oid = $1";
    let rows = with_settings(&[("quote_all_identifiers", "off")], || {
        with_portable_printing(|| read_latest(catalog, query, &[function.into()]))
    })?;
    Ok(parse_all::<(u32, _, _, _)>(&rows)?.pop().and_then(|(key, kind, table, digest)| {
        let group = registry.table_of(table)?.group_id;
        Some(DistributedFunction {
            key: key as usize,
            hash: KeyHash::of(table, kind)?,
            group,
            digest,
        })
    }))
}
