//! Attaches a leaf to a parent that has unique indexes or foreign keys.
//!
//! PostgreSQL refuses that because it cannot know that the other side checks uniqueness. But the key contains the
//! distribution columns, and the node of each partition has the real index. So the parent's unique indexes are plain
//! ones for the length of the statement. Its foreign keys exist only to be seen (see `ddl::foreign_keys`) and must not
//! be cloned to leaves, so meanwhile they have a kind that PostgreSQL ignores. The catalogue rows are restored in the
//! same transaction; no other session sees them changed, and the changed index entries invalidate themselves.

use pg::Report;
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::catalog::relation::refresh_relation;

/// Keeps a parent's unique indexes plain and its foreign keys hidden until [`Flip::back`].
#[must_use]
pub struct Flip {
    parent: pg_sys::Oid,
    foreign_keys: Vec<pg_sys::Oid>,
    unique: Vec<pg_sys::Oid>,
    primary: Vec<pg_sys::Oid>,
}

impl Flip {
    /// Makes the unique indexes plain and hides the foreign keys. The caller has locked others out of the parent.
    pub fn over(parent: pg_sys::Oid) -> Result<Self, Report> {
        let unique = query_oids(
            "SELECT array_agg(indexrelid) FROM pg_index WHERE indrelid = $1 AND indisunique",
            parent,
        )?;
        let primary = query_oids(
            "SELECT array_agg(indexrelid) FROM pg_index WHERE indrelid = $1 AND indisprimary",
            parent,
        )?;
        if !unique.is_empty() {
            queries::write_pinned(
                "UPDATE pg_index SET indisunique = false, indisprimary = false WHERE indexrelid = ANY ($1)",
                &[unique.clone().into()],
            )?;
        }
        Ok(Flip { unique, primary, ..Flip::over_foreign_keys(parent)? })
    }

    /// Hides only the foreign keys from and to the parent, to attach a table that has the indexes.
    pub fn over_foreign_keys(parent: pg_sys::Oid) -> Result<Self, Report> {
        let foreign_keys = query_oids(
            "SELECT array_agg(oid) FROM pg_constraint WHERE contype = 'f' AND (conrelid = $1 OR confrelid = $1)",
            parent,
        )?;
        set_kind(parent, &foreign_keys, "t")?;
        Ok(Flip { parent, foreign_keys, unique: Vec::new(), primary: Vec::new() })
    }

    /// Restores the unique indexes and foreign keys.
    pub fn back(self) -> Result<(), Report> {
        set_kind(self.parent, &self.foreign_keys, "f")?;
        if self.unique.is_empty() {
            return Ok(());
        }
        queries::write_pinned(
            "UPDATE pg_index
             SET indisunique = true, indisprimary = indexrelid = ANY ($2)
             WHERE indexrelid = ANY ($1)",
            &[self.unique.into(), self.primary.into()],
        )
    }
}

fn query_oids(query: &'static str, parent: pg_sys::Oid) -> Result<Vec<pg_sys::Oid>, Report> {
    Ok(queries::look_up_pinned(query, &[parent.into()])?.unwrap_or_default())
}

fn set_kind(parent: pg_sys::Oid, constraints: &[pg_sys::Oid], kind: &str) -> Result<(), Report> {
    if constraints.is_empty() {
        return Ok(());
    }
    queries::write_pinned(
        "UPDATE pg_constraint SET contype = $2::\"char\"
         WHERE oid = ANY ($1)",
        &[constraints.to_vec().into(), kind.into()],
    )?;
    // A row that was no foreign key before invalidates nothing by itself.
    refresh_relation(parent);
    Ok(())
}
