//! Objects of the client's node that keep all row triggers on that node.
//!
//! The text of a function does not show which operators, casts and text search configurations it uses, and other nodes
//! may lack those that users have made. The coordinator decides alone and passes its decision on: if a row's node went
//! by its own catalogues, each of the two could leave a trigger to the other.

use std::cell::Cell;
use std::ptr::null_mut;

use cluster::metadata::LogVersion;
use fdw::session::COORDINATOR_FIRES_TRIGGERS;
use pg::compat::{CASTS, TEXT_SEARCH_CONFIGURATIONS};
use pg::syscache;
use pgrx::pg_sys::SysCacheIdentifier::{CASTSOURCETARGET, OPEROID, TSCONFIGOID};
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

use crate::node::serving;
use crate::node::session_kind::is_node_session;

/// The coordinator's decision, in a node session.
static DECISION: GucSetting<bool> = GucSetting::<bool>::new(false);

thread_local! {
    /// The decision of a client's session, until one of the catalogues changes.
    static CACHED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Defines the setting and registers the invalidation callbacks; called once, at load.
#[allow(unsafe_code)]
pub fn init() {
    GucRegistry::define_bool_guc(
        COORDINATOR_FIRES_TRIGGERS,
        c"Internal: all row triggers fire on the node that has sent the statement.",
        c"Has no effect in the sessions of clients.",
        &DECISION,
        GucContext::Suset,
        GucFlags::NO_SHOW_ALL,
    );
    for cache in [OPEROID, CASTSOURCETARGET, TSCONFIGOID] {
        // SAFETY: the callback is a plain function that raises nothing.
        unsafe { pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(forget), Datum::null()) };
    }
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn forget(_arg: Datum, _cache: i32, _hash: u32) {
    // Plans say where triggers fire.
    if CACHED.take().is_some() {
        syscache::invalidate_plans();
    }
}

/// Whether even the triggers that only look at their row fire on the client's node.
pub fn coordinator_fires_all() -> bool {
    if is_node_session() {
        return DECISION.get();
    }
    let decision = CACHED.get().unwrap_or_else(|| {
        let catalogs = [pg_sys::OperatorRelationId, CASTS, TEXT_SEARCH_CONFIGURATIONS];
        // Nodes of earlier releases refuse the setting.
        serving::all_have(LogVersion(3)) && catalogs.into_iter().any(has_users_objects)
    });
    CACHED.set(Some(decision));
    decision
}

/// Whether a catalogue has an object that belongs neither to PostgreSQL nor to an extension.
#[allow(unsafe_code)]
fn has_users_objects(catalog: Oid) -> bool {
    let lock = pg_sys::AccessShareLock as i32;
    let mut key = pg_sys::ScanKeyData::default();
    // SAFETY: guarded calls in a transaction; the rows of these catalogues begin with their OID, which is their primary
    // key.
    unsafe {
        let (at_least, first) = (pg_sys::BTGreaterEqualStrategyNumber, pg_sys::FirstNormalObjectId);
        pg_sys::ScanKeyInit(&raw mut key, 1, at_least as u16, pg_sys::F_OIDGE.into(), first.into());
        let table = pg_sys::table_open(catalog, lock);
        let index = pg_sys::get_object_oid_index(catalog);
        let scan = pg_sys::systable_beginscan(table, index, true, null_mut(), 1, &raw mut key);
        let is_any = std::iter::repeat_with(|| pg_sys::systable_getnext(scan))
            .take_while(|row| !row.is_null())
            .map(|row| *pg_sys::GETSTRUCT!(row).get().cast::<Oid>())
            .any(|object| pg_sys::getExtensionOfObject(catalog, object) == pg_sys::InvalidOid);
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(table, lock);
        is_any
    }
}
