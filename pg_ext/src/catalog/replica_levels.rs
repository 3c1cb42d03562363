//! The number of replicas that each colocation group is to have.

use std::collections::BTreeMap;

use cluster::TableId;
use pg::Report;
use pgrx::prelude::*;

use super::relation::find_catalog;
use super::user_switch::ActingAs;

/// Whether there can be any: databases of earlier releases lack the catalogue.
pub fn are_possible() -> bool {
    find_catalog(c"held_replica").is_some()
}

/// How many replicas there are to be of the partitions of each group; none for those without.
pub fn levels() -> Result<BTreeMap<TableId, u16>, Report> {
    if !are_possible() {
        return Ok(BTreeMap::new());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::connect(|client| {
        let rows =
            client.select("SELECT group_id, replicas FROM shardman.replica_level", None, &[])?;
        let mut wanted = BTreeMap::new();
        for row in rows {
            let group = TableId(row.get::<i64>(1)?.unwrap_or_default() as u64);
            wanted.insert(group, row.get::<i32>(2)?.unwrap_or_default() as u16);
        }
        Ok(wanted)
    })
}
