//! Servers die at every step of a move: before they get the message that begins it,
//! and after they have answered.

use std::time::Instant;

use anyhow::{Context, ensure};
use regress::{Moment, Stop, TestCluster, eventually, jobs};

use crate::moving::checks::{check_rows, nothing_is_prepared};
use crate::moving::survivor::beside_survivors;
use crate::moving::{MOVE_BOUND, TABLES};

/// A node, by what it does in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Source,
    Destination,
    /// Drives the move and is neither.
    Driver,
    All,
}

/// What the driver says, to whom.
type Step = (&'static str, Part);

const PREPARE: Step = ("PREPARE TRANSACTION", Part::Source);
const COMMIT: Step = ("COMMIT PREPARED", Part::Source);
const SWITCH: Step = (r#""move":"switch""#, Part::Source);
const STEPS: [Step; 12] = [
    (r#""move":"register""#, Part::Source),
    (r#""work":"publish""#, Part::Source),
    (r#""work":"make_slot""#, Part::Source),
    (r#""work":"make_leaves""#, Part::Destination),
    (r#""work":"copy""#, Part::Destination),
    (r#""work":"make_indexes""#, Part::Destination),
    (r#""work":"catch_up""#, Part::Destination),
    (r#""move":"lock""#, Part::Source),
    SWITCH,
    PREPARE,
    COMMIT,
    (r#""work":"clean_up""#, Part::Source),
];

/// One death.
#[derive(Clone, Copy, Debug)]
struct Case {
    victim: Part,
    step: Step,
    moment: Moment,
}

/// Where partition 0 is and goes.
struct Places {
    source: u16,
    destination: u16,
    driver: u16,
}

impl Places {
    fn look(cluster: &TestCluster) -> anyhow::Result<Self> {
        let source = u16::try_from(cluster.session(1)?.integer(
            "SELECT node_id FROM shardman.parts WHERE rel = 'line'::regclass AND pnum = 0",
        )?)?;
        Ok(Places { source, destination: source % 3 + 1, driver: (source + 1) % 3 + 1 })
    }

    fn nodes(&self, part: Part) -> Vec<u16> {
        match part {
            Part::Source => vec![self.source],
            Part::Destination => vec![self.destination],
            Part::Driver => vec![self.driver],
            Part::All => vec![1, 2, 3],
        }
    }

    fn stop(&self, cluster: &TestCluster, step: Step, moment: Moment) -> Stop {
        cluster.proxy(self.nodes(step.1)[0]).stop_at(step.0, moment)
    }
}

/// Moves partition 0 and has the victim die on the way.
fn move_on_after(cluster: &TestCluster, case: Case) -> anyhow::Result<()> {
    let places = Places::look(cluster)?;
    // Others prepare and commit, too: only from the switch on it is the move.
    let is_ending = [PREPARE, COMMIT].contains(&case.step);
    let mut stop = match is_ending {
        true => places.stop(cluster, SWITCH, Moment::Request),
        false => places.stop(cluster, case.step, case.moment),
    };
    let job = eventually("the move is submitted", MOVE_BOUND, || {
        let session = cluster.superuser(places.driver)?;
        let submitted = session.integer(&format!(
            "SELECT shardman.move_part(part_name, {}) FROM shardman.parts WHERE rel = 'line'::regclass AND pnum = 0",
            places.destination
        ));
        submitted.map(Some)
    })?;
    stop.wait(MOVE_BOUND)?;
    if is_ending {
        let next = places.stop(cluster, case.step, case.moment);
        stop.release();
        stop = next;
        stop.wait(MOVE_BOUND)?;
    }
    let victims = places.nodes(case.victim);
    victims.iter().try_for_each(|node| cluster.on_node("kill", *node).map(drop))?;
    stop.cut();
    victims.iter().try_for_each(|node| cluster.on_node("start", *node).map(drop))?;
    jobs::succeeded(cluster, job)?;
    nothing_is_prepared(cluster, &[1, 2, 3])?;
    eventually("nothing is left", MOVE_BOUND, || check_rows(cluster, &[1, 2, 3]).map(Some))?;
    ensure!(Places::look(cluster)?.source == places.destination, "it is not there");
    Ok(())
}

fn go_through(cases: &[Case]) -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    session.run(
        r#"INSERT INTO "Order's" SELECT i, 0, repeat('x', 100) FROM generate_series(-2000, -1) AS i;
           INSERT INTO line SELECT i, 1, 'x' FROM generate_series(-2000, -1) AS i"#,
    )?;
    drop(session);
    beside_survivors(&cluster, &[1, 2, 3], || {
        for case in cases {
            let began = Instant::now();
            move_on_after(&cluster, *case).with_context(|| format!("{case:?}"))?;
            eprintln!("{case:?}: {:.1?}", began.elapsed());
        }
        Ok(())
    })?;
    for node in 1..=3 {
        let sums = cluster.session(node)?.rows(
            r#"SELECT (SELECT sum(id) FROM "Order's" WHERE id < 0), (SELECT sum(id) FROM line WHERE id < 0)"#,
        )?;
        let sum = Some("-2001000".to_owned());
        ensure!(sums == [[sum.clone(), sum]], "{sums:?}");
    }
    Ok(())
}

#[test]
fn a_move_goes_on_after_the_death_of_any_node() -> anyhow::Result<()> {
    go_through(&[
        Case { victim: Part::Source, step: COMMIT, moment: Moment::Request },
        Case { victim: Part::Driver, step: PREPARE, moment: Moment::Reply },
        Case { victim: Part::Destination, step: STEPS[4], moment: Moment::Reply },
    ])
}

#[test]
#[ignore = "takes a quarter of an hour"]
fn a_move_goes_on_after_any_death_at_any_step() -> anyhow::Result<()> {
    let mut cases = Vec::new();
    for step in STEPS {
        for moment in [Moment::Request, Moment::Reply] {
            for victim in [Part::Source, Part::Destination, Part::Driver, Part::All] {
                cases.push(Case { victim, step, moment });
            }
        }
    }
    // To go on where one has failed.
    let first = std::env::var("SHARDMAN_TEST_FIRST").ok().and_then(|first| first.parse().ok());
    go_through(&cases[first.unwrap_or(0)..])
}
