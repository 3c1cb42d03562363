//! Ranges of tables that `shardman.repair()` makes sharded again.

use pg::Report;
use pgrx::prelude::*;

use crate::catalog::{ActingAs, find_catalog};

/// The options that make the ranges of a table again, if it had any. Its leaves show them only if the
/// dumped node held a partition, and not every dump has a note.
pub fn restored(
    rel: pg_sys::Oid,
    leaves: &[pg_sys::Oid],
) -> Result<Vec<(&'static str, String)>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let query = match find_catalog(c"restored_range") {
        Some(_) => {
            "SELECT coalesce(shardman.restored_ranges($1), (
                 SELECT options FROM shardman.restored_range
                 WHERE name_in_hex OPERATOR(pg_catalog.=) shardman.name_in_hex($2) LIMIT 1))"
        }
        None => "SELECT shardman.restored_ranges($1)",
    };
    let found =
        Spi::get_one_with_args::<Vec<String>>(query, &[leaves.to_vec().into(), rel.into()])?;
    Ok(["partition_by", "partition_bounds"].into_iter().zip(found.into_iter().flatten()).collect())
}
