//! A redistribution ends without a node that is down, which drops the job's tables when it returns.

use std::thread;

use regress::{Session, TestCluster};

use super::nothing_is_left;
use crate::waiting::{pause_worker, until};

/// Kills node 3 while `change` waits for it to capture changes, and has `end` bring the job to its end.
fn ends_without_third_node(
    replicas: u16,
    change: &'static str,
    end: impl FnOnce(&Session) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (asking, admin, third) =
        (cluster.session(1)?, cluster.superuser(1)?, cluster.superuser(3)?);
    asking.run(&format!(
        "SET shardman.replicas = {replicas};
         CREATE TABLE t (id serial PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t (u) SELECT generate_series(1, 60)"
    ))?;
    until(&admin, &format!("count(*) = 6 * {replicas} FROM shardman.replicas WHERE in_sync"))?;
    let launcher = pause_worker(&third, "job launcher")?;
    let asked = thread::spawn(move || asking.run(change));
    until(
        &admin,
        "jsonb_array_length(progress) = 3 FROM shardman.cmd_log WHERE cmd_type ~ 'distribute'",
    )?;
    cluster.on_node("kill", 3)?;
    drop(launcher);
    end(&admin)?;
    until(&admin, "ended IS NOT NULL FROM shardman.cmd_log WHERE cmd_type ~ 'distribute'")?;
    assert!(asked.join().expect("no panic").is_err());
    admin.run("ALTER TABLE t ALTER u SET DEFAULT -1")?;

    cluster.on_node("start", 3)?;
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    nothing_is_left(&cluster)?;
    let third = cluster.session(3)?;
    third.run("INSERT INTO t DEFAULT VALUES; UPDATE t SET u = u + 100")?;
    assert_eq!(third.value("SELECT (count(*), min(u)) FROM t")?, "(61,99)");
    Ok(())
}

#[test]
fn a_redistribution_fails_after_a_failover() -> anyhow::Result<()> {
    ends_without_third_node(1, "ALTER TABLE t SET (num_parts = 4)", |_| Ok(()))
}

#[test]
fn a_redistribution_is_canceled_while_a_node_is_down() -> anyhow::Result<()> {
    ends_without_third_node(0, "SELECT shardman.redistribute_table('t', 'u', 3)", |admin| {
        until(admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
        admin.run(
            "SELECT shardman.cancel_cmd(id) FROM shardman.cmd_log WHERE cmd_type ~ 'distribute'",
        )
    })
}
