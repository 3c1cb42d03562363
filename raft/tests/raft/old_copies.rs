//! Data directories that are not what their cluster has last seen of them.

use std::path::Path;

use cluster::NodeId;
use cluster::metadata::{MetadataCommand, NodeState, Outcome};
use cluster::restored_server::WalPosition;
use raft::{RaftError, RaftState, Request};

use crate::stage::{Node, Stage, cluster_id, eventually};

/// Copies the log; the rest of the directory does not change.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("created");
    for name in ["raft.redb", "identity.json"] {
        std::fs::copy(from.join(name), to.join(name)).expect("copied");
    }
}

/// Something that all of them apply.
fn go_on(stage: &Stage) {
    let change = MetadataCommand::ActivateNode { node: NodeId(1) };
    let (index, outcome) = stage.node(1).propose(change).expect("proposed");
    assert_eq!(outcome, Outcome::Applied);
    stage.agreed(&[1, 2, 3], index);
}

fn is_fenced(node: &Node) {
    let reason = eventually("the node is barred", || match node.status().state {
        RaftState::Fenced(reason) => Some(reason),
        _ => None,
    });
    assert!(reason.contains("old copy"), "{reason}");
    let error = RaftError::OldCopy { node: NodeId(node.number) };
    assert_eq!(node.confirm(), Err(error.clone()));
    assert_eq!(node.call(Request::Metadata), Err(error));
}

#[test]
fn a_copy_from_before_the_last_start_does_not_take_part_until_it_joins_again() {
    let mut stage = Stage::cluster(3);
    let copied = stage.root().join("copy");
    stage.node_mut(3).stop();
    copy(&stage.node(3).dir, &copied);
    let incarnations = stage.node(3).incarnations.clone();
    stage.node_mut(3).start();
    // From then on the log knows of that start.
    eventually("the node has told of its start", || stage.node(3).confirm().ok());
    stage.node_mut(3).stop();

    copy(&copied, &stage.node(3).dir);
    stage.node_mut(3).incarnations = incarnations;
    stage.node_mut(3).start();
    is_fenced(stage.node(3));
    // Again, by what it finds out by asking.
    stage.node_mut(3).stop();
    stage.node_mut(3).start();
    is_fenced(stage.node(3));
    // The others are a majority without it.
    stage.node(1).confirm().expect("a majority");

    stage.node(3).done(Request::Leave { cluster_id: cluster_id() });
    assert_eq!(stage.node(3).status().state, RaftState::NotMember);
}

#[test]
fn a_copy_that_lacks_what_the_leader_saw_it_have_does_not_take_part() {
    let mut stage = Stage::cluster(3);
    let leader = stage.leader_among(&[1, 2, 3]);
    let other = if leader == 3 { 2 } else { 3 };
    let copied = stage.root().join("copy");
    stage.node_mut(other).stop();
    copy(&stage.node(other).dir, &copied);
    stage.node_mut(other).resume();
    go_on(&stage);
    stage.node_mut(other).stop();
    copy(&copied, &stage.node(other).dir);
    stage.node_mut(other).resume();
    is_fenced(stage.node(other));
}

#[test]
fn nodes_that_are_all_started_at_once_recognise_each_other() {
    let mut stage = Stage::cluster(3);
    for node in 1..=3 {
        stage.node_mut(node).stop();
    }
    stage.node_mut(1).start();
    // Nobody answers it, so it votes for nobody and leads nothing.
    assert_eq!(stage.node(1).status().state, RaftState::Unrecognised);
    assert_eq!(stage.node(1).confirm(), Err(RaftError::Unrecognised { node: NodeId(1) }));
    stage.node_mut(2).start();
    eventually("two of three go on", || stage.node(2).confirm().ok());
    stage.node_mut(3).start();
    eventually("the third is back", || stage.node(3).confirm().ok());
}

/// Copies of all nodes, as they are while the nodes run.
fn copies(stage: &mut Stage, count: u32) -> Vec<Node> {
    let copies = (1..=count).map(|number| {
        let dir = stage.root().join(format!("copy{number}"));
        stage.node_mut(number).stop();
        copy(&stage.node(number).dir, &dir);
        stage.node_mut(number).resume();
        eventually("the node is recognised", || stage.node(number).confirm().ok());
        stage.copy_of(number, dir)
    });
    copies.collect()
}

