//! What encryption and global statement snapshots cost: the same statements with and without them.

use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use bench::{HEAD, print, rate};
use regress::TestCluster;
use regress::certificates::Authority;

const ROWS: u32 = 100_000;

/// The length of the measurement.
#[derive(clap::Args)]
pub struct Options {
    /// Seconds of each run of pgbench
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    /// How often each statement is measured
    #[arg(long, default_value_t = 3)]
    repetitions: usize,
}

/// Prints the cost of `shardman.global_statement_snapshot`.
pub fn snapshots(options: &Options) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    fill(&cluster, 24)?;
    cluster.superuser(1)?.run("CREATE INDEX ON t (v); ANALYZE t")?;
    let rate = |value| {
        let setting = format!("-c shardman.global_statement_snapshot={value}");
        rate(&cluster, "SELECT count(*) FROM t WHERE v = :id", &setting, ROWS / 10, options.seconds)
    };
    println!("{HEAD}");
    let ratios = (0..options.repetitions).map(|_| Ok(rate("on")? / rate("off")?));
    print("10 rows on any nodes by an index, on / off", ratios)
}

/// Prints the cost of TLS between nodes.
pub fn encryption(options: &Options) -> anyhow::Result<()> {
    let (with, without) = (TestCluster::up(3)?, TestCluster::up(3)?);
    let authority = Authority::new()?;
    // Node 1 gets no certificate, so that its clients do not encrypt.
    for node in [2, 3] {
        let session = with.superuser(node)?;
        authority.certify(Path::new(&session.value("SHOW data_directory")?), "127.0.0.1")?;
        session.run("ALTER SYSTEM SET ssl = on")?;
        session.run("SELECT pg_reload_conf()")?;
    }
    for cluster in [&with, &without] {
        fill(cluster, 3)?;
        cluster.superuser(1)?.run("SELECT shardman.wait_cmd(shardman.drain_node(1))")?;
    }
    let reader = with.superuser(1)?;
    reader.run("SELECT count(*) FROM t")?;
    let encrypted = "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)
                     WHERE usename = 'shardman_node' AND ssl";
    ensure!(with.superuser(2)?.integer(encrypted)? > 0, "the nodes do not encrypt");

    println!("{HEAD}");
    for (what, statement) in [
        ("point SELECT", "SELECT v FROM t WHERE id = :id"),
        ("UPDATE of one row", "UPDATE t SET v = v + 1 WHERE id = :id"),
    ] {
        let rate = |cluster| rate(cluster, statement, "", ROWS, options.seconds);
        let ratios = (0..options.repetitions).map(|_| Ok(rate(&with)? / rate(&without)?));
        print(&format!("{what}, throughput with TLS / without"), ratios)?;
    }
    let ratios = (0..options.repetitions).map(|_| Ok(fetch(&with)? / fetch(&without)?));
    print(&format!("{ROWS} rows to the client's node, time with TLS / without"), ratios)
}

fn fill(cluster: &TestCluster, partitions: u32) -> anyhow::Result<()> {
    cluster.superuser(1)?.run(&format!(
        "CREATE TABLE t (id bigint PRIMARY KEY, v integer, note text)
             WITH (distributed_by = 'id', num_parts = {partitions});
         INSERT INTO t SELECT i, i / 10, md5(i::text) FROM generate_series(1, {ROWS}) AS i"
    ))
}

/// Seconds that node 1 takes to fetch all rows, in a session that is already connected to the others.
fn fetch(cluster: &TestCluster) -> anyhow::Result<f64> {
    let (session, sql) = (cluster.superuser(1)?, "EXPLAIN (ANALYZE, TIMING off) TABLE t");
    session.run(sql)?;
    let begun = Instant::now();
    session.run(sql)?;
    Ok(begun.elapsed().as_secs_f64())
}
