//! Replicas and voters are spread over zones, and the cluster survives the loss of one.

use anyhow::ensure;
use regress::{Session, TestCluster};

use super::bank::add_standby;
use super::promotion::{T, cluster_of};
use crate::waiting::until;

const CHECK: &str = "FROM shardman.health() WHERE \"check\" = 'loss of a zone is survived'";

fn set_zones(admin: &Session, zones: &[&str]) -> anyhow::Result<()> {
    (1..).zip(zones).try_for_each(|(node, zone)| {
        admin.run(&format!("SELECT shardman.set_zone({node}, '{zone}')"))
    })
}

#[test]
fn a_cluster_survives_the_loss_of_a_zone_with_its_leader() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(5)?;
    let (admin, five) = (cluster.superuser(5)?, cluster.session(5)?);
    ensure!(admin.value("SELECT voters FROM shardman.raft_status")? == "{1,2,3,4,5}");
    ensure!(admin.value(&format!("SELECT ok {CHECK}"))? == "t", "no zone is set");
    // The replica of node 1's partition is on node 2 so far.
    set_zones(&admin, &["Zürich", "Zürich", "b", "b"])?;
    ensure!(admin.value(&format!("SELECT detail {CHECK}"))?.contains("node 5 has no zone"));
    admin.run("SELECT shardman.set_zone(5, 'c')")?;
    until(&admin, &format!("ok {CHECK}"))?;
    until(&admin, "count(*) = 5 FROM shardman.replicas")?;

    five.run(&format!("UPDATE {T} SET v = 1"))?;
    // Some readers find the first failover over and the second one about to end.
    let readers = (0..12).map(|at| cluster.session(3 + at % 3)).collect::<Result<Vec<_>, _>>()?;
    cluster.on_node("kill", 1)?;
    cluster.on_node("kill", 2)?;
    let read = |reader: Session| {
        reader.run("SET shardman.failover_wait = '50s'")?;
        reader.integer(&format!("SELECT sum(v) FROM {T}"))
    };
    let reads: Vec<_> =
        readers.into_iter().map(|it| std::thread::spawn(move || read(it))).collect();
    for sum in reads {
        ensure!(sum.join().expect("no panic")? == 100);
    }
    until(&admin, "voters = '{3,4,5}' FROM shardman.raft_status")
}

#[test]
fn health_names_what_the_loss_of_a_zone_would_stop() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (admin, user) = (cluster.superuser(1)?, cluster.session(1)?);
    user.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    for (call, code) in [("9, 'a'", "42704"), ("1, ''", "22023"), ("NULL, 'a'", "22004")] {
        let failure = admin.failure(&format!("SELECT shardman.set_zone({call})"))?;
        ensure!(failure.code().code() == code, "{call}: {failure:?}");
    }
    ensure!(user.failure("SELECT shardman.set_zone(1, 'a')")?.code().code() == "42501");
    set_zones(&admin, &["a", "a", "b"])?;
    let says =
        |text: &str| anyhow::Ok(admin.value(&format!("SELECT detail {CHECK}"))?.contains(text));
    let unprotected =
        "1 partitions on node 3 have no replica or standby in sync outside of zone \"b\"";
    ensure!(says("zone \"a\" has 2 of 3 voters")? && says(unprotected)?);

    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    admin.run("SELECT shardman.set_zone(3, 'b', standby => true)")?;
    ensure!(says("the standby of node 3")? && says(unprotected)?);
    admin.run("SELECT shardman.set_zone(3, 'c', standby => true)")?;
    ensure!(!says("node 3")?);
    admin.run("SELECT shardman.switch_over(3)")?;
    ensure!(
        user.value("SELECT string_agg(zone, '' ORDER BY node_id) FROM shardman.zones")? == "aac"
    );
    Ok(())
}
