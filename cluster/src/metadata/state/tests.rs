use super::*;
use crate::ddl_log::{DdlAnswer, DdlEntry, EntryKind, TokenHolder};

fn record(id: u32) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        name: format!("node{id}"),
        connstr: format!("host=h{id} port=5432 dbname=postgres"),
        system_identifier: SystemIdentifier(1000 + u64::from(id)),
        state: NodeState::Active,
    }
}

fn found(cluster_id: ClusterId, first: NodeRecord) -> MetadataCommand {
    MetadataCommand::CreateCluster { cluster_id, first, limits: LogLimits::default() }
}

fn cluster_of_one() -> Metadata {
    let mut metadata = Metadata::default();
    let cluster_id = ClusterId("c".into());
    let created = metadata.apply(found(cluster_id, record(1)));
    assert_eq!(created, Outcome::Applied);
    metadata
}

fn add(metadata: &mut Metadata, id: u32) -> Outcome {
    let NodeRecord { connstr, system_identifier, .. } = record(id);
    let name = String::new();
    metadata.apply(MetadataCommand::AddNode { name, connstr, system_identifier })
}

#[test]
fn the_epoch_counts_changes_of_the_active_nodes_alone() {
    let mut metadata = cluster_of_one();
    let founded = metadata.epoch();
    add(&mut metadata, 2);
    metadata.apply(MetadataCommand::MarkDown { node: NodeId(2) });
    assert_eq!(metadata.epoch(), founded, "a node that joins is not active yet");
    for command in [
        MetadataCommand::ActivateNode { node: NodeId(2) },
        MetadataCommand::MarkDown { node: NodeId(2) },
        MetadataCommand::ReturnNode {
            node: NodeId(2),
            position: DdlPosition(0),
            follows_outcome: false,
        },
        MetadataCommand::RemoveNode { node: NodeId(2) },
    ] {
        let before = metadata.epoch();
        metadata.apply(command.clone());
        assert_eq!(metadata.epoch(), before + 1, "{command:?}");
        metadata.apply(command.clone());
        assert_eq!(metadata.epoch(), before + 1, "{command:?} again");
    }
}

#[test]
fn nothing_is_accepted_before_the_cluster_exists() {
    assert_eq!(add(&mut Metadata::default(), 2), Outcome::Refused(Refusal::NoCluster));
}

#[test]
fn a_second_create_cluster_is_refused_and_changes_nothing() {
    let mut metadata = cluster_of_one();
    let before = metadata.clone();
    let cluster_id = ClusterId("d".into());
    let again = metadata.apply(found(cluster_id, record(7)));
    assert_eq!(again, Outcome::Refused(Refusal::ClusterExists));
    assert_eq!(metadata, before);
}

#[test]
fn a_new_node_joins_under_the_next_id_and_is_named_after_it() {
    let mut metadata = cluster_of_one();
    assert_eq!(add(&mut metadata, 2), Outcome::NodeAdded { id: NodeId(2) });
    let member = metadata.node(NodeId(2)).expect("just added");
    assert_eq!((member.name.as_str(), member.state), ("node2", NodeState::Joining));
    metadata.apply(MetadataCommand::ActivateNode { node: NodeId(2) });
    assert_eq!(metadata.node(NodeId(2)).map(|n| n.state), Some(NodeState::Active));
}

#[test]
fn a_witness_is_never_active_nor_down_and_nothing_is_kept_for_it() {
    let mut metadata = cluster_of_one();
    let epoch = metadata.epoch();
    let NodeRecord { connstr, system_identifier, .. } = record(2);
    let added = metadata.apply(MetadataCommand::AddWitness { connstr, system_identifier });
    let id = NodeId(2);
    assert_eq!(added, Outcome::NodeAdded { id });
    let active = Outcome::Refused(Refusal::NotInState { id, wanted: NodeState::Active });
    assert_eq!(metadata.apply(MetadataCommand::MarkDown { node: id }), active);
    assert_eq!(metadata.node(id).map(|node| node.state), Some(NodeState::Witness));
    assert_eq!(metadata.members_with_schema(), [NodeId(1)]);
    assert_eq!(metadata.epoch(), epoch);
}

