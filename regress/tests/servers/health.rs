//! Every fault turns a row of `shardman.health()` false, and nothing else does.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

use crate::waiting::{beside_in, until};

const BOUND: Duration = Duration::from_secs(60);
/// Registers a move that nobody works at, and returns the name that its publication would have. A
/// node clears away only what belongs to a job that has ended, and there is no job 0.
const LEAVE_A_MOVE: &str = "INSERT INTO shardman.move (group_id, pnum, job_id, source, destination)
     SELECT group_id, 0, 0, 1, 2 FROM shardman.sharded_table
     RETURNING format('shardman_move_%s_0', group_id)";

/// The checks that are not all right, with their details.
fn troubles(session: &Session) -> anyhow::Result<Vec<(String, String)>> {
    let rows = session.rows("SELECT \"check\", detail FROM shardman.health() WHERE NOT ok")?;
    let text = |value: Option<&Option<String>>| value.cloned().flatten().unwrap_or_default();
    Ok(rows.iter().map(|row| (text(row.first()), text(row.get(1)))).collect())
}

/// Exactly this check fails, and says so.
fn fails(session: &Session, check: &str, says: &str) -> anyhow::Result<()> {
    let found = troubles(session)?;
    let [(name, detail)] = &found[..] else { anyhow::bail!("for {check}: {found:?}") };
    anyhow::ensure!(name == check && detail.contains(says), "for {check}: {found:?}");
    Ok(())
}

fn is_well(session: &Session) -> anyhow::Result<()> {
    let found = troubles(session)?;
    anyhow::ensure!(found.is_empty(), "{found:?}");
    Ok(())
}

#[test]
fn each_fault_turns_its_row_false() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let [one, two] = [1, 2].map(|node| cluster.superuser(node));
    let (one, two) = (one?, two?);
    cluster.session(1)?.run(
        "CREATE TABLE t (id integer, s text) WITH (distributed_by = 'id', num_parts = 6);
             CREATE INDEX t_s ON t (s);
             CREATE TABLE everywhere (id integer PRIMARY KEY) WITH (replicated)",
    )?;
    is_well(&one)?;
    is_well(&two)?;

    two.run("SET allow_system_table_mods = on;
             UPDATE pg_index SET indisvalid = false WHERE indexrelid = (
                 SELECT min(oid) FROM pg_class WHERE relkind = 'i' AND relnamespace = 'shardman_data'::regnamespace)")?;
    fails(&one, "indexes are valid", "node 2: shardman_data.")?;
    two.run("UPDATE pg_index SET indisvalid = true WHERE NOT indisvalid")?;

    two.run("SET shardman.sync_schema = off")?;
    two.run("COMMENT ON TABLE t IS 'mine'")?;
    fails(&one, "schema is the same", "comment on public.t is on node 2 only")?;
    two.run("COMMENT ON TABLE t IS NULL")?;
    two.run("RESET shardman.sync_schema")?;

    let name = two.value(LEAVE_A_MOVE)?;
    two.run(&format!("CREATE PUBLICATION {name}"))?;
    fails(&one, "nothing is left over", &format!("node 2: publication {name}"))?;
    two.run(&format!("DROP PUBLICATION {name}; DELETE FROM shardman.move"))?;

    two.run("INSERT INTO shardman.ddl_failure VALUES (7, now(), 'no room')")?;
    fails(&one, "schema changes are applied", "node 2 stands at entry 7: no room")?;
    two.run("DELETE FROM shardman.ddl_failure")?;

    // The next entry of the log puts it right.
    eventually("the position is found", BOUND, || {
        two.run("UPDATE shardman.log_position SET applied_index = applied_index - 1000 WHERE queue = 'nodes'")?;
        let found = fails(&one, "metadata log is applied", "node 2 is at -");
        two.run("UPDATE shardman.log_position SET applied_index = applied_index + 1000 WHERE applied_index < 0")?;
        found.map(Some)
    })?;

    // What is prepared and forgotten.
    two.run("BEGIN; SELECT FROM pg_class; PREPARE TRANSACTION 'harmless'")?;
    two.run("BEGIN; TABLE everywhere; PREPARE TRANSACTION 'obstacle'")?;
    two.run("BEGIN; CREATE TABLE forgotten (); PREPARE TRANSACTION 'sc_99_1_1_1_2'")?;
    eventually("the prepared transaction is old", BOUND, || {
        Ok(fails(&one, "no old prepared transactions", "sc_99_1_1_1_2").ok())
    })?;
    two.run("ROLLBACK PREPARED 'sc_99_1_1_1_2'")?;
    fails(&one, "no old prepared transactions", "node 2: \"obstacle\"")?;
    two.run("ROLLBACK PREPARED 'obstacle'")?;
    is_well(&one)?;
    two.run("ROLLBACK PREPARED 'harmless'")?;

    // A setting that a restart has changed.
    let three = cluster.superuser(3)?;
    three.run("ALTER SYSTEM SET max_prepared_transactions = 0")?;
    drop(three);
    cluster.on_node("stop", 3)?;
    eventually("node 3 is missed", BOUND, || {
        let found = troubles(&one)?;
        let names: Vec<_> = found.iter().map(|(name, _)| name.as_str()).collect();
        Ok((names == ["nodes answer", "nodes are active"]).then_some(()))
    })?;
    cluster.on_node("start", 3)?;
    eventually("node 3 is back with its setting", BOUND, || {
        let found = troubles(&one)?;
        let [(name, detail)] = &found[..] else { return Ok(None) };
        Ok((name == "settings fit" && detail.contains("node 3 cannot prepare")).then_some(()))
    })?;

    // A majority is gone.
    cluster.on_node("kill", 2)?;
    cluster.on_node("kill", 3)?;
    eventually("the log has no leader", BOUND, || {
        let found = troubles(&one)?;
        Ok(found.iter().any(|(name, _)| name == "metadata log has a leader").then_some(()))
    })?;
    Ok(())
}

