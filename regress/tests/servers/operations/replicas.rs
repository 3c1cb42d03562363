//! Replicas of partitions: nodes that go on without one that is lost.

use anyhow::{Context, ensure};
use regress::{
    Failpoint, ODD_COLUMN, ODD_TABLE, PausedProcess, Session, TestCluster, eventually, poll_slowly,
};

use super::bank::{ACCOUNTS, BOUND, amid_transfers, bank};
use super::lost_disk::{LostDisk, are_equal, have_replicas, keep_replicas};

#[test]
fn partitions_go_on_from_their_replicas_when_a_node_is_lost_with_its_disk() -> anyhow::Result<()> {
    lose_disks(1)
}

#[test]
#[ignore = "takes ten minutes"]
fn replicas_take_over_again_and_again() -> anyhow::Result<()> {
    lose_disks(12)
}

/// In each round a server is lost with its disk, and an empty one comes in its place.
fn lose_disks(rounds: u16) -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    bank(&cluster)?.run(
        "CREATE TABLE person (id int PRIMARY KEY, name text UNIQUE) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO person SELECT i, i FROM generate_series(1, 30) AS i",
    )?;
    for round in 0..rounds {
        keep_replicas(&cluster, 1)?;
        let [victim, one, other] = [2, 0, 1].map(|place| (round + place) % 3 + 1);
        let through = [one, other].map(|node| cluster.connstr(node));
        let lost = amid_transfers(&through, || LostDisk::of(&cluster, victim))?;
        let client = cluster.session(one)?;
        // The owner of a table may not read the hidden one of its unique key.
        let (one, other) = (cluster.superuser(one)?, cluster.superuser(other)?);
        // The values of a unique key have gone on, too.
        for name in 1..=30 {
            let refused = client.failure(&format!("INSERT INTO person VALUES (0, '{name}')"))?;
            ensure!(refused.code().code() == "23505", "{refused:?}");
        }
        // Those that are missing now are rebuilt.
        have_replicas(&[&one, &other])?;
        are_equal(&[&one, &other])?;
        amid_transfers(&through, || lost.replace())?;
    }
    keep_replicas(&cluster, 1)?;
    are_equal(&[&cluster.superuser(1)?, &cluster.superuser(2)?, &cluster.superuser(3)?])
}

