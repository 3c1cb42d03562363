//! Moves and what is in their way: transactions, index builds, changes of the
//! schema, moves that fail.

use std::time::Duration;

use anyhow::{Context, ensure};
use regress::{ORDINARY_ROLE, Session, Shape, TestCluster, db_error, eventually, jobs};

use crate::waiting::{pause_worker, until};

const BOUND: Duration = Duration::from_secs(100);
/// Prints a statement that creates the publication of a move of the partition on node 1.
const LEFT_PUBLICATION: &str =
    "SELECT format('CREATE PUBLICATION shardman_move_%s_%s FOR TABLE shardman_data.%I', t.group_id, pnum, part_name)
     FROM shardman.parts JOIN shardman.sharded_table AS t USING (rel) WHERE node_id = 1";

/// Two nodes; partition 0 of `item` is on node 1, partition 1 on node 2.
struct Stage {
    cluster: TestCluster,
    session: Session,
    admin: Session,
}

impl Stage {
    fn set(config: &[&str]) -> anyhow::Result<Self> {
        Self::on(TestCluster::start(&Shape { nodes: 2, is_plain: false, config })?)
    }

    fn on(cluster: TestCluster) -> anyhow::Result<Self> {
        let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
        session.run(
            "CREATE TABLE item (id bigint PRIMARY KEY, v integer, w text) WITH (distributed_by = 'id', num_parts = 2);
             INSERT INTO item SELECT i, i, 'w' || i FROM generate_series(1, 1000) AS i",
        )?;
        Ok(Stage { cluster, session, admin })
    }

    fn node_of(&self, partition: i64) -> anyhow::Result<i64> {
        self.session.integer(&format!(
            "SELECT node_id FROM shardman.parts WHERE rel = 'item'::regclass AND pnum = {partition}"
        ))
    }

    /// Begins to move a partition to the other node.
    fn moves(&self, partition: i64) -> anyhow::Result<i64> {
        self.admin.integer(&format!(
            "SELECT shardman.move_part(part_name, 3 - node_id) FROM shardman.parts
             WHERE rel = 'item'::regclass AND pnum = {partition}"
        ))
    }

    /// The number of the job that was submitted last.
    fn last_job(&self) -> anyhow::Result<i64> {
        self.session.integer("SELECT coalesce(max(id), 0) FROM shardman.cmd_log")
    }

    /// Waits for a job that a statement submits.
    fn job_after(&self, last: i64) -> anyhow::Result<i64> {
        eventually("the statement has submitted its job", BOUND, || {
            let job = self.last_job()?;
            Ok((job > last).then_some(job))
        })
    }

    /// What a session holds open; it has read from or written to `partition`.
    fn transaction(&self, sql: &str) -> anyhow::Result<(Session, i64)> {
        let session = self.cluster.session(u16::try_from(self.node_of(0)?)?)?;
        session.run(&format!("BEGIN; {sql}"))?;
        let pid = session.integer("SELECT pg_backend_pid()")?;
        Ok((session, pid))
    }

    /// Waits until a new slot waits for the transaction of a session from `transaction`.
    fn is_waited_for(&self, session: &Session) -> anyhow::Result<()> {
        let xid = session.value("SELECT pg_current_xact_id_if_assigned()")?;
        eventually(&format!("the slot waits for transaction {xid}"), BOUND, || {
            let waiting = session.rows(&format!(
                "SELECT pid FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted AND transactionid = '{xid}'"
            ))?;
            Ok((!waiting.is_empty()).then_some(()))
        })
    }

    fn check(&self) -> anyhow::Result<()> {
        for node in 1..=2 {
            let session = self.cluster.session(node)?;
            let sum = session.value("SELECT count(*) || ' ' || sum(id) FROM item")?;
            ensure!(sum == "1000 500500", "node {node} sees {sum}");
            let invalid =
                session.rows("SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid")?;
            ensure!(invalid.is_empty(), "not valid on node {node}: {invalid:?}");
        }
        let left = self.admin.rows("SELECT * FROM shardman.leftovers()")?;
        ensure!(left.is_empty(), "left: {left:?}");
        Ok(())
    }
}

