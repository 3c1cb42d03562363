//! Standbys that take their nodes' places by themselves, or when they are told to.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use regress::{
    Failpoint, Moment, ORDINARY_ROLE, Session, Shape, TestCluster, eventually, key_on_node,
    poll_slowly,
};

use super::bank::{ACCOUNTS, BOUND, add_standby, amid_transfers, bank, lose};
use super::server::{Server, stop};
use crate::waiting::{code_of, pause_worker, until};

#[test]
fn a_standby_takes_the_place_of_a_node_that_dies() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = bank(&cluster)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let others = [cluster.connstr(1), cluster.connstr(2)];
    amid_transfers(&others, || lose(&standby, || cluster.on_node("kill", 3).map(drop)))?;
    let three = standby.session()?;
    ensure!(three.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    ensure!(one.integer("SELECT count(*) FROM shardman.standbys")? == 0);
    // No commit waits for a standby any more.
    eventually("the new server stands alone", BOUND, || {
        Ok(three.value("SHOW synchronous_standby_names")?.is_empty().then_some(()))
    })?;
    three.run("UPDATE account SET balance = balance + 0")?;

    // In order it is a matter of moments, also for the node that leads the log.
    let second = add_standby(&cluster, &cluster.superuser_connstr(1), 5)?;
    let (id, two, admin) = (cluster.member_id(1)?, cluster.session(2)?, cluster.superuser(2)?);
    admin.run(&format!("SELECT shardman.transfer_leadership({id})"))?;
    amid_transfers(&[cluster.connstr(2), standby.connstr()], || {
        admin.run(&format!("SELECT shardman.switch_over({id})"))
    })?;
    ensure!(second.session()?.integer("SELECT shardman.my_id()")? == id);

    // The server that had the place serves nothing, should it come back.
    cluster.on_node("start", 3)?;
    let old = eventually("its server is back", BOUND, || cluster.superuser(3).map(Some))?;
    eventually("it is told", BOUND, || {
        let error = old.failure("SELECT count(*) FROM account")?;
        Ok((error.code().code() == "55000").then_some(()))
    })?;
    let directory = old.value("SHOW data_directory")?;
    // Its commits keep their locks forever, and no client is left waiting for these.
    old.run("BEGIN; LOCK pg_description")?;
    let client =
        Session::open(&format!("{} options='-c statement_timeout=30s'", cluster.connstr(3)))?;
    let read = client.run("SELECT FROM pg_description");
    ensure!(code_of(&read) == Some("57P01"), "{read:?}");
    drop(old);
    cluster.on_node("stop", 3)?;

    // It is a standby again by one command.
    let (id, port) = (cluster.member_id(3)?.to_string(), cluster.port(3));
    replace(&cluster, &id, port, Path::new(&directory))?;
    ensure!(cluster.session(3)?.value("SELECT pg_is_in_recovery()")? == "t");
    // So many changed pages that PostgreSQL takes its time for the next checkpoint.
    two.run(
        "CREATE TABLE filler (i integer PRIMARY KEY) WITH (distributed_by = 'i', num_parts = 6)",
    )?;
    two.run("INSERT INTO filler SELECT generate_series(1, 100000)")?;
    admin.run(&format!("SELECT shardman.switch_over({id})"))?;
    let three = eventually("it is the node again", BOUND, || cluster.session(3).map(Some))?;
    ensure!(three.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    // At once the other way round.
    stop(&standby.directory)?;
    replace(&cluster, &id, cluster.port(4), &standby.directory)
}

#[test]
fn an_old_server_that_has_its_wal_is_rewound_and_can_be_promoted_again() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin, old) = (bank(&cluster)?, cluster.superuser(2)?, cluster.superuser(3)?);
    old.run("ALTER SYSTEM SET wal_keep_size = '1GB'")?;
    old.run("SELECT pg_reload_conf()")?;
    let (id, directory) = (cluster.member_id(3)?, old.value("SHOW data_directory")?);
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let switch_over = format!("SELECT shardman.switch_over({id})");
    admin.run(&switch_over)?;
    one.run("UPDATE account SET balance = balance + 1")?;
    cluster.on_node("stop", 3)?;
    replace(&cluster, &id.to_string(), cluster.port(3), Path::new(&directory))?;
    ensure!(!Path::new(&format!("{directory}.old")).exists(), "everything was copied");
    admin.run(&switch_over)?;
    ensure!(cluster.session(3)?.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1001);
    Ok(())
}