#[test]
fn replicas_follow_whatever_happens_to_the_rows() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let (one, two, three) = (cluster.session(1)?, cluster.session(2)?, cluster.session(3)?);
    let all = [&one, &two, &three];
    let admin = cluster.superuser(1)?;
    // Some releases of PostgreSQL ask which plugins may decode; one node has only PostgreSQL's own.
    let asks = "SELECT count(*) FROM pg_settings WHERE name = 'output_plugin_libraries'";
    let has_plain = admin.integer(asks)? == 1;
    if has_plain {
        admin.run("ALTER SYSTEM SET output_plugin_libraries = 'pgoutput'")?;
        admin.run("SELECT pg_reload_conf()")?;
        eventually("it is in force", BOUND, || {
            let allowed = cluster.superuser(1)?.value("SHOW output_plugin_libraries")?;
            Ok((allowed == "pgoutput").then_some(()))
        })?;
    }
    one.run(&format!(
        "CREATE TYPE mood AS ENUM ('well', 'so so');
         CREATE TABLE t (id integer, part integer, v text, m mood, a numeric[], at timestamptz DEFAULT now(),
                         twice integer GENERATED ALWAYS AS (part * 2) STORED, PRIMARY KEY (id, part))
             WITH (distributed_by = 'id', num_parts = 4, replicas = 1);
         CREATE UNIQUE INDEX ON t (id, v);
         CREATE TABLE {ODD_TABLE} (id integer, {ODD_COLUMN} text) WITH (distributed_by = 'id', colocate_with = 't')"
    ))?;
    one.run(&format!(
        "INSERT INTO {ODD_TABLE} SELECT i % 50, 'x' FROM generate_series(1, 200) AS i"
    ))?;
    have_replicas(&all)?;
    let plugins = |session: &Session| {
        session.value("SELECT string_agg(DISTINCT plugin, ' ') FROM pg_replication_slots WHERE slot_name LIKE 'shardman_replica%'")
    };
    assert_eq!(plugins(&one)?, if has_plain { "pgoutput" } else { "shardman" });
    assert_eq!(plugins(&two)?, "shardman");
    for (number, session) in (0..).zip(all) {
        session.run(&format!(
            "INSERT INTO t SELECT i, {number}, repeat(md5(i::text), 200) || '{number}', 'well', ARRAY[i, NULL]
                 FROM generate_series(1, 300) AS i;
             UPDATE t SET part = part + 10 WHERE id % 5 = 0 AND part = {number};
             UPDATE t SET m = 'so so', a = NULL WHERE id % 3 = 0;
             DELETE FROM t WHERE id % 7 = 0 AND part = {number};
             INSERT INTO {ODD_TABLE} SELECT i % 50, NULL FROM generate_series(1, 100) AS i;
             DELETE FROM {ODD_TABLE} WHERE id = {number};
             UPDATE {ODD_TABLE} SET {ODD_COLUMN} = {ODD_COLUMN} || 'y' WHERE id % 10 = 3"
        ))?;
        // Rolled back in part, in two phases, and as a whole.
        session.run(&format!(
            "BEGIN; UPDATE t SET v = 'a' || v; SAVEPOINT s; DELETE FROM t; ROLLBACK TO s;
             INSERT INTO t (id, part, v) VALUES (1000 + {number}, 0, 'it''s \\ \"so\"'); COMMIT;
             BEGIN; DELETE FROM t; DELETE FROM {ODD_TABLE}; ROLLBACK"
        ))?;
    }
    are_equal(&all)?;
    // A primary key that changes hands, and one that goes to another partition.
    one.run(
        "BEGIN; DELETE FROM t WHERE id = 1; INSERT INTO t (id, part, v) VALUES (1, 1, 'new'); COMMIT;
         UPDATE t SET id = id + 5000 WHERE id BETWEEN 10 AND 20",
    )?;
    are_equal(&all)?;
    one.run("TRUNCATE t; INSERT INTO t (id, part) SELECT i, i FROM generate_series(1, 40) AS i")?;
    are_equal(&all)?;

    // Other columns, and a partition that moves.
    one.run("ALTER TABLE t ADD COLUMN more integer DEFAULT 5; UPDATE t SET more = id")?;
    have_replicas(&all)?;
    let part = two.value(
        "SELECT part_name FROM shardman.parts WHERE rel = 't'::regclass AND node_id = 1 LIMIT 1",
    )?;
    cluster
        .superuser(2)?
        .value(&format!("SELECT shardman.wait_cmd(shardman.move_part('{part}', 2))"))?;
    two.run("UPDATE t SET more = more + 1")?;
    have_replicas(&all)?;
    are_equal(&all)?;
    admin.run("SELECT shardman.set_replevel('t', 0)")?;
    have_replicas(&all)?;
    eventually("nothing is left of them", BOUND, || {
        let tables = "SELECT count(*) FROM pg_class WHERE relnamespace = 'shardman_replica'::regnamespace AND relname ~ '^shard_'";
        let left: i64 =
            all.iter().map(|session| session.integer(tables)).sum::<anyhow::Result<_>>()?;
        Ok((left == 0).then_some(()))
    })
}

