//! Replicated tables while nodes are killed: copies stay equal, and what was
//! acknowledged stays.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use regress::{Session, Shape, TestCluster, eventually};

use crate::waiting::until;

const WRITERS: u16 = 6;

/// What a writer knows of its row.
#[derive(Default)]
struct Written {
    acknowledged: i64,
    /// Those whose connection was lost before the answer came.
    unknown: i64,
}

/// Counts in a row of its own and in one that all share, until told to stop.
fn write(cluster: &TestCluster, at: u16, done: &AtomicBool) -> anyhow::Result<Written> {
    let mut written = Written::default();
    let mut session: Option<Session> = None;
    while !done.load(Ordering::Relaxed) {
        let Some(open) = &session else {
            thread::sleep(Duration::from_millis(50));
            session = cluster.session(at % 3 + 1).ok();
            continue;
        };
        let sql = format!(
            "BEGIN; UPDATE t SET n = n + 1 WHERE id = 0; UPDATE t SET n = n + 1 WHERE id = {};
             COMMIT",
            at + 1
        );
        match open.run(&sql) {
            Ok(()) => written.acknowledged += 1,
            Err(error) => {
                // Every write fails at once while a node is away.
                thread::sleep(Duration::from_millis(20));
                let code = regress::db_error(&error).map(|db| db.code().code().to_owned());
                match code.as_deref() {
                    // Rolled back for certain: the client was told so.
                    Some(code) if !["57P01", "57P02", "08007", "08006"].contains(&code) => {
                        if open.run("ROLLBACK").is_err() {
                            session = None;
                        }
                    }
                    _ => {
                        written.unknown += 1;
                        session = None;
                    }
                }
            }
        }
    }
    Ok(written)
}

#[test]
fn a_killed_node_leaves_copies_equal_and_loses_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::start(&Shape {
        nodes: 3,
        is_plain: false,
        config: &["shardman.node_timeout=6s"],
    })?;
    let first = cluster.session(1)?;
    first.run(&format!(
        "CREATE TABLE t (id integer PRIMARY KEY, n bigint) WITH (replicated);
         INSERT INTO t SELECT i, 0 FROM generate_series(0, {WRITERS}) AS i"
    ))?;
    let done = AtomicBool::new(false);
    let written = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|at| {
                let (cluster, done) = (&cluster, &done);
                scope.spawn(move || write(cluster, at, done))
            })
            .collect();
        let harmed = (|| {
            // A writer's second commit shows that its first was acknowledged.
            eventually("every writer has written", Duration::from_secs(60), || {
                Ok((first.integer("SELECT min(n) FROM t")? > 1).then_some(()))
            })?;
            // The home of the table, and one that is not.
            for node in [2, 1] {
                thread::sleep(Duration::from_millis(1500));
                cluster.on_node("kill", node)?;
                thread::sleep(Duration::from_millis(1500));
                cluster.on_node("start", node)?;
            }
            thread::sleep(Duration::from_millis(1500));
            anyhow::Ok(())
        })();
        done.store(true, Ordering::Relaxed);
        let written = writers
            .into_iter()
            .map(|writer| writer.join().unwrap_or_else(|_| anyhow::bail!("a writer panicked")));
        let written = written.collect::<anyhow::Result<Vec<_>>>()?;
        harmed?;
        anyhow::Ok(written)
    })?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<anyhow::Result<Vec<_>>>()?;
    // A restart that takes longer than the timeout has the node marked down, and it refuses reads until it is back.
    // Node 3 has run all the time, so it knows first.
    for node in nodes.iter().rev() {
        until(node, "bool_and(state = 'active') FROM shardman.nodes")?;
    }
    eventually("nothing is prepared any more", Duration::from_secs(30), || {
        let prepared = nodes
            .iter()
            .map(|node| node.integer("SELECT count(*) FROM pg_prepared_xacts"))
            .collect::<anyhow::Result<Vec<_>>>()?;
        Ok((prepared.iter().sum::<i64>() == 0).then_some(()))
    })?;
    let rows = "SELECT string_agg(t::text, ' ' ORDER BY id) FROM t";
    let copies = nodes.iter().map(|node| node.value(rows)).collect::<anyhow::Result<Vec<_>>>()?;
    assert!(copies.iter().all(|copy| *copy == copies[0]), "{copies:?}");
    let mut total = 0;
    for (at, written) in (1..).zip(&written) {
        let n = nodes[0].integer(&format!("SELECT n FROM t WHERE id = {at}"))?;
        assert!(
            (written.acknowledged..=written.acknowledged + written.unknown).contains(&n),
            "writer {at}: {n}, acknowledged {}, unknown {}",
            written.acknowledged,
            written.unknown
        );
        assert!(written.acknowledged > 0, "writer {at} wrote nothing");
        total += n;
    }
    assert_eq!(nodes[0].integer("SELECT n FROM t WHERE id = 0")?, total);

    a_node_that_is_marked_down_is_left_out_and_catches_up(&cluster, &nodes, total)
}