#[test]
fn a_move_names_the_transactions_that_it_waits_for() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    // One that has written keeps the slot waiting.
    let (writer, pid) = stage.transaction("UPDATE item SET v = v + 1")?;
    // So does a prepared one, of a program that manages transactions itself.
    let manager = stage.cluster.session(u16::try_from(stage.node_of(0)?)?)?;
    manager.run("CREATE TABLE own (a integer); BEGIN; INSERT INTO own VALUES (1); PREPARE TRANSACTION 'of the manager'")?;
    std::thread::sleep(Duration::from_millis(1100));
    let job = stage.moves(0)?;
    jobs::says(&stage.cluster, job, &format!("process {pid} of role \"{ORDINARY_ROLE}\""))?;
    jobs::says(&stage.cluster, job, "prepared transaction \"of the manager\"")?;
    writer.run("COMMIT")?;
    manager.run("COMMIT PREPARED 'of the manager'")?;
    jobs::succeeded(&stage.cluster, job)?;
    let message = format!("SELECT message FROM shardman.cmd_log WHERE id = {job}");
    ensure!(stage.session.value(&message)?.is_empty(), "nothing is waited for any more");

    // One that has read keeps the switch waiting, and nobody else.
    let (reader, pid) = stage.transaction("SELECT count(*) FROM item")?;
    let job = stage.moves(0)?;
    jobs::says(&stage.cluster, job, &format!("process {pid} of role \"{ORDINARY_ROLE}\""))?;
    eventually("statements go on between the tries", BOUND, || {
        Ok(stage.session.run("UPDATE item SET v = v + 1 WHERE id < 10").is_ok().then_some(()))
    })?;
    reader.run("COMMIT")?;
    jobs::succeeded(&stage.cluster, job)?;
    stage.check()
}

#[test]
fn a_move_begins_while_catalogs_change() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    // The slot waits for transactions twice: for those that ran when it was begun, and for
    // those that ran when these had ended. It reads the catalog changes of the latter.
    let (first, _) = stage.transaction("SELECT pg_current_xact_id()")?;
    let job = stage.moves(0)?;
    stage.is_waited_for(&first)?;
    let (second, _) = stage.transaction("SELECT pg_current_xact_id()")?;
    first.run("COMMIT")?;
    stage.is_waited_for(&second)?;
    second.run("CREATE TEMPORARY TABLE own (a integer); COMMIT")?;
    jobs::succeeded(&stage.cluster, job)?;
    stage.check()
}

#[test]
fn a_move_decodes_rows_of_a_table_that_was_made_while_its_slot_began() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    let (first, _) = stage.transaction(
        "CREATE TABLE early (a integer); COMMIT; BEGIN; SELECT pg_current_xact_id()",
    )?;
    let job = stage.moves(0)?;
    stage.is_waited_for(&first)?;
    // PostgreSQL does not note this change of the catalogs,
    let (maker, _) = stage.transaction("CREATE TABLE late (a integer)")?;
    first.run("COMMIT")?;
    stage.is_waited_for(&maker)?;
    // and takes the snapshot with which it decodes this transaction before the change is committed.
    let (writer, _) = stage.transaction("INSERT INTO early VALUES (1)")?;
    maker.run("COMMIT")?;
    let has_start = "SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL HAVING count(*) > 0";
    eventually("the slot has its start", BOUND, || Ok(first.rows(has_start)?.pop()))?;
    writer.run("INSERT INTO late VALUES (1); COMMIT")?;
    jobs::succeeded(&stage.cluster, job)?;
    stage.check()
}

#[test]
fn moves_and_index_builds_of_a_table_go_one_after_the_other() -> anyhow::Result<()> {
    let stage = Stage::on(TestCluster::with_unusual_defaults(2)?)?;
    let last = stage.last_job()?;
    // The build waits for this one, and the move for the build.
    let (writer, _) = stage.transaction("UPDATE item SET v = v + 1 WHERE id = 1")?;
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let statement = |sql: &'static str| {
            let session = stage.cluster.session(2)?;
            anyhow::Ok(scope.spawn(move || session.run(sql)))
        };
        let done = |running: std::thread::ScopedJoinHandle<'_, anyhow::Result<()>>| {
            running.join().expect("sessions do not panic")
        };
        let build = statement("CREATE INDEX CONCURRENTLY item_v ON item (v)")?;
        let building = stage.job_after(last)?;
        let job = stage.moves(0)?;
        jobs::says(&stage.cluster, job, &format!("waits for job {building} (create_index)"))?;
        writer.run("COMMIT")?;
        done(build)?;
        jobs::succeeded(&stage.cluster, job)?;

        // The other way round, with every kind of statement.
        let (reader, _) = stage.transaction("SELECT count(*) FROM item")?;
        let job = stage.moves(0)?;
        jobs::says(&stage.cluster, job, "the switch waits for locks")?;
        let mut statements = Vec::new();
        let mut last = job;
        for sql in [
            "CREATE INDEX CONCURRENTLY item_w ON item (w)",
            "REINDEX TABLE CONCURRENTLY item",
            "DROP INDEX CONCURRENTLY item_v",
        ] {
            statements.push(statement(sql)?);
            let submitted = stage.job_after(last)?;
            jobs::says(&stage.cluster, submitted, &format!("waits for job {job} (move)"))?;
            last = submitted;
        }
        reader.run("COMMIT")?;
        jobs::succeeded(&stage.cluster, job)?;
        statements.into_iter().try_for_each(done)
    })?;
    for node in 1..=2 {
        let indexes = stage.cluster.session(node)?.value(
            "SELECT string_agg(indexrelid::regclass::text, ' ' ORDER BY indexrelid::regclass::text)
             FROM pg_index WHERE indrelid = 'item'::regclass",
        )?;
        ensure!(indexes == "item_pkey item_w", "{indexes}");
    }
    stage.check()
}

