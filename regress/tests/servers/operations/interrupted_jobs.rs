//! Jobs whose nodes fail, join or are removed, or whose objects are renamed, before they end.

use std::thread::JoinHandle;

use regress::{Session, TestCluster};

use crate::twins::are_refused;
use crate::waiting::{code_of, until};

/// A cluster whose table `t` has 100 rows, none of them on node 1, and a superuser's session on node 2.
fn set_up() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::up(3)?;
    cluster.session(2)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 100)",
    )?;
    let admin = cluster.superuser(2)?;
    assert_eq!(admin.integer("SELECT min(node_id) FROM shardman.parts")?, 2);
    Ok((cluster, admin))
}

/// A statement that waits for its job.
struct Submitted(JoinHandle<anyhow::Result<()>>);

impl Submitted {
    fn on(cluster: &TestCluster, statement: &'static str) -> anyhow::Result<Submitted> {
        let (session, watcher) = (cluster.superuser(2)?, cluster.superuser(2)?);
        let jobs = watcher.integer("SELECT count(*) FROM shardman.cmd_log")?;
        let thread = std::thread::spawn(move || session.run(statement));
        until(&watcher, &format!("count(*) > {jobs} FROM shardman.cmd_log"))?;
        Ok(Submitted(thread))
    }

    fn outcome(self) -> anyhow::Result<()> {
        self.0.join().expect("the session's thread")
    }
}

fn holding(cluster: &TestCluster, node: u16, statement: &str) -> anyhow::Result<Session> {
    let session = cluster.session(node)?;
    session.run(&format!("BEGIN; {statement}"))?;
    Ok(session)
}

fn lose_first_node(cluster: &TestCluster, admin: &Session) -> anyhow::Result<()> {
    cluster.on_node("kill", 1)?;
    until(admin, "state = 'down' FROM shardman.nodes WHERE id = 1")?;
    admin.run("SELECT shardman.rm_node(1, force => true)")?;
    until(admin, "count(*) = 2 FROM shardman.nodes")
}

const ALL_HAVE_ENDED: &str =
    "bool_and(status NOT IN ('waiting', 'in progress')) FROM shardman.cmd_log";
const IS_SWITCHING: &str = "state ~ 'switching' FROM shardman.cmd_log";

#[test]
fn a_queued_split_puts_no_rows_on_a_removed_node() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    let writer = holding(&cluster, 2, "UPDATE t SET v = 1")?;
    let index = Submitted::on(&cluster, "CREATE INDEX CONCURRENTLY ON t (v)")?;
    let split = Submitted::on(&cluster, "SELECT shardman.split_partition('shard_1_t_0', 1)")?;
    admin.run("SELECT shardman.wait_cmd(shardman.rm_node(1))")?;
    writer.run("COMMIT")?;
    index.outcome()?;
    assert_eq!(code_of(&split.outcome()), Some("0A000"));
    assert_eq!(admin.integer("SELECT count(*) FROM t")?, 100);
    Ok(())
}

#[test]
fn a_redistribution_does_not_switch_to_lost_partitions() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    let reader = holding(&cluster, 2, "TABLE t")?;
    let job = Submitted::on(&cluster, "SELECT shardman.redistribute_table('t', num_parts => 3)")?;
    until(&admin, IS_SWITCHING)?;
    lose_first_node(&cluster, &admin)?;
    reader.run("COMMIT")?;
    assert_eq!(code_of(&job.outcome()), Some("55000"));
    assert_eq!(admin.integer("SELECT count(*) FROM t")?, 100);
    Ok(())
}

#[test]
fn a_redistribution_ends_although_its_foreign_key_cannot_be_validated() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    cluster.session(2)?.run(
        "CREATE TABLE u (id int, t int REFERENCES t) WITH (distributed_by = 'id', num_parts = 3)",
    )?;
    let reader = holding(&cluster, 2, "TABLE t")?;
    let job = Submitted::on(&cluster, "SELECT shardman.redistribute_table('t', num_parts => 3)")?;
    until(&admin, IS_SWITCHING)?;
    lose_first_node(&cluster, &admin)?;
    reader.run("COMMIT")?;
    until(&admin, ALL_HAVE_ENDED)?;
    assert_eq!(code_of(&job.outcome()), Some("55000"));
    Ok(())
}

