//! Nodes lock a table, and commit its cutover, one after the other.

use regress::{Moment, TestCluster, eventually};

use super::BOUND;
use crate::waiting::{code_of, pause_worker};

#[test]
fn a_statement_waits_for_a_node_that_commits_the_switch_late() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (asking, early) = (cluster.session(1)?, cluster.session(2)?);
    asking.run(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT g, g FROM generate_series(1, 30) g",
    )?;
    let switch = cluster.proxy(3).stop_at("SET LOCAL lock_timeout = '1s'", Moment::Request);
    let end_of_switch = cluster.proxy(3).stop_at("DROP SCHEMA IF EXISTS", Moment::Request);
    let job = std::thread::spawn(move || asking.run("ALTER TABLE t SET (num_parts = 3)"));
    switch.wait(BOUND)?;
    early.run("UPDATE t SET u = -id")?;
    switch.release();

    end_of_switch.wait(BOUND)?;
    let queue = pause_worker(&cluster.superuser(3)?, "schema worker")?;
    let commit = cluster.proxy(3).stop_at("COMMIT PREPARED", Moment::Request);
    end_of_switch.release();
    commit.wait(BOUND)?;
    eventually("node 2 has committed", BOUND, || {
        Ok((early.integer("SELECT count(*) FROM pg_prepared_xacts")? == 0).then_some(()))
    })?;
    early.run("SET lock_timeout = '20ms'")?;
    for id in 1..=30 {
        for condition in [format!("id = {id} AND u < 0"), format!("u = -{id}")] {
            let found = early.integer(&format!("SELECT count(*) FROM t WHERE {condition}"));
            let outcome = found.map(|count| assert_eq!(count, 1, "{condition}"));
            assert!(outcome.is_ok() || code_of(&outcome) == Some("55P03"), "{outcome:?}");
        }
    }
    commit.release();
    drop(queue);
    job.join().expect("the statement does not panic")?;
    early.run("RESET lock_timeout")?;
    assert_eq!(early.integer("SELECT count(*) FROM t WHERE u = -id")?, 30);
    Ok(())
}

#[test]
fn a_redistribution_that_blocks_writers_lets_an_earlier_one_finish() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (asking, writer) = (cluster.session(1)?, cluster.session(2)?);
    asking.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    // Like a statement that has just begun, this locks the table on its own node only.
    writer.run("BEGIN; PREPARE p AS DELETE FROM t")?;
    let change = std::thread::spawn(move || asking.run("ALTER TABLE t SET (num_parts = 3)"));
    eventually("the change waits for the writer", BOUND, || {
        let waiters =
            "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted";
        Ok((writer.integer(waiters)? > 0).then_some(()))
    })?;
    writer.run("INSERT INTO t SELECT generate_series(1, 30); COMMIT")?;
    change.join().expect("the statement does not panic")?;
    assert_eq!(writer.integer("SELECT count(*) FROM t")?, 30);
    Ok(())
}