#[test]
fn the_same_data_directory_cannot_join_twice() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    let again = add(&mut metadata, 2);
    assert_eq!(again, Outcome::Refused(Refusal::AlreadyMember { id: NodeId(2) }));
}

#[test]
fn an_address_and_a_name_belong_to_one_member() {
    let mut metadata = cluster_of_one();
    let connstr = record(1).connstr;
    let system_identifier = SystemIdentifier(9);
    let taken =
        metadata.apply(MetadataCommand::AddNode { name: "x".into(), connstr, system_identifier });
    assert_eq!(taken, Outcome::Refused(Refusal::AddressTaken { id: NodeId(1) }));
    let taken = metadata.apply(MetadataCommand::AddNode {
        name: "node1".into(),
        connstr: "host=new".into(),
        system_identifier,
    });
    let (id, name) = (NodeId(1), "node1".into());
    assert_eq!(taken, Outcome::Refused(Refusal::NameTaken { id, name }));
}

#[test]
fn a_node_moves_to_an_address_that_nobody_has() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    let move_to = |node, connstr: &str| {
        let (node, connstr) = (NodeId(node), connstr.to_owned());
        MetadataCommand::SetAddress { node, connstr }
    };
    let taken = Outcome::Refused(Refusal::AddressTaken { id: NodeId(1) });
    assert_eq!(metadata.apply(move_to(2, &record(1).connstr)), taken);
    for _ in 0..2 {
        assert_eq!(metadata.apply(move_to(2, "host=new")), Outcome::Applied);
    }
    assert_eq!(metadata.node(NodeId(2)).map(|node| node.connstr.as_str()), Some("host=new"));
    let unknown = Outcome::Refused(Refusal::UnknownNode { id: NodeId(3) });
    assert_eq!(metadata.apply(move_to(3, "host=third")), unknown);
}

#[test]
fn a_removed_nodes_id_is_not_given_again() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    metadata.apply(MetadataCommand::RemoveNode { node: NodeId(2) });
    assert!(metadata.has_removed(NodeId(2)) && !metadata.has_removed(NodeId(3)));
    assert_eq!(add(&mut metadata, 2), Outcome::NodeAdded { id: NodeId(3) });
    assert!(!metadata.has_removed(NodeId(3)));
}

#[test]
fn the_last_incarnation_of_a_member_is_known_and_no_earlier_one_follows() {
    let mut metadata = cluster_of_one();
    let begin = |id, incarnation| {
        let (node, incarnation) = (NodeId(id), Incarnation(incarnation));
        MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node, incarnation })
    };
    assert_eq!(metadata.apply(begin(1, 10)), Outcome::Applied);
    assert_eq!(metadata.apply(begin(1, 12)), Outcome::Applied);
    assert_eq!(metadata.apply(begin(1, 12)), Outcome::Applied);
    let earlier = Refusal::EarlierIncarnation { id: NodeId(1) };
    assert_eq!(metadata.apply(begin(1, 11)), Outcome::Refused(earlier));
    assert_eq!(metadata.incarnation_of(NodeId(1)), Some(Incarnation(12)));
    let stranger = Refusal::UnknownNode { id: NodeId(2) };
    assert_eq!(metadata.apply(begin(2, 1)), Outcome::Refused(stranger));
    add(&mut metadata, 2);
    metadata.apply(begin(2, 1));
    metadata.apply(MetadataCommand::RemoveNode { node: NodeId(2) });
    assert_eq!(metadata.incarnation_of(NodeId(2)), None);
}

