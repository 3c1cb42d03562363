//! Tables get other partitions while they are written and read through all nodes.

mod crashes;
mod drawn;
mod keeping;
mod kinds;
mod lost_node;
mod splitting;
mod switching;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::{Session, TestCluster, db_error, eventually, jobs};

/// What a statement may be told at any time, and then is run again.
const RETRYABLE: [&str; 3] = ["40001", "40P01", "55P03"];
const ROWS: i64 = 20_000;
/// For a step of a job, on a loaded machine.
const BOUND: Duration = Duration::from_secs(60);

/// A client that knows what it has written: owner and sum by id.
struct Client {
    number: i64,
    session: Session,
    rows: BTreeMap<i64, (i64, i64)>,
    /// The longest that a statement took, and how often one was run again.
    longest: Duration,
    retries: u32,
}

impl Client {
    fn new(cluster: &TestCluster, nodes: u16, number: i64) -> anyhow::Result<Self> {
        let session = cluster.session(u16::try_from(number)? % nodes + 1)?;
        session.run(
            "PREPARE give (bigint, bigint) AS UPDATE account SET sum = sum + $2 WHERE id = $1",
        )?;
        let (longest, retries) = (Duration::ZERO, 0);
        Ok(Client { number, session, rows: BTreeMap::new(), longest, retries })
    }

    /// Runs it until it is not refused for the moment. It changes as many rows as it should.
    fn change(&mut self, sql: &str, count: u64) -> anyhow::Result<()> {
        loop {
            let began = Instant::now();
            let answer = self.session.answer(sql);
            self.longest = self.longest.max(began.elapsed());
            match answer {
                Ok(answer) => {
                    let changed: u64 = answer.counts.iter().sum();
                    ensure!(changed == count, "{sql}: {changed} rows, not {count}");
                    return Ok(());
                }
                Err(error) => {
                    let code = db_error(&error).map(|error| error.code().code().to_owned());
                    let may_retry = code.is_some_and(|code| RETRYABLE.contains(&code.as_str()));
                    ensure!(may_retry, "{sql}: {error:#}");
                    eprintln!("again: {sql}: {error:#}");
                    self.retries += 1;
                    self.session.run("ROLLBACK")?;
                }
            }
        }
    }

    fn step(&mut self, step: i64) -> anyhow::Result<()> {
        let id = self.number * 1_000_000 + step * 2;
        let some = self.rows.keys().nth(step as usize / 2 % self.rows.len().max(1)).copied();
        let last = self.rows.keys().next_back().copied();
        match (step % 8, some, last) {
            (1, Some(some), _) => {
                self.change(&format!("EXECUTE give ({some}, 5)"), 1)?;
                self.rows.entry(some).and_modify(|row| row.1 += 5);
            }
            (2, Some(some), Some(last)) if some != last => {
                self.change(
                    &format!(
                        "BEGIN; UPDATE account SET sum = sum - 3 WHERE id = {some};
                         UPDATE account SET sum = sum + 3 WHERE id = {last}; COMMIT"
                    ),
                    2,
                )?;
                self.rows.entry(some).and_modify(|row| row.1 -= 3);
                self.rows.entry(last).and_modify(|row| row.1 += 3);
            }
            (3, Some(some), _) => {
                self.change(&format!("DELETE FROM account WHERE id = {some}"), 1)?;
                self.rows.remove(&some);
            }
            // Both keys.
            (4, Some(some), _) => {
                let row = self.rows.remove(&some).context("it is there")?;
                let sql =
                    format!("UPDATE account SET id = {id}, owner = owner + 1 WHERE id = {some}");
                self.change(&sql, 1)?;
                self.rows.insert(id, (row.0 + 1, row.1));
            }
            (5, Some(some), Some(last)) if some != last => {
                let sql = format!(
                    "UPDATE account SET sum = sum + 1 WHERE id = ANY ('{{{some},{last}}}')"
                );
                self.change(&sql, 2)?;
                self.rows.entry(some).and_modify(|row| row.1 += 1);
                self.rows.entry(last).and_modify(|row| row.1 += 1);
            }
            _ => {
                let owner = step % 50;
                let sql = format!(
                    "INSERT INTO account VALUES ({id}, {owner}, 10), ({id} + 1, {owner}, 20)"
                );
                self.change(&sql, 2)?;
                self.rows.extend([(id, (owner, 10)), (id + 1, (owner, 20))]);
            }
        }
        Ok(())
    }

