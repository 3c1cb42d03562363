//! A large object exists only on the node that creates it, and each node counts OIDs by itself.
//!
//! That works for a program that always uses the same node, which gets a warning. But once two nodes
//! have large objects, an OID in a sharded or replicated table can find the wrong one. So a second node
//! is refused its first large object while such a table has a column for OIDs.

use std::ffi::CStr;

use fdw::session::Everywhere;
use pg::compat::raw;
use pg::relation::printed_name;
use pg::txn_local::{InTransaction, TxnLocal};
use pg::{Report, locks, query, session, warn};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, database, registry, tables_storing};
use crate::node::session_kind::is_node_session;
use crate::rpc::peers;
use crate::rpc::query::RemoteQuery;
use crate::settings;

/// The OID of `pg_largeobject_metadata`, which the bindings lack.
const METADATA: pg_sys::Oid = pg_sys::Oid::from_u32(2995);

/// The queries that find large objects on another node. This order misses no creation that commits meanwhile.
const PROBES: [&str; 2] = [
    "SELECT shardman.my_id() FROM pg_catalog.pg_locks
     WHERE relation OPERATOR(pg_catalog.=) 'pg_catalog.pg_largeobject_metadata'::pg_catalog.regclass
       AND mode OPERATOR(pg_catalog.=) 'RowExclusiveLock'
       AND database OPERATOR(pg_catalog.=) (SELECT oid FROM pg_catalog.pg_database
                                            WHERE datname OPERATOR(pg_catalog.=) pg_catalog.current_database())",
    "SELECT shardman.my_id() FROM pg_catalog.pg_largeobject_metadata LIMIT 1",
];

thread_local! {
    /// Whether this transaction was allowed to create large objects, and warned.
    static IS_WARNED: TxnLocal<bool> = const { TxnLocal::unset() };
}

/// Called when the large object `new` has been created.
pub fn after_large_object(new: pg_sys::Oid) -> Result<(), Report> {
    if session::is_major_upgrade()
        || IS_WARNED.with_current(|it| *it)
        || registry()?.members().is_empty()
    {
        return Ok(());
    }
    // A node session opens no sessions, and a restored dump has the large objects that it had.
    if !is_node_session()
        && !settings::restoring()
        && let Some(table) = table_exposed_by(new)?
    {
        refuse_second_node(table)?;
    }
    IS_WARNED.with_current(|it| *it = true);
    warn(
        "a large object exists only on the node that creates it".into(),
        "On other nodes its OID finds nothing, or a different large object.",
        "Store the data in a bytea column, or use all large objects through one node.",
    );
    Ok(())
}

/// A sharded or replicated table with a column for OIDs, if `new` is this node's first large object.
fn table_exposed_by(new: pg_sys::Oid) -> Result<Option<pg_sys::Oid>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let has_others = query::get_one(
        "SELECT EXISTS (SELECT FROM pg_largeobject_metadata WHERE oid <> $1)",
        &[new.into()],
    )?;
    if has_others == Some(true) {
        return Ok(None);
    }
    Ok(tables_storing(&|it| it == pg_sys::OIDOID)?.first().copied())
}

/// Fails if another node has large objects, or is creating its first one.
fn refuse_second_node(table: pg_sys::Oid) -> Result<(), Report> {
    // The lock shows this creation to other nodes until the transaction ends.
    locks::lock_relation(METADATA, pg_sys::RowExclusiveLock);
    let others = Everywhere::open(&peers::others()?)?;
    for probe in PROBES {
        if let Some(node) = RemoteQuery::from(probe).send_to(&others, false)?.answers()?.first() {
            let table = printed_name(table);
            return Err(Report::not_supported(format!("cannot create a large object here while node {node} has large objects"),
            )
            .detail(format!("Each node counts OIDs by itself, so an OID in {table} could find a large object of the wrong node."))
            .hint("Store the data in a bytea column, or use all large objects through one node."));
        }
    }
    Ok(())
}

/// Adds the likely reason to PostgreSQL's error for a missing large object. A frame without destructors.
///
/// # Safety
/// `report` is a copy of the report that `errfinish` has open.
#[allow(unsafe_code)]
pub unsafe fn explain_missing_large_object(report: &pg_sys::ErrorData) {
    // SAFETY: the untranslated message is null or a C string, and the setter copies its argument.
    unsafe {
        if !report.message_id.is_null()
            && CStr::from_ptr(report.message_id) == c"large object %u does not exist"
            && database::in_cluster_database()
        {
            raw::errdetail_internal(
                c"A large object exists only on the node that created it.".as_ptr(),
            );
        }
    }
}
