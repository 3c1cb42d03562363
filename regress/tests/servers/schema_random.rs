//! Generated schema changes of all kinds of objects: after each all nodes agree, or it was refused.
//!
//! `SHARDMAN_RANDOM_SEED=n` runs that seed alone, `SHARDMAN_RANDOM_SECONDS=n` makes the long run one of n seconds.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::random::{BROADCAST_OBJECTS, Prng, STAGE, SchemaChange, draw_schema_change};
use regress::{Session, TestCluster, db_error, eventually};

use crate::privileges::superusers;

const STATEMENTS: usize = 60;
const SESSIONS: u16 = 6;
const STATEMENTS_EACH: usize = 8;
/// Of the long run, unless `SHARDMAN_RANDOM_SECONDS` says otherwise.
const LONG: u64 = 600;
const BOUND: Duration = Duration::from_secs(60);

/// Runs a statement. Whether it succeeded; an error if the server broke.
fn run(session: &Session, change: &SchemaChange) -> anyhow::Result<bool> {
    let setting = if change.is_broadcast { "on" } else { "off" };
    session.run(&format!("SET shardman.broadcast_ddl = {setting}"))?;
    let Err(error) = session.run(&change.sql) else { return Ok(true) };
    let code = db_error(&error).map(|error| error.code().code().to_owned());
    let code = code.with_context(|| format!("{error:#}: {}", change.sql))?;
    // As in PostgreSQL, when two change one object that needs no line.
    let is_ordinary = !code.starts_with("XX") || format!("{error:#}").contains("concurrently");
    ensure!(is_ordinary, "{error:#}: {}", change.sql);
    Ok(false)
}

/// Makes what statements name and is not there.
fn set_stage(session: &Session) -> anyhow::Result<()> {
    STAGE.iter().try_for_each(|sql| {
        run(session, &SchemaChange { is_broadcast: true, sql: (*sql).to_owned() }).map(drop)
    })
}

fn agree(nodes: &[Session]) -> anyhow::Result<()> {
    for what in ["SELECT shardman.schema_digest()", BROADCAST_OBJECTS] {
        let answers = nodes.iter().map(|node| node.value(what));
        let answers = answers.collect::<Result<Vec<_>, _>>()?;
        if answers.iter().any(|answer| *answer != answers[0]) {
            let health = nodes[0].rows("SELECT detail FROM shardman.health() WHERE NOT ok")?;
            anyhow::bail!("nodes differ: {health:?}\n{}", answers.join("\n--\n"));
        }
    }
    Ok(())
}

fn sessions(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    (1..=cluster.count()?).map(|node| cluster.session(node)).collect()
}

#[test]
fn nodes_agree_after_every_change_of_the_schema() -> anyhow::Result<()> {
    let seed = std::env::var("SHARDMAN_RANDOM_SEED").ok().map_or(Ok(1), |seed| seed.parse())?;
    let cluster = TestCluster::up(3)?;
    let nodes = sessions(&cluster)?;
    let superusers = superusers(&cluster)?;
    let (mut prng, mut history, mut succeeded) = (Prng::new(seed), Vec::new(), 0);
    for number in 0..STATEMENTS {
        if number % 10 == 0 {
            set_stage(&nodes[number % nodes.len()])?;
            agree(&superusers)?;
        }
        let (at, change) = (prng.below(nodes.len()), draw_schema_change(&mut prng));
        let done = run(&nodes[at], &change)?;
        history.push(format!("node {}, {done}: {change:?}", at + 1));
        succeeded += usize::from(done);
        agree(&superusers)
            .with_context(|| format!("seed {seed}, after\n{}", history.join("\n")))?;
    }
    ensure!(succeeded * 4 > STATEMENTS, "few statements succeed:\n{}", history.join("\n"));
    side_by_side(&cluster, seed, |number| number < STATEMENTS_EACH)?;
    agree(&superusers)
}

/// Several sessions at once: each statement ends.
fn side_by_side(
    cluster: &TestCluster,
    seed: u64,
    goes_on: impl Fn(usize) -> bool + Sync,
) -> anyhow::Result<()> {
    let goes_on = &goes_on;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..SESSIONS)
            .map(|number| {
                scope.spawn(move || {
                    let session = cluster.session(1 + number % cluster.count()?)?;
                    let mut prng = Prng::new(seed * 1000 + u64::from(number));
                    for statement in (0..).take_while(|statement| goes_on(*statement)) {
                        let change = draw_schema_change(&mut prng);
                        run(&session, &change)
                            .with_context(|| format!("session {number}, {statement}"))?;
                    }
                    anyhow::Ok(())
                })
            })
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread.join().map_err(|_| anyhow::anyhow!("a session panicked"))?
        })
    })
}

#[test]
#[ignore = "takes ten minutes: sessions change the schema while nodes restart"]
fn schema_changes_end_while_nodes_restart() -> anyhow::Result<()> {
    let seconds = std::env::var("SHARDMAN_RANDOM_SECONDS").ok();
    let long = Duration::from_secs(seconds.map_or(Ok(LONG), |seconds| seconds.parse())?);
    let cluster = TestCluster::up(3)?;
    // One server raises these, too, for example when DROP TABLE meets GRANT.
    cluster.tolerate_internal_error("tuple concurrently");
    set_stage(&cluster.session(1)?)?;
    let begun = Instant::now();
    thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            for round in 0.. {
                if begun.elapsed() > long {
                    break;
                }
                let node = 1 + round % 3;
                cluster.on_node(if round % 2 == 0 { "kill" } else { "stop" }, node)?;
                thread::sleep(Duration::from_secs(3));
                cluster.on_node("start", node)?;
                thread::sleep(Duration::from_secs(10));
            }
            anyhow::Ok(())
        });
        let sessions: Vec<_> = (0..16)
            .map(|number| {
                let cluster = &cluster;
                scope.spawn(move || {
                    let mut prng = Prng::new(number);
                    while begun.elapsed() < long {
                        // Refused while a server starts.
                        let Ok(session) = cluster.session(1 + (number % 3) as u16) else {
                            thread::sleep(Duration::from_millis(50));
                            continue;
                        };
                        for _ in 0..20 {
                            let change = draw_schema_change(&mut prng);
                            let started = Instant::now();
                            let done = run(&session, &change);
                            ensure!(started.elapsed() < BOUND, "it hangs: {change:?}: {done:?}");
                            if done.is_err() {
                                break;
                            }
                        }
                    }
                    anyhow::Ok(())
                })
            })
            .collect();
        for thread in sessions.into_iter().chain([restarts]) {
            thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        }
        anyhow::Ok(())
    })?;
    let agreed = eventually("all nodes agree", BOUND, || Ok(agree(&superusers(&cluster)?).ok()));
    agreed.or_else(|_| agree(&superusers(&cluster)?))
}
