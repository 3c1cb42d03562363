//! A partition that moves has its replicas from the cutover on.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use anyhow::ensure;
use regress::{Failpoint, PausedProcess, Session, TestCluster, db_error, eventually, jobs};

use super::bank::{BOUND, grows_by};
use super::lost_disk::{LostDisk, are_equal, have_replicas};
use crate::waiting::{pause_worker, until};

/// Three colocated tables: one with a key, one without, and one with ranges.
struct Stage {
    cluster: TestCluster,
    admins: Vec<Session>,
}

impl Stage {
    fn with(parts: u16, replicas: u16) -> anyhow::Result<Stage> {
        let cluster = TestCluster::with_unusual_defaults(3)?;
        cluster.session(1)?.run(&format!(
            "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = {parts}, replicas = {replicas});
             CREATE TABLE keyless (id int, v int) WITH (distributed_by = 'id', colocate_with = 't');
             CREATE TABLE ranged (id int REFERENCES t, at int, v int, PRIMARY KEY (id, at))
                 WITH (distributed_by = 'id', colocate_with = 't', partition_by = 'at', partition_bounds = '{{{{0,10}},{{10,20}}}}');
             INSERT INTO t SELECT i, 0 FROM generate_series(1, 30) AS i;
             INSERT INTO keyless TABLE t;
             INSERT INTO ranged SELECT id, id % 20, v FROM t"
        ))?;
        let admins = (1..=3).map(|node| cluster.superuser(node)).collect::<Result<_, _>>()?;
        let stage = Stage { cluster, admins };
        stage.settle()?;
        Ok(stage)
    }

    fn all(&self) -> Vec<&Session> {
        self.admins.iter().collect()
    }

    fn settle(&self) -> anyhow::Result<()> {
        have_replicas(&self.all())?;
        until(
            &self.admins[0],
            "bool_and(status NOT IN ('waiting', 'in progress')) FROM shardman.cmd_log",
        )
    }

    /// The node of partition 0.
    fn owner(&self) -> anyhow::Result<u16> {
        let sql = "SELECT node_id FROM shardman.parts WHERE rel = 't'::regclass AND pnum = 0";
        Ok(self.admins[0].value(sql)?.parse()?)
    }

    /// The source drives the move.
    fn begin_move(&self, node: u16) -> anyhow::Result<i64> {
        self.admins[usize::from(self.owner()? - 1)].integer(&format!(
            "SELECT shardman.move_part(part_name, {node}) FROM shardman.parts WHERE rel = 't'::regclass AND pnum = 0"
        ))
    }

    /// Stops a move right after its cutover. No other job builds a replica of the partition while this one runs.
    fn cut_over_to(&self, node: u16) -> anyhow::Result<(i64, PausedProcess)> {
        let failpoint = Failpoint::arm(&self.cluster, "move-CleanUp")?;
        let job = self.begin_move(node)?;
        Ok((job, failpoint.reached()?))
    }

    /// The nodes whose replicas of partition 0 are in sync.
    fn in_sync(&self) -> anyhow::Result<String> {
        self.admins[0].value(
            "SELECT coalesce(string_agg(node_id::text, ' ' ORDER BY node_id), '') FROM shardman.replicas
             WHERE rel = 't'::regclass AND pnum = 0 AND in_sync",
        )
    }

    /// Does something while a client writes all tables.
    fn amid_writes<T>(&self, act: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let (session, stop, done) =
            (self.cluster.session(1)?, &AtomicBool::new(false), &AtomicI64::new(0));
        let client = move || {
            for key in (1..=30).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                match session.run(&add_one(&format!("id = {key}"))) {
                    Ok(()) => drop(done.fetch_add(1, Ordering::Relaxed)),
                    Err(error) => {
                        let code = db_error(&error).map(|it| it.code().code());
                        ensure!(matches!(code, Some("40001" | "40P01" | "55P03")), "{error:#}");
                    }
                }
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let client = scope.spawn(client);
            let acted = grows_by("rows are written", done, 5).and_then(|()| act());
            let written = grows_by("rows are written again", done, 30);
            stop.store(true, Ordering::Relaxed);
            client.join().expect("no panic").and(written).and(acted)
        })
    }
}

