//! Replicated tables while nodes stand still for so long that the others go on
//! without them: nobody reads or writes what the others have left behind.

use std::time::Duration;

use regress::{Session, Shape, TestCluster, eventually};

use crate::waiting::until;

const BOUND: Duration = Duration::from_secs(60);

#[test]
fn a_node_that_stood_still_neither_reads_nor_writes_by_what_it_knew() -> anyhow::Result<()> {
    let config = ["shardman.node_timeout=6s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config: &config })?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<anyhow::Result<Vec<_>>>()?;
    nodes[0].run(
        "CREATE TABLE t (id integer PRIMARY KEY, n integer) WITH (replicated);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 4) AS i",
    )?;
    let home = "SELECT main_rgid FROM shardman.global_tables WHERE relid = 't'::regclass";
    for node in &nodes {
        assert_eq!(node.integer(home)?, 1);
    }
    // Two writers that the home has let in, one of them its own.
    let there = cluster.session(3)?;
    there.run("BEGIN; UPDATE t SET n = -1 WHERE id = 1")?;
    let own = cluster.session(1)?;
    own.run("BEGIN; UPDATE t SET n = -1 WHERE id = 2")?;

    let readers = [cluster.session(1)?, cluster.session(1)?];
    for reader in &readers {
        reader.run(
            "SET shardman.global_snapshot = off; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1",
        )?;
    }

    cluster.on_node("pause", 1)?;
    for node in &nodes[1..] {
        eventually("the home has moved", BOUND, || Ok((node.integer(home)? == 2).then_some(())))?;
    }
    eventually("the others write without it", BOUND, || {
        nodes[2].run("UPDATE t SET n = 3 WHERE id = 3").map(Some)
    })?;
    eventually("through both of them", BOUND, || {
        nodes[1].run("UPDATE t SET n = 4 WHERE id IN (4)").map(Some)
    })?;
    cluster.on_node("resume", 1)?;

    // What it has missed it does not show.
    match nodes[0].integer("SELECT n FROM t WHERE id = 3") {
        Ok(n) => assert_eq!(n, 3),
        Err(error) => {
            let code = regress::db_error(&error).map(|db| db.code().code().to_owned());
            assert!(matches!(code.as_deref(), Some("40001" | "55000")), "{error:#}");
        }
    }
    // Both have begun with a home that is none any more.
    for writer in [&own, &there] {
        let error = writer.failure("COMMIT")?;
        assert!(["40001", "55000"].contains(&error.code().code()), "{error:?}");
    }
    copies_are_equal_again(&nodes, "(1,0) (2,0) (3,3) (4,4)")?;
    // A snapshot from before the copy has caught up may be younger than what the copy had missed.
    for (reader, statement) in readers.iter().zip(["TABLE t", "COPY t TO STDOUT"]) {
        assert_eq!(reader.failure(statement)?.code().code(), "40001", "{statement}");
    }
    nodes[0].run("UPDATE t SET n = 5 WHERE id = 1")?;

    // Alone, it cannot know what the other two do.
    for node in [2, 3] {
        cluster.on_node("pause", node)?;
    }
    let refusal = eventually("it does not read either", BOUND, || {
        nodes[0].failure("SELECT n FROM t WHERE id = 1").map(Some)
    })?;
    assert_eq!(refusal.code().code(), "40001", "{refusal:?}");
    for node in [2, 3] {
        cluster.on_node("resume", node)?;
    }
    copies_are_equal_again(&nodes, "(1,5) (2,0) (3,3) (4,4)")
}

#[test]
fn an_idle_transaction_does_not_keep_its_node_from_returning() -> anyhow::Result<()> {
    let config = ["shardman.node_timeout=6s"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config: &config })?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<anyhow::Result<Vec<_>>>()?;
    nodes[0].run(
        "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (replicated); INSERT INTO t VALUES (1, 0)",
    )?;
    nodes[0].run("CREATE TABLE other (id int) WITH (replicated)")?;
    let (writer, reader) = (cluster.session(3)?, cluster.session(3)?);
    writer.run("BEGIN; UPDATE t SET n = 1 WHERE id = 1")?;
    reader.run("BEGIN; TABLE t")?;
    let locker = cluster.session(3)?;
    locker.run("BEGIN; LOCK other")?;
    cluster.on_node("pause", 3)?;
    until(&nodes[0], "count(*) = 2 FROM shardman.nodes WHERE state = 'active'")?;
    nodes[0].run("UPDATE t SET n = 2 WHERE id = 1")?;
    cluster.on_node("resume", 3)?;

    copies_are_equal_again(&nodes, "(1,2)")?;
    assert!(writer.run("COMMIT").is_err());
    assert!(locker.run("COMMIT").is_err());
    assert_eq!(reader.integer("SELECT n FROM t")?, 2);
    Ok(())
}

fn copies_are_equal_again(nodes: &[Session], rows: &str) -> anyhow::Result<()> {
    let all = "SELECT string_agg(t::text, ' ' ORDER BY id) FROM t";
    for node in nodes {
        eventually("all nodes are active", BOUND, || {
            let active = "SELECT count(*) FROM shardman.nodes WHERE state = 'active'";
            Ok((node.integer(active)? == 3 && node.value(all)? == rows).then_some(()))
        })?;
    }
    let differences = eventually("nobody returns any more", BOUND, || {
        nodes[1].rows("SELECT * FROM shardman.check_replicated('t')").map(Some)
    })?;
    anyhow::ensure!(differences.is_empty(), "{differences:?}");
    Ok(())
}
