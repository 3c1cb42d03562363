//! How often nodes ask each other, one question after the answer to another.

use std::sync::atomic::Ordering;
use std::time::Instant;

use cluster::metadata::MetadataCommand;
use cluster::{NodeId, SystemIdentifier};
use raft::{Request, Response};

use crate::stage::{Call, Stage, connstr, timing};

/// Others go on meanwhile: heartbeats, leases.
const TRIES: usize = 30;

/// Questions that each node has asked one after the other, all nodes together.
fn serial(calls: &[Call]) -> usize {
    let mut origins: Vec<&str> = calls.iter().map(|call| call.from.as_str()).collect();
    origins.sort_unstable();
    origins.dedup();
    let of_one = |origin: &str| {
        let mut own: Vec<&Call> = calls.iter().filter(|call| call.from == origin).collect();
        own.sort_unstable_by_key(|call| call.answered);
        let mut last: Option<Instant> = None;
        let mut count = 0;
        for call in own {
            if last.is_none_or(|last| call.begun >= last) {
                count += 1;
                last = Some(call.answered);
            }
        }
        count
    };
    origins.into_iter().map(of_one).sum()
}

/// The fewest that a strong read on a node has taken.
fn of_a_strong_read(stage: &Stage, node: u32) -> usize {
    let counts = (0..TRIES).map(|_| {
        let begun = Instant::now();
        let tails = stage.node(node).call(Request::RowLogTails).expect("a majority is there");
        assert!(matches!(tails, Response::RowLogTails(_)));
        serial(&stage.net.calls_within(begun, Instant::now()))
    });
    counts.min().unwrap_or_default()
}

#[test]
fn a_strong_read_takes_one_round_trip_on_the_leader_and_two_elsewhere() {
    let stage = Stage::cluster(3);
    let leader = stage.leader_among(&[1, 2, 3]);
    assert_eq!(of_a_strong_read(&stage, leader), 1);
    assert_eq!(of_a_strong_read(&stage, leader % 3 + 1), 2);
}

#[test]
fn strong_reads_send_learners_no_further_heartbeats() {
    const READS: usize = 300;
    /// For entries that are appended meanwhile.
    const OTHER_CALLS: usize = 20;
    let stage = Stage::cluster(4);
    let leader = stage.node(stage.leader_among(&[1, 2, 3]));
    assert_eq!(leader.status().learners, [NodeId(4)]);
    let begun = Instant::now();
    for _ in 0..READS {
        leader.call(Request::RowLogTails).expect("a majority is there");
    }
    let calls = stage.net.calls_within(begun, Instant::now());
    let heartbeats = begun.elapsed().div_duration_f32(timing().heartbeat) as usize;
    let to_learner = calls.iter().filter(|call| call.to == connstr(4)).count();
    assert!(
        calls.len() >= READS && to_learner <= heartbeats + OTHER_CALLS,
        "{to_learner} of {}",
        calls.len()
    );
}

#[test]
fn an_entry_whose_round_trip_outlasts_a_heartbeat_is_committed() {
    let stage = Stage::cluster(3);
    let leader = stage.node(stage.leader_among(&[1, 2, 3]));
    stage.net.bytes_per_milli.store(100, Ordering::Relaxed);
    let (name, connstr) = (String::new(), format!("host={}", "n".repeat(50_000)));
    let command =
        MetadataCommand::AddNode { name, connstr, system_identifier: SystemIdentifier(9) };
    let (index, _) = leader.propose(command).expect("a majority has it after half a second");
    stage.agreed(&[1, 2, 3], index);
}
