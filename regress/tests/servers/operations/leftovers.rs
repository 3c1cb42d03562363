//! What jobs leave on a node that is down when they end goes away when the node is back.

use anyhow::ensure;
use regress::{Session, TestCluster, eventually, jobs};

use super::bank::BOUND;

fn wait_until(session: &Session, condition: &str) -> anyhow::Result<()> {
    eventually(condition, BOUND, || {
        Ok((session.value(&format!("SELECT {condition}"))? == "t").then_some(()))
    })
}

/// Starts node 3, and waits until the others count on it again.
fn bring_back(cluster: &TestCluster) -> anyhow::Result<Session> {
    cluster.on_node("start", 3)?;
    for node in 1..=3 {
        let session = eventually("it answers", BOUND, || cluster.superuser(node).map(Some))?;
        wait_until(&session, "bool_and(state = 'active') FROM shardman.node")?;
    }
    cluster.superuser(3)
}

#[test]
fn a_node_that_was_lost_while_replicas_were_made_keeps_nothing_of_them() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (owner, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    let set_rate = |rate: &str| {
        (1..=3).try_for_each(|node| {
            let session = cluster.superuser(node)?;
            session.run(&format!("ALTER SYSTEM SET shardman.move_rate = {rate}"))?;
            session.run("SELECT pg_reload_conf()")
        })
    };
    set_rate("'10kB'")?;
    for table in ["again", "dropped", "sent"] {
        owner.run(&format!(
            "CREATE TABLE {table} (id int, pad text) WITH (distributed_by = 'id', num_parts = 3);
             INSERT INTO {table} SELECT i, repeat('x', 900) FROM generate_series(1, 6000) AS i"
        ))?;
    }
    let part = |table: &str, node: u16| {
        format!("FROM shardman.parts WHERE rel = '{table}'::regclass AND node_id = {node}")
    };
    let create = |table: &str, from: u16, to: u16| {
        let part = part(table, from);
        // A node drives two jobs at a time.
        let home = cluster.superuser(if from == 1 { 1 } else { 2 })?;
        home.integer(&format!("SELECT shardman.create_replica(part_name, {to}) {part}"))
    };
    // A slot waits for copies that its node is making.
    let mut lost = Vec::new();
    for (table, from, to) in [("sent", 3, 2), ("again", 1, 3), ("dropped", 1, 3)] {
        let job = create(table, from, to)?;
        let phase = format!("phase FROM shardman.stat_progress_move WHERE job_id = {job}");
        wait_until(&admin, &format!("'copying' IN (SELECT {phase})"))?;
        lost.push(job);
    }
    cluster.on_node("kill", 3)?;
    for job in lost {
        let (status, message) = jobs::ended(&cluster, job)?;
        ensure!(status == "failed", "{status}: {message}");
    }
    // The node replays this, which takes the job's row away and leaves its copy.
    admin.run(&format!("SELECT shardman.drop_replica(part_name, 3) {}", part("dropped", 1)))?;

    bring_back(&cluster)?;
    set_rate("DEFAULT")?;
    jobs::succeeded(&cluster, create("again", 1, 3)?)?;
    wait_until(&admin, "count(*) = 0 FROM shardman.leftovers()")
}

#[test]
fn an_index_build_that_was_canceled_without_a_node_leaves_nothing_there() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (builder, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    builder.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    let indexes = "FROM pg_indexes WHERE schemaname = 'shardman_data'";
    // The build on node 2 waits for this writer.
    let writer = cluster.session(2)?;
    writer.run("BEGIN; LOCK t IN ROW EXCLUSIVE MODE")?;
    let three = cluster.superuser(3)?;
    std::thread::scope(|scope| {
        let building = scope.spawn(move || builder.failure("CREATE INDEX CONCURRENTLY ON t (id)"));
        let canceled = (|| {
            wait_until(&three, &format!("count(*) = 1 {indexes}"))?;
            cluster.on_node("kill", 3)?;
            wait_until(&admin, "state <> 'active' FROM shardman.node WHERE id = 3")?;
            admin.run("SELECT shardman.cancel_cmd(id) FROM shardman.cmd_log WHERE ended IS NULL")
        })();
        drop(writer);
        building.join().expect("no panic").and(canceled)
    })?;
    wait_until(&admin, "status = 'canceled' FROM shardman.cmd_log")?;
    wait_until(&bring_back(&cluster)?, &format!("count(*) = 0 {indexes}"))
}

#[test]
fn work_for_a_replica_says_that_its_tables_are_gone() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let admin = cluster.superuser(1)?;
    let relocation =
        r#""job": 1, "group": 7, "partition": 0, "source": 1, "destination": 2, "stays": true"#;
    for (work, message) in [
        (format!(r#""publish", {relocation}"#), "colocation group 7 does not exist any more"),
        (
            format!(r#""catch_up", "relocation": {{{relocation}}}, "is_last": false"#),
            "the tables were changed while partition 0 of group 7 was being copied",
        ),
    ] {
        let error =
            admin.failure(&format!(r#"SELECT shardman.move_work('{{"work": {work}}}')"#))?;
        ensure!(error.message() == message, "{error:?}");
    }
    Ok(())
}

#[test]
fn a_replica_whose_table_is_dropped_meanwhile_is_no_failure() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (owner, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    owner.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2)")?;
    // The slot waits for this transaction.
    let old = cluster.session(1)?;
    old.run("BEGIN; SELECT pg_current_xact_id()")?;
    let job = admin.integer(
        "SELECT shardman.create_replica(part_name, 2) FROM shardman.parts WHERE node_id = 1",
    )?;
    wait_until(&admin, "count(*) = 1 FROM pg_replication_slots")?;
    owner.run("DROP TABLE t")?;
    old.run("COMMIT")?;
    jobs::succeeded(&cluster, job)?;
    wait_until(&admin, "count(*) = 0 FROM shardman.leftovers()")
}
