//! The line for the right to change the schema: it moves on whatever the waiting sessions do.

use std::thread;
use std::time::Duration;

use regress::{Session, TestCluster, db_error, eventually, key_on_node};

use crate::waiting::code_of;

const BOUND: Duration = Duration::from_secs(30);

fn create(name: &str) -> String {
    format!(
        "CREATE TABLE {name} (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)"
    )
}

fn wait_for_line(session: &Session, length: i64) -> anyhow::Result<()> {
    eventually("others stand in line", BOUND, || {
        let waits =
            "SELECT count(*) FROM shardman.lock_graph WHERE object = 'the schema of the cluster'";
        Ok((session.integer(waits)? == length).then_some(()))
    })
}

#[test]
fn the_line_moves_on() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    those_who_wait_get_their_turn(&cluster)?;
    who_gives_up_is_as_after_any_failed_statement(&cluster)?;
    a_deadlock_is_reported(&cluster)?;
    a_deadlock_with_an_earlier_wait_for_a_row_is_reported(&cluster)?;
    many_at_once_all_succeed(&cluster)?;
    nobody_waits_for_a_node_that_waits_for_him(&cluster)
}

fn those_who_wait_get_their_turn(cluster: &TestCluster) -> anyhow::Result<()> {
    let (holder, watcher) = (cluster.session(3)?, cluster.session(1)?);
    holder.run(&format!("BEGIN; {}", create("first")))?;
    thread::scope(|scope| {
        let wait = |node, name| {
            let session = cluster.session(node)?;
            anyhow::Ok(scope.spawn(move || session.run(&create(name))))
        };
        let second = wait(2, "second")?;
        wait_for_line(&watcher, 1)?;
        // Longer than anybody waits before he asks again.
        thread::sleep(Duration::from_millis(3500));
        let third = wait(1, "third")?;
        wait_for_line(&watcher, 2)?;
        // A concurrent index build waits for all snapshots.
        watcher.run("CREATE TABLE plain (i integer); SET statement_timeout = '20s'")?;
        watcher.run("CREATE INDEX CONCURRENTLY ON plain (i)")?;
        watcher.run("DROP TABLE plain; RESET statement_timeout")?;
        holder.run("COMMIT")?;
        for waiting in [second, third] {
            waiting.join().map_err(|_| anyhow::anyhow!("a session panicked"))??;
        }
        watcher.run("DROP TABLE first, second, third")
    })
}

fn who_gives_up_is_as_after_any_failed_statement(cluster: &TestCluster) -> anyhow::Result<()> {
    let holder = cluster.session(3)?;
    holder.run(&format!("BEGIN; {}", create("held")))?;
    for node in [1, 2] {
        for (setting, code) in [("statement_timeout", "57014"), ("lock_timeout", "55P03")] {
            let session = cluster.session(node)?;
            // The setting is rolled back with the statement, so it limits no other.
            let late = format!("SET {setting} = '300ms'; {}", create("late"));
            assert_eq!(session.failure(&late)?.code().code(), code);
            assert_eq!(session.integer("SELECT 1")?, 1, "no transaction is left behind");
            // Nor is one that goes on behind a savepoint.
            session.run("BEGIN; SAVEPOINT s")?;
            assert_eq!(session.failure(&late)?.code().code(), code);
            session.run("ROLLBACK TO s; COMMIT")?;
        }
    }
    holder.run("ROLLBACK")?;
    cluster
        .session(1)?
        .run("CREATE TABLE x (id int) WITH (distributed_by = 'id', num_parts = 3); DROP TABLE x")
}

