//! Schema changes while nodes are away, and by several sessions at once.

use std::thread;
use std::time::Duration;

use regress::{Shape, TestCluster, eventually, key_on_node};

const BOUND: Duration = Duration::from_secs(30);
const DIGEST: &str = "SELECT shardman.schema_digest()";

fn digests_agree(cluster: &TestCluster) -> anyhow::Result<()> {
    eventually("the schema is the same on every node", BOUND, || {
        let digests = (1..=3).map(|node| cluster.superuser(node)?.value(DIGEST));
        let digests = digests.collect::<Result<Vec<_>, _>>()?;
        Ok(digests.iter().all(|digest| *digest == digests[0]).then_some(()))
    })
}

#[test]
fn the_log_brings_the_schema_to_nodes_that_were_away() -> anyhow::Result<()> {
    let config = ["shardman.node_timeout=6s", "shardman.lease_timeout=5s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config: &config })?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT i, i FROM generate_series(1, 100) AS i",
    )?;
    let admin = cluster.superuser(1)?;
    let kept = || admin.integer("SELECT (shardman.schema_log()->>'kept')::bigint");
    eventually("all nodes have said that they have the table", BOUND, || {
        Ok((kept()? == 0).then_some(()))
    })?;
    // Node 3 has no such function, and could not say so when it is changed.
    for node in [1, 2] {
        cluster
            .session(node)?
            .run("CREATE FUNCTION f() RETURNS integer LANGUAGE sql AS 'SELECT 1'")?;
    }
    // And of this name it has another one.
    for (node, value) in [(1, 1), (2, 1), (3, 2)] {
        cluster.session(node)?.run(&format!(
            "CREATE FUNCTION g(integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT {value}'"
        ))?;
    }
    cluster.session(3)?.run("CREATE VIEW own AS SELECT g(0)")?;
    let lost = cluster.member_id(3)?;
    let name = session.value(&format!("SELECT name FROM shardman.nodes WHERE id = {lost}"))?;
    cluster.on_node("kill", 3)?;

    // What concerns the catalogues alone goes on, noticed or not.
    session.run("ALTER TABLE t ADD COLUMN at timestamptz DEFAULT current_timestamp")?;
    let refused = session.failure("CREATE INDEX ON t (v)")?;
    assert_eq!(refused.code().code(), "55000");
    assert!(refused.message().contains(&name), "{}", refused.message());
    eventually("the node is marked down", BOUND, || {
        let state =
            session.value(&format!("SELECT state FROM shardman.nodes WHERE id = {lost}"))?;
        Ok((state == "down").then_some(()))
    })?;
    cluster.session(2)?.run(
        "CREATE TABLE u (id integer PRIMARY KEY, g integer DEFAULT g(0)) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO u SELECT generate_series(1, 100); COMMENT ON TABLE u IS 'made meanwhile'",
    )?;
    session.run(
        "SET shardman.broadcast_ddl = on; ALTER FUNCTION f() STRICT; RESET shardman.broadcast_ddl",
    )?;
    assert_eq!(session.failure("DROP TABLE u")?.code().code(), "55000");
    eventually("all entries are kept for the node that is away", BOUND, || {
        Ok((kept()? == 3).then_some(()))
    })?;

    cluster.on_node("start", 3)?;
    digests_agree(&cluster)?;
    eventually("the node is active and nothing is kept", BOUND, || {
        let state =
            session.value(&format!("SELECT state FROM shardman.nodes WHERE id = {lost}"))?;
        Ok((state == "active" && kept()? == 0).then_some(()))
    })?;
    let there = cluster.session(3)?;
    assert_eq!(there.integer("SELECT count(*) FROM u")?, 100);
    assert_eq!(there.integer("INSERT INTO u VALUES (101) RETURNING g")?, 1);
    assert_eq!(there.integer("TABLE own")?, 2);
    // now() was that of the statement, though it ran there much later.
    assert_eq!(session.integer("SELECT count(DISTINCT at) FROM t")?, 1);
    there.run("CREATE INDEX ON t (v)")?;
    // Of sequences that have ended nothing is kept.
    there.run(
        "CREATE TABLE s (id serial) WITH (distributed_by = 'id', num_parts = 3); INSERT INTO s DEFAULT VALUES;
         TRUNCATE s RESTART IDENTITY; INSERT INTO s DEFAULT VALUES",
    )?;
    let admin_there = cluster.superuser(3)?;
    let sequences = || admin_there.integer("SELECT (shardman.schema_log()->>'sequences')::bigint");
    assert!(sequences()? > 0);
    // Nor of those that were rolled back.
    there.run(
        "BEGIN; CREATE TABLE never (id serial) WITH (distributed_by = 'id', num_parts = 3); INSERT INTO never DEFAULT VALUES; ROLLBACK;
         BEGIN; SAVEPOINT p; TRUNCATE s RESTART IDENTITY; INSERT INTO s DEFAULT VALUES; ROLLBACK TO p; COMMIT",
    )?;
    there.run("DROP TABLE s")?;
    eventually("the log forgets the sequence", BOUND, || Ok((sequences()? == 0).then_some(())))?;

    // A minority changes nothing.
    for node in [1, 2] {
        cluster.on_node("kill", node)?;
    }
    let error = there.failure("ALTER TABLE t ADD COLUMN never integer")?;
    assert_eq!(error.code().code(), "57P03", "{error}");
    // Nor does it read, once its lease is over.
    let error = there.failure("SELECT count(*) FROM t WHERE id < 0")?;
    assert_eq!(error.code().code(), "40001", "{error}");
    for node in [1, 2] {
        cluster.on_node("start", node)?;
    }
    eventually("a majority is back", BOUND, || {
        there.run("ALTER TABLE t ADD COLUMN again integer").map(Some)
    })?;
    digests_agree(&cluster)
}