fn a_node_that_is_marked_down_is_left_out_and_catches_up(
    cluster: &TestCluster,
    nodes: &[Session],
    total: i64,
) -> anyhow::Result<()> {
    let first = &nodes[0];
    cluster.superuser(1)?.run(
        "SET shardman.broadcast_ddl = on; CREATE ROLE keeper LOGIN; GRANT CREATE ON SCHEMA public TO keeper",
    )?;
    let keeper = cluster.session_as("keeper", 1)?;
    first.run(
        "CREATE TABLE s (id integer PRIMARY KEY, t integer REFERENCES t) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE coded (id integer PRIMARY KEY, code integer UNIQUE) WITH (replicated);
         INSERT INTO coded VALUES (1, 1);
         CREATE TABLE by_code (id integer, code integer REFERENCES coded (code)) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE untouched (id integer PRIMARY KEY) WITH (replicated);
         INSERT INTO untouched VALUES (1);
         CREATE TABLE alike (id integer, n integer) WITH (replicated);
         INSERT INTO alike SELECT i % 5, 1 FROM generate_series(1, 50) AS i;
         SET shardman.broadcast_ddl = on;
         CREATE FUNCTION as_keeper(n integer) RETURNS integer IMMUTABLE LANGUAGE sql
             AS 'SELECT n / (current_user = ''keeper'')::integer';
         RESET shardman.broadcast_ddl",
    )?;
    keeper.run(
        "CREATE TABLE kept (id integer PRIMARY KEY, u integer UNIQUE) WITH (replicated);
         CREATE INDEX ON kept (as_keeper(u));
         INSERT INTO kept VALUES (1, 10), (2, 20);
         CREATE TABLE keeps (id integer PRIMARY KEY, kept integer REFERENCES kept ON DELETE CASCADE)
             WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO keeps SELECT i, i % 2 + 1 FROM generate_series(1, 20) AS i;
         GRANT SELECT ON kept, keeps TO app",
    )?;
    // While it is away and nobody has said so, writes fail at once with its
    // name; reads go on.
    cluster.on_node("kill", 3)?;
    let error = first.failure("UPDATE t SET n = 0 WHERE id = 0")?;
    assert!(error.message().contains("node3") && error.hint().is_some(), "{error:?}");
    assert_eq!(first.integer("SELECT n FROM t WHERE id = 0")?, total);
    let state = "SELECT state FROM shardman.node WHERE id = 3";
    for node in &nodes[..2] {
        eventually("node 3 is marked down", Duration::from_secs(30), || {
            Ok((node.value(state)? == "down").then_some(()))
        })?;
    }
    first.run(
        "UPDATE t SET n = -1 WHERE id = 0; INSERT INTO t SELECT i, i FROM generate_series(100, 3000) AS i;
         CREATE TABLE made (id integer PRIMARY KEY) WITH (replicated);
         INSERT INTO made VALUES (1), (2)",
    )?;
    // Its leaves may hold rows that refer to this one.
    assert_eq!(first.failure("DELETE FROM t WHERE id = 5")?.code().code(), "55000");
    assert_eq!(first.failure("UPDATE coded SET code = 2")?.code().code(), "55000");
    nodes[1].run(
        "DELETE FROM alike WHERE ctid = ANY (ARRAY(SELECT min(ctid) FROM alike GROUP BY id));
         UPDATE alike SET id = 1 WHERE id = 2; INSERT INTO alike VALUES (3, 1), (9, NULL), (9, NULL)",
    )?;
    nodes[1].run("DELETE FROM untouched; INSERT INTO untouched VALUES (7)")?;
    // Values change hands; and an index's function runs as the table's owner there, too.
    keeper.run(
        "UPDATE kept SET u = 30 WHERE id = 1; UPDATE kept SET u = 10 WHERE id = 2;
         UPDATE kept SET u = 20 WHERE id = 1",
    )?;

    let done = AtomicBool::new(false);
    let written = thread::scope(|scope| {
        let done = &done;
        let writer = scope.spawn(move || {
            let session = cluster.session(2)?;
            let mut written = 0;
            while !done.load(Ordering::Relaxed) {
                session.run("UPDATE t SET n = n + 1 WHERE id = 1")?;
                written += 1;
            }
            anyhow::Ok(written)
        });
        let returned = cluster.on_node("start", 3).and_then(|_| {
            eventually("node 3 is active", Duration::from_secs(60), || {
                Ok((first.value(state)? == "active").then_some(()))
            })
        });
        thread::sleep(Duration::from_millis(300));
        done.store(true, Ordering::Relaxed);
        let written = writer.join().unwrap_or_else(|_| anyhow::bail!("the writer panicked"))?;
        returned?;
        anyhow::Ok(written)
    })?;
    assert!(written > 0, "nothing was written while node 3 came back");
    let third = cluster.session(3)?;
    assert_eq!(first.integer("SELECT count(*) FROM alike")?, 48);
    for table in ["t", "untouched", "made", "kept", "alike"] {
        let rows = format!("SELECT string_agg(t::text, ' ' ORDER BY id) FROM {table} AS t");
        assert_eq!(third.value(&rows)?, first.value(&rows)?, "{table}");
    }
    assert_eq!(first.integer("SELECT count(*) FROM keeps")?, 20);
    third.run("DELETE FROM t WHERE id >= 100")?;
    assert_eq!(first.integer("SELECT count(*) FROM t")?, i64::from(WRITERS) + 1);
    Ok(())
}

