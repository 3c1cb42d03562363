//! This node's copies of the commit decisions of other nodes. They come with every replica. A node without partitions
//! has followers for its decisions alone, which both sides choose by `cluster::sharding::decision_followers`.

use std::collections::{BTreeMap, BTreeSet};

use cluster::NodeId;
use cluster::sharding::{decision_followers, with_former_followers};
use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::replica_levels::levels;
use crate::catalog::{ActingAs, registry};
use crate::node::identity::my_identity;
use crate::node::log_client::local_metadata;
use crate::node::serving::{self, has_catalog_0_3};

/// The chosen followers of each active node without partitions. They are as many as any table has replicas.
fn chosen() -> Result<BTreeMap<NodeId, Vec<NodeId>>, Report> {
    let registry = registry()?;
    let in_use = levels()?.into_iter().filter(|(group, _)| registry.placement(*group).is_some());
    let count = in_use.map(|(_, count)| count).max().unwrap_or(0);
    // Before this server is recognised the metadata log does not answer it.
    if count == 0 || !serving::is_confirmed() || !has_catalog_0_3() {
        return Ok(BTreeMap::new());
    }
    let active = registry.active_nodes();
    let empty: Vec<_> = active.iter().filter(|node| !registry.has_partitions(**node)).collect();
    if empty.is_empty() {
        return Ok(BTreeMap::new());
    }
    let metadata = local_metadata()?;
    let followers = |node| (node, decision_followers(node, count, &active, metadata.zones()));
    Ok(empty.into_iter().copied().map(followers).collect())
}

/// The nodes for which this node's commits have to wait although it has no partitions.
pub fn followers(in_sync: &[NodeId]) -> Result<Vec<NodeId>, Report> {
    let chosen = chosen()?.remove(&my_identity()?.node_id).unwrap_or_default();
    Ok(with_former_followers(&chosen, in_sync))
}

/// The nodes without partitions that this one is chosen to follow.
pub fn wanted() -> Result<BTreeSet<NodeId>, Report> {
    let me = my_identity()?.node_id;
    Ok(chosen()?.into_iter().filter(|(_, nodes)| nodes.contains(&me)).map(|it| it.0).collect())
}

/// The nodes of whose decisions this one has a complete copy.
pub fn copied() -> Result<BTreeSet<NodeId>, Report> {
    if !has_catalog_0_3() {
        return Ok(BTreeSet::new());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let nodes = query::select::<i32>("SELECT node_id FROM shardman.copied_decisions", &[])?;
    Ok(nodes.into_iter().map(|node| NodeId(node as u32)).collect())
}

/// Stores the `decisions` of `source`, given as JSON. Its stream must bring all later ones.
pub fn store(source: NodeId, decisions: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    // The stream may be inserting the same decisions.
    Spi::run("LOCK TABLE shardman_replica.commit_decision IN SHARE ROW EXCLUSIVE MODE")?;
    query::update(
        "INSERT INTO shardman_replica.commit_decision
         SELECT * FROM jsonb_populate_recordset(NULL::shardman_replica.commit_decision, $1::jsonb)
         ON CONFLICT DO NOTHING",
        &[decisions.into()],
    )?;
    update("INSERT INTO shardman.copied_decisions VALUES ($1) ON CONFLICT DO NOTHING", source)
}

/// Whether this node has a complete copy of the decisions of `source`. If so, it stays until this transaction ends.
pub fn lock(source: NodeId) -> Result<bool, Report> {
    let sql = "SELECT EXISTS (SELECT FROM (
                   SELECT FROM shardman.copied_decisions WHERE node_id = $1 FOR SHARE) AS c)";
    Ok(query::get_one(sql, &[(source.0 as i32).into()])? == Some(true))
}

/// Stops keeping the copies that no failover can ask for, except those of the nodes that are `followed` anyway.
pub fn release_unused(followed: &BTreeSet<NodeId>) -> Result<(), Report> {
    let unused: Vec<_> = copied()?.difference(followed).copied().collect();
    if unused.is_empty() || !serving::is_confirmed() {
        return Ok(());
    }
    let (me, metadata) = (my_identity()?.node_id, local_metadata()?);
    let is_in_sync = |source: &NodeId| metadata.in_sync_replica_nodes(*source).contains(&me);
    let sql = "DELETE FROM shardman.copied_decisions WHERE node_id = (
                   SELECT node_id FROM shardman.copied_decisions WHERE node_id = $1 FOR UPDATE SKIP LOCKED)";
    unused
        .into_iter()
        .filter(|source| !is_in_sync(source))
        .try_for_each(|source| update(sql, source))
}

/// Records that the copy of the decisions of `source` may be incomplete from now on.
pub fn release(source: NodeId) -> Result<(), Report> {
    update("DELETE FROM shardman.copied_decisions WHERE node_id = $1", source)
}

/// Deletes what is left of a released copy. It may have a decision that a failover has overruled.
pub fn delete_released(source: NodeId) -> Result<(), Report> {
    let sql = "DELETE FROM shardman_replica.commit_decision WHERE coordinator = $1
               AND NOT EXISTS (SELECT FROM shardman.copied_decisions WHERE node_id = $1)";
    update(sql, source)
}

/// Runs a statement about the copy of one node, if the catalogue records copies.
fn update(sql: &'static str, source: NodeId) -> Result<(), Report> {
    if !has_catalog_0_3() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(sql, &[(source.0 as i32).into()])
}
