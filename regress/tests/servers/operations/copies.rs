//! Copies of nodes that are started while the cluster runs.

use std::time::Duration;

use anyhow::ensure;
use regress::{Session, TestCluster, eventually, jobs};

use super::server::Server;
use crate::waiting::until;

const BOUND: Duration = Duration::from_secs(60);

/// Reads and writes through every node, and changes the schema.
fn works(cluster: &TestCluster, rows: i64) -> anyhow::Result<()> {
    for node in 1..=3 {
        let session = cluster.session(node)?;
        eventually("the node serves", BOUND, || {
            session.integer("SELECT count(*) FROM t").map(Some)
        })?;
        ensure!(session.integer("SELECT count(*) FROM t")? == rows);
        session.run("UPDATE t SET v = v + 1; CREATE TABLE u (id integer PRIMARY KEY) WITH (distributed_by = 'id'); DROP TABLE u")?;
    }
    Ok(())
}

#[test]
fn a_restore_drill_beside_the_cluster_leaves_it_alone() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 3000) AS i",
    )?;
    cluster.session(1)?.run("SELECT shardman.broadcast_all_sql('CREATE TABLE own (id int)')")?;
    cluster.session(1)?.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    let copies = (1..=3)
        .map(|node| Server::backup_of(&cluster, node, node + 3))
        .collect::<Result<Vec<_>, _>>()?;
    copies.iter().try_for_each(Server::start)?;
    let mut held = 0;
    for copy in &copies {
        let session = copy.superuser()?;
        let error = eventually("the copy is told so", BOUND, || {
            let error = session.failure("SELECT count(*) FROM t")?;
            Ok((error.code().code() == "55000").then_some(error))
        })?;
        ensure!(error.detail().is_some_and(|it| it.contains("is a copy of node")), "{error:?}");
        ensure!(error.hint().is_some_and(|hint| !hint.contains("drop")), "{error:?}");
        ensure!(copy.session()?.failure("SELECT count(*) FROM t")?.code().code() == "57P03");
        copy.session()?.run("ROLLBACK")?;
        // It has the addresses of the nodes that run, and must not act on them.
        for call in
            ["broadcast_all_sql('DELETE FROM own')", "repair_replicated('r')", "advisory_lock(1)"]
        {
            let error = session.failure(&format!("SELECT shardman.{call}"))?;
            ensure!(error.code().code() == "55000", "{call}: {error:?}");
        }
        works(&cluster, 3000)?;
        // Its rows can be looked at once it has forgotten the cluster.
        session.run("SELECT shardman.leave_cluster()")?;
        let session = copy.session()?;
        for leaf in session.rows("SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND relnamespace = 'shardman_data'::regnamespace")? {
            let leaf = leaf.into_iter().flatten().next().unwrap_or_default();
            held += session.integer(&format!("SELECT count(*) FROM {leaf}"))?;
        }
    }
    ensure!(held == 3000, "the copies hold {held} rows");
    works(&cluster, 3000)?;

    // A node that is away keeps its place.
    let again = Server::backup_of(&cluster, 3, 7)?;
    cluster.on_node("stop", 3)?;
    again.start()?;
    until_refused(&again, "looks for node")?;
    cluster.on_node("start", 3)?;
    works(&cluster, 3000)?;
    drop((again, copies));
    for node in 1..=3 {
        cluster.on_node("stop", node)?;
        cluster.on_node("start", node)?;
    }
    works(&cluster, 3000)?;
    eventually("all is well", BOUND, || {
        let troubles = cluster.superuser(1)?.value(
            "SELECT coalesce(string_agg(detail, '; '), '') FROM shardman.health() WHERE NOT ok",
        )?;
        Ok(troubles.is_empty().then_some(()))
    })
}

/// Waits until a copy refuses statements for this reason.
fn until_refused(copy: &Server, reason: &str) -> anyhow::Result<()> {
    let session = copy.superuser()?;
    eventually("the copy is refused", BOUND, || {
        let error = session.failure("SELECT count(*) FROM t")?;
        Ok(error.detail().is_some_and(|it| it.contains(reason)).then_some(()))
    })
}

/// The restored cluster still has the address at which the original's node runs.
#[test]
fn removing_a_lost_node_in_a_drill_leaves_the_original_node_in_its_cluster() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 30) AS i",
    )?;
    let copies = [Server::backup_of(&cluster, 1, 4)?, Server::backup_of(&cluster, 2, 5)?];
    copies.iter().try_for_each(Server::start)?;
    copies.iter().try_for_each(|copy| until_refused(copy, "is a copy of node"))?;
    let admin = copies[0].superuser()?;
    admin.run(&format!(
        "SELECT shardman.restore_cluster('{{host=127.0.0.1 port={}, host=127.0.0.1 port={}}}', lost => '{{3}}')",
        cluster.port(4),
        cluster.port(5)
    ))?;
    let job = admin.integer("SELECT shardman.rm_node(3, force => true)")?;
    assert_eq!(admin.value(&format!("SELECT shardman.wait_cmd({job})"))?, "done");
    assert_eq!(cluster.superuser(3)?.value("SELECT coalesce(shardman.my_id(), 0)")?, "3");
    works(&cluster, 30)
}

