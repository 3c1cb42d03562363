//! A statement that comes after the holder of a table's lock sees what that has committed, on all nodes.

use std::time::Duration;

use regress::{Moment, Session, TestCluster, eventually, key_on_node};

use crate::operations::lost_disk::have_replicas;
use crate::waiting::{code_of, pause_worker, until};

const BOUND: Duration = Duration::from_secs(30);
const REFILL: &str = "TRUNCATE t; INSERT INTO t SELECT generate_series(1, 20), 0";
const UPDATE: &str = "UPDATE t SET v = 1 RETURNING id";
const MERGE: &str = "MERGE INTO t USING generate_series(1, 20) AS i ON id = i
    WHEN MATCHED THEN UPDATE SET v = 1 WHEN NOT MATCHED THEN INSERT VALUES (i, 0); TABLE t";

/// Counts the rows of `sql`, and calls `release` once anything waits for a lock on the nodes of the `watchers`.
fn rows_behind(
    (session, sql): (Session, &str),
    watchers: &[Session],
    release: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<usize> {
    let waiters = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND backend_type = 'client backend'";
    std::thread::scope(|scope| {
        let statement = scope.spawn(move || session.rows(sql));
        let waited = eventually(sql, BOUND, || {
            let waiting =
                watchers.iter().map(|it| it.integer(waiters)).sum::<anyhow::Result<i64>>()?;
            // Recovery may commit a prepared part first.
            Ok((waiting > 0 || statement.is_finished()).then_some(()))
        });
        release()?;
        waited?;
        Ok(statement.join().expect("the statement does not panic")?.len())
    })
}

#[test]
fn a_statement_that_waits_for_truncate_sees_the_new_rows() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let watchers = [cluster.superuser(1)?, cluster.superuser(2)?, cluster.superuser(3)?];
    cluster
        .session(1)?
        .run("CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let node_of = |query| cluster.node_with_id(watchers[0].integer(query)?);
    let holder = cluster.session(node_of("SELECT min(node_id) FROM shardman.parts")?)?;
    let with_rows = node_of("SELECT max(node_id) FROM shardman.parts")?;
    let without_rows =
        node_of("SELECT id FROM shardman.node EXCEPT SELECT node_id FROM shardman.parts")?;
    holder.run(REFILL)?;
    let point = format!("SELECT FROM t WHERE id = {}", key_on_node(&cluster, "t", with_rows)?);
    let mut seen = Vec::new();
    for node in [with_rows, without_rows] {
        for sql in [&point, UPDATE, MERGE] {
            holder.run(&format!("BEGIN; {REFILL}"))?;
            seen.push(rows_behind((cluster.session(node)?, sql), &watchers, || {
                holder.run("COMMIT")
            })?);
        }
    }
    assert_eq!(seen, [1, 20, 20, 1, 20, 20]);
    holder.run("CREATE TABLE archive (LIKE t) WITH (replicated)")?;
    let both = (cluster.session(without_rows)?, "TABLE t UNION ALL TABLE archive");
    both.0.run(both.1)?;
    holder.run("BEGIN; INSERT INTO archive TABLE t; TRUNCATE t")?;
    assert_eq!(rows_behind(both, &watchers, || holder.run("COMMIT"))?, 20);
    Ok(())
}

#[test]
fn a_deadlock_of_two_truncates_is_found() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let sessions = [cluster.session(1)?, cluster.session(2)?];
    sessions[0].run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    sessions.iter().try_for_each(|it| it.run("BEGIN; TABLE t"))?;
    let running = sessions.map(|it| std::thread::spawn(move || it.run("TRUNCATE t")));
    let outcomes = running.map(|it| it.join().expect("the statement does not panic"));
    assert!(outcomes.iter().any(|it| code_of(it) == Some("40P01")), "{outcomes:?}");
    Ok(())
}

