//! The memory of a process that transfers rows does not grow with their size.

use std::time::Duration;

use anyhow::{Context, ensure};
use regress::{Session, TestCluster, eventually, jobs};

/// Rows that are small on disk, and so in shared buffers, but take [`KILOBYTES`] when they are sent.
const INSERT: &str = "INSERT INTO t SELECT i, repeat('x', 4096) FROM generate_series(1, 6000) AS i";
const KILOBYTES: i64 = 24_000;

/// The largest resident size that a process has had, in kilobytes.
fn peak_memory(pid: i64) -> anyhow::Result<i64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no size")?;
    Ok(size.trim_end_matches("kB").trim().parse()?)
}

fn wait_until_applied(destination: &Session, position: &str) -> anyhow::Result<()> {
    let query = format!("SELECT count(*) FROM shardman.move WHERE applied >= '{position}'");
    eventually(&query, Duration::from_secs(100), || {
        Ok((destination.integer(&query)? == 1).then_some(()))
    })
}

#[test]
fn a_move_applies_a_transaction_without_holding_it_in_memory() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k int PRIMARY KEY, v text) WITH (distributed_by = 'k', num_parts = 1)",
    )?;
    let part = "FROM shardman.parts WHERE rel = 't'::regclass";
    let node = u16::try_from(session.integer(&format!("SELECT node_id {part}"))?)?;
    let (source, destination) = (cluster.superuser(node)?, cluster.superuser(3 - node)?);
    // The lock holds off the cutover.
    let reader = cluster.session(node)?;
    reader.run("BEGIN; LOCK ONLY t IN ACCESS SHARE MODE")?;
    let job =
        source.integer(&format!("SELECT shardman.move_part(part_name, 3 - node_id) {part}"))?;
    wait_until_applied(&destination, "0/0")?;
    let mover = destination
        .integer("SELECT pid FROM pg_stat_activity WHERE query ~ '^SELECT shardman.move_work'")?;
    let before = peak_memory(mover)?;
    source.run(INSERT)?;
    wait_until_applied(&destination, &source.value("SELECT pg_current_wal_insert_lsn()::text")?)?;
    let growth = peak_memory(mover)? - before;
    ensure!(growth < KILOBYTES, "the destination's process has grown by {growth} kB");
    reader.run("COMMIT")?;
    jobs::succeeded(&cluster, job)?;
    assert_eq!(session.integer("SELECT sum(length(v)) / 1024 FROM t")?, KILOBYTES);
    Ok(())
}

#[test]
fn rows_for_a_returning_node_are_not_held_in_memory() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let writer = cluster.superuser(1)?;
    writer.run("CREATE TABLE t (k int PRIMARY KEY, v text) WITH (replicated)")?;
    writer.run(INSERT)?;
    let id = writer
        .integer("SELECT table_id FROM shardman.replicated_table WHERE rel = 't'::regclass")?;
    let session = cluster.superuser(1)?;
    let keys =
        session.value(&format!("SELECT array_agg(image)::text FROM shardman.row_hashes({id})"))?;
    let pid = session.integer("SELECT pg_backend_pid()")?;
    let before = peak_memory(pid)?;
    let sent = session.integer(&format!(
        "SELECT sum(length(batch)) / 1024 FROM (SELECT shardman.row_images({id}, '{keys}')) AS s (batch)"
    ))?;
    let growth = peak_memory(pid)? - before;
    ensure!(sent >= KILOBYTES, "only {sent} kB were sent");
    ensure!(growth < KILOBYTES * 2 / 3, "the sending process has grown by {growth} kB");
    Ok(())
}

#[test]
fn rows_without_a_key_are_compared_without_being_held_in_memory() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let writer = cluster.superuser(1)?;
    writer.run("CREATE TABLE t (k int, v text) WITH (replicated)")?;
    writer.run(&format!("{INSERT}; INSERT INTO t SELECT * FROM t WHERE k <= 5"))?;
    let session = cluster.superuser(1)?;
    let id = session.integer("SELECT table_id FROM shardman.replicated_table")?;
    let pid = session.integer("SELECT pg_backend_pid()")?;
    session.run("SET work_mem = '1MB'; SELECT count(*) FROM t")?;
    let before = peak_memory(pid)?;
    let rows =
        format!("SELECT (count(*), sum(hash), min(length(key))) FROM shardman.row_hashes({id})");
    assert_eq!(session.value(&rows)?, "(6000,6005,4099)");
    let growth = peak_memory(pid)? - before;
    ensure!(growth < KILOBYTES * 2 / 3, "the comparing process has grown by {growth} kB");
    Ok(())
}
