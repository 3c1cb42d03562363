//! The metadata log as one list that nodes read late. `raft/tests/simulation` checks that Raft gives this.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use cluster::ddl_log::DdlPosition;
use cluster::lease::Silence;
use cluster::metadata::{LogVersion, Metadata, MetadataCommand, NodeRecord, NodeState, Outcome};
use cluster::{ClusterId, LogLimits, NodeId, SystemIdentifier};

use crate::executor::Time;
use crate::world::{LEASES, Safeguard, World};

const TICK: Time = 250;
const ELECTION_TIMEOUT: Time = 1400;

/// The state after an entry.
#[derive(Clone)]
pub struct Entry {
    pub metadata: Metadata,
    /// The node of each partition.
    pub placement: Vec<NodeId>,
    /// The number of schema changes so far, all of which are promotions.
    pub position: DdlPosition,
}

impl Entry {
    pub fn is_active(&self, id: NodeId) -> bool {
        self.metadata.node(id).is_some_and(|node| node.state == NodeState::Active)
    }
}

pub struct Raft {
    pub entries: Vec<Rc<Entry>>,
    leader: NodeId,
    /// Since when the leader has heard a majority without interruption, and when it last did.
    leading: (Time, Time),
    /// When the leader last heard each node, and since when each is active and has followers.
    pub heard: BTreeMap<NodeId, Time>,
    active_since: BTreeMap<NodeId, Time>,
    followed_since: BTreeMap<NodeId, Time>,
    /// When the DDL lock was granted, which is also its fencing token.
    pub ddl_lock: Option<Time>,
}

impl Raft {
    pub fn new(ids: &[NodeId]) -> Raft {
        let record = |id: NodeId| NodeRecord {
            id,
            name: format!("node{id}"),
            connstr: format!("host=node{id}"),
            system_identifier: SystemIdentifier(id.0.into()),
            state: NodeState::Active,
        };
        let (mut metadata, first) = (Metadata::default(), record(ids[0]));
        let (cluster_id, limits) = (ClusterId("c".into()), LogLimits::default());
        metadata.apply(MetadataCommand::CreateCluster { cluster_id, first, limits });
        metadata.apply(MetadataCommand::RaiseVersion { to: LogVersion::OURS });
        for NodeRecord { id, name, connstr, system_identifier, .. } in
            ids[1..].iter().copied().map(record)
        {
            metadata.apply(MetadataCommand::AddNode { name, connstr, system_identifier });
            metadata.apply(MetadataCommand::ActivateNode { node: id });
        }
        let first = Entry { metadata, placement: ids.to_vec(), position: DdlPosition(0) };
        let (heard, active_since, followed_since) = Default::default();
        let entries = vec![Rc::new(first)];
        Raft {
            entries,
            leader: ids[0],
            leading: (0, 0),
            heard,
            active_since,
            followed_since,
            ddl_lock: None,
        }
    }
}

impl World {
    pub fn latest(&self) -> Rc<Entry> {
        self.raft.borrow().entries.last().expect("the first entry").clone()
    }

    fn has_majority(&self, id: NodeId) -> bool {
        // Larger clusters have five voters.
        let voters = &self.ids[..self.ids.len().min(5)];
        voters.contains(&id)
            && 2 * voters.iter().filter(|it| self.are_linked(id, **it)).count() > voters.len()
    }

    /// Whether a request of the node reaches a leader that hears a majority.
    pub fn reaches_log(&self, id: NodeId) -> bool {
        let leader = self.raft.borrow().leader;
        self.are_linked(id, leader) && self.has_majority(leader)
    }

    /// Returns false if the command is refused.
    pub fn append(&self, command: MetadataCommand) -> bool {
        let (mut entry, text) = (Entry::clone(&self.latest()), format!("{command:?}"));
        let is_behind = matches!(command, MetadataCommand::ReturnNode { position, .. } if position < entry.position);
        if is_behind || entry.metadata.apply(command) != Outcome::Applied {
            return false;
        }
        self.event(text);
        self.raft.borrow_mut().entries.push(Rc::new(entry));
        true
    }

    fn elect(&self) {
        let fit: Vec<_> = self.ids.iter().copied().filter(|id| self.has_majority(*id)).collect();
        let Some(leader) = self.executor.choose(&fit) else { return };
        self.event(format!("node {leader} leads"));
        let mut raft = self.raft.borrow_mut();
        (raft.leader, raft.leading) = (leader, (self.now(), self.now()));
        raft.heard.clear();
    }

    /// Sends a heartbeat to a node, and marks it down if it has been silent for too long.
    fn check_member(&self, id: NodeId) {
        let (now, latest, mut raft) = (self.now(), self.latest(), self.raft.borrow_mut());
        if self.are_linked(raft.leader, id) {
            raft.heard.insert(id, now);
            self.node(id).disk.applied = raft.entries.len() - 1;
        }
        if latest.metadata.has_followers(id) {
            raft.followed_since.entry(id).or_insert(now);
        } else {
            raft.followed_since.remove(&id);
        }
        if !latest.is_active(id) {
            raft.active_since.remove(&id);
            return;
        }
        let heard = raft.heard.get(&id).copied().unwrap_or(0);
        let granted = heard.max(raft.leading.0).max(*raft.active_since.entry(id).or_insert(now));
        let haste = if self.has(Safeguard::LeaseExpiresFirst) { 1 } else { 4 };
        let since = |time: Time| Duration::from_millis(haste * (now - time));
        let silence = Silence {
            since_heard: since(heard),
            since_granted: since(granted),
            with_followers: since(raft.followed_since.get(&id).copied().unwrap_or(now)),
            can_fail_over: latest.metadata.is_replaceable(id),
        };
        drop(raft);
        if LEASES.is_lost(silence, self.ids.len(), LogVersion::OURS) {
            self.append(MetadataCommand::MarkDown { node: id });
        }
    }
}

/// Does the work of whichever node leads.
pub async fn lead(world: Rc<World>) {
    loop {
        world.executor.sleep(TICK).await;
        let (now, leader, (since, last)) = {
            let raft = world.raft.borrow();
            (world.now(), raft.leader, raft.leading)
        };
        if !world.has_majority(leader) {
            if now - last > ELECTION_TIMEOUT {
                world.elect();
            }
        } else if world.executor.one_in(200) {
            // The leadership is transferred.
            world.elect();
        } else {
            world.raft.borrow_mut().leading = (if now - last > TICK { now } else { since }, now);
            world.ids.iter().for_each(|id| world.check_member(*id));
        }
    }
}
