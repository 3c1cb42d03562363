//! Generated statements over generated tables: a cluster and one PostgreSQL
//! give the same rows and the same errors.
//!
//! `SHARDMAN_RANDOM_SEED=n` runs that seed alone.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::random::grammar::{Comparison, Coverage, Findings, OTHER_ROLE, SUPERUSER_OBJECTS};
use regress::random::{constraints, explore, explore_foreign};
use regress::{ORDINARY_ROLE, Session, Shape, TestCluster};

use crate::privileges::administer;
use crate::twins::cluster_and_plain;

const STATEMENTS_PER_SEED: usize = 60;
/// The seeds of every run, and how long they may take; the first of them run however
/// busy the machine is.
const FIXED: std::ops::Range<u64> = 1..25;
const FIXED_BOUND: Duration = Duration::from_secs(60);
const AT_LEAST: std::ops::Range<u64> = 1..11;
/// For the long test; `SHARDMAN_RANDOM_SECONDS` says otherwise.
const LONG_SECONDS: u64 = 3600;
/// Statements of the grammar for each seed of the long test. Setting up a layout takes as long as many of them.
const LONG_STATEMENTS: usize = 2000;

fn number(name: &str) -> anyhow::Result<Option<u64>> {
    let Ok(text) = std::env::var(name) else { return Ok(None) };
    Ok(Some(text.parse().with_context(|| format!("{name} is no number: {text}"))?))
}

#[test]
fn generated_statements_mean_the_same_on_a_cluster() -> anyhow::Result<()> {
    let seeds = match number("SHARDMAN_RANDOM_SEED")? {
        Some(seed) => seed..seed + 1,
        None => FIXED,
    };
    let (cluster, plain) = cluster_and_plain()?;
    let start = Instant::now();
    explore(&cluster, &plain, seeds.start, STATEMENTS_PER_SEED, |seed| {
        seeds.contains(&seed) && (AT_LEAST.contains(&seed) || start.elapsed() < FIXED_BOUND)
    })
}

/// The first server has the extension, the second knows nothing of it.
fn strangers() -> anyhow::Result<TestCluster> {
    let servers = TestCluster::start(&Shape { nodes: 2, is_plain: true, config: &[] })?;
    servers.superuser(1)?.run("ALTER SYSTEM SET shared_preload_libraries = 'shardman'")?;
    servers.on_node("stop", 1)?;
    servers.on_node("start", 1)?;
    Ok(servers)
}

#[test]
fn generated_queries_mean_the_same_on_foreign_tables() -> anyhow::Result<()> {
    let seeds = match number("SHARDMAN_RANDOM_SEED")? {
        Some(seed) => seed..seed + 1,
        None => FIXED,
    };
    let servers = strangers()?;
    let start = Instant::now();
    explore_foreign(&servers, seeds.start, STATEMENTS_PER_SEED, |seed| {
        seeds.contains(&seed) && (AT_LEAST.contains(&seed) || start.elapsed() < FIXED_BOUND / 2)
    })
}

#[test]
#[ignore = "takes an hour: other seeds each time"]
fn more_generated_queries_mean_the_same_on_foreign_tables() -> anyhow::Result<()> {
    let bound = Duration::from_secs(number("SHARDMAN_RANDOM_SECONDS")?.unwrap_or(LONG_SECONDS));
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let servers = strangers()?;
    let start = Instant::now();
    explore_foreign(&servers, now.as_secs() * 1000, STATEMENTS_PER_SEED, |_| {
        start.elapsed() < bound
    })
}

#[test]
#[ignore = "takes an hour: other seeds each time"]
fn more_generated_statements_mean_the_same_on_a_cluster() -> anyhow::Result<()> {
    let bound = Duration::from_secs(number("SHARDMAN_RANDOM_SECONDS")?.unwrap_or(LONG_SECONDS));
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let (cluster, plain) = cluster_and_plain()?;
    let start = Instant::now();
    explore(&cluster, &plain, now.as_secs() * 1000, STATEMENTS_PER_SEED, |_| {
        start.elapsed() < bound
    })
}

