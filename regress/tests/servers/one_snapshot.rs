//! A statement sees each node at one moment, in all its parts, and nothing of what it has
//! done there itself.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regress::{Session, TestCluster, eventually};

use crate::waiting::beside;

const BOUND: Duration = Duration::from_secs(30);

fn cluster_with_table() -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "SET shardman.broadcast_ddl = on;
         CREATE TABLE t (k int PRIMARY KEY, v int) WITH (distributed_by = 'k', num_parts = 9);
         CREATE FUNCTION top() RETURNS int STABLE LANGUAGE sql AS 'SELECT max(v) FROM t';
         CREATE FUNCTION n() RETURNS bigint STABLE LANGUAGE plpgsql
             AS 'BEGIN RETURN (SELECT count(*) FROM t); END';
         CREATE FUNCTION put(int) RETURNS bigint LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO t VALUES ($1, 0); RETURN n(); END'",
    )?;
    Ok(cluster)
}

/// The values of a statement's rows, sorted, each once.
fn values(session: &Session, sql: &str) -> anyhow::Result<Vec<String>> {
    let rows = session.rows(sql)?;
    let mut values: Vec<String> = rows
        .iter()
        .map(|row| row.iter().flatten().cloned().collect::<Vec<_>>().join(" "))
        .collect();
    values.sort();
    values.dedup();
    Ok(values)
}

#[test]
fn statements_do_not_see_what_they_do() -> anyhow::Result<()> {
    let cluster = cluster_with_table()?;
    let session = cluster.session(1)?;
    let fill = "TRUNCATE t; INSERT INTO t SELECT i, i FROM generate_series(1, 30) i";
    for begin in ["SELECT", "BEGIN", "BEGIN ISOLATION LEVEL REPEATABLE READ"] {
        let of = |sql: &str, then: &str| -> anyhow::Result<(u64, Vec<String>)> {
            session.run(fill)?;
            session.run(begin)?;
            let count = session.answer(sql)?.counts.last().copied().unwrap_or(0);
            let values = values(&session, then)?;
            session.run("COMMIT")?;
            Ok((count, values))
        };
        let all = "SELECT v FROM t";
        assert_eq!(of("UPDATE t SET v = top() + 10", all)?, (30, vec!["40".into()]), "{begin}");
        assert_eq!(of("UPDATE t SET v = 99 WHERE top() < 99", all)?, (30, vec!["99".into()]));
        assert_eq!(of("DELETE FROM t WHERE n() > 25", all)?, (30, vec![]), "{begin}");
        session.run(fill)?;
        session.run(begin)?;
        let returning =
            "INSERT INTO t SELECT i, 1000 + i FROM generate_series(31, 60) i RETURNING top()";
        assert_eq!(values(&session, returning)?, ["30"], "{begin}");
        let cte =
            "WITH u AS (UPDATE t SET v = 5000 RETURNING 1) SELECT top(), n(), count(*) FROM u";
        assert_eq!(values(&session, cte)?, ["1060 60 60"], "{begin}");
        // A VOLATILE function sees what it has done, and what was done before it.
        let puts = "SELECT put(100 + i) FROM generate_series(1, 9) i";
        assert_eq!(session.rows(puts)?.concat().last(), Some(&Some("69".into())), "{begin}");
        session.run("COMMIT")?;
    }
    Ok(())
}

#[test]
fn a_cursor_sees_what_was_there_when_it_was_declared() -> anyhow::Result<()> {
    let cluster = cluster_with_table()?;
    let session = cluster.session(1)?;
    let grow = |from: i32| {
        format!("INSERT INTO t SELECT i, i FROM generate_series({from}, {from} + 29) i")
    };
    session.run("BEGIN; DECLARE c CURSOR FOR SELECT n(), n() FROM generate_series(1, 9)")?;
    session.run(&grow(1))?;
    assert_eq!(values(&session, "FETCH c")?, ["0 0"]);
    session.run("SAVEPOINT s; DECLARE d CURSOR FOR SELECT n()")?;
    session.run(&grow(100))?;
    assert_eq!(values(&session, "FETCH d")?, ["30"]);
    // What is undone takes no snapshot with it.
    session.failure("SELECT 1 / 0")?;
    session.run("ROLLBACK TO s")?;
    session.run(&grow(200))?;
    assert_eq!(values(&session, "FETCH c")?, ["0 0"]);
    assert_eq!(session.integer("SELECT n()")?, 60);
    session.run("COMMIT")
}

