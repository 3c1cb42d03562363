//! Drops the publications of moves and replicas.
//!
//! An UPDATE or DELETE lists the publications of its table and then reads each, without a lock. It fails with "cache
//! lookup failed for publication" if one is dropped in between. So a publication with tables is only emptied and
//! renamed, and is dropped when the statements of that time have ended.

use cluster::identifier::quote_identifier;
use pg::query::{Access, Query};
use pg::{Report, locks, query};
use pgrx::prelude::*;

use crate::catalog::ActingAs;

/// The OID of `pg_publication_rel`, for which pgrx has no constant.
const MEMBERS: pg_sys::Oid = pg_sys::Oid::from_u32(6106);
const EMPTIED_PREFIX: &str = "shardman_dropped_";

/// Whether a publication of this name exists. Assigns a transaction id.
pub fn has_publication(name: &str) -> Result<bool, Report> {
    let sql = "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1::name)";
    Ok(query::get_one(sql, &[name.into()])? == Some(true))
}

/// Frees the name and the tables of a publication, if it exists. Locks no table.
#[allow(unsafe_code)]
pub fn drop_publication(name: &str) -> Result<(), Report> {
    let members: Vec<pg_sys::Oid> = Query::Pinned(
        "SELECT r.oid FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
         WHERE p.pubname = $1::name ORDER BY 1",
    )
    .run(Access::Latest, &[name.into()], |rows| rows.typed().collect())?;
    let name = quote_identifier(name);
    let Some(unique) = members.first().map(|oid| oid.to_u32()) else {
        return Ok(Spi::run(&format!("DROP PUBLICATION IF EXISTS {name}"))?);
    };
    Spi::run(&format!("ALTER PUBLICATION {name} RENAME TO {EMPTIED_PREFIX}{unique}"))?;
    for member in members {
        // The table may be dropped, or be taken out of the publication, at the same time.
        locks::lock_object(MEMBERS, member, pg_sys::AccessExclusiveLock);
        let address = pg_sys::ObjectAddress { classId: MEMBERS, objectId: member, objectSubId: 0 };
        let (cache, none) = (pg_sys::SysCacheIdentifier::PUBLICATIONREL as i32, 0.into());
        // SAFETY: this cache has one key, an OID, and `address` outlives the call.
        unsafe {
            if pg_sys::SearchSysCacheExists(cache, member.into(), none, none, none) {
                pg_sys::performDeletion(&raw const address, pg_sys::DropBehavior::DROP_RESTRICT, 0);
            }
        }
    }
    Ok(())
}

/// Drops the publications that were emptied before the oldest snapshot of any session.
pub fn drop_emptied_publications() -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let names: Vec<String> = query::select(
        "SELECT pubname::text FROM pg_publication AS p WHERE starts_with(pubname, $1)
           AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE age(backend_xmin) >= age(p.xmin)
                             AND datname = current_database())",
        &[EMPTIED_PREFIX.into()],
    )?;
    names.iter().try_for_each(|name| drop_publication(name))
}