#[test]
fn a_table_may_be_dropped_while_health_looks_at_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (dropping, asking) = (cluster.session(1)?, cluster.superuser(1)?);
    dropping.run(
        "CREATE TABLE t (id integer PRIMARY KEY, s text CHECK (s <> '')) WITH (distributed_by = 'id', num_parts = 2);
         CREATE INDEX ON t (lower(s));
         CREATE POLICY own ON t USING (s = current_user);
         CREATE TRIGGER same BEFORE UPDATE ON t FOR EACH ROW WHEN (old.s = new.s) EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    )?;
    let asking = beside_in(&cluster, "DROP TABLE t", asking, "SELECT * FROM shardman.health()")?;
    is_well(&asking)
}

#[test]
fn definitions_are_compared_whatever_the_session_has_set() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    cluster.session(1)?.run(
        r"CREATE TABLE t (id integer, b bytea DEFAULT '\x00ff', at timestamptz DEFAULT '2020-02-03 04:05+06')
          WITH (distributed_by = 'id', num_parts = 3)",
    )?;
    let asking = cluster.superuser(2)?;
    is_well(&asking)?;
    asking.run("SET quote_all_identifiers = on; SET standard_conforming_strings = off")?;
    is_well(&asking)
}

/// Runs `ask` while `locking` holds a lock on `table`, until a client of its node has waited for
/// that lock for so many seconds.
fn with_a_wait<T: Send>(
    locking: &Session,
    table: &str,
    seconds: u32,
    ask: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let has_waited = format!(
        "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid)
         WHERE relation = '{table}'::regclass AND backend_type = 'client backend'
           AND waitstart < clock_timestamp() - interval '{seconds} s'"
    );
    locking.run(&format!("BEGIN; LOCK {table}"))?;
    std::thread::scope(|scope| {
        let thread = scope.spawn(ask);
        let waited = eventually("the question waits", BOUND, || {
            locking.run("SELECT pg_stat_clear_snapshot()")?;
            let has_waited = locking.integer(&has_waited)? > 0;
            Ok((has_waited || thread.is_finished()).then_some(has_waited))
        });
        locking.run("COMMIT")?;
        anyhow::ensure!(waited?, "the question has ended without waiting {seconds} s for {table}");
        thread.join().expect("the thread does not panic")
    })
}

