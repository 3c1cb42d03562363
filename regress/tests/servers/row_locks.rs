//! Which rows of other nodes are locked: those that count, until the commit can be seen.

use std::time::Duration;

use anyhow::Context;
use regress::{Session, TestCluster, db_error, eventually};

const BOUND: Duration = Duration::from_secs(30);

#[test]
fn row_locks_on_other_nodes_outlast_the_local_commit() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 20) g",
    )?;
    let key = |node: u16| {
        let id = cluster.member_id(node)?;
        session.integer(&format!(
            "SELECT min(g) FROM generate_series(1, 20) g JOIN shardman.parts p
             ON p.rel = 't'::regclass AND satisfies_hash_partition('t'::regclass, 2, p.pnum, g)
             WHERE p.node_id = {id}"
        ))
    };
    let (here, there) = (key(1)?, key(2)?);
    // A session that has the lock on the one row may change the other; a commit that waits
    // for a standby which is not there is not seen yet.
    let other = cluster.session(1)?;
    let superuser = cluster.superuser(1)?;
    superuser.run("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")?;
    superuser.run("SELECT pg_reload_conf()")?;
    eventually("the setting is in force", BOUND, || {
        Ok((cluster.session(1)?.value("SHOW synchronous_standby_names")? == "nobody").then_some(()))
    })?;
    // Commits wait only when the checkpointer has read the setting, as it does before a checkpoint.
    superuser.run("CHECKPOINT")?;
    let pid = session.integer("SELECT pg_backend_pid()")?;
    session.run(&format!(
        "BEGIN; SELECT v FROM t WHERE id = {there} FOR UPDATE; UPDATE t SET v = 1 WHERE id = {here}"
    ))?;
    std::thread::scope(|scope| {
        let commit = scope.spawn(|| session.run("COMMIT"));
        eventually("the commit waits", BOUND, || {
            let waits = other.integer(&format!(
                "SELECT count(*) FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'SyncRep'"
            ))?;
            Ok((waits == 1).then_some(()))
        })?;
        assert_eq!(other.integer(&format!("SELECT v FROM t WHERE id = {here}"))?, 0);
        let locked = cluster.session(2)?;
        let error =
            locked.failure(&format!("SELECT v FROM t WHERE id = {there} FOR UPDATE NOWAIT"))?;
        assert_eq!(error.code().code(), "55P03", "{error}");
        other.run(&format!("SELECT pg_cancel_backend({pid})"))?;
        commit.join().expect("no panic")?;
        assert_eq!(other.integer(&format!("SELECT v FROM t WHERE id = {here}"))?, 1);
        // Answered, so it is free.
        locked.run(&format!("SELECT v FROM t WHERE id = {there} FOR UPDATE NOWAIT"))
    })
}

const TAKE: &str = "WITH next AS (SELECT id FROM job WHERE state = 'new' ORDER BY id LIMIT 1
         FOR UPDATE SKIP LOCKED)
     UPDATE job SET state = 'done', taken = taken + 1 FROM next WHERE job.id = next.id
     RETURNING job.id";

fn taken(session: &Session) -> anyhow::Result<Option<i64>> {
    let rows = session.rows(TAKE)?;
    Ok(rows.first().and_then(|row| row[0].as_ref()).map(|id| id.parse()).transpose()?)
}

