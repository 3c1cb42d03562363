//! `wait_cmd()` never waits for a job that waits for its caller.

use std::time::Duration;

use anyhow::ensure;
use regress::{Session, TestCluster, eventually, jobs};

const BOUND: Duration = Duration::from_secs(60);

/// Two nodes, each with a partition of `t`, and a superuser's session on the first.
fn set() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::up(2)?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 2)")?;
    admin.run("INSERT INTO t SELECT generate_series(1, 30); SET statement_timeout = '30s'")?;
    Ok((cluster, admin))
}

/// Runs `first` and waits for `job` in one transaction, which must fail with this in its detail.
fn is_refused(session: &Session, first: &str, job: &str, why: &str) -> anyhow::Result<()> {
    let sql = format!("DO $$ BEGIN {first}; PERFORM shardman.wait_cmd({job}); END $$");
    let error = session.failure(&sql)?;
    ensure!(error.code().code() == "25001", "{sql}: {error:?}");
    ensure!(error.detail().is_some_and(|it| it.contains(why)), "{sql}: {error:?}");
    Ok(())
}

#[test]
fn a_node_is_drained_and_removed_without_a_transaction_id() -> anyhow::Result<()> {
    let (_cluster, admin) = set()?;
    assert_eq!(admin.value("SELECT shardman.wait_cmd(shardman.drain_node(1))")?, "success");
    for call in ["drain_node(2)", "rm_node(2)"] {
        let sql = format!(
            "SELECT shardman.wait_cmd(shardman.{call}) || coalesce(pg_current_xact_id_if_assigned()::text, '')"
        );
        assert_eq!(admin.value(&sql)?, "success", "{call}");
    }
    assert_eq!(admin.integer("SELECT count(*) FROM t")?, 30);
    Ok(())
}

#[test]
fn a_transaction_that_a_move_waits_for_cannot_wait_for_it() -> anyhow::Result<()> {
    let (cluster, admin) = set()?;
    admin.run("CREATE TABLE other (id int) WITH (distributed_by = 'id', num_parts = 1)")?;
    admin.run("CREATE TEMPORARY TABLE noted (n int)")?;
    let move_to = |node: i32| {
        format!(
            "(SELECT shardman.move_part(part_name, {node}) FROM shardman.parts WHERE rel = 't'::regclass AND pnum = 0)"
        )
    };
    let note = "INSERT INTO noted VALUES (1)";
    for (first, job, why) in [
        (note, "shardman.drain_node(1)", "written on node 1"),
        ("INSERT INTO other VALUES (0)", &move_to(1), "written on node 2"),
        ("PERFORM FROM t", &move_to(2), "lock on table"),
    ] {
        is_refused(&admin, first, job, why)?;
        let submitted = admin.rows("SELECT id FROM shardman.cmd_log")?;
        for job in submitted.into_iter().flatten().flatten() {
            jobs::succeeded(&cluster, job.parse()?)?;
        }
    }
    // A move from another node does not wait for what was written here.
    admin.run(&format!(
        "DO $$ BEGIN {note}; ASSERT shardman.wait_cmd(shardman.drain_node(2)) = 'success'; END $$"
    ))?;
    assert_eq!(admin.integer("SELECT count(*) FROM t")?, 30);
    Ok(())
}

#[test]
fn a_reader_on_a_third_node_cannot_wait_for_a_move_of_its_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(3)?;
    admin.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    admin.run("INSERT INTO t SELECT generate_series(1, 30); SET statement_timeout = '30s'")?;
    let job = "(SELECT shardman.move_part(part_name, 2) FROM shardman.parts WHERE node_id = 1)";
    is_refused(&admin, "PERFORM FROM t", job, "lock on table")?;
    jobs::succeeded(&cluster, 1)?;
    Ok(())
}

#[test]
fn a_schema_is_moved_away_from_the_node_that_waits_for_it() -> anyhow::Result<()> {
    let (_cluster, admin) = set()?;
    admin.run("CREATE SCHEMA tenant CREATE TABLE bill (id int PRIMARY KEY)")?;
    admin.run("SELECT shardman.distribute_schema('tenant', node => 1)")?;
    assert_eq!(
        admin.value("SELECT shardman.wait_cmd(shardman.move_schema('tenant', 2))")?,
        "success"
    );
    Ok(())
}

