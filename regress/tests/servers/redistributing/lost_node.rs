//! A redistribution ends without a node that is down, which drops the job's tables when it returns.

use std::thread;

use regress::{PausedProcess, Session, TestCluster, key_on_node};

use super::nothing_is_left;
use crate::waiting::{pause_worker, until};

/// Kills node 3 while `change` waits for it to capture changes, and has `end` bring the job to its end.
fn ends_without_third_node(
    replicas: u16,
    change: &'static str,
    end: impl FnOnce(&Session) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (asking, admin, third) =
        (cluster.session(1)?, cluster.superuser(1)?, cluster.superuser(3)?);
    asking.run(&format!(
        "SET shardman.replicas = {replicas};
         CREATE TABLE t (id serial PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t (u) SELECT generate_series(1, 60)"
    ))?;
    until(&admin, &format!("count(*) = 6 * {replicas} FROM shardman.replicas WHERE in_sync"))?;
    let launcher = pause_worker(&third, "job launcher")?;
    let asked = thread::spawn(move || asking.run(change));
    until(
        &admin,
        "jsonb_array_length(progress) = 3 FROM shardman.cmd_log WHERE cmd_type ~ 'distribute'",
    )?;
    cluster.on_node("kill", 3)?;
    drop(launcher);
    end(&admin)?;
    until(&admin, "ended IS NOT NULL FROM shardman.cmd_log WHERE cmd_type ~ 'distribute'")?;
    assert!(asked.join().expect("no panic").is_err());
    admin.run("ALTER TABLE t ALTER u SET DEFAULT -1")?;

    cluster.on_node("start", 3)?;
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    nothing_is_left(&cluster)?;
    let third = cluster.session(3)?;
    third.run("INSERT INTO t DEFAULT VALUES; UPDATE t SET u = u + 100")?;
    assert_eq!(third.value("SELECT (count(*), min(u)) FROM t")?, "(61,99)");
    Ok(())
}

#[test]
fn a_redistribution_fails_after_a_failover() -> anyhow::Result<()> {
    ends_without_third_node(1, "ALTER TABLE t SET (num_parts = 4)", |_| Ok(()))
}

/// A promoted partition records no changes, so the new table keeps a unique value that the present one has freed.
#[test]
fn a_failover_before_the_catch_up_is_not_reported_as_a_duplicate() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (asking, admin, locking) =
        (cluster.session(1)?, cluster.superuser(1)?, cluster.superuser(1)?);
    asking.run(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 3, replicas = 1);
         INSERT INTO t SELECT i, i FROM generate_series(1, 60) AS i;
         CREATE FUNCTION pass() RETURNS boolean LANGUAGE sql SET lock_timeout = 0
             AS 'SELECT pg_advisory_xact_lock_shared(1); SELECT true';
         ALTER TABLE t ADD CHECK (pass())",
    )?;
    until(&admin, "count(*) = 6 FROM shardman.replicas WHERE in_sync")?;
    let (kept, promoted) = (key_on_node(&cluster, "t", 1)?, key_on_node(&cluster, "t", 3)?);

    // The job waits in its copy, and is then paused where it counts the replicas of the new table.
    locking.run("SELECT pg_advisory_lock(1)")?;
    let asked = thread::spawn(move || asking.failure("ALTER TABLE t SET (num_parts = 6)"));
    let copying = "FROM pg_locks WHERE locktype = 'advisory' AND objid = 1 AND NOT granted";
    until(&admin, &format!("count(*) = 1 {copying}"))?;
    let pid = admin.value(&format!("SELECT pid {copying}"))?;
    locking.run("BEGIN; LOCK shardman.replica_level; SELECT pg_advisory_unlock(1)")?;
    until(
        &admin,
        &format!(
            "bool_or(NOT granted) FROM pg_locks WHERE pid = {pid} AND relation = 'shardman.replica_level'::regclass"
        ),
    )?;
    let job = PausedProcess::stop(&pid)?;
    locking.run("COMMIT")?;
    until(&admin, "count(*) = 21 FROM shardman.replicas WHERE in_sync")?;

    cluster.on_node("kill", 3)?;
    until(&admin, "count(*) = 0 FROM shardman.parts WHERE node_id = 3")?;
    cluster.on_node("start", 3)?;
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    admin.run(&format!(
        "UPDATE t SET u = 0 WHERE id = {promoted}; UPDATE t SET u = {promoted} WHERE id = {kept}"
    ))?;
    drop(job);
    let failure = asked.join().expect("no panic")?;
    assert_eq!(failure.code().code(), "55000", "{failure}");
    assert!(failure.message().contains("have gone to other nodes"), "{failure}");
    Ok(())
}

#[test]
fn a_redistribution_is_canceled_while_a_node_is_down() -> anyhow::Result<()> {
    ends_without_third_node(0, "SELECT shardman.redistribute_table('t', 'u', 3)", |admin| {
        until(admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
        admin.run(
            "SELECT shardman.cancel_cmd(id) FROM shardman.cmd_log WHERE cmd_type ~ 'distribute'",
        )
    })
}

#[test]
fn a_write_whose_changes_are_captured_waits_for_a_failover() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (asking, writer, admin) = (cluster.session(1)?, cluster.session(1)?, cluster.superuser(1)?);
    asking.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 3, replicas = 1);
         INSERT INTO t SELECT generate_series(1, 60), 0",
    )?;
    until(&admin, "count(*) = 3 FROM shardman.replicas WHERE in_sync")?;
    let (own, lost) = (key_on_node(&cluster, "t", 1)?, key_on_node(&cluster, "t", 3)?);
    let _launcher = pause_worker(&cluster.superuser(3)?, "job launcher")?;
    let asked = thread::spawn(move || asking.run("ALTER TABLE t SET (num_parts = 4)"));
    until(
        &admin,
        "count(*) > 0 FROM pg_trigger JOIN pg_proc AS p ON p.oid = tgfoid WHERE proname = 'note'",
    )?;
    cluster.on_node("kill", 3)?;
    writer.run("SET shardman.failover_wait = '50s'")?;
    writer.run(&format!(
        "DO $$ BEGIN UPDATE t SET v = v + 1 WHERE id = {own}; UPDATE t SET v = v + 1 WHERE id = {lost}; END $$"
    ))?;
    assert!(asked.join().expect("no panic").is_err());
    assert_eq!(writer.integer("SELECT sum(v) FROM t")?, 2);
    Ok(())
}