#[test]
fn a_server_that_has_diverged_on_the_same_timeline_is_no_standby_until_it_is_copied()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (admin, id) = (cluster.superuser(3)?, cluster.member_id(3)?);
    let old = Server::standby_of(&cluster, 3, 4)?;
    let signal = old.directory.join("standby.signal");
    let aside = signal.with_extension("aside");
    std::fs::rename(&signal, &aside)?;
    old.start()?;
    // More WAL than the node writes meanwhile, and less than a segment.
    old.superuser()?.run("CREATE TABLE diverged AS SELECT generate_series(1, 100000)")?;
    old.stop()?;
    std::fs::rename(&aside, &signal)?;
    old.start()?;
    admin.run(&format!("SELECT shardman.add_standby({id}, '{}')", old.superuser_connstr()))?;
    eventually("the standby is refused", BOUND, || {
        let log = std::fs::read_to_string(cluster.dir().join("node3.log"))?;
        Ok(log.contains("has WAL that this server has not written").then_some(()))
    })?;
    ensure!(admin.value("SELECT in_sync FROM shardman.standbys")? == "f");
    old.stop()?;
    replace(&cluster, &id.to_string(), cluster.port(4), &old.directory)?;
    ensure!(old.superuser()?.value("SELECT to_regclass('diverged') IS NULL")? == "t");
    Ok(())
}

#[test]
fn a_switchover_does_not_take_the_last_majority_away() -> anyhow::Result<()> {
    // The switchover has to begin before the crash is noticed.
    let config = &["shardman.node_timeout=25s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?;
    let (one, admin) = (bank(&cluster)?, cluster.superuser(1)?);
    let _second = add_standby(&cluster, &cluster.superuser_connstr(2), 4)?;
    let _third = add_standby(&cluster, &cluster.superuser_connstr(3), 5)?;
    let (leader, switched) = (cluster.member_id(1)?, cluster.member_id(2)?);
    admin.run(&format!("SELECT shardman.transfer_leadership({leader})"))?;
    cluster.on_node("kill", 3)?;
    admin.run(&format!("SELECT shardman.switch_over({switched})"))?;
    until(&admin, "count(*) = 3 FROM shardman.nodes WHERE state = 'active'")?;
    ensure!(admin.integer("SELECT count(*) FROM shardman.standbys")? == 0);
    ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    Ok(())
}

#[test]
fn a_node_serves_again_when_its_standby_is_lost_in_a_switchover() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin, id) = (bank(&cluster)?, cluster.superuser(1)?, cluster.member_id(3)?);
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let keeper = pause_worker(&standby.superuser()?, "keeper")?;
    let switchover =
        std::thread::spawn(move || admin.failure(&format!("SELECT shardman.switch_over({id})")));
    until(&one, &format!("state = 'down' FROM shardman.nodes WHERE id = {id}"))?;
    standby.kill()?;
    drop(keeper);
    let error = switchover.join().expect("no panic")?;
    ensure!(error.message().contains("has not taken its place"), "{error}");
    until(&one, &format!("state = 'active' FROM shardman.nodes WHERE id = {id}"))?;
    one.run("UPDATE account SET balance = balance + 1")?;
    ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1001);
    Ok(())
}

