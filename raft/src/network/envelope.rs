//! What a frame between peers says, and to whom.

use cluster::metadata::{Decided, LogVersion};
use cluster::restored_server::Claim;
use cluster::txn::Incarnation;
use cluster::{ClusterId, Identity, LogIndex, NodeId};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::RaftError;
use crate::local::{MAX_FRAME_BYTES, Request, Response};
use crate::type_config::{LogId, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// The newest frame format. `FIRST_FORMAT`, that of release 0.1.0, is still accepted, since versions differ during an
/// upgrade. A frame uses the oldest format that can express it; unknown formats are refused.
const FORMAT: u32 = 5;
const FIRST_FORMAT: u32 = 3;

/// Room that the local protocol needs around a frame (its tag).
const MAX_ENVELOPE_BYTES: usize = MAX_FRAME_BYTES - 16;

/// A question, and who asks whom. In JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    format: u32,
    cluster_id: ClusterId,
    pub(super) from: NodeId,
    /// The incarnation of the sender's server.
    #[serde(rename = "life")]
    pub(super) incarnation: Incarnation,
    /// Tells the frames of one incarnation apart; mostly growing.
    pub(super) number: u64,
    to: NodeId,
    pub(super) ask: Ask,
}

/// The answer to an [`Envelope`]. It needs no address: it comes back on the connection of the question, whose address
/// the answering node has checked.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    format: u32,
    /// What the answering node can read of the log.
    #[serde(default)]
    pub(super) reads: LogVersion,
    pub(super) reply: Reply,
}

/// What a node asks a peer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ask {
    Append(AppendEntriesRequest<TypeConfig>),
    /// Whether the peer would vote for the sender, whose log ends at `last`.
    PreVote {
        last: Option<LogId>,
    },
    Vote(VoteRequest<TypeConfig>),
    /// A vote request of the successor that the leader has chosen. The leader's lease is no reason to refuse it.
    #[serde(rename = "vote_for_heir")]
    VoteForSuccessor(VoteRequest<TypeConfig>),
    /// The peer is to connect with all voters: it may have to ask them for their votes.
    MeetVoters,
    /// The leader of this term asks the peer to stand for election, and be its successor.
    StandForElection {
        term: u64,
    },
    Snapshot(Box<SnapshotBody>),
    /// Clients' requests that only the leader can serve, and how long the sender
    /// will wait for the answer.
    Forward {
        requests: Vec<Request>,
        timeout_ms: u64,
    },
    /// What the peer knows of the sender, which has been started and does not
    /// take part yet.
    Introduce,
    /// Which incarnation the peer's server is in. Asked at the address of a node, to find out whether a server that
    /// says to be that node is the one that runs there.
    WhoIsThere,
    /// The sender has a copy of a node's data directory and asks for the node's place.
    TakeBack(Claim),
    /// The sender has replaced the node, and asks for the log. As with `TakeBack`, the node that is asked passes it on:
    /// the sender may not know where the leader is reached now.
    SendLog(Claim),
}

impl Ask {
    fn format(&self) -> u32 {
        match self {
            Ask::PreVote { .. } => 5,
            Ask::WhoIsThere | Ask::TakeBack(_) | Ask::SendLog(_) => 4,
            _ => FIRST_FORMAT,
        }
    }
}

/// What one node knows of another, so that the other finds out whether its data
/// directory is the one that it had last.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Acquaintance {
    /// The last incarnation that the log has of it.
    #[serde(rename = "life")]
    pub(crate) incarnation: Option<Incarnation>,
    /// How much of the log the node had in this term. Only the leader knows it.
    pub(crate) matched: Option<LogIndex>,
    /// The term of the answering node.
    pub(crate) term: u64,
    /// The log's membership on the answering node.
    pub(crate) membership: StoredMembership,
    /// The incarnation of the server that answers at the node's address: another one's if the sender is a copy of a
    /// server that runs.
    pub(crate) at_address: Option<Incarnation>,
    /// Whether the address was probed. Release 0.1.0 does not do that.
    #[serde(default)]
    pub(crate) has_looked: bool,
}

/// A whole snapshot: row logs have a limit, and the rest is small.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotBody {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) decided: Decided,
}

/// What a peer has done with entries or a heartbeat, in the form that all releases read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Appended {
    /// The entries are on the peer's disk.
    Success,
    /// The peer's log lacks the entry before them.
    Conflict,
    /// The peer follows a later leader or candidate.
    HigherVote(Vote),
}

