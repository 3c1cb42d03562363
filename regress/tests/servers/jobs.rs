//! Jobs: they end on all nodes or on none, whoever is killed or changes his mind.

use std::time::Duration;

use regress::{Session, TestCluster, eventually, schemas_are_equal};

use crate::twins::are_refused;
use crate::waiting::until;

const BOUND: Duration = Duration::from_secs(60);

/// Three nodes with a table `t` of 6 partitions, and a role `other` without rights.
struct Stage {
    cluster: TestCluster,
    nodes: Vec<Session>,
    admins: Vec<Session>,
}

impl Stage {
    fn set() -> anyhow::Result<Self> {
        let cluster = TestCluster::with_unusual_defaults(3)?;
        let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
        let admins = (1..=3).map(|node| cluster.superuser(node)).collect::<Result<Vec<_>, _>>()?;
        admins[0].run("SET shardman.broadcast_ddl = on; CREATE ROLE other LOGIN; RESET shardman.broadcast_ddl")?;
        nodes[0].run(
            "CREATE TABLE t (id integer, b integer, s text) WITH (distributed_by = 'id', num_parts = 6);
             INSERT INTO t SELECT i, i / 2, 's' || i FROM generate_series(1, 300) AS i",
        )?;
        Ok(Stage { cluster, nodes, admins })
    }

    /// The last job's row, which must be the same on all nodes.
    fn last(&self) -> anyhow::Result<String> {
        let row = "SELECT id || ' ' || cmd_type || ' ' || status || ' ' || message
                   FROM shardman.cmd_log ORDER BY id DESC LIMIT 1";
        eventually("all nodes show the same", BOUND, || {
            let shown =
                self.nodes.iter().map(|node| node.value(row)).collect::<Result<Vec<_>, _>>()?;
            Ok(shown.iter().all(|it| *it == shown[0]).then(|| shown[0].clone()))
        })
    }

    /// Every node has the same schema, `count` indexes of leaves, and none of
    /// them half-made.
    fn is_clean(&self, count: i64) -> anyhow::Result<()> {
        let mut leaves = 0;
        let mut digests = Vec::new();
        for node in &self.admins {
            let invalid = node.value(
                "SELECT count(*) FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid
                 WHERE NOT indisvalid OR NOT indisready
                    OR (c.relnamespace = 'shardman_data'::regnamespace AND NOT c.relispartition)",
            )?;
            anyhow::ensure!(invalid == "0", "{invalid} half-made indexes");
            leaves += node.integer(
                "SELECT count(*) FROM pg_class
                 WHERE relkind = 'i' AND relnamespace = 'shardman_data'::regnamespace",
            )?;
            digests.push(node.value("SELECT shardman.schema_digest()")?);
        }
        anyhow::ensure!(leaves == count, "{leaves} indexes of leaves");
        anyhow::ensure!(digests.iter().all(|digest| *digest == digests[0]));
        Ok(())
    }

    /// A transaction on node `at` that an index build must wait for.
    fn obstacle(&self, at: u16) -> anyhow::Result<Session> {
        let session = self.cluster.session(at)?;
        session.run("BEGIN; UPDATE t SET s = s || '!'")?;
        Ok(session)
    }
}

fn wait(session: &Session, id: i64) -> anyhow::Result<String> {
    session.value(&format!("SELECT shardman.wait_cmd({id})"))
}

