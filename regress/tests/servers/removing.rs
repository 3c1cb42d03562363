//! Taking nodes out of a cluster, and what becomes of them.

use std::thread;
use std::time::Duration;

use regress::{Session, TestCluster, eventually, key_on_node};

use crate::twins::are_refused;
use crate::waiting::{pause_worker, until};

const BOUND: Duration = Duration::from_secs(60);

fn remove(session: &Session, arguments: &str) -> anyhow::Result<(String, String)> {
    let job = session.integer(&format!("SELECT shardman.rm_node({arguments})"))?;
    let status = session.value(&format!("SELECT shardman.wait_cmd({job})"))?;
    let message =
        session.value(&format!("SELECT message FROM shardman.cmd_log WHERE id = {job}"))?;
    Ok((status, message))
}

#[test]
fn dev_adds_a_node_after_the_first_was_removed_by_force() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let two = cluster.superuser(2)?;
    cluster.on_node("kill", 1)?;
    assert_eq!(two.value("SELECT shardman.wait_cmd(shardman.rm_node(1, force => true))")?, "done");
    cluster.dev(&["add"])?;
    let active =
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM shardman.nodes WHERE state = 'active'";
    assert_eq!(two.value(active)?, "2 3 4");
    Ok(())
}

#[test]
fn a_node_leaves_and_is_no_member_any_more() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let [one, two, three] = [1, 2, 3].map(|node| cluster.superuser(node));
    let (one, two, three) = (one?, two?, three?);
    let owner = cluster.session(1)?;
    owner.run(
        "CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
             INSERT INTO t SELECT generate_series(1, 60)",
    )?;

    // One that holds rows stays.
    let refused = two.failure("SELECT shardman.rm_node(3)")?;
    assert_eq!(refused.code().code(), "55006");
    assert!(refused.message().contains("holds 2 partitions"), "{refused}");
    assert_eq!(one.value("SELECT count(*) FROM shardman.nodes")?, "3");
    assert_eq!(one.failure("SELECT shardman.rm_node(9)")?.code().code(), "42704");
    assert_eq!(owner.failure("SELECT shardman.rm_node(3)")?.code().code(), "42501");

    // An empty one goes, also when it is asked itself.
    cluster.dev(&["add"])?;
    let four = cluster.superuser(4)?;
    assert_eq!(four.failure("SELECT shardman.leave_cluster()")?.code().code(), "55000");
    let job = four.integer("SELECT shardman.rm_node(4)")?;
    let (status, message) = (
        one.value(&format!("SELECT shardman.wait_cmd({job})"))?,
        one.value(&format!("SELECT message FROM shardman.cmd_log WHERE id = {job}"))?,
    );
    assert_eq!((status.as_str(), message.as_str()), ("success", ""));
    for node in [&one, &two, &three] {
        assert_eq!(
            node.value("SELECT string_agg(id::text, ' ' ORDER BY id) FROM shardman.nodes")?,
            "1 2 3"
        );
        eventually("the voters are told", BOUND, || {
            let voters = node.value("SELECT voters FROM shardman.raft_status")?;
            Ok((voters == "{1,2,3}").then_some(()))
        })?;
    }
    let four = cluster.superuser(4)?;
    assert_eq!(four.value("SELECT coalesce(shardman.my_id()::text, 'none')")?, "none");
    // It would keep nobody of the cluster out.
    assert_eq!(four.failure("SELECT shardman.try_advisory_lock(1)")?.code().code(), "55000");
    owner.run("CREATE TABLE u (id integer) WITH (distributed_by = 'id', num_parts = 6)")?;

    // It may come back, as another node.
    four.run("DROP EXTENSION shardman CASCADE")?;
    drop(four);
    let four = cluster.superuser(4)?;
    four.run("DROP TABLE IF EXISTS t; CREATE EXTENSION shardman")?;
    drop(four);
    let id =
        one.integer(&format!("SELECT shardman.add_node('{}')", cluster.superuser_connstr(4)))?;
    assert_eq!(id, 5);

    // One that is away does not hear of it, and is refused when it is back.
    cluster.on_node("kill", 4)?;
    eventually("it is seen to be away", BOUND, || {
        let state = one.value("SELECT state FROM shardman.nodes WHERE id = 5")?;
        Ok((state != "active").then_some(()))
    })?;
    let (status, message) = remove(&one, "5, force => true")?;
    assert_eq!(status, "done", "{message}");
    assert!(message.contains("could not be told"), "{message}");
    cluster.on_node("start", 4)?;
    let four = eventually("its server is back", BOUND, || Ok(Some(cluster.superuser(4)?)))?;
    eventually("it knows", BOUND, || {
        let status = four.value("SELECT shardman.raft_status_json()")?;
        Ok(status.contains("removed from the cluster").then_some(()))
    })?;
    let failure = cluster.session(4)?.failure("SELECT count(*) FROM t")?;
    let told = format!("{} {}", failure.message(), failure.detail().unwrap_or_default());
    assert!(told.contains("was removed from the cluster"), "{failure:?}");
    four.run("SELECT shardman.leave_cluster()")?;
    let connstr = cluster.superuser_connstr(1);
    let refused = cluster.ctl_output(&["nodes", "rm", &connstr, "--id", "3"])?;
    assert!(!refused.status.success());
    let told = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(told.contains("\"node3\" holds 4 partitions"), "{told}");
    assert_eq!(owner.value("SELECT count(*) FROM t")?, "60");
    owner.run("CREATE TABLE v (id integer) WITH (distributed_by = 'id', num_parts = 6)")?;
    Ok(())
}

