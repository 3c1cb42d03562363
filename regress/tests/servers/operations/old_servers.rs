//! Servers that come back, or are started again, while others take their places.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::{Session, TestCluster, eventually};

use super::bank::{ACCOUNTS, BOUND, add_standby, amid_transfers, bank, lose};
use super::server::Server;

/// Waits for a file, or until it is gone, without a pause in which the server could get further.
fn wait_for(file: &Path, is_there: bool) -> anyhow::Result<()> {
    let begun = Instant::now();
    while file.exists() != is_there {
        ensure!(begun.elapsed() < BOUND, "{} does not change", file.display());
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Kills a server and starts it again, as soon as its processes are gone.
fn restart(server: &Server) -> anyhow::Result<()> {
    server.kill()?;
    eventually("the server starts again", BOUND, || server.start().map(Some))
}

#[test]
fn a_standby_that_is_killed_while_it_takes_over_goes_on() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    bank(&cluster)?;
    let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let of_shardman = |name| standby.directory.join("shardman").join(name);
    let origin = fs::read_to_string(of_shardman("origin"))?;
    let others = [cluster.connstr(1), cluster.connstr(2)];
    amid_transfers(&others, || {
        lose(&standby, || {
            cluster.on_node("kill", 3)?;
            // It asks for the place, or has just got it.
            wait_for(&of_shardman("drawn_life"), true)?;
            restart(&standby)?;
            // It is promoted, and not yet the node.
            wait_for(&standby.directory.join("standby.signal"), false)?;
            restart(&standby)?;
            // It has given up its copy of the metadata log, and may have received none yet.
            eventually("it has the place", BOUND, || {
                let lives = fs::read_to_string(of_shardman("lives"))?;
                Ok(lives.starts_with("before").then_some(()))
            })?;
            restart(&standby)
        })
    })?;
    ensure!(fs::read_to_string(of_shardman("origin"))? != origin, "it is a copy for ever");
    // As any node does.
    standby.stop()?;
    standby.start()?;
    eventually("it is the node", BOUND, || {
        let sum = standby.session()?.integer("SELECT sum(balance) FROM account")?;
        Ok((sum == ACCOUNTS * 1000).then_some(()))
    })
}

#[test]
fn a_standby_that_crashes_at_the_end_of_its_promotion_begins_a_timeline() -> anyhow::Result<()> {
    // Without standby.signal, the startup process runs the first command just before it records the new timeline, and
    // the second one just after that.
    for setting in ["restore_command", "recovery_end_command"] {
        let cluster = TestCluster::up(3)?;
        let one = bank(&cluster)?;
        let standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
        let admin = standby.superuser()?;
        let startup =
            admin.integer("SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'")?;
        let hold = format!(
            "test -e standby.signal || ! mkdir held || tail --pid={startup} -f /dev/null; false"
        );
        admin.run(&format!("ALTER SYSTEM SET {setting} = '{hold}'"))?;
        admin.run("SELECT pg_reload_conf()")?;
        one.run("UPDATE account SET balance = balance + 1")?;
        lose(&standby, || {
            cluster.on_node("kill", 3)?;
            wait_for(&standby.directory.join("held"), true)?;
            cluster.kill_process(startup)?;
            wait_for(&standby.directory.join("postmaster.pid"), false)?;
            standby.start()
        })?;
        let timeline = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)::int";
        ensure!(standby.superuser()?.integer(timeline)? > 1, "old timeline after {setting}");
        ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1001);
    }
    Ok(())
}

