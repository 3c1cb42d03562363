//! What a cluster needs of each server, against ordinary statements and restarts.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use regress::{Session, Shape, TestCluster, db_error, eventually};

use crate::privileges::superusers;

const BOUND: Duration = Duration::from_secs(30);

#[test]
fn ordinary_statements_break_nothing() -> anyhow::Result<()> {
    let cluster =
        TestCluster::start(&Shape { nodes: 2, is_plain: false, config: &["wal_level=logical"] })?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    let superusers = superusers(&cluster)?;
    for statement in [
        "DROP ROLE global",
        "DROP ROLE shardman_node",
        "ALTER ROLE global RENAME TO other",
        "ALTER SCHEMA shardman RENAME TO other",
        "ALTER SCHEMA shardman_data RENAME TO other",
        "ALTER SERVER shardman OPTIONS (ADD host 'x')",
        "ALTER SERVER shardman RENAME TO other",
        "ALTER TABLE shardman.node ADD COLUMN x integer",
        "ALTER TABLE shardman.node SET SCHEMA public",
        "REVOKE CONNECT ON DATABASE postgres FROM shardman_node",
    ] {
        assert_eq!(superusers[0].failure(statement)?.code().code(), "2BP01", "{statement}");
    }
    nodes[0].run(
        "CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4)",
    )?;
    everybody_loses_the_right_to_connect(&cluster, &superusers[0])?;
    everything_is_published(&superusers[0], &nodes)?;
    an_index_runs_nothing_with_more_rights_than_its_owner(&superusers[0])
}

fn everybody_loses_the_right_to_connect(
    cluster: &TestCluster,
    superuser: &Session,
) -> anyhow::Result<()> {
    superuser.run(
        "REVOKE ALL ON DATABASE postgres FROM PUBLIC; GRANT CONNECT ON DATABASE postgres TO app",
    )?;
    // A session of its own, so that nodes connect again.
    assert_eq!(cluster.session(2)?.integer("SELECT count(*) FROM t")?, 0);
    superuser.run("GRANT CONNECT, TEMP ON DATABASE postgres TO PUBLIC")
}

/// What most tools for change data capture ask for.
fn everything_is_published(superuser: &Session, nodes: &[Session; 2]) -> anyhow::Result<()> {
    superuser.run("CREATE PUBLICATION everything FOR ALL TABLES")?;
    nodes[0].run(
        "CREATE TABLE published (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO published SELECT generate_series(1, 20)",
    )?;
    nodes[1].run("ALTER TABLE published ADD COLUMN v integer")?;
    assert_eq!(nodes[0].integer("SELECT count(*) FROM published WHERE v IS NULL")?, 20);
    nodes[0].run("DROP TABLE published")?;
    superuser.run("DROP PUBLICATION everything")
}

fn an_index_runs_nothing_with_more_rights_than_its_owner(
    superuser: &Session,
) -> anyhow::Result<()> {
    superuser.run(
        "SET shardman.broadcast_ddl = on;
         CREATE ROLE owner_of_t LOGIN;
         GRANT ALL ON SCHEMA public TO owner_of_t;
         CREATE TABLE ran (as_user name);
         GRANT ALL ON ran TO PUBLIC;
         CREATE FUNCTION f(integer) RETURNS integer LANGUAGE plpgsql IMMUTABLE AS
             $$ BEGIN IF current_user <> 'owner_of_t' THEN RAISE EXCEPTION 'f runs as %', current_user; END IF; RETURN $1; END $$;
         RESET shardman.broadcast_ddl;
         CREATE TABLE s (k integer, v integer) WITH (distributed_by = 'k', num_parts = 3);
         CREATE TABLE r (k integer PRIMARY KEY, v integer) WITH (replicated);
         ALTER TABLE s OWNER TO owner_of_t; ALTER TABLE r OWNER TO owner_of_t",
    )?;
    for table in ["s", "r"] {
        superuser.run(&format!("CREATE INDEX ON {table} ((f(v) + f(0)))"))?;
        superuser.run(&format!("CREATE INDEX CONCURRENTLY ON {table} ((f(v) + f(1)))"))?;
    }
    superuser.run("DROP TABLE s, r")
}

