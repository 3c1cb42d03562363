//! How far statements are that take a while.

use std::thread;
use std::time::Duration;

use anyhow::ensure;
use regress::{TestCluster, eventually};

const BOUND: Duration = Duration::from_secs(60);

/// Rows beyond 15000 wait for whoever holds the advisory lock 7.
const SLOW_TABLE: &str = "\
CREATE TABLE slow (id int PRIMARY KEY, filler text,
                   CHECK (id <= 15000 OR pg_advisory_xact_lock_shared(7) IS NOT NULL));
INSERT INTO slow SELECT g, repeat('x', 1000) FROM generate_series(1, 20000) g";

/// Part of the bytes, and of the rows, that another node sees.
const HALFWAY: &str = "\
SELECT count(*) FROM shardman.gv_stat_progress_copy
WHERE node_id = 1 AND relation = 'public.slow' AND tuples_processed BETWEEN 1 AND 19999
      AND bytes_processed BETWEEN 1 AND bytes_total - 1";

#[test]
fn all_nodes_see_how_far_a_table_is_distributed() -> anyhow::Result<()> {
    halfway_through("SELECT shardman.distribute_table('slow', 'id')")
}

#[test]
fn all_nodes_see_how_far_a_table_is_replicated() -> anyhow::Result<()> {
    halfway_through("SELECT shardman.replicate_table('slow')")
}

fn halfway_through(statement: &str) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(2)?);
    one.run(SLOW_TABLE)?;
    let holders = [cluster.session(1)?, cluster.session(2)?];
    for holder in &holders {
        holder.run("SELECT pg_advisory_lock(7)")?;
    }
    thread::scope(|scope| {
        let running = scope.spawn(|| one.run(statement));
        let seen = eventually("half of it is shown", BOUND, || {
            ensure!(!running.is_finished(), "the statement has ended");
            Ok((admin.integer(HALFWAY)? == 1).then_some(()))
        });
        for holder in &holders {
            holder.run("SELECT pg_advisory_unlock(7)")?;
        }
        running.join().map_err(|_| anyhow::anyhow!("the session panicked"))??;
        seen
    })?;
    assert_eq!(two.integer("SELECT count(*) FROM slow")?, 20_000);
    assert_eq!(admin.integer("SELECT count(*) FROM shardman.gv_stat_progress_copy")?, 0);
    Ok(())
}

#[test]
fn progress_of_postgresql_is_shown_of_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.superuser(2)?);
    one.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2)")?;
    for view in ["analyze", "basebackup", "cluster", "create_index", "vacuum"] {
        let none = format!("SELECT count(*) FROM shardman.gv_stat_progress_{view}");
        // Autovacuum may be at work.
        if two.integer(&none)? > 0 {
            eventually(&none, BOUND, || Ok((two.integer(&none)? == 0).then_some(())))?;
        }
    }
    // An index that is built without locks waits for those who write the table.
    one.run("CREATE TABLE here (id int)")?;
    let writer = cluster.session(1)?;
    writer.run("BEGIN; INSERT INTO here VALUES (1)")?;
    thread::scope(|scope| {
        let building = scope.spawn(|| one.run("CREATE INDEX CONCURRENTLY ON here (id)"));
        let seen = eventually("the index is shown", BOUND, || {
            let shown = "SELECT count(*) FROM shardman.gv_stat_progress_create_index
                         WHERE node_id = 1 AND relation = 'public.here' AND phase ~ 'waiting for writers'";
            Ok((two.integer(shown)? == 1).then_some(()))
        });
        writer.run("COMMIT")?;
        building.join().map_err(|_| anyhow::anyhow!("the session panicked"))??;
        seen
    })
}

#[test]
fn commands_say_on_a_terminal_how_far_they_are() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 3000)",
    )?;
    let connstr = cluster.superuser_connstr(1);
    let path = |name| cluster.dir().join(name).display().to_string();
    let (saved, dumped) = (path("saved"), path("dump.sql"));
    for (command, option, file, expected) in [
        ("backup", "--to", &saved, "copying 2 nodes: 100 % of "),
        ("dump", "--file", &dumped, "dumping: "),
    ] {
        let written = cluster.ctl_on_terminal(&[command, "--connstr", &connstr, option, file])?;
        // The last state of the line that is written over.
        let line =
            written.lines().find_map(|line| line.rsplit('\r').find(|it| it.contains(expected)));
        ensure!(line.is_some(), "{command}: {written}");
        // A script that reads JSON is not bothered.
        std::fs::rename(file, format!("{file}.old"))?;
        let output = cluster.ctl_output(&[command, "--connstr", &connstr, option, file])?;
        ensure!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
    Ok(())
}
