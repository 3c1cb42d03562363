//! A node that vanishes without a word, as by a power failure: a session that waits for it is told in
//! time, what its clients had locked elsewhere is free again, and nobody else is taken for gone.

use std::time::Duration;

use regress::{Session, TestCluster, db_error, key_on_node, keys_on_node};

const TIMEOUT: Duration = Duration::from_secs(6);

#[test]
fn who_waits_for_a_node_that_vanished_is_told_in_time() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(3)?;
    for node in 1..=3 {
        let session = cluster.superuser(node)?;
        session
            .run(&format!("ALTER SYSTEM SET shardman.node_timeout = '{}s'", TIMEOUT.as_secs()))?;
        session.run("SELECT pg_reload_conf()")?;
    }
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 200) g;
         CREATE TABLE bulk (k int, n int, filler text, PRIMARY KEY (k, n)) WITH (distributed_by = 'k', colocate_with = 't')",
    )?;
    let there = key_on_node(&cluster, "t", 3)?;
    let of_two = keys_on_node(&cluster, "t", 2)?;
    let change = |id: i64| format!("UPDATE t SET v = v + 1 WHERE id = {id}");
    let open = |node| -> anyhow::Result<Session> {
        let session = cluster.session(node)?;
        session.run("SELECT count(*) FROM t")?;
        Ok(session)
    };

    // Node 2 owes a client of node 3 an answer, which will find nobody.
    let holder = open(2)?;
    holder.run(&format!("BEGIN; {}", change(of_two[0])))?;
    let vanishing = open(3)?;
    // Node 3 owes one to a client of node 1.
    let (local, waiting, asking, conflicting, inserting) =
        (open(3)?, open(1)?, open(1)?, open(2)?, cluster.superuser(1)?);
    inserting.run("SELECT count(*) FROM t")?;
    local.run(&format!("BEGIN; {}", change(there)))?;
    // Rows that fill all buffers wait for another transaction.
    let key = of_two[1];
    conflicting.run(&format!("BEGIN; INSERT INTO bulk VALUES ({key}, 1)"))?;
    let many = format!(
        "COPY bulk FROM PROGRAM 'awk \"BEGIN {{ for (i = 1; i <= 12000; i++) printf \\\"%d,%d,%01000d\\\\n\\\", {key}, i, 0 }}\"' (FORMAT csv)"
    );

    std::thread::scope(|scope| -> anyhow::Result<()> {
        let forgotten = scope.spawn(|| vanishing.run(&format!("BEGIN; {}", change(of_two[0]))));
        let told = scope.spawn(|| waiting.run(&change(there)));
        let patient = scope.spawn(|| inserting.run(&many));
        regress::eventually("all three wait for their locks", 10 * TIMEOUT, || {
            let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted";
            Ok((holder.integer(waits)? >= 2 && local.integer(waits)? >= 1).then_some(()))
        })?;

        let lost = cluster.lose(3)?;
        holder.run("COMMIT")?;
        // These end while the node is still away. The kernel alone would retransmit for a quarter of an hour.
        let loses_connection = |outcome: anyhow::Result<()>, what: &str| {
            let error = outcome.expect_err(what);
            let code = db_error(&error).map(|db| db.code().code().to_owned()).unwrap_or_default();
            assert!(code.starts_with("08"), "{what}: {error:#}");
        };
        let asked = scope.spawn(|| asking.run("SELECT count(*) FROM t"));
        let new = scope.spawn(|| cluster.session(1)?.run("SELECT count(*) FROM t"));
        let freed = scope.spawn(|| cluster.session(2)?.run(&change(of_two[0])));
        loses_connection(told.join().expect("no panic"), "an answer that was awaited");
        loses_connection(asked.join().expect("no panic"), "a question over an open connection");
        loses_connection(new.join().expect("no panic"), "an attempt to connect");
        freed.join().expect("no panic")?;

        assert!(!patient.is_finished(), "a node that does not read was taken for gone");
        conflicting.run("ROLLBACK")?;
        patient.join().expect("no panic")?;

        drop(lost);
        for node in [1, 3] {
            regress::eventually("all nodes answer again", 10 * TIMEOUT, || {
                cluster.session(node)?.integer("SELECT count(*) FROM t").map(Some)
            })?;
        }
        assert!(forgotten.join().expect("no panic").is_err());
        Ok(())
    })
}

#[test]
fn locks_of_a_frozen_node_give_way_when_it_is_marked_as_down() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 20) g;
         CREATE TABLE r (id int PRIMARY KEY, v int) WITH (replicated); INSERT INTO r VALUES (1, 0)",
    )?;
    let key = key_on_node(&cluster, "t", 1)?;
    let (writer, holder) = (cluster.session(3)?, cluster.session(3)?);
    writer.run(&format!(
        "BEGIN; UPDATE t SET v = v + 10 WHERE id = {key}; UPDATE r SET v = v + 10"
    ))?;
    holder.run("SELECT shardman.advisory_lock(5)")?;

    cluster.on_node("pause", 3)?;
    let went_on = (|| {
        regress::eventually("node 3 is marked as down", 10 * TIMEOUT, || {
            Ok((one.value("SELECT state FROM shardman.nodes WHERE id = 3")? == "down")
                .then_some(()))
        })?;
        for session in [&one, &two] {
            session.run("SET statement_timeout = '20s'")?;
        }
        one.run(&format!("UPDATE t SET v = v + 1 WHERE id = {key}"))?;
        two.run("UPDATE r SET v = v + 1")?;
        one.run("SELECT shardman.advisory_lock(5)")
    })();
    cluster.on_node("resume", 3)?;
    went_on?;

    writer.failure("COMMIT")?;
    regress::eventually("node 3 is back", 10 * TIMEOUT, || {
        Ok((one.value("SELECT state FROM shardman.nodes WHERE id = 3")? == "active").then_some(()))
    })?;
    assert_eq!(holder.failure("SELECT count(*) FROM t")?.code().code(), "55000");
    assert_eq!(one.value("SELECT concat((SELECT sum(v) FROM t), ' ', (SELECT v FROM r))")?, "1 1");
    Ok(())
}