#[test]
fn all_parts_of_a_statement_read_at_one_moment() -> anyhow::Result<()> {
    let cluster = cluster_with_table()?;
    let (session, other) = (cluster.session(1)?, cluster.session(2)?);
    session.run("INSERT INTO t SELECT i, 0 FROM generate_series(1, 30) i")?;
    // It waits for the other between its two looks at each row.
    other.run("SELECT pg_advisory_lock(1)")?;
    let here = cluster.session(1)?;
    here.run("SELECT pg_advisory_lock(1)")?;
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            session.integer(
                "WITH a AS MATERIALIZED (SELECT k, v FROM t),
                      w AS MATERIALIZED (SELECT count(*) n, pg_advisory_lock(1) FROM a),
                      b AS MATERIALIZED (SELECT k, v FROM t, w WHERE n > 0)
                 SELECT count(*) FROM a JOIN b USING (k) WHERE a.v <> b.v",
            )
        });
        let waits = eventually("the reader has looked once", BOUND, || {
            let waiting = here.integer(
                "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted",
            )?;
            Ok((waiting == 1).then_some(()))
        });
        other.run("UPDATE t SET v = v + 1")?;
        here.run("SELECT pg_advisory_unlock(1)")?;
        waits?;
        assert_eq!(reader.join().expect("no panic")?, 0);
        anyhow::Ok(())
    })?;
    // Money goes from row to row of one node, where all its transactions are whole.
    let nodes = session.rows(
        "SELECT array_agg(k ORDER BY k) FROM t GROUP BY
         (SELECT node_id FROM shardman.parts p WHERE rel = 't'::regclass
          AND satisfies_hash_partition('t'::regclass, 9, p.pnum, k)) ORDER BY 1",
    )?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let is_over = &is_over;
        for keys in nodes.iter().flatten().flatten() {
            let client = cluster.session(2)?;
            let keys: Vec<i32> = keys
                .trim_matches(['{', '}'])
                .split(',')
                .map(str::parse)
                .collect::<Result<_, _>>()?;
            scope.spawn(move || -> anyhow::Result<()> {
                for pair in keys.windows(2).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    client.run(&format!(
                        "BEGIN; UPDATE t SET v = v - 7 WHERE k = {}; UPDATE t SET v = v + 7 WHERE k = {}; COMMIT",
                        pair[0], pair[1]
                    ))?;
                }
                Ok(())
            });
        }
        let wrong = (0..100).map(|_| session.integer("SELECT sum(v) FROM t"));
        let wrong = wrong.filter(|sum| sum.as_ref().is_ok_and(|sum| *sum != 30)).count();
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(wrong, 0, "sums of 100 showed half of a transfer");
        Ok(())
    })
}

#[test]
fn a_statement_can_see_all_nodes_at_one_instant() -> anyhow::Result<()> {
    const READS: usize = 300;
    let cluster = cluster_with_table()?;
    let reader = cluster.session(2)?;
    reader.run("INSERT INTO t SELECT i, 100 FROM generate_series(1, 60) i")?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = (1..=3)
            .map(|node| {
                let (cluster, is_over) = (&cluster, &is_over);
                scope.spawn(move || -> anyhow::Result<()> {
                    let session = cluster.session(node)?;
                    // Each writer has rows of its own, on all nodes.
                    let keys: Vec<u16> = (0..20).map(|i| i * 3 + node).collect();
                    for pair in keys.windows(2).cycle().take_while(|_| !is_over.load(Ordering::SeqCst)) {
                        session.run(&format!(
                            "BEGIN; UPDATE t SET v = v - 1 WHERE k = {}; UPDATE t SET v = v + 1 WHERE k = {};
                             COMMIT",
                            pair[0], pair[1]
                        ))?;
                    }
                    Ok(())
                })
            })
            .collect();
        let read = || -> anyhow::Result<()> {
            reader.run("SET shardman.global_statement_snapshot = on")?;
            for number in 0..READS {
                let sum = reader.integer("SELECT sum(v) FROM t")?;
                anyhow::ensure!(sum == 6000, "read {number}: {sum}");
            }
            // In a transaction that has changed rows elsewhere, too.
            reader.run("BEGIN; UPDATE t SET v = v + 0 WHERE k = 60")?;
            for _ in 0..20 {
                anyhow::ensure!(reader.integer("SELECT sum(v) FROM t")? == 6000);
            }
            reader.run("COMMIT")
        };
        let outcome = read();
        is_over.store(true, Ordering::SeqCst);
        writers.into_iter().try_for_each(|writer| writer.join().expect("no panic"))?;
        outcome
    })
}

#[test]
fn scans_that_wait_for_values_see_nothing_that_was_committed_meanwhile() -> anyhow::Result<()> {
    let cluster = cluster_with_table()?;
    let session = cluster.session(1)?;
    session.run(
        "INSERT INTO t SELECT i, 1 FROM generate_series(1, 30) AS i;
         CREATE TABLE counts (v int PRIMARY KEY, n bigint); INSERT INTO counts VALUES (0, 0), (1, 0)",
    )?;
    // The sub-select first runs for the second row, after the wait for the first.
    let count = "CASE WHEN v > 0 THEN (SELECT count(*) FROM t WHERE t.v = counts.v) END";
    beside(
        &cluster,
        "SELECT FROM counts WHERE v = 0 FOR UPDATE; INSERT INTO t SELECT i, 1 FROM generate_series(31, 60) AS i",
        &format!("UPDATE counts SET n = {count}"),
    )?;
    assert_eq!(session.integer("SELECT n FROM counts WHERE v = 1")?, 30);

    session.run(&format!(
        "SET shardman.enable_node_statements = off; BEGIN; DECLARE c CURSOR FOR SELECT {count} FROM counts WHERE v = 1"
    ))?;
    cluster.session(2)?.run("DELETE FROM t")?;
    assert_eq!(session.integer("FETCH c")?, 60);
    Ok(())
}