/// A peer's reply to an [`Ask`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
// One at a time, on its way to the wire.
#[allow(clippy::large_enum_variant)]
pub(crate) enum Reply {
    Append(Appended),
    PreVote {
        is_granted: bool,
    },
    Vote(VoteResponse<TypeConfig>),
    /// The peer has done what it was asked for.
    Done,
    Snapshot(SnapshotResponse<TypeConfig>),
    /// One for each request, in their order.
    Forward(Vec<Result<Response, RaftError>>),
    Introduced(Acquaintance),
    #[serde(rename = "life")]
    Incarnation(Incarnation),
    /// The frame was not even looked at, or Raft is not running.
    Refused(RaftError),
}

/// The part of a frame that every format has.
#[derive(Deserialize)]
struct Header {
    format: u32,
}

impl Envelope {
    /// `ask` from a member to another of the same cluster; `stamp` is the sender's incarnation and the frame's number
    /// in it.
    pub(crate) fn new(
        identity: &Identity,
        (incarnation, number): (Incarnation, u64),
        to: NodeId,
        ask: Ask,
    ) -> Self {
        let cluster_id = identity.cluster_id.clone();
        Envelope {
            format: ask.format(),
            cluster_id,
            from: identity.node_id,
            incarnation,
            number,
            to,
            ask,
        }
    }

    /// Answers `TooLarge` if the peer's worker would not take the frame.
    pub(crate) fn encode(&self) -> Result<Vec<u8>, RaftError> {
        encode(self)
    }

    /// A frame for the node with this identity. One of another format, cluster or
    /// node is refused with the error that says so.
    pub(super) fn decode(frame: &[u8], identity: &Identity) -> Result<Self, RaftError> {
        let envelope: Self = decode(frame)?;
        if envelope.cluster_id != identity.cluster_id {
            let (ours, theirs) = (identity.cluster_id.clone(), envelope.cluster_id);
            return Err(RaftError::WrongCluster { ours, theirs });
        }
        if envelope.to != identity.node_id {
            return Err(RaftError::WrongNode { ours: identity.node_id, theirs: envelope.to });
        }
        Ok(envelope)
    }
}

impl Answer {
    /// The frame that says `reply`, or that it was too large to say.
    pub(crate) fn encode(reply: Reply) -> Result<Vec<u8>, RaftError> {
        // A node that has asked a later question reads the answer whatever its format.
        let say = |reply| encode(&Answer { format: FIRST_FORMAT, reads: LogVersion::OURS, reply });
        say(reply).or_else(|e| say(Reply::Refused(e)))
    }

    pub(crate) fn decode(frame: &[u8]) -> Result<Self, RaftError> {
        decode(frame)
    }
}

fn encode(message: &impl Serialize) -> Result<Vec<u8>, RaftError> {
    let frame = serde_json::to_vec(message).map_err(RaftError::malformed)?;
    check_size(&frame)?;
    Ok(frame)
}

fn decode<T: DeserializeOwned>(frame: &[u8]) -> Result<T, RaftError> {
    check_size(frame)?;
    // Another format need not even parse as this one: look at the header first
    // if something is wrong.
    let parsed = serde_json::from_slice::<T>(frame);
    match serde_json::from_slice::<Header>(frame) {
        Ok(Header { format }) if !(FIRST_FORMAT..=FORMAT).contains(&format) => {
            Err(RaftError::WrongFormat { ours: FORMAT, theirs: format })
        }
        _ => parsed.map_err(RaftError::malformed),
    }
}