#[test]
fn a_copy_takes_a_nodes_place_if_it_is_whole_or_accepted() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    let node = NodeId(2);
    let begin = |incarnation| {
        MetadataCommand::Ddl(DdlCommand::BeginIncarnation {
            node,
            incarnation: Incarnation(incarnation),
        })
    };
    let at = |lsn| WalPosition { timeline: 1, lsn };
    let claim = |incarnation, lsn| {
        MetadataCommand::TakeBack(Claim {
            node,
            incarnation: Incarnation(incarnation),
            left: vec![at(lsn)],
        })
    };
    let refuses = |outcome, lack| {
        assert_eq!(outcome, Outcome::Refused(Refusal::Incomplete { id: node, lack }));
    };
    metadata.apply(begin(10));
    let joining = Refusal::NotInState { id: node, wanted: NodeState::Active };
    assert_eq!(metadata.apply(claim(20, 500)), Outcome::Refused(joining));
    metadata.apply(MetadataCommand::ActivateNode { node });

    // It crashed, as far as the log knows.
    let unknown = Lack::Unknown { copied: Some(at(500)) };
    refuses(metadata.apply(claim(20, 500)), unknown);
    let stop = |incarnation| MetadataCommand::NoteStop {
        node,
        incarnation: Incarnation(incarnation),
        written: at(500),
    };
    let earlier = Outcome::Refused(Refusal::EarlierIncarnation { id: node });
    assert_eq!(metadata.apply(stop(9)), earlier);
    assert_eq!(metadata.apply(stop(10)), Outcome::Applied);
    refuses(metadata.apply(claim(20, 499)), Lack::Known { copied: at(499), written: at(500) });
    // Started again it writes on.
    metadata.apply(begin(11));
    refuses(metadata.apply(claim(20, 500)), unknown);
    metadata.apply(stop(11));
    // Twice: an answer may be lost, or the server be started again.
    for incarnation in [20, 20, 21] {
        assert_eq!(metadata.apply(claim(incarnation, 500)), Outcome::Applied);
        assert_eq!(metadata.node(node).map(|it| it.state), Some(NodeState::Down));
        assert_eq!(metadata.incarnation_of(node), Some(Incarnation(incarnation)));
    }
    assert_eq!(metadata.apply(begin(11)), earlier);

    metadata.apply(begin(21));
    refuses(metadata.apply(claim(30, 500)), unknown);
    metadata.apply(MetadataCommand::AcceptCopy { node, incarnation: Incarnation(30) });
    refuses(metadata.apply(claim(31, 500)), unknown);
    assert_eq!(metadata.apply(claim(30, 500)), Outcome::Applied);
    metadata.apply(begin(30));
    refuses(metadata.apply(claim(30, 500)), unknown);
}

#[test]
fn a_sequence_is_handed_out_in_blocks_that_never_overlap() {
    let mut metadata = cluster_of_one();
    let sequence = SequenceId(5);
    let bounds = SequenceBounds { first: 1, increment: 1, min: 1, max: 1000, cycle: false };
    let take = |metadata: &mut Metadata, sequence| {
        metadata.apply(MetadataCommand::TakeSequenceBlock { sequence, bounds, count: 300 })
    };
    let block = |first, count| Outcome::SequenceBlock(SequenceBlock { first, count });
    assert_eq!(take(&mut metadata, sequence), block(1, 300));
    assert_eq!(take(&mut metadata, sequence), block(301, 300));
    assert_eq!(take(&mut metadata, SequenceId(6)), block(1, 300));
    let json = serde_json::to_string(&metadata).unwrap();
    let mut metadata: Metadata = serde_json::from_str(&json).unwrap();
    assert_eq!(take(&mut metadata, sequence), block(601, 300));
    let set = |next| MetadataCommand::SetSequence { sequence, bounds, next, count: 300 };
    assert_eq!(metadata.apply(set(Some(900))), block(900, 101));
    let exhausted = Outcome::Refused(Refusal::SequenceExhausted);
    assert_eq!(take(&mut metadata, sequence), exhausted);
    assert_eq!(metadata.apply(set(None)), block(1, 0));
    assert_eq!(take(&mut metadata, sequence), exhausted);
}

