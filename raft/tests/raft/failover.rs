//! What happens when nodes go away.

use std::time::{Duration, Instant};

use cluster::metadata::MetadataCommand;
use cluster::{LogIndex, NodeId};
use raft::{RaftError, RaftState, Request, Response};

use crate::stage::{Stage, connstr, eventually, record};

fn activate(node: u32) -> MetadataCommand {
    MetadataCommand::ActivateNode { node: NodeId(node) }
}

#[test]
fn a_new_leader_follows_one_that_stops() {
    let mut stage = Stage::cluster(3);
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    let index = stage.node(1).admit(4);
    stage.node_mut(1).stop();

    stage.leader_among(&[2, 3]);
    for number in [2, 3] {
        let (after, _) = eventually("the others accept proposals", || {
            stage.node(number).propose(activate(4)).ok()
        });
        assert!(after > index);
    }
    let index = stage.node(2).confirm().expect("confirmed by two of three");

    // The one that was away gets what it missed.
    stage.node_mut(1).start();
    let metadata = stage.agreed(&[1, 2, 3], index);
    assert_eq!(metadata.nodes().count(), 4);
}

#[test]
fn a_leader_that_cannot_be_called_hands_over() {
    let stage = Stage::cluster(3);
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    stage.net.deafen(1);
    for number in [2, 3] {
        eventually("the others accept proposals", || stage.node(number).propose(activate(2)).ok());
    }
    assert_ne!(stage.node(2).status().leader, Some(NodeId(1)));
}

#[test]
fn a_member_owes_the_leader_no_calls_for_the_time_before_a_third_voter() {
    const NODE_TIMEOUT: Duration = Duration::from_secs(4);
    let stage = Stage::outside(3);
    stage.net.limits.set_lease(None);
    stage.net.limits.set_node_timeout(NODE_TIMEOUT);
    stage.found();
    stage.join(2);
    eventually("node 2 is active", || stage.node(2).propose(activate(2)).ok());
    eventually("node 2 has started", || stage.node(2).confirm().ok());
    stage.net.mute(2);
    std::thread::sleep(NODE_TIMEOUT);
    let before_third = Instant::now();
    stage.join(3);
    eventually("node 2 is down", || stage.node(1).metadata().1.is_down(NodeId(2)).then_some(()));
    assert!(before_third.elapsed() >= NODE_TIMEOUT, "{:?}", before_third.elapsed());
}

#[test]
fn a_minority_commits_nothing_and_says_so_in_time() {
    let stage = Stage::cluster(3);
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    let before = stage.agreed(&[1, 2, 3], stage.node(1).confirm().expect("confirmed"));
    stage.net.cut_off(1);

    // It believes to lead still: the entry is in its log, and may be anything.
    let alone = stage.node(1).propose(activate(2));
    assert_eq!(alone, Err(RaftError::OutcomeUnknown));
    assert_eq!(stage.node(1).metadata().1, before);

    // By now it knows better and appends nothing more.
    assert_eq!(stage.node(1).propose(activate(3)), Err(RaftError::NoLeader));
    assert_eq!(stage.node(1).confirm(), Err(RaftError::NoLeader));

    stage.leader_among(&[2, 3]);
    let (index, _) = eventually("the majority goes on", || stage.node(2).propose(activate(2)).ok());
    stage.net.heal();
    stage.agreed(&[1, 2, 3], index);
    let status = stage.node(1).status();
    assert_ne!(status.leader, Some(NodeId(1)));
}

#[test]
fn a_follower_without_a_leader_answers_in_time() {
    let stage = Stage::cluster(3);
    // A leader that is stopped would hand over, to this node in the end.
    stage.net.cut_off(3);
    eventually("node 3 misses its leader", || {
        (stage.node(3).status().state == RaftState::Candidate).then_some(())
    });
    let answer = stage.node(3).propose(activate(2));
    assert_eq!(answer, Err(RaftError::NoLeader));
}

#[test]
fn a_voter_that_returns_does_not_depose_the_leader() {
    let stage = Stage::cluster(3);
    let term = stage.node(1).status().term;
    stage.net.cut_off(3);
    eventually("node 3 misses its leader", || {
        (stage.node(3).status().state == RaftState::Candidate).then_some(())
    });
    let (index, _) = stage.node(1).propose(activate(2)).expect("two of three go on");
    stage.net.heal();
    stage.agreed(&[1, 2, 3], index);
    for number in [1, 2, 3] {
        let status = stage.node(number).status();
        assert_eq!((status.leader, status.term), (Some(NodeId(1)), term), "node {number}");
    }
}

#[test]
fn heartbeats_go_on_beside_a_connection_that_hangs() {
    let stage = Stage::cluster(3);
    stage.agreed(&[1, 2, 3], stage.node(3).confirm().expect("confirmed"));
    let hanging = stage.net.hang_next_call_to(3);
    let since = std::time::Instant::now();
    eventually("node 3 gets heartbeats", || {
        let calls = stage.net.calls_within(since, std::time::Instant::now());
        (calls.iter().filter(|call| call.to == connstr(3)).count() >= 3).then_some(())
    });
    assert!(hanging.upgrade().is_some(), "they have waited for the connection's timeout");
}

