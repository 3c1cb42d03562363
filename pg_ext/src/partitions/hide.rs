//! Hides leaves from DDL that PostgreSQL refuses on a parent with remote partitions, or that must reach no leaf.
//!
//! Under an ACCESS EXCLUSIVE lock on the parent the leaves' rows are taken out
//! of pg_inherits, the stock statement runs over what is left, and the rows come
//! back, all in one transaction. Not for statements that must reach those leaves
//! too (ADD COLUMN and the like).

use pg::query::{self, Access, Query};
use pg::{Report, locks};
use pgrx::prelude::*;

use crate::catalog::relation::refresh_relation;
use crate::catalog::{ActingAs, queries};

/// Leaves of a parent, hidden until [`Hidden::show`].
#[must_use]
pub struct Hidden {
    parent: pg_sys::Oid,
    leaves: Vec<pg_sys::Oid>,
}

impl Hidden {
    /// Locks the parent ACCESS EXCLUSIVE and hides its remote partitions.
    pub fn hide(parent: pg_sys::Oid) -> Result<Self, Report> {
        Self::hide_kinds(parent, "f")
    }

    /// Locks the parent ACCESS EXCLUSIVE and hides all its leaves.
    pub fn hide_all(parent: pg_sys::Oid) -> Result<Self, Report> {
        Self::hide_kinds(parent, "rpf")
    }

    fn hide_kinds(parent: pg_sys::Oid, kinds: &str) -> Result<Self, Report> {
        locks::lock_relation(parent, pg_sys::AccessExclusiveLock);
        let _acting = ActingAs::owner_of_the_catalogs();
        let leaves = Query::Pinned(
            "DELETE FROM pg_inherits AS i USING pg_class AS c
             WHERE i.inhparent = $1
               AND c.oid = i.inhrelid
               AND strpos($2, c.relkind::text) > 0
             RETURNING i.inhrelid",
        )
        .run(Access::Write, &[parent.into(), kinds.into()], |rows| {
            rows.typed().collect::<Result<Vec<pg_sys::Oid>, _>>()
        })?;
        refresh_relation(parent);
        Ok(Hidden { parent, leaves })
    }

    /// Keeps the defaults of hidden leaves, which are about to be dropped, from blocking the drop of a column's
    /// sequence.
    pub fn release_defaults(&self) -> Result<(), Report> {
        queries::write_pinned(
            "DELETE FROM pg_depend AS d USING pg_attrdef AS a
             WHERE a.adrelid = ANY ($1) AND d.objid = a.oid AND d.classid = 'pg_attrdef'::regclass
               AND d.refobjid <> a.adrelid",
            &[self.leaves.clone().into()],
        )
    }

    /// Drops the hidden leaves, after [`Hidden::show`].
    pub fn drop_leaves(&self) -> Result<(), Report> {
        let _acting = ActingAs::owner_of_the_catalogs();
        let names = query::get_one::<String>(
            "SELECT string_agg(format('%I.%I', n.nspname, c.relname), ', ')
             FROM pg_class AS c
                  JOIN pg_namespace AS n ON n.oid = c.relnamespace
             WHERE c.oid = ANY ($1)",
            &[self.leaves.clone().into()],
        )?;
        match names {
            Some(names) => Ok(Spi::run(&format!("DROP FOREIGN TABLE {names}"))?),
            None => Ok(()),
        }
    }

    /// Makes the hidden leaves partitions of their parent again.
    pub fn show(&self) -> Result<(), Report> {
        let _acting = ActingAs::owner_of_the_catalogs();
        query::update(
            "INSERT INTO pg_inherits (inhrelid, inhparent, inhseqno, inhdetachpending)
             SELECT leaf, $1, 1, false FROM unnest($2) AS leaf",
            &[self.parent.into(), self.leaves.clone().into()],
        )?;
        refresh_relation(self.parent);
        Ok(())
    }
}