#[test]
fn a_move_waits_for_a_change_of_the_schema() -> anyhow::Result<()> {
    let stage = Stage::on(TestCluster::with_unusual_defaults(2)?)?;
    let (change, _) = stage.transaction("ALTER TABLE item ADD COLUMN x integer DEFAULT 7")?;
    let job = stage.moves(0)?;
    eventually("the move's driver is at work", BOUND, || {
        let status = format!("SELECT status FROM shardman.cmd_log WHERE id = {job}");
        Ok((stage.session.value(&status)? == "in progress").then_some(()))
    })?;
    change.run("UPDATE item SET x = 8 WHERE id <= 500; COMMIT")?;
    jobs::succeeded(&stage.cluster, job)?;
    let sum = stage.session.integer("SELECT sum(x) FROM item")?;
    ensure!(sum == 7500, "{sum}");
    stage.check()
}

#[test]
fn a_rebalancing_tries_again_what_fails_and_says_why_it_did() -> anyhow::Result<()> {
    let stage = Stage::set(&["item.is_refused=on"])?;
    let refuse = |is_refused: bool| -> anyhow::Result<()> {
        for node in 1..=2 {
            let session = stage.cluster.superuser(node)?;
            session.run(&format!("ALTER SYSTEM SET item.is_refused = '{is_refused}'"))?;
            session.run("SELECT pg_reload_conf()")?;
        }
        (1..=2).try_for_each(|node| {
            let session = stage.cluster.superuser(node)?;
            let is_set =
                format!("SELECT current_setting('item.is_refused')::boolean = {is_refused}");
            eventually(&is_set, BOUND, || Ok((session.value(&is_set)? == "t").then_some(())))
        })
    };
    refuse(false)?;
    // Where it is switched on, no row is taken. A move evaluates only checks that seem immutable.
    stage.session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION is_taken() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
             BEGIN
                 IF current_setting('item.is_refused')::boolean THEN RAISE 'no room today'; END IF;
                 RETURN true;
             END $$;
         RESET shardman.broadcast_ddl",
    )?;
    eventually("rows are taken", BOUND, || {
        let added = stage.session.run("ALTER TABLE item ADD CONSTRAINT room CHECK (is_taken())");
        match added {
            Ok(()) => Ok(Some(())),
            Err(error) => match db_error(&error) {
                Some(_) => Ok(None),
                None => Err(error),
            },
        }
    })?;
    refuse(true)?;
    let connstr = stage.cluster.superuser_connstr(1);
    let drained = ["nodes", "drain", "--id", "1", "--watch", "--connstr", &connstr];
    let drained = stage.cluster.ctl_output(&drained)?;
    ensure!(!drained.status.success(), "shardmanctl took it for a success");
    let state: serde_json::Value = serde_json::from_slice(&drained.stdout)?;
    ensure!(state["status"] == "done", "{state}");
    let drain = state["job"].as_i64().context("a job has a number")?;
    let message = state["message"].as_str().context("a message is a string")?;
    ensure!(message.contains(" did not move from node 1 to node 2: job "), "{message}");
    ensure!(message.contains("no room today"), "{message}");
    let tries = stage.session.integer(&format!(
        "SELECT count(*) FROM shardman.cmd_log WHERE id > {drain} AND cmd_type = 'move' AND status = 'failed'"
    ))?;
    ensure!(tries == 3, "{tries} tries");

    let drain = stage.admin.integer("SELECT shardman.drain_node(1)")?;
    eventually("a move has failed", BOUND, || {
        let rows = stage.session.rows(&format!(
            "SELECT FROM shardman.cmd_log WHERE id > {drain} AND cmd_type = 'move' AND status = 'failed'"
        ))?;
        Ok((!rows.is_empty()).then_some(()))
    })?;
    refuse(false)?;
    jobs::succeeded(&stage.cluster, drain)?;
    ensure!((stage.node_of(0)?, stage.node_of(1)?) == (2, 2));
    let planned = || stage.cluster.ctl(&["rebalance", "--dry-run", &connstr]);
    let plan = planned()?;
    ensure!(plan.as_array().is_some_and(|moves| moves.len() == 1), "{plan}");
    ensure!(stage.node_of(0)? == stage.node_of(1)?, "looking at the plan has moved something");
    stage.cluster.ctl(&["rebalance", "--watch", &connstr])?;
    ensure!(stage.node_of(0)? != stage.node_of(1)?);
    ensure!(planned()? == serde_json::json!([]));
    stage.check()
}

