//! Statements and workers that meet a table at the moment in which it becomes sharded or replicated, or takes the name of another.

use std::thread;
use std::time::Duration;

use anyhow::Context;
use regress::{Moment, Session, TestCluster, eventually};

use crate::waiting::{beside, code_of, until_within};

const BOUND: Duration = Duration::from_secs(60);

#[test]
fn ddl_that_waits_for_a_conversion_does_not_run_on_one_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    for conversion in ["replicate_table('t')", "distribute_table('t', 'id', 2)"] {
        for waiting in [
            "ALTER TABLE t ADD CHECK (v > 0)",
            "ALTER TABLE t RENAME TO u",
            "CREATE POLICY p ON t USING (false)",
            "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)",
            "ALTER SEQUENCE t_id_seq RESTART 5000",
            "BEGIN; LOCK t",
        ] {
            session.run(
                "CREATE TABLE t (id serial PRIMARY KEY, v int); INSERT INTO t (v) VALUES (1), (2)",
            )?;
            let outcome =
                beside(&cluster, &format!("SELECT shardman.{conversion}"), waiting).map(drop);
            assert_eq!(code_of(&outcome), Some("40001"), "{conversion}, {waiting}: {outcome:?}");
            session.run("DROP TABLE t").context(waiting)?;
        }
    }
    Ok(())
}

/// Runs `open` in a transaction that commits when `waiting` waits, for a table or for the DDL lock.
fn behind_change(cluster: &TestCluster, open: &str, waiting: &str) -> anyhow::Result<()> {
    let (first, second, admin) = (cluster.session(1)?, cluster.session(1)?, cluster.superuser(1)?);
    let pid = second.integer("SELECT pg_backend_pid()")?;
    first.run(&format!("BEGIN; {open}"))?;
    let waiting = waiting.to_owned();
    let running = thread::spawn(move || second.run(&waiting));
    until_within(
        &admin,
        &format!(
            "wait_event_type IN ('Lock', 'Extension') FROM pg_stat_activity WHERE pid = {pid}"
        ),
        BOUND,
    )?;
    first.run("COMMIT")?;
    running.join().expect("the session's thread")
}

#[test]
fn a_statement_fails_if_its_table_is_another_after_a_wait() -> anyhow::Result<()> {
    const REPLICATED: &str = "WITH (replicated)";
    const SHARDED: &str = "WITH (distributed_by = 'id', num_parts = 2)";
    const SWAP: &str = "ALTER TABLE t RENAME TO old; ALTER TABLE u RENAME TO t";
    const ADD: &str =
        "SET shardman.broadcast_ddl = on; ALTER TABLE t ADD w float8 DEFAULT random()";
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    let mut wrong = Vec::new();
    for (t, u, open, waiting) in [
        ("", "", "SELECT shardman.replicate_table('t')", ADD),
        ("", "", "SELECT shardman.replicate_table('t')", "GRANT SELECT (v) ON t TO PUBLIC"),
        (REPLICATED, "", "SELECT shardman.unreplicate_table('t')", ADD),
        (SHARDED, "", "SELECT shardman.undistribute_table('t')", "COPY t TO STDOUT"),
        ("", REPLICATED, SWAP, "ALTER TABLE t ALTER v TYPE int USING v * 100"),
        ("", REPLICATED, SWAP, "ALTER TABLE t RENAME TO u"),
        (REPLICATED, REPLICATED, SWAP, "CREATE UNIQUE INDEX ON t (v)"),
        (REPLICATED, REPLICATED, SWAP, "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)"),
    ] {
        session.run(&format!(
            "CREATE TABLE t (id serial PRIMARY KEY, v int) {t}; CREATE TABLE u (id serial PRIMARY KEY, v int) {u}"
        ))?;
        let outcome = behind_change(&cluster, open, waiting);
        if code_of(&outcome) != Some("40001") {
            wrong.push(format!("{waiting}: {outcome:?}"));
        }
        session
            .run("DROP TABLE IF EXISTS u; DROP TABLE IF EXISTS t; DROP TABLE IF EXISTS old")
            .context(wrong.join("; "))?;
    }
    assert_eq!(wrong, [""; 0]);
    Ok(())
}

#[test]
fn if_not_exists_leaves_a_table_alone_that_is_created_during_its_wait() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    behind_change(
        &cluster,
        "CREATE TABLE other (id int PRIMARY KEY) WITH (replicated); CREATE TABLE t (id int PRIMARY KEY)",
        "CREATE TABLE IF NOT EXISTS t (id int PRIMARY KEY) WITH (replicated)",
    )?;
    assert_eq!(cluster.session(2)?.value("SELECT to_regclass('t') IS NULL")?, "t");
    Ok(())
}

#[test]
fn a_change_of_a_type_that_is_replaced_during_its_wait_reaches_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run("CREATE TYPE mood AS ENUM ('a')")?;
    behind_change(
        &cluster,
        "DROP TYPE mood; CREATE TYPE mood AS ENUM ('a');
         CREATE TABLE t (m mood PRIMARY KEY) WITH (replicated); INSERT INTO t VALUES ('a')",
        "ALTER TYPE mood RENAME VALUE 'a' TO 'z'",
    )?;
    assert_eq!(cluster.session(2)?.value("TABLE t")?, "z");
    Ok(())
}