    fn check(&self, session: &Session) -> anyhow::Result<()> {
        let (from, to) = (self.number * 1_000_000, (self.number + 1) * 1_000_000);
        let rows = session.rows(&format!(
            "SELECT id, owner, sum FROM account WHERE id >= {from} AND id < {to} ORDER BY id"
        ))?;
        let number = |text: &Option<String>| text.as_ref().and_then(|it| it.parse().ok());
        let found: BTreeMap<i64, (i64, i64)> = rows
            .iter()
            .filter_map(|row| Some((number(&row[0])?, (number(&row[1])?, number(&row[2])?))))
            .collect();
        ensure!(found.len() == rows.len(), "rows are there twice");
        let wrong: Vec<_> =
            found.iter().filter(|(id, row)| self.rows.get(id) != Some(row)).collect();
        let lost: Vec<_> = self.rows.iter().filter(|(id, _)| !found.contains_key(id)).collect();
        ensure!(wrong.is_empty() && lost.is_empty(), "wrong: {wrong:?}, lost: {lost:?}");
        Ok(())
    }
}

/// Runs clients of the first nodes while something else goes on, then looks at what they have written.
fn under_load(
    cluster: &TestCluster,
    nodes: u16,
    work: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let is_over = AtomicBool::new(false);
    let clients = std::thread::scope(|scope| {
        let is_over = &is_over;
        let clients: Vec<_> = (1..=4)
            .map(|number| {
                scope.spawn(move || -> anyhow::Result<Client> {
                    let mut client = Client::new(cluster, nodes, number)?;
                    for step in 0.. {
                        if is_over.load(Ordering::Relaxed) {
                            eprintln!(
                                "client {number}: {step} steps, the longest {:?}, {} again",
                                client.longest, client.retries
                            );
                            break;
                        }
                        client
                            .step(step)
                            .with_context(|| format!("client {number}, step {step}"))?;
                        // One client writes without a pause; the others leave CPU time to the job.
                        if number > 1 {
                            std::thread::sleep(Duration::from_millis(30));
                        }
                    }
                    Ok(client)
                })
            })
            .collect();
        let worked = work();
        is_over.store(true, Ordering::Relaxed);
        let clients =
            clients.into_iter().map(|client| client.join().expect("clients do not panic"));
        let clients: anyhow::Result<Vec<_>> = clients.collect();
        worked?;
        clients
    })?;
    for node in 1..=nodes {
        let session = cluster.session(node)?;
        clients.iter().try_for_each(|client| client.check(&session))?;
        let untouched =
            session.value("SELECT count(*) || ' ' || sum(sum) FROM account WHERE id <= 20000")?;
        ensure!(untouched == format!("{ROWS} {}", ROWS * 7), "{untouched}");
    }
    Ok(())
}

/// Nothing is left of jobs, and all nodes have the same.
fn nothing_is_left(cluster: &TestCluster) -> anyhow::Result<()> {
    let sessions = [cluster.superuser(1)?, cluster.superuser(2)?, cluster.superuser(3)?];
    regress::schemas_are_equal(&sessions)?;
    for session in &sessions {
        let left = session.rows(
            "SELECT nspname::text FROM pg_namespace WHERE nspname LIKE 'shardman_new%'
             UNION ALL SELECT tgname::text FROM pg_trigger WHERE tgname IN ('shardman_changed', 'shardman_truncated')
             UNION ALL SELECT l::text FROM shardman.leftovers() AS l",
        )?;
        ensure!(left.is_empty(), "left: {left:?}");
    }
    Ok(())
}

#[test]
fn a_table_gets_other_partitions_while_it_is_written() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE account (old int, id bigint PRIMARY KEY, owner bigint NOT NULL, sum bigint NOT NULL CHECK (sum > -1000000))
             WITH (distributed_by = 'id', num_parts = 6);
         ALTER TABLE account DROP COLUMN old;
         CREATE INDEX ON account (owner);
         INSERT INTO account SELECT g, g % 50, 7 FROM generate_series(1, {ROWS}) AS g"
    ))?;
    // A moved partition has no trace of the dropped column.
    let moved = cluster.superuser(1)?.integer(
        "SELECT shardman.move_part(part_name, 1 + node_id % 3) FROM shardman.parts
         WHERE rel = 'account'::regclass ORDER BY part_name LIMIT 1",
    )?;
    jobs::succeeded(&cluster, moved)?;
    let old = cluster.session(2)?;
    under_load(&cluster, 3, || {
        old.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
        session.run("SELECT shardman.redistribute_table('account', num_parts => 4)")?;
        // Its snapshot does not see the rows where they are.
        let late = old.failure("SELECT count(*) FROM account")?;
        ensure!(late.code().code() == "40001", "{late:?}");
        old.run("ROLLBACK")?;
        session.run("SELECT shardman.split_partition(min(part_name), 2) FROM shardman.parts")?;
        session.run("ALTER TABLE account SET (distributed_by = 'owner')")?;
        session.run("SELECT shardman.redistribute_table('account', 'id', 5)")
    })?;
    let jobs = session.value("SELECT count(*) FROM shardman.cmd_log WHERE cmd_type IN ('redistribute_table', 'split_partition') AND status = 'success'")?;
    ensure!(jobs == "4", "{jobs} jobs");
    nothing_is_left(&cluster)
}

