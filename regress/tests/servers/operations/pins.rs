//! Partitions that are pinned to a node.

use std::time::Duration;

use anyhow::ensure;
use regress::{Session, TestCluster, eventually};

/// The partitions on a node that holds pinned ones alone.
fn on_node(session: &Session, node: i64) -> anyhow::Result<String> {
    session.value(&format!(
        "SELECT coalesce(string_agg(rel::text, ',' ORDER BY rel::text), '') FROM shardman.parts WHERE node_id = {node}"
    ))
}

fn done(session: &Session, command: &str) -> anyhow::Result<()> {
    let ended = session.value(&format!("SELECT shardman.wait_cmd(shardman.{command})"))?;
    ensure!(ended == "success", "{command}: {ended}");
    Ok(())
}

#[test]
fn a_pinned_partition_has_a_place_of_its_own() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    let third = cluster.member_id(3)?;
    done(&admin, &format!("rm_node({third})"))?;
    cluster.superuser(3)?.run("SELECT shardman.leave_cluster(drop_tables => true)")?;
    one.run(
        "CREATE TABLE tenant (id text PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE bill (tenant text, number integer) WITH (distributed_by = 'tenant', colocate_with = 'tenant');
         CREATE TABLE pair (a integer, b text) WITH (distributed_by = 'a, b', num_parts = 6);
         INSERT INTO tenant SELECT 'tenant ' || i FROM generate_series(1, 100) AS i;
         INSERT INTO bill SELECT id, 1 FROM tenant",
    )?;
    let two = cluster.member_id(2)?;
    done(&admin, &format!("pin('tenant', 'tenant 7', {two}, alone => true)"))?;
    ensure!(on_node(&one, two)? == "bill,tenant");
    let at = "SELECT rgid FROM shardman.get_partition_for_value('bill', 'tenant 7')";
    ensure!(one.integer(at)? == two);
    ensure!(one.integer("SELECT count(*) FROM tenant JOIN bill ON id = tenant")? == 100);

    // Nothing takes it away, or comes to it.
    ensure!(admin.integer("SELECT count(*) FROM shardman.rebalance_plan()")? == 0);
    one.run("CREATE TABLE late (id integer) WITH (distributed_by = 'id', num_parts = 4)")?;
    ensure!(on_node(&one, two)? == "bill,tenant");
    for refused in [
        format!("drain_node({two})"),
        format!("drain_node({two}, promote => true)"),
        "move_part(part_name, 1) FROM shardman.pins LIMIT 1".to_owned(),
        format!(
            "move_part(part_name, {two}) FROM shardman.parts WHERE rel = 'late'::regclass LIMIT 1"
        ),
        "pin('pair', ROW(1, 'x'), 1, alone => true)".to_owned(),
    ] {
        let error = admin.failure(&format!("SELECT shardman.{refused}"))?;
        ensure!(error.code().code() == "55000" && error.hint().is_some(), "{refused}: {error:?}");
    }

    // A node that joins knows it, and takes from others.
    let new =
        admin.integer(&format!("SELECT shardman.add_node('{}')", cluster.superuser_connstr(3)))?;
    let three = cluster.superuser(3)?;
    ensure!(three.integer("SELECT count(*) FROM shardman.pins WHERE alone AND in_place")? == 2);
    done(&three, "rebalance()")?;
    ensure!(on_node(&one, two)? == "bill,tenant");
    ensure!(on_node(&one, new)?.contains("late"));

    // What is elsewhere than it should be is told, until it is brought there.
    done(&three, &format!("pin('pair', ROW(1, 'x'), {new})"))?;
    let health =
        "SELECT detail FROM shardman.health() WHERE \"check\" = 'pinned partitions are in place'";
    ensure!(admin.value(health)?.is_empty());

    // A pin that is canceled leaves the one that was there before. The move waits for a writer.
    one.run("BEGIN; INSERT INTO pair VALUES (1, 'x')")?;
    let job = three.integer("SELECT shardman.pin('pair', ROW(1, 'x'), 1)")?;
    let pinned_to = "SELECT node_id FROM shardman.pins WHERE rel = 'pair'::regclass";
    eventually("the pin is noted", Duration::from_secs(60), || {
        Ok((three.integer(pinned_to)? == 1).then_some(()))
    })?;
    three.run(&format!("SELECT shardman.cancel_cmd({job})"))?;
    ensure!(three.value(&format!("SELECT shardman.wait_cmd({job})"))? == "canceled");
    ensure!(three.integer(pinned_to)? == new);
    one.run("ROLLBACK")?;
    three.run(
        "SELECT shardman.unpin('tenant', 'tenant 7'); SELECT shardman.unpin('pair', ROW(1, 'x'))",
    )?;
    ensure!(one.integer("SELECT count(*) FROM shardman.pins")? == 0);
    done(&admin, "rebalance()")?;
    ensure!(on_node(&one, two)?.contains("late"));
    done(&admin, &format!("drain_node({two})"))?;

    // The job waits for the transaction that pins.
    admin.run("BEGIN")?;
    let job = admin.integer(&format!("SELECT shardman.pin('late', 5, {two})"))?;
    admin.run("COMMIT")?;
    one.run("DROP TABLE pair")?;
    regress::jobs::succeeded(&cluster, job)?;
    ensure!(on_node(&one, two)? == "late");
    one.run("DROP TABLE late")?;
    let pinned = "SELECT count(*) FROM shardman.pinned_partition";
    ensure!(one.integer(pinned)? == 0);

    // Nor does it outlive the node.
    done(&admin, &format!("pin('tenant', 'tenant 7', {two})"))?;
    ensure!(one.integer(pinned)? == 1);
    admin.run(&format!("SELECT shardman.wait_cmd(shardman.rm_node({two}, force => true))"))?;
    ensure!(one.integer(pinned)? == 0 && three.integer(pinned)? == 0);
    Ok(())
}
