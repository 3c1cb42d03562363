//! What keys between nodes cost, and how long writers wait when a table gets other partitions. Prints a table in
//! Markdown; nothing is asserted.

use std::time::{Duration, Instant};

use bench::{HEAD, print, rate};
use regress::{TestCluster, db_error};

/// Measures three nodes.
#[derive(clap::Args)]
pub struct Options {
    /// Of each table
    #[arg(long, default_value_t = 200_000)]
    rows: u32,
    /// Of each run of pgbench
    #[arg(long, default_value_t = 10)]
    seconds: u32,
    /// How often each is run
    #[arg(long, default_value_t = 3)]
    repetitions: usize,
}

/// A statement, and the two tables for `$t` that are compared.
const STATEMENTS: &[(&str, &str, &str)] = &[
    ("SELECT v FROM $t WHERE code = :id", "keyed", "plain"),
    ("INSERT INTO $t VALUES (:new, :new + 1::bigint)", "keyed", "bare"),
    ("INSERT INTO $t VALUES (:new, :new + 1::bigint) ON CONFLICT DO NOTHING", "keyed", "bare"),
    (
        "INSERT INTO $t SELECT i, i FROM generate_series(:new::bigint, :new::bigint + 999) AS i",
        "keyed",
        "bare",
    ),
    ("UPDATE $t SET v = v + 1 WHERE id = :id", "keyed", "bare"),
    ("INSERT INTO $t VALUES (:new, :id)", "referencing", "bare"),
];

const CHANGES: &[&str] = &[
    "SELECT shardman.distribute_table('t', 'id', 12)",
    "ALTER TABLE t SET (num_parts = 24)",
    "ALTER TABLE t SET (num_parts = 12)",
    "SELECT shardman.split_partition(min(part_name), 2) FROM shardman.parts",
    "CREATE UNIQUE INDEX CONCURRENTLY ON t (code)",
    "SELECT shardman.undistribute_table('t')",
    "SELECT shardman.replicate_table('t')",
];

/// Measures and prints the table.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let Options { rows, seconds, repetitions } = *options;
    let cluster = TestCluster::up(3)?;
    let session = cluster.superuser(1)?;
    let create = |table: &str, code: &str, options: &str| {
        session.run(&format!("CREATE TABLE {table} (id bigint PRIMARY KEY, code bigint {code}, v int DEFAULT 0) {options}"))?;
        session.run(&format!(
            "INSERT INTO {table} SELECT i, i % {rows} + 1 FROM generate_series(1, {rows}) AS i"
        ))
    };
    let sharded = "WITH (distributed_by = 'id', num_parts = 24)";
    create("plain", "UNIQUE", "")?;
    create("bare", "", sharded)?;
    create("keyed", "UNIQUE", sharded)?;
    create("referencing", "REFERENCES keyed", sharded)?;
    println!("{HEAD}");
    for (statement, one, other) in STATEMENTS {
        let rate = |table| rate(&cluster, &statement.replace("$t", table), "", rows, seconds);
        let ratios = (0..repetitions).map(|_| Ok(rate(one)? / rate(other)?));
        print(&format!("`{statement}`, {one} / {other}"), ratios)?;
    }
    session.run("DROP TABLE plain, bare, keyed, referencing")?;

    println!("\n{HEAD}");
    let mut waits = vec![Vec::new(); CHANGES.len()];
    for _ in 0..repetitions {
        create("t", "", "")?;
        for (change, waits) in CHANGES.iter().zip(&mut waits) {
            waits.push(longest_write(&cluster, change, rows)?.as_secs_f64());
        }
        session.run("DROP TABLE t")?;
    }
    CHANGES.iter().zip(waits).try_for_each(|(change, waits)| {
        print(&format!("seconds of the longest write during `{change}`"), waits.into_iter().map(Ok))
    })
}

/// Of a client that updates one row after the other while a statement runs.
fn longest_write(cluster: &TestCluster, change: &str, rows: u32) -> anyhow::Result<Duration> {
    let (asking, writer) = (cluster.superuser(1)?, cluster.superuser(1)?);
    std::thread::scope(|scope| {
        let job = scope.spawn(|| asking.run(change));
        let mut longest = Duration::ZERO;
        for id in (1..=rows).cycle().take_while(|_| !job.is_finished()) {
            let begun = Instant::now();
            while let Err(error) = writer.run(&format!("UPDATE t SET v = v + 1 WHERE id = {id}")) {
                if db_error(&error).is_none_or(|db| db.code().code() != "40001") {
                    return Err(error);
                }
            }
            longest = longest.max(begun.elapsed());
        }
        job.join().expect("the session's thread").map(|()| longest)
    })
}
