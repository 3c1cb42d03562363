//! The standbys of nodes, as the metadata log knows them.
//!
//! A standby *in sync* has everything that its node has acknowledged: the node waits for it with each commit, and
//! continues without it only after the log has recorded that. So the standby may be promoted automatically.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LogVersion, Metadata, NodeState, Outcome, Refusal};
use crate::NodeId;
use crate::txn::Incarnation;

/// The standby of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// As in [`super::NodeRecord::connstr`].
    pub connstr: String,
    /// The name under which it receives the node's WAL.
    pub name: String,
    /// Whether the node waits for it with each commit.
    pub is_in_sync: bool,
    /// The number of the last report that set `is_in_sync`.
    pub note: u64,
    /// The log version that the standby's library can read, as last reported by the node.
    #[serde(default = "first_with_standbys")]
    pub reads: LogVersion,
    /// The zone of the standby's server, which becomes the node's with the promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

fn first_with_standbys() -> LogVersion {
    LogVersion(2)
}

/// About the standby of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyCommand {
    /// Adds or replaces the node's standby.
    Add {
        /// As in [`Standby::connstr`].
        connstr: String,
        /// As in [`Standby::name`].
        name: String,
    },
    /// Removes the node's standby.
    Remove,
    /// Puts the standby's server into a zone.
    SetZone {
        /// As in [`Standby::zone`].
        zone: Option<String>,
    },
    /// Reports whether the node's commits wait for the standby from now on.
    NoteSync {
        /// The incarnation of the node's server.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// The standby's name.
        name: String,
        /// As in [`Standby::is_in_sync`].
        is_in_sync: bool,
        /// The report's number, so that a delayed report cannot override a later one.
        note: u64,
        /// As in [`Standby::reads`].
        #[serde(default = "first_with_standbys")]
        reads: LogVersion,
    },
    /// Marks the standby of a node that is down as out of sync, so that the node fails over to its replicas.
    GiveUp {
        /// The standby's name.
        name: String,
    },
    /// Promotes the standby of a node that is down.
    TakePlace {
        /// The incarnation that the standby will have once it is promoted.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// The standby's name.
        name: String,
    },
}

impl Metadata {
    /// The standby of a node, if it has one.
    pub fn standby_of(&self, id: NodeId) -> Option<&Standby> {
        self.standbys.get(&id)
    }

    /// The standbys of all nodes.
    pub fn standbys(&self) -> &BTreeMap<NodeId, Standby> {
        &self.standbys
    }

    /// Whether the node has a standby or replica nodes, in sync or not.
    pub fn has_followers(&self, id: NodeId) -> bool {
        self.standbys.contains_key(&id) || self.replica_nodes(id).is_some()
    }

    /// Whether the node fails over to its standby automatically when it is down.
    pub fn has_standby_in_sync(&self, id: NodeId) -> bool {
        self.standbys.get(&id).is_some_and(|standby| standby.is_in_sync)
    }

    /// Whether the node is down, its standby is free to take its place, and replicas could do so instead.
    pub fn may_give_up_standby(&self, id: NodeId) -> bool {
        self.is_down(id)
            && self.has_standby_in_sync(id)
            && self.settled_failover_with(id).is_none()
            && !self.in_sync_replica_nodes(id).is_empty()
    }

    pub(super) fn apply_standby(
        &mut self,
        id: NodeId,
        command: StandbyCommand,
    ) -> Result<Outcome, Refusal> {
        if !self.nodes.contains_key(&id) {
            return Err(Refusal::UnknownNode { id });
        }
        match command {
            StandbyCommand::Add { connstr, name } => {
                let others = self.nodes.values().map(|member| (member.id, &member.connstr));
                let standbys = self.standbys.iter().filter(|(of, _)| **of != id);
                let mut taken = others.chain(standbys.map(|(of, standby)| (*of, &standby.connstr)));
                if let Some((id, _)) = taken.find(|(_, address)| **address == connstr) {
                    return Err(Refusal::AddressTaken { id });
                }
                let (is_in_sync, note, reads) = (false, 0, first_with_standbys());
                self.standbys
                    .insert(id, Standby { connstr, name, is_in_sync, note, reads, zone: None });
            }
            StandbyCommand::SetZone { zone } => {
                self.standbys.get_mut(&id).ok_or(Refusal::NoStandby { id })?.zone = zone;
            }
            StandbyCommand::Remove => {
                self.standbys.remove(&id).ok_or(Refusal::NoStandby { id })?;
            }
            StandbyCommand::NoteSync { incarnation, name, is_in_sync, note, reads } => {
                if self.incarnation_of(id) != Some(incarnation) {
                    return Err(Refusal::EarlierIncarnation { id });
                }
                let standby = self.standbys.get_mut(&id).filter(|standby| standby.name == name);
                let standby = standby.ok_or(Refusal::NoStandby { id })?;
                if note > standby.note {
                    (standby.is_in_sync, standby.note, standby.reads) = (is_in_sync, note, reads);
                }
            }
            StandbyCommand::GiveUp { name } => {
                if !self.may_give_up_standby(id) {
                    return Err(Refusal::NotInState { id, wanted: NodeState::Down });
                }
                let standby = self.standbys.get_mut(&id).filter(|standby| standby.name == name);
                standby.ok_or(Refusal::NoStandby { id })?.is_in_sync = false;
            }
            StandbyCommand::TakePlace { incarnation, name } => {
                self.promote_standby(id, incarnation, &name)?
            }
        }
        Ok(Outcome::Applied)
    }

