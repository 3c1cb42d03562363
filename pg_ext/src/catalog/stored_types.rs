//! Finds managed tables by the types of their values.

use pg::Report;
use pgrx::pg_sys;

use super::{queries, registry};

/// The managed tables that store values of some scalar types, at any depth. It opens none of them, which could wait for
/// a lock.
pub fn tables_storing(is_wanted: &dyn Fn(pg_sys::Oid) -> bool) -> Result<Vec<pg_sys::Oid>, Report> {
    let columns = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(DISTINCT ARRAY[attrelid, atttypid]) FROM pg_attribute
         WHERE attrelid = ANY ($1) AND attnum > 0 AND NOT attisdropped",
        &[registry()?.relations().into()],
    )?;
    let columns = columns.iter().flat_map(|pairs| pairs.as_chunks().0);
    let wanted = columns.filter(|[_, kind]| fdw::find_within(*kind, is_wanted).is_some());
    let mut tables: Vec<_> = wanted.map(|[rel, _]| *rel).collect();
    tables.dedup();
    Ok(tables)
}