#[test]
fn the_old_servers_of_most_nodes_come_back_together_and_serve_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    bank(&cluster)?;
    let mut standbys = Vec::new();
    for node in [2, 3] {
        let standby = add_standby(&cluster, &cluster.superuser_connstr(node), node + 2)?;
        lose(&standby, || cluster.on_node("kill", node).map(drop))?;
        standbys.push(standby);
    }
    let present = [cluster.connstr(1), standbys[0].connstr(), standbys[1].connstr()];
    // Two of the three that have voted, each with rows as they were.
    let stale = |node| {
        let old = eventually("its server is back", BOUND, || cluster.superuser(node).map(Some))?;
        let error = eventually("it is told", BOUND, || {
            let error = old.failure("SELECT count(*) FROM account")?;
            Ok((error.code().code() == "55000").then_some(error))
        })?;
        let detail = error.detail().context("without detail")?;
        ensure!(detail.contains("is a copy of node"), "{error:?}");
        Ok(())
    };
    amid_transfers(&present, || {
        cluster.on_node("start", 2)?;
        cluster.on_node("start", 3)?;
        stale(2)?;
        stale(3)
    })?;

    // Nor do they when they are all that is left beside the node that they know.
    standbys.iter().try_for_each(Server::stop)?;
    for node in [2, 3] {
        cluster.on_node("stop", node)?;
        cluster.on_node("start", node)?;
    }
    let one = cluster.session(1)?;
    for node in [2, 3] {
        let old = eventually("its server is back", BOUND, || cluster.superuser(node).map(Some))?;
        old.run("SET statement_timeout = '15s'")?;
        ensure!(old.run("SELECT count(*) FROM account").is_err(), "node {node} serves again");
    }
    ensure!(one.run("SET statement_timeout = '5s'; SELECT count(*) FROM account").is_err());
    standbys.iter().try_for_each(Server::start)?;
    for connstr in &present {
        eventually("the cluster is back", BOUND, || {
            let sum = Session::open(connstr)?.integer("SELECT sum(balance) FROM account")?;
            Ok((sum == ACCOUNTS * 1000).then_some(()))
        })?;
    }
    Ok(())
}

/// Stops node 3, runs `meanwhile`, stops the others, starts all at new addresses, and has node `caller`
/// restore the cluster.
fn move_all(
    cluster: &TestCluster,
    meanwhile: impl FnOnce() -> anyhow::Result<()>,
    caller: usize,
) -> anyhow::Result<Vec<Server>> {
    let directory = |node| cluster.superuser(node)?.value("SHOW data_directory");
    let directories = (1..=3).map(directory).collect::<Result<Vec<_>, _>>()?;
    cluster.on_node("stop", 3)?;
    meanwhile()?;
    (1..=2).try_for_each(|node| cluster.on_node("stop", node).map(drop))?;
    let servers = (4..)
        .zip(directories)
        .map(|(place, directory)| Server::moved(cluster, directory.into(), place))
        .collect::<Result<Vec<_>, _>>()?;
    servers.iter().try_for_each(Server::start)?;
    let addresses: Vec<_> =
        servers.iter().map(|it| format!("\"{}\"", it.superuser_connstr())).collect();
    let session = servers[caller - 1].superuser()?;
    let restore = format!("SELECT shardman.restore_cluster('{{{}}}')", addresses.join(","));
    eventually("the cluster is restored", BOUND, || session.run(&restore).map(Some))?;
    Ok(servers)
}

#[test]
fn a_node_that_was_down_before_a_restore_gets_what_it_has_missed() -> anyhow::Result<()> {
    for caller in [1, 3] {
        let cluster = TestCluster::up(3)?;
        let one = cluster.session(1)?;
        one.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated); INSERT INTO r VALUES (1)")?;
        let write = || {
            eventually("writes go on without node 3", BOUND, || {
                one.run("UPDATE r SET id = 2").map(Some)
            })
        };
        for server in &move_all(&cluster, write, caller)? {
            let id =
                eventually("it serves", BOUND, || server.session()?.integer("TABLE r").map(Some))?;
            assert_eq!(id, 2, "restored through node {caller}");
        }
    }
    Ok(())
}

#[test]
fn all_nodes_move_at_once() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    drop(bank(&cluster)?);
    let servers = move_all(&cluster, || Ok(()), 1)?;
    for server in &servers {
        eventually("it serves at its new address", BOUND, || {
            let sum = server.session()?.integer("SELECT sum(balance) FROM account")?;
            Ok((sum == ACCOUNTS * 1000).then_some(()))
        })?;
    }
    servers[1].session()?.run("UPDATE account SET balance = balance + 1")
}
