//! A statement that a node misses while it is down does not count as done there.

use std::thread;
use std::time::Duration;

use regress::{Failpoint, Moment, Session, TestCluster};

use crate::twins::are_refused;
use crate::waiting::{code_of, pause_worker, until};

/// A cluster with a sharded table `t`, and a superuser's session on node 1.
fn with_table() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)")?;
    admin.run("SELECT shardman.broadcast_all_sql('CREATE FUNCTION f() RETURNS int RETURN 1')")?;
    Ok((cluster, admin))
}

/// The cluster of [`with_table`], whose node 3 is down.
fn without_third_node() -> anyhow::Result<(TestCluster, Session)> {
    let (cluster, admin) = with_table()?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    Ok((cluster, admin))
}

#[test]
fn a_broadcast_is_refused_and_a_rebuild_reports_the_node() -> anyhow::Result<()> {
    let (_cluster, admin) = without_third_node()?;
    let is_refused = admin.run("SELECT shardman.broadcast_all_sql('DROP FUNCTION f')").is_err();
    admin.run("REINDEX TABLE CONCURRENTLY t")?;
    let message = admin.value("SELECT message FROM shardman.cmd_log")?;
    assert_eq!((is_refused, &*message), (true, "node 3 has not rebuilt its indexes"));
    Ok(())
}

#[test]
fn the_holder_of_a_table_lock_cannot_use_a_node_that_lacks_it() -> anyhow::Result<()> {
    let (cluster, admin) = without_third_node()?;
    admin.run("BEGIN; LOCK t IN EXCLUSIVE MODE")?;
    cluster.on_node("start", 3)?;
    until(&cluster.superuser(1)?, "count(*) = 0 FROM t")?;
    are_refused(&admin, &[("TABLE t", "40001")])?;
    admin.run("ROLLBACK; BEGIN; LOCK t IN EXCLUSIVE MODE; TABLE t; COMMIT")
}

#[test]
fn a_transaction_cannot_use_a_node_that_lacks_its_change_of_the_schema() -> anyhow::Result<()> {
    let (cluster, admin) = without_third_node()?;
    admin
        .run("BEGIN; CREATE TABLE u (id int) WITH (distributed_by = 'id', colocate_with = 't')")?;
    cluster.on_node("start", 3)?;
    are_refused(&admin, &[("TABLE u", "08001")])
}

#[test]
fn a_column_that_a_returning_node_lacks_is_a_transient_error() -> anyhow::Result<()> {
    let (cluster, admin) = with_table()?;
    // This table keeps node 3 from applying the first change.
    cluster.superuser(3)?.run("CREATE TABLE u (own int)")?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    admin.run("CREATE TABLE u (id int) WITH (distributed_by = 'id', colocate_with = 't')")?;
    admin.run("ALTER TABLE t ADD v int")?;
    cluster.on_node("start", 3)?;
    are_refused(&admin, &[("SELECT sum(v) FROM t", "40001"), ("SELECT nothing FROM t", "42703")])
}

/// Runs `sql` on node 1, where it waits for a lock on `t`, or for advisory lock 1, until node 3 is down.
fn while_third_node_goes_down(
    cluster: &TestCluster,
    sql: &'static str,
) -> anyhow::Result<(Session, anyhow::Result<()>)> {
    let (holder, waiter, admin) =
        (cluster.superuser(1)?, cluster.superuser(1)?, cluster.superuser(1)?);
    holder.run("BEGIN; LOCK t IN ACCESS SHARE MODE; SELECT pg_advisory_xact_lock(1)")?;
    let waiter = thread::spawn(move || {
        let outcome = waiter.run(sql);
        (waiter, outcome)
    });
    until(
        &holder,
        "count(*) > 0 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))",
    )?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.node WHERE id = 3")?;
    holder.run("COMMIT")?;
    Ok(waiter.join().expect("no panic"))
}

#[test]
fn a_broadcast_fails_if_a_node_goes_down_while_it_runs_here() -> anyhow::Result<()> {
    let sql =
        "SELECT shardman.broadcast_all_sql('SELECT pg_advisory_xact_lock(1); DROP FUNCTION f')";
    let (_, outcome) = while_third_node_goes_down(&with_table()?.0, sql)?;
    assert_eq!(code_of(&outcome), Some("55000"), "{outcome:?}");
    Ok(())
}

#[test]
fn a_node_does_not_get_half_of_a_schema_change() -> anyhow::Result<()> {
    let (cluster, admin) = with_table()?;
    let observer = cluster.superuser(1)?;
    observer.run("SELECT shardman.transfer_leadership(1)")?;
    admin.run("BEGIN; ALTER TABLE t ADD a int")?;
    let paused = pause_worker(&cluster.superuser(3)?, "metadata worker")?;
    until(&observer, "state = 'down' FROM shardman.node WHERE id = 3")?;
    let outcome = admin.run("ALTER TABLE t ADD b int");
    paused.resume();
    until(&observer, "state = 'active' FROM shardman.node WHERE id = 3")?;
    admin.run("COMMIT")?;
    let columns = "SELECT relnatts FROM pg_class WHERE oid = 't'::regclass";
    assert_eq!(cluster.superuser(3)?.integer(columns)?, admin.integer(columns)?);
    assert_eq!(code_of(&outcome), Some("55000"), "{outcome:?}");
    Ok(())
}

#[test]
fn a_table_lock_misses_a_node_that_went_down_while_it_waited() -> anyhow::Result<()> {
    let (cluster, admin) = with_table()?;
    let (waiter, outcome) = while_third_node_goes_down(&cluster, "BEGIN; LOCK t")?;
    outcome?;
    cluster.on_node("start", 3)?;
    until(&admin, "state = 'active' FROM shardman.node WHERE id = 3")?;
    are_refused(&waiter, &[("TABLE t", "40001")])
}