    /// Fences the node's server as an earlier incarnation, and accepts the standby's as complete.
    fn promote_standby(
        &mut self,
        id: NodeId,
        incarnation: Incarnation,
        name: &str,
    ) -> Result<(), Refusal> {
        if self.accepted.get(&id) == Some(&incarnation) {
            // It asks again, since an answer was lost.
            return Ok(());
        }
        // Only the target's replicas agree with the outcome of a failover. The standby of the failed node may have
        // overruled commits, and that of the target lacks the journal.
        if let Some(failed) = self.settled_failover_with(id) {
            return Err(Refusal::TakenOver { id: failed });
        }
        let standby = self.standbys.get(&id).filter(|standby| standby.name == name);
        let standby = standby.ok_or(Refusal::NoStandby { id })?;
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        if member.state != NodeState::Down {
            return Err(Refusal::NotInState { id, wanted: NodeState::Down });
        }
        if !standby.is_in_sync {
            return Err(Refusal::StandbyBehind { id });
        }
        if self.incarnations.get(&id).is_some_and(|known| *known >= incarnation) {
            return Err(Refusal::EarlierIncarnation { id });
        }
        member.connstr.clone_from(&standby.connstr);
        self.zones.set(id, standby.zone.clone());
        self.standbys.remove(&id);
        self.mark_replicas_out_of_sync(id);
        self.incarnations.insert(id, incarnation);
        self.stopped.remove(&id);
        self.accepted.insert(id, incarnation);
        self.promoted.insert(id);
        Ok(())
    }

    /// Marks the standby as out of sync, or forgets it if it became the node, after the node's server or address
    /// changed.
    pub(super) fn mark_standby_out_of_sync(&mut self, id: NodeId) {
        let address = self.nodes.get(&id).map(|member| &member.connstr);
        let Some(standby) = self.standbys.get_mut(&id) else { return };
        standby.is_in_sync = false;
        if Some(&standby.connstr) == address {
            self.zones.set(id, standby.zone.take());
            self.standbys.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ddl_log::DdlCommand;
    use crate::metadata::founded::started;
    use crate::metadata::{MetadataCommand, Outlook, ReplicaCommand, StandbyCommand};
    use crate::restored_server::{Claim, Lack};

    const NODE: NodeId = NodeId(1);

    fn tell(metadata: &mut Metadata, command: StandbyCommand) -> Outcome {
        metadata.apply(MetadataCommand::Standby { node: NODE, command })
    }

    fn add(connstr: &str) -> StandbyCommand {
        StandbyCommand::Add { connstr: connstr.into(), name: "s".into() }
    }

    fn note(number: u64, is_in_sync: bool) -> StandbyCommand {
        let (incarnation, name, reads) = (Incarnation(10), "s".into(), LogVersion::OURS);
        StandbyCommand::NoteSync { incarnation, name, is_in_sync, note: number, reads }
    }

    fn promote_standby(incarnation: u64, name: &str) -> StandbyCommand {
        StandbyCommand::TakePlace { incarnation: Incarnation(incarnation), name: name.into() }
    }

    #[test]
    fn a_standby_in_sync_takes_the_place_of_a_node_that_is_down() {
        let mut metadata = started();
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        let active = Refusal::NotInState { id: NODE, wanted: NodeState::Down };
        assert_eq!(tell(&mut metadata, promote_standby(20, "s")), Outcome::Refused(active));
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        let stranger = Outcome::Refused(Refusal::NoStandby { id: NODE });
        assert_eq!(tell(&mut metadata, promote_standby(20, "t")), stranger);
        for _ in 0..2 {
            assert_eq!(tell(&mut metadata, promote_standby(20, "s")), Outcome::Applied);
        }
        assert_eq!(metadata.node(NODE).map(|it| it.connstr.as_str()), Some("host=two"));
        assert_eq!(metadata.standby_of(NODE), None);
        // The server that had the place has no say any more.
        let earlier = Outcome::Refused(Refusal::EarlierIncarnation { id: NODE });
        assert_eq!(tell(&mut metadata, note(2, false)), earlier);
        // Promoted, it is a copy that lacks nothing.
        let claim = Claim { node: NODE, incarnation: Incarnation(20), left: Vec::new() };
        assert_eq!(metadata.apply(MetadataCommand::TakeBack(claim)), Outcome::Applied);
    }

    #[test]
    fn statements_wait_for_a_promoted_standby_until_it_is_active() {
        let (mut metadata, incarnation) = (started(), Incarnation(20));
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        tell(&mut metadata, promote_standby(20, "s"));
        for command in [
            MetadataCommand::TakeBack(Claim { node: NODE, incarnation, left: Vec::new() }),
            MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node: NODE, incarnation }),
        ] {
            assert_eq!(metadata.apply(command), Outcome::Applied);
            assert_eq!(metadata.outlook(NODE), Outlook::Undecided);
        }
        let position = metadata.ddl().tail().position;
        metadata.apply(MetadataCommand::ReturnNode {
            node: NODE,
            position,
            follows_outcome: false,
        });
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        assert_eq!(metadata.outlook(NODE), Outlook::Settled);
    }