fn add_one(condition: &str) -> String {
    ["t", "keyless", "ranged"]
        .map(|table| format!("UPDATE {table} SET v = v + 1 WHERE {condition}"))
        .join("; ")
}

fn sums(session: &Session) -> anyhow::Result<String> {
    session.value("SELECT concat_ws(' ', sum(v), (SELECT sum(v) FROM keyless), (SELECT sum(v) FROM ranged)) FROM t")
}

/// Moves partition 0 to each of the nodes in turn, and compares its replica nodes right after each cutover.
fn replicas_follow(stage: &Stage, moves: &[(u16, &str)]) -> anyhow::Result<()> {
    for (node, replica_nodes) in moves {
        let (job, driver) = stage.amid_writes(|| stage.cut_over_to(*node))?;
        // A busy machine may have a node fall out of sync for a moment, but no replica is built meanwhile.
        eventually("the replicas are in sync", BOUND, || {
            Ok((stage.in_sync()? == *replica_nodes).then_some(()))
        })?;
        are_equal(&stage.all())?;
        driver.resume();
        jobs::succeeded(&stage.cluster, job)?;
        ensure!(stage.admins[0].rows("SELECT * FROM shardman.leftovers()")?.is_empty());
    }
    Ok(())
}

#[test]
fn a_moved_partition_has_its_replica_with_those_of_its_new_node() -> anyhow::Result<()> {
    let stage = Stage::with(6, 1)?;
    let first = stage.owner()?;
    let (next, previous) = (first % 3 + 1, (first + 1) % 3 + 1);
    // The replica goes to the move's source, and then to a node that takes no other part in it.
    replicas_follow(&stage, &[(previous, &first.to_string()), (first, &next.to_string())])
}

#[test]
fn a_moved_partition_keeps_two_replicas() -> anyhow::Result<()> {
    let stage = Stage::with(1, 2)?;
    let node = stage.owner()? % 3 + 1;
    let others: Vec<_> = (1..=3).filter(|it| *it != node).map(|it| it.to_string()).collect();
    replicas_follow(&stage, &[(node, &others.join(" "))])
}

#[test]
fn an_empty_node_may_be_lost_right_after_a_partition_has_moved_there() -> anyhow::Result<()> {
    let stage = Stage::with(1, 1)?;
    let source = stage.owner()?;
    let (node, client) = (source % 3 + 1, stage.cluster.session(source)?);
    let (job, driver) = stage.cut_over_to(node)?;
    ensure!(stage.in_sync()?.len() == 1, "the cutover has not waited for the replica node");
    client.run(&add_one("true"))?;
    let _lost = LostDisk::of(&stage.cluster, node)?;
    let found = eventually("the rows are served", BOUND, || {
        sums(&stage.cluster.session(source)?).map(Some)
    })?;
    ensure!(found == "30 30 30", "{found}");
    // Neither the job's end nor the next replica needs the lost node.
    driver.resume();
    let admin = stage.cluster.superuser(source)?;
    until(&admin, &format!("status = 'success' FROM shardman.cmd_log WHERE id = {job}"))?;
    until(&admin, "count(*) = 3 FROM shardman.replicas WHERE in_sync")
}