/// Without its postmaster a server ends, also in the middle of commits.
#[test]
fn sessions_end_with_their_postmaster() -> anyhow::Result<()> {
    const ROUNDS: usize = 4;
    const SESSIONS: i64 = 16;
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE p (id integer PRIMARY KEY, n integer) WITH (distributed_by = 'id', num_parts = 8);
         INSERT INTO p SELECT i, 0 FROM generate_series(1, 96) AS i",
    )?;
    for _ in 0..ROUNDS {
        let sessions = (0..SESSIONS).map(|_| cluster.session(2)).collect::<Result<Vec<_>, _>>()?;
        let committed = AtomicUsize::new(0);
        thread::scope(|scope| {
            for (number, session) in (1..).zip(&sessions) {
                let committed = &committed;
                scope.spawn(move || {
                    let change = format!(
                        "UPDATE p SET n = n + 1 WHERE id % {SESSIONS} = {number} % {SESSIONS}"
                    );
                    while session.run(&change).is_ok() {
                        committed.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            // The sessions end only with their server, so it is killed even if this wait fails.
            let have_committed = eventually("sessions commit", 4 * BOUND, || {
                Ok((committed.load(Ordering::Relaxed) > 300).then_some(()))
            });
            // Some have committed and wait for their part on the other node.
            cluster.on_node("pause", 1)?;
            let file = std::fs::read_to_string(cluster.dir().join("node2/postmaster.pid"))?;
            cluster.kill_process(file.lines().next().unwrap_or_default().parse()?)?;
            have_committed
        })?;
        cluster.on_node("resume", 1)?;
        cluster.on_node("start", 2)?;
    }
    let log = std::fs::read_to_string(cluster.dir().join("node2.log"))?;
    assert!(!log.contains("PANIC"), "a session that had committed panicked");
    eventually("no part of a transaction is missing", BOUND, || {
        let differ = "SELECT count(DISTINCT (id % 16, n)) FROM p";
        Ok((cluster.session(1)?.integer(differ)? == SESSIONS).then_some(()))
    })
}

/// Node 2 was away while a table and columns were made: a session that asks it for them waits, or is told to
/// try again, and never hears that they do not exist.
#[test]
fn a_node_that_returns_denies_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6)",
    )?;
    for round in 1..=2 {
        cluster.on_node("kill", 2)?;
        for column in 1..=4 {
            session
                .run(&format!("ALTER TABLE t ADD COLUMN c{round}_{column} integer DEFAULT 7"))?;
        }
        session.run(&format!("CREATE TABLE n{round} (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)"))?;
        let asked =
            [format!("SELECT count(*) FROM n{round}"), format!("SELECT count(c{round}_4) FROM t")];
        thread::scope(|scope| {
            let asking = asked.map(|sql| scope.spawn(|| ask_until_answered(&cluster, sql)));
            cluster.on_node("start", 2)?;
            for thread in asking {
                thread.join().map_err(|_| anyhow::anyhow!("a session panicked"))??;
            }
            anyhow::Ok(())
        })?;
    }
    // What really does not exist is denied as ever.
    eventually("the node serves", BOUND, || {
        let error = cluster.session(2)?.failure("SELECT * FROM nowhere")?;
        Ok((error.code().code() == "42P01").then_some(()))
    })
}

fn ask_until_answered(cluster: &TestCluster, sql: String) -> anyhow::Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < BOUND {
        // Refused while the server starts.
        let Ok(session) = cluster.session(2) else {
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        match session.integer(&sql) {
            Ok(_) => return Ok(()),
            Err(error) => {
                let code = db_error(&error).map(|error| error.code().code().to_owned());
                let may_be_tried_again = code.as_deref().is_none_or(|code| {
                    matches!(code, "40001" | "57P01" | "57P02" | "57P03" | "08006" | "08001")
                });
                assert!(may_be_tried_again, "{error:#}");
            }
        }
    }
    anyhow::bail!("no answer to: {sql}")
}

/// A cluster whose node 2 cannot apply a schema change until the prepared transaction `obstacle` ends there.
fn with_a_blocked_schema_change() -> anyhow::Result<TestCluster> {
    let config = &["shardman.node_timeout=60s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?;
    let (first, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    first.run(
        "CREATE TABLE t (id integer PRIMARY KEY) WITH (replicated); INSERT INTO t VALUES (7)",
    )?;
    admin.run(
        "BEGIN; LOCK shardman.log_position IN EXCLUSIVE MODE; PREPARE TRANSACTION 'obstacle'",
    )?;
    first.run("ALTER TABLE t ADD COLUMN v text")?;
    wait_until_blocked(&admin)?;
    Ok(cluster)
}

fn wait_until_blocked(admin: &Session) -> anyhow::Result<()> {
    eventually("the schema worker waits for a lock", BOUND, || {
        let waiting = "SELECT count(*) FROM pg_stat_activity
                       WHERE backend_type = 'shardman schema worker' AND wait_event_type = 'Lock'";
        Ok((admin.integer(waiting)? == 1).then_some(()))
    })
}

#[test]
fn a_server_shuts_down_while_a_worker_waits_for_a_prepared_transaction() -> anyhow::Result<()> {
    let cluster = with_a_blocked_schema_change()?;
    cluster.on_node("stop", 2)?;
    assert_eq!(cluster.server_state(2)?, "stopped");
    Ok(())
}

#[test]
fn a_node_that_has_caught_up_after_its_start_waits_for_the_next_leader() -> anyhow::Result<()> {
    let cluster = with_a_blocked_schema_change()?;
    cluster.superuser(1)?.run("SELECT shardman.transfer_leadership(3)")?;
    cluster.on_node("kill", 2)?;
    cluster.on_node("start", 2)?;
    let (admin, second) = (cluster.superuser(2)?, cluster.session(2)?);
    wait_until_blocked(&admin)?;
    cluster.on_node("pause", 3)?;
    admin.run("ROLLBACK PREPARED 'obstacle'")?;
    let found = second.integer("SELECT id FROM t");
    cluster.on_node("resume", 3)?;
    assert_eq!(found?, 7);
    Ok(())
}
