//! Nodes that are lost, and standbys that take their places.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use regress::{Session, TestCluster, eventually, poll_slowly};

use super::bank::grows_by;
use super::server::Server;

const BOUND: Duration = Duration::from_secs(90);

/// Reads, writes and changes the schema through a session, as soon as all nodes serve.
fn works(session: &Session, rows: i64) -> anyhow::Result<()> {
    eventually("all nodes serve", BOUND, || {
        let count = session.integer("SELECT count(*) FROM t")?;
        ensure!(count == rows, "{count} rows");
        session.run("UPDATE t SET v = v + 1")?;
        Ok(Some(()))
    })?;
    session
        .run("CREATE TABLE u (id integer PRIMARY KEY) WITH (distributed_by = 'id'); DROP TABLE u")
}

/// Waits until the standby of a node has all that the node has written.
fn has_all(cluster: &TestCluster, node: u16) -> anyhow::Result<()> {
    let session = cluster.superuser(node)?;
    eventually("the standby has everything", BOUND, || {
        let count =
            "SELECT count(*) FROM pg_stat_replication WHERE flush_lsn >= pg_current_wal_lsn()";
        Ok((session.integer(count)? == 1).then_some(()))
    })
}

#[test]
fn promoted_standbys_take_the_places_of_lost_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    one.run(
        "CREATE TABLE t (id serial PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE m (id integer PRIMARY KEY) WITH (replicated);
         INSERT INTO t (v) SELECT i FROM generate_series(1, 300) AS i",
    )?;
    let (second, third) = (cluster.member_id(2)?, cluster.member_id(3)?);
    let standbys = [Server::standby_of(&cluster, 3, 4)?, Server::standby_of(&cluster, 2, 5)?];
    standbys.iter().try_for_each(Server::start)?;

    // What happens since is in the WAL, and not in the copied log.
    cluster.on_node("stop", 3)?;
    cluster.on_node("start", 3)?;
    eventually("the node is back", BOUND, || {
        one.run("CREATE TABLE late (id integer PRIMARY KEY) WITH (distributed_by = 'id')").map(Some)
    })?;
    // Perhaps it was away when the table was made.
    eventually("the node has the table", BOUND, || {
        one.run(
            "INSERT INTO t (v) SELECT i FROM generate_series(1, 300) AS i;
             INSERT INTO late SELECT generate_series(1, 100); INSERT INTO m VALUES (1)",
        )
        .map(Some)
    })?;

    // Stopped in order, it sends everything to a standby that is there: nobody is asked.
    has_all(&cluster, 3)?;
    cluster.on_node("stop", 3)?;
    standbys[0].promote()?;
    eventually("the others go on without the node", BOUND, || {
        one.run("INSERT INTO m VALUES (2)").map(Some)
    })?;
    admin.run(&format!(
        "SELECT shardman.set_node_address({third}, '{}')",
        standbys[0].superuser_connstr()
    ))?;
    works(&one, 600)?;
    let three = standbys[0].session()?;
    ensure!(three.integer("SELECT shardman.my_id()")? == third);
    works(&three, 600)?;
    ensure!(three.integer("SELECT count(*) FROM late")? == 100);
    ensure!(three.integer("SELECT count(*) FROM m")? == 2);
    three.run("INSERT INTO t (v) SELECT i FROM generate_series(1, 100) AS i")?;

    // The server that had the place serves nothing, and keeps what it has.
    cluster.on_node("start", 3)?;
    let old = eventually("its server is back", BOUND, || cluster.superuser(3).map(Some))?;
    let error = eventually("it is told", BOUND, || {
        let error = old.failure("SELECT count(*) FROM t")?;
        Ok((error.code().code() == "55000").then_some(error))
    })?;
    ensure!(error.detail().is_some_and(|it| it.contains("is a copy of node")), "{error:?}");
    works(&one, 700)?;
    drop(old);

    // One that was killed may have committed more than its standby has: an operator decides.
    has_all(&cluster, 2)?;
    cluster.on_node("kill", 2)?;
    standbys[1].promote()?;
    admin.run(&format!(
        "SELECT shardman.set_node_address({second}, '{}')",
        standbys[1].superuser_connstr()
    ))?;
    let two = standbys[1].session()?;
    let error = eventually("it is told what it may lack", BOUND, || {
        let error = two.failure("SELECT count(*) FROM t")?;
        Ok((error.code().code() == "55000").then_some(error))
    })?;
    ensure!(error.detail().is_some_and(|it| it.contains("of timeline 1")), "{error:?}");
    ensure!(error.hint().is_some_and(|hint| hint.contains("accept_node")), "{error:?}");
    // The second call finds nothing to do.
    for _ in 0..2 {
        admin.run(&format!("SELECT shardman.accept_node({second})"))?;
    }
    works(&one, 700)?;
    works(&two, 700)?;
    // No value is drawn twice.
    for session in [&one, &two, &three] {
        session.run("INSERT INTO t (v) SELECT i FROM generate_series(1, 100) AS i")?;
    }
    Ok(())
}