#[test]
fn two_standbys_are_promoted_one_after_the_other() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (one, admin) = (bank(&cluster)?, cluster.superuser(1)?);
    let second = add_standby(&cluster, &cluster.superuser_connstr(2), 4)?;
    let third = add_standby(&cluster, &cluster.superuser_connstr(3), 5)?;
    admin.run(&format!("SELECT shardman.transfer_leadership({})", cluster.member_id(1)?))?;
    let keepers = [
        pause_worker(&second.superuser()?, "keeper")?,
        pause_worker(&third.superuser()?, "keeper")?,
    ];
    // Each switchover finds a majority without its node before the other one has fenced a server.
    let (mut fences, mut switchovers) = (Vec::new(), Vec::new());
    for node in [2, 3] {
        let (session, id) = (cluster.superuser(1)?, cluster.member_id(node)?);
        fences.push(cluster.proxy(node).stop_at("step_down", Moment::Request));
        let sql = format!("SELECT shardman.switch_over({id})");
        switchovers.push(std::thread::spawn(move || session.run(&sql)));
    }
    fences.iter().try_for_each(|fence| fence.wait(BOUND))?;
    fences.into_iter().for_each(|fence| fence.release());
    until(&admin, "count(*) = 2 FROM shardman.nodes WHERE state = 'down'")?;
    drop(keepers);
    switchovers.into_iter().try_for_each(|call| call.join().expect("no panic"))?;
    ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    Ok(())
}

#[test]
fn a_promoted_standby_that_crashes_while_it_joins_needs_no_operator() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let (one, admin) = (bank(&cluster)?, cluster.superuser(1)?);
    // The new server receives a long log in several messages.
    admin.run("SELECT shardman.set_zone(1, i::text) FROM generate_series(1, 900) AS i")?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    admin.run(&format!("SELECT shardman.transfer_leadership({})", cluster.member_id(1)?))?;
    // The last start of the node that the new server finds in its log is thus that of the old one.
    let start = cluster.proxy(1).stop_log_at("begin_life");
    // The server stops taking itself for a copy when it rewrites this file.
    let origin = || std::fs::read_to_string(standby.directory.join("shardman/origin"));
    let (copied, deadline) = (origin()?, Instant::now() + BOUND);
    cluster.on_node("kill", 3)?;
    while origin()? == copied {
        ensure!(Instant::now() < deadline, "the standby has not joined");
        std::thread::sleep(Duration::from_micros(200));
    }
    standby.kill()?;
    start.cut();
    eventually("the server starts again", BOUND, || standby.start().map(Some))?;
    until(&admin, "count(*) = 3 FROM shardman.nodes WHERE state = 'active'")?;
    ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    Ok(())
}

/// Kills node 3 while a reader on its standby holds up the replay of the `conflicting` statements.
fn fail_over_during_recovery_conflict(
    conflicting: &[&str],
    wait_event: &str,
) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    bank(&cluster)?;
    let three = cluster.session(3)?;
    three.run("CREATE TABLE ordinary (v int); INSERT INTO ordinary VALUES (1)")?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let (admin, reader, idle) = (standby.superuser()?, standby.session()?, standby.session()?);
    admin.run("ALTER SYSTEM SET max_standby_streaming_delay = -1")?;
    admin.run("SELECT pg_reload_conf()")?;
    until(&admin, "current_setting('max_standby_streaming_delay') = '-1'")?;
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE ordinary")?;
    conflicting.iter().try_for_each(|sql| three.run(sql))?;
    // VACUUM does not flush its WAL.
    three.run("CREATE TABLE flushed ()")?;
    until(
        &admin,
        &format!(
            "wait_event = '{wait_event}' FROM pg_stat_activity WHERE backend_type = 'startup'"
        ),
    )?;
    lose(&standby, || cluster.on_node("kill", 3).map(drop))?;
    ensure!(idle.integer("SELECT count(*) FROM ordinary")? == 0);
    Ok(())
}

#[test]
fn the_lock_of_a_reader_does_not_hold_up_the_promotion() -> anyhow::Result<()> {
    fail_over_during_recovery_conflict(&["TRUNCATE ordinary"], "relation")
}

#[test]
fn the_snapshot_of_a_reader_does_not_hold_up_the_promotion() -> anyhow::Result<()> {
    let conflicting = ["DELETE FROM ordinary", "VACUUM (TRUNCATE off) ordinary"];
    fail_over_during_recovery_conflict(&conflicting, "RecoveryConflictSnapshot")
}