#[test]
fn a_node_that_was_away_reads_a_statement_under_the_settings_of_its_session() -> anyhow::Result<()>
{
    let config = ["shardman.node_timeout=6s", "shardman.lease_timeout=5s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config: &config })?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT generate_series(1, 30)",
    )?;
    let state = format!("SELECT state FROM shardman.nodes WHERE id = {}", cluster.member_id(3)?);
    let becomes =
        |wanted| eventually(wanted, BOUND, || Ok((session.value(&state)? == wanted).then_some(())));
    cluster.on_node("kill", 3)?;
    becomes("down")?;
    session.run(
        "SET timezone_abbreviations = 'India'; SET work_mem = '9MB'; SET shardman.broadcast_ddl = on;
         ALTER TABLE t ADD at timestamptz DEFAULT '2020-01-01 00:00 IST';
         CREATE FUNCTION memory() RETURNS text SET work_mem FROM CURRENT RETURN current_setting('work_mem')",
    )?;
    cluster.on_node("start", 3)?;
    becomes("active")?;
    digests_agree(&cluster)?;
    assert_eq!(session.integer("SELECT count(*) FROM t WHERE at = '2019-12-31 18:30 UTC'")?, 30);
    assert_eq!(cluster.session(3)?.value("SELECT memory()")?, "9MB");
    Ok(())
}

#[test]
fn sessions_on_two_nodes_create_tables_at_the_same_time() -> anyhow::Result<()> {
    const TABLES: usize = 15;
    let cluster = TestCluster::up(3)?;
    thread::scope(|scope| {
        let create = |node: u16| {
            let session = cluster.session(node)?;
            (0..TABLES).try_for_each(|number| {
                session.run(&format!(
                    "CREATE TABLE t_{node}_{number} (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)"
                ))
            })
        };
        let other = scope.spawn(move || create(2));
        create(1)?;
        other.join().map_err(|_| anyhow::anyhow!("the other session panicked"))?
    })?;
    digests_agree(&cluster)?;
    let session = cluster.session(3)?;
    assert_eq!(session.integer("SELECT count(*) FROM shardman.sharded_tables")?, 2 * TABLES as i64);
    writers_and_changes_take_turns(&cluster)
}

/// A transaction that writes on two nodes, one after the other, and a change of the schema that comes
/// in between: as on one server, the change waits, and nobody fails.
fn writers_and_changes_take_turns(cluster: &TestCluster) -> anyhow::Result<()> {
    let (one, writer, other) = (cluster.session(1)?, cluster.session(3)?, cluster.session(3)?);
    one.run(
        "CREATE TABLE w (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO w SELECT i, 0 FROM generate_series(1, 100) AS i",
    )?;
    let (first, second) = (key_on_node(cluster, "w", 2)?, key_on_node(cluster, "w", 1)?);
    let changes = [
        "ALTER TABLE w ADD COLUMN a integer",
        "CREATE INDEX ON w (v)",
        "ALTER TABLE w RENAME COLUMN a TO b",
        "DROP INDEX w_v_idx",
        "CREATE POLICY p ON w",
        "DROP POLICY p ON w",
    ];
    for sql in changes {
        writer.run(&format!("BEGIN; UPDATE w SET v = v + 1 WHERE id = {first}"))?;
        thread::scope(|scope| {
            let change = scope.spawn(|| one.run(sql));
            eventually("the change waits for the writer", BOUND, || {
                let waits =
                    "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'w'::regclass";
                Ok((other.integer(waits)? == 1).then_some(()))
            })?;
            writer.run(&format!("UPDATE w SET v = v + 1 WHERE id = {second}"))?;
            // By the table's name on every node, and not by the partition's.
            writer.run("SELECT count(*) FROM w; COMMIT")?;
            change.join().map_err(|_| anyhow::anyhow!("the session panicked"))?
        })?;
    }
    assert_eq!(other.integer("SELECT sum(v) FROM w")?, 2 * changes.len() as i64);
    Ok(())
}