/// Nobody reads the extension's tables while it goes or changes, in whatever order.
#[test]
fn the_extension_is_dropped_where_nobody_counts_on_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let copied = "CREATE TABLE copied (id integer PRIMARY KEY) WITH (replicated); INSERT INTO copied VALUES (1)";
    cluster.session(1)?.run(copied)?;
    for statement in ["ALTER EXTENSION shardman UPDATE", "DROP EXTENSION shardman CASCADE"] {
        let reader = cluster.session(1)?;
        let second = "SELECT count(*) FROM shardman.node";
        // What the session itself wants to know it knows when the transaction begins.
        reader.run(second)?;
        reader.run("BEGIN; SELECT count(*) FROM shardman.sharded_table")?;
        thread::scope(|scope| {
            let changing = scope.spawn(|| cluster.superuser(1)?.run(statement));
            eventually("the statement waits", BOUND, || {
                let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock'";
                Ok((reader.integer(waits)? == 1).then_some(()))
            })?;
            assert_eq!(reader.integer(second)?, 1);
            reader.run("COMMIT")?;
            changing.join().unwrap_or_else(|_| anyhow::bail!("the session panicked"))
        })?;
    }

    // A replicated table is an ordinary one then.
    cluster.session(1)?.run("INSERT INTO copied VALUES (2)")?;
    assert_eq!(cluster.session(1)?.integer("SELECT count(*) FROM copied")?, 2);

    let cluster = TestCluster::up(2)?;
    let two = cluster.superuser(2)?;
    let refused = two.failure("DROP EXTENSION shardman CASCADE")?;
    assert_eq!(refused.code().code(), "2BP01", "{refused}");
    // Also if it leads the metadata log: there is no other majority.
    two.run("SELECT shardman.transfer_leadership(2)")?;
    two.run("SELECT shardman.execute('LEAVE CLUSTER')")?;
    two.run("DROP EXTENSION shardman CASCADE")?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    one.run("CREATE TABLE t (id integer) WITH (distributed_by = 'id', num_parts = 2)")?;
    let refused = admin.failure("DROP EXTENSION shardman CASCADE")?;
    assert!(refused.message().contains("while table t is sharded"), "{refused}");
    one.run("DROP TABLE t")?;
    admin.run("DROP EXTENSION shardman CASCADE")
}