/// One has changed the schema and wants a table that the other has locked; the other wants to
/// change the schema.
fn a_deadlock_is_reported(cluster: &TestCluster) -> anyhow::Result<()> {
    let watcher = cluster.session(1)?;
    watcher.run(&create("t"))?;
    for (first, second) in [(1, 2), (2, 1), (1, 1)] {
        let (changer, writer) = (cluster.session(first)?, cluster.session(second)?);
        writer.run("BEGIN; LOCK TABLE t IN ACCESS SHARE MODE")?;
        changer.run(&format!("BEGIN; {}", create("a")))?;
        let failed = thread::scope(|scope| {
            let writing = scope.spawn(|| writer.run(&create("b")));
            wait_for_line(&watcher, 1)?;
            let changed = changer.run("ALTER TABLE t ADD COLUMN v integer");
            changer.run("ROLLBACK")?;
            let written = writing.join().map_err(|_| anyhow::anyhow!("a session panicked"))?;
            anyhow::Ok([changed, written])
        })?;
        writer.run("ROLLBACK")?;
        let errors: Vec<_> = failed.iter().filter_map(|it| it.as_ref().err()).collect();
        assert_eq!(errors.len(), 1, "{errors:?}");
        let code = db_error(errors[0]).map(|error| error.code().code());
        assert_eq!(code, Some("40P01"), "{:#}", errors[0]);
    }
    watcher.run("DROP TABLE t")
}

/// The writer's server has looked for a deadlock, as it does once, before the change closes the cycle.
fn a_deadlock_with_an_earlier_wait_for_a_row_is_reported(
    cluster: &TestCluster,
) -> anyhow::Result<()> {
    let (changer, writer, watcher) =
        (cluster.session(1)?, cluster.session(1)?, cluster.session(1)?);
    watcher.run(&create("t"))?;
    watcher.run("INSERT INTO t SELECT generate_series(1, 30)")?;
    let key = key_on_node(cluster, "t", 1)?;
    let lock = format!(
        "BEGIN; SET LOCAL statement_timeout = '30s'; SELECT FROM t WHERE id = {key} FOR UPDATE"
    );
    changer.run(&lock)?;
    thread::scope(|scope| {
        let writing = scope.spawn(|| writer.run(&lock));
        eventually("the writer has waited for longer than deadlock_timeout", BOUND, || {
            let waits =
                "SELECT count(*) FROM pg_locks WHERE clock_timestamp() - waitstart > '1.5 s'";
            Ok((watcher.integer(waits)? == 1).then_some(()))
        })?;
        assert_eq!(changer.failure("ALTER TABLE t ADD COLUMN v integer")?.code().code(), "40P01");
        changer.run("ROLLBACK")?;
        writing.join().map_err(|_| anyhow::anyhow!("a session panicked"))?
    })?;
    writer.run("ROLLBACK; DROP TABLE t")
}

fn many_at_once_all_succeed(cluster: &TestCluster) -> anyhow::Result<()> {
    const SESSIONS: u16 = 18;
    thread::scope(|scope| {
        let sessions = (0..SESSIONS).map(|number| {
            scope.spawn(move || {
                cluster.session(1 + number % 3)?.run(&create(&format!("many_{number}")))
            })
        });
        let sessions: Vec<_> = sessions.collect();
        sessions.into_iter().try_for_each(|session| {
            session.join().map_err(|_| anyhow::anyhow!("a session panicked"))?
        })
    })?;
    let made = "SELECT count(*) FROM shardman.sharded_tables";
    assert_eq!(cluster.session(2)?.integer(made)?, i64::from(SESSIONS));
    Ok(())
}

/// A node that was restarted applies what it has missed and needs the table for it; a change that
/// comes meanwhile locks nothing there before.
fn nobody_waits_for_a_node_that_waits_for_him(cluster: &TestCluster) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    session.run("CREATE TABLE r (id integer PRIMARY KEY, v text) WITH (distributed_by = 'id', num_parts = 3)")?;
    cluster.on_node("kill", 2)?;
    session.run("ALTER TABLE r ADD COLUMN missed integer")?;
    cluster.on_node("start", 2)?;
    eventually("the index is made", BOUND, || {
        let outcome = session.run("CREATE INDEX ON r (v)");
        assert_ne!(code_of(&outcome), Some("40P01"), "{outcome:?}");
        outcome.map(Some)
    })?;
    eventually("the node serves the table", BOUND, || {
        cluster.session(2)?.integer("SELECT count(missed) FROM r").map(Some)
    })?;
    Ok(())
}
