//! TRUNCATE hides rows from older snapshots, and so from a copy that has not reached the table yet.

use std::thread;

use regress::{Session, Shape, TestCluster, jobs};

use crate::waiting::until;

const WAITING: &str = "FROM pg_locks WHERE locktype = 'relation' AND NOT granted";
const TRUNCATE: &str = "TRUNCATE b; INSERT INTO b VALUES (5, 5)";

#[test]
fn a_table_may_be_truncated_while_a_colocated_one_is_copied() -> anyhow::Result<()> {
    let config = &["shardman.move_rate=1kB"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config })?;
    let (admin, source) = (cluster.superuser(1)?, cluster.superuser(2)?);
    admin.run(
        "CREATE TABLE a (id int PRIMARY KEY, v text) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE b (LIKE a INCLUDING ALL) WITH (distributed_by = 'id', colocate_with = 'a');
         INSERT INTO a SELECT i, repeat('x', 1000) FROM generate_series(1, 1000) AS i; INSERT INTO b TABLE a",
    )?;
    let part = "FROM shardman.parts WHERE rel = 'a'::regclass AND node_id = 2";
    let job = admin.integer(&format!("SELECT shardman.move_part(part_name, 1) {part}"))?;
    // The view of moves counts bytes as soon as the empty tables exist, before the source is locked.
    until(&admin, "count(*) = 1 FROM pg_stat_progress_copy")?;
    admin.run("UPDATE b SET v = 'changed'")?;
    let truncating = cluster.superuser(2)?;
    let truncating = thread::spawn(move || truncating.run("TRUNCATE b; INSERT INTO b TABLE a"));
    until(
        &source,
        "count(*) > 0 FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND NOT granted",
    )?;
    admin.run("ALTER SYSTEM SET shardman.move_rate = 0")?;
    admin.run("SELECT pg_reload_conf()")?;
    truncating.join().expect("no panic")?;
    jobs::succeeded(&cluster, job)?;
    assert_eq!(admin.value("SELECT (count(*), min(length(v))) FROM b")?, "(1000,1000)");
    Ok(())
}

/// Creates the replicated table `a` with more `options`, and `b` with a log. They are copied in that order.
fn create_tables(cluster: &TestCluster, options: &str) -> anyhow::Result<Session> {
    let admin = cluster.superuser(1)?;
    admin.run("SELECT shardman.add_log('l')")?;
    admin
        .run(&format!("CREATE TABLE a (id int PRIMARY KEY, v text) WITH (replicated{options})"))?;
    admin.run("CREATE TABLE b (id int PRIMARY KEY, v int) WITH (replicated, log = 'l')")?;
    admin.run("INSERT INTO b VALUES (1, 1)")?;
    Ok(admin)
}

#[test]
fn a_table_with_a_log_may_be_truncated_while_a_node_joins() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let (admin, holder) = (create_tables(&cluster, "")?, cluster.superuser(1)?);
    holder.run("BEGIN; LOCK a")?;
    thread::scope(|scope| {
        let joining = scope.spawn(|| cluster.dev(&["add"]));
        until(&admin, &format!("count(*) = 1 {WAITING}"))?;
        admin.run("UPDATE b SET v = 2")?;
        let truncating = scope.spawn(|| cluster.superuser(1)?.run(TRUNCATE));
        until(&admin, &format!("count(*) = 2 {WAITING}"))?;
        holder.run("COMMIT")?;
        joining.join().expect("no panic")?;
        truncating.join().expect("no panic")
    })?;
    assert_eq!(cluster.superuser(2)?.value("SELECT b::text FROM b")?, "(5,5)");
    Ok(())
}

#[test]
fn a_table_may_be_truncated_while_a_node_rebuilds_those_of_its_log() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (admin, holder) = (create_tables(&cluster, ", log = 'l'")?, cluster.superuser(1)?);
    // The name holds up the node's schema changes, and with them the log.
    cluster.superuser(3)?.run("CREATE TABLE c ()")?;
    cluster.on_node("stop", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    admin.run("CREATE TABLE c (id int PRIMARY KEY, v text) WITH (replicated, log = 'l')")?;
    // These are more bytes than a log keeps for a node that is down.
    for id in 0..26 {
        admin.run(&format!("INSERT INTO c VALUES ({id}, repeat('x', 1000000))"))?;
    }
    holder.run("BEGIN; LOCK a")?;
    cluster.on_node("start", 3)?;
    until(&admin, "l::text ~ 'tables of the log have changed' FROM shardman.logs AS l")?;
    cluster.superuser(3)?.run("DROP TABLE c")?;
    until(&admin, &format!("count(*) = 1 {WAITING}"))?;
    admin.run("UPDATE b SET v = 2")?;
    admin.run(TRUNCATE)?;
    holder.run("COMMIT")?;
    until(&cluster.superuser(3)?, "b::text = '(5,5)' FROM b")
}
