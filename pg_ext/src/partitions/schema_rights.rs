//! CREATE on the schemas of leaves, for the length of a statement.
#![allow(unsafe_code)]

use cluster::identifier::quote_identifier;
use pg::Report;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, replica_levels};

/// CREATE on the schemas of leaves, which nobody has, for the current user and
/// within this transaction: granted and revoked again before anyone sees it.
#[must_use]
pub struct SchemaRights {
    user: Option<String>,
}

impl SchemaRights {
    /// Grants them, unless the user needs no grant.
    pub fn borrow() -> Result<Self, Report> {
        // SAFETY: reads backend state and the syscache.
        let user = unsafe {
            let user = pg_sys::GetUserId();
            (!pg_sys::superuser_arg(user)).then(|| text_of(pg_sys::GetUserNameFromId(user, false)))
        };
        if user.is_some() {
            take_turn();
        }
        let rights = SchemaRights { user };
        rights.run("GRANT", "TO")?;
        Ok(rights)
    }

    /// Revokes what was granted.
    pub fn give_back(&self) -> Result<(), Report> {
        self.run("REVOKE", "FROM")
    }

    fn run(&self, verb: &str, preposition: &str) -> Result<(), Report> {
        let Some(user) = &self.user else { return Ok(()) };
        let _own_work = OwnWork::begin();
        let _acting = ActingAs::owner_of_the_catalogs();
        let user = quote_identifier(user);
        let more = if replica_levels::are_possible() { ", shardman_replica" } else { "" };
        Ok(Spi::run(&format!(
            "{verb} CREATE ON SCHEMA shardman_data, shardman_remote{more} {preposition} {user}"
        ))?)
    }
}

/// Waits for other transactions that have borrowed the rights. GRANT takes no lock on a schema, and fails if another
/// one commits meanwhile; not every borrower holds the DDL lock.
fn take_turn() {
    const MODE: i32 = pg_sys::ShareUpdateExclusiveLock as i32;
    // SAFETY: guarded calls in a transaction; the lock ends with it or with its savepoint.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"shardman_data".as_ptr(), false);
        pg_sys::LockDatabaseObject(pg_sys::NamespaceRelationId, schema, 0, MODE);
    }
}