/// Runs `statement` in `session` when all nodes show the table `t` that node 1 creates, but node 1 has not invalidated its
/// caches. Its commit goes on when the query `has_begun` is true there.
fn during_second_phase(
    cluster: &TestCluster,
    create: &str,
    (session, statement): (Session, &str),
    has_begun: &str,
) -> anyhow::Result<()> {
    let (creator, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    let second_phase = cluster.proxy(2).stop_at("COMMIT PREPARED", Moment::Request);
    thread::scope(|scope| {
        let creating = scope.spawn(move || creator.run(create));
        second_phase.wait(BOUND)?;
        until_within(&cluster.session(2)?, "to_regclass('t') IS NOT NULL", BOUND)?;
        let running = scope.spawn(move || session.run(statement));
        eventually(has_begun, BOUND, || {
            Ok((creating.is_finished() || admin.value(has_begun)? == "t").then_some(()))
        })?;
        second_phase.release();
        creating.join().expect("the creator's thread")?;
        running.join().expect("the session's thread")
    })
}

#[test]
fn a_grant_during_the_commit_of_its_table_reaches_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let session = cluster.session(1)?;
    // This fills the session's caches.
    session.run("CREATE TABLE own (id int)")?;
    during_second_phase(
        &cluster,
        "CREATE TABLE t (id int PRIMARY KEY) WITH (replicated)",
        (session, "GRANT SELECT ON t TO PUBLIC"),
        "SELECT count(*) = 1 FROM pg_stat_activity WHERE query ~ '^GRANT' AND wait_event IS NOT NULL",
    )?;
    assert_eq!(
        cluster.session(2)?.value("SELECT has_table_privilege('public', 't', 'SELECT')")?,
        "t"
    );
    Ok(())
}

fn create_log(cluster: &TestCluster) -> anyhow::Result<Session> {
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE older (id int PRIMARY KEY) WITH (replicated, log = 'l')")?;
    cluster.session(2)?.run("INSERT INTO older VALUES (1)")?;
    assert_eq!(session.integer("TABLE older")?, 1);
    Ok(session)
}

const WITH_LOG: &str = "CREATE TABLE t (id int PRIMARY KEY, v text) WITH (replicated, log = 'l')";

#[test]
fn rows_of_a_log_reach_a_table_whose_creation_is_being_committed() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let session = create_log(&cluster)?;
    during_second_phase(
        &cluster,
        WITH_LOG,
        (cluster.session(2)?, "INSERT INTO t VALUES (1)"),
        "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'shardman log worker' AND wait_event_type = 'Lock'",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 1);
    Ok(())
}

#[test]
fn a_node_that_copies_the_tables_of_a_log_gets_those_that_it_has_missed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (session, admin) = (create_log(&cluster)?, cluster.superuser(1)?);
    // The name holds up the node's schema changes.
    cluster.session(3)?.run("CREATE TABLE t ()")?;
    cluster.on_node("stop", 3)?;
    until_within(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3", BOUND)?;
    session.run(WITH_LOG)?;
    // These are more bytes than a log keeps for a node that is down.
    for id in 0..26 {
        session.run(&format!("INSERT INTO t VALUES ({id}, repeat('x', 1000000))"))?;
    }
    cluster.on_node("start", 3)?;
    let returning = cluster.superuser(3)?;
    eventually("the node has tried to copy", BOUND, || {
        let log = std::fs::read_to_string(cluster.dir().join("node3.log"))?;
        let has_copied = || {
            returning.value(
                "SELECT shardman.local_log_position(log_id) > 26 FROM shardman.replicated_table",
            )
        };
        Ok((log.contains("tables of the log have changed") || has_copied()? == "t").then_some(()))
    })?;
    returning.run("DROP TABLE t")?;
    let reader = cluster.session(3)?;
    let rows = eventually("the node serves", BOUND, || {
        reader.integer("SELECT count(*) FROM t").map(Some)
    })?;
    assert_eq!(rows, 26);
    Ok(())
}

#[test]
fn a_statement_that_uncovers_a_managed_name_does_not_fail() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (a int PRIMARY KEY, b int) WITH (replicated); CREATE STATISTICS st ON a, b FROM t")?;
    session.run(
        "CREATE SCHEMA first; SET search_path = first, public;
         CREATE TABLE t (a int, b int); CREATE STATISTICS st ON a, b FROM t;
         ALTER STATISTICS st RENAME TO other; ALTER TABLE t RENAME TO u; CREATE TABLE t (); DROP TABLE t",
    )?;
    assert_eq!(
        session.value("SELECT stxname FROM pg_statistic_ext WHERE stxrelid = 'u'::regclass")?,
        "other"
    );
    Ok(())
}

#[test]
fn truncate_goes_by_the_schema_that_it_finds_after_its_wait() -> anyhow::Result<()> {
    const TABLE: &str =
        "(id serial PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2)";
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(&format!("CREATE TABLE t {TABLE}; CREATE TABLE u {TABLE}"))?;
    two.run("INSERT INTO t SELECT FROM generate_series(1, 9); INSERT INTO u SELECT FROM generate_series(1, 9)")?;
    behind_change(
        &cluster,
        "ALTER TABLE t RENAME TO old; ALTER TABLE u RENAME TO t",
        "TRUNCATE t RESTART IDENTITY",
    )?;
    assert_eq!(two.integer("INSERT INTO t DEFAULT VALUES RETURNING id")?, 1);
    assert_eq!(two.value("SELECT (SELECT count(*) FROM t) || ' ' || count(*) FROM old")?, "1 9");
    behind_change(
        &cluster,
        "ALTER TABLE old ADD FOREIGN KEY (v) REFERENCES t",
        "TRUNCATE t CASCADE",
    )?;
    assert_eq!(two.integer("SELECT count(*) FROM old")?, 0);
    Ok(())
}

#[test]
fn create_trigger_reports_a_table_that_was_dropped_while_it_waited() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster
        .session(1)?
        .run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let create = "CREATE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    let outcome = behind_change(&cluster, "DROP TABLE t", create);
    assert_eq!(code_of(&outcome), Some("42P01"), "{outcome:?}");
    Ok(())
}