#[test]
fn unique_keys_hold_for_the_rows_that_a_lost_node_has_left() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    for table in ["first", "second"] {
        session.run(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 3);
             INSERT INTO {table} SELECT g, -g FROM generate_series(1, 30) AS g"
        ))?;
    }
    let lost = cluster.member_id(3)?;
    cluster.on_node("kill", 3)?;
    let state = format!("SELECT state FROM shardman.nodes WHERE id = {lost}");
    eventually("it is marked down", BOUND, || Ok((admin.value(&state)? == "down").then_some(())))?;
    admin.run(&format!("SELECT shardman.wait_cmd(shardman.rm_node({lost}, force => true))"))?;
    let found = |table| {
        admin.integer(&format!(
            "SELECT count(*) FROM shardman.verify('{table}') WHERE \"check\" = 'lost partitions'"
        ))
    };
    // One of the table, and one of the table of its key.
    assert_eq!(found("first")?, 2);
    admin.run("SELECT shardman.recreate_lost_partitions('first')")?;
    assert_eq!((found("first")?, found("second")?), (0, 2));
    // The table of the key comes before its own table.
    admin.run(
        "SELECT shardman.recreate_lost_partitions(rel) FROM (SELECT rel FROM shardman.lost_parts ORDER BY rel::oid DESC) AS lost",
    )?;
    assert_eq!(admin.integer("SELECT count(*) FROM shardman.lost_parts")?, 0);
    for table in ["first", "second"] {
        let left = session.integer(&format!("SELECT count(*) FROM {table}"))?;
        assert!((1..30).contains(&left), "{left} rows are left");
        session.run(&format!("INSERT INTO {table} SELECT 100 + g, -g FROM generate_series(1, 30) AS g ON CONFLICT DO NOTHING"))?;
        let values = format!("SELECT (count(*), count(DISTINCT u)) FROM {table}");
        assert_eq!(cluster.session(2)?.value(&values)?, "(30,30)", "{table}");
    }
    Ok(())
}

#[test]
fn a_server_that_was_removed_while_it_ran_serves_no_clients() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let client = cluster.session(2)?;
    client.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE r (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE own (id int)",
    )?;
    let id = key_on_node(&cluster, "t", 2)?;
    let insert = format!("INSERT INTO t VALUES ({id})");
    client.run(&format!("{insert}; INSERT INTO r VALUES (1)"))?;
    let leaf = client.value("SELECT tableoid::regclass FROM t")?;
    // The metadata worker waits for this lock, so it hears of the removal late.
    let holder = cluster.superuser(2)?;
    holder.run("BEGIN; LOCK shardman.log_position IN EXCLUSIVE MODE")?;
    assert_eq!(remove(&cluster.superuser(1)?, "2, force => true")?.1, "");
    let check = |client: &Session| {
        let select = format!("SELECT * FROM t WHERE id = {id}");
        let refused = [&insert, &select, "TABLE r", "COPY r TO STDOUT"];
        are_refused(client, &refused.map(|statement| (statement, "55000")))?;
        client.run("INSERT INTO own VALUES (1)")?;
        let admin = cluster.superuser(2)?;
        are_refused(&admin, &[(&insert, "55000")])?;
        assert_eq!(admin.integer(&format!("SELECT count(*) FROM r, {leaf}"))?, 1);
        anyhow::Ok(())
    };
    check(&client)?;
    cluster.on_node("stop", 2)?;
    cluster.on_node("start", 2)?;
    check(&cluster.session(2)?)
}

#[test]
fn a_running_node_is_not_removed_while_another_is_down() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    let until = |sql: &str| eventually(sql, BOUND, || Ok((admin.value(sql)? == "t").then_some(())));
    cluster.on_node("kill", 2)?;
    until("SELECT state = 'down' FROM shardman.nodes WHERE id = 2")?;
    let job = admin.integer("SELECT shardman.rm_node(3)")?;
    until("SELECT message ~ '^waits for node 2' FROM shardman.cmd_log")?;
    admin.run("CREATE ROLE meanwhile IN ROLE global")?;
    cluster.on_node("start", 2)?;
    assert_eq!(admin.value(&format!("SELECT shardman.wait_cmd({job})"))?, "success");
    Ok(())
}

#[test]
fn a_move_ends_when_one_of_its_nodes_is_removed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (reader, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    let (stays, lost) = (cluster.member_id(1)?, cluster.member_id(3)?);
    reader.run(&format!(
        "CREATE SCHEMA a; SELECT shardman.distribute_schema('a', {stays});
         CREATE TABLE a.t (id int PRIMARY KEY); INSERT INTO a.t VALUES (7);
         CREATE SCHEMA b; SELECT shardman.distribute_schema('b', {lost}); CREATE TABLE b.t (id int)"
    ))?;
    let wait_for =
        |query: &str| eventually(query, BOUND, || Ok((admin.value(query)? == "t").then_some(())));
    let fails =
        |job| wait_for(&format!("SELECT status = 'failed' FROM shardman.cmd_log WHERE id = {job}"));
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'shardman_move%'";
    // The reader's lock holds up the switch.
    reader.run("BEGIN; TABLE a.t")?;
    let job = admin.integer(&format!("SELECT shardman.move_schema('a', {lost})"))?;
    wait_for(&format!("SELECT ({slots}) = 1"))?;
    cluster.on_node("kill", 3)?;
    reader.run("COMMIT")?;
    wait_for(&format!("SELECT state = 'down' FROM shardman.nodes WHERE id = {lost}"))?;
    remove(&admin, &format!("{lost}, force => true"))?;
    fails(job)?;
    assert_eq!(admin.integer(slots)?, 0);
    reader.run("ALTER TABLE a.t ADD v int")?;
    assert_eq!(reader.integer("SELECT id FROM a.t")?, 7);
    fails(admin.integer(&format!("SELECT shardman.move_schema('b', {stays})"))?)
}

