//! Transactions with savepoints over tables with drawn keys, actions and triggers, on a cluster and on a plain server.
//!
//! After each statement the tables must be equal, and so must the calls of triggers, in any order. A second session on
//! another node must see nothing of a transaction before its commit, and all of it afterwards.
//! In `concurrent` it writes, too.

mod concurrent;
mod schema;
mod statements;

use anyhow::Context;

use super::Prng;
use super::grammar::{Comparison, Findings};
use super::shrink::smallest;
use crate::session::{Answer, Session, db_error};
use concurrent::Ending;
use schema::{CONTENTS, FUNCTIONS, TABLES};

/// How often two sessions write at once, for each seed and ending.
const RACES: usize = 5;

/// Sets up the schema of a seed, and compares so many transactions on it. Only the last one is committed.
/// `rivals` are further sessions on the nodes.
pub fn compare(
    on: &Comparison,
    rivals: &[Session],
    seed: u64,
    transactions: usize,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let prng = &mut Prng::new(seed);
    let (definitions, violations) = schema::draw(prng);
    let setup = set_up(on, definitions).with_context(|| format!("could not set up seed {seed}"))?;
    let race = |ending: Ending<'_>, prng: &mut Prng, findings: &mut Findings| {
        let place = || format!("-- seed {seed}\n{setup}");
        match concurrent::race(on, rivals, ending, prng).with_context(place)? {
            Some(shown) => findings.report(&(place() + &shown)),
            None => findings.agreed += 1,
        }
        anyhow::Ok(())
    };
    (0..RACES).try_for_each(|_| race(Ending::Rollback, prng, findings))?;
    for left in (0..transactions).rev() {
        let node = prng.below(on.nodes.len());
        let script = statements::transaction(prng);
        let Some(shown) = difference(on, node, &script, left == 0)? else {
            findings.agreed += script.len();
            continue;
        };
        let shorter = |script: &Vec<String>| {
            (0..script.len()).map(|at| [&script[..at], &script[at + 1..]].concat()).collect()
        };
        let (script, shown) =
            smallest(script, shown, shorter, |it| difference(on, node, it, false))?;
        let script = script.join(";\n");
        findings.report(&format!(
            "-- seed {seed}, node {}\n{setup}-- statements\n{script};\n{shown}",
            node + 1
        ));
    }
    (0..RACES).try_for_each(|_| race(Ending::Commit { violations: &violations }, prng, findings))
}

/// Returns the script that has created the tables on the cluster.
fn set_up(on: &Comparison, definitions: Vec<(String, String)>) -> anyhow::Result<String> {
    let clear = format!("DROP TABLE IF EXISTS {}, trail CASCADE; {FUNCTIONS}", TABLES.join(", "));
    for session in on.nodes.iter().chain([&on.plain]) {
        session.run("RESET ALL; SET statement_timeout = '60s'; SET jit = off")?;
    }
    on.plain.run(&clear)?;
    on.nodes[0]
        .run(&format!("SET shardman.broadcast_ddl = on; {clear}; RESET shardman.broadcast_ddl"))?;
    let mut script = String::new();
    for (sql, options) in definitions {
        on.plain.run(&sql)?;
        on.nodes[0].run(&format!("{sql}{options}"))?;
        script += &format!("{sql}{options};\n");
    }
    Ok(script)
}

/// Runs a transaction on both sides, and describes the first difference.
fn difference(
    on: &Comparison,
    node: usize,
    script: &[String],
    commits: bool,
) -> anyhow::Result<Option<String>> {
    let (writer, observer) = (&on.nodes[node], &on.nodes[(node + 1) % on.nodes.len()]);
    let on_both = |sql: &str| anyhow::Ok([outcome(writer, sql)?, outcome(&on.plain, sql)?]);
    let before = outcome(&on.plain, CONTENTS)?;
    let run = |sql: &str| writer.run(sql).and_then(|()| on.plain.run(sql));
    run("BEGIN; SAVEPOINT s")?;
    let mut found = None;
    for statement in script {
        let outcomes = on_both(&format!("{statement}; {CONTENTS}"))?;
        let [_, expected] = &outcomes;
        anyhow::ensure!(
            !expected.as_ref().is_err_and(|it| it.0.starts_with("42")),
            "{statement}: {expected:?}"
        );
        if expected.is_err() {
            run("ROLLBACK TO s")?;
        }
        found = describe(outcomes);
        if found.is_some() {
            break;
        }
    }
    found = found.or(describe([outcome(observer, CONTENTS)?, before]));
    let ended = on_both(if commits && found.is_none() { "COMMIT" } else { "ROLLBACK" })?;
    let after = [outcome(observer, CONTENTS)?, outcome(&on.plain, CONTENTS)?];
    Ok(found.or(describe(ended)).or(describe(after)))
}

/// The sorted answer, or a SQLSTATE and a message.
type Outcome = Result<Answer, (String, String)>;

fn outcome(session: &Session, sql: &str) -> anyhow::Result<Outcome> {
    match session.answer(sql) {
        Ok(mut answer) => {
            answer.rows.sort();
            Ok(Ok(answer))
        }
        Err(error) => match db_error(&error) {
            Some(report) => Ok(Err((report.code().code().to_owned(), report.message().to_owned()))),
            None => Err(error),
        },
    }
}

/// What only the cluster or only the plain server has; `None` if they agree.
fn describe([found, expected]: [Outcome; 2]) -> Option<String> {
    // Which of several violations a statement meets first is open.
    let is_violation = |code: &str| code.starts_with("23") || code == "21000";
    let own = |one: &Outcome, other: &Outcome| match (one, other) {
        (Ok(one), Ok(other)) => {
            let rows = one.rows.iter().filter(|row| !other.rows.contains(row));
            format!("counts {:?}, rows {:?}", one.counts, Vec::from_iter(rows.flatten().flatten()))
        }
        (Ok(_), Err(_)) => "no error".to_owned(),
        (Err((code, message)), _) => format!("{code} {message}"),
    };
    let agree = match (&found, &expected) {
        (Err((found, _)), Err((expected, _))) => {
            found == expected || is_violation(found) && is_violation(expected)
        }
        _ => found == expected,
    };
    (!agree).then(|| {
        format!("-- cluster: {}\n-- plain: {}", own(&found, &expected), own(&expected, &found))
    })
}