#[test]
fn a_node_that_is_slow_to_answer_changes_no_result() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (asking, one, two) = (cluster.superuser(1)?, cluster.superuser(1)?, cluster.superuser(2)?);
    asking.run("CREATE TABLE t (id integer) WITH (distributed_by = 'id', num_parts = 2)")?;

    let clocks = "SELECT detail FROM shardman.health() WHERE \"check\" = 'clocks agree'";
    let apart = with_a_wait(&one, "shardman.ddl_failure", 6, || asking.value(clocks))?;
    assert_eq!(apart, "");

    two.run(LEAVE_A_MOVE)?;
    let leftovers = "SELECT count(*) FROM shardman.leftovers() WHERE node_id = 2";
    assert_eq!(with_a_wait(&two, "shardman.move", 3, || asking.integer(leftovers))?, 1);
    Ok(())
}

#[test]
fn a_failure_of_the_ddl_queue_does_not_outlast_a_restart_that_mends_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    // The queue records such a failure when its server is shut down while it applies a change.
    let record = "INSERT INTO shardman.ddl_failure VALUES (1, now(), 'the connection was closed')";
    cluster.superuser(2)?.run(record)?;
    cluster.on_node("stop", 2)?;
    cluster.on_node("start", 2)?;
    until(&cluster.superuser(2)?, "count(*) = 0 FROM shardman.ddl_failure")
}

#[test]
fn the_wait_for_a_slow_node_can_be_cancelled() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (asking, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    is_well(&asking)?;
    let (patient, watcher) = (cluster.superuser(1)?, cluster.superuser(2)?);
    two.run("BEGIN; LOCK shardman.ddl_failure")?;
    // The earlier call would give up on the node first, if the cancel did not end the later one's wait.
    let earlier = std::thread::spawn(move || patient.run("SELECT * FROM shardman.health()"));
    let waiting = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid)
                   WHERE relation = 'shardman.ddl_failure'::regclass AND NOT granted AND backend_type = 'client backend'";
    eventually("the earlier call waits", BOUND, || {
        Ok((watcher.integer(waiting)? > 0).then_some(()))
    })?;
    let error =
        asking.failure("SET LOCAL statement_timeout = '1s'; SELECT * FROM shardman.health()")?;
    assert_eq!(error.code().code(), "57014", "{error}");
    assert!(!earlier.is_finished(), "the cancel has not ended the wait");
    two.run("COMMIT")?;
    earlier.join().expect("the thread does not panic")?;
    is_well(&asking)
}

#[test]
fn a_domains_default_is_compared_by_its_value() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "SET datestyle = 'SQL, DMY'; CREATE DOMAIN day AS date DEFAULT '2020-03-04';
         CREATE TABLE t (id int, d day) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    regress::schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

/// The commit of a transaction with an id waits for followers, and cannot be canceled while a majority is lost.
#[test]
fn monitoring_assigns_no_transaction_id() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 2, replicas = 1);
         CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)",
    )?;
    let admin = cluster.superuser(1)?;
    let sources = admin.rows(
        "SELECT oid::regclass::text FROM pg_class WHERE relnamespace = 'shardman'::regnamespace AND relkind = 'v'
         UNION ALL VALUES ('shardman.health()'), ('shardman.leftovers()')",
    )?;
    anyhow::ensure!(sources.len() > 2, "no view was found");
    for source in sources.into_iter().flatten().flatten() {
        admin.run(&format!("BEGIN; SELECT * FROM {source}"))?;
        let has_none = admin.value("SELECT pg_current_xact_id_if_assigned() IS NULL")?;
        anyhow::ensure!(has_none == "t", "{source} has assigned one");
        admin.run("COMMIT")?;
    }
    Ok(())
}

#[test]
fn a_locked_table_does_not_hold_up_the_report() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (owner, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    owner.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2)")?;
    owner.run("BEGIN; ALTER TABLE t ADD v int")?;
    fails(&admin, "schema is the same", "not compared: a table of node 2 is locked")?;
    owner.run("COMMIT")?;
    is_well(&admin)
}