#[test]
fn keys_of_a_nodes_own_tables_are_not_valid_after_it_has_missed_changes() -> anyhow::Result<()> {
    let config = &["shardman.node_timeout=6s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?;
    let first = cluster.session(1)?;
    first.run(
        "CREATE TABLE emptied (id int PRIMARY KEY) WITH (replicated); INSERT INTO emptied VALUES (1);
         CREATE TABLE coded (id int PRIMARY KEY, code int UNIQUE) WITH (replicated); INSERT INTO coded VALUES (1, 1)",
    )?;
    cluster.session(3)?.run(
        "CREATE TABLE own (a int CONSTRAINT deleted REFERENCES emptied ON DELETE CASCADE,
                           b int CONSTRAINT changed REFERENCES coded (code), c int CONSTRAINT kept REFERENCES coded);
         INSERT INTO own VALUES (1, 1, 1)",
    )?;
    let becomes = |state: &str| {
        eventually(&format!("node 3 is {state}"), Duration::from_secs(60), || {
            Ok((first.value("SELECT state FROM shardman.node WHERE id = 3")? == state)
                .then_some(()))
        })
    };
    cluster.on_node("kill", 3)?;
    becomes("down")?;
    first.run("DELETE FROM emptied; UPDATE coded SET code = 2")?;
    cluster.on_node("start", 3)?;
    becomes("active")?;
    let valid = "SELECT string_agg(conname, ' ') FROM pg_constraint WHERE conrelid = 'own'::regclass AND convalidated";
    assert_eq!(cluster.session(3)?.value(valid)?, "kept");
    Ok(())
}

#[test]
fn a_node_returns_although_an_index_names_helpers_without_their_schemas() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    // Later versions refuse to build such an index.
    if one.integer("SHOW server_version_num")? >= 170000 {
        return Ok(());
    }
    one.run(
        "SET shardman.broadcast_ddl = on; CREATE SCHEMA shop; SET search_path = shop, public;
         CREATE FUNCTION shop.own(int) RETURNS int IMMUTABLE RETURN -$1;
         CREATE FUNCTION public.common(int) RETURNS int IMMUTABLE RETURN -$1;
         CREATE FUNCTION norm(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT own(common($1))';
         CREATE TABLE t (id int PRIMARY KEY) WITH (replicated); CREATE INDEX ON t (norm(id))",
    )?;
    let two = cluster.session(2)?;
    let third_becomes = |wanted: &str| {
        eventually(&format!("node 3 is {wanted}"), Duration::from_secs(60), || {
            let state = "SELECT state FROM shardman.node WHERE id = 3";
            Ok((one.value(state)? == wanted && two.value(state)? == wanted).then_some(()))
        })
    };
    cluster.on_node("kill", 3)?;
    third_becomes("down")?;
    one.run("INSERT INTO t VALUES (1)")?;
    cluster.on_node("start", 3)?;
    third_becomes("active")?;
    assert_eq!(one.integer("SELECT count(*) FROM shardman.check_replicated('t')")?, 0);
    Ok(())
}