#[test]
fn copies_beside_a_running_cluster_are_told_so_and_change_nothing() {
    let mut stage = Stage::cluster(3);
    let mut copies = copies(&mut stage, 3);
    go_on(&stage);
    copies.iter_mut().for_each(Node::start);
    for copy in &copies {
        let reason = eventually("the copy is barred", || match copy.status().state {
            RaftState::Fenced(reason) => Some(reason),
            _ => None,
        });
        assert!(reason.contains("is a copy of node"), "{reason}");
    }
    go_on(&stage);
    copies.iter_mut().for_each(Node::stop);
    // Nor does the log take the nodes for copies when they are started again.
    for node in 1..=3 {
        stage.node_mut(node).stop();
        stage.node_mut(node).start();
        eventually("it is back", || stage.node(node).confirm().ok());
    }
}

#[test]
fn a_copy_does_not_take_the_place_of_a_node_that_is_away() {
    let mut stage = Stage::cluster(3);
    let mut copies = copies(&mut stage, 3);
    stage.node_mut(3).stop();
    copies[2].start();
    // It asks again and again; the others are a majority and know it.
    for _ in 0..10 {
        stage.node(1).confirm().expect("a majority");
        assert_eq!(copies[2].status().state, RaftState::Unrecognised);
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    stage.node_mut(3).start();
    eventually("the node is back", || stage.node(3).confirm().ok());
    eventually("the copy is told", || {
        matches!(copies[2].status().state, RaftState::Fenced(_)).then_some(())
    });
}

#[test]
fn a_copy_of_the_only_node_does_not_serve_beside_it() {
    let mut stage = Stage::cluster(1);
    let mut copies = copies(&mut stage, 1);
    copies[0].start();
    eventually("the copy is told", || {
        matches!(copies[0].status().state, RaftState::Fenced(_)).then_some(())
    });
    stage.node(1).confirm().expect("it leads");
}

/// A copy of node 3 as it is now, whose WAL goes as far as `lsn`, takes the place of its
/// directory. Nothing of its own is left.
fn replace_by_copy(stage: &mut Stage, lsn: u64) {
    let copied = stage.root().join(format!("copy{lsn}"));
    stage.node_mut(3).stop();
    copy(&stage.node(3).dir, &copied);
    let incarnations = stage.node(3).incarnations.clone();
    stage.node_mut(3).start();
    eventually("the node has told of its start", || stage.node(3).confirm().ok());
    // What it has voted since is forgotten.
    go_on(stage);
    let (node, incarnation) = (NodeId(3), *stage.node(3).incarnations.last().expect("it lives"));
    let written = WalPosition { timeline: 1, lsn: 500 };
    stage
        .node(3)
        .propose(MetadataCommand::NoteStop { node, incarnation, written })
        .expect("proposed");
    stage.node_mut(3).stop();
    copy(&copied, &stage.node(3).dir);
    stage.node_mut(3).incarnations = incarnations;
    stage.node_mut(3).copied = Some(WalPosition { timeline: 1, lsn });
    stage.node_mut(3).start();
}

/// The node votes again, and has to catch up.
fn is_back(stage: &Stage) {
    eventually("the copy takes part", || stage.node(3).confirm().ok());
    eventually("the copy votes", || {
        (stage.node(3).status().voters == [1, 2, 3].map(NodeId)).then_some(())
    });
    let (_, metadata) = stage.node(3).metadata();
    assert_eq!(metadata.node(NodeId(3)).map(|it| it.state), Some(NodeState::Down));
    go_on(stage);
}

#[test]
fn a_copy_that_lacks_nothing_takes_the_nodes_place_with_an_empty_log() {
    let mut stage = Stage::cluster(3);
    stage.node(1).propose(MetadataCommand::ActivateNode { node: NodeId(3) }).expect("proposed");
    // This delays the record of each start, and must not make a copy of the node.
    stage.node_mut(3).has_read_error = true;
    replace_by_copy(&mut stage, 500);
    is_back(&stage);
    // From now on it is the node.
    stage.node_mut(3).copied = None;
    stage.node_mut(3).stop();
    stage.node_mut(3).start();
    eventually("the node is back", || {
        let state = stage.node(3).status().state;
        assert!(!matches!(state, RaftState::Stopped(_) | RaftState::Fenced(_)), "{state:?}");
        stage.node(3).confirm().ok()
    });
}

#[test]
fn a_copy_that_lacks_something_waits_for_an_operator() {
    let mut stage = Stage::cluster(3);
    stage.node(1).propose(MetadataCommand::ActivateNode { node: NodeId(3) }).expect("proposed");
    replace_by_copy(&mut stage, 499);
    let reason = eventually("it is told what it lacks", || match stage.node(3).status().state {
        RaftState::Fenced(reason) if reason.contains("0/1F3") => Some(reason),
        _ => None,
    });
    assert!(reason.contains("0/1F4"), "{reason}");
    stage.node(1).confirm().expect("a majority");
    stage.node(2).done(Request::AcceptCopy { node: NodeId(3) });
    is_back(&stage);
}