#[test]
fn an_empty_schema_of_a_removed_node_gets_another_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (session, removed) = (cluster.session(1)?, cluster.member_id(3)?);
    session.run(&format!("CREATE SCHEMA s; SELECT shardman.distribute_schema('s', {removed})"))?;
    assert_eq!(remove(&cluster.superuser(1)?, &removed.to_string())?.1, "");
    session.run("CREATE TABLE s.t (id int); INSERT INTO s.t VALUES (7)")?;
    assert_eq!(cluster.session(2)?.integer("SELECT id FROM s.t")?, 7);
    Ok(())
}

#[test]
fn detached_ranges_and_only_copies_survive_a_forced_removal() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    one.run(
        "CREATE TABLE t (id int, d int, PRIMARY KEY (id, d))
             WITH (distributed_by = 'id', num_parts = 2, partition_by = 'd', partition_bounds = '{{0,10},{10,20}}');
         INSERT INTO t SELECT g, g % 20 FROM generate_series(1, 40) AS g;
         SELECT shardman.detach_subpart('t', 0)",
    )?;
    assert_eq!(remove(&one, "2, force => true")?.1, "");
    are_refused(&two, &[("SELECT shardman.execute('LEAVE CLUSTER')", "55000")])?;
    two.run("SELECT shardman.leave_cluster(drop_tables => true)")?;
    assert_eq!(
        two.integer("SELECT count(*) FROM pg_tables WHERE schemaname = 'shardman_data'")?,
        0
    );

    one.run("SELECT shardman.recreate_lost_partitions('t')")?;
    for id in 101..110 {
        are_refused(&one, &[(&format!("INSERT INTO t VALUES ({id}, 5)"), "23514")])?;
    }
    one.run(
        "SELECT shardman.attach_subpart('t', 0); INSERT INTO t SELECT generate_series(101, 110), 5",
    )?;
    assert!(one.integer("SELECT count(*) FROM t WHERE d < 10 AND id < 100")? > 0);
    Ok(())
}

#[test]
fn a_member_that_is_down_is_not_added_again() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, three) = (cluster.superuser(1)?, cluster.superuser(3)?);
    one.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    // This table will keep node 3 from catching up.
    three.run("CREATE TABLE u ()")?;
    let node = format!("FROM shardman.nodes WHERE id = {}", cluster.member_id(3)?);
    let address =
        format!("host=127.0.0.1 port={} user=postgres dbname=postgres", three.value("SHOW port")?);
    let becomes = |state: &str| {
        eventually(state, BOUND, || {
            Ok((one.value(&format!("SELECT state {node}"))? == state).then_some(()))
        })
    };
    cluster.on_node("kill", 3)?;
    becomes("down")?;
    one.run("ALTER TABLE t RENAME TO u")?;
    cluster.on_node("start", 3)?;
    let refusal = one.failure(&format!("SELECT shardman.add_node('{address}')"))?;
    assert!(refusal.message().contains("already"), "{refusal}");
    cluster.superuser(3)?.run("DROP TABLE u")?;
    becomes("active")
}