#[test]
fn a_node_that_comes_back_has_replicas_again() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let one = bank(&cluster)?;
    let (two, three) = (cluster.session(2)?, cluster.session(3)?);
    cluster
        .superuser(1)?
        .run("SELECT shardman.set_replevel('account', 1), shardman.set_replevel('done', 1)")?;
    have_replicas(&[&one, &two, &three])?;
    drop(three);
    // Away for a moment, it catches up; what the others write meanwhile waits for nobody for long.
    let made =
        "SELECT string_agg(made::text, ' ' ORDER BY group_id, pnum) FROM shardman.held_replica";
    let before = cluster.session(3)?.value(made)?;
    let through = [cluster.connstr(1), cluster.connstr(2)];
    amid_transfers(&through, || {
        cluster.on_node("stop", 3)?;
        cluster.on_node("start", 3)?;
        Ok(())
    })?;
    let three = eventually("it is back", BOUND, || cluster.session(3).map(Some))?;
    have_replicas(&[&one, &two, &three])?;
    ensure!(three.value(made)? == before, "its replicas were rebuilt");
    are_equal(&[&one, &two, &three])?;
    drop(three);

    // Gone for longer, others have its partitions, and it has what is missing then.
    amid_transfers(&through, || {
        cluster.on_node("kill", 3)?;
        eventually("others go on with its partitions", BOUND, || {
            two.run("UPDATE account SET balance = balance + 0").map(Some)
        })?;
        // It replays this when rows of the new shape are on their way to its replicas.
        two.run("SET lock_timeout = 0; ALTER TABLE done ADD late float8")?;
        two.run("UPDATE done SET late = random()")?;
        cluster.on_node("start", 3).map(drop)
    })?;
    let three = eventually("it is back", BOUND, || cluster.session(3).map(Some))?;
    eventually("it serves", BOUND, || {
        Ok((three.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000).then_some(()))
    })?;
    ensure!(three.integer("SELECT count(*) FROM shardman.parts WHERE node_id = 3")? == 0);
    have_replicas(&[&one, &two, &three])?;
    are_equal(&[&one, &two, &three])
}

#[test]
fn a_node_that_is_about_to_be_restarted_hands_its_partitions_over() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin) = (bank(&cluster)?, cluster.superuser(1)?);
    let (two, three) = (cluster.session(2)?, cluster.session(3)?);
    admin.run("SELECT shardman.set_replevel('account', 1), shardman.set_replevel('done', 1)")?;
    have_replicas(&[&one, &two, &three])?;
    let all: Vec<_> = (1..=3).map(|node| cluster.connstr(node)).collect();
    amid_transfers(&all, || {
        // A replica that is not in sync at the moment is waited for.
        let holders =
            "SELECT pid FROM pg_stat_activity WHERE application_name = 'replicas of node 3'";
        let mut paused = Vec::new();
        for row in
            [admin.rows(holders)?, cluster.superuser(2)?.rows(holders)?].into_iter().flatten()
        {
            paused.push(PausedProcess::stop(row[0].as_deref().unwrap_or_default())?);
        }
        eventually("commits do not wait any more", BOUND, || {
            let in_sync = "SELECT coalesce(sum(cardinality(in_sync)), 0) FROM shardman.replica_holders WHERE node_id = 3";
            Ok((one.integer(in_sync)? == 0).then_some(()))
        })?;
        let job = admin.value("SELECT shardman.drain_node(3, promote => true)")?;
        eventually("it waits", BOUND, || {
            let message =
                one.value(&format!("SELECT message FROM shardman.cmd_log WHERE id = {job}"))?;
            Ok(message.starts_with("waits for replicas").then_some(()))
        })?;
        drop(paused);
        let (status, message) = regress::jobs::ended(&cluster, job.parse()?)?;
        ensure!(status == "success" && message.is_empty(), "{status}: {message}");
        Ok(())
    })?;
    ensure!(one.integer("SELECT count(*) FROM shardman.parts WHERE node_id = 3")? == 0);
    drop(three);
    // Nobody misses it.
    amid_transfers(&all[..2], || {
        cluster.on_node("stop", 3)?;
        cluster.on_node("start", 3).map(drop)
    })?;
    let three = eventually("it is back", BOUND, || cluster.session(3).map(Some))?;
    have_replicas(&[&one, &two, &three])?;
    are_equal(&[&one, &two, &three])
}

#[test]
fn an_idle_node_hands_its_partitions_over() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    session
        .run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4)")?;
    // Both jobs open the same stream.
    let asked =
        "SELECT shardman.create_replica(part_name, 1) FROM shardman.parts WHERE node_id = 2";
    for job in admin.rows(asked)?.into_iter().flatten().flatten() {
        regress::jobs::succeeded(&cluster, job.parse()?)?;
    }
    eventually("they are in sync", BOUND, || {
        Ok((session.integer("SELECT count(*) FROM shardman.replicas WHERE in_sync")? == 2)
            .then_some(()))
    })?;
    admin.run("SELECT shardman.wait_cmd(shardman.drain_node(2, promote => true))")?;
    ensure!(session.integer("SELECT count(*) FROM shardman.parts WHERE node_id = 2")? == 0);
    Ok(())
}

