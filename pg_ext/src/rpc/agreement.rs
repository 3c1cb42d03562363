//! Which user-made functions, operators, types and text search configurations do the same on every node, so that
//! statements that call them may run there.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Instant;

use pg::compat::TEXT_SEARCH_CONFIGURATIONS;
use pg::{Report, syscache};
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::SysCacheIdentifier::{
    CASTSOURCETARGET, COLLOID, CONSTROID, ENUMOID, OPEROID, PROCOID, TSCONFIGMAP, TSDICTOID,
    TYPEOID,
};
use pgrx::prelude::*;

use super::peers;
use super::query::RemoteQuery;
use crate::catalog::queries;
use crate::timeouts::REMOTE_DIGEST_LIFETIME;

/// An object's kind and name, as `shardman.definition_digest` takes them.
type Named = (&'static str, String);

/// What the other nodes have under a name: the digest if all have the same.
#[derive(Clone)]
struct Answer {
    until: Instant,
    digest: Option<String>,
}

/// What this node has: an object's name, and its digest unless it may do something else elsewhere.
type Own = Option<(Named, String)>;

thread_local! {
    /// This node's objects by catalogue and OID; cleared when any such object changes.
    static OWN: RefCell<HashMap<(pg_sys::Oid, pg_sys::Oid), Own>> = RefCell::default();
    static ANSWERS: RefCell<HashMap<Named, Answer>> = RefCell::default();
}

/// Registers the callbacks that clear the cache of digests. Called once, at load.
#[allow(unsafe_code)]
pub fn init() {
    for cache in [
        PROCOID,
        OPEROID,
        TYPEOID,
        ENUMOID,
        CONSTROID,
        TSCONFIGMAP,
        TSDICTOID,
        COLLOID,
        CASTSOURCETARGET,
    ] {
        // SAFETY: a plain function that only forgets what is known.
        unsafe {
            let nothing = pg_sys::Datum::from(0usize);
            pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(forget), nothing);
        }
    }
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn forget(_arg: pg_sys::Datum, _cache: i32, _hash: u32) {
    OWN.with(|own| {
        if let Ok(mut own) = own.try_borrow_mut() {
            own.clear();
        }
    });
}

/// Whether an object is the same on every node, and reads nothing but its arguments.
pub fn is_agreed_on(catalog: pg_sys::Oid, object: pg_sys::Oid) -> bool {
    // A node that does not answer is for the statement to report.
    look_up(catalog, object).unwrap_or(false)
}

fn look_up(catalog: pg_sys::Oid, object: pg_sys::Oid) -> Result<bool, Report> {
    let Some((named, own)) = own(catalog, object)? else { return Ok(false) };
    Ok(common_remote_digest(named)?.is_some_and(|digest| digest == own))
}

fn own(catalog: pg_sys::Oid, object: pg_sys::Oid) -> Result<Own, Report> {
    if let Some(known) = OWN.with_borrow(|own| own.get(&(catalog, object)).cloned()) {
        return Ok(known);
    }
    let mut own = None;
    if let Some(named) = name_of(catalog, object)? {
        let arguments: [DatumWithOid<'_>; 2] = [named.0.into(), named.1.as_str().into()];
        let query = "SELECT shardman.definition_digest($1, $2)";
        own = queries::look_up::<String>(query, &arguments)?.map(|digest| (named, digest));
    }
    OWN.with_borrow_mut(|all| all.insert((catalog, object), own.clone()));
    Ok(own)
}

fn name_of(catalog: pg_sys::Oid, object: pg_sys::Oid) -> Result<Option<Named>, Report> {
    let (kind, object) = match catalog {
        pg_sys::ProcedureRelationId => ("function", object),
        pg_sys::OperatorRelationId => ("operator", object),
        TEXT_SEARCH_CONFIGURATIONS => ("text search configuration", object),
        pg_sys::TypeRelationId => {
            let element = syscache::element_type(object);
            ("type", if element == pg_sys::InvalidOid { object } else { element })
        }
        _ => return Ok(None),
    };
    let name = queries::look_up::<String>(
        "SELECT identity FROM pg_catalog.pg_identify_object($1, $2, 0)",
        &[catalog.into(), object.into()],
    )?;
    Ok(name.map(|name| (kind, name)))
}

fn common_remote_digest(named: Named) -> Result<Option<String>, Report> {
    let known = ANSWERS.with_borrow(|answers| answers.get(&named).cloned());
    if let Some(known) = known
        && Instant::now() < known.until
    {
        return Ok(known.digest);
    }
    let mut digests = Vec::new();
    for node in peers::others()? {
        digests.push(
            RemoteQuery::call("definition_digest", &[&named.0, &named.1])
                .ask(node)?
                .one::<Option<String>>()?,
        );
    }
    digests.dedup();
    let digest = if digests.len() == 1 { digests.remove(0) } else { None };
    let answer = Answer { until: Instant::now() + REMOTE_DIGEST_LIFETIME, digest: digest.clone() };
    ANSWERS.with_borrow_mut(|answers| answers.insert(named, answer));
    Ok(digest)
}
