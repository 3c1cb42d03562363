//! The rules that make the commit of a distributed transaction safe and cheap.

use std::time::Duration;

use anyhow::Context;
use regress::{Moment, Stop, TestCluster, eventually, keys_on_node};

use crate::waiting::{code_of, until};

const BOUND: Duration = Duration::from_secs(30);
const MOMENTS: [Moment; 2] = [Moment::Request, Moment::Reply];

/// Three nodes with a table `t`, and a key of a row on each.
struct Stage {
    cluster: TestCluster,
    keys: [i64; 3],
}

impl Stage {
    fn set_up() -> anyhow::Result<Self> {
        let cluster = TestCluster::with_proxies(3)?;
        let session = cluster.session(1)?;
        session.run(
            "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 3);
             INSERT INTO t SELECT g, 0 FROM generate_series(1, 60) AS g",
        )?;
        let mut keys = [0; 3];
        for (key, node) in keys.iter_mut().zip(1..) {
            *key = session.integer(&format!(
                "SELECT min(g) FROM generate_series(1, 60) AS g, shardman.parts AS p
                 WHERE p.rel = 't'::regclass AND p.node_id = {}
                   AND satisfies_hash_partition('t'::regclass, 3, p.pnum, g)",
                cluster.member_id(node)?
            ))?;
        }
        eventually("the decision to fill the table is forgotten", BOUND, || {
            let decisions = session.integer("SELECT count(*) FROM shardman.commit_decision")?;
            Ok((decisions == 0).then_some(()))
        })?;
        Ok(Self { cluster, keys })
    }

    /// The change of a row on node `node`.
    fn write(&self, node: usize) -> String {
        format!("UPDATE t SET v = v + 1 WHERE id = {}", self.keys[node - 1])
    }

    /// The value of the row on node `node`, seen from there.
    fn value(&self, node: usize) -> anyhow::Result<i64> {
        let session = self.cluster.session(node as u16)?;
        session.integer(&format!("SELECT v FROM t WHERE id = {}", self.keys[node - 1]))
    }

    /// Watches for a text in what nodes say to node `node`.
    fn watch(&self, node: u16, part: &str) -> Stop {
        self.cluster.proxy(node).stop_at(part, Moment::Request)
    }

    /// Runs a transaction of node 1 in a session of its own, `during` meanwhile.
    fn run_while(
        &self,
        transaction: &str,
        during: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<anyhow::Result<()>> {
        let session = self.cluster.session(1)?;
        std::thread::scope(|scope| {
            let client = scope.spawn(|| session.run(transaction));
            let during = during();
            let outcome = client.join().map_err(|_| anyhow::anyhow!("the client panicked"))?;
            during.map(|()| outcome)
        })
    }
}

#[test]
fn writers_prepare_at_the_same_time_and_commit_at_the_same_time() -> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let transaction = format!("BEGIN; {}; {}; COMMIT", stage.write(2), stage.write(3));
    let prepare = [2, 3].map(|node| stage.watch(node, "PREPARE TRANSACTION"));
    let commit = [2, 3].map(|node| stage.watch(node, "COMMIT PREPARED 'sc_"));
    stage.run_while(&transaction, || {
        for phase in [&prepare, &commit] {
            // Both are on their way while neither has been answered.
            phase.iter().try_for_each(|stop| stop.wait(BOUND))?;
            phase.iter().for_each(Stop::release);
        }
        Ok(())
    })??;
    assert_eq!((stage.value(2)?, stage.value(3)?), (1, 1));
    Ok(())
}

#[test]
fn one_writer_and_readers_take_no_second_phase() -> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let prepared = [2, 3].map(|node| stage.watch(node, "PREPARE"));
    let read = "SELECT sum(v) FROM t";
    stage.cluster.session(1)?.run(&format!("BEGIN; {read}; {}; {read}; COMMIT", stage.write(2)))?;
    // Nobody but this node wrote.
    stage.cluster.session(1)?.run(&format!("BEGIN; {read}; {}; {read}; COMMIT", stage.write(1)))?;
    assert!(prepared.iter().all(|stop| !stop.is_held()), "something was prepared");
    assert_eq!((stage.value(1)?, stage.value(2)?), (1, 1));
    let decisions = "SELECT count(*) FROM shardman.commit_decision";
    assert_eq!(stage.cluster.session(1)?.integer(decisions)?, 0);
    Ok(())
}