#[test]
fn the_position_of_a_sequence_goes_when_its_end_is_applied_everywhere() {
    let mut metadata = cluster_of_one();
    let bounds = SequenceBounds { first: 1, increment: 1, min: 1, max: 1000, cycle: false };
    for sequence in [5, 6, 7].map(SequenceId) {
        metadata.apply(MetadataCommand::TakeSequenceBlock { sequence, bounds, count: 10 });
    }
    let mut end = |sequence, kind| {
        let current = token(&mut metadata, 1);
        let ended = vec![SequenceId(sequence)];
        let entry = DdlEntry { ended, ..DdlEntry::new(current, kind, 0, Vec::new()) };
        metadata.apply(MetadataCommand::Ddl(DdlCommand::Append(entry)));
        if kind == EntryKind::Intent {
            let (token, by, is_committed) = (current, NodeId(1), false);
            let settle = DdlCommand::Settle { token, by, is_committed };
            metadata.apply(MetadataCommand::Ddl(settle));
        }
    };
    end(5, EntryKind::Complete);
    // This transaction was rolled back.
    end(6, EntryKind::Intent);
    assert_eq!(metadata.sequences().count(), 3);
    let (node, position) = (NodeId(1), DdlPosition(2));
    metadata.apply(MetadataCommand::Ddl(DdlCommand::NoteApplied { node, position }));
    assert!(metadata.sequences().eq([SequenceId(6), SequenceId(7)]));
    // And one that was begun by a transaction that is rolled back.
    let (token, void) = (token(&mut metadata, 1), vec![SequenceId(7)]);
    metadata.apply(MetadataCommand::Ddl(DdlCommand::GiveUpToken { token, void }));
    assert!(metadata.sequences().eq([SequenceId(6)]));
}

#[test]
fn limits_are_those_of_the_entry_that_founded_the_cluster() {
    let first = serde_json::to_value(found(ClusterId("c".into()), record(1))).unwrap();
    let limits_with = |given: &[(&str, usize)]| {
        let mut entry = first.clone();
        entry["create_cluster"].as_object_mut().unwrap().remove("limits");
        for (name, value) in given {
            entry["create_cluster"]["limits"][name] = (*value).into();
        }
        let mut metadata = Metadata::default();
        metadata.apply(serde_json::from_value(entry).unwrap());
        *metadata.limits()
    };
    assert_eq!(limits_with(&[]), LogLimits::UNSPECIFIED);
    let given = LogLimits { row_logs: 3, ..LogLimits::UNSPECIFIED };
    assert_eq!(limits_with(&[("row_logs", 3)]), given);
}

#[test]
fn a_state_from_before_sequences_is_read() {
    let mut old = serde_json::to_value(cluster_of_one()).unwrap();
    old.as_object_mut().unwrap().remove("sequences");
    assert_eq!(serde_json::from_value::<Metadata>(old).unwrap(), cluster_of_one());
}

#[test]
fn unknown_nodes_are_named_in_the_refusal() {
    let unknown = Outcome::Refused(Refusal::UnknownNode { id: NodeId(8) });
    let mut metadata = cluster_of_one();
    assert_eq!(metadata.apply(MetadataCommand::ActivateNode { node: NodeId(8) }), unknown);
    assert_eq!(metadata.apply(MetadataCommand::RemoveNode { node: NodeId(8) }), unknown);
}

fn token(metadata: &mut Metadata, node: u32) -> TokenId {
    let (node, incarnation, request) =
        (NodeId(node), Incarnation(1), metadata.ddl.tail().position.0);
    let take = DdlCommand::TakeToken { holder: TokenHolder { node, incarnation, request } };
    match metadata.apply(MetadataCommand::Ddl(take)) {
        Outcome::Ddl(DdlAnswer::Granted { token, .. }) => token,
        other => panic!("{other:?}"),
    }
}

fn append(metadata: &mut Metadata, token: TokenId) -> Outcome {
    let entry = DdlEntry::new(token, EntryKind::Complete, 0, Vec::new());
    metadata.apply(MetadataCommand::Ddl(DdlCommand::Append(entry)))
}

