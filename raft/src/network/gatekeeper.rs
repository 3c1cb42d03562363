//! Admission of frames: they must come from the current incarnation of a member, be addressed to this node, and not be
//! replays.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, PoisonError};

use cluster::metadata::Metadata;
use cluster::txn::Incarnation;
use cluster::{Identity, NodeId};

use super::{Ask, Envelope};
use crate::error::RaftError;

/// How far a frame may be overtaken by others of its sender: calls run side by
/// side, and each peer has a limit of them.
const WINDOW: u64 = 1024;

/// The frames of all peers.
#[derive(Default)]
pub(crate) struct Gatekeeper {
    seen: Mutex<HashMap<NodeId, Seen>>,
}

/// What has come from one peer.
struct Seen {
    incarnation: Incarnation,
    last: u64,
    /// Those of the last [`WINDOW`] numbers that have come.
    recent: BTreeSet<u64>,
}

impl Gatekeeper {
    /// Who sends a frame and what it asks; an error that says why it is refused.
    pub(crate) fn admit(
        &self,
        frame: &[u8],
        identity: &Identity,
        metadata: &Metadata,
    ) -> Result<(NodeId, Ask), RaftError> {
        let Envelope { from, incarnation, number, ask, .. } = Envelope::decode(frame, identity)?;
        // Its votes are forgotten: its id is never given again.
        if metadata.has_removed(from) {
            return Err(RaftError::Removed { node: from });
        }
        // A server that is not recognised yet may be a copy: it must not take the place of the
        // server that it is a copy of before the log says so.
        if matches!(ask, Ask::Introduce | Ask::WhoIsThere | Ask::TakeBack(_)) {
            return Ok((from, ask));
        }
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let known = seen.get(&from).map(|seen| seen.incarnation).max(metadata.incarnation_of(from));
        if known.is_some_and(|known| incarnation < known) {
            return Err(RaftError::EarlierIncarnation { node: from });
        }
        let news = || Seen { incarnation, last: 0, recent: BTreeSet::new() };
        let peer = seen.entry(from).or_insert_with(news);
        if peer.incarnation != incarnation {
            *peer = news();
        }
        peer.record(number).map_err(|last| RaftError::Replayed { node: from, last })?;
        Ok((from, ask))
    }
}

impl Seen {
    /// Records a frame's number. Fails with the highest number seen if the frame may be a replay.
    fn record(&mut self, number: u64) -> Result<(), u64> {
        let is_too_old = number.saturating_add(WINDOW) <= self.last;
        if is_too_old || !self.recent.insert(number) {
            return Err(self.last);
        }
        self.last = self.last.max(number);
        let first = (self.last + 1).saturating_sub(WINDOW);
        self.recent = self.recent.split_off(&first);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cluster::ddl_log::DdlCommand;
    use cluster::metadata::{MetadataCommand, NodeRecord, NodeState};
    use cluster::{ClusterId, Credential, LogLimits, SystemIdentifier};

    use super::*;
    use crate::local::Request;

    fn identity(node: u32) -> Identity {
        Identity {
            cluster_id: ClusterId("c".into()),
            node_id: NodeId(node),
            system_identifier: SystemIdentifier(1),
            credential: Credential(String::new()),
        }
    }

    fn frame(incarnation: u64, number: u64) -> Vec<u8> {
        let ask = Ask::Forward { requests: vec![Request::Confirm], timeout_ms: 1 };
        let envelope =
            Envelope::new(&identity(1), (Incarnation(incarnation), number), NodeId(2), ask);
        envelope.encode().expect("small")
    }

    #[test]
    fn an_introduction_does_not_end_the_incarnation_of_a_server_that_runs() {
        let (gatekeeper, metadata) = (Gatekeeper::default(), Metadata::default());
        assert_eq!(refusal(&gatekeeper, &metadata, &frame(5, 10)), None);
        let envelope = Envelope::new(&identity(1), (Incarnation(6), 1), NodeId(2), Ask::Introduce);
        let introduction = envelope.encode().expect("small");
        assert_eq!(refusal(&gatekeeper, &metadata, &introduction), None);
        assert_eq!(refusal(&gatekeeper, &metadata, &frame(5, 11)), None);
    }

    /// Why it is refused.
    fn refusal(gatekeeper: &Gatekeeper, metadata: &Metadata, frame: &[u8]) -> Option<RaftError> {
        gatekeeper.admit(frame, &identity(2), metadata).err()
    }

    #[test]
    fn a_frame_that_was_here_is_refused_and_one_that_was_overtaken_is_not() {
        let (gatekeeper, metadata) = (Gatekeeper::default(), Metadata::default());
        let node = NodeId(1);
        let admit = |number| refusal(&gatekeeper, &metadata, &frame(5, number));
        assert_eq!(admit(7000), None);
        assert_eq!(admit(6900), None);
        for number in [7000, 6900] {
            assert_eq!(admit(number), Some(RaftError::Replayed { node, last: 7000 }));
        }
        assert_eq!(admit(7001), None);
        // So old that nobody knows.
        let last = 7001;
        assert_eq!(admit(last - WINDOW), Some(RaftError::Replayed { node, last }));
        assert_eq!(admit(last - WINDOW + 1), None);
    }

    fn create_cluster(metadata: &mut Metadata, node: NodeId) {
        let first = NodeRecord {
            id: node,
            name: "one".into(),
            connstr: "host=one".into(),
            system_identifier: SystemIdentifier(1),
            state: NodeState::Active,
        };
        let cluster_id = ClusterId("c".into());
        metadata.apply(MetadataCommand::CreateCluster {
            cluster_id,
            first,
            limits: LogLimits::default(),
        });
    }

    #[test]
    fn frames_of_an_earlier_incarnation_are_refused() {
        let (gatekeeper, mut metadata) = (Gatekeeper::default(), Metadata::default());
        let node = NodeId(1);
        let earlier = Some(RaftError::EarlierIncarnation { node });
        assert_eq!(refusal(&gatekeeper, &metadata, &frame(5, 10)), None);
        // A new incarnation counts again.
        assert_eq!(refusal(&gatekeeper, &metadata, &frame(6, 1)), None);
        assert_eq!(refusal(&gatekeeper, &metadata, &frame(5, 11)), earlier);
        // What the log knows counts, whether anything came from there or not.
        create_cluster(&mut metadata, node);
        let incarnation = Incarnation(9);
        metadata.apply(MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node, incarnation }));
        assert_eq!(refusal(&Gatekeeper::default(), &metadata, &frame(8, 1)), earlier);
        assert_eq!(refusal(&Gatekeeper::default(), &metadata, &frame(9, 1)), None);
    }

    #[test]
    fn frames_of_a_removed_node_are_refused() {
        let mut metadata = Metadata::default();
        let node = NodeId(1);
        create_cluster(&mut metadata, node);
        metadata.apply(MetadataCommand::RemoveNode { node });
        let refused = refusal(&Gatekeeper::default(), &metadata, &frame(9, 1));
        assert_eq!(refused, Some(RaftError::Removed { node }));
    }
}
