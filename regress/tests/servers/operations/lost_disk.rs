//! A server that is lost with its disk, and an empty one that comes in its place.

use std::path::PathBuf;

use anyhow::ensure;
use regress::{Session, TestCluster, eventually, poll_slowly};

use super::bank::BOUND;
use super::server::Erased;

const NODES: u16 = 3;

/// Waits until each partition of the tables that are to have replicas has as many, in sync. They are made two at a time,
/// so the bound holds for each step and not for their sum, which depends on their number and on the load.
pub fn have_replicas(sessions: &[&Session]) -> anyhow::Result<()> {
    let mut fewest = usize::MAX;
    while fewest > 0 {
        fewest = poll_slowly("one more partition has its replicas", BOUND, || {
            let faults = faults_of_replicas(sessions)?;
            ensure!(faults.len() < fewest, "{}", faults.join("; "));
            Ok(Some(faults.len()))
        })?;
    }
    Ok(())
}

/// One line for each replica that is missing or too many, and one if streams are not in sync.
fn faults_of_replicas(sessions: &[&Session]) -> anyhow::Result<Vec<String>> {
    let mut missing = sessions[0].rows(
        "SELECT group_id, pnum, node_id FROM shardman.placement JOIN shardman.replica_level USING (group_id), generate_series(1, replicas)",
    )?;
    let (mut faults, mut sources) = (Vec::new(), 0);
    for session in sessions {
        let held = "SELECT group_id, pnum, source FROM shardman.held_replica WHERE is_complete";
        for replica in session.rows(held)? {
            match missing.iter().position(|wanted| *wanted == replica) {
                Some(at) => drop(missing.swap_remove(at)),
                None => faults.push(format!("{replica:?} is too many")),
            }
        }
        sources += session.integer("SELECT count(DISTINCT source) FROM shardman.held_replica")?;
    }
    faults.extend(missing.iter().map(|replica| format!("{replica:?} is missing")));
    let in_sync = "SELECT coalesce(sum(cardinality(in_sync)), 0) FROM shardman.replica_holders";
    let in_sync = sessions[0].integer(in_sync)?;
    if in_sync != sources {
        faults.push(format!("{in_sync} of {sources} streams are in sync"));
    }
    Ok(faults)
}

/// Waits until all replicas are equal to their partitions.
pub fn are_equal(sessions: &[&Session]) -> anyhow::Result<()> {
    poll_slowly("replicas are equal to their partitions", BOUND, || {
        sessions.iter().try_for_each(|holder| compare(holder, sessions)).map(Some)
    })
}

fn compare(holder: &Session, all: &[&Session]) -> anyhow::Result<()> {
    let hash = |session: &Session, table: &str| {
        session.value(&format!(
            "SET LOCAL TimeZone = 'UTC';
             SELECT count(*) || ' ' || coalesce(sum(hashtextextended(t::text, 0)::numeric), 0) FROM {table} AS t"
        ))
    };
    let tables = holder.rows(
        "SELECT quote_ident(part_name), source FROM shardman.replicas WHERE node_id = shardman.my_id()",
    )?;
    for row in tables {
        let [Some(table), Some(source)] = &row[..] else { anyhow::bail!("{row:?}") };
        let is_source =
            |it: &&&Session| it.value("SELECT shardman.my_id()").is_ok_and(|own| own == *source);
        let Some(writer) = all.iter().find(is_source) else { continue };
        let there = hash(writer, &format!("shardman_data.{table}"))?;
        let here = hash(holder, &format!("shardman_replica.{table}"))?;
        ensure!(there == here, "{table}: {there} on node {source}, {here} in the replica");
    }
    Ok(())
}

/// Gives all tables so many replicas, and waits for them. Those on a node that is gone are soon rebuilt.
pub fn keep_replicas(cluster: &TestCluster, count: u16) -> anyhow::Result<Vec<Session>> {
    let all = (1..=NODES).map(|node| cluster.session(node)).collect::<anyhow::Result<Vec<_>>>()?;
    for (node, session) in (1..).zip(&all) {
        let admin = cluster.superuser(node)?;
        admin.run("ALTER SYSTEM SET shardman.replica_timeout = '5s'")?;
        admin.run("SELECT pg_reload_conf()")?;
        session.run("SET lock_timeout = 0")?;
    }
    let admin = cluster.superuser(1)?;
    admin.run("SET lock_timeout = 0")?;
    admin.run(&format!(
        "SELECT shardman.set_replevel(rel, {count}) FROM shardman.sharded_tables WHERE nspname = 'public'"
    ))?;
    have_replicas(&all.iter().collect::<Vec<_>>())?;
    Ok(all)
}

/// A node whose server and disk are gone.
pub struct LostDisk<'a> {
    cluster: &'a TestCluster,
    node: u16,
    id: i64,
    erased: Erased,
}

impl<'a> LostDisk<'a> {
    /// Kills a server and deletes its directory. Returns when others have its partitions.
    pub fn of(cluster: &'a TestCluster, node: u16) -> anyhow::Result<Self> {
        let lost = cluster.superuser(node)?;
        let id = lost.integer("SELECT shardman.my_id()")?;
        let directory = PathBuf::from(lost.value("SHOW data_directory")?);
        cluster.on_node("kill", node)?;
        let erased = Erased::erase(directory)?;
        let left = format!("SELECT count(*) FROM shardman.placement WHERE node_id = {id}");
        poll_slowly("others go on with its partitions", BOUND, || {
            // A node fences itself and ends its sessions if the election of a new leader takes four seconds.
            let other = cluster.superuser(node % NODES + 1)?;
            Ok((other.integer(&left)? == 0).then_some(()))
        })?;
        Ok(LostDisk { cluster, node, id, erased })
    }

    /// Takes the node out of the cluster, and has an empty server join and get partitions.
    pub fn replace(self) -> anyhow::Result<()> {
        let LostDisk { cluster, node, id, erased } = self;
        let other = cluster.superuser(node % NODES + 1)?;
        other.run("SET lock_timeout = 0")?;
        let address =
            other.value(&format!("SELECT connstring FROM shardman.nodes WHERE id = {id}"))?;
        let removed = format!("SELECT shardman.wait_cmd(shardman.rm_node({id}, force => true))");
        ensure!(other.value(&removed)? == "done");
        erased.recreate()?;
        cluster.on_node("start", node)?;
        cluster.superuser(node)?.run("CREATE EXTENSION shardman")?;
        other.run(&format!("SELECT shardman.add_node($${address} user=postgres$$)"))?;
        // The last time may not be over.
        eventually("partitions are moved there", BOUND, || {
            let moved = other.value("SELECT shardman.wait_cmd(shardman.rebalance())")?;
            Ok((moved == "success").then_some(()))
        })
    }
}

/// Has the nodes lose their disks in turns, with one replica and with two. Clients get `work` done in between.
pub fn lose_disks(
    cluster: &TestCluster,
    rounds: u16,
    work: impl Fn() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for round in 0..rounds {
        keep_replicas(cluster, 1 + round % 2)?;
        work()?;
        let lost = LostDisk::of(cluster, 1 + round % NODES)?;
        work()?;
        lost.replace()?;
    }
    work()
}
