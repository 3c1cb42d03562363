//! Replicas that lack a commit are neither promoted nor read.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use regress::{Moment, TestCluster, db_error, eventually, poll_slowly};

use super::bank::BOUND;
use super::waiting_commits::{Replicated, TABLE};

const MADE: &str = "SELECT made FROM shardman.held_replica WHERE is_complete";

impl Replicated {
    /// Waits until a replica is in sync that was made later than the one of `made`.
    fn is_rebuilt(&self, made: &str) -> anyhow::Result<()> {
        poll_slowly("the replica is rebuilt", BOUND, || {
            let mut all = Vec::new();
            for node in 1..=3 {
                all.extend(self.cluster.session(node)?.rows(MADE)?.into_iter().flatten().flatten());
            }
            Ok((all.len() == 1 && all[0] != made).then_some(()))
        })?;
        self.in_sync()
    }
}

#[test]
fn a_replica_with_a_damaged_journal_is_rebuilt() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::with_unusual_defaults(3)?)?;
    let Replicated { cluster, source, replica } = &stage;
    let (writer, locker) = (cluster.session(*source)?, cluster.session(*replica)?);
    writer.run(&format!("INSERT INTO {TABLE} VALUES (1, 'first')"))?;
    stage.in_sync()?;
    let made = locker.value(MADE)?;
    let directory = PathBuf::from(cluster.superuser(*replica)?.value("SHOW data_directory")?);
    let journal =
        directory.join(format!("shardman/changes_of_node_{}", cluster.member_id(*source)?));
    // Behind this lock the next commits are only in the journal.
    let part = locker.value("SELECT quote_ident(part_name) FROM shardman.replicas")?;
    locker.run(&format!("BEGIN; LOCK shardman_replica.{part}"))?;
    writer.run(&format!("INSERT INTO {TABLE} VALUES (2, 'MARKER')"))?;
    writer.run(&format!("INSERT INTO {TABLE} VALUES (3, 'last')"))?;
    let segment = journal.join(format!("{:020}.segment", 1));
    let find =
        |bytes: &[u8], text: &[u8]| bytes[..1 << 16].windows(text.len()).position(|it| it == text);
    eventually("the journal has them", BOUND, || Ok(find(&std::fs::read(&segment)?, b"last")))?;
    cluster.on_node("kill", *replica)?;
    let mut bytes = std::fs::read(&segment)?;
    let at = find(&bytes, b"MARKER").context("the row is in the journal")?;
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes)?;
    cluster.on_node("start", *replica)?;
    stage.is_rebuilt(&made)
}

/// A table without a key has nothing that would refuse the second row.
#[test]
fn changes_that_a_promotion_commits_late_are_applied_once() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let Replicated { cluster, source, replica } = &stage;
    let (writer, reader) = (cluster.session(*source)?, cluster.superuser(*replica)?);
    writer.run(&format!(
        "CREATE TABLE keyless (id int) WITH (distributed_by = 'id', colocate_with = $${TABLE}$$)"
    ))?;
    stage.in_sync()?;
    let part = reader.value(
        "SELECT 'shardman_replica.' || part_name FROM shardman.replicas WHERE part_name ~ 'keyless'",
    )?;
    let worker_waits = || {
        let waiting = "SELECT pid FROM pg_stat_activity
                       WHERE backend_type = 'shardman replica worker' AND wait_event_type = 'Lock'";
        eventually("the worker waits", BOUND, || Ok(reader.rows(waiting)?.pop()))
    };
    let promotion = cluster.superuser(*replica)?;
    promotion.run(&format!("BEGIN; LOCK {part}"))?;
    writer.run("INSERT INTO keyless VALUES (1)")?;
    worker_waits()?;
    // This ends the worker, and the next one starts before the commit.
    promotion
        .run(&format!("SELECT shardman.finish_replicas({}, 0)", cluster.member_id(*source)?))?;
    worker_waits()?;
    promotion.run("COMMIT")?;
    writer.run("INSERT INTO keyless VALUES (2)")?;
    let rows = eventually("the replica has the last row", BOUND, || {
        let rows = reader.value(&format!("SELECT array_agg(id ORDER BY id) FROM {part}"))?;
        Ok(rows.contains('2').then_some(rows))
    })?;
    assert_eq!(rows, "{1,2}");
    Ok(())
}