/// Compares so many statements of the grammar for each seed, and prints what they have reached.
fn compare_grammar(seeds: impl Iterator<Item = u64>, statements: usize) -> anyhow::Result<()> {
    let (cluster, plain) = cluster_and_plain()?;
    for (servers, managed) in [(&cluster, "IN ROLE global"), (&plain, "")] {
        administer(servers, &format!("CREATE ROLE {OTHER_ROLE} {managed} ROLE {ORDINARY_ROLE}"))?;
        for node in 1..=servers.count()? {
            servers.superuser(node)?.run(SUPERUSER_OBJECTS)?;
        }
    }
    let on = Comparison { nodes: sessions(&cluster)?, plain: plain.session(1)? };
    on.prepare()?;
    let mut coverage = Coverage::of_planners()?;
    let compared =
        compare(seeds, |seed, findings| on.run(seed, statements, findings, &mut coverage));
    println!("{coverage}");
    compared
}

/// Compares 12 transactions over tables with constraints and triggers for each seed.
fn compare_constraints(seeds: impl Iterator<Item = u64>) -> anyhow::Result<()> {
    let (cluster, plain) = cluster_and_plain()?;
    let on = Comparison { nodes: sessions(&cluster)?, plain: plain.session(1)? };
    let rivals = sessions(&cluster)?;
    compare(seeds, |seed, findings| constraints::compare(&on, &rivals, seed, 12, findings))
}

fn sessions(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    (1..=cluster.count()?).map(|node| cluster.session(node)).collect()
}

fn compare(
    mut seeds: impl Iterator<Item = u64>,
    mut run: impl FnMut(u64, &mut Findings) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    let done = seeds.try_for_each(|seed| run(seed, &mut findings));
    println!("{findings}");
    done?;
    ensure!(findings.different == 0, "{} statements differ", findings.different);
    let unanswered = findings.invalid + findings.refused.values().sum::<usize>();
    ensure!(findings.agreed > 5 * unanswered, "too few statements were compared");
    Ok(())
}

#[test]
fn statements_of_the_grammar_mean_the_same_on_a_cluster() -> anyhow::Result<()> {
    match number("SHARDMAN_RANDOM_SEED")? {
        Some(seed) => compare_grammar(seed..seed + 1, LONG_STATEMENTS),
        None => compare_grammar(AT_LEAST, 150),
    }
}

#[test]
#[ignore = "takes an hour: other seeds each time"]
fn more_statements_of_the_grammar_mean_the_same_on_a_cluster() -> anyhow::Result<()> {
    compare_grammar(new_seeds()?, LONG_STATEMENTS)
}

#[test]
fn constraints_and_triggers_mean_the_same_on_a_cluster() -> anyhow::Result<()> {
    compare_constraints(number("SHARDMAN_RANDOM_SEED")?.map_or(AT_LEAST, |seed| seed..seed + 1))
}

#[test]
#[ignore = "takes an hour: other seeds each time"]
fn more_constraints_and_triggers_mean_the_same_on_a_cluster() -> anyhow::Result<()> {
    compare_constraints(new_seeds()?)
}

/// Seeds that no earlier run has had, until the time is up.
fn new_seeds() -> anyhow::Result<impl Iterator<Item = u64>> {
    let bound = Duration::from_secs(number("SHARDMAN_RANDOM_SECONDS")?.unwrap_or(LONG_SECONDS));
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let start = Instant::now();
    Ok((now.as_secs() * 1000..).take_while(move |_| start.elapsed() < bound))
}

#[test]
fn a_union_of_foreign_tables_is_sorted_by_a_constant_of_its_arms() -> anyhow::Result<()> {
    let servers = strangers()?;
    let (front, behind) = (servers.superuser(1)?, servers.superuser(2)?);
    behind.run("CREATE TABLE t AS SELECT n AS id, -n AS v FROM generate_series(1, 900) AS n")?;
    front.run(&format!(
        "CREATE EXTENSION shardman;
         CREATE SERVER far FOREIGN DATA WRAPPER shardman_fdw OPTIONS (host '127.0.0.1', port '{}', dbname 'postgres');
         CREATE USER MAPPING FOR CURRENT_USER SERVER far;
         CREATE FOREIGN TABLE t (id int, v int) SERVER far; SET enable_sort = off",
        servers.port(2)
    ))?;
    for (first, second) in [("1", "2"), ("false", "true")] {
        let query = format!(
            "SELECT id, v, {first} FROM t UNION ALL SELECT id, v, {second} FROM t ORDER BY 3, 2 LIMIT 2"
        );
        assert_eq!(front.rows(&query)?, behind.rows(&query)?, "{query}");
    }
    Ok(())
}
