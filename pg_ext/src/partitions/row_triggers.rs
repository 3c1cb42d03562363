//! Attaching a remote partition without the parent's row triggers: a copy on it would fire on the coordinator as well
//! as where the row is, and foreign tables cannot have constraint triggers.

use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::relation::refresh_relation;

/// Disguises the row triggers of a parent as statement triggers until [`RowTriggers::back`]. No other session sees
/// that, because the parent is locked.
#[must_use]
pub struct RowTriggers {
    parent: pg_sys::Oid,
    triggers: Vec<pg_sys::Oid>,
}

impl RowTriggers {
    /// Keeps PostgreSQL from cloning the row triggers. The caller has locked others out of the parent.
    pub fn hide(parent: pg_sys::Oid) -> Result<Self, Report> {
        let _acting = ActingAs::owner_of_the_catalogs();
        let triggers = query::get_one::<Vec<pg_sys::Oid>>(
            "SELECT array_agg(oid) FROM pg_trigger
             WHERE tgrelid = $1 AND NOT tgisinternal AND (tgtype & 1::int2) = 1::int2",
            &[parent.into()],
        )?;
        let hidden = RowTriggers { parent, triggers: triggers.unwrap_or_default() };
        hidden.add_to_type(-1)?;
        Ok(hidden)
    }

    /// Restores the row triggers.
    pub fn back(self) -> Result<(), Report> {
        let _acting = ActingAs::owner_of_the_catalogs();
        self.add_to_type(1)
    }

    fn add_to_type(&self, step: i16) -> Result<(), Report> {
        if self.triggers.is_empty() {
            return Ok(());
        }
        query::update(
            "UPDATE pg_trigger SET tgtype = tgtype + $2 WHERE oid = ANY ($1)",
            &[self.triggers.clone().into(), step.into()],
        )?;
        refresh_relation(self.parent);
        Ok(())
    }
}