#[test]
fn an_index_is_built_concurrently_everywhere_or_nowhere() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let [one, two, _] = &stage.nodes[..] else { anyhow::bail!("three sessions") };

    // From any node, as the owner.
    let admin = &stage.admins[1];
    admin.run("SET ROLE app")?;
    admin.run("CREATE INDEX CONCURRENTLY t_b ON t (b, lower(s)) WHERE b > 3")?;
    admin.run("RESET ROLE")?;
    assert_eq!(stage.last()?, "1 create_index success ");
    stage.is_clean(6)?;
    let options = one
        .value("SELECT string_agg(opt, ' ' ORDER BY id) FROM shardman.cmd_opts WHERE cmd_id = 1")?;
    assert!(options.contains("t_b USING btree (b, lower(s)) WHERE (b > 3)"), "{options}");

    // Mistakes are found before there is a job.
    for (sql, code) in [
        ("CREATE INDEX CONCURRENTLY ON t (nothing)", "42703"),
        ("CREATE INDEX CONCURRENTLY t_b ON t (s)", "42P07"),
        ("CREATE UNIQUE INDEX CONCURRENTLY ON t (b)", "0A000"),
        ("SELECT 1; CREATE INDEX CONCURRENTLY ON t (s)", "25001"),
        ("BEGIN; CREATE INDEX CONCURRENTLY ON t (s)", "25001"),
    ] {
        assert_eq!(two.failure(sql)?.code().code(), code, "{sql}");
        two.run("ROLLBACK")?;
    }
    let other = stage.cluster.session_as("other", 2)?;
    assert_eq!(other.failure("CREATE INDEX CONCURRENTLY ON t (s)")?.code().code(), "42501");
    two.run("CREATE INDEX CONCURRENTLY IF NOT EXISTS t_b ON t (s)")?;
    assert_eq!(stage.last()?, "1 create_index success ");

    // Two rows in the way of a unique index.
    one.run("INSERT INTO t VALUES (7, 1, 's'), (7, 1, 's')")?;
    let failure = one.failure("CREATE UNIQUE INDEX CONCURRENTLY t_id ON t (id)")?;
    assert_eq!(failure.code().code(), "23505", "{failure}");
    assert!(stage.last()?.starts_with("2 create_index failed"));
    stage.is_clean(6)?;
    one.run("DELETE FROM t WHERE id = 7")?;
    one.run("SELECT shardman.resume_cmd(2)")?;
    assert_eq!(wait(two, 2)?, "success");
    stage.is_clean(12)?;
    assert_eq!(two.failure("SELECT shardman.resume_cmd(2)")?.code().code(), "55000");
    assert_eq!(two.failure("SELECT shardman.cancel_cmd(77)")?.code().code(), "42704");

    // The others of the family.
    let files = "SELECT string_agg(relfilenode::text, ' ' ORDER BY relname) FROM pg_class
                 WHERE relkind = 'i' AND relnamespace = 'shardman_data'::regnamespace";
    let before = stage.nodes[2].value(files)?;
    one.run("REINDEX INDEX CONCURRENTLY t_b")?;
    let after = stage.nodes[2].value(files)?;
    assert_ne!(before, after);
    two.run("REINDEX (CONCURRENTLY) TABLE t")?;
    assert_ne!(after, stage.nodes[2].value(files)?);
    stage.is_clean(12)?;
    two.run("DROP INDEX CONCURRENTLY t_b")?;
    stage.is_clean(6)?;
    one.run("CREATE INDEX t_b ON t (b)")?;

    // A statement that is canceled takes its job with it.
    let obstacle = stage.obstacle(3)?;
    one.run("SET statement_timeout = '3s'")?;
    let failure = one.failure("CREATE INDEX CONCURRENTLY t_s ON t (s)")?;
    assert_eq!(failure.code().code(), "57014");
    one.run("RESET statement_timeout")?;
    // Cleaning up must wait for it, too.
    obstacle.run("COMMIT")?;
    assert_eq!(wait(one, 6)?, "canceled");
    stage.is_clean(12)?;
    Ok(())
}

#[test]
fn a_canceled_reindex_leaves_no_index_of_a_toast_table() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let (one, admin) = (&stage.nodes[0], &stage.admins[2]);
    one.run("CREATE INDEX ON t (b)")?;
    let obstacle = stage.obstacle(3)?;
    let reindexing = stage.cluster.session(1)?;
    let asked = std::thread::spawn(move || reindexing.run("REINDEX TABLE CONCURRENTLY t"));
    until(admin, "count(*) > 0 FROM pg_class WHERE relname ~ '^pg_toast_.*_ccnew'")?;
    one.run("SELECT shardman.cancel_cmd(1)")?;
    until(admin, "count(*) = 0 FROM pg_stat_progress_create_index")?;
    obstacle.run("COMMIT")?;
    assert_eq!(wait(one, 1)?, "canceled");
    assert!(asked.join().expect("no panic").is_err());
    stage.is_clean(6)
}

