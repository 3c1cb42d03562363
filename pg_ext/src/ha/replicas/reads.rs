//! Replicas on this node that statements read instead of partitions on others.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use cluster::NodeId;
use cluster::sharding::REPLICA_SCHEMA;
use pg::Report;
use pg::clock::now;
use pgrx::prelude::*;

use super::progress::{self, Progress};
use super::{leases, local};
use crate::catalog::relation::find_by_name;
use crate::node::identity::my_identity;
use crate::rpc::query::RemoteQuery;

/// The table of a complete replica on this node.
struct Replica {
    source: NodeId,
    table: pg_sys::Oid,
    /// The transaction that a snapshot must see in order to see the replica's rows.
    made_by: u64,
}

thread_local! {
    /// This node's replicas, by the remote partitions that they can stand for.
    static REPLICAS: RefCell<HashMap<pg_sys::Oid, Replica>> = RefCell::default();
}

/// See `fdw::ClusterMap::replicas`.
pub fn replicas(
    leaves: &[pg_sys::Oid],
    sees: &dyn Fn(u64) -> bool,
) -> Result<Option<Rc<[pg_sys::Oid]>>, Report> {
    let Some((source, replicas)) = find_replicas(leaves, sees)? else { return Ok(None) };
    let Some(progress) = progress::of(source) else { return Ok(None) };
    if progress.is_to_be_renewed(leases::LENGTH / 2) {
        renew(source, progress)?;
    }
    // Everything that was committed before is received by now if the lease still runs afterwards.
    let is_complete = progress.complete_since().is_some_and(sees) && progress.is_leased();
    Ok(is_complete.then_some(replicas))
}

/// The replicas of one partition, and the node that writes it.
type Replicas = (NodeId, Rc<[pg_sys::Oid]>);

fn find_replicas(
    leaves: &[pg_sys::Oid],
    sees: &dyn Fn(u64) -> bool,
) -> Result<Option<Replicas>, Report> {
    local::watch();
    if local::have_changed() {
        REPLICAS.take();
        REPLICAS.set(load_replicas().inspect_err(|_| local::mark_stale())?);
    }
    REPLICAS.with_borrow(|known| {
        let found = leaves.iter().map(|leaf| known.get(leaf).filter(|it| sees(it.made_by)));
        let Some(found) = found.collect::<Option<Vec<_>>>() else { return Ok(None) };
        let replicas = found.iter().map(|replica| replica.table).collect();
        Ok(found.first().map(|replica| (replica.source, replicas)))
    })
}

fn load_replicas() -> Result<HashMap<pg_sys::Oid, Replica>, Report> {
    let mut replicas = HashMap::new();
    for held in local::all()?.iter().filter(|held| held.is_complete) {
        for leaf in local::tables_of(held)? {
            if let Some(table) = find_by_name(REPLICA_SCHEMA, &leaf.name) {
                let replica = Replica { source: held.source, table, made_by: held.changed_by };
                replicas.insert(leaf.oid, replica);
            }
        }
    }
    Ok(replicas)
}

fn renew(source: NodeId, progress: &Progress) -> Result<(), Report> {
    let (asked, me) = (now(), my_identity()?.node_id);
    if RemoteQuery::call("lease_replicas", &[&me]).ask(source)?.one()? {
        progress.record_lease(asked, leases::LENGTH);
    }
    Ok(())
}