fn check_size(frame: &[u8]) -> Result<(), RaftError> {
    if frame.len() > MAX_ENVELOPE_BYTES {
        let (bytes, limit) = (frame.len() as u64, MAX_ENVELOPE_BYTES as u64);
        return Err(RaftError::TooLarge { bytes, limit });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster::{Credential, SystemIdentifier};
    use serde_json::{Value, json};

    use super::*;

    fn identity(cluster: &str, node: u32) -> Identity {
        Identity {
            cluster_id: ClusterId(cluster.into()),
            node_id: NodeId(node),
            system_identifier: SystemIdentifier(1),
            credential: Credential(String::new()),
        }
    }

    fn frame() -> Vec<u8> {
        let ask = Ask::Forward { requests: vec![Request::Confirm], timeout_ms: 1 };
        Envelope::new(&identity("c", 1), (Incarnation(1), 1), NodeId(2), ask)
            .encode()
            .expect("small")
    }

    fn refusal(frame: &[u8], cluster: &str, node: u32) -> Option<RaftError> {
        Envelope::decode(frame, &identity(cluster, node)).err()
    }

    #[test]
    fn a_frame_is_read_only_by_the_node_it_is_for() {
        assert_eq!(refusal(&frame(), "c", 2), None);
        let (ours, theirs) = (ClusterId("d".into()), ClusterId("c".into()));
        assert_eq!(refusal(&frame(), "d", 2), Some(RaftError::WrongCluster { ours, theirs }));
        let (ours, theirs) = (NodeId(3), NodeId(2));
        assert_eq!(refusal(&frame(), "c", 3), Some(RaftError::WrongNode { ours, theirs }));
    }

    #[test]
    fn another_format_is_told_from_rubbish() {
        let newer = br#"{"format":6,"letter":"?"}"#;
        assert_eq!(refusal(newer, "c", 2), Some(RaftError::WrongFormat { ours: 5, theirs: 6 }));
        assert!(matches!(refusal(b"\xff\x00", "c", 2), Some(RaftError::Malformed { .. })));
    }

    #[test]
    fn a_question_that_release_0_1_0_knows_is_asked_in_its_format() {
        let format = |ask| {
            let frame =
                Envelope::new(&identity("c", 1), (Incarnation(1), 1), NodeId(2), ask).encode();
            serde_json::from_slice::<Header>(&frame.expect("small")).expect("has one").format
        };
        assert_eq!((format(Ask::Introduce), format(Ask::WhoIsThere)), (3, 4));
        // It does not say what it can read.
        let answer = Answer::decode(br#"{"format":3,"reply":"done"}"#).expect("readable");
        assert_eq!(answer.reads, LogVersion::FIRST);
        let answer = Answer::encode(Reply::Done).expect("small");
        assert_eq!(Answer::decode(&answer).expect("readable").reads, LogVersion::OURS);
    }

    /// Reads `json` and writes it again.
    fn rewritten<T: Serialize + DeserializeOwned>(json: &Value) -> Value {
        let read: T = serde_json::from_value(json.clone()).expect("readable");
        serde_json::to_value(read).expect("JSON")
    }

    #[test]
    fn the_messages_of_raft_have_the_form_of_release_0_2_0() {
        let leader = json!({"term": 2, "node_id": 1});
        let vote = json!({"leader_id": leader, "committed": true});
        let at = json!({"leader_id": leader, "index": 7});
        let members = json!({"configs": [[1]], "nodes": {"1": {"addr": "host=n1"}}});
        let entries = json!([
            {"log_id": at, "payload": "Blank"},
            {"log_id": at, "payload": {"Membership": members}},
            {"log_id": at, "payload": {"Normal": {"activate_node": {"node": 1}}}},
        ]);
        let append = json!({"append": {"vote": vote, "prev_log_id": at, "entries": entries, "leader_commit": at}});
        assert_eq!(rewritten::<Ask>(&append), append);

        // That release ignores the further field.
        let mut request = json!({"vote": {"vote": vote, "last_log_id": at}});
        let written = rewritten::<Ask>(&request);
        request["vote"]["leadership_transfer_from"] = Value::Null;
        assert_eq!(written, request);

        let last_membership = json!({"log_id": at, "membership": members});
        let meta =
            json!({"last_log_id": at, "last_membership": last_membership, "snapshot_id": ""});
        assert_eq!(rewritten::<SnapshotMeta>(&meta), meta);

        for reply in [
            json!({"append": "Success"}),
            json!({"append": "Conflict"}),
            json!({"append": {"HigherVote": vote}}),
            json!({"vote": {"vote": vote, "vote_granted": true, "last_log_id": at}}),
            json!({"snapshot": {"vote": vote}}),
        ] {
            assert_eq!(rewritten::<Reply>(&reply), reply);
        }
    }

    #[test]
    fn an_oversized_frame_is_refused_unread() {
        let frame = vec![b'{'; MAX_ENVELOPE_BYTES + 1];
        assert!(matches!(refusal(&frame, "c", 2), Some(RaftError::TooLarge { .. })));
    }
}
