//! What nodes log in to each other with: the node role's password, the same on all nodes.
//!
//! The one that the cluster began with is in `identity.json`. Later ones are in the node role's
//! user mapping for the server `shardman`, PostgreSQL's place for passwords of other servers: so
//! they are in the WAL, and a standby or a restored server has them. A node knows several and
//! tries them in turn. All learn the next one before any asks for it, and none forgets those of
//! before: a server that is restored from an old backup still asks for them.

use std::ffi::CStr;

use cluster::Credential;
use pg::lists::cells;
use pg::strings::text_of;
use pg::transaction::{in_transaction, is_in_progress};
use pg::{Report, guc, session};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;
use raft::Request;

use super::identity::{my_identity, my_identity_if_any};
use super::role::set_credential;
use super::session_kind::NODE_ROLE;
use super::{log_client, session_settings};
use crate::catalog::ActingAs;
use crate::catalog::own_work::OwnWork;

const SERVER: &CStr = c"shardman";

/// How many credentials a node keeps: enough for any backup that is still of use.
const KEPT: usize = 8;

/// The credentials that others may ask this node for, the one of the cluster first.
pub fn credentials() -> Result<Vec<Credential>, Report> {
    let mut known =
        if is_in_progress() { later_credentials() } else { in_transaction(later_credentials) }?;
    let first = &my_identity()?.credential;
    if !known.contains(first) {
        known.push(first.clone());
    }
    Ok(known)
}

/// The credential of the cluster.
pub fn credential() -> Result<Credential, Report> {
    Ok(credentials()?.swap_remove(0))
}

/// What the log's connections are to be opened with when this server starts.
pub fn known_credentials() -> Result<Vec<Credential>, Report> {
    match my_identity_if_any()? {
        Some(_) => credentials(),
        None => Ok(Vec::new()),
    }
}

/// The node role's user mapping for the server `shardman`, if there is one. In a transaction.
#[allow(unsafe_code)]
fn mapping() -> Option<*mut pg_sys::UserMapping> {
    // SAFETY: both names are C strings, a transaction is open, and the mapping is read only if it exists.
    unsafe {
        let server = pg_sys::get_foreign_server_oid(SERVER.as_ptr(), true);
        let role = pg_sys::get_role_oid(NODE_ROLE.as_ptr(), true);
        let none = pg_sys::Datum::null();
        let cache = pg_sys::SysCacheIdentifier::USERMAPPINGUSERSERVER as i32;
        pg_sys::SearchSysCacheExists(cache, role.into(), server.into(), none, none)
            .then(|| pg_sys::GetUserMapping(role, server))
    }
}

/// The credentials that came after the one in `identity.json`.
#[allow(unsafe_code)]
fn later_credentials() -> Result<Vec<Credential>, Report> {
    let Some(mapping) = mapping() else { return Ok(Vec::new()) };
    // SAFETY: the options are a list of DefElem with strings.
    let list = unsafe {
        cells::<pg_sys::DefElem>((*mapping).options)
            .find(|option| CStr::from_ptr((**option).defname) == c"password")
            .map(|option| text_of(pg_sys::defGetString(option)))
    };
    let list = list.unwrap_or_default();
    Ok(list.split_whitespace().map(|it| Credential(it.to_owned())).collect())
}

/// Records a credential that other nodes may ask for. With `is_asked_for`, this node asks for it from now on.
#[allow(unsafe_code)]
pub fn take(credential: Credential, is_asked_for: bool) -> Result<(), Report> {
    if session::is_standby() {
        // A standby receives it with the WAL of its node.
        return Ok(());
    }
    let mut known = credentials()?;
    if known.first() == Some(&credential) {
        return Ok(());
    }
    known.retain(|it| *it != credential);
    known.insert(usize::from(!is_asked_for), credential.clone());
    known.truncate(KEPT);
    store_credentials(&known)?;
    if is_asked_for {
        set_credential(&credential)?;
    }
    // Before it is committed: one that others do not ask for does no harm.
    log_client::ask(&Request::LogInWith(known))?;
    // SAFETY: sets a flag of the transaction. Others rely on it.
    unsafe { pg_sys::ForceSyncCommit() };
    Ok(())
}

#[allow(unsafe_code)]
fn store_credentials(known: &[Credential]) -> Result<(), Report> {
    let list: Vec<_> = known.iter().map(|it| it.0.as_str()).collect();
    let list = quote_literal(list.join(" "));
    let _acting = ActingAs::owner_of_the_catalogs();
    let _own_work = OwnWork::begin();
    if mapping().is_some() {
        return Ok(Spi::run(&format!(
            "ALTER USER MAPPING FOR shardman_node SERVER shardman OPTIONS (SET password {list})"
        ))?);
    }
    Spi::run(&format!(
        "CREATE USER MAPPING FOR shardman_node SERVER shardman OPTIONS (password {list})"
    ))?;
    let Some(made) = mapping() else { return Ok(()) };
    // SAFETY: a guarded call with two objects that are there. The mapping goes with the extension.
    unsafe {
        let object =
            |class, id| pg_sys::ObjectAddress { classId: class, objectId: id, objectSubId: 0 };
        let server = object(pg_sys::ForeignServerRelationId, (*made).serverid);
        let made = object(pg_sys::UserMappingRelationId, (*made).umid);
        pg_sys::recordDependencyOn(&made, &server, pg_sys::DependencyType::DEPENDENCY_AUTO);
    }
    Ok(())
}

/// Drops what is kept beside `identity.json`.
pub fn forget() -> Result<(), Report> {
    if mapping().is_none() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let _own_work = OwnWork::begin();
    Ok(Spi::run("DROP USER MAPPING FOR shardman_node SERVER shardman")?)
}

/// Keeps what this session says next out of the server's log and of `pg_stat_activity`.
pub fn keep_secret() {
    for (name, value) in [
        (c"log_statement", c"none"),
        (c"log_min_duration_statement", c"-1"),
        (c"log_min_duration_sample", c"-1"),
        (c"log_transaction_sample_rate", c"0"),
        (c"log_min_error_statement", c"panic"),
        (c"track_activities", c"off"),
        // Of modules that may be loaded.
        (c"auto_explain.log_min_duration", c"-1"),
        (c"pgaudit.log", c"none"),
    ] {
        // Only superusers may change these settings, and node sessions are trusted like them.
        if guc::read_setting(name).is_some() {
            session_settings::set(name, Some(value));
        }
    }
}
