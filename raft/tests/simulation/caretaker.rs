//! What whoever leads does besides: members that are gone are marked down, and learners take
//! the places of voters that are. Sometimes a leader asks another voter to take its place.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::metadata::{LogVersion, Metadata, MetadataCommand, NodeState};
use cluster::{LogMember, NodeId, VoterChange, next_voter_change};
use openraft::ChangeMembers;
use openraft::rt::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::machine::Raft;
use crate::runtime::{millis, percent};
use crate::world::World;

/// For one change of the membership.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Entries that a voter may lack at first.
const NEAR: u64 = 16;

fn node_id(id: u64) -> NodeId {
    NodeId(id as u32)
}

/// Goes on like this until the world ends.
pub async fn act(world: World) {
    loop {
        sleep(millis(100, 400)).await;
        // More than one may believe to lead.
        for (node, raft) in world.leaders() {
            let metadata = world.applied_by(node);
            mark(&world, node, &metadata).await;
            let (members, zones) = (members(&raft, node, &metadata), metadata.zones());
            if let Some(change) =
                next_voter_change(&members, node_id(node), zones, LogVersion::OURS)
            {
                change_voters(&raft, change).await;
            }
        }
        if percent(5) {
            world.bring_forward().await;
        }
    }
}

/// Who is gone is down, who is back is not; now and then the leader is mistaken.
async fn mark(world: &World, leader: u64, metadata: &Metadata) {
    let position = metadata.ddl().tail().position;
    for record in metadata.nodes() {
        let node = record.id;
        let is_there = world.is_alive(node) && !percent(2);
        let command = match record.state {
            NodeState::Active if !is_there && node != node_id(leader) => {
                MetadataCommand::MarkDown { node }
            }
            NodeState::Down if is_there => {
                MetadataCommand::ReturnNode { node, position, follows_outcome: false }
            }
            _ => continue,
        };
        world.propose(command).await;
    }
}

fn members(raft: &Raft, leader: u64, metadata: &Metadata) -> Vec<LogMember> {
    let metrics = raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<_> = membership.voter_ids().collect();
    let last = metrics.last_log_index.unwrap_or(0);
    let progress = |id: &u64| metrics.replication.as_ref()?.get(id)?.map(|at| at.index);
    let state = |id: u64| metadata.node(node_id(id)).map(|record| record.state);
    let member = |id: &u64| LogMember {
        id: node_id(*id),
        votes: voters.contains(id),
        is_down: *id != leader && state(*id) == Some(NodeState::Down),
        is_near: progress(id).is_some_and(|at| last.saturating_sub(at) <= NEAR),
    };
    membership.nodes().map(|(id, _)| member(id)).collect()
}

async fn change_voters(raft: &Raft, change: VoterChange) {
    let change = match change {
        VoterChange::Promote(id) => ChangeMembers::AddVoterIds([id.0.into()].into()),
        VoterChange::Dismiss(id) => {
            let members = raft.metrics().borrow_watched().membership_config.membership().clone();
            let voters = members.voter_ids().filter(|voter| *voter != u64::from(id.0));
            ChangeMembers::ReplaceAllVoters(voters.collect())
        }
    };
    // Whoever leads next does what this one does not finish.
    timeout(TIMEOUT, raft.change_membership(change, true)).await.ok();
}