#[test]
fn statements_reach_a_node_whose_return_is_not_in_the_catalogue_yet() -> anyhow::Result<()> {
    let (cluster, admin) = without_third_node()?;
    let holder = cluster.superuser(1)?;
    holder.run("BEGIN; SELECT FROM shardman.node WHERE id = 3 FOR UPDATE")?;
    cluster.on_node("start", 3)?;
    until(&cluster.superuser(2)?, "state = 'active' FROM shardman.node WHERE id = 3")?;
    let mut clients = Vec::new();
    for sql in [
        "BEGIN; LOCK t IN EXCLUSIVE MODE; TABLE t; COMMIT",
        "SELECT shardman.broadcast_all_sql('DROP FUNCTION f')",
    ] {
        let client = cluster.superuser(1)?;
        let pid = client.integer("SELECT pg_backend_pid()")?;
        clients.push(thread::spawn(move || client.run(sql)));
        let goes_on = "wait_event_type IS DISTINCT FROM 'Extension'";
        until(
            &admin,
            &format!("count(*) = 0 FROM pg_stat_activity WHERE pid = {pid} AND {goes_on}"),
        )?;
    }
    holder.run("COMMIT")?;
    clients.into_iter().try_for_each(|client| client.join().expect("no panic"))
}

#[test]
fn a_revoke_is_not_left_out_for_one_missing_name() -> anyhow::Result<()> {
    let (cluster, admin) = without_third_node()?;
    let create = "CREATE FUNCTION g() RETURNS int RETURN 1";
    [1, 2].into_iter().try_for_each(|node| cluster.superuser(node)?.run(create))?;
    admin.run("SET shardman.broadcast_ddl = on; REVOKE ALL ON FUNCTION f, g FROM PUBLIC")?;
    cluster.on_node("start", 3)?;
    let third = cluster.superuser(3)?;
    // An earlier entry may have failed for a moment, as while the server started.
    third.run("INSERT INTO shardman.ddl_failure VALUES (0, now(), 'over')")?;
    until(&third, "count(*) = 1 AND min(log_position) > 0 FROM shardman.ddl_failure")?;
    third.run(create)?;
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    are_refused(&cluster.session(3)?, &[("SELECT f()", "42501")])
}

#[test]
fn a_redistribution_waits_for_a_node_that_lacks_its_new_tables() -> anyhow::Result<()> {
    let (cluster, admin) = with_table()?;
    let (observer, third) = (cluster.superuser(1)?, cluster.superuser(3)?);
    let failpoint = Failpoint::arm(&cluster, "ddl-accepted")?;
    let paused = [pause_worker(&third, "schema worker")?, pause_worker(&third, "recovery worker")?];
    let client = thread::spawn(move || admin.run("ALTER TABLE t SET (num_parts = 2)"));
    let driver = failpoint.reached()?;
    third.run(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE query ~ 'PREPARE[ ]TRANSACTION'",
    )?;
    driver.resume();
    let has_begun = r#"progress @? '$[*] ? (@.node == 3 && @.status != "waiting")'"#;
    until(&observer, &format!("{has_begun} FROM shardman.cmd_log"))?;
    drop(paused);
    client.join().expect("no panic")
}

#[test]
fn a_canceled_index_build_ends_without_a_node_that_goes_down() -> anyhow::Result<()> {
    let (cluster, admin) = with_table()?;
    let launcher = pause_worker(&cluster.superuser(3)?, "job launcher")?;
    let client = cluster.superuser(1)?;
    let client = thread::spawn(move || client.run("CREATE INDEX CONCURRENTLY ON t (id)"));
    until(&admin, "jsonb_array_length(progress) = 3 FROM shardman.cmd_log")?;
    admin.run("SELECT shardman.cancel_cmd(id) FROM shardman.cmd_log")?;
    cluster.on_node("kill", 3)?;
    drop(launcher);
    until(&admin, "status = 'canceled' FROM shardman.cmd_log")?;
    assert!(client.join().expect("no panic").is_err());
    Ok(())
}

#[test]
fn a_table_that_asks_for_no_replicas_can_be_altered_without_a_node() -> anyhow::Result<()> {
    let (cluster, admin) = with_table()?;
    admin
        .run("CREATE TABLE u (id int) WITH (distributed_by = 'id', num_parts = 3, replicas = 0)")?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    admin.run("ALTER TABLE u ADD v int")?;
    cluster.on_node("start", 3)?;
    until(&cluster.superuser(3)?, "count(v) = 0 FROM u")
}

#[test]
fn a_node_returns_although_it_prepares_a_change_that_was_rolled_back() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (admin, client, third) =
        (cluster.superuser(1)?, cluster.superuser(1)?, cluster.superuser(3)?);
    admin.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)")?;
    let pid = client.value("SELECT pg_backend_pid()")?;
    let prepare = cluster.proxy(3).stop_at("PREPARE TRANSACTION", Moment::Request);
    let client = thread::spawn(move || client.run("ALTER TABLE t ADD rolled_back int"));
    prepare.wait(Duration::from_secs(60))?;
    let log = pause_worker(&third, "metadata worker")?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    admin.run(&format!("SELECT pg_cancel_backend({pid})"))?;
    assert!(client.join().expect("no panic").is_err());
    admin.run("ALTER TABLE t ADD missed int")?;
    drop(log);
    until(&third, "count(*) > 0 FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock'")?;
    prepare.release();
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    let columns = "SELECT string_agg(attname, ' ' ORDER BY attnum) FROM pg_attribute WHERE attrelid = 't'::regclass AND attnum > 0 AND NOT attisdropped";
    assert_eq!(third.value(columns)?, "id missed");
    Ok(())
}