    #[test]
    fn a_promoted_standby_is_awaited_until_it_has_joined_the_log() {
        let (mut metadata, incarnation) = (started(), Incarnation(20));
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        assert!(!metadata.awaits_new_server(NODE));
        tell(&mut metadata, promote_standby(20, "s"));
        metadata.apply(MetadataCommand::TakeBack(Claim {
            node: NODE,
            incarnation,
            left: Vec::new(),
        }));
        assert!(metadata.awaits_new_server(NODE));
        metadata
            .apply(MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node: NODE, incarnation }));
        assert!(!metadata.awaits_new_server(NODE));
    }

    #[test]
    fn a_standby_is_given_up_only_for_the_replicas_of_a_node_that_is_down() {
        let mut metadata = started();
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        let gives_up = |metadata: &mut Metadata| {
            tell(metadata, StandbyCommand::GiveUp { name: "s".into() }) == Outcome::Applied
        };
        let mut without_replicas = metadata.clone();
        without_replicas.apply(MetadataCommand::MarkDown { node: NODE });
        assert!(!gives_up(&mut without_replicas));
        let in_sync = [NodeId(2)].into();
        let command = ReplicaCommand::NoteSync { incarnation: Incarnation(10), in_sync, note: 1 };
        metadata.apply(MetadataCommand::Replicas { node: NODE, command });
        assert!(!gives_up(&mut metadata), "the node is active");
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        assert!(gives_up(&mut metadata) && metadata.needs_failover(NODE));
        let behind = Outcome::Refused(Refusal::StandbyBehind { id: NODE });
        assert_eq!(tell(&mut metadata, promote_standby(20, "s")), behind);
    }

    #[test]
    fn a_standby_that_may_lack_something_does_not() {
        let mut metadata = started();
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        tell(&mut metadata, note(3, false));
        assert_eq!(tell(&mut metadata, note(2, true)), Outcome::Applied, "it comes late");
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        let behind = Outcome::Refused(Refusal::StandbyBehind { id: NODE });
        assert_eq!(tell(&mut metadata, promote_standby(20, "s")), behind);
    }

    #[test]
    fn a_standby_follows_the_server_that_had_the_place_when_it_was_in_sync() {
        let mut metadata = started();
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        metadata.apply(MetadataCommand::AcceptCopy { node: NODE, incarnation: Incarnation(30) });
        let claim = Claim { node: NODE, incarnation: Incarnation(30), left: Vec::new() };
        assert_eq!(metadata.apply(MetadataCommand::TakeBack(claim)), Outcome::Applied);
        assert!(!metadata.has_standby_in_sync(NODE), "another server has the place");
        // Promoted by hand it is no standby any more.
        let connstr = "host=two".into();
        metadata.apply(MetadataCommand::SetAddress { node: NODE, connstr });
        assert_eq!(metadata.standby_of(NODE), None);
    }

    #[test]
    fn an_address_belongs_to_one_server() {
        let mut metadata = started();
        let taken = Outcome::Refused(Refusal::AddressTaken { id: NODE });
        assert_eq!(tell(&mut metadata, add("host=one")), taken);
        assert_eq!(tell(&mut metadata, add("host=two")), Outcome::Applied);
        assert_eq!(tell(&mut metadata, add("host=two")), Outcome::Applied, "it is the same");
        assert_eq!(tell(&mut metadata, StandbyCommand::Remove), Outcome::Applied);
        let none = Outcome::Refused(Refusal::NoStandby { id: NODE });
        assert_eq!(tell(&mut metadata, StandbyCommand::Remove), none);
    }

    #[test]
    fn other_copies_of_the_node_lack_what_they_lack() {
        let mut metadata = started();
        tell(&mut metadata, add("host=two"));
        tell(&mut metadata, note(1, true));
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        tell(&mut metadata, promote_standby(20, "s"));
        let claim = Claim { node: NODE, incarnation: Incarnation(21), left: Vec::new() };
        let lack = Lack::Unknown { copied: None };
        let refused = Outcome::Refused(Refusal::Incomplete { id: NODE, lack });
        assert_eq!(metadata.apply(MetadataCommand::TakeBack(claim)), refused);
    }
}