#[test]
fn a_standby_asks_another_node_if_it_does_not_reach_the_first() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    bank(&cluster)?;
    let id = cluster.member_id(2)?;
    cluster.superuser(1)?.run(&format!("SELECT shardman.transfer_leadership({id})"))?;
    cluster.proxy(1).refuse_nodes(&[3]);
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    cluster.on_node("kill", 3)?;
    poll_slowly("the standby has promoted itself", BOUND, || {
        Ok((standby.session()?.value("SELECT pg_is_in_recovery()")? == "f").then_some(()))
    })
}

/// Makes the stopped server that had a node's place its standby.
pub fn replace(cluster: &TestCluster, id: &str, port: u16, directory: &Path) -> anyhow::Result<()> {
    let address = format!("host=127.0.0.1 port={port}");
    let directory = directory.display().to_string();
    let connstr = cluster.superuser_connstr(2);
    let options = ["--id", id, "--to", &address, "--pgdata", &directory, "--connstr", &connstr];
    let made = cluster.ctl(&[&["standby", "add", "--replace"], &options[..]].concat())?;
    ensure!(made["in_sync"] == true, "{made}");
    Ok(())
}

#[test]
fn a_node_and_its_standby_never_both_serve() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = bank(&cluster)?;
    let id = cluster.member_id(3)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let in_sync = |expected: i64| {
        let sql =
            format!("SELECT count(*) FROM shardman.standbys WHERE node_id = {id} AND in_sync");
        eventually("the log notes it", BOUND, || Ok((one.integer(&sql)? == expected).then_some(())))
    };

    // Without it commits wait until the log has noted that they go on alone, even beyond a statement timeout.
    let three = cluster.session(3)?;
    three.run("CREATE TABLE local (id integer); SET statement_timeout = '500ms'")?;
    standby.stop()?;
    three.run("INSERT INTO local VALUES (1)")?;
    three.run("RESET statement_timeout")?;
    ensure!(three.integer("SELECT count(*) FROM shardman.standbys WHERE in_sync")? == 0);
    in_sync(0)?;
    let refused = cluster.superuser(1)?.failure(&format!("SELECT shardman.fail_over({id})"))?;
    ensure!(refused.message().contains("not in sync"), "{refused}");
    standby.start()?;
    in_sync(1)?;
    // A standby in sync has received all commits, but may not have replayed them.
    let receiver = standby.superuser()?;
    let received = receiver.value("SELECT pg_last_wal_receive_lsn()")?;
    crate::waiting::until(&receiver, &format!("pg_last_wal_replay_lsn() >= '{received}'"))?;
    // It answers on what is its node's alone.
    ensure!(standby.session()?.integer("SELECT count(*) FROM local")? == 1);

    // A server that stood still does not know that it has lost its place.
    let client = cluster.session(3)?;
    client.run("SELECT 1")?;
    cluster.on_node("pause", 3)?;
    poll_slowly("the standby has its place", BOUND, || {
        standby.session()?.run("UPDATE account SET balance = balance + 1").map(Some)
    })?;
    cluster.on_node("resume", 3)?;
    let old = cluster.superuser(3)?;
    eventually("its clients are refused", BOUND, || {
        let session = cluster.session(3);
        let refused = session.map_or(true, |session| session.run("SELECT 1").is_err());
        Ok((refused && client.run("SELECT 1").is_err()).then_some(()))
    })?;
    ensure!(old.run("SET statement_timeout = '10s'; SELECT count(*) FROM account").is_err());
    // One that names both servers gets to the right one.
    let psql =
        std::env::var("SHARDMAN_PG_BINDIR").map_or("psql".into(), |dir| format!("{dir}/psql"));
    let both = format!(
        "host=127.0.0.1,127.0.0.1 port={},{} user={ORDINARY_ROLE} dbname=postgres target_session_attrs=read-write",
        cluster.port(3),
        cluster.port(4)
    );
    let answer = std::process::Command::new(psql)
        .args(["--no-psqlrc", "--tuples-only", "--no-align", &both])
        .args(["--command", "SELECT inet_server_port(), sum(balance) FROM account"])
        .output()?;
    let expected = format!("{}|{}\n", cluster.port(4), ACCOUNTS * 1001);
    let (answer, error) = (answer.stdout, String::from_utf8_lossy(&answer.stderr).into_owned());
    ensure!(String::from_utf8(answer)? == expected, "{error}");
    ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1001);
    Ok(())
}