#[test]
fn a_node_says_which_earlier_change_it_cannot_apply() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, three) = (cluster.session(1)?, cluster.session(3)?);
    // In the way of a table that is made while the node is away.
    three.run("CREATE TABLE taken (id text)")?;
    drop(three);
    cluster.on_node("stop", 3)?;
    eventually("changes go on without the node", BOUND, || {
        one.run("CREATE TABLE taken (id integer PRIMARY KEY) WITH (distributed_by = 'id')")
            .map(Some)
    })?;
    cluster.on_node("start", 3)?;
    let three = eventually("the node is back", BOUND, || cluster.session(3).map(Some))?;
    let error = eventually("it says why not", BOUND, || {
        let error =
            three.failure("CREATE TABLE other (id integer) WITH (distributed_by = 'id')")?;
        Ok((error.code().code() == "55000").then_some(error))
    })?;
    assert!(error.message().contains("cannot apply an earlier change"), "{error:?}");
    assert!(error.detail().is_some_and(|detail| detail.contains("\"taken\"")), "{error:?}");
    three.run("DROP TABLE taken")?;
    eventually("it goes on", BOUND, || {
        three.run("CREATE TABLE other (id integer) WITH (distributed_by = 'id')").map(Some)
    })?;
    assert_eq!(three.integer("SELECT count(*) FROM taken")?, 0);
    Ok(())
}

#[test]
fn a_node_that_a_change_has_left_out_does_not_serve_the_old_schema() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (changer, watcher) = (cluster.session(1)?, cluster.session(1)?);
    changer.run(
        "CREATE TABLE held (id int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE t (id int, v int DEFAULT 1) WITH (distributed_by = 'id', num_parts = 3)",
    )?;
    let read = format!("SELECT FROM held WHERE id = {}", key_on_node(&cluster, "held", 3)?);
    let insert = format!("INSERT INTO t VALUES ({}) RETURNING v", key_on_node(&cluster, "t", 3)?);
    let state = format!("SELECT state FROM shardman.nodes WHERE id = {}", cluster.member_id(3)?);
    cluster.on_node("stop", 3)?;
    changer.run("BEGIN; ALTER TABLE held ADD more int; ALTER TABLE t ALTER v SET DEFAULT 5")?;
    cluster.on_node("start", 3)?;
    eventually("the node is back", BOUND, || {
        Ok((watcher.value(&state)? == "active").then_some(()))
    })?;
    let (reader, writer, admin) = (cluster.session(3)?, cluster.session(3)?, cluster.superuser(3)?);
    eventually("the node serves", BOUND, || reader.run(&read).map(Some))?;
    reader.run(&format!("BEGIN; {read}"))?;
    changer.run("COMMIT")?;
    eventually("the change waits for the reader", BOUND, || {
        let waiting =
            "SELECT count(*) FROM pg_locks WHERE relation = 'held'::regclass AND NOT granted";
        Ok((admin.integer(waiting)? > 0).then_some(()))
    })?;
    assert_eq!(writer.failure(&insert)?.code().code(), "40001");
    reader.run("COMMIT")?;
    assert_eq!(
        eventually("the node serves again", BOUND, || writer.integer(&insert).map(Some))?,
        5
    );
    Ok(())
}

#[test]
fn a_change_does_not_leave_out_an_active_node_that_refuses_connections() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster
        .session(1)?
        .run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 3)")?;
    // Node 3 still reaches the leader, so it stays active.
    cluster.superuser(1)?.run("SELECT shardman.transfer_leadership(1)")?;
    let admin = cluster.superuser(3)?;
    admin.run("ALTER DATABASE postgres CONNECTION LIMIT 0")?;
    let change = "ALTER TABLE t ALTER id SET DEFAULT 5";
    let error = cluster.session(2)?.failure(change)?;
    assert!(error.message().contains("is active and cannot be reached"), "{error:?}");
    admin.run("ALTER DATABASE postgres CONNECTION LIMIT -1")?;
    cluster.session(2)?.run(change)
}

#[test]
fn a_change_that_is_too_large_for_the_log_is_refused_and_leaves_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    let create = |body: &str| {
        format!("CREATE FUNCTION f() RETURNS text LANGUAGE sql AS $$SELECT '{body}'$$")
    };
    session.run("SET shardman.broadcast_ddl = on")?;
    assert_eq!(session.failure(&create(&"x".repeat(17_000_000)))?.code().code(), "54000");
    session.run(&create("x"))
}