#[test]
fn copies_of_all_nodes_begin_a_cluster_of_their_own() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id serial PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE m (id integer PRIMARY KEY) WITH (replicated)",
    )?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run("CREATE TABLE n (id integer PRIMARY KEY) WITH (replicated, log = 'l')")?;
    let copies = (1..=3)
        .map(|node| Server::standby_of(&cluster, node, node + 3))
        .collect::<Result<Vec<_>, _>>()?;
    copies.iter().try_for_each(Server::start)?;

    // The copied logs know nothing of this: changes of the schema, a move, blocks of values.
    one.run("CREATE TABLE late (id integer PRIMARY KEY) WITH (distributed_by = 'id')")?;
    let part = one.value(
        "SELECT part_name FROM shardman.parts WHERE rel = 't'::regclass AND node_id = 1 LIMIT 1",
    )?;
    cluster
        .superuser(1)?
        .value(&format!("SELECT shardman.wait_cmd(shardman.move_part('{part}', 2))"))?;
    for node in 1..=3 {
        cluster.session(node)?.run(&format!(
            "INSERT INTO t (v) SELECT i FROM generate_series(1, 6000) AS i;
             INSERT INTO m VALUES ({node}); INSERT INTO n VALUES ({node})"
        ))?;
    }
    for node in 1..=3 {
        has_all(&cluster, node)?;
    }
    copies.iter().try_for_each(Server::promote)?;

    let admin = copies[0].superuser()?;
    let alone = admin.failure("SELECT shardman.restore_cluster()")?;
    ensure!(alone.message().contains("a cluster that runs"), "{alone:?}");
    let addresses: Vec<_> =
        copies.iter().map(|copy| format!("\"{}\"", copy.superuser_connstr())).collect();
    let restore = format!("SELECT shardman.restore_cluster('{{{}}}')", addresses.join(","));
    // The last server fails to join, when the others have; the same call completes the cluster.
    let last = copies[2].superuser()?;
    last.run("BEGIN; LOCK shardman.ddl_done IN SHARE MODE")?;
    let failed = std::thread::scope(|scope| {
        let call = scope.spawn(|| copies[0].superuser()?.failure(&restore));
        let cancel = "SELECT count(pg_cancel_backend(pid)) FROM pg_locks
                      WHERE NOT granted AND relation = 'shardman.ddl_done'::regclass";
        let watcher = copies[2].superuser()?;
        eventually("it waits", BOUND, || Ok((watcher.integer(cancel)? > 0).then_some(())))?;
        call.join().expect("the call does not panic")
    })?;
    ensure!(failed.hint().is_some_and(|it| it.contains("node 3 has not joined")), "{failed:?}");
    last.run("ROLLBACK")?;
    admin.run(&restore)?;
    ensure!(admin.failure(&restore)?.message().contains("a cluster that runs"));
    let mut rows = 18_000;
    for copy in &copies {
        let session = copy.session()?;
        works(&session, rows)?;
        // Values that were drawn would violate the primary key.
        session.run("INSERT INTO t (v) SELECT i FROM generate_series(1, 6000) AS i")?;
        rows += 6000;
        ensure!(session.integer("SELECT count(*) FROM late")? == 0);
        for table in ["m", "n"] {
            let count = format!("SELECT count(*) FROM {table}");
            ensure!(session.integer(&count)? == 3, "{table}");
        }
    }
    copies[0].session()?.run("INSERT INTO m VALUES (4); INSERT INTO n VALUES (4)")?;
    for copy in &copies {
        ensure!(copy.session()?.integer("SELECT count(*) FROM m, n")? == 16);
    }
    // The cluster that they are copies of has taken no notice.
    works(&one, 18_000)?;
    ensure!(one.integer("SELECT count(*) FROM m, n")? == 9);
    Ok(())
}

