//! Restore points that are created by themselves.

use anyhow::ensure;
use regress::{Session, TestCluster, poll_slowly};

use super::bank::BOUND;

const POINTS: &str =
    "FROM shardman.cmd_log WHERE cmd_type = 'create_restore_point' AND status = 'success'";

/// The name of the one that was created as number `count`.
fn name_of(session: &Session, count: i64) -> anyhow::Result<String> {
    let name =
        format!("SELECT state::jsonb #>> '{{}}' {POINTS} ORDER BY id OFFSET {count} - 1 LIMIT 1");
    // The interval alone takes most of the usual timeout.
    poll_slowly("the restore point is there", 2 * BOUND, || session.value(&name).map(Some))
}

#[test]
fn restore_points_come_by_themselves_each_under_its_own_name() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    for node in 1..=2 {
        let session = cluster.superuser(node)?;
        session.run("ALTER SYSTEM SET shardman.restore_point_interval = '1min'")?;
        session.run("SELECT pg_reload_conf()")?;
    }
    let session = cluster.session(2)?;
    let first = name_of(&session, 1)?;
    let second = name_of(&session, 2)?;
    ensure!(first.starts_with("shardman_") && first < second, "{first}, {second}");
    for node in 1..=2 {
        let log = std::fs::read_to_string(cluster.dir().join(format!("node{node}.log")))?;
        for name in [&first, &second] {
            let records = log.matches(&format!("restore point \"{name}\" created at")).count();
            ensure!(records == 1, "node {node} has {records} records of {name}");
        }
    }
    Ok(())
}