#[test]
fn a_node_that_was_cut_off_comes_back_if_nothing_takes_its_place() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = bank(&cluster)?;
    let id = cluster.member_id(3)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    standby.stop()?;
    // The next commit goes on alone as soon as the log has noted that.
    cluster.session(3)?.run("CREATE TABLE local (id integer)")?;
    let state = |expected: &str| {
        let sql = format!("SELECT state FROM shardman.nodes WHERE id = {id}");
        eventually(&format!("the node is {expected}"), BOUND, || {
            Ok((one.value(&sql)? == expected).then_some(()))
        })
    };
    cluster.on_node("pause", 3)?;
    state("down")?;
    cluster.on_node("resume", 3)?;
    state("active")?;
    ensure!(cluster.session(3)?.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    Ok(())
}

#[test]
fn a_cut_off_node_disconnects_its_clients_while_it_reports_its_lost_standby() -> anyhow::Result<()>
{
    let cluster = TestCluster::with_proxies(3)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    cluster.superuser(1)?.run("SELECT shardman.transfer_leadership(1)")?;
    let client = cluster.session(3)?;
    standby.kill()?;
    let _cut = cluster.cut_off(3);
    // The log takes ten seconds to say that it has no leader. A failover may begin after four.
    let slept = client.run("SELECT pg_sleep(9)");
    ensure!(code_of(&slept) == Some("57P01"), "{slept:?}");
    Ok(())
}

/// Many rounds, with each node as the victim, then some in order.
#[test]
#[ignore = "takes ten minutes"]
fn standbys_take_over_again_and_again() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    bank(&cluster)?;
    let mut servers: [Option<Server>; 3] = [None, None, None];
    let mut addresses: Vec<_> = (1..=3).map(|node| cluster.connstr(node)).collect();
    let mut admins: Vec<_> = (1..=3).map(|node| cluster.superuser_connstr(node)).collect();
    for round in 0..26 {
        let victim = round % 3;
        let standby = add_standby(&cluster, &admins[victim], 4 + round as u16 % 6)?;
        let others: Vec<_> =
            (0..3).filter(|node| *node != victim).map(|node| addresses[node].clone()).collect();
        let before = servers[victim].take();
        let kill = || match &before {
            Some(server) => server.kill(),
            None => cluster.on_node("kill", victim as u16 + 1).map(drop),
        };
        let (id, how) =
            (cluster.member_id(victim as u16 + 1)?, if round < 20 { "lost" } else { "switched" });
        let empty = amid_transfers(&others, || {
            if round < 20 {
                return lose(&standby, kill);
            }
            let (session, begun) =
                (Session::open(&admins[usize::from(victim == 0)])?, Instant::now());
            session.run(&format!("SELECT shardman.switch_over({id})"))?;
            let switched = begun.elapsed();
            kill()?;
            Ok(switched)
        })?;
        eprintln!("round {round}: the place of node {} was {how} for {empty:?}", victim + 1);
        if let Some(server) = before {
            // Another one will be there.
            std::fs::remove_dir_all(&server.directory)?;
        }
        addresses[victim] = standby.connstr();
        admins[victim] = standby.superuser_connstr();
        servers[victim] = Some(standby);
    }
    Ok(())
}