/// A snapshot of a disk has the original's timeline, and so the name of its slot.
#[test]
fn a_copy_takes_no_changes_that_are_kept_for_the_replicas_of_its_original() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    admin.run(
        "CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 1, replicas = 1)",
    )?;
    let until_in_sync = |session: &Session| {
        eventually("the replica is in sync", BOUND, || {
            let in_sync = "SELECT count(*) FROM shardman.replicas WHERE in_sync";
            Ok((session.integer(in_sync)? == 1).then_some(()))
        })
    };
    until_in_sync(&admin)?;
    let node = |column| -> anyhow::Result<u16> {
        Ok(admin.value(&format!("SELECT {column} FROM shardman.replicas"))?.parse()?)
    };
    let (source, holder) = (cluster.superuser(node("source")?)?, node("node_id")?);
    let directory = cluster.superuser(holder)?.value("SHOW data_directory")?;
    cluster.on_node("stop", holder)?;
    let copy = Server::snapshot_of(&cluster, directory.as_ref(), 4)?;
    copy.start()?;
    until_refused(&copy, "no majority of the nodes has confirmed")?;
    source.run("INSERT INTO t SELECT generate_series(1, 30)")?;
    drop(copy);
    cluster.on_node("start", holder)?;
    until_in_sync(&source)?;
    eventually("all nodes are active", BOUND, || {
        let away = "SELECT count(*) FROM shardman.nodes WHERE state <> 'active'";
        Ok((source.integer(away)? == 0).then_some(()))
    })?;
    jobs::succeeded(
        &cluster,
        source.integer("SELECT shardman.drain_node(shardman.my_id(), promote => true)")?,
    )?;
    assert_eq!(source.integer("SELECT node_id FROM shardman.parts")?, i64::from(holder));
    assert_eq!(source.integer("SELECT count(*) FROM t")?, 30);
    Ok(())
}

/// The manual's way to restore a snapshot of a disk, which would otherwise pass for the crashed node.
#[test]
fn a_snapshot_that_begins_a_timeline_waits_to_be_accepted() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)")?;
    let directory = cluster.superuser(3)?.value("SHOW data_directory")?;
    cluster.on_node("pause", 3)?;
    let snapshot = Server::snapshot_of(&cluster, directory.as_ref(), 3)?;
    cluster.on_node("kill", 3)?;
    std::fs::remove_file(snapshot.directory.join("postmaster.pid"))?;
    std::fs::write(snapshot.directory.join("recovery.signal"), "")?;
    snapshot.set("restore_command = 'false'")?;
    snapshot.start()?;
    let session = snapshot.superuser()?;
    eventually("the snapshot is held back", BOUND, || {
        let barred = "SELECT count(*) FROM shardman.raft_status WHERE state = 'barred'";
        Ok((session.integer(barred)? == 1).then_some(()))
    })?;
    assert_eq!(session.failure("SELECT count(*) FROM t")?.code().code(), "55000");
    Ok(())
}

#[test]
fn a_restored_cluster_repeats_no_drop_and_no_id_of_a_job() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (reader, dropper) = (cluster.session(1)?, cluster.session(1)?);
    // The second index is named like one of a job that the copied log does not have.
    reader.run("CREATE TABLE t (id int) WITH (replicated); CREATE INDEX i ON t (id); CREATE INDEX copy_1_job7 ON t (id)")?;
    reader.run("BEGIN; TABLE t")?;
    let dropping = std::thread::spawn(move || dropper.run("DROP INDEX CONCURRENTLY i"));
    until(&cluster.superuser(1)?, "count(*) = 1 FROM shardman.cmd_log")?;
    let copies = [Server::backup_of(&cluster, 1, 4)?, Server::backup_of(&cluster, 2, 5)?];
    reader.run("COMMIT")?;
    dropping.join().expect("the session's thread")?;
    copies.iter().try_for_each(Server::start)?;
    copies.iter().try_for_each(|copy| until_refused(copy, "is a copy of node"))?;
    let admin = copies[0].superuser()?;
    admin.run(&format!(
        "SELECT shardman.restore_cluster('{{host=127.0.0.1 port={}, host=127.0.0.1 port={}}}')",
        cluster.port(4),
        cluster.port(5)
    ))?;
    let status = admin.value("SELECT shardman.wait_cmd(1)")?;
    assert_eq!((&*status, admin.integer("SELECT shardman.rebalance()")?), ("canceled", 8));
    Ok(())
}
