//! CREATE on the schemas of leaves, for the length of a statement.

use cluster::identifier::quote_identifier;
use cluster::sharding::LEAF_SCHEMA;
use pg::{Report, locks, session, syscache};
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
    /// Grants the privilege, unless the user is a superuser.
    pub fn borrow() -> Result<Self, Report> {
        let user = (!session::is_superuser()).then(|| syscache::role_name(session::user_id()));
        if user.is_some() {
            lock_leaf_schema();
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
            "{verb} CREATE ON SCHEMA shardman_data, shardman_remote, shardman_moving{more} {preposition} {user}"
        ))?)
    }
}

/// Waits for other transactions that have borrowed the privileges. GRANT takes no lock on a schema, and fails if
/// another one commits meanwhile; not every borrower holds the DDL lock.
fn lock_leaf_schema() {
    locks::lock_schema(LEAF_SCHEMA, pg_sys::ShareUpdateExclusiveLock);
}