#[test]
fn a_reader_of_a_two_phase_commit_is_not_prepared() -> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let prepared = stage.watch(3, "PREPARE");
    stage.cluster.session(1)?.run(&format!(
        "BEGIN; SELECT sum(v) FROM t; {}; {}; COMMIT",
        stage.write(1),
        stage.write(2)
    ))?;
    assert!(!prepared.is_held());
    assert_eq!((stage.value(1)?, stage.value(2)?), (1, 1));
    Ok(())
}

#[test]
fn a_one_phase_commit_without_an_answer_is_of_unknown_outcome_and_not_repeated()
-> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let transaction = format!("BEGIN; SELECT 1; {}; COMMIT", stage.write(2));
    for (moment, committed) in MOMENTS.into_iter().zip([0, 1]) {
        let stop = stage.cluster.proxy(2).stop_at_exactly("COMMIT", moment);
        let outcome = stage.run_while(&transaction, || {
            stop.wait(BOUND)?;
            stop.cut();
            Ok(())
        })?;
        let error = outcome.expect_err("the answer was lost");
        let code = regress::db_error(&error).map(|error| error.code().code());
        assert_eq!(code, Some("08007"), "{error:#}");
        assert_eq!(stage.value(2)?, committed, "{moment:?}");
    }
    Ok(())
}

/// A transaction of node 1 writes node 2 alone, and its COMMIT waits there for a rival with the same deferred key. The
/// rival rolls back after `during`, which gets the waiting process's id. Returns the answer and the rows that are kept.
fn commit_behind_rival(
    during: impl FnOnce(&TestCluster, i64) -> anyhow::Result<()>,
) -> anyhow::Result<(anyhow::Result<()>, i64)> {
    let cluster = TestCluster::up(3)?;
    let (client, rival, watcher) =
        (cluster.session(1)?, cluster.session(2)?, cluster.superuser(2)?);
    client.run("CREATE TABLE d (id int UNIQUE INITIALLY DEFERRED) WITH (distributed_by = 'id', num_parts = 3)")?;
    let write = format!("BEGIN; INSERT INTO d VALUES ({})", keys_on_node(&cluster, "d", 2)?[0]);
    rival.run(&write)?;
    let pid = client.integer("SELECT pg_backend_pid()")?;
    client.run(&write)?;
    let commit = std::thread::spawn(move || client.run("COMMIT"));
    until(&watcher, "count(*) = 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted")?;
    let done = during(&cluster, pid);
    rival.run("ROLLBACK")?;
    done?;
    until(
        &watcher,
        "count(*) = 0 FROM pg_stat_activity WHERE query = 'COMMIT' AND state = 'active'",
    )?;
    let leaf = watcher.value(
        "SELECT format('shardman_data.%I', part_name) FROM shardman.parts WHERE node_id = 2",
    )?;
    Ok((
        commit.join().expect("no panic"),
        watcher.integer(&format!("SELECT count(*) FROM {leaf}"))?,
    ))
}

#[test]
fn a_one_phase_commit_that_waits_can_be_canceled() -> anyhow::Result<()> {
    let (answer, rows) = commit_behind_rival(|cluster, pid| {
        cluster.session(1)?.run(&format!("SELECT pg_cancel_backend({pid})"))?;
        until(&cluster.superuser(2)?, "count(*) = 0 FROM pg_locks WHERE NOT granted")
    })?;
    assert_eq!((code_of(&answer), rows), (Some("57014"), 0));
    Ok(())
}

#[test]
fn a_one_phase_commit_that_waits_does_not_outlast_its_coordinator() -> anyhow::Result<()> {
    let (answer, rows) = commit_behind_rival(|cluster, _| cluster.on_node("kill", 1).map(drop))?;
    assert_eq!((answer.is_err(), rows), (true, 0));
    Ok(())
}