#[test]
fn index_builds_do_not_pass_a_writer_that_waits_for_a_job() -> anyhow::Result<()> {
    let (cluster, admin) = set()?;
    let open = || cluster.superuser(1);
    let (obstacle, builder, writer, local_builder) = (open()?, open()?, open()?, open()?);
    let until =
        |sql: &str| eventually(sql, BOUND, || Ok((!admin.rows(sql)?.is_empty()).then_some(())));
    admin.run("CREATE TABLE plain (v int)")?;
    obstacle.run("BEGIN; UPDATE t SET v = 0")?;
    writer.run("SET statement_timeout = '30s'")?;
    let waited = std::thread::scope(|scope| {
        let building = scope.spawn(move || builder.run("CREATE INDEX CONCURRENTLY ON t (v)"));
        until("SELECT 1 FROM pg_locks WHERE locktype = 'virtualxid' AND NOT granted")?;
        let insert = "INSERT INTO plain VALUES (7)";
        let writing = scope.spawn(move || is_refused(&writer, insert, "1", "written on node 1"));
        until(
            "SELECT 1 FROM pg_stat_activity
             WHERE query LIKE 'DO %' AND wait_event_type = 'Extension' AND backend_xid IS NOT NULL",
        )?;
        let local =
            scope.spawn(move || local_builder.run("CREATE INDEX CONCURRENTLY ON plain (v)"));
        // It has read the table for the last time.
        until(
            "SELECT 1 FROM pg_index WHERE indrelid = 'plain'::regclass AND indisvalid
             UNION ALL SELECT 1 FROM pg_stat_progress_create_index
                       WHERE relid = 'plain'::regclass AND phase = 'waiting for old snapshots'",
        )?;
        obstacle.run("COMMIT")?;
        building.join().expect("no panic")?;
        local.join().expect("no panic")?;
        anyhow::Ok(writing.join().expect("no panic"))
    })?;
    let in_table = admin.integer("SELECT count(v) FROM plain WHERE v + 0 = 7")?;
    admin.run("SET enable_seqscan = off")?;
    let in_index = admin.integer("SELECT count(*) FROM plain WHERE v = 7")?;
    ensure!(in_index == in_table, "the index has {in_index} of {in_table} rows");
    waited
}

#[test]
fn an_index_build_goes_on_waiting_for_a_writer_that_has_waited_for_a_job() -> anyhow::Result<()> {
    let (cluster, admin) = set()?;
    let (writer, builder) = (cluster.superuser(1)?, cluster.superuser(1)?);
    let until =
        |sql: &str| eventually(sql, BOUND, || Ok((!admin.rows(sql)?.is_empty()).then_some(())));
    let job = admin.integer("SELECT shardman.rebalance()")?;
    admin.run(&format!("SELECT shardman.wait_cmd({job})"))?;
    admin.run("CREATE TABLE plain (v int); SELECT pg_advisory_lock(1), pg_advisory_lock(2)")?;
    let block = format!(
        "DO $$ BEGIN
             INSERT INTO plain VALUES (7);
             PERFORM pg_advisory_lock(1); PERFORM shardman.wait_cmd({job}); PERFORM pg_advisory_lock(2);
         END $$"
    );
    let waits = "SELECT 1 FROM pg_locks WHERE NOT granted AND";
    let phase = std::thread::scope(|scope| {
        let writing = scope.spawn(move || writer.run(&block));
        until(&format!("{waits} objid = 1"))?;
        let building = scope.spawn(move || builder.run("CREATE INDEX CONCURRENTLY ON plain (v)"));
        until(&format!("{waits} locktype = 'virtualxid'"))?;
        admin.run("SELECT pg_advisory_unlock(1)")?;
        until(&format!("{waits} objid = 2"))?;
        until(&format!("{waits} locktype = 'virtualxid'"))?;
        let phase = admin.value("SELECT phase FROM pg_stat_progress_create_index")?;
        admin.run("SELECT pg_advisory_unlock(2)")?;
        writing.join().expect("no panic")?;
        building.join().expect("no panic")?;
        anyhow::Ok(phase)
    })?;
    assert_eq!(phase, "waiting for writers before build");
    Ok(())
}
