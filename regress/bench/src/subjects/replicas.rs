//! What a replica costs, what reading it gains, and how soon it takes over. Prints a table in Markdown;
//! nothing is asserted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use bench::{HEAD, print, rate};
use regress::{Session, Shape, TestCluster, eventually};

const BOUND: Duration = Duration::from_secs(180);
const TABLE: &str = "t (id bigint PRIMARY KEY, v bigint DEFAULT 0, note text)";

/// Measures three nodes with replicas beside three without.
#[derive(clap::Args)]
pub struct Options {
    /// Rows of the table, and of a COPY
    #[arg(long, default_value_t = 500_000)]
    rows: u32,
    /// Of each run of pgbench
    #[arg(long, default_value_t = 4)]
    seconds: u32,
    /// How often each is run
    #[arg(long, default_value_t = 3)]
    repetitions: usize,
    /// How often a node is killed, frozen or cut off, and how often one is drained
    #[arg(long, default_value_t = 6)]
    losses: u16,
}

/// Measures and prints the table.
pub fn run(options: &Options) -> anyhow::Result<()> {
    // Two clusters: a node with replicas has all its commits wait for them.
    // The journal of replicas always waits for the disk, so the WAL has to, too.
    let durable = Shape { nodes: 3, is_plain: false, config: &["fsync=on"] };
    let (with, without) = (TestCluster::start(&durable)?, TestCluster::start(&durable)?);
    for (cluster, replicas) in [(&with, 1), (&without, 0)] {
        cluster.superuser(1)?.run(&format!(
            "CREATE TABLE {TABLE} WITH (distributed_by = 'id', num_parts = 6, replicas = {replicas})"
        ))?;
    }
    let session = with.superuser(1)?;
    wait_for_replicas(&session)?;
    println!("{HEAD}");
    options.repeat("COPY, with one replica / without", || {
        Ok(options.copy(&without)? / options.copy(&with)?)
    })?;
    for (what, statement) in [
        ("UPDATE", "UPDATE t SET v = v + 1 WHERE id = :id"),
        ("INSERT", "INSERT INTO t (id) VALUES (:new)"),
    ] {
        options.repeat(&format!("single-row {what}, with one replica / without"), || {
            Ok(options.rate(&with, statement, "off")? / options.rate(&without, statement, "off")?)
        })?;
    }
    drop(without);

    // Node 1 has a partition or a replica for each key.
    session.run(&format!("CREATE TABLE plain_{TABLE}; INSERT INTO plain_t TABLE t"))?;
    session.run("SELECT shardman.set_replevel('t', 2)")?;
    wait_for_replicas(&session)?;
    for setting in ["off", "on"] {
        let rate =
            |table| options.rate(&with, &format!("SELECT v FROM {table} WHERE id = :id"), setting);
        options.repeat(
            &format!("point SELECT, `read_replicas = {setting}` / ordinary table"),
            || Ok(rate("t")? / rate("plain_t")?),
        )?;
    }

    session.run("TRUNCATE t; INSERT INTO t SELECT generate_series(1, 100)")?;
    session.run("SELECT shardman.set_replevel('t', 1)")?;
    let nodes = || (0..options.losses).map(|round| round % 3 + 1);
    print("seconds of `drain_node(promote => true)`", nodes().map(|node| drain(&with, node)))?;
    for (signal, commands) in [("SIGKILL", ["kill", "start"]), ("SIGSTOP", ["pause", "resume"])] {
        let what = format!("seconds from {signal} to writes in all partitions");
        print(&what, nodes().map(|node| signal_node(&with, node, commands)))?;
    }
    drop(with);

    let proxied = TestCluster::with_proxies(3)?;
    proxied.superuser(1)?.run(&format!(
        "CREATE TABLE {TABLE} WITH (distributed_by = 'id', num_parts = 6, replicas = 1);
         INSERT INTO t SELECT generate_series(1, 100)"
    ))?;
    let cut_off = |node| Ok(lose(&proxied, node, || proxied.lose(node))?.0);
    print(
        "seconds from a silent loss of the network to writes in all partitions",
        nodes().map(cut_off),
    )?;
    for (direction, is_inward) in [("to", true), ("from", false)] {
        let what = format!(
            "seconds from the refusal of connections {direction} a node to writes in all partitions"
        );
        print(&what, nodes().map(|node| cut_one_way(&proxied, node, is_inward)))?;
    }
    Ok(())
}

impl Options {
    fn repeat(
        &self,
        what: &str,
        measure: impl FnMut() -> anyhow::Result<f64>,
    ) -> anyhow::Result<()> {
        print(what, std::iter::repeat_with(measure).take(self.repetitions))
    }