#[test]
fn values_of_every_kind_arrive_as_they_were() -> anyhow::Result<()> {
    // Settings that print values in other ways, or not whole.
    let stage = Stage::set(&[
        "intervalstyle=sql_standard",
        "bytea_output=escape",
        "extra_float_digits=-6",
        "datestyle=German",
    ])?;
    stage.session.run(
        r#"SET shardman.broadcast_ddl = on;
           CREATE SCHEMA kinds;
           CREATE TYPE kinds.mood AS ENUM ('so so', '{fine}');
           CREATE TYPE kinds.pair AS (a integer, "B" text);
           CREATE DOMAIN kinds.few AS integer CHECK (VALUE < 10);
           RESET shardman.broadcast_ddl;
           CREATE TABLE "All Kinds" (gone integer, id bigint PRIMARY KEY, "T t" text, n numeric, f double precision,
               b bytea, s timestamptz, i interval, a text[], j jsonb, m kinds.mood[], p kinds.pair, w kinds.few,
               r int8range, g text GENERATED ALWAYS AS (upper("T t")) STORED)
               WITH (distributed_by = 'id', colocate_with = 'item');
           ALTER TABLE "All Kinds" DROP COLUMN gone;
           ALTER TABLE "All Kinds" ADD COLUMN late text DEFAULT 'as ever'"#,
    )?;
    stage.session.run(
        r#"INSERT INTO "All Kinds" (id, "T t", n, f, b, s, i, a, j, m, p, w, r)
           SELECT k, E'a\tb\nc\\d\r' || k, 'NaN', 1 / (k + 0.3)::float8, '\x00ff5c27', '2001-02-03 04:05:06.789+01',
                  '1 mon -2 days 03:04:05.6', ARRAY['\N', NULL, '', '"x,y"'], '{"k": [1, null]}', '{"so so","{fine}"}',
                  ROW(k, E'p\\')::kinds.pair, k % 10, int8range(k, k + 5)
           FROM generate_series(1, 40) AS k;
           INSERT INTO "All Kinds" (id, "T t", b) SELECT k, '', decode(repeat(md5(k::text), 4000), 'hex') FROM generate_series(41, 60) AS k;
           INSERT INTO "All Kinds" (id, late) SELECT k, NULL FROM generate_series(61, 80) AS k;
           INSERT INTO "All Kinds" (id, "T t") SELECT k, E'\\N\\.' FROM generate_series(81, 90) AS k"#,
    )?;
    // The same without a key: rows are found by all that is in them.
    let columns = r#"id, "T t", n, f, b, s, i, a, j, m, p, w, r, late"#;
    stage.session.run(&format!(
        r#"CREATE TABLE bare (LIKE "All Kinds" INCLUDING GENERATED) WITH (distributed_by = 'id', colocate_with = 'item');
           INSERT INTO bare ({columns}) SELECT {columns} FROM "All Kinds"; INSERT INTO bare ({columns}) SELECT {columns} FROM bare"#
    ))?;
    let digest = |node: u16| {
        stage.cluster.session(node)?.value(
            r#"SET extra_float_digits = 3;
               SELECT (SELECT count(*) || md5(string_agg(t::text, ' ' ORDER BY id)) FROM "All Kinds" AS t)
                   || (SELECT count(*) || md5(string_agg(t::text, ' ' ORDER BY t::text)) FROM bare AS t)"#,
        )
    };
    let mut before = digest(1)?;
    ensure!(before.starts_with("90"), "{before}");
    for partition in 0..2 {
        // Changes that come after the copy, also of rows with long values that stay.
        let (reader, _) = stage.transaction("SELECT count(*) FROM item")?;
        let job = stage.moves(partition)?;
        jobs::says(&stage.cluster, job, "the switch waits for locks")?;
        for table in [r#""All Kinds""#, "bare"] {
            stage.session.run(&format!(
                r#"UPDATE {table} SET n = id, "T t" = 'new ' || id WHERE id % 3 = 0;
                   UPDATE {table} SET b = b || '\x01' WHERE id % 7 = {partition};
                   DELETE FROM {table} WHERE id % 20 = {partition}"#
            ))?;
        }
        let now = digest(1)?;
        ensure!(now != before, "nothing has changed");
        before = now;
        reader.run("COMMIT")?;
        jobs::succeeded(&stage.cluster, job)?;
        for node in 1..=2 {
            ensure!(digest(node)? == before, "node {node} sees other values");
        }
    }
    stage.check()
}

