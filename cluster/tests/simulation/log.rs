//! The metadata log as one list that nodes read late. `raft/tests/simulation` checks that Raft gives this.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use cluster::ddl_log::{DdlCommand, Settlement, Token};
use cluster::lease::Silence;
use cluster::metadata::{LogVersion, Metadata, MetadataCommand, NodeRecord, NodeState, Outcome};
use cluster::{ClusterId, LogLimits, NodeId, SystemIdentifier};

use crate::executor::Time;
use crate::schema::{Change, Schema};
use crate::world::{LEASES, Safeguard, World};

const TICK: Time = 250;
const ELECTION_TIMEOUT: Time = 1400;
/// The DDL lock is revoked if it is not renewed for this long.
const TOKEN_LIFETIME: Time = 4000;

/// The state after an entry.
#[derive(Clone)]
pub struct Entry {
    pub metadata: Metadata,
    /// What the committed changes have made.
    pub schema: Schema,
}

impl Entry {
    pub fn is_active(&self, id: NodeId) -> bool {
        self.metadata.node(id).is_some_and(|node| node.state == NodeState::Active)
    }

    /// Brings the changes that are decided into the schema.
    fn follow_ddl_log(&mut self) {
        while let Some((position, accepted)) = self.metadata.ddl().after(self.schema.position) {
            match accepted.settlement {
                Settlement::Pending => return,
                Settlement::Committed => self.schema.apply(&Change::of(&accepted.entry)),
                Settlement::Aborted => {}
            }
            self.schema.position = position;
        }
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
    /// The grant of the DDL lock, and since when the leader has seen no renewal of it.
    ddl_lock: Option<(Token, Time)>,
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
        let first =
            Entry { metadata, schema: Schema { placement: ids.to_vec(), ..Schema::default() } };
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
        let mut entry = Entry::clone(&self.latest());
        if matches!(entry.metadata.apply(command.clone()), Outcome::Refused(_)) {
            return false;
        }
        entry.follow_ddl_log();
        self.event(format_args!("{command:?}"));
        self.raft.borrow_mut().entries.push(Rc::new(entry));
        true
    }

    fn elect(&self) {
        let fit: Vec<_> = self.ids.iter().copied().filter(|id| self.has_majority(*id)).collect();
        let Some(leader) = self.executor.choose(&fit) else { return };
        self.event(format_args!("node {leader} leads"));
        let mut raft = self.raft.borrow_mut();
        (raft.leader, raft.leading) = (leader, (self.now(), self.now()));
        raft.heard.clear();
    }

    fn check_ddl_lock(&self) {
        let Some(token) = self.latest().metadata.ddl().token() else { return };
        let mut raft = self.raft.borrow_mut();
        raft.ddl_lock.take_if(|(seen, _)| *seen != token);
        let (_, since) = *raft.ddl_lock.get_or_insert((token, self.now()));
        drop(raft);
        if self.now() > since + TOKEN_LIFETIME {
            let Token { id: token, renewals, .. } = token;
            self.append(MetadataCommand::Ddl(DdlCommand::ExpireToken { token, renewals }));
        }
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
            world.check_ddl_lock();
        }
    }
}