#[test]
fn a_removed_server_gives_up_its_former_replicas_and_joins_again() -> anyhow::Result<()> {
    for fault in [Some(("kill", "start")), Some(("pause", "resume")), None] {
        let cluster = TestCluster::up(3)?;
        let (one, removed) = (cluster.superuser(1)?, cluster.member_id(3)?);
        cluster.session(1)?.run(
            "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3, replicas = 1)",
        )?;
        until(&one, "count(*) = 3 FROM shardman.replicas WHERE in_sync")?;
        if let Some((begin, _)) = fault {
            cluster.on_node(begin, 3)?;
            until(&one, &format!("count(*) = 0 FROM shardman.parts WHERE node_id = {removed}"))?;
        } else {
            one.run(&format!("SELECT shardman.wait_cmd(shardman.drain_node({removed}, true))"))?;
        }
        assert_ne!(remove(&one, &format!("{removed}, force => true"))?.0, "failed");
        if let Some((_, end)) = fault {
            cluster.on_node(end, 3)?;
        }
        // A fence ends the sessions that are open when it begins.
        eventually(&format!("no follower is named after {fault:?}"), BOUND, || {
            let names = cluster.superuser(3)?.value("SHOW synchronous_standby_names")?;
            Ok(names.is_empty().then_some(()))
        })?;
        let client = cluster.session(3)?;
        client.run("CREATE TABLE mine AS SELECT 1")?;
        are_refused(&client, &[("INSERT INTO t VALUES (1)", "55000")])?;
        cluster.superuser(3)?.run("SELECT shardman.leave_cluster(drop_tables => true)")?;
        let remains = "SELECT count(*) FROM (SELECT pubname::text FROM pg_publication
                           UNION ALL SELECT slot_name FROM pg_replication_slots
                           UNION ALL SELECT backend_type FROM pg_stat_activity) AS r(name)
                       WHERE name ~ '^shardman.replica'";
        assert_eq!(cluster.superuser(3)?.integer(remains)?, 0, "{fault:?}");
        one.run(&format!("SELECT shardman.add_node('{}')", cluster.superuser_connstr(3)))?;
        one.run("SELECT shardman.set_replevel('t', 2)")?;
        until(&one, "count(*) = 6 FROM shardman.replicas WHERE in_sync")?;
    }
    Ok(())
}

#[test]
fn a_removed_server_names_the_prepared_part_that_locks_its_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    one.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    assert_eq!(remove(&one, "2")?.0, "success");
    two.run("BEGIN; TABLE r; PREPARE TRANSACTION 'sc_1_1_1_1_2'; SET lock_timeout = '30s'")?;
    let leave = "SELECT shardman.leave_cluster(drop_tables => true)";
    let refusal = two.failure(leave)?;
    assert!(refusal.message().contains("sc_1_1_1_1_2"), "{refusal:?}");
    two.run("ROLLBACK PREPARED 'sc_1_1_1_1_2'")?;
    two.run(leave)
}

#[test]
fn a_removed_server_applies_the_log_of_its_next_cluster_from_the_start() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let fill = |session: &Session, rows: i32| {
        session.run("SELECT shardman.add_log('l')")?;
        session.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated, log = 'l')")?;
        (1..=rows).try_for_each(|id| session.run(&format!("INSERT INTO r VALUES ({id})")))
    };
    let (one, two, three) = (cluster.superuser(1)?, cluster.superuser(2)?, cluster.superuser(3)?);
    let leave = |session: &Session| {
        assert_eq!(remove(&one, &session.value("SELECT shardman.my_id()")?)?.0, "success");
        session.run("SELECT shardman.leave_cluster(drop_tables => true)")
    };
    leave(&three)?;
    fill(&one, 20)?;
    assert_eq!(two.integer("SELECT count(*) FROM r")?, 20);
    leave(&two)?;

    three.run(&format!("SELECT shardman.create_cluster('{}')", cluster.superuser_connstr(3)))?;
    fill(&three, 1)?;
    three.run(&format!("SELECT shardman.add_node('{}')", cluster.superuser_connstr(2)))?;
    for id in 2..=5 {
        three.run(&format!("INSERT INTO r VALUES ({id})"))?;
        assert_eq!(two.integer("SELECT count(*) FROM r")?, id);
    }
    Ok(())
}

#[test]
fn a_server_without_a_cluster_keeps_its_own_synchronous_standbys() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    assert_eq!(remove(&cluster.superuser(1)?, "2")?.0, "success");
    cluster
        .superuser(2)?
        .run(r#"ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 ("mine")'"#)?;
    cluster.on_node("stop", 2)?;
    cluster.on_node("start", 2)?;
    let two = eventually("its server is back", BOUND, || Ok(Some(cluster.superuser(2)?)))?;
    // An idle supervisor has made its first check.
    drop(pause_worker(&two, "keeper")?);
    let kept = "SELECT count(*) FROM pg_file_settings WHERE setting LIKE '%\"mine\"%'";
    assert_eq!(two.integer(kept)?, 1);
    Ok(())
}