#[test]
fn a_canceled_reindex_leaves_no_index_of_a_replicated_partition() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let (one, admin) = (&stage.nodes[0], &stage.admins[2]);
    one.run(
        "CREATE TABLE r (id int PRIMARY KEY, s text) PARTITION BY RANGE (id) WITH (replicated);
         CREATE TABLE r_all PARTITION OF r DEFAULT",
    )?;
    for (job, statement) in
        [(1, "REINDEX TABLE CONCURRENTLY r"), (2, "REINDEX INDEX CONCURRENTLY r_pkey")]
    {
        let obstacle = stage.cluster.session(3)?;
        obstacle.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM r")?;
        let reindexing = stage.cluster.session(1)?;
        let asked = std::thread::spawn(move || reindexing.run(statement));
        until(admin, "count(*) > 0 FROM pg_class WHERE relname = 'r_all_pkey_ccnew'")?;
        one.run(&format!("SELECT shardman.cancel_cmd({job})"))?;
        until(admin, "count(*) = 0 FROM pg_stat_progress_create_index")?;
        obstacle.run("COMMIT")?;
        assert_eq!(wait(one, job)?, "canceled");
        assert!(asked.join().expect("no panic").is_err());
        stage.is_clean(0)?;
    }
    Ok(())
}

#[test]
fn a_job_goes_on_when_its_driver_or_a_worker_is_killed() -> anyhow::Result<()> {
    let mut stage = Stage::set()?;
    let obstacle = stage.obstacle(3)?;
    let sql = "CREATE INDEX CONCURRENTLY t_s ON t (s)";
    let driver = stage.cluster.session(1)?;
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let asking = scope.spawn(move || driver.run(sql));
        let building = "SELECT count(*) FROM shardman.cmd_log WHERE status = 'in progress'
                        AND driver = 1 AND progress @> '[{\"node\": 3, \"status\": \"in progress\"}]'";
        eventually("node 3 builds", BOUND, || {
            Ok((stage.nodes[1].integer(building)? == 1).then_some(()))
        })?;

        // Any worker, anywhere.
        for node in &stage.admins {
            node.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'shardman job worker'")?;
        }
        let attempt = "SELECT attempt FROM shardman.cmd_log WHERE driver = 1";
        eventually("it is driven again", BOUND, || {
            Ok((stage.nodes[1].integer(attempt)? == 2).then_some(()))
        })?;
        eventually("node 3 builds again", BOUND, || {
            Ok((stage.nodes[1].integer(building)? == 1).then_some(()))
        })?;

        stage.cluster.on_node("kill", 1)?;
        let taken = "SELECT driver FROM shardman.cmd_log WHERE status = 'in progress'";
        eventually("another node takes it over", BOUND, || {
            Ok((stage.nodes[1].integer(taken)? != 1).then_some(()))
        })?;
        anyhow::ensure!(asking.join().expect("no panic").is_err(), "its server was killed");
        Ok(())
    })?;
    stage.cluster.on_node("start", 1)?;
    // Rolled back if node 1 had part in it; either way it is out of the way.
    drop(obstacle.run("COMMIT"));
    drop(obstacle);
    assert_eq!(wait(&stage.nodes[1], 1)?, "success");
    stage.nodes[0] = eventually("node 1 is back", BOUND, || Ok(Some(stage.cluster.session(1)?)))?;
    stage.admins[0] = stage.cluster.superuser(1)?;
    assert_eq!(stage.last()?, "1 create_index success ");
    stage.is_clean(6)?;

    let in_block = stage.nodes[1].failure("BEGIN; SELECT shardman.wait_cmd(1)")?;
    assert_eq!(in_block.code().code(), "25001");
    stage.nodes[1].run("ROLLBACK")?;

    // Who has no part in it has no say.
    let other = stage.cluster.session_as("other", 2)?;
    assert_eq!(other.failure("SELECT shardman.cancel_cmd(1)")?.code().code(), "42501");
    Ok(())
}

#[test]
fn a_statement_that_waits_for_a_job_is_not_waited_for() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let obstacle = stage.obstacle(1)?;
    let builder = stage.cluster.session(2)?;
    let waiter = stage.cluster.session(1)?;
    waiter.run("SET statement_timeout = '60s'")?;
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let building = scope.spawn(move || builder.run("CREATE INDEX CONCURRENTLY t_s ON t (s)"));
        eventually("the job is known", BOUND, || {
            Ok((stage.nodes[0].integer("SELECT count(*) FROM shardman.cmd_log")? == 1)
                .then_some(()))
        })?;
        // The build sees a snapshot, and waits for it, before the statement waits for the build.
        let snapshot =
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_advisory%'
                        AND wait_event_type = 'Lock'";
        let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'virtualxid' AND NOT granted";
        stage.nodes[0].run("SELECT pg_advisory_lock(1)")?;
        let waiting = scope.spawn(move || {
            waiter.value("SELECT pg_advisory_xact_lock(1)::text || shardman.wait_cmd(1)")
        });
        eventually("it has a snapshot", BOUND, || {
            Ok((stage.nodes[0].integer(snapshot)? == 1).then_some(()))
        })?;
        obstacle.run("COMMIT")?;
        eventually("the build waits for it", BOUND, || {
            Ok((stage.nodes[0].integer(waits)? == 1).then_some(()))
        })?;
        stage.nodes[0].run("SELECT pg_advisory_unlock(1)")?;
        assert_eq!(waiting.join().expect("no panic")?, "success");
        building.join().expect("no panic")
    })?;
    stage.is_clean(6)
}