/// A server that starts cannot tell what it has left prepared on that node, like one that has lost it amid a COMMIT.
#[test]
fn snapshots_do_not_wait_for_a_lost_node_whose_partitions_have_gone_on() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3); INSERT INTO t SELECT generate_series(1, 30)",
    )?;
    keep_replicas(&cluster, 1)?;
    let _lost = LostDisk::of(&cluster, 3)?;
    cluster.on_node("stop", 2)?;
    cluster.on_node("start", 2)?;
    let count = poll_slowly("a snapshot of the cluster is taken", BOUND, || {
        cluster
            .session(1)?
            .integer("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM t")
            .map(Some)
    })?;
    ensure!(count == 30);
    Ok(())
}

#[test]
fn readers_of_replicas_see_all_that_was_acknowledged() -> anyhow::Result<()> {
    const ROWS: i64 = 40;
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let all = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    let [one, readers @ ..] = &all;
    one.run(&format!(
        "CREATE TABLE t (id integer PRIMARY KEY, v bigint) WITH (distributed_by = 'id', num_parts = 6, replicas = 1);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, {ROWS}) AS i"
    ))?;
    have_replicas(&[&all[0], &all[1], &all[2]])?;
    // The tables that statements about all rows read.
    let plans = |session: &Session, statement: &str| {
        let explain = |id| session.rows(&format!("EXPLAIN (ANALYZE, VERBOSE) {statement}{id}"));
        let plans = (1..=ROWS).map(explain).collect::<anyhow::Result<Vec<_>>>()?;
        Ok::<_, anyhow::Error>(format!("{plans:?}"))
    };
    let look =
        |session: &Session, id: i64| session.integer(&format!("SELECT v FROM t WHERE id = {id}"));
    let mut value = 0;
    let mut write_and_look = |rounds: i64| {
        for id in (1..=ROWS).cycle().take(rounds as usize) {
            value += 1;
            one.run(&format!("UPDATE t SET v = {value} WHERE id = {id}"))?;
            for reader in readers {
                ensure!(look(reader, id)? == value, "a commit that was acknowledged is not seen");
            }
        }
        Ok(())
    };
    write_and_look(ROWS)?;
    for reader in readers {
        let by_key = "SELECT v FROM t WHERE id = ";
        ensure!(!plans(reader, by_key)?.contains("shardman_replica"), "they are read by default");
        reader.run("SET shardman.read_replicas = on")?;
        eventually("replicas are read", BOUND, || {
            Ok(plans(reader, by_key)?.contains("shardman_replica").then_some(()))
        })?;
        // What tells of the partition itself comes from its node.
        ensure!(!plans(reader, "SELECT xmin, v FROM t WHERE id = ")?.contains("shardman_replica"));
        // What the transaction itself has written elsewhere.
        for id in 1..=ROWS {
            reader.run(&format!("BEGIN; UPDATE t SET v = -{id} WHERE id = {id}"))?;
            ensure!(look(reader, id)? == -id);
            reader.run("ROLLBACK")?;
        }
    }
    write_and_look(10 * ROWS)?;

    // One that stands still is left out, and is not believed from then on.
    let workers = "SELECT pid FROM pg_stat_activity WHERE application_name ~ '^replicas of node'";
    let mut paused = Vec::new();
    for row in cluster.superuser(3)?.rows(workers)? {
        paused.push(PausedProcess::stop(row[0].as_deref().unwrap_or_default())?);
    }
    write_and_look(3 * ROWS)?;
    drop(paused);
    write_and_look(3 * ROWS)
}

