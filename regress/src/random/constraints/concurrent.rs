//! A second session writes while the transaction of a first one is open.

use std::thread;
use std::time::Duration;

use super::schema::CONTENTS;
use super::statements::statement;
use super::{Outcome, describe, outcome};
use crate::random::Prng;
use crate::random::grammar::Comparison;
use crate::{Session, eventually};

/// Both sessions use the same step, so that their new keys collide.
const STEP: usize = 1000;
const IS_ANYONE_WAITING: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted";

/// How both transactions end.
#[derive(Clone, Copy)]
pub enum Ending<'a> {
    /// The second session must get what it gets alone on a plain server.
    Rollback,
    /// What the second session gets depends on the order of rows, but the queries `violations` must find nothing.
    Commit { violations: &'a str },
}

/// Runs two transactions. The first ends when the second has finished its statement or waits. Describes a fault.
pub fn race(
    on: &Comparison,
    rivals: &[Session],
    ending: Ending<'_>,
    prng: &mut Prng,
) -> anyhow::Result<Option<String>> {
    let (node, rival_node) = (prng.below(on.nodes.len()), prng.below(rivals.len()));
    let (first, second) = (&on.nodes[node], &rivals[rival_node]);
    let [early, late] = [(); 2].map(|()| {
        format!("BEGIN; SAVEPOINT s; {}; SET CONSTRAINTS ALL IMMEDIATE", statement(prng, STEP))
    });
    let end = match ending {
        Ending::Rollback => *prng.pick(&["ROLLBACK", "ROLLBACK TO s"]),
        Ending::Commit { .. } => "COMMIT",
    };
    let earlier = outcome(first, &early)?;
    if earlier.is_err() {
        first.run("ROLLBACK TO s")?;
    }
    let with_contents = format!("{late}; {CONTENTS}");
    let later = thread::scope(|scope| {
        let running = scope.spawn(|| outcome(second, &with_contents));
        eventually("the second session ends or waits", Duration::from_secs(60), || {
            let waiting = on
                .nodes
                .iter()
                .map(|it| it.integer(IS_ANYONE_WAITING))
                .sum::<anyhow::Result<i64>>()?;
            Ok((waiting > 0 || running.is_finished()).then_some(()))
        })?;
        first.run(end)?;
        running.join().expect("the second session does not panic")
    })?;
    let fault = match ending {
        Ending::Rollback => {
            let expected = outcome(&on.plain, &with_contents)?;
            [first, second, &on.plain].iter().try_for_each(|session| session.run("ROLLBACK"))?;
            describe([later, expected])
        }
        Ending::Commit { violations } => {
            second.run("COMMIT")?;
            let rows = first.rows(violations)?;
            let broken = (!rows.is_empty()).then(|| format!("-- keys are violated by {rows:?}"));
            broken.or(unexpected(earlier)).or(unexpected(later))
        }
    };
    Ok(fault.map(|fault| {
        format!(
            "-- node {}\n{early};\n-- node {}\n{late};\n-- the first: {end}\n{fault}",
            node + 1,
            rival_node + 1
        )
    }))
}

/// Describes an error that is no violation, serialization failure or refusal.
fn unexpected(outcome: Outcome) -> Option<String> {
    let (code, message) = outcome.err()?;
    (!["21", "23", "40001", "0A"].iter().any(|it| code.starts_with(it)))
        .then(|| format!("-- {code} {message}"))
}
