//! A cluster on which one case after another is played.

use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use regress::{Outcome, Session, TestCluster, eventually};

use crate::replicated_crashes::case::{Case, Fault};

const WRITER: u16 = 2;
/// For a message to come by.
const MESSAGE_BOUND: Duration = Duration::from_secs(20);
/// For killed servers to be back, and for what they have missed.
const RETURN_BOUND: Duration = Duration::from_secs(60);
/// Longer than recovery's interval.
const PAUSE: Duration = Duration::from_millis(2500);

pub struct Stage {
    cluster: TestCluster,
}

impl Stage {
    /// `key` is what the table declares beside its columns' types.
    pub fn set_up(key: &str) -> anyhow::Result<Self> {
        let cluster = TestCluster::with_proxies(3)?;
        cluster.session(1)?.run(&format!(
            "CREATE TABLE t (id integer {key}, n integer NOT NULL) WITH (replicated);
             INSERT INTO t SELECT i, 0 FROM generate_series(-9, 0) AS i"
        ))?;
        Ok(Self { cluster })
    }

    /// Plays one case, then writes on every node, and compares the copies.
    pub fn run(&self, number: usize, case: Case) -> anyhow::Result<Outcome> {
        let client = self.cluster.session(WRITER)?;
        // The sessions to the other nodes exist.
        client.run("UPDATE t SET n = n WHERE id < -8")?;
        let outcome = thread::scope(|scope| -> anyhow::Result<Outcome> {
            let proxy = self.cluster.proxy(case.step.node());
            let stop = proxy.stop_at(case.step.statement(), case.moment);
            let work = format!(
                "BEGIN; UPDATE t SET n = {number} WHERE id <= 0; INSERT INTO t VALUES ({number}, 0); COMMIT"
            );
            let client = scope.spawn(move || Outcome::of(client.run(&work)));
            stop.wait(MESSAGE_BOUND)?;
            match case.fault {
                Fault::Kill(node) => drop(self.cluster.on_node("kill", node)?),
                Fault::Cut => stop.cut(),
                Fault::Pause(node) => {
                    self.cluster.on_node("pause", node)?;
                    stop.release();
                    thread::sleep(PAUSE);
                    self.cluster.on_node("resume", node)?;
                }
            }
            stop.release();
            client.join().map_err(|_| anyhow::anyhow!("the client panicked"))
        });
        let nodes = self.bring_back()?;
        let outcome = outcome?;
        self.check(number, outcome, &nodes)?;
        Ok(outcome)
    }

    /// Node `alone` and the other two do not reach each other for a while, and
    /// clients write on both sides.
    pub fn cut_off(&self, alone: u16) -> anyhow::Result<()> {
        let lone = self.cluster.session(alone)?;
        let others: Vec<_> = (1..=3).filter(|node| *node != alone).collect();
        let before = lone.integer("SELECT count(*) FROM t")?;
        let cut = self.cluster.cut_off(alone);
        let read = "SELECT count(*) FROM t";
        let refusal = eventually("the lone node does not serve", RETURN_BOUND, || {
            lone.failure(read).map(Some)
        })?;
        ensure!(refusal.code().code() == "40001", "{refusal:?}");
        for node in &others {
            let session = self.cluster.session(*node)?;
            let id = 1000 * i64::from(alone) + i64::from(*node);
            eventually(&format!("node {node} goes on"), RETURN_BOUND, || {
                session.run(&format!("INSERT INTO t VALUES ({id}, 0)")).map(Some)
            })?;
        }
        // It would show neither row.
        for sql in [read, "INSERT INTO t VALUES (0, 0) ON CONFLICT DO NOTHING", "DELETE FROM t"] {
            lone.failure(sql).with_context(|| format!("alone: {sql}"))?;
        }
        drop(cut);
        let nodes = self.bring_back()?;
        for node in &nodes {
            let rows = node.integer(read)?;
            ensure!(rows == before + 2, "{rows} rows, {before} before");
        }
        let differences = nodes[0].rows("SELECT * FROM shardman.check_replicated('t')")?;
        ensure!(differences.is_empty(), "{differences:?}");
        Ok(())
    }

    /// Every node runs, serves the table, and has nothing left to decide.
    fn bring_back(&self) -> anyhow::Result<Vec<Session>> {
        for node in 1..=3 {
            self.cluster.on_node("start", node)?;
        }
        let open = |node| {
            eventually(&format!("node {node} takes part"), RETURN_BOUND, || {
                let session = self.cluster.session(node)?;
                let all_are_active =
                    "SELECT count(*) = 3 FROM shardman.nodes WHERE state = 'active'";
                let nothing_is_prepared = "SELECT count(*) = 0 FROM pg_prepared_xacts";
                session.run("SELECT count(*) FROM t")?;
                let is_well = session.value(all_are_active)? == "t"
                    && session.value(nothing_is_prepared)? == "t";
                Ok(is_well.then_some(session))
            })
        };
        (1..=3).map(open).collect()
    }

    fn check(&self, number: usize, outcome: Outcome, nodes: &[Session]) -> anyhow::Result<()> {
        for (id, node) in (-3..).zip(nodes) {
            node.run(&format!("UPDATE t SET n = n + 1000 WHERE id = {id}"))
                .with_context(|| format!("after {outcome:?}"))?;
        }
        let differences = nodes[0].rows("SELECT * FROM shardman.check_replicated('t')")?;
        ensure!(differences.is_empty(), "{outcome:?}, and then {differences:?}");
        for node in nodes {
            let written = node.integer(&format!("SELECT count(*) FROM t WHERE id = {number}"))?;
            let updated = node.integer(&format!(
                "SELECT count(*) FROM t WHERE id <= 0 AND n IN ({number}, {number} + 1000)"
            ))?;
            let is_as_reported = match (written, updated) {
                (1, 10) => outcome != Outcome::Aborted,
                (0, 0) => outcome != Outcome::Committed,
                _ => false,
            };
            ensure!(
                is_as_reported,
                "{outcome:?}, but {written} rows inserted and {updated} changed"
            );
        }
        Ok(())
    }
}
