//! A server that was restored from a backup runs at the address of a lost node.

use anyhow::ensure;
use regress::{Failpoint, Session, TestCluster, eventually, keys_on_node};

use super::bank::BOUND;
use super::failover_wait::{PATIENT, cluster_without_replicas};
use super::fault_matrix::all_is_well;
use super::promotion::{T, cluster_of, ensure_changed};
use super::server::Server;
use crate::waiting::{code_of, until};

const ACCEPT: &str = "SELECT shardman.accept_node(3)";
const REASON: &str = "SELECT coalesce(reason, '') FROM shardman.local_raft_status()";

/// Takes a backup of node 3, changes one of its rows, and kills it. Returns the backup and the row's key.
fn lose_after_backup(cluster: &TestCluster, one: &Session) -> anyhow::Result<(Server, i64)> {
    let (backup, key) = (Server::backup_of(cluster, 3, 3)?, keys_on_node(cluster, T, 3)?[0]);
    one.run(&format!("UPDATE {T} SET v = 1 WHERE id = {key}"))?;
    cluster.on_node("kill", 3)?;
    Ok((backup, key))
}

/// Starts a restored server, and returns what it says of the commits that it may lack.
fn start_fenced(backup: &Server) -> anyhow::Result<String> {
    backup.start()?;
    eventually("the restored server is fenced", BOUND, || {
        Ok(Some(backup.superuser()?.value(REASON)?).filter(|it| it.contains("is not known")))
    })
}

fn set_node_timeout(cluster: &TestCluster, value: &str) -> anyhow::Result<()> {
    [1, 2].into_iter().try_for_each(|node| {
        let admin = cluster.superuser(node)?;
        admin.run(&format!("ALTER SYSTEM SET shardman.node_timeout = '{value}'"))?;
        admin.run("SELECT pg_reload_conf()")
    })
}

#[test]
fn a_statement_that_a_restored_server_refuses_waits_for_the_failover() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let timeout = one.value("SHOW shardman.node_timeout")?;
    set_node_timeout(&cluster, "0")?;
    let (backup, key) = lose_after_backup(&cluster, &one)?;
    start_fenced(&backup)?;
    let read = format!("SELECT v FROM {T} WHERE id = {key}");
    // The clients of the restored server itself have nothing to wait for.
    let own = backup.superuser()?;
    own.run(PATIENT)?;
    own.run("SET statement_timeout = '30s'")?;
    ensure!(code_of(&own.run(&read)) == Some("55000"));
    one.run(PATIENT)?;
    one.run("SET statement_timeout = '2s'")?;
    let impatient = one.run(&read);
    ensure!(code_of(&impatient) == Some("57014"), "{impatient:?}");
    one.run("RESET statement_timeout")?;
    set_node_timeout(&cluster, &timeout)?;
    ensure!(one.integer(&read)? == 1);
    Ok(())
}

#[test]
fn replicas_are_promoted_before_a_restored_server_is_accepted() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let failpoint = Failpoint::arm(&cluster, "failover-fenced")?;
    let (backup, key) = lose_after_backup(&cluster, &one)?;
    let driver = failpoint.reached()?;
    start_fenced(&backup)?;
    let admin = cluster.superuser(2)?;
    admin.run("SET statement_timeout = '5s'")?;
    let impatient = admin.failure(ACCEPT);
    drop(driver);
    ensure!(impatient?.code().code() == "57014");
    cluster.superuser(2)?.run(ACCEPT)?;
    all_is_well(&cluster)?;
    ensure_changed(&one, T, &[key])
}

#[test]
fn a_backup_that_cannot_catch_up_is_refused_and_the_node_can_still_return() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let (backup, admin) = (Server::backup_of(&cluster, 3, 3)?, cluster.superuser(1)?);
    cluster.session(1)?.run(&format!("ALTER TABLE {T} ADD later int"))?;
    until(&admin, "shardman.schema_log()->>'kept' = '0'")?;
    cluster.on_node("kill", 3)?;
    start_fenced(&backup)?;
    let refusal = admin.failure(ACCEPT)?;
    ensure!(refusal.message().contains("is too old"), "{refusal:?}");
    backup.stop()?;
    cluster.on_node("start", 3)?;
    all_is_well(&cluster).map(drop)
}

#[test]
fn an_old_backup_takes_no_part_in_a_schema_change() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let one = cluster.session(1)?;
    // The node is not marked down, so the change is sent to its address.
    set_node_timeout(&cluster, "0")?;
    let (backup, key) = lose_after_backup(&cluster, &one)?;
    start_fenced(&backup)?;
    let refusal = one.failure(&format!("ALTER TABLE {T} ADD CHECK (v = 0)"))?;
    ensure!(["40001", "55000"].contains(&refusal.code().code()), "{refusal:?}");
    backup.stop()?;
    cluster.on_node("start", 3)?;
    all_is_well(&cluster)?;
    ensure_changed(&one, T, &[key])
}

#[test]
fn accept_node_waits_for_the_server_also_on_a_node_whose_log_lags() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(4)?;
    cluster.superuser(1)?.run("SELECT shardman.transfer_leadership(1)")?;
    // The lost node counts as active until the backup takes its place.
    set_node_timeout(&cluster, "0")?;
    let (backup, admin) = (Server::backup_of(&cluster, 3, 3)?, cluster.superuser(4)?);
    cluster.on_node("kill", 3)?;
    start_fenced(&backup)?;
    // Node 4 gets the entry only when the leader sends it again.
    let entry = cluster.proxy(4).stop_log_at("accept_copy");
    admin.run(ACCEPT)?;
    let reason = backup.superuser()?.value(REASON)?;
    ensure!(reason.is_empty(), "{reason}");
    entry.wait(BOUND)
}

#[test]
fn a_backup_reports_no_position_of_an_earlier_restore() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let first = Server::standby_of(&cluster, 3, 4)?;
    first.start()?;
    cluster.on_node("kill", 3)?;
    first.promote()?;
    let admin = cluster.superuser(1)?;
    admin.run(&format!("SELECT shardman.set_node_address(3, '{}')", first.superuser_connstr()))?;
    admin.run(ACCEPT)?;

    let second = Server::backup_at(&cluster, &first.superuser_connstr(), 5)?;
    first.kill()?;
    admin.run(&format!("SELECT shardman.set_node_address(3, '{}')", second.superuser_connstr()))?;
    let reason = start_fenced(&second)?;
    ensure!(!reason.contains("timeline 1"), "{reason}");
    Ok(())
}
