//! Changes the state of a constraint in `pg_constraint`.

use pg::{Report, query};
use pgrx::prelude::*;

use super::relation::refresh_relation;
use super::user_switch::ActingAs;

/// Records whether all rows of `rel` are known to satisfy a constraint.
pub fn set_validated(
    constraint: pg_sys::Oid,
    rel: pg_sys::Oid,
    is_validated: bool,
) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "UPDATE pg_constraint SET convalidated = $2 WHERE oid = $1",
        &[constraint.into(), is_validated.into()],
    )?;
    refresh_relation(rel);
    Ok(())
}
