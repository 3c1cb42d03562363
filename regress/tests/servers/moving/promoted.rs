//! A partition goes on from its replica while it is being moved, and its source is up afterwards.

use anyhow::ensure;
use regress::{PausedProcess, Session, TestCluster, eventually, jobs};

use super::MOVE_BOUND;

/// A table `m` of one partition, and the roles of the three nodes.
struct Stage {
    cluster: TestCluster,
    /// With the third node.
    admin: Session,
    source: u16,
    replica: u16,
    third: u16,
}

impl Stage {
    fn set() -> anyhow::Result<Self> {
        let cluster = TestCluster::up(3)?;
        let one = cluster.superuser(1)?;
        one.run(
            "CREATE TABLE m (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 1, replicas = 1);
             INSERT INTO m SELECT generate_series(1, 30)",
        )?;
        until(&one, "in_sync FROM shardman.replicas")?;
        until(&one, "bool_and(status = 'success') FROM shardman.cmd_log")?;
        let node = |column| -> anyhow::Result<u16> {
            Ok(one.value(&format!("SELECT {column} FROM shardman.replicas"))?.parse()?)
        };
        let (source, replica) = (node("source")?, node("node_id")?);
        let third = 6 - source - replica;
        Ok(Stage { admin: cluster.superuser(third)?, cluster, source, replica, third })
    }

    fn move_to(&self, node: u16) -> anyhow::Result<i64> {
        self.admin
            .integer(&format!("SELECT shardman.move_part(part_name, {node}) FROM shardman.parts"))
    }

    /// A move that waits for its slot, and the transaction on the source that it waits for.
    fn held_move_to(&self, node: u16) -> anyhow::Result<(i64, Session)> {
        let obstacle = self.cluster.superuser(self.source)?;
        obstacle.run("BEGIN; SELECT pg_current_xact_id()")?;
        let job = self.move_to(node)?;
        until(
            &obstacle,
            "count(*) > 0 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted",
        )?;
        Ok((job, obstacle))
    }

    fn promote(&self) -> anyhow::Result<()> {
        let drain = format!("SELECT shardman.drain_node({}, promote => true)", self.source);
        jobs::succeeded(&self.cluster, self.admin.integer(&drain)?)
    }

    fn has_failed(&self, job: i64) -> anyhow::Result<()> {
        let (status, message) = jobs::ended(&self.cluster, job)?;
        let reason = format!("has gone on from its replica on node {}", self.replica);
        ensure!(status == "failed" && message.contains(&reason), "{status}: {message}");
        Ok(())
    }

    /// Nothing is left of the move, which kept the table from being changed.
    fn has_recovered(&self, job: i64) -> anyhow::Result<()> {
        let rows = format!("SELECT count(*) FROM shardman.move WHERE job_id = {job}");
        assert_eq!(self.admin.integer(&rows)?, 0);
        self.admin.run("ALTER TABLE m ADD COLUMN more int")?;
        until(&self.admin, "count(*) = 0 FROM shardman.leftovers()")?;
        assert_eq!(self.admin.integer("SELECT count(*) FROM m")?, 30);
        Ok(())
    }
}

fn until(session: &Session, condition: &str) -> anyhow::Result<()> {
    eventually(condition, MOVE_BOUND, || {
        Ok((session.value(&format!("SELECT {condition}"))? == "t").then_some(()))
    })
}

#[test]
fn a_move_fails_if_its_source_has_failed_over_and_is_back() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let Stage { cluster, admin, source, replica, third } = &stage;
    let (job, _obstacle) = stage.held_move_to(*third)?;
    // The driver never sees the source down.
    let worker = "pid FROM pg_stat_activity WHERE backend_type = 'shardman job worker'";
    let driver = PausedProcess::stop(&admin.value(&format!("SELECT {worker}"))?)?;
    cluster.on_node("kill", *source)?;
    until(admin, &format!("node_id = {replica} FROM shardman.parts"))?;
    cluster.on_node("start", *source)?;
    until(admin, "bool_and(state = 'active') FROM shardman.nodes")?;
    driver.resume();
    stage.has_failed(job)?;
    stage.has_recovered(job)
}

#[test]
fn a_move_fails_if_the_replica_is_promoted_before_the_switch() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let reader = stage.cluster.superuser(stage.third)?;
    // A lock on that node alone, which the promotion does not need.
    reader.run("BEGIN; PREPARE locking AS SELECT FROM m")?;
    let job = stage.move_to(stage.third)?;
    jobs::says(&stage.cluster, job, "the switch waits for locks")?;
    stage.promote()?;
    reader.run("COMMIT")?;
    stage.has_failed(job)?;
    stage.has_recovered(job)
}

#[test]
fn a_move_is_done_if_the_replica_on_its_destination_is_promoted() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let (job, obstacle) = stage.held_move_to(stage.replica)?;
    stage.promote()?;
    obstacle.run("COMMIT")?;
    jobs::succeeded(&stage.cluster, job)?;
    stage.has_recovered(job)
}