#[test]
fn a_replica_whose_slot_was_invalidated_is_rebuilt() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::up(3)?)?;
    let writer = stage.cluster.session(stage.source)?;
    let admin = stage.cluster.superuser(stage.source)?;
    let made = stage.cluster.session(stage.replica)?.value(MADE)?;
    admin.run("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")?;
    admin.run("SELECT pg_reload_conf()")?;
    let paused = stage.pause(stage.replica, "replica worker")?;
    let mut id = 0;
    eventually("the slot is invalidated", BOUND, || {
        id += 1;
        writer.run(&format!("INSERT INTO {TABLE} VALUES ({id})"))?;
        admin.run("SELECT pg_switch_wal(); CHECKPOINT")?;
        Ok((admin.value("SELECT wal_status FROM pg_replication_slots")? == "lost").then_some(()))
    })?;
    admin.run("ALTER SYSTEM RESET max_slot_wal_keep_size")?;
    admin.run("SELECT pg_reload_conf()")?;
    drop(paused);
    stage.is_rebuilt(&made)
}

#[test]
fn a_replica_is_not_read_while_an_acknowledged_commit_is_prepared() -> anyhow::Result<()> {
    let stage = Replicated::set_up(TestCluster::with_proxies(3)?)?;
    let Replicated { cluster, source, replica } = &stage;
    let coordinator = 6 - source - replica;
    let (writer, reader) = (cluster.session(coordinator)?, cluster.session(*replica)?);
    writer.run("CREATE TABLE local (id int)")?;
    writer.run(&format!("INSERT INTO {TABLE} VALUES (1, 'old')"))?;
    let read = format!("SELECT v FROM {TABLE} WHERE id = 1");
    reader.run("SET shardman.read_replicas = on")?;
    let is_read = || {
        eventually("the replica is read", BOUND, || {
            let plan = reader.rows(&format!("EXPLAIN (ANALYZE, VERBOSE) {read}"))?;
            Ok(format!("{plan:?}").contains("shardman_replica").then_some(()))
        })
    };
    is_read()?;

    let recovery = stage.pause(coordinator, "recovery worker")?;
    let stop = cluster.proxy(*source).stop_at("COMMIT PREPARED 'sc_", Moment::Request);
    writer.run(&format!(
        "BEGIN; INSERT INTO local VALUES (1); UPDATE {TABLE} SET v = 'new'; COMMIT"
    ))?;
    ensure!(stop.is_held());
    match reader.value(&read) {
        Ok(value) => ensure!(value == "new", "an acknowledged commit is not seen"),
        Err(error) => {
            ensure!(db_error(&error).is_some_and(|it| it.code().code() == "40001"), "{error:#}")
        }
    }
    drop((stop, recovery));
    is_read()?;
    ensure!(reader.value(&read)? == "new");
    Ok(())
}

/// No table has the id of these colocation groups.
#[test]
fn health_misses_replicas_of_a_schema_and_of_a_group_without_its_first_table() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE SCHEMA tenant; CREATE TABLE tenant.t (id int PRIMARY KEY)")?;
    admin.run("SELECT shardman.distribute_schema('tenant')")?;
    admin.run(
        "CREATE TABLE first (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 1);
         CREATE TABLE second (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 'first');
         CREATE TABLE third (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 'first')",
    )?;
    admin.run("DROP TABLE first")?;
    // No slot is made, and so no replica, before these transactions end.
    let old = [cluster.session(1)?, cluster.session(2)?];
    old.iter().try_for_each(|session| session.run("BEGIN; SELECT pg_current_xact_id()"))?;
    admin.run("SELECT shardman.set_replevel('tenant.t', 1), shardman.set_replevel('third', 1)")?;
    let check = "FROM shardman.health() WHERE \"check\" = 'partitions have their replicas'";
    let detail = admin
        .value(&format!(r"SELECT regexp_replace(detail, 'shard_\S+ of ', '', 'g') {check}"))?;
    ensure!(
        detail == "tenant.t: 0 of 1 are there; public.second: 0 of 1 are there",
        "health() says \"{detail}\""
    );
    drop(old);
    poll_slowly("they are there", BOUND, || {
        Ok((admin.value(&format!("SELECT ok {check}"))? == "t").then_some(()))
    })
}