#[test]
fn a_removal_overtakes_the_jobs_that_wait_for_its_node_and_fails_them() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    cluster.session(1)?.run("CREATE TABLE a (id int); CREATE TABLE b (id int)")?;
    let _writer = holding(&cluster, 1, "LOCK a, b IN ROW EXCLUSIVE MODE")?;
    // Two jobs take all places of their node.
    for table in ["a", "b"] {
        admin.run(&format!(
            "SELECT shardman.create_hash_partitions(1, '{table}', 'id', 3, false, false)"
        ))?;
    }
    lose_first_node(&cluster, &admin)?;
    until(&admin, ALL_HAVE_ENDED)?;
    assert_eq!(admin.integer("SELECT count(*) FROM shardman.cmd_log WHERE status = 'failed'")?, 2);
    Ok(())
}

#[test]
fn jobs_for_indexes_keep_the_names_that_they_rely_on() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    admin.run("CREATE INDEX i ON t (v); SET lock_timeout = '10s'")?;
    let writer = holding(&cluster, 2, "UPDATE t SET v = 1")?;
    let build = Submitted::on(&cluster, "CREATE UNIQUE INDEX CONCURRENTLY ON t (id, v)")?;
    let drop = Submitted::on(&cluster, "DROP INDEX CONCURRENTLY i")?;
    let changes =
        ["ALTER INDEX i RENAME TO j", "ALTER TABLE t RENAME v TO w", "ALTER TABLE t DROP v"];
    are_refused(&admin, &changes.map(|it| (it, "55006")))?;
    writer.run("COMMIT")?;
    build.outcome()?;
    drop.outcome()?;
    admin.run("RESET lock_timeout")?;
    admin.run("ALTER TABLE t RENAME v TO w")
}

#[test]
fn dropping_an_index_fails_if_its_schema_is_renamed() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    admin.run("CREATE INDEX i ON t (v)")?;
    let writer = holding(&cluster, 2, "UPDATE t SET v = 1")?;
    let older = Submitted::on(&cluster, "REINDEX TABLE CONCURRENTLY t")?;
    let drop = Submitted::on(&cluster, "DROP INDEX CONCURRENTLY i")?;
    admin.run("ALTER SCHEMA public RENAME TO other")?;
    writer.run("COMMIT")?;
    assert_eq!(code_of(&drop.outcome()), Some("40001"));
    older.outcome()
}

#[test]
fn a_plain_index_is_not_taken_for_the_unique_one_of_a_job() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    admin.run("CREATE INDEX ON t (id, v); CREATE TABLE r (id int) WITH (replicated)")?;
    let other = cluster.superuser(3)?;
    other.run("BEGIN; COMMENT ON TABLE r IS 'takes the DDL lock'")?;
    let build = Submitted::on(&cluster, "CREATE UNIQUE INDEX CONCURRENTLY ON t (id, v)")?;
    until(&admin, "state ~ 'attaching' FROM shardman.cmd_log")?;
    cluster.on_node("kill", 2)?;
    assert!(build.outcome().is_err());
    drop(other);
    let admin = cluster.superuser(1)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 2")?;
    cluster.on_node("start", 2)?;
    until(&admin, ALL_HAVE_ENDED)?;
    assert_eq!(
        admin.integer(
            "SELECT count(*) FROM pg_index WHERE indrelid = 't'::regclass AND indisunique"
        )?,
        2
    );
    Ok(())
}

#[test]
fn a_node_that_joins_gets_the_index_that_is_being_built() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run("CREATE TABLE r (id int) WITH (replicated)")?;
    let analysis = holding(&cluster, 1, "ANALYZE r")?;
    let build = Submitted::on(&cluster, "CREATE UNIQUE INDEX CONCURRENTLY i ON r (id)")?;
    until(&cluster.superuser(1)?, "count(*) > 0 FROM pg_locks WHERE NOT granted")?;
    cluster.dev(&["add"])?;
    analysis.run("ROLLBACK")?;
    build.outcome()?;
    assert_eq!(
        cluster.superuser(3)?.integer("SELECT count(*) FROM pg_indexes WHERE indexname = 'i'")?,
        1
    );
    Ok(())
}

#[test]
fn a_job_commits_synchronously_whatever_the_default_is() -> anyhow::Result<()> {
    let (cluster, admin) = set_up()?;
    admin.run("ALTER TABLE t ADD CHECK (current_setting('synchronous_commit') = 'on')")?;
    for node in 1..=3 {
        cluster.superuser(node)?.run("ALTER DATABASE postgres SET synchronous_commit = local")?;
    }
    // Each node copies its own rows for the first, and the driver copies all for the second.
    admin.run("ALTER TABLE t SET (num_parts = 4)")?;
    admin.run("ALTER TABLE t SET (num_parts = 3)")?;
    assert_eq!(admin.integer("SELECT count(*) FROM shardman.cmd_log WHERE status = 'success'")?, 2);
    Ok(())
}