const GROUP: &str = "
    CREATE TABLE kind (id int PRIMARY KEY) WITH (replicated);
    INSERT INTO kind SELECT generate_series(0, 9);
    CREATE TABLE customer (id bigint PRIMARY KEY, name text NOT NULL, UNIQUE (id, name)) WITH (distributed_by = 'id', num_parts = 4);
    CREATE TABLE invoice (customer bigint REFERENCES customer ON DELETE CASCADE, n int GENERATED ALWAYS AS IDENTITY,
                          kind int REFERENCES kind, total int, twice int GENERATED ALWAYS AS (total * 2) STORED, PRIMARY KEY (customer, n))
        WITH (distributed_by = 'customer', colocate_with = 'customer');
    COMMENT ON CONSTRAINT invoice_kind_fkey ON invoice IS 'kept';
    INSERT INTO customer SELECT g, 'customer ' || g FROM generate_series(1, 1000) AS g;
    INSERT INTO invoice (customer, kind, total) SELECT g % 1000 + 1, g % 10, g FROM generate_series(1, 5000) AS g";

/// What a job that is to begin from a session of node 2 works at.
fn job_of(cluster: &TestCluster, number: i64) -> anyhow::Result<i64> {
    let session = cluster.session(1)?;
    eventually("the job is submitted", BOUND, || {
        let jobs = session.rows(&format!(
            "SELECT id FROM shardman.cmd_log WHERE cmd_type ~ '_table$' ORDER BY id OFFSET {number} LIMIT 1"
        ))?;
        Ok(jobs.into_iter().flatten().flatten().next())
    })?
    .parse()
    .map_err(Into::into)
}

/// Waits until a job is at a step.
fn is_at(cluster: &TestCluster, job: i64, step: &str) -> anyhow::Result<()> {
    let session = cluster.session(1)?;
    eventually(&format!("job {job} is at {step}"), BOUND, || {
        let state = session.value(&format!(
            "SELECT coalesce(state, '') || ' ' || coalesce(message, '') || ' ' || status FROM shardman.cmd_log WHERE id = {job}"
        ))?;
        ensure!(!state.ends_with("failed"), "{state}");
        Ok(state.contains(step).then_some(()))
    })
}

/// The tables of `GROUP` are as they were but for the number of partitions.
fn group_is_whole(cluster: &TestCluster, parts: i64) -> anyhow::Result<()> {
    nothing_is_left(cluster)?;
    for node in 1..=3 {
        let session = cluster.session(node)?;
        let found = session.value(
            "SELECT (SELECT count(*) || ' ' || sum(id) FROM customer) || ' ' || (SELECT count(*) || ' ' || sum(total) || ' ' || sum(twice) FROM invoice)
                    || ' ' || (SELECT count(*) FILTER (WHERE convalidated) || '/' || count(*) FROM pg_constraint WHERE contype = 'f')
                    || ' ' || (SELECT string_agg(nparts::text, ' ') FROM shardman.sharded_tables)",
        )?;
        let keys = session.value("SELECT count(*) FROM pg_constraint WHERE contype = 'f'")?;
        ensure!(
            found == format!("1000 500500 5000 12502500 25005000 {keys}/{keys} {parts} {parts}"),
            "node {node}: {found}"
        );
    }
    Ok(())
}