/// A node drops what is left of moves by itself, too, and may be at it when the driver comes.
#[test]
fn a_move_succeeds_though_its_publication_is_dropped_at_its_end() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    let source = stage.node_of(0)?;
    let (reader, _) = stage.transaction("SELECT count(*) FROM item")?;
    let job = stage.moves(0)?;
    jobs::says(&stage.cluster, job, "the switch waits")?;
    let admin = || stage.cluster.superuser(u16::try_from(source)?);
    let (other, watcher) = (admin()?, admin()?);
    let pid = other.integer("BEGIN; SELECT pg_backend_pid()")?;
    let name = other.value("SELECT pubname FROM pg_publication")?;
    other.run(&format!("COMMENT ON PUBLICATION {name} IS 'locked'"))?;
    reader.run("COMMIT")?;
    eventually("the driver wants to drop it", BOUND, || {
        let waiting = watcher.integer(&format!(
            "SELECT count(*) FROM pg_stat_activity WHERE {pid} = ANY (pg_blocking_pids(pid)) AND query ~ 'move_work'"
        ))?;
        Ok((waiting > 0).then_some(()))
    })?;
    other.run(&format!("DROP PUBLICATION {name}; COMMIT"))?;
    jobs::succeeded(&stage.cluster, job)?;
    ensure!(stage.node_of(0)? != source, "it has not moved");
    stage.check()
}

#[test]
fn rows_move_that_a_check_which_is_not_valid_would_refuse() -> anyhow::Result<()> {
    let stage = Stage::on(TestCluster::with_unusual_defaults(2)?)?;
    stage.session.run("ALTER TABLE item ADD CONSTRAINT small CHECK (v < 5) NOT VALID")?;
    for partition in [0, 1] {
        jobs::succeeded(&stage.cluster, stage.moves(partition)?)?;
    }
    stage.session.run("SELECT shardman.undistribute_table('item')")?;
    stage.session.run("SELECT shardman.distribute_table('item', 'id', 3)")?;
    stage.session.run("ALTER TABLE item SET (num_parts = 2)")?;
    for statement in
        ["ALTER TABLE item VALIDATE CONSTRAINT small", "INSERT INTO item VALUES (0, 5)"]
    {
        ensure!(stage.session.failure(statement)?.code().code() == "23514", "{statement}");
    }
    stage.session.run("ALTER TABLE item DROP CONSTRAINT small")?;
    stage.check()
}

#[test]
fn the_switch_of_a_table_with_ranges_waits_for_a_cascade() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    session.run(
        "CREATE TABLE r (id int PRIMARY KEY) WITH (replicated); INSERT INTO r VALUES (1);
         CREATE TABLE t (id int, at int, r int REFERENCES r ON DELETE CASCADE, PRIMARY KEY (id, at))
             WITH (distributed_by = 'id', num_parts = 2, partition_by = 'at', partition_bounds = '{{0,10}}');
         INSERT INTO t SELECT generate_series(1, 10), 1, 1",
    )?;
    admin.run("ALTER SYSTEM SET shardman.move_lock_timeout = '30s'")?;
    admin.run("SELECT pg_reload_conf()")?;
    let reader = cluster.session(1)?;
    reader.run("BEGIN; LOCK t IN ACCESS SHARE MODE")?;
    let job = admin
        .integer("SELECT shardman.move_part(part_name, 2) FROM shardman.parts WHERE node_id = 1")?;
    let far = cluster.superuser(2)?;
    let holds = |node: &Session, sql: &str| {
        eventually(sql, BOUND, || Ok((node.value(sql)? == "t").then_some(())))
    };
    holds(&far, "SELECT is_indexed FROM shardman.move")?;
    let deleter = session.value("SELECT pg_backend_pid()")?;
    session.run("BEGIN; DELETE FROM r WHERE id = 1")?;
    reader.run("COMMIT")?;
    holds(
        &admin,
        &format!("SELECT bool_or({deleter} = ANY (pg_blocking_pids(pid))) FROM pg_stat_activity"),
    )?;
    session.run("COMMIT")?;
    assert_eq!(admin.value(&format!("SELECT shardman.wait_cmd({job})"))?, "success");
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 0);
    Ok(())
}

