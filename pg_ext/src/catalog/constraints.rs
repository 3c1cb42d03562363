//! Changes the state of a constraint in `pg_constraint`.

use pg::Report;
use pgrx::prelude::*;

use super::user_switch::ActingAs;

/// Says of a constraint of `rel` whether all rows are known to obey it.
#[allow(unsafe_code)]
pub fn set_validated(
    constraint: pg_sys::Oid,
    rel: pg_sys::Oid,
    is_validated: bool,
) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::run_with_args(
        "UPDATE pg_catalog.pg_constraint SET convalidated = $2 WHERE oid OPERATOR(pg_catalog.=) $1",
        &[constraint.into(), is_validated.into()],
    )?;
    // SAFETY: the table exists.
    unsafe {
        pg_sys::CacheInvalidateRelcacheByRelid(rel);
        pg_sys::CommandCounterIncrement();
    }
    Ok(())
}
