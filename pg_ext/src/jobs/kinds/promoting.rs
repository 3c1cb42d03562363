//! Replicas that take the places of a node's partitions.

use cluster::ddl::NodeCommand;
use cluster::rebalance::Relocation;
use cluster::sharding::{Place, Replicated, after_loss};
use cluster::txn::Life;
use cluster::{NodeId, PartitionNumber};

use crate::catalog::registry;
use crate::membership::Dialog;
use crate::moving::apply_promotion;
use crate::peers;
use crate::replicas::levels;
use crate::report::Report;

/// A replica: colocation group, partition, and the node that has it.
type Replica = (u64, u16, NodeId);

/// Has nodes with replicas of a node's partitions bring the last changes into them: those of its last
/// life if it is lost. Returns the replicas that have all.
pub fn finish(
    source: NodeId,
    lost: Option<Life>,
    holders: &[NodeId],
) -> Result<Vec<Replica>, Report> {
    let life = lost.map_or(0, |life| life.0);
    let (mut replicas, mut heir) = (Vec::new(), Vec::new());
    for holder in holders {
        let member = registry()?.member(*holder).cloned();
        let Some(member) = member.filter(|member| member.is_active) else { continue };
        let mut session = Dialog::open_lasting_member_session(&member)?;
        let held = session.value(&format!("SELECT shardman.finish_replicas({source}, {life})"))?;
        let held: Vec<(u64, u16)> = serde_json::from_str(&held).unwrap_or_default();
        let held: Vec<_> =
            held.into_iter().map(|(group, number)| (group, number, *holder)).collect();
        // The node's last commit may have reached one holder and not another. It is whole or not there at
        // all if one of them goes on with all partitions, and answers for what the node has decided.
        if lost.is_some() && heir.is_empty() && are_all(source, &held, 1)? {
            heir.clone_from(&held);
        }
        replicas.extend(held);
        // Others may have replicas that were made by hand.
        if !heir.is_empty() && are_all(source, &replicas, 0)? {
            break;
        }
    }
    replicas.retain(|it| heir.iter().all(|own| own == it || (own.0, own.1) != (it.0, it.1)));
    Ok(replicas)
}

/// Whether there is one of each of the node's partitions that are to have at least so many.
fn are_all(source: NodeId, replicas: &[Replica], least: u16) -> Result<bool, Report> {
    let registry = registry()?;
    Ok(levels()?.into_iter().filter(|(_, level)| *level >= least).all(|(group, _)| {
        let is_there = |number| replicas.iter().any(|(of, at, _)| (*of, *at) == (group.0, number));
        let placement = registry.placement(group).unwrap_or_default();
        (0u16..).zip(placement).all(|(number, node)| *node != source || is_there(number))
    }))
}

/// For each partition of the node the replica that takes its place.
pub fn choose(source: NodeId, replicas: &[Replica]) -> Result<Vec<Relocation>, Report> {
    let registry = registry()?;
    let mut groups: Vec<_> = registry.tables().iter().map(|table| table.group_id).collect();
    groups.sort_unstable();
    groups.dedup();
    let mut all = Vec::new();
    for group in groups {
        let placement = registry.placement(group).unwrap_or_default();
        for (number, node) in (0u16..).zip(placement) {
            let of_it = |(of, at, _): &&Replica| (*of, *at) == (group.0, number);
            let replicas = replicas.iter().filter(of_it).map(|(.., holder)| *holder).collect();
            let partition = PartitionNumber(number);
            all.push(Replicated { group, partition, node: *node, replicas, wanted: 0 });
        }
    }
    let active = registry.members().iter().filter(|member| member.is_active);
    let active: Vec<_> = active.map(|member| member.id).collect();
    let promoted = after_loss(&all, source, &active).into_iter();
    Ok(promoted
        .map(|Place { group, partition, source, destination }| Relocation {
            job: 0,
            group,
            partition,
            source,
            destination,
            stays: false,
        })
        .collect())
}

/// Has them do so on all nodes, in the running transaction, which changes the schema.
pub fn promote(chosen: &[Relocation]) -> Result<(), Report> {
    chosen.iter().try_for_each(|relocation| {
        peers::tell_all_beside(&NodeCommand::PromoteReplica(*relocation), || {
            apply_promotion(relocation)
        })
    })
}