#[test]
fn a_request_to_a_frozen_leader_goes_to_the_next() {
    let stage = Stage::cluster(3);
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    stage.net.freeze(1);
    stage.node(2).done(Request::AddMember { node: record(3) });
}

#[test]
fn a_proposal_waits_for_the_next_leader() {
    let mut stage = Stage::cluster(3);
    let index = stage.node(2).confirm().expect("confirmed");
    stage.agreed(&[1, 2, 3], index);
    stage.node_mut(1).stop();
    // No waiting here: an election takes place while this is under way. The
    // connection to the old leader is refused, so nothing was appended there.
    let (after, _) = stage.node(2).propose(activate(3)).expect("committed by the next leader");
    assert!(after > index);
}

/// Marks a node down, as the leader does after `node_timeout`.
fn mark_down(stage: &Stage, by: u32, node: u32) -> LogIndex {
    let (node, down) = (activate(node), MetadataCommand::MarkDown { node: NodeId(node) });
    eventually("the others go on", || stage.node(by).propose(node.clone()).ok());
    stage.node(by).propose(down).expect("committed").0
}

fn voters_are(stage: &Stage, seen_by: u32, voters: &[u32]) {
    let voters: Vec<_> = voters.iter().copied().map(NodeId).collect();
    eventually(&format!("{voters:?} vote"), || {
        (stage.node(seen_by).status().voters == voters).then_some(())
    });
}

#[test]
fn five_voters_survive_the_loss_of_two_at_once_and_then_of_a_third() {
    let mut stage = Stage::cluster(5);
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    stage.net.cut_off(1);
    stage.net.cut_off(2);
    mark_down(&stage, 5, 1);
    mark_down(&stage, 5, 2);
    voters_are(&stage, 5, &[3, 4, 5]);

    stage.node_mut(3).stop();
    let (index, _) = eventually("two of five go on", || stage.node(4).propose(activate(4)).ok());
    stage.net.heal();
    stage.node_mut(3).start();
    stage.agreed(&[1, 2, 3, 4, 5], index);
}

#[test]
fn a_learner_takes_the_place_of_a_voter_that_is_down() {
    let mut stage = Stage::cluster(4);
    // The voter that fails is the leader, so its successor has to replace it.
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    stage.node_mut(1).stop();
    let index = mark_down(&stage, 4, 1);
    voters_are(&stage, 4, &[2, 3, 4]);

    stage.node_mut(1).start();
    stage.agreed(&[1, 2, 3, 4], index);
    assert_eq!(stage.node(2).status().learners, [NodeId(1)]);
}

#[test]
fn voters_move_to_different_zones() {
    let stage = Stage::cluster(4);
    for node in [1, 2].map(NodeId) {
        let zone = Some("east".to_owned());
        stage.node(3).propose(MetadataCommand::SetZone { node, zone }).expect("committed");
    }
    voters_are(&stage, 1, &[1, 3, 4]);
}

#[test]
fn the_lead_is_transferred_without_waiting_for_an_election() {
    let stage = Stage::cluster(4);
    let transfer = |by: u32, to| stage.node(by).call(Request::TransferLeadership { to });
    let term = stage.node(1).status().term;
    for (by, to) in [(4, 3), (3, 2), (1, 1)] {
        assert_eq!(transfer(by, Some(NodeId(to))), Ok(Response::Leader(NodeId(to))));
        assert_eq!(stage.leader_among(&[1, 2, 3]), to);
        stage.node(4).propose(activate(1)).expect("committed at once");
    }
    // One election each: nobody stood against the heir.
    assert_eq!(stage.node(1).status().term, term + 3);
    assert_eq!(transfer(2, None), Ok(Response::Leader(NodeId(2))));
    assert_eq!(transfer(2, Some(NodeId(2))), Ok(Response::Leader(NodeId(2))));

    let unfit = |node| Err(RaftError::Unfit { node: Some(NodeId(node)) });
    assert_eq!([transfer(1, Some(NodeId(4))), transfer(1, Some(NodeId(9)))], [unfit(4), unfit(9)]);
    assert_eq!(stage.leader_among(&[1, 2, 3]), 2);
}

#[test]
fn no_proposal_is_lost_while_the_lead_moves() {
    let stage = Stage::cluster(3);
    std::thread::scope(|scope| {
        let proposers = [1, 2, 3].map(|number| {
            let node = stage.node(number);
            scope.spawn(move || {
                for _ in 0..100 {
                    node.propose(activate(number)).expect("committed by the one or the other");
                }
            })
        });
        while proposers.iter().any(|proposer| !proposer.is_finished()) {
            let moved = stage.node(1).call(Request::TransferLeadership { to: None });
            assert!(matches!(moved, Ok(Response::Leader(_))), "{moved:?}");
        }
    });
}

#[test]
fn a_leader_that_is_shut_down_hands_over_first() {
    let mut stage = Stage::cluster(3);
    let term = stage.node(2).status().term;
    assert_eq!(stage.leader_among(&[1, 2, 3]), 1);
    stage.node_mut(1).stop();
    // Elected while the old leader still ran, without anybody having missed it.
    let status = stage.node(3).status();
    assert_eq!((status.leader, status.term), (Some(NodeId(2)), term + 1));
}
