//! A whole cluster under one seed: clients commit, partitions move and the schema changes while nodes crash, freeze, are
//! cut off, lose their disks and are started on old copies of them.
//!
//! Time is virtual, one thread runs everything and all chance comes from the seed, so the same seed gives the same run.
//! `CLUSTER_SEED=n` runs one and prints its events, and `CLUSTER_SEEDS=n` runs that many, from `CLUSTER_FIRST_SEED` on.
//!
//! Real are the protocols of `cluster::commit`, `cluster::recovery` and of a move's cutover, the state machine of the
//! metadata log with its DDL lock, the times of leases, the supervisor's decisions and the placement of replicas.
//! Simulated are PostgreSQL (`postgres`), Raft (`log`), the network, and the order of steps of the background workers
//! (`workers`, `replicas`, `standbys`, `schema`).

mod check;
mod clients;
mod coordinator;
mod executor;
mod faults;
mod log;
mod moves;
mod postgres;
mod process;
mod replicas;
mod schema;
mod server;
mod standbys;
mod workers;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use check::Summary;
use world::{Safeguard, World};

const SEEDS: u64 = 3000;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// A panic counts as a fault, so that its seed and its events are printed too.
fn outcome_of(world: &Rc<World>) -> Result<Summary, String> {
    catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_else(|_| Err("a panic".into()))
}

fn run(seed: u64, nodes: Option<u32>, left_out: Option<Safeguard>) -> Result<Summary, String> {
    let result = outcome_of(&World::new(seed, nodes, left_out));
    result.map_err(|fault| format!("{fault}; run it alone with CLUSTER_SEED={seed}"))
}

/// Runs one seed, and also returns its events.
fn trace(seed: u64) -> (Result<Summary, String>, Vec<String>) {
    let world = World::new(seed, None, None);
    world.events.replace(Some(Vec::new()));
    (outcome_of(&world), world.events.take().unwrap_or_default())
}

/// Runs `count` seeds on all cores, and adds up what has happened. Each failure is printed at once, and fails
/// the test at the end.
fn run_all(count: u64, nodes: Option<u32>) -> Summary {
    let first = number("CLUSTER_FIRST_SEED").unwrap_or(0);
    let (next, failed) = (AtomicU64::new(first), AtomicU64::new(0));
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let results =
            seeds.take_while(|seed| *seed < first + count).map(|seed| run(seed, nodes, None));
        let report = |fault| {
            println!("{fault}");
            failed.fetch_add(1, Ordering::Relaxed);
            Summary::default()
        };
        results.map(|result| result.unwrap_or_else(report)).sum::<Summary>()
    };
    let all = std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).sum()
    });
    assert_eq!(failed.into_inner(), 0, "seeds have failed");
    all
}

#[test]
fn no_commit_is_lost_or_divided_and_all_nodes_serve_after_healing() {
    if let Some(seed) = number("CLUSTER_SEED") {
        let (result, events) = trace(seed);
        println!("{}", events.join("\n"));
        return println!("{:?}", result.unwrap_or_else(|fault| panic!("{fault}")));
    }
    let all = run_all(number("CLUSTER_SEEDS").unwrap_or(SEEDS), None);
    println!("{all:?}");
    // A simulation in which nothing happens proves nothing.
    assert!(all.acknowledged > 0 && all.unknown > 0 && all.promotions > 0 && all.lost_disks > 0);
    assert!(all.without_partitions > 0 && all.promoted_standbys > 0 && all.moves > 0);
    assert!(all.old_copies > 0 && all.given_up_standbys > 0);
}

#[test]
fn failovers_do_not_wait_for_each_other_when_a_fenced_target_gets_a_partition() {
    let (result, events) = trace(557_736);
    assert_eq!(result.err(), None);
    // The seed is of use only while a partition is promoted on node 1 after that node's own outcome.
    let at = |text| events.iter().position(|event| event.contains(text)).expect(text);
    assert!(at("NodeId(1), command: RecordOutcome") < at(r#"source\":4,\"destination\":1"#));
}

#[test]
fn the_same_holds_for_a_hundred_nodes() {
    let all = run_all(number("CLUSTER_SEEDS").unwrap_or(SEEDS).div_ceil(SEEDS), Some(100));
    println!("{all:?}");
    assert!(all.acknowledged > 0);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let events = |seed| trace(seed).1;
    assert!(events(3) == events(3));
    assert!(events(3) != events(14), "the seed has no effect");
}

#[test]
fn each_safeguard_is_needed() {
    for safeguard in Safeguard::ALL {
        let mut seeds = (safeguard.first_seed()..).take(10 * SEEDS as usize);
        let found = seeds.find_map(|seed| Some((seed, run(seed, None, Some(safeguard)).err()?)));
        println!("without {safeguard:?}: {found:?}");
        let Some((seed, _)) = found else { panic!("nothing goes wrong without {safeguard:?}") };
        // The same run shows whether the product's code still has the safeguard, which few other seeds would.
        let world = World::new(seed, None, Some(safeguard));
        world.left_out.set(None);
        assert_eq!(world.run().err(), None, "seed {seed} with {safeguard:?}");
    }
}