#[test]
fn rows_wait_for_a_replica_node_that_commits_the_cutover_late() -> anyhow::Result<()> {
    let stage = Stage::with(6, 1)?;
    let source = stage.owner()?;
    let (node, late) = (source % 3 + 1, (source + 1) % 3 + 1);
    let admin = |node: u16| &stage.admins[usize::from(node - 1)];
    let built = Failpoint::arm(&stage.cluster, "move-replica-CatchUp")?;
    let job = stage.begin_move(node)?;
    let driver = built.reached()?;
    let paused = ["schema worker", "recovery worker"].map(|it| pause_worker(admin(late), it));
    let paused = paused.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let decided = Failpoint::arm(&stage.cluster, "commit-decided")?;
    driver.resume();
    let driver = decided.reached()?;
    admin(late).run(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE query LIKE 'PREPARE TRANSACTION%'",
    )?;
    driver.resume();
    until(admin(node), &format!("node_id = {node} FROM shardman.placement WHERE pnum = 0"))?;
    let leaf = admin(node)
        .value("SELECT part_name FROM shardman.parts WHERE rel = 't'::regclass AND pnum = 0")?;
    let key = admin(node)
        .integer(&format!("SET lock_timeout = 0; SELECT min(id) FROM shardman_data.{leaf}"))?;
    admin(node).run(&format!("UPDATE t SET v = 7 WHERE id = {key}"))?;
    until(admin(late), "count(*) > 0 FROM pg_locks WHERE locktype = 'object' AND NOT granted")?;
    drop(paused);
    jobs::succeeded(&stage.cluster, job)?;
    until(admin(late), &format!("v = 7 FROM shardman_replica.{leaf} WHERE id = {key}"))?;
    let rebuilt = admin(late).rows(&format!("SELECT * FROM shardman.cmd_log WHERE id > {job}"))?;
    ensure!(rebuilt.is_empty(), "{rebuilt:?}");
    Ok(())
}

#[test]
fn a_canceled_move_keeps_the_replica_and_leaves_no_copy() -> anyhow::Result<()> {
    let stage = Stage::with(1, 1)?;
    let (before, node) = (stage.in_sync()?, stage.owner()? % 3 + 1);
    let reader = stage.cluster.superuser(node)?;
    reader.run("BEGIN; PREPARE locking AS SELECT FROM t")?;
    let job = stage.begin_move(node)?;
    jobs::says(&stage.cluster, job, "the switch waits for locks")?;
    let admin = &stage.admins[0];
    let slots = "FROM shardman.gv_replication_slots WHERE slot_name ~ '^shardman_move_'";
    ensure!(admin.integer(&format!("SELECT count(*) {slots}"))? == 2);
    ensure!(admin.rows("SELECT * FROM shardman.leftovers()")?.is_empty());
    admin.run(&format!("SELECT shardman.cancel_cmd({job})"))?;
    reader.run("COMMIT")?;
    ensure!(jobs::ended(&stage.cluster, job)?.0 == "canceled");
    ensure!(admin.integer(&format!("SELECT count(*) {slots}"))? == 0);
    ensure!(admin.rows("SELECT * FROM shardman.leftovers()")?.is_empty());
    stage.settle()?;
    ensure!(stage.in_sync()? == before);
    Ok(())
}

#[test]
fn a_node_that_has_joined_during_the_move_gets_its_replica() -> anyhow::Result<()> {
    let stage = Stage::with(1, 2)?;
    let (copying, destination) =
        (Failpoint::arm(&stage.cluster, "move-Copy")?, stage.owner()? % 3 + 1);
    let job = stage.begin_move(destination)?;
    let driver = copying.reached()?;
    stage.cluster.dev(&["add"])?;
    stage.admins[0].run("SELECT shardman.set_replevel('t', 3)")?;
    driver.resume();
    until(&stage.admins[0], &format!("ended IS NOT NULL FROM shardman.cmd_log WHERE id = {job}"))?;
    jobs::succeeded(&stage.cluster, job)?;
    until(
        &stage.admins[0],
        "bool_or(in_sync) FROM shardman.replicas WHERE rel = 't'::regclass AND node_id = 4",
    )?;
    let fourth = stage.cluster.superuser(4)?;
    are_equal(&[stage.all(), vec![&fourth]].concat())
}