#[test]
fn a_node_is_admitted_only_with_the_schema_as_it_is() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    let stale = token(&mut metadata, 1);
    append(&mut metadata, stale);
    let admit = |token| MetadataCommand::AdmitNode { node: NodeId(2), token };
    let refused = Outcome::Refused(DdlRefusal::TokenRevoked.into());
    assert_eq!(metadata.apply(admit(stale)), refused);
    let current = token(&mut metadata, 1);
    assert_eq!(metadata.apply(admit(current)), Outcome::Applied);
    assert_eq!(metadata.ddl().applied(NodeId(2)), DdlPosition(1));
}

#[test]
fn a_node_that_is_down_loses_its_token_and_returns_when_it_has_caught_up() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    metadata.apply(MetadataCommand::ActivateNode { node: NodeId(2) });
    let lost = token(&mut metadata, 2);
    let down = MetadataCommand::MarkDown { node: NodeId(2) };
    assert_eq!(metadata.apply(down.clone()), Outcome::Applied);
    assert!(matches!(metadata.apply(down), Outcome::Refused(Refusal::NotInState { .. })));
    let refused = Outcome::Refused(DdlRefusal::TokenRevoked.into());
    assert_eq!(append(&mut metadata, lost), refused);
    let current = token(&mut metadata, 1);
    append(&mut metadata, current);
    let back = |position| MetadataCommand::ReturnNode {
        node: NodeId(2),
        position: DdlPosition(position),
        follows_outcome: false,
    };
    let behind = Outcome::Refused(DdlRefusal::Behind { node: NodeId(2) }.into());
    assert_eq!(metadata.apply(back(0)), behind);
    assert_eq!(metadata.apply(back(1)), Outcome::Applied);
    assert_eq!(metadata.node(NodeId(2)).map(|n| n.state), Some(NodeState::Active));
}

#[test]
fn a_state_reads_back_from_a_snapshot_also_from_one_without_ddl() {
    let mut metadata = cluster_of_one();
    let current = token(&mut metadata, 1);
    append(&mut metadata, current);
    token(&mut metadata, 1);
    let mut json = serde_json::to_value(&metadata).unwrap();
    assert_eq!(serde_json::from_value::<Metadata>(json.clone()).unwrap(), metadata);
    json.as_object_mut().unwrap().remove("ddl");
    let old = serde_json::from_value::<Metadata>(json).unwrap();
    assert_eq!(old.ddl(), &DdlLog::default());
}

#[test]
fn the_schema_stands_while_servers_are_upgraded() {
    let mut metadata = cluster_of_one();
    add(&mut metadata, 2);
    let note = |node, system, major| {
        let system_identifier = SystemIdentifier(system);
        MetadataCommand::NoteServer { node: NodeId(node), system_identifier, major }
    };
    let holder = TokenHolder { node: NodeId(1), incarnation: Incarnation(1), request: 1 };
    let ask = || MetadataCommand::Ddl(DdlCommand::StandInLine { holder });
    for command in [note(1, 1001, 15), note(2, 1002, 15)] {
        assert_eq!(metadata.apply(command), Outcome::Applied);
    }
    assert!(matches!(metadata.apply(ask()), Outcome::Ddl(DdlAnswer::Granted { .. })));
    metadata.apply(MetadataCommand::Ddl(DdlCommand::LeaveLine { holder }));
    metadata.apply(note(2, 77, 16));
    let majors = [15, 16].into();
    let refused = Outcome::Refused(Refusal::Ddl(DdlRefusal::SeveralMajors { majors }));
    assert_eq!(metadata.apply(ask()), refused);
    assert!(metadata.knows_server(NodeId(2), SystemIdentifier(77), 16));
    assert!(!metadata.knows_server(NodeId(2), SystemIdentifier(1002), 16));
    metadata.apply(note(1, 78, 16));
    assert!(matches!(metadata.apply(ask()), Outcome::Ddl(DdlAnswer::Granted { .. })));
}