/// Moves money between accounts on any nodes until it is told to stop.
fn transfer(
    cluster: &TestCluster,
    node: u16,
    stop: &AtomicBool,
    counter: &AtomicI64,
) -> anyhow::Result<()> {
    let session = cluster.session(node)?;
    while !stop.load(Ordering::Relaxed) {
        let done = counter.load(Ordering::Relaxed);
        let (from, to) = (1 + done * 7 % 100, 1 + (done * 13 + i64::from(node)) % 100);
        session.run(&format!(
            "BEGIN; UPDATE t SET v = v - 1 WHERE id = {}; UPDATE t SET v = v + 1 WHERE id = {}; COMMIT",
            from.min(to),
            from.max(to)
        ))?;
        counter.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn all_nodes_are_recovered_to_one_instant_under_load() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT i, 1000 FROM generate_series(1, 100) AS i",
    )?;
    let copies = (1..=3)
        .map(|node| {
            let copy = Server::standby_of(&cluster, node, node + 3)?;
            copy.set("recovery_target_name = 'one'\nrecovery_target_action = 'promote'")?;
            copy.start()?;
            Ok(copy)
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    let (cluster, stop) = (&cluster, &AtomicBool::new(false));
    let counters = [0; 3].map(AtomicI64::new);
    let money_moves = || counters.iter().try_for_each(|done| grows_by("money moves", done, 5));
    std::thread::scope(|scope| {
        let clients: Vec<_> = (1..=3)
            .zip(&counters)
            .map(|(node, done)| scope.spawn(move || transfer(cluster, node, stop, done)))
            .collect();
        let created = money_moves().and_then(|()| {
            cluster.superuser(1)?.run("SELECT shardman.create_restore_point('one')")?;
            // What comes afterwards is not to be seen.
            money_moves()?;
            one.run("CREATE TABLE late (id integer PRIMARY KEY) WITH (distributed_by = 'id')")
        });
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.join().expect("no panic")?;
        }
        created
    })?;
    for copy in &copies {
        poll_slowly("the copy has come to the restore point", BOUND, || {
            Ok((copy.superuser()?.value("SELECT pg_is_in_recovery()")? == "f").then_some(()))
        })?;
    }
    let addresses: Vec<_> =
        copies.iter().map(|copy| format!("\"{}\"", copy.superuser_connstr())).collect();
    copies[2]
        .superuser()?
        .run(&format!("SELECT shardman.restore_cluster('{{{}}}')", addresses.join(",")))?;
    for copy in &copies {
        works(&copy.session()?, 100)?;
    }
    let session = copies[2].session()?;
    // Each of them has added one to each row.
    ensure!(session.integer("SELECT sum(v) FROM t")? == 100_000 + 300);
    ensure!(session.value("SELECT to_regclass('late') IS NULL")? == "t");
    Ok(())
}

#[test]
fn another_server_of_its_name_does_not_bring_a_standby_in_sync() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let admin = cluster.superuser(1)?;
    // The checkpoint of the second backup would remove WAL that the first standby needs.
    admin.run("SELECT pg_create_physical_replication_slot('keeps_wal', true)")?;
    let (registered, other) =
        (Server::standby_of(&cluster, 1, 2)?, Server::standby_of(&cluster, 1, 3)?);
    registered.start()?;
    other.start()?;
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    eventually("both receive WAL", BOUND, || Ok((admin.integer(streams)? == 2).then_some(())))?;
    admin.run(&format!("SELECT shardman.add_standby(1, '{}')", registered.superuser_connstr()))?;
    registered.stop()?;
    let is_in_sync = eventually("the node decides", BOUND, || {
        let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
        let is_in_sync = admin.value("SELECT in_sync FROM shardman.standbys")? == "t";
        Ok((is_in_sync || log.contains("could not look after this node's standby"))
            .then_some(is_in_sync))
    })?;
    assert!(!is_in_sync);
    Ok(())
}