#[test]
fn stable_functions_of_a_reader_of_replicas_see_one_moment() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (reader, other) = (cluster.session(1)?, cluster.session(2)?);
    reader.run("CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    let id = regress::key_on_node(&cluster, "t", 2)?;
    let read = format!("SELECT v FROM t WHERE id = {id}");
    reader.run(&format!(
        "INSERT INTO t VALUES ({id}, 1); SET shardman.read_replicas = on; CREATE TEMP TABLE seen (a int, b int);
         CREATE FUNCTION v() RETURNS int STABLE LANGUAGE plpgsql AS 'DECLARE x int; BEGIN {read} INTO x; RETURN x; END'"
    ))?;
    have_replicas(&[&reader, &other])?;
    eventually("the replica is read", BOUND, || {
        let plan = reader.rows(&format!("EXPLAIN (ANALYZE, VERBOSE) {read}"))?;
        Ok(format!("{plan:?}").contains("shardman_replica").then_some(()))
    })?;
    let reader = crate::waiting::beside_in(
        &cluster,
        &format!("SELECT pg_advisory_xact_lock(1); UPDATE t SET v = 2 WHERE id = {id}"),
        reader,
        "INSERT INTO seen SELECT v(), length(pg_advisory_xact_lock(1)::text) + v()",
    )?;
    assert_eq!(reader.value("SELECT seen::text FROM seen")?, "(1,1)");
    Ok(())
}

#[test]
fn a_write_looks_a_unique_key_up_in_no_replica() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, other) = (cluster.session(1)?, cluster.session(2)?);
    session.run("CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, v int) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    session.run("INSERT INTO t SELECT i, i FROM generate_series(1, 10) AS i; SET shardman.read_replicas = on")?;
    have_replicas(&[&session, &other])?;
    are_equal(&[&cluster.superuser(1)?, &cluster.superuser(2)?])?;
    let replicas_read = "SELECT count(*) FROM pg_locks JOIN pg_class AS c ON c.oid = relation
                         WHERE pid = pg_backend_pid() AND relnamespace = 'shardman_replica'::regnamespace";
    for code in 1..=10 {
        session.run(&format!("BEGIN; UPDATE t SET v = 1 WHERE code = {code}"))?;
        assert_eq!(session.integer(replicas_read)?, 0);
        session.run("ROLLBACK")?;
    }
    Ok(())
}

/// The failpoints before the steps of a replica's build.
const STEPS: [&str; 5] =
    ["move-Publish", "move-MakeIndexes", "move-CatchUp", "move-CleanUp", "move-Finish"];

#[test]
fn a_replica_is_made_though_a_node_dies_meanwhile() -> anyhow::Result<()> {
    die_while_replicas_are_made(&STEPS[2..3])
}

#[test]
#[ignore = "takes minutes"]
fn replicas_are_made_though_nodes_die_at_each_step() -> anyhow::Result<()> {
    die_while_replicas_are_made(&STEPS)
}

/// At each step first the node that makes a replica dies, then one that it makes it of.
fn die_while_replicas_are_made(steps: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    bank(&cluster)?;
    let sessions = || (1..=3).map(|node| cluster.session(node)).collect::<anyhow::Result<Vec<_>>>();
    let ids = "SELECT shardman.my_id()";
    for (step, is_source) in steps.iter().flat_map(|step| [(step, false), (step, true)]) {
        let all = sessions()?;
        let admin = cluster.superuser(1)?;
        admin.run("SELECT shardman.set_replevel('account', 0)")?;
        have_replicas(&all.iter().collect::<Vec<_>>())?;
        let failpoint = Failpoint::arm(&cluster, step)?;
        admin.run("SELECT shardman.set_replevel('account', 1)")?;
        let driver = failpoint.reached()?;
        let column = if is_source { "source" } else { "destination" };
        let victim = eventually("the stopped build is the only one", BOUND, || {
            Ok(Some(admin.value(&format!("SELECT DISTINCT {column} FROM shardman.move"))?))
        })?;
        let place = all.iter().position(|it| it.value(ids).is_ok_and(|id| id == victim));
        let victim = place.context("a node of the cluster")? as u16 + 1;
        drop(all);
        cluster.on_node("kill", victim)?;
        driver.resume();
        cluster.on_node("start", victim)?;
        let all = eventually("all nodes are back", BOUND, || Ok(sessions().ok()))?;
        eventually("all partitions can be written", BOUND, || {
            Ok(all[0].run("UPDATE account SET balance = balance + 0").ok())
        })?;
        let all: Vec<_> = all.iter().collect();
        have_replicas(&all)?;
        are_equal(&all)?;
        eprintln!("node {victim} died: {step}");
    }
    Ok(())
}