#[test]
fn a_promoted_standby_ends_its_primarys_transactions_while_a_participant_is_down()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(5)?;
    let client = bank(&cluster)?;
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(1), 6)?;
    let keys = [key_on_node(&cluster, "account", 2)?, key_on_node(&cluster, "account", 3)?];
    client.run(&format!(
        "BEGIN; DELETE FROM account WHERE id = ANY (ARRAY{keys:?});
         INSERT INTO account VALUES ({}, 7), ({}, 7)",
        keys[0], keys[1]
    ))?;
    let failpoint = Failpoint::arm(&cluster, "commit-prepared")?;
    let commit = std::thread::spawn(move || client.run("COMMIT"));
    let _backend = failpoint.reached()?;
    let two = cluster.superuser(2)?;
    ensure!(two.integer("SELECT count(*) FROM pg_prepared_xacts")? == 1);
    cluster.on_node("kill", 3)?;
    cluster.on_node("kill", 1)?;
    ensure!(commit.join().expect("no panic").is_err());
    until(&two, "count(*) = 0 FROM pg_prepared_xacts")?;
    until(&two, &format!("count(*) = 0 FROM account WHERE id = {} AND balance = 7", keys[0]))
}

#[test]
fn readers_of_a_promoted_standby_wait_for_the_prepared_parts_that_it_has_inherited()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (writer, reader, admin) = (bank(&cluster)?, cluster.session(2)?, cluster.superuser(2)?);
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let keys = [key_on_node(&cluster, "account", 3)?, key_on_node(&cluster, "account", 1)?];
    writer.run(&format!("BEGIN; DELETE FROM account WHERE id = ANY (ARRAY{keys:?})"))?;
    writer.run(&format!("INSERT INTO account VALUES ({}, 7), ({}, 7)", keys[0], keys[1]))?;
    let failpoint = Failpoint::arm(&cluster, "commit-prepared")?;
    let commit = std::thread::spawn(move || writer.run("COMMIT"));
    let backend = failpoint.reached()?;
    // This statement would find nothing in doubt, and so would those of the next seconds.
    standby.session()?.failure("TABLE account")?;
    admin.run(&format!("SELECT shardman.switch_over({})", cluster.member_id(3)?))?;
    let read = format!("SELECT balance FROM account WHERE id = {}", keys[0]);
    let refused = reader.failure(&read)?;
    ensure!(refused.message().contains("in doubt"), "{refused}");
    drop(backend);
    commit.join().expect("no panic")?;
    ensure!(reader.integer(&read)? == 7);
    Ok(())
}

#[test]
fn a_node_shows_the_standby_that_it_has_just_added_or_removed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let add = format!("SELECT shardman.add_standby(3, '{}')", standby.superuser_connstr());
    for node in (1..=3).cycle().take(30) {
        let admin = cluster.superuser(node)?;
        let count = "SELECT count(*) FROM shardman.standbys";
        admin.run(&add)?;
        ensure!(admin.integer(count)? == 1, "node {node} lacks the standby");
        let left = admin.integer(&format!(
            "SELECT ({count} WHERE removed IS NOT NULL) FROM CAST(shardman.rm_standby(3) AS text) AS removed"
        ))?;
        ensure!(left == 0, "node {node} still shows the standby");
    }
    Ok(())
}

#[test]
fn a_standby_sends_its_clients_to_a_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    bank(&cluster)?.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(2), 3)?;
    standby.session()?.run("BEGIN; LOCK account, r IN ACCESS SHARE MODE")?;
    let mut wrong = Vec::new();
    for (sql, code) in [
        ("SELECT count(*) FROM account", "55000"),
        ("SELECT shardman.advisory_lock(1)", "55000"),
        ("INSERT INTO r VALUES (1)", "55000"),
        ("SELECT FROM r FOR UPDATE", "55000"),
        ("BEGIN; LOCK account IN ROW EXCLUSIVE MODE", "55000"),
        ("BEGIN; LOCK r IN ROW SHARE MODE", "55000"),
        ("SELECT FROM shardman.nodes", "57P03"),
    ] {
        let refused = standby.session()?.failure(sql)?;
        if refused.code().code() != code || !refused.message().starts_with("a standby ") {
            wrong.push(format!("{sql}: {refused}"));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}