#[test]
fn workers_of_a_queue_are_not_in_each_others_way() -> anyhow::Result<()> {
    const JOBS: i64 = 60;
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE job (id int PRIMARY KEY, state text DEFAULT 'new', taken int DEFAULT 0)
         WITH (distributed_by = 'id', num_parts = 12)",
    )?;
    session.run(&format!("INSERT INTO job SELECT i FROM generate_series(1, {JOBS}) i"))?;
    let workers: Vec<Session> =
        [1, 2, 3, 1].iter().map(|node| cluster.session(*node)).collect::<Result<_, _>>()?;
    // All at once, each with its transaction open.
    for (worker, expected) in workers.iter().zip(1..) {
        worker.run("SET lock_timeout = '30s'; BEGIN")?;
        assert_eq!(taken(worker)?, Some(expected));
    }
    // A session that wants others, or all but those, is not in their way either.
    session.run("SET lock_timeout = '30s'")?;
    session.run("UPDATE job SET taken = 0 FROM (VALUES (20), (30)) v(id) WHERE v.id = job.id")?;
    session
        .run("UPDATE job SET taken = 0 WHERE id IN (SELECT id FROM job WHERE id > 10 LIMIT 40)")?;
    let blocked = session.failure("SELECT id FROM job ORDER BY id LIMIT 1 FOR UPDATE NOWAIT")?;
    assert_eq!(blocked.code().code(), "55P03", "{blocked}");
    let free =
        session.integer("SELECT count(*) FROM (SELECT FROM job FOR UPDATE SKIP LOCKED) x")?;
    assert_eq!(free, JOBS - 4);
    workers.iter().try_for_each(|worker| worker.run("COMMIT"))?;
    // Each job is done once.
    std::thread::scope(|scope| {
        let work = |worker: Session| -> anyhow::Result<()> {
            while taken(&worker)?.is_some() {}
            Ok(())
        };
        let threads: Vec<_> = workers.into_iter().map(|w| scope.spawn(move || work(w))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    let done = "SELECT count(*) FROM job WHERE state = 'done' AND taken = 1";
    assert_eq!(session.integer(done)?, JOBS);
    Ok(())
}

fn ids(session: &Session, sql: &str) -> anyhow::Result<Vec<i64>> {
    let rows = session.rows(sql)?;
    let ids = rows.iter().filter_map(|row| row[0].as_ref());
    Ok(ids.map(|id| id.parse()).collect::<Result<_, _>>()?)
}

#[test]
fn the_first_free_rows_of_all_nodes_are_locked_in_order() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (first, second) = (cluster.session(1)?, cluster.session(2)?);
    first.run(
        "CREATE TABLE job (id int PRIMARY KEY, due int) WITH (distributed_by = 'id', num_parts = 9);
         INSERT INTO job SELECT i, 100 - i FROM generate_series(1, 99) i;
         CREATE TEMP TABLE late AS SELECT i AS id, i * 2 AS due FROM generate_series(40, 59) i",
    )?;
    for session in [&first, &second] {
        session.run("SET lock_timeout = '30s'; BEGIN")?;
    }
    let take = |count: &str| {
        format!(
            "SELECT id FROM job WHERE id <> 98 ORDER BY due LIMIT {count} FOR UPDATE SKIP LOCKED"
        )
    };
    let held = ids(&first, &take("30"))?;
    assert_eq!(held, std::iter::once(99).chain((69..98).rev()).collect::<Vec<i64>>());
    // More are locked than are looked at first.
    assert_eq!(ids(&second, &take("3"))?, [68, 67, 66]);
    assert_eq!(ids(&second, &take("0"))?, [0i64; 0]);
    second.run("SAVEPOINT s")?;
    assert_eq!(second.failure(&take("-1"))?.code().code(), "2201W");
    second.run("ROLLBACK TO s")?;
    second.run(
        "PREPARE take (int) AS SELECT id FROM job ORDER BY due LIMIT $1 FOR UPDATE SKIP LOCKED",
    )?;
    assert_eq!(ids(&second, "EXECUTE take(2)")?, [98, 68]);
    let all = ids(&second, &take("NULL"))?;
    assert_eq!((all.len(), all.first(), all.last()), (68, Some(&68), Some(&1)));
    second.run("ROLLBACK")?;
    // Rows of this session's own, and of a sub-select, say which rows are changed.
    first
        .run("UPDATE job SET due = late.due FROM late WHERE late.id = job.id AND late.due < 90")?;
    assert_eq!(first.integer("SELECT count(*) FROM job WHERE due = id * 2")?, 5);
    let gone = ids(
        &first,
        "DELETE FROM job WHERE id IN (SELECT id FROM job ORDER BY due DESC LIMIT 2 FOR UPDATE)
         RETURNING id",
    )?;
    assert_eq!(gone.len(), 2);
    assert_eq!(first.integer("SELECT max(due) FROM job")?, 97);
    first.run("COMMIT")?;
    assert_eq!(second.integer("SELECT count(*) FROM job")?, 97);
    Ok(())
}

/// The SQLSTATE with which a statement fails, under a short lock timeout; `None` if it succeeds.
fn kept_out(session: &Session, sql: &str) -> anyhow::Result<Option<String>> {
    session.run("BEGIN; SET LOCAL lock_timeout = '100ms'")?;
    let outcome = session.run(sql);
    session.run("ROLLBACK")?;
    match outcome {
        Ok(()) => Ok(None),
        Err(error) => {
            db_error(&error).map(|it| Some(it.code().code().to_owned())).context(sql.to_owned())
        }
    }
}

#[test]
fn locks_on_replicated_rows_and_on_views_hold_on_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let waits = Some("55P03".to_owned());
    one.run(
        "CREATE TABLE product (id int PRIMARY KEY) WITH (replicated); INSERT INTO product VALUES (1), (2);
         CREATE TABLE sale (id int, product int REFERENCES product) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    // Rows 1 and 3 are on different nodes.
    let sell = |product| [1, 3].map(|id| format!("INSERT INTO sale VALUES ({id}, {product})"));
    for (locking, expected) in [
        ("SELECT FROM product WHERE id = 1 FOR UPDATE", &waits),
        (
            "SELECT count(*) FROM (SELECT FROM product WHERE id < 2 FOR UPDATE SKIP LOCKED) AS s",
            &waits,
        ),
        (
            "WITH s AS (SELECT id FROM product WHERE id < 2 FOR UPDATE) SELECT (SELECT id FROM s)",
            &waits,
        ),
        ("SELECT FROM product WHERE id = 1 FOR NO KEY UPDATE", &None),
    ] {
        one.run(&format!("BEGIN; {locking}"))?;
        for (locked, free) in sell(1).iter().zip(sell(2)) {
            assert_eq!(&kept_out(&two, locked)?, expected, "{locking}: {locked}");
            two.run("BEGIN")?;
            two.run(&free).with_context(|| format!("beside {locking}"))?;
            two.run("ROLLBACK")?;
        }
        one.run("COMMIT")?;
    }

    // Parts that could be read first and sent to the nodes.
    let locked = "(SELECT id FROM product ORDER BY id LIMIT 1 FOR UPDATE)";
    for locking in [
        format!(
            "MERGE INTO sale USING {locked} AS s ON sale.id = s.id WHEN NOT MATCHED THEN INSERT VALUES (s.id, NULL)"
        ),
        format!(
            "SELECT FROM sale JOIN (SELECT * FROM {locked} AS p WHERE NOT EXISTS (SELECT FROM sale WHERE id = p.id + 50)) AS s USING (id)"
        ),
    ] {
        one.run(&format!("BEGIN; {locking}"))?;
        assert_eq!(
            kept_out(&two, "SELECT FROM product WHERE id = 1 FOR SHARE")?,
            waits,
            "{locking}"
        );
        one.run("ROLLBACK")?;
    }

    one.run("CREATE VIEW inner_view AS SELECT sale.id FROM sale, product; CREATE VIEW outer_view AS TABLE inner_view")?;
    // The view's owner has the rights on the tables.
    cluster.superuser(1)?.run("SET shardman.broadcast_ddl = on; CREATE ROLE clerk LOGIN")?;
    let clerk = cluster.session_as("clerk", 1)?;
    assert_eq!(kept_out(&clerk, "LOCK outer_view")?.as_deref(), Some("42501"));
    one.run("GRANT UPDATE ON outer_view TO clerk")?;
    clerk.run("BEGIN; LOCK outer_view")?;
    for statement in sell(1).iter().map(String::as_str).chain(["TABLE product"]) {
        assert_eq!(kept_out(&two, statement)?, waits, "{statement}");
    }
    Ok(())
}
