//! Clients of a gateway outlive the loss of a node.

use anyhow::ensure;
use regress::{Gateway, TestCluster, eventually, key_on_node};

use super::node_of;
use crate::operations::promotion::{T, create, restart};
use crate::waiting::{code_of, until};

#[test]
fn clients_wait_through_the_failover_of_the_node_that_the_gateway_was_given() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(3)?;
    let (two, admin) = (cluster.session(2)?, cluster.superuser(1)?);
    create(&two, T, 3, 1)?;
    admin.run("SELECT shardman.transfer_leadership(2)")?;
    let gateway = Gateway::start(&cluster, &[])?;
    let (idle, reader, writer) = (gateway.session()?, gateway.session()?, gateway.session()?);
    let key = key_on_node(&cluster, T, 1)?;
    let (read, write) = (
        format!("SELECT v FROM {T} WHERE id = {key}"),
        format!("UPDATE {T} SET v = v + 1 WHERE id = {key}"),
    );
    idle.run("SET shardman.failover_wait = '90s'")?;
    reader.run("SET shardman.failover_wait = '90s'")?;
    idle.run(&write)?;
    reader.run(&read)?;

    writer.run("BEGIN")?;
    writer.run(&format!("UPDATE {T} SET v = 100 WHERE id = {key}; LOCK {T}"))?;
    let answer = std::thread::scope(|scope| {
        let read = &read;
        let waiting = scope.spawn(move || reader.integer(read));
        until(&admin, "count(*) > 0 FROM pg_locks WHERE locktype = 'relation' AND NOT granted")?;
        cluster.on_node("kill", 1)?;
        waiting.join().expect("the reader does not panic")
    })?;
    ensure!(answer == 1, "a read that was under way runs again");
    ensure!(writer.run("COMMIT").is_err());
    idle.run(&write)?;
    ensure!(gateway.session()?.integer(&read)? == 2);
    ensure!(code_of(&idle.run("NOTIFY news")) == Some("40001"));

    let owner = two.integer(&format!("SELECT shardman.node_of('{T}', {key})"))?;
    let bound = std::time::Duration::from_secs(60);
    eventually("the gateway follows the failover", bound, || {
        Ok(([node_of(&idle, &read)?, node_of(&idle, &read)?] == [owner; 2]).then_some(()))
    })?;
    restart(&cluster, 1, &two)?;
    eventually("the gateway uses the first node again", bound, || idle.run("NOTIFY news").map(Some))
}