#[test]
fn a_writer_survives_the_removal_of_a_publication_that_it_has_listed() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    let (admin, writer) = (&stage.admin, stage.cluster.session(1)?);
    let launcher = pause_worker(admin, "job launcher")?;
    admin.run(&admin.value(LEFT_PUBLICATION)?)?;
    let pid = writer.value("SELECT pg_backend_pid()")?;
    // PostgreSQL opens this catalog after it has listed the table's publications, and before it reads them.
    admin.run("BEGIN; LOCK pg_publication_namespace")?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(move || writer.run("UPDATE item SET v = v"));
        until(admin, &format!("pg_blocking_pids({pid}) <> '{{}}'"))?;
        let paused = regress::PausedProcess::stop(&pid)?;
        admin.run("ROLLBACK")?;
        drop(launcher);
        until(admin, "count(*) = 0 FROM pg_publication_rel")?;
        drop(paused);
        writing.join().expect("no panic")
    })?;
    until(admin, "count(*) = 0 FROM pg_publication")
}

#[test]
fn a_table_without_a_key_loses_its_replica_identity_with_its_last_replica() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    admin.run("SELECT shardman.set_replevel('t', 1)")?;
    until(&admin, "count(*) = 2 FROM shardman.cmd_log WHERE status = 'success'")?;
    let full =
        "FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace AND relreplident = 'f'";
    assert_eq!(admin.integer(&format!("SELECT count(*) {full}"))?, 1);
    admin.run("SELECT shardman.set_replevel('t', 0)")?;
    until(&admin, &format!("count(*) = 0 {full}"))?;
    until(&admin, "count(*) = 0 FROM shardman.leftovers()")
}

#[test]
fn a_table_that_loses_its_key_while_a_replica_is_built_can_be_updated() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    stage.session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 1);
         INSERT INTO t VALUES (1, 1)",
    )?;
    let published = regress::Failpoint::arm(&stage.cluster, "move-CatchUp")?;
    stage.admin.run("SELECT shardman.set_replevel('t', 1)")?;
    let driver = published.reached()?;
    stage.session.run("ALTER TABLE t DROP CONSTRAINT t_pkey")?;
    stage.session.run("UPDATE t SET v = 2")?;
    assert_eq!(
        stage.admin.integer("SELECT count(*) FROM shardman.leftovers()")?,
        0,
        "the job still runs"
    );
    drop(driver);
    until(&stage.admin, "count(*) = 1 FROM shardman.replicas WHERE in_sync")?;
    let node = stage.admin.integer("SELECT node_id FROM shardman.replicas")?;
    let name =
        stage.admin.value("SELECT part_name FROM shardman.parts WHERE rel = 't'::regclass")?;
    let replica = stage.cluster.superuser(u16::try_from(node)?)?;
    assert_eq!(replica.integer(&format!("SELECT v FROM shardman_replica.{name}"))?, 2);
    Ok(())
}

#[test]
fn a_move_does_not_reuse_the_publication_of_a_restarted_build() -> anyhow::Result<()> {
    let stage = Stage::set(&[])?;
    let launcher = pause_worker(&stage.admin, "job launcher")?;
    stage.admin.run(&format!("{} WITH (publish = '')", stage.admin.value(LEFT_PUBLICATION)?))?;
    let copied = regress::Failpoint::arm(&stage.cluster, "move-CatchUp")?;
    let job = stage.moves(i64::from(stage.node_of(0)? != 1))?;
    drop(launcher);
    let driver = copied.reached()?;
    stage.session.run("UPDATE item SET v = 0")?;
    drop(driver);
    jobs::succeeded(&stage.cluster, job)?;
    assert_eq!(stage.session.integer("SELECT max(v) FROM item")?, 0);
    stage.check()
}