#[test]
fn lock_table_waits_for_a_writer_of_another_node_without_a_deadlock() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (writer, watcher) = (cluster.session(2)?, cluster.superuser(2)?);
    writer.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let (remote, local) = (key_on_node(&cluster, "t", 1)?, key_on_node(&cluster, "t", 2)?);
    let write = format!("BEGIN; INSERT INTO t VALUES ({local})");
    let lock_row = format!("{write}; COMMIT; BEGIN; SELECT FROM t WHERE id = {local} FOR UPDATE");
    for (mode, beginning) in [
        ("SHARE", &write),
        ("EXCLUSIVE", &write),
        ("EXCLUSIVE", &lock_row),
        ("ACCESS EXCLUSIVE", &write),
    ] {
        writer.run("DELETE FROM t")?;
        writer.run(beginning)?;
        let locker = cluster.session(1)?;
        let locker = std::thread::spawn(move || {
            locker.run(&format!("BEGIN; LOCK t IN {mode} MODE"))?;
            locker.integer("SELECT count(*) FROM t")
        });
        // The first attempts are short, and the last one has no timeout.
        until(
            &watcher,
            "count(*) = 1 FROM pg_locks WHERE relation = 't'::regclass AND waitstart < now() - interval '0.5 s'",
        )?;
        writer.run(&format!("INSERT INTO t VALUES ({remote}); COMMIT"))?;
        assert_eq!(locker.join().expect("the statement does not panic")?, 2, "{mode}");
    }
    Ok(())
}

#[test]
fn a_statement_waits_for_a_holder_that_is_still_prepared_elsewhere() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (two, watchers) = (cluster.session(2)?, [cluster.superuser(3)?]);
    two.run(
        "CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE u WITH (distributed_by = 'id', num_parts = 6) AS SELECT generate_series(1, 20) AS id",
    )?;
    let replace = REFILL.replace("TRUNCATE t", "LOCK t IN EXCLUSIVE MODE; DELETE FROM t");
    let union = "SELECT id FROM u WHERE random() < 0 UNION ALL SELECT id FROM t";
    let swap = "CREATE TABLE n WITH (distributed_by = 'id', num_parts = 3) AS TABLE t; DROP TABLE t; ALTER TABLE n RENAME TO t";
    let mut seen = Vec::new();
    for (change, sql) in [(REFILL, MERGE), (REFILL, union), (&replace, UPDATE), (swap, UPDATE)] {
        let session = cluster.session(2)?;
        // Opens its connections.
        session.run(union)?;
        // The queue would commit a schema change by itself.
        let _queue =
            (change == swap).then(|| pause_worker(&watchers[0], "schema worker")).transpose()?;
        let late = cluster.proxy(3).stop_at("COMMIT PREPARED", Moment::Request);
        std::thread::scope(|scope| {
            let holder =
                scope.spawn(|| cluster.session(1)?.run(&format!("BEGIN; {change}; COMMIT")));
            late.wait(BOUND)?;
            seen.push(rows_behind((session, sql), &watchers, || {
                late.release();
                Ok(())
            })?);
            holder.join().expect("the transaction does not panic")
        })?;
    }
    assert_eq!(seen, [20; 4]);
    Ok(())
}

#[test]
fn a_rewrite_is_not_stuck_behind_a_replica_that_is_being_made() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let (session, watchers) = (cluster.session(1)?, [cluster.superuser(1)?, cluster.superuser(2)?]);
    let last_step = cluster.proxy(2).stop_at("\"adopt\"", Moment::Request);
    session.run("CREATE TABLE t WITH (distributed_by = 'id', num_parts = 2, replicas = 1) AS SELECT generate_series(1, 20) AS id, 0 AS v")?;
    last_step.wait(2 * BOUND)?;
    session.run("SET statement_timeout = '60s'")?;
    rows_behind((session, "ALTER TABLE t ALTER v TYPE bigint"), &watchers, || {
        last_step.release();
        Ok(())
    })?;
    have_replicas(&watchers.each_ref())?;
    assert_eq!(watchers[0].integer("SELECT count(*) FROM shardman.verify('t')")?, 0);
    Ok(())
}
