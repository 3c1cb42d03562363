//! Schema changes and repairs under REPEATABLE READ, when others have committed since the snapshot was taken.

use regress::{TestCluster, eventually};

use crate::twins::are_refused;

const TABLE: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2)";
const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";

#[test]
fn a_transaction_that_has_missed_a_schema_change_makes_none() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (changer, other) = (cluster.session(1)?, cluster.session(1)?);
    other.run(TABLE)?;
    changer.run(BEGIN)?;
    other.run("ALTER TABLE t ADD UNIQUE (v)")?;
    for _ in 0..2 {
        are_refused(&changer, &[("SAVEPOINT s; DROP TABLE t", "40001")])?;
        changer.run("ROLLBACK TO s")?;
    }
    changer.run("ROLLBACK")?;

    // An object of one node is no change of the cluster's schema.
    changer.run(BEGIN)?;
    other.run("CREATE TYPE e AS ENUM ('a')")?;
    changer.run("ALTER TABLE t DROP v; ALTER TABLE t ADD e e DEFAULT 'a'; COMMIT")?;
    assert_eq!(cluster.session(2)?.value("INSERT INTO t VALUES (1) RETURNING e")?, "a");
    Ok(())
}

#[test]
fn a_single_statement_sees_the_schema_change_that_it_has_waited_for() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (changer, other, watcher) = (cluster.session(1)?, cluster.session(1)?, cluster.session(1)?);
    other.run(TABLE)?;
    changer.run("SET default_transaction_isolation = 'repeatable read'")?;
    other.run("BEGIN; ALTER TABLE t ADD UNIQUE (v)")?;
    let dropping = std::thread::spawn(move || changer.run("DROP TABLE t"));
    eventually("the statement waits", std::time::Duration::from_secs(60), || {
        Ok(watcher.rows("SELECT 1 FROM pg_stat_activity WHERE query = 'DROP TABLE t' AND wait_event IS NOT NULL")?.pop())
    })?;
    other.run("COMMIT")?;
    dropping.join().expect("no panic")?;
    for node in 1..=2 {
        assert_eq!(
            cluster
                .session(node)?
                .integer("SELECT count(*) FROM pg_class WHERE relname ~ 't_v_key'")?,
            0
        );
    }
    Ok(())
}

#[test]
fn copies_are_compared_and_repaired_as_they_are_now() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (repairer, other) = (cluster.session(1)?, cluster.session(2)?);
    other.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    for (id, is_global) in [(1, false), (2, true)] {
        repairer.run(&format!("SET shardman.global_snapshot = {is_global}"))?;
        repairer.run(BEGIN)?;
        other.run(&format!("INSERT INTO r VALUES ({id})"))?;
        assert_eq!(repairer.integer("SELECT shardman.repair_replicated('r')")?, 0);
        assert_eq!(repairer.integer("SELECT count(*) FROM shardman.check_replicated('r')")?, 0);
        assert_eq!(repairer.integer("SELECT count(*) FROM r")?, id - 1);
        repairer.run("COMMIT")?;
        assert_eq!(other.integer("SELECT count(*) FROM r")?, id);
    }
    Ok(())
}
