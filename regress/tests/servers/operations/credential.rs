//! The password that nodes log in to each other with.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use regress::{Moment, ORDINARY_ROLE, Session, TestCluster, eventually};

use super::bank::{ACCOUNTS, BOUND, add_standby, amid_transfers, bank, grows_by, lose};
use super::server::Server;
use super::witness::plain_server;

/// All that node sessions of a server may be asked for, the present one first.
fn known(session: &Session) -> anyhow::Result<Vec<String>> {
    let list = session.value(
        "SELECT option_value FROM pg_user_mappings, pg_options_to_table(umoptions)
         WHERE srvname = 'shardman' AND usename = 'shardman_node'",
    )?;
    Ok(list.split(' ').map(str::to_owned).collect())
}

/// Uses all nodes in new sessions, one after the other, until it is told to stop.
fn come_and_go(connstr: &str, stop: &AtomicBool, done: &AtomicI64) -> anyhow::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        Session::open(connstr)?.run("UPDATE account SET balance = balance + 0")?;
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn the_credential_changes_while_clients_come_and_go() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    bank(&cluster)?;
    let one = cluster.superuser(1)?;
    for node in 1..=3 {
        // The log shows all that is said.
        cluster.superuser(node)?.run("ALTER SYSTEM SET log_statement = 'all'")?;
        cluster.superuser(node)?.run("ALTER SYSTEM SET log_min_duration_statement = 0")?;
        cluster.superuser(node)?.run("SELECT pg_reload_conf()")?;
    }
    let old_copy = Server::backup_of(&cluster, 2, 7)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 6)?;
    let before = cluster.credential(1)?;
    let (stop, counters) = (AtomicBool::new(false), [0; 3].map(AtomicI64::new));
    std::thread::scope(|scope| {
        let connstrs: Vec<_> = (1..=3).map(|node| cluster.connstr(node)).collect();
        let stop = &stop;
        let clients: Vec<_> = connstrs
            .into_iter()
            .zip(&counters)
            .map(|(connstr, done)| scope.spawn(move || come_and_go(&connstr, stop, done)))
            .collect();
        let changed = (0..3).try_for_each(|_| {
            one.run("SELECT shardman.change_credential()")?;
            // The second session of each client has begun after the change.
            counters.iter().try_for_each(|done| grows_by("clients come", done, 2))
        });
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.join().expect("no panic")?;
        }
        changed
    })?;
    let secrets = known(&one)?;
    ensure!(secrets.len() == 4 && secrets[3] == before, "{} are known", secrets.len());
    for node in 1..=3 {
        let as_node = |secret: &str| {
            let connstr =
                cluster.superuser_connstr(node).replace("user=postgres", "user=shardman_node");
            Session::open(&format!("{connstr} password={secret}"))
        };
        ensure!(known(&cluster.superuser(node)?)? == secrets);
        ensure!(as_node(&secrets[0]).is_ok(), "node {node} refuses the new one");
        ensure!(as_node(&before).is_err(), "node {node} takes the old one");
        let log = std::fs::read_to_string(cluster.dir().join(format!("node{node}.log")))?;
        ensure!(log.contains("shardman.keep_secret()"), "nothing was logged");
        let shown = secrets.iter().find(|secret| log.contains(secret.as_str()));
        ensure!(shown.is_none(), "the log of node {node} has a secret");
    }

    // Servers know it after a restart, one that joins gets it, and so does a standby.
    for node in 1..=2 {
        cluster.on_node("stop", node)?;
        cluster.on_node("start", node)?;
        eventually("it is back", BOUND, || {
            cluster.session(node)?.run("UPDATE account SET balance = balance + 0").map(Some)
        })?;
    }
    amid_transfers(&[cluster.connstr(1)], || {
        lose(&standby, || cluster.on_node("kill", 3).map(drop))
    })?;
    let newcomer = plain_server()?;
    let one = cluster.superuser(1)?;
    one.run(&format!("SELECT shardman.add_node('{}')", newcomer.connstr(1)))?;
    ensure!(
        newcomer.session_as(ORDINARY_ROLE, 1)?.integer("SELECT sum(balance) FROM account")?
            == ACCOUNTS * 1000
    );

    // A backup from before the change takes its node's place. It knows the present leader
    // neither by its credential nor by its address.
    let (second, third) = (cluster.member_id(2)?, cluster.member_id(3)?);
    one.run(&format!("SELECT shardman.transfer_leadership({third})"))?;
    cluster.on_node("kill", 2)?;
    old_copy.start()?;
    let (id, connstr) = (second.to_string(), cluster.superuser_connstr(1));
    let to = old_copy.superuser_connstr();
    cluster.ctl(&["nodes", "move", "--id", &id, "--to", &to, "--connstr", &connstr])?;
    cluster.ctl(&["nodes", "accept", "--id", &id, "--connstr", &connstr])?;
    eventually("it serves", Duration::from_secs(60), || {
        let accounts = old_copy.session()?.integer("SELECT count(*) FROM account")?;
        Ok((accounts == ACCOUNTS).then_some(()))
    })
}

#[test]
fn a_connection_that_began_before_the_change_is_made() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    one.run("INSERT INTO t SELECT g, 0 FROM generate_series(1, 40) g")?;
    // Open connections stay: the change needs the metadata log, which node 2 may lead.
    cluster.proxy(1).hold_log_ins(&[2]);
    let two = cluster.session(2)?;
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let done = scope.spawn(|| cluster.session(2)?.run("UPDATE t SET v = v + 1"));
        eventually("it logs in", BOUND, || {
            let waits = two.integer(
                "SELECT count(*) FROM pg_stat_activity
                 WHERE query = 'UPDATE t SET v = v + 1' AND wait_event_type = 'Extension'",
            )?;
            Ok((waits == 1).then_some(()))
        })?;
        cluster.superuser(1)?.run("SELECT shardman.change_credential()")?;
        ensure!(!done.is_finished(), "nothing held it");
        cluster.proxy(1).hold_log_ins(&[]);
        done.join().expect("no panic")
    })?;
    ensure!(one.integer("SELECT sum(v) FROM t")? == 40);
    Ok(())
}

#[test]
fn a_node_that_joins_during_the_change_gets_the_new_credential() -> anyhow::Result<()> {
    let (cluster, newcomer) = (TestCluster::with_proxies(2)?, plain_server()?);
    let one = cluster.superuser(1)?;
    let add = format!("SELECT shardman.add_node('{}')", newcomer.connstr(1));
    let held = cluster.proxy(2).stop_at("take_credential", Moment::Request);
    std::thread::scope(|scope| {
        let change =
            scope.spawn(|| cluster.superuser(1)?.run("SELECT shardman.change_credential()"));
        held.wait(BOUND)?;
        let join = scope.spawn(|| cluster.superuser(1)?.run(&add));
        eventually("the server has the old credential", BOUND, || {
            newcomer.credential(1).map(Some)
        })?;
        held.release();
        [change, join].into_iter().try_for_each(|it| it.join().expect("no panic"))
    })?;
    assert_eq!(known(&newcomer.superuser(1)?)?, known(&one)?);
    Ok(())
}