    /// Seconds that it takes to fill the table.
    fn copy(&self, cluster: &TestCluster) -> anyhow::Result<f64> {
        let (session, file) = (cluster.superuser(1)?, cluster.dir().join("rows"));
        let rows = (1..=self.rows).map(|id| format!("{id}\t0\tnote {id}\n"));
        std::fs::write(&file, rows.collect::<String>())?;
        session.run("TRUNCATE t")?;
        let begun = Instant::now();
        session.run(&format!("COPY t FROM '{}'", file.display()))?;
        let took = begun.elapsed();
        // What is measured next has the machine to itself.
        let is_at_work = "SELECT count(*) FROM pg_stat_activity WHERE application_name ~ '^replicas of' AND backend_xid IS NOT NULL";
        for node in 1..=3 {
            let holder = cluster.superuser(node)?;
            eventually("replicas have the rows", BOUND, || {
                Ok((holder.integer(is_at_work)? == 0).then_some(()))
            })?;
        }
        wait_for_replicas(&session)?;
        Ok(took.as_secs_f64())
    }

    fn rate(
        &self,
        cluster: &TestCluster,
        statement: &str,
        read_replicas: &str,
    ) -> anyhow::Result<f64> {
        let settings = format!("-c shardman.read_replicas={read_replicas}");
        rate(cluster, statement, &settings, self.rows, self.seconds)
    }
}

fn drain(cluster: &TestCluster, node: u16) -> anyhow::Result<f64> {
    let session = balanced(cluster, node)?;
    let begun = Instant::now();
    session
        .run(&format!("SELECT shardman.wait_cmd(shardman.drain_node({node}, promote => true))"))?;
    Ok(begun.elapsed().as_secs_f64())
}

/// `fault` and `end` are commands of `shardmanctl dev`.
fn signal_node(cluster: &TestCluster, node: u16, [fault, end]: [&str; 2]) -> anyhow::Result<f64> {
    let (seconds, _) = lose(cluster, node, || cluster.on_node(fault, node))?;
    cluster.on_node(end, node)?;
    Ok(seconds)
}

/// Has all connections to a node fail, or all that it opens.
fn cut_one_way(cluster: &TestCluster, node: u16, is_inward: bool) -> anyhow::Result<f64> {
    let cut = |is_cut| match is_inward {
        true => cluster.proxy(node).refuse(is_cut),
        false => (1..=3).filter(|other| *other != node).for_each(|other| {
            cluster.proxy(other).refuse_nodes(if is_cut {
                std::slice::from_ref(&node)
            } else {
                &[]
            })
        }),
    };
    let fault = || {
        cut(true);
        // The node serves others until its lease is over.
        let other = cluster.superuser(node % 3 + 1)?;
        let is_down = format!("SELECT state = 'down' FROM shardman.nodes WHERE id = {node}");
        eventually("the node is down", BOUND, || Ok((other.value(&is_down)? == "t").then_some(())))
    };
    let (seconds, ()) = lose(cluster, node, fault)?;
    cut(false);
    Ok(seconds)
}

/// Returns the seconds from a node's `fault` to writes in all partitions, and what `fault` has returned.
fn lose<T>(
    cluster: &TestCluster,
    node: u16,
    fault: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(f64, T)> {
    let session = balanced(cluster, node)?;
    let clients = (0..4).map(|_| cluster.superuser(node % 3 + 1)).collect::<Result<Vec<_>, _>>()?;
    let write = |at| format!("UPDATE t SET v = v + 1 WHERE id % 4 = {at}");
    (0..).zip(&clients).try_for_each(|(at, client)| client.run(&write(at)))?;
    let (begun, is_killed) = (Instant::now(), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        // Some of them lose the node amid a COMMIT.
        for (at, client) in (0..).zip(&clients) {
            let write = write(at);
            scope.spawn(
                move || while !is_killed.load(Ordering::Relaxed) && client.run(&write).is_ok() {},
            );
        }
        let killed = fault();
        is_killed.store(true, Ordering::Relaxed);
        let killed = killed?;
        eventually("replicas take over", BOUND, || {
            session.run("UPDATE t SET v = v + 1").map(Some)
        })?;
        Ok((begun.elapsed().as_secs_f64(), killed))
    })
}

/// A session on another node than this one, when all have partitions and replicas.
fn balanced(cluster: &TestCluster, node: u16) -> anyhow::Result<Session> {
    let session = cluster.superuser(node % 3 + 1)?;
    wait_for_replicas(&session)?;
    session.run("SELECT shardman.wait_cmd(shardman.rebalance())")?;
    wait_for_replicas(&session)?;
    Ok(session)
}

fn wait_for_replicas(session: &Session) -> anyhow::Result<()> {
    eventually("all is well", BOUND, || {
        let troubles = session.rows("SELECT detail FROM shardman.health() WHERE NOT ok")?;
        ensure!(troubles.is_empty(), "{troubles:?}");
        Ok(Some(()))
    })
}