/// Those that there are, and those that are made later.
fn partitions_lie_there(stage: &Stage) -> anyhow::Result<()> {
    let [one, two, three] = &stage.nodes[..] else { anyhow::bail!("three nodes") };
    let check = |kind: char, expected: i64| -> anyhow::Result<()> {
        let sql = format!(
            "SELECT count(*) FROM pg_class AS c JOIN pg_tablespace AS s ON s.oid = c.reltablespace
             WHERE relnamespace = 'shardman_data'::regnamespace AND relkind = '{kind}' AND spcname = 'ts'"
        );
        for node in &stage.nodes {
            assert_eq!(node.integer(&sql)?, expected, "{kind}");
        }
        schemas_are_equal(&stage.admins)
    };
    one.run(
        "CREATE TABLE spaced (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO spaced SELECT generate_series(1, 100)",
    )?;
    check('r', 0)?;
    two.run("ALTER TABLE spaced SET TABLESPACE ts")?;
    check('r', 2)?;
    three.run("ALTER INDEX spaced_pkey SET TABLESPACE ts")?;
    check('i', 2)?;
    one.run(
        "CREATE TABLE later (id integer) WITH (distributed_by = 'id', num_parts = 3) TABLESPACE ts",
    )?;
    check('r', 3)?;
    assert_eq!(three.integer("SELECT count(*) FROM spaced")?, 100);
    two.run("ALTER TABLE spaced SET TABLESPACE pg_default; DROP TABLE later")?;
    check('r', 0)?;
    two.run("DROP TABLE spaced")?;

    // Copies of a replicated table.
    one.run("CREATE TABLE copied (id integer PRIMARY KEY) WITH (replicated, fillfactor = 70) TABLESPACE ts; INSERT INTO copied VALUES (1)")?;
    let lies = |space: &str| -> anyhow::Result<()> {
        let sql = "SELECT coalesce(spcname, 'default') FROM pg_class AS c LEFT JOIN pg_tablespace AS s ON s.oid = reltablespace
                   WHERE c.oid = 'copied'::regclass";
        for node in &stage.nodes {
            assert_eq!(node.value(sql)?, space);
        }
        schemas_are_equal(&stage.admins)
    };
    lies("ts")?;
    two.run("ALTER TABLE copied SET TABLESPACE pg_default")?;
    lies("default")?;
    three.run("ALTER TABLE copied SET TABLESPACE ts")?;
    lies("ts")?;
    assert_eq!(two.failure("ALTER TABLE copied SET TABLESPACE other")?.code().code(), "0A000");
    two.run("DROP TABLE copied")
}

