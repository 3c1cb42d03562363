//! A partition goes on from its replica while it is being moved, and its source is up afterwards.

use std::thread;

use anyhow::{anyhow, ensure};
use regress::{PausedProcess, Session, Shape, TestCluster, jobs};

use crate::waiting::until;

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
        Self::on(TestCluster::up(3)?)
    }

    /// A promotion waits for a lock instead of trying again.
    fn with_long_lock_timeout() -> anyhow::Result<Self> {
        let config = &["shardman.move_lock_timeout=60s"];
        Self::on(TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?)
    }

    fn on(cluster: TestCluster) -> anyhow::Result<Self> {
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

    /// A move to the third node that waits for a lock there, and the transaction that has the lock.
    fn move_held_at_the_switch(&self) -> anyhow::Result<(i64, Session)> {
        let reader = self.reader_on(self.third)?;
        let job = self.move_to(self.third)?;
        jobs::says(&self.cluster, job, "the switch waits for locks")?;
        Ok((job, reader))
    }

    /// A transaction with a lock on the table on this node alone.
    fn reader_on(&self, node: u16) -> anyhow::Result<Session> {
        let reader = self.cluster.superuser(node)?;
        reader.run("BEGIN; PREPARE locking AS SELECT FROM m")?;
        Ok(reader)
    }

    fn begin_promotion(&self) -> anyhow::Result<i64> {
        self.admin.integer(&format!("SELECT shardman.drain_node({}, promote => true)", self.source))
    }

    /// A promotion that has the token and waits for a lock, and the transaction that has the lock.
    fn held_promotion(&self) -> anyhow::Result<(i64, Session)> {
        let obstacle = self.reader_on(self.replica)?;
        let job = self.begin_promotion()?;
        until(
            &obstacle,
            "count(*) > 0 FROM pg_locks WHERE relation = 'm'::regclass AND NOT granted",
        )?;
        Ok((job, obstacle))
    }

    fn until_the_token_is_waited_for(&self) -> anyhow::Result<()> {
        let waits = "FROM shardman.lock_graph WHERE object = 'the schema of the cluster'";
        until(&self.admin, &format!("count(*) > 0 {waits}"))
    }

    fn promote(&self) -> anyhow::Result<()> {
        jobs::succeeded(&self.cluster, self.begin_promotion()?)
    }

    fn has_failed(&self, job: i64) -> anyhow::Result<()> {
        let (status, message) = jobs::ended(&self.cluster, job)?;
        let reason = format!("has failed over to its replica on node {}", self.replica);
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
    let (job, reader) = stage.move_held_at_the_switch()?;
    stage.promote()?;
    reader.run("COMMIT")?;
    stage.has_failed(job)?;
    stage.has_recovered(job)
}

#[test]
fn a_move_fails_if_the_replica_is_promoted_while_the_switch_waits_for_the_token()
-> anyhow::Result<()> {
    let stage = Stage::with_long_lock_timeout()?;
    let (job, reader) = stage.move_held_at_the_switch()?;
    let (promotion, obstacle) = stage.held_promotion()?;
    stage.until_the_token_is_waited_for()?;
    reader.run("COMMIT")?;
    obstacle.run("COMMIT")?;
    jobs::succeeded(&stage.cluster, promotion)?;
    stage.has_failed(job)?;
    stage.has_recovered(job)
}

#[test]
fn a_table_that_waits_for_a_promotion_is_colocated_with_the_promoted_partition()
-> anyhow::Result<()> {
    let stage = Stage::with_long_lock_timeout()?;
    let client = stage.cluster.superuser(stage.third)?;
    // The session knows where the partition was.
    assert_eq!(client.integer("SELECT count(*) FROM m")?, 30);
    let (promotion, obstacle) = stage.held_promotion()?;
    let creation = thread::spawn(move || {
        client.run("CREATE TABLE c (id int) WITH (distributed_by = 'id', colocate_with = 'm')")
    });
    stage.until_the_token_is_waited_for()?;
    obstacle.run("COMMIT")?;
    jobs::succeeded(&stage.cluster, promotion)?;
    creation.join().map_err(|_| anyhow!("the client panicked"))??;
    for node in 1..=3 {
        let session = stage.cluster.superuser(node)?;
        session.run(&format!("INSERT INTO c VALUES ({node})"))?;
        assert_eq!(session.integer("SELECT count(*) FROM m JOIN c USING (id)")?, i64::from(node));
    }
    Ok(())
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

#[test]
fn a_move_is_canceled_while_its_destination_is_down() -> anyhow::Result<()> {
    let Stage { cluster, source, third, .. } = Stage::set()?;
    let admin = cluster.superuser(source)?;
    let failpoint = regress::Failpoint::arm(&cluster, "move-CatchUp")?;
    let job = admin
        .integer(&format!("SELECT shardman.move_part(part_name, {third}) FROM shardman.parts"))?;
    let driver = failpoint.reached()?;
    cluster.on_node("kill", third)?;
    driver.resume();
    until(&admin, &format!("state = 'down' FROM shardman.nodes WHERE id = {third}"))?;
    admin.run(&format!("SELECT shardman.cancel_cmd({job})"))?;
    until(&admin, &format!("status = 'canceled' FROM shardman.cmd_log WHERE id = {job}"))?;
    admin.run("ALTER TABLE m ADD more int; DELETE FROM m WHERE id > 20")?;

    cluster.on_node("start", third)?;
    until(&admin, "bool_and(state = 'active') FROM shardman.nodes")?;
    let again = format!("SELECT shardman.move_part(part_name, {third}) FROM shardman.parts");
    jobs::succeeded(&cluster, admin.integer(&again)?)?;
    assert_eq!(admin.integer("SELECT count(*) FROM m WHERE more IS NULL")?, 20);
    until(&admin, "count(*) = 0 FROM shardman.leftovers()")
}

#[test]
fn an_error_in_a_replica_during_alter_table_keeps_its_code() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let error = stage
        .cluster
        .superuser(stage.replica)?
        .failure("ALTER TABLE m ADD x int DEFAULT 1 UNIQUE")?;
    assert_eq!(error.code().code(), "23505", "{error}");
    Ok(())
}
