//! What administrators see when the leader of the metadata log is lost.

use anyhow::ensure;
use regress::TestCluster;

use crate::waiting::{pause_worker, until};

#[test]
fn a_command_succeeds_although_its_leader_is_frozen() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    two.run("SELECT shardman.transfer_leadership(1)")?;
    let _leader = pause_worker(&one, "metadata worker")?;
    two.run("SELECT shardman.set_zone(2, 'east')")?;
    ensure!(two.value("SELECT zone FROM shardman.zones WHERE node_id = 2")? == "east");
    Ok(())
}

#[test]
fn a_leader_that_is_cut_off_stops_showing_itself_as_the_leader() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    let one = cluster.superuser(1)?;
    one.run("SELECT shardman.transfer_leadership(1)")?;
    let _cut = cluster.cut_off(1);
    until(&one, "state = 'candidate' AND leader IS NULL FROM shardman.raft_status")
}