#[test]
fn a_cancel_does_not_deny_what_another_node_has_committed() -> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let (write, proxy) = (stage.write(2), stage.cluster.proxy(2));
    // At this level the answer to each commit comes with a notice.
    let two = stage.cluster.superuser(2)?;
    two.run("ALTER SYSTEM SET client_min_messages = debug5")?;
    two.run("SELECT pg_reload_conf()")?;
    let mut answers = Vec::new();
    for (is_in_block, is_lost) in [(false, true), (false, false), (true, true), (true, false)] {
        let session = stage.cluster.session(1)?;
        let cancel =
            format!("SELECT pg_cancel_backend({})", session.value("SELECT pg_backend_pid()")?);
        session.run("SET client_min_messages = debug5")?;
        session.run(&write)?;
        let before = stage.value(2)?;
        let (last, stop) = if is_in_block {
            session.run(&format!("BEGIN; {write}"))?;
            ("COMMIT", proxy.stop_at_exactly("COMMIT", Moment::Reply))
        } else {
            (write.as_str(), proxy.stop_at("SET v =", Moment::Reply))
        };
        let answer = std::thread::scope(|scope| {
            let client = scope.spawn(|| session.run(last));
            stop.wait(BOUND)?;
            eventually("node 2 has committed", BOUND, || {
                Ok((stage.value(2)? > before).then_some(()))
            })?;
            stage.cluster.session(1)?.run(&cancel)?;
            if is_lost {
                stop.cut()
            } else {
                stop.release()
            }
            client.join().map_err(|_| anyhow::anyhow!("the client panicked"))
        })?;
        answers.push(match answer {
            Ok(()) => "committed".to_owned(),
            Err(error) => {
                regress::db_error(&error).context("no SQLSTATE")?.code().code().to_owned()
            }
        });
    }
    assert_eq!(answers, ["08007", "committed", "08007", "committed"]);
    Ok(())
}

#[test]
fn the_end_of_a_reader_does_not_fail_what_the_writer_has_committed() -> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let lock = format!("SELECT FROM t WHERE id = {} FOR UPDATE", stage.keys[2]);
    let transaction = format!("BEGIN; {lock}; {}; COMMIT", stage.write(2));
    let stop = stage.cluster.proxy(3).stop_at_exactly("COMMIT", Moment::Reply);
    let outcome = stage.run_while(&transaction, || {
        stop.wait(BOUND)?;
        eventually("the writer has committed", BOUND, || Ok((stage.value(2)? == 1).then_some(())))?;
        stop.cut();
        Ok(())
    })?;
    outcome.context("the writer has committed")?;
    assert_eq!(stage.value(2)?, 1);
    Ok(())
}

#[test]
fn the_decision_is_on_disk_before_any_participant_commits() -> anyhow::Result<()> {
    let stage = Stage::set_up()?;
    let admin = stage.cluster.superuser(1)?;
    // Nothing but a commit that asks for it brings WAL to disk.
    admin.run("ALTER SYSTEM SET wal_writer_delay = '10s'")?;
    admin.run("ALTER SYSTEM SET wal_writer_flush_after = 0")?;
    admin.run("SELECT pg_reload_conf()")?;
    let transaction = format!(
        "SET synchronous_commit = off; BEGIN; {}; {}; {}; COMMIT",
        stage.write(1),
        stage.write(2),
        stage.write(3)
    );
    let stop = stage.watch(3, "COMMIT PREPARED 'sc_");
    let outcome = stage.run_while(&transaction, || {
        stop.wait(BOUND)?;
        eventually("node 2 has committed", BOUND, || {
            Ok((stage.cluster.session(2)?.integer("SELECT count(*) FROM pg_prepared_xacts")? == 0)
                .then_some(()))
        })?;
        stage.cluster.on_node("kill", 1)?;
        stop.cut();
        Ok(())
    })?;
    assert!(outcome.is_err(), "a killed server told something");
    stage.cluster.on_node("start", 1)?;
    eventually("node 3 has followed", BOUND, || {
        let session = stage.cluster.session(3)?;
        Ok((session.integer("SELECT count(*) FROM pg_prepared_xacts")? == 0).then_some(()))
    })?;
    assert_eq!((stage.value(1)?, stage.value(2)?, stage.value(3)?), (1, 1, 1));
    Ok(())
}
