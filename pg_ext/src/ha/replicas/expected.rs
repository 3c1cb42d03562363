//! Streams that a move needs in sync before its cutover gives them a partition. `shardman.move` records them on both
//! of their nodes.

use cluster::NodeId;
use cluster::rebalance::Relocation;
use pg::{Report, query};

use crate::catalog::ActingAs;
use crate::node::identity::my_identity;
use crate::node::serving::has_catalog_0_3;

/// Records that `nodes` get replicas at the cutover of a move.
pub fn expect(relocation: &Relocation, nodes: &[NodeId]) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let nodes: Vec<i32> = nodes.iter().map(|node| node.0 as i32).collect();
    let sql = "UPDATE shardman.move SET replica_nodes = $2 WHERE job_id = $1";
    query::update(sql, &[relocation.job.into(), nodes.into()])
}

/// The nodes that this one has to follow because a partition is about to move there.
pub fn sources() -> Result<Vec<NodeId>, Report> {
    let me = my_identity()?.node_id;
    Ok(streams()?.into_iter().filter(|(_, to)| *to == me).map(|(from, _)| from).collect())
}

/// The nodes that have to follow this one because a partition is about to move here.
pub fn replica_nodes() -> Result<Vec<NodeId>, Report> {
    let me = my_identity()?.node_id;
    Ok(streams()?.into_iter().filter(|(from, _)| *from == me).map(|(_, to)| to).collect())
}

/// The source and the replica node of each expected stream.
fn streams() -> Result<Vec<(NodeId, NodeId)>, Report> {
    if !has_catalog_0_3() {
        return Ok(Vec::new());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let sql = "SELECT destination, unnest(replica_nodes) FROM shardman.move";
    let streams = query::select::<(i32, i32)>(sql, &[])?.into_iter();
    Ok(streams.map(|(from, to)| (NodeId(from as u32), NodeId(to as u32))).collect())
}

/// Stops following `source` for moves, whose drivers ask again. Waits for a cutover that is under way.
pub fn forget(source: NodeId) -> Result<(), Report> {
    if !has_catalog_0_3() {
        return Ok(());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let sql = "UPDATE shardman.move SET replica_nodes = '{}' WHERE destination = $1 AND replica_nodes <> '{}'";
    query::update(sql, &[(source.0 as i32).into()])
}

/// Whether this node still follows the destination of a move. If so, [`forget`] waits for this transaction.
pub fn lock(relocation: &Relocation) -> Result<bool, Report> {
    let sql = "SELECT EXISTS (SELECT FROM (
                   SELECT FROM shardman.move WHERE job_id = $1 AND $2 = ANY (replica_nodes) FOR SHARE) AS m)";
    let me = my_identity()?.node_id.0 as i32;
    Ok(query::get_one(sql, &[relocation.job.into(), me.into()])? == Some(true))
}
