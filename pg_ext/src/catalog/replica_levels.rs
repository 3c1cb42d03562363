//! The number of replicas that each colocation group is to have.

use std::collections::BTreeMap;

use cluster::TableId;
use pg::{Report, query};

use super::relation::find_catalog;
use super::user_switch::ActingAs;

/// Whether there can be replicas: databases of earlier releases lack their catalogue.
pub fn are_possible() -> bool {
    find_catalog(c"held_replica").is_some()
}

/// The number of replicas wanted for the partitions of each group. Groups without replicas have no entry.
pub fn levels() -> Result<BTreeMap<TableId, u16>, Report> {
    if !are_possible() {
        return Ok(BTreeMap::new());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let levels =
        query::select::<(i64, i32)>("SELECT group_id, replicas FROM shardman.replica_level", &[])?;
    Ok(levels.into_iter().map(|(group, level)| (TableId(group as u64), level as u16)).collect())
}