#[test]
fn a_tablespace_is_made_on_every_node_or_on_none() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let dir = stage.cluster.dir().join("spaces");
    let place = dir.display().to_string();
    let make = |node: &Session, name: &str| {
        node.run(&format!(
            "COPY (SELECT) TO PROGRAM 'cat > /dev/null; mkdir -p -m 700 {place}/{name}'"
        ))
    };
    let spaces = || -> anyhow::Result<i64> {
        let count = "SELECT count(*) FROM pg_tablespace WHERE spcname LIKE 'ts%'";
        stage.nodes.iter().map(|node| node.integer(count)).sum()
    };
    let sql = format!(
        "CREATE TABLESPACE ts LOCATION '{place}/n{{rgid}}/' WITH (global, seq_page_cost = 2)"
    );
    make(&stage.admins[0], "n1")?;
    make(&stage.admins[0], "n2")?;
    // The third has no directory.
    let failure = stage.admins[0].failure(&sql)?;
    assert_eq!(failure.code().code(), "58P01", "{failure}");
    assert_eq!(spaces()?, 0);
    make(&stage.admins[0], "n3")?;
    stage.admins[1].run(&sql)?;
    assert_eq!(spaces()?, 3);
    assert_eq!(stage.admins[2].failure(&sql)?.code().code(), "42710");
    assert_eq!(spaces()?, 3, "what another job has made stays");
    // It stays the same on every node, under its name.
    stage.admins[2].run("ALTER TABLESPACE ts SET (random_page_cost = 3)")?;
    let options = "SELECT array_to_string(spcoptions, ' ') FROM pg_tablespace WHERE spcname = 'ts'";
    for node in &stage.nodes {
        assert_eq!(node.value(options)?, "seq_page_cost=2 random_page_cost=3");
    }
    let rename = stage.admins[0].failure("ALTER TABLESPACE ts RENAME TO ts2")?;
    assert_eq!(rename.code().code(), "2BP01", "{rename}");
    stage.admins[0].run(
        "SET shardman.broadcast_ddl = on; GRANT CREATE ON TABLESPACE ts TO app; RESET shardman.broadcast_ddl",
    )?;
    partitions_lie_there(&stage)?;
    stage.admins[0].run("DROP TABLESPACE ts")?;
    assert_eq!(spaces()?, 0);
    Ok(())
}

#[test]
fn an_index_is_built_concurrently_after_a_schema_change_that_was_open() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (changer, builder) = (cluster.session(1)?, cluster.session(1)?);
    changer.run(
        "CREATE TABLE changed (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE built (id int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    changer.run("BEGIN; CREATE INDEX ON changed (id)")?;
    let building =
        std::thread::spawn(move || builder.run("CREATE INDEX CONCURRENTLY by_id ON built (id)"));
    let waits = eventually("the build waits", Duration::from_secs(30), || {
        Ok((changer.integer("SELECT count(*) FROM pg_locks WHERE NOT granted")? > 0).then_some(()))
    });
    changer.run("COMMIT")?;
    waits?;
    building.join().expect("the builder does not panic")?;
    assert_eq!(
        cluster.session(2)?.integer("SELECT count(*) FROM pg_class WHERE relname = 'by_id'")?,
        1
    );
    Ok(())
}

#[test]
fn jobs_for_all_nodes_wait_for_one_that_is_down() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    let place = cluster.dir().join("space").display().to_string();
    admin.run(&format!(
        "COPY (SELECT) TO PROGRAM 'cat > /dev/null; mkdir -m 700 {place}1 {place}2 {place}3'"
    ))?;
    admin.run("CREATE TABLE r (id int PRIMARY KEY, v int) WITH (replicated)")?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    let mut jobs = Vec::new();
    for sql in [
        format!("CREATE TABLESPACE ts LOCATION '{place}{{rgid}}'"),
        "CREATE UNIQUE INDEX CONCURRENTLY i ON r (v)".into(),
    ] {
        let session = cluster.superuser(1)?;
        jobs.push(std::thread::spawn(move || session.run(&sql)));
    }
    until(&admin, "count(*) = 2 FROM pg_index WHERE indrelid = 'r'::regclass AND indisvalid")?;
    cluster.on_node("start", 3)?;
    jobs.into_iter().try_for_each(|job| job.join().expect("no panic"))?;
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    let has_both =
        "SELECT count(*) FROM pg_tablespace, pg_class WHERE spcname = 'ts' AND relname = 'i'";
    assert_eq!(cluster.superuser(3)?.integer(has_both)?, 1);

    // A node that joins does not get the tablespace, nor the right to drop it.
    cluster.dev(&["add"])?;
    are_refused(&cluster.session(4)?, &[("DROP TABLESPACE ts", "42501")])
}

#[test]
fn a_concurrent_index_brings_the_objects_that_it_needs() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let session = &stage.nodes[1];
    session.run(
        "CREATE FUNCTION twice(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 * 2';
         CREATE FUNCTION thrice(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 * 3';
         CREATE COLLATION bytes FROM \"C\"; ALTER TABLE t ADD PRIMARY KEY (id)",
    )?;
    session.run("CREATE INDEX CONCURRENTLY ON t (twice(b), s COLLATE bytes)")?;
    session.run("CREATE UNIQUE INDEX CONCURRENTLY ON t (thrice(id))")?;
    for node in &stage.nodes {
        let valid = "SELECT count(*) FROM pg_index WHERE indrelid = 't'::regclass AND indisvalid";
        assert_eq!(node.value(valid)?, "3");
    }
    Ok(())
}