#[test]
fn a_job_that_rebuilds_partitions_survives_or_leaves_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(GROUP)?;
    let asked = |parts: i64| {
        let session = cluster.session(2)?;
        let sql = format!("SELECT shardman.redistribute_table('customer', num_parts => {parts})");
        anyhow::Ok(std::thread::spawn(move || session.run(&sql)))
    };
    let end_workers = |node: u16| {
        cluster.superuser(node)?.run(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'shardman job worker'",
        )
    };

    // A transaction that has changed rows is waited for. Meanwhile the tables stay as they are, and the job
    // can be stopped.
    let writer = cluster.session(3)?;
    writer.run("BEGIN; UPDATE invoice SET total = total WHERE customer < 100")?;
    let waiting = asked(6)?;
    let job = job_of(&cluster, 0)?;
    is_at(&cluster, job, "copying")?;
    for sql in [
        "DROP TABLE invoice",
        "CREATE TABLE more (id bigint) WITH (distributed_by = 'id', colocate_with = 'customer')",
    ] {
        let error = cluster.session(1)?.failure(sql)?;
        ensure!(error.code().code() == "55006", "{sql}: {error:?}");
    }
    cluster.session(1)?.run(&format!("SELECT shardman.cancel_cmd({job})"))?;
    writer.run("COMMIT")?;
    let canceled = waiting.join().expect("no panic").expect_err("it was canceled");
    ensure!(db_error(&canceled).is_some_and(|it| it.code().code() == "57014"), "{canceled:#}");
    group_is_whole(&cluster, 4)?;

    // Something comes to depend on a table.
    writer.run("BEGIN; SELECT count(*) FROM invoice")?;
    let waiting = asked(6)?;
    is_at(&cluster, job_of(&cluster, 1)?, "switching")?;
    let driver = cluster.session(2)?;
    driver.run("CREATE MATERIALIZED VIEW seen AS SELECT count(*) FROM customer")?;
    writer.run("COMMIT")?;
    let refused = waiting.join().expect("no panic").expect_err("the view would be lost");
    ensure!(db_error(&refused).is_some_and(|it| it.code().code() == "2BP01"), "{refused:#}");
    driver.run("DROP MATERIALIZED VIEW seen")?;
    group_is_whole(&cluster, 4)?;

    // The driver dies at each step.
    writer.run("BEGIN; UPDATE invoice SET total = total WHERE customer < 100")?;
    let waiting = asked(5)?;
    let job = job_of(&cluster, 2)?;
    is_at(&cluster, job, "copying")?;
    end_workers(2)?;
    writer.run("COMMIT; BEGIN; SELECT count(*) FROM invoice")?;
    is_at(&cluster, job, "switching")?;
    end_workers(2)?;
    writer.run("COMMIT")?;
    waiting.join().expect("no panic")?;
    group_is_whole(&cluster, 5)?;

    // So does its server, and another one.
    for (victim, parts, number) in [(2, 6, 3), (3, 3, 4)] {
        let reader = cluster.session(1)?;
        reader.run("BEGIN; SELECT count(*) FROM invoice")?;
        let waiting = asked(parts)?;
        let job = job_of(&cluster, number)?;
        is_at(&cluster, job, "switching")?;
        cluster.on_node("kill", victim)?;
        cluster.on_node("start", victim)?;
        // Its transaction has been to the server that was lost.
        let _ = reader.run("ROLLBACK");
        drop(reader);
        jobs::succeeded(&cluster, job)?;
        ensure!(waiting.join().expect("no panic").is_ok() == (victim != 2), "node {victim}");
        group_is_whole(&cluster, parts)?;
    }
    Ok(())
}

#[test]
fn truncated_and_cascaded_rows_do_not_come_back() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(GROUP)?;
    // Its snapshot lacks these rows.
    let early = cluster.session(1)?;
    early.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM kind")?;
    session.run("INSERT INTO invoice (customer, kind, total) SELECT g, 2, 2 FROM generate_series(1, 100) AS g")?;
    let reader = cluster.session(3)?;
    reader.run("BEGIN; SELECT count(*) FROM customer")?;
    let other = cluster.session(2)?;
    let waiting = std::thread::spawn(move || {
        other.run("SELECT shardman.redistribute_table('customer', num_parts => 7)")
    });
    is_at(&cluster, job_of(&cluster, 0)?, "switching")?;
    early.run("TRUNCATE invoice; COMMIT")?;
    session.run(
        "INSERT INTO invoice (customer, kind, total) SELECT g, 1, 1 FROM generate_series(1, 1000) AS g;
         DELETE FROM customer WHERE id % 2 = 0",
    )?;
    reader.run("COMMIT")?;
    waiting.join().expect("no panic")?;
    let found = session.value(
        "SELECT (SELECT count(*) || ' ' || sum(id) FROM customer) || ' ' || (SELECT count(*) || ' ' || sum(total) || ' ' || sum(customer) FROM invoice)",
    )?;
    ensure!(found == "500 250000 500 500 250000", "{found}");
    ensure!(
        session.failure("INSERT INTO invoice (customer) VALUES (2)")?.code().code() == "23503",
        "key"
    );

    // A job would wait for the lock on the other table, and stay when the block is rolled back.
    let block = |end: &str| {
        format!(
            "DO $$ BEGIN UPDATE kind SET id = id;
                         PERFORM shardman.redistribute_table('invoice', num_parts => 3); {end} END $$"
        )
    };
    let parts = "SELECT string_agg(nparts::text, ' ') FROM shardman.sharded_tables";
    ensure!(session.failure(&block("RAISE 'no';"))?.code().code() == "P0001", "it was raised");
    ensure!(session.value(parts)? == "7 7", "it stays");
    session.run(&block(""))?;
    ensure!(session.value(parts)? == "3 3", "it is done");
    nothing_is_left(&cluster)
}
