//! Tables whose changes are carried by a log: what one node writes every node
//! reads, who is second is told so, and what is decided comes about.

use std::thread;
use std::time::Duration;

use regress::{Moment, ODD_COLUMN, ODD_TABLE, Session, TestCluster, eventually};

use crate::twins::are_refused;
use crate::waiting::{code_of, pause_worker};

const BOUND: Duration = Duration::from_secs(30);
const SERIALIZATION_FAILURE: &str = "40001";

fn nodes(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    (1..=3).map(|node| cluster.session(node)).collect()
}

fn all_see(nodes: &[Session], sql: &str, wanted: &str) -> anyhow::Result<()> {
    for (at, node) in nodes.iter().enumerate() {
        assert_eq!(node.value(sql)?, wanted, "{sql} on node {}", at + 1);
    }
    Ok(())
}

const ROWS: &str = "SELECT coalesce(string_agg(t::text, ' ' ORDER BY id), '') FROM t";

#[test]
fn what_is_written_on_one_node_is_read_on_every_node_at_once() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let nodes = nodes(&cluster)?;
    let [one, two, three] = &nodes[..] else { unreachable!() };
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    one.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v text, u integer UNIQUE)
             WITH (replicated, log = 'events')",
    )?;
    // What is appended is what was computed, not how.
    one.run("INSERT INTO t SELECT i, random()::text, i FROM generate_series(1, 3) AS i")?;
    let rows = one.value(ROWS)?;
    all_see(&nodes, ROWS, &rows)?;
    two.run(
        "UPDATE t SET v = id; DELETE FROM t WHERE id = 2;
         INSERT INTO t VALUES (3, 'x', 9) ON CONFLICT (id) DO UPDATE SET v = 'y', u = 9",
    )?;
    all_see(&nodes, ROWS, "(1,1,1) (3,y,9)")?;

    // Savepoints, and statements that write nothing.
    three.run(
        "BEGIN; INSERT INTO t VALUES (4, 'a', 4); SAVEPOINT s; DELETE FROM t;
         ROLLBACK TO s; UPDATE t SET v = 'b' WHERE id = 4; DELETE FROM t WHERE id = 99; COMMIT",
    )?;
    all_see(&nodes, ROWS, "(1,1,1) (3,y,9) (4,b,4)")?;
    two.run("BEGIN; INSERT INTO t VALUES (5, 'gone', 5); ROLLBACK")?;
    let entries = "SELECT last_position FROM shardman.logs WHERE name = 'events'";
    assert_eq!(one.integer(entries)?, 3);

    // TRUNCATE and the rows behind it are one entry; COPY reads it.
    one.run("BEGIN; TRUNCATE t; INSERT INTO t VALUES (7, 'c', 7); COMMIT")?;
    all_see(&nodes, ROWS, "(7,c,7)")?;

    // A transaction that did more comes about with all of it, or not at all.
    two.run("CREATE TABLE s (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6)")?;
    two.run("CREATE TABLE own (id integer)")?;
    two.run(
        "BEGIN; INSERT INTO t VALUES (8, 'd', 8); INSERT INTO own VALUES (1);
         INSERT INTO s SELECT generate_series(1, 20); COMMIT",
    )?;
    all_see(&nodes, ROWS, "(7,c,7) (8,d,8)")?;
    all_see(&nodes, "SELECT count(*) FROM s", "20")?;
    two.run("BEGIN; INSERT INTO t VALUES (9, 'e', 9); INSERT INTO own VALUES (1)")?;
    two.failure("INSERT INTO s VALUES (1)")?;
    two.run("ROLLBACK")?;
    all_see(&nodes, ROWS, "(7,c,7) (8,d,8)")?;
    let entry = two.value("SELECT shardman.read_log('events', 5)->>'state'")?;
    assert_eq!(entry, "committed");

    // A filled table; then it is a local one again.
    three.run(
        "CREATE TABLE f (id integer PRIMARY KEY, v text);
         INSERT INTO f SELECT i, repeat('x', 1000) FROM generate_series(1, 5000) AS i;
         SELECT shardman.replicate_table('events', 'f')",
    )?;
    all_see(&nodes, "SELECT count(*) FROM f", "5000")?;
    one.run("UPDATE f SET v = '' WHERE id = 1")?;
    all_see(&nodes, "SELECT count(*) FROM f WHERE v = ''", "1")?;
    // More than one proposal carries, and more than an entry does.
    three.run("UPDATE f SET v = v || 'y' WHERE id <= 2000")?;
    all_see(&nodes, "SELECT count(*) FROM f WHERE length(v) = 1001", "1999")?;
    let large = one.failure("UPDATE f SET v = repeat(v, 4)")?;
    assert_eq!(large.code().code(), "54000");

    // The definition changes between rows.
    one.run("ALTER TABLE t ADD COLUMN w integer; INSERT INTO t VALUES (10, 'f', 10, 1)")?;
    all_see(&nodes, ROWS, "(7,c,7,) (8,d,8,) (10,f,10,1)")?;
    three.run("BEGIN; ALTER TABLE t DROP COLUMN v; UPDATE t SET w = 2; COMMIT")?;
    all_see(&nodes, ROWS, "(7,7,2) (8,8,2) (10,10,2)")?;
    two.run("SELECT shardman.unreplicate_table('f')")?;
    assert_eq!(two.integer("SELECT count(*) FROM f")?, 5000);
    assert_eq!(one.failure("SELECT count(*) FROM f")?.code().code(), "42P01");

    // Rows without a key: those that are alike are as many everywhere.
    one.run("CREATE TABLE k (v integer) WITH (replicated, log = 'events')")?;
    one.run("INSERT INTO k SELECT i % 3 FROM generate_series(1, 9) AS i")?;
    let alike = "SELECT coalesce(string_agg(v::text, '' ORDER BY v), '') FROM k";
    two.run("DELETE FROM k WHERE ctid = (SELECT min(ctid) FROM k WHERE v = 1)")?;
    all_see(&nodes, alike, "00011222")?;
    three
        .run("BEGIN; UPDATE k SET v = v + 1 WHERE v < 2; UPDATE k SET v = 7 WHERE v = 2; COMMIT")?;
    all_see(&nodes, alike, "11177777")?;
    // Who takes away a row like another's comes second; who only brings some does not.
    let takes = "DELETE FROM k WHERE ctid = (SELECT min(ctid) FROM k WHERE v = 1)";
    one.run(&format!("BEGIN; {takes}"))?;
    two.run("BEGIN; INSERT INTO k VALUES (1)")?;
    three.run("INSERT INTO k VALUES (1), (1)")?;
    two.run("COMMIT")?;
    one.run("COMMIT")?;
    all_see(&nodes, alike, "1111177777")?;
    one.run(&format!("BEGIN; {takes}"))?;
    two.run("DELETE FROM k WHERE ctid = (SELECT max(ctid) FROM k WHERE v = 1)")?;
    assert_eq!(one.failure("COMMIT")?.code().code(), "40001");
    all_see(&nodes, alike, "111177777")?;
    one.run("ALTER TABLE k ADD COLUMN w integer; UPDATE k SET w = 5 WHERE v = 1; TRUNCATE k")?;
    all_see(&nodes, alike, "")?;
    two.run("DROP TABLE k")?;

    // Constraints that hold at the end of a transaction, not before.
    one.run(&format!(
        "CREATE TABLE {ODD_TABLE} (id integer PRIMARY KEY, {ODD_COLUMN} integer UNIQUE DEFERRABLE)
             WITH (replicated, log = 'events');
         INSERT INTO {ODD_TABLE} VALUES (1, 1), (2, 2);
         BEGIN; SET CONSTRAINTS ALL DEFERRED;
         UPDATE {ODD_TABLE} SET {ODD_COLUMN} = 2 WHERE id = 1;
         UPDATE {ODD_TABLE} SET {ODD_COLUMN} = 1 WHERE id = 2; COMMIT"
    ))?;
    let swapped = format!("SELECT string_agg(d::text, ' ' ORDER BY id) FROM {ODD_TABLE} AS d");
    all_see(&nodes, &swapped, "(1,2) (2,1)")?;
    // A log can be removed by the transaction that drops its tables.
    cluster
        .superuser(1)?
        .run(&format!("DROP TABLE t, {ODD_TABLE}; SELECT shardman.remove_log('events')"))?;
    assert_eq!(one.integer("SELECT count(*) FROM shardman.logs")?, 0);
    Ok(())
}

#[test]
fn who_is_second_is_told_so_and_nobody_waits_for_a_row_that_is_decided() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    let [one, two, three] = &nodes[..] else { unreachable!() };
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE t (id integer PRIMARY KEY, n integer, u integer UNIQUE)
             WITH (replicated, log = 'l');
         INSERT INTO t SELECT i, 0, i FROM generate_series(1, 9) AS i",
    )?;
    all_see(&nodes, "SELECT count(*) FROM t", "9")?;

    // Two nodes write one row. The second holds it when the first is decided.
    let is_applied = |at: &Session| {
        let sql = "SELECT (SELECT max(position) FROM shardman.row_log_applied)
                          = (SELECT last_position FROM shardman.logs)";
        eventually("the entry is applied", BOUND, || Ok((at.value(sql)? == "t").then_some(())))
    };
    two.run("BEGIN; UPDATE t SET n = 2 WHERE id = 1")?;
    one.run("UPDATE t SET n = 1 WHERE id = 1")?;
    let watcher = cluster.session(2)?;
    // It idles in its transaction, which ends its session.
    is_applied(&watcher)?;
    assert!(two.run("COMMIT").is_err());
    all_see(&[watcher, cluster.session(3)?], "SELECT n FROM t WHERE id = 1", "1")?;

    // One that is at work gets an error.
    let busy = cluster.session(3)?;
    busy.run("BEGIN; UPDATE t SET n = 3 WHERE id = 2")?;
    thread::scope(|scope| {
        let waits = scope.spawn(|| busy.failure("SELECT pg_sleep(60)"));
        eventually("the statement runs", BOUND, || {
            Ok(three.rows("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")?.pop())
        })?;
        one.run("UPDATE t SET n = 1 WHERE id = 2")?;
        let error = waits.join().expect("no panic")?;
        assert_eq!(error.code().code(), SERIALIZATION_FAILURE, "{}", error.message());
        anyhow::Ok(())
    })?;

    // Keys of all unique indexes count, whatever the rows; so does what was locked.
    let (a, b) = (cluster.session(1)?, cluster.session(2)?);
    let optimistic = "SET shardman.consistency_model TO 'optimistic'";
    a.run(optimistic)?;
    b.run(optimistic)?;
    let race = |first: &str, second: &str| -> anyhow::Result<String> {
        is_applied(&a)?;
        is_applied(&b)?;
        a.run("BEGIN")?;
        a.run(first)?;
        b.run("BEGIN")?;
        b.run(second)?;
        // Not applied on the node of the second, as if it were far away.
        let paused = pause_worker(&cluster.superuser(2)?, "log worker")?;
        a.run("COMMIT")?;
        let outcome = match b.run("COMMIT") {
            Ok(()) => "committed".to_owned(),
            Err(error) => {
                let code = regress::db_error(&error).map(|db| db.code().code().to_owned());
                code.unwrap_or_default()
            }
        };
        paused.resume();
        Ok(outcome)
    };
    let conflict = SERIALIZATION_FAILURE;
    assert_eq!(
        race("UPDATE t SET n = 5 WHERE id = 3", "UPDATE t SET n = 6 WHERE id = 3")?,
        conflict
    );
    assert_eq!(
        race("UPDATE t SET u = 50 WHERE id = 3", "UPDATE t SET u = 50 WHERE id = 4")?,
        conflict
    );
    assert_eq!(
        race("INSERT INTO t VALUES (20, 0, 60)", "INSERT INTO t VALUES (20, 0, 61)")?,
        conflict
    );
    assert_eq!(race("INSERT INTO t VALUES (22, 0, 70)", "TRUNCATE t")?, conflict);
    let locks = "SELECT * FROM t WHERE id = 5 FOR UPDATE; UPDATE t SET n = 9 WHERE id = 6";
    assert_eq!(race("UPDATE t SET n = 1 WHERE id = 5", locks)?, conflict);
    all_see(&nodes[2..], "SELECT count(*) FROM t", "11")?;

    // What refers to a row and what takes it away do not come together.
    one.run(
        "CREATE TABLE c (id integer PRIMARY KEY, t integer REFERENCES t ON DELETE CASCADE)
             WITH (replicated, log = 'l')",
    )?;
    assert_eq!(race("DELETE FROM t WHERE id = 7", "INSERT INTO c VALUES (1, 7)")?, conflict);
    assert_eq!(race("INSERT INTO c VALUES (2, 8)", "DELETE FROM t WHERE id = 8")?, conflict);
    // Others may refer to the row, too, and change what is not referred to.
    a.run("BEGIN; INSERT INTO c VALUES (3, 9)")?;
    b.run("BEGIN; INSERT INTO c VALUES (4, 9)")?;
    three.run("UPDATE t SET n = 8 WHERE id = 9")?;
    a.run("COMMIT")?;
    b.run("COMMIT")?;
    let refers = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM c";
    // The first one of node 2 was ended above.
    let two = &cluster.session(2)?;
    let seeing = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    all_see(&seeing, refers, "2 3 4")?;
    assert_eq!(two.failure("INSERT INTO c VALUES (5, 999)")?.code().code(), "23503");
    two.run("DELETE FROM t WHERE id = 9; INSERT INTO t VALUES (9, 0, 9)")?;
    all_see(&seeing, refers, "2")?;

    // A snapshot that was fixed before is no snapshot of now.
    three.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    one.run("UPDATE t SET n = 100 WHERE id = 9")?;
    assert_eq!(three.failure("SELECT * FROM t")?.code().code(), conflict);
    three.run("ROLLBACK")?;
    three.run("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
    assert_eq!(three.integer("SELECT n FROM t WHERE id = 9")?, 100);
    one.run("UPDATE t SET n = 101 WHERE id = 9")?;
    assert_eq!(three.integer("SELECT n FROM t WHERE id = 9")?, 100);
    three.run("COMMIT")?;

    // Refused, with a reason.
    for (sql, code) in [
        ("CREATE TABLE x (id int PRIMARY KEY) WITH (replicated, log = 'none')", "42704"),
        ("CREATE TABLE x (id int PRIMARY KEY REFERENCES t) WITH (replicated)", "0A000"),
        ("CREATE TABLE x (id int PRIMARY KEY REFERENCES t) WITH (distributed_by = 'id')", "0A000"),
        (
            "CREATE TABLE x (id bigint PRIMARY KEY REFERENCES t) WITH (replicated, log = 'l')",
            "0A000",
        ),
        ("ALTER TABLE t ADD COLUMN r float DEFAULT random()", "0A000"),
        ("BEGIN; UPDATE t SET n = 1; ALTER TABLE t DROP COLUMN n", "55006"),
        ("BEGIN; UPDATE t SET n = 1; PREPARE TRANSACTION 'p'", "0A000"),
    ] {
        let error = one.failure(sql)?;
        assert_eq!(error.code().code(), code, "{sql}: {}", error.message());
        one.run("ROLLBACK")?;
    }
    are_refused(
        &cluster.superuser(1)?,
        &[("SELECT shardman.add_log('l')", "42710"), ("SELECT shardman.remove_log('l')", "2BP01")],
    )
}

#[test]
fn a_majority_is_enough_and_a_node_that_was_away_catches_up() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run("CREATE TABLE t (id integer PRIMARY KEY, v text) WITH (replicated, log = 'l')")?;
    one.run("INSERT INTO t VALUES (0, 'begun')")?;
    assert_eq!(cluster.session(3)?.integer("SELECT count(*) FROM t")?, 1);
    cluster.on_node("kill", 3)?;
    let two = cluster.session(2)?;
    let written = |session: &Session, id: u32| {
        eventually("a majority has a leader", BOUND, || {
            session.run(&format!("INSERT INTO t VALUES ({id}, 'x') ON CONFLICT DO NOTHING"))?;
            Ok(Some(()))
        })
    };
    for id in 1..=20 {
        written(if id % 2 == 0 { &one } else { &two }, id)?;
    }
    assert_eq!(one.integer("SELECT count(*) FROM t")?, 21);

    // What one node killed while it was acknowledged must be there again.
    cluster.on_node("kill", 2)?;
    let refused = one.failure("SELECT count(*) FROM t")?;
    assert_eq!(refused.code().code(), "57P03", "{}", refused.message());
    assert_eq!(one.failure("INSERT INTO t VALUES (99)")?.code().code(), "57P03");
    one.run("SET shardman.consistency_model TO 'optimistic'")?;
    assert_eq!(one.integer("SELECT count(*) FROM t")?, 21);
    one.run("RESET shardman.consistency_model")?;

    cluster.on_node("start", 2)?;
    cluster.on_node("start", 3)?;
    for node in 2..=3 {
        let session = eventually("the node is back", BOUND, || cluster.session(node).map(Some))?;
        eventually("the node reads what was written", BOUND, || {
            Ok((session.integer("SELECT count(*) FROM t")? == 21).then_some(()))
        })?;
    }
    written(&cluster.session(3)?, 100)?;
    assert_eq!(one.integer("SELECT count(*) FROM t")?, 22);
    Ok(())
}

#[test]
fn a_node_catches_up_with_entries_from_before_and_after_a_schema_change() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run("CREATE TABLE t (id integer PRIMARY KEY) WITH (replicated, log = 'l')")?;
    let has_state = |state: &str| {
        eventually(&format!("node 3 is {state}"), BOUND, || {
            Ok((one.value("SELECT state FROM shardman.nodes WHERE id = 3")? == state).then_some(()))
        })
    };
    cluster.on_node("kill", 3)?;
    has_state("down")?;
    one.run("INSERT INTO t VALUES (1)")?;
    one.run("ALTER TABLE t ADD COLUMN n integer")?;
    one.run("INSERT INTO t VALUES (2, 20)")?;
    cluster.on_node("start", 3)?;
    has_state("active")?;
    let rows = "SELECT string_agg(t::text, ' ' ORDER BY id) FROM t";
    assert_eq!(cluster.session(3)?.value(rows)?, "(1,) (2,20)");
    Ok(())
}

#[test]
fn an_ordinary_table_cannot_reference_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (id int PRIMARY KEY) WITH (replicated, log = 'l'); CREATE TABLE own (t int)")?;
    session
        .run("CREATE TABLE logged (t int PRIMARY KEY REFERENCES t) WITH (replicated, log = 'l')")?;
    are_refused(
        &session,
        &[
            ("CREATE TABLE other (t int REFERENCES t)", "0A000"),
            ("ALTER TABLE own ADD FOREIGN KEY (t) REFERENCES t", "0A000"),
            ("SELECT shardman.unreplicate_table('logged')", "0A000"),
        ],
    )
}

#[test]
fn of_two_writers_that_have_locked_a_row_on_different_nodes_one_commits() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE room (id int PRIMARY KEY, n int) WITH (replicated, log = 'l');
         CREATE TABLE booking (id int) WITH (distributed_by = 'id', num_parts = 3)",
    )?;
    one.run("INSERT INTO room VALUES (1, 0)")?;
    let book = |lock: &str| {
        format!("SELECT FROM room FOR {lock}; INSERT INTO booking VALUES (1), (2), (3)")
    };
    for (first, second) in
        [(book("UPDATE"), book("UPDATE")), (book("SHARE"), "UPDATE room SET n = 1".to_owned())]
    {
        one.run(&format!("BEGIN; {first}"))?;
        two.run(&format!("BEGIN; {second}"))?;
        one.run("COMMIT")?;
        are_refused(&two, &[("COMMIT", SERIALIZATION_FAILURE)])?;
        all_see(&nodes(&cluster)?, "SELECT count(*) || ' ' || max(n) FROM booking, room", "3 0")?;
        one.run("DELETE FROM booking")?;
    }
    // A transaction that writes nothing appends nothing.
    let entries = "SELECT last_position FROM shardman.logs";
    let before = one.integer(entries)?;
    one.run("SELECT FROM room FOR UPDATE")?;
    assert_eq!(one.integer(entries)?, before);
    Ok(())
}

#[test]
fn a_foreign_key_between_tables_of_a_log_can_be_dropped() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let nodes = nodes(&cluster)?;
    for drop in [
        "ALTER TABLE c DROP CONSTRAINT c_p_fkey",
        "ALTER TABLE c DROP COLUMN p",
        "DROP TABLE c",
        "DROP TABLE p CASCADE",
    ] {
        nodes[0].run("CREATE TABLE p (id int PRIMARY KEY) WITH (replicated, log = 'l')")?;
        nodes[0].run(
            "CREATE TABLE c (id int PRIMARY KEY, p int REFERENCES p) WITH (replicated, log = 'l')",
        )?;
        nodes[1].run("INSERT INTO p VALUES (1); INSERT INTO c VALUES (1, 1)")?;
        nodes[0].run(drop)?;
        let left = if drop.contains("CASCADE") { "c" } else { "p" };
        nodes[2].run(&format!("DELETE FROM {left}"))?;
        all_see(&nodes, &format!("SELECT count(*) FROM {left}"), "0")?;
        nodes[0].run("DROP TABLE IF EXISTS p, c")?;
    }
    Ok(())
}

#[test]
fn a_log_that_a_function_has_stopped_goes_on_when_that_is_corrected() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    one.run(
        "SET shardman.broadcast_ddl = on; CREATE SCHEMA shop; SET search_path = shop;
         CREATE FUNCTION helper(text) RETURNS text IMMUTABLE RETURN lower($1);
         CREATE FUNCTION norm(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN helper($1); END';
         CREATE TABLE t (v text PRIMARY KEY, n text GENERATED ALWAYS AS (norm(v)) STORED) WITH (replicated, log = 'events');
         CREATE INDEX ON t (norm(v))",
    )?;
    one.run("INSERT INTO t VALUES ('A')")?;
    assert_eq!(two.value("SELECT n FROM shop.t")?, "a");
    // The helper is found in the table's schema only.
    one.run("ALTER TABLE t SET SCHEMA public")?;
    one.run("UPDATE public.t SET v = 'B'")?;
    eventually("the log says why it stands", BOUND, || {
        Ok(one.value("SELECT last_error FROM shardman.logs")?.contains("helper").then_some(()))
    })?;
    one.run("ALTER FUNCTION norm SET search_path = shop")?;
    assert_eq!(two.value("SELECT n FROM t")?, "b");
    Ok(())
}

#[test]
fn a_repair_waits_for_entries_that_its_node_has_not_applied() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (nodes, repairer) = (nodes(&cluster)?, cluster.session(1)?);
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    nodes[0].run("CREATE TABLE t (id int PRIMARY KEY, v int) WITH (replicated, log = 'events')")?;
    nodes[0].run("INSERT INTO t VALUES (1, 0)")?;
    let admin = cluster.superuser(1)?;
    let paused = pause_worker(&admin, "log worker")?;
    nodes[1].run("INSERT INTO t VALUES (2, 0)")?;
    repairer.run("SET statement_timeout = '1s'")?;
    let repair = "SELECT shardman.repair_replicated('t')";
    are_refused(
        &repairer,
        &[(repair, "57014"), ("SELECT shardman.check_replicated('t')", "57014")],
    )?;
    drop(paused);
    assert_eq!(nodes[0].integer(repair)?, 0);
    nodes[2].run("INSERT INTO t VALUES (3, 0)")?;
    all_see(&nodes, ROWS, "(1,0) (2,0) (3,0)")?;
    are_refused(&nodes[0], &[(&format!("BEGIN READ ONLY; {repair}"), "25006")])
}

#[test]
fn a_stable_function_reads_no_rows_that_were_outdated_when_its_statement_began()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (writer, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    admin.run("SELECT shardman.add_log('events')")?;
    cluster.session(2)?.run(
        "CREATE TABLE t (v int PRIMARY KEY) WITH (replicated, log = 'events');
         CREATE FUNCTION latest() RETURNS int STABLE LANGUAGE sql AS 'SELECT max(v) FROM t'",
    )?;
    admin.run("INSERT INTO t VALUES (1)")?;
    let waiting = |query: &'static str| {
        admin.run("SELECT pg_advisory_lock(1)")?;
        let reader = cluster.session(2)?;
        let read = thread::spawn(move || reader.value(query));
        eventually("the reader waits", BOUND, || {
            Ok(admin.rows("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory'")?.pop())
        })?;
        anyhow::Ok(|| admin.run("SELECT pg_advisory_unlock(1)").and(read.join().expect("no panic")))
    };
    let paused = pause_worker(&admin, "log worker")?;
    writer.run("INSERT INTO t VALUES (2)")?;
    let finish = waiting("SELECT concat(pg_advisory_xact_lock(1), latest())")?;
    drop(paused);
    let error = finish().expect_err("the snapshot lacks an acknowledged row");
    assert_eq!(regress::db_error(&error).map(|it| it.code().code()), Some(SERIALIZATION_FAILURE));

    let finish = waiting("SELECT concat(latest(), pg_advisory_xact_lock(1), latest())")?;
    writer.run("INSERT INTO t VALUES (3)")?;
    assert_eq!(finish()?, "22");
    Ok(())
}

#[test]
fn a_unique_value_passes_between_rows_of_overlapping_writes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    nodes[0].run(
        "CREATE TABLE history (u int) WITH (replicated, log = 'events');
         CREATE FUNCTION pass_on() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             IF tg_op = 'DELETE' THEN
                 INSERT INTO t VALUES (9, old.u);
             ELSE
                 UPDATE t SET u = old.u WHERE id = 1;
                 UPDATE t SET u = 1 WHERE id = 2;
             END IF;
             INSERT INTO history VALUES (old.u);
             RETURN NULL;
         END $$",
    )?;
    for keys in [
        "ALTER TABLE t ADD PRIMARY KEY (id), ADD UNIQUE (u)",
        "ALTER TABLE t ADD PRIMARY KEY (id), ADD EXCLUDE (u WITH =)",
        "CREATE UNIQUE INDEX ON t (abs(u)) WHERE u > 1",
    ] {
        nodes[0].run(&format!(
            "CREATE TABLE t (id int, u int) WITH (replicated, log = 'events'); {keys};
             CREATE TRIGGER pass_on AFTER UPDATE OR DELETE ON t FOR EACH ROW
                 WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION pass_on()"
        ))?;
        nodes[0].run("INSERT INTO t VALUES (1, 1), (2, 2)")?;
        nodes[1].run("UPDATE t SET u = 5 WHERE id = 2")?;
        all_see(&nodes, ROWS, "(1,2) (2,1)")?;
        nodes[2].run("DELETE FROM t WHERE id = 1")?;
        all_see(&nodes, ROWS, "(2,1) (9,2)")?;
        nodes[0].run("DROP TABLE t")?;
    }
    all_see(&nodes, "SELECT count(*) FROM history", "6")
}

#[test]
fn rows_that_a_trigger_writes_after_truncate_reach_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    nodes[0].run(
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (replicated, log = 'events');
         CREATE FUNCTION refill() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO t VALUES (0, 1); RETURN NULL; END';
         CREATE TRIGGER \" refill\" AFTER TRUNCATE ON t EXECUTE FUNCTION refill()",
    )?;
    nodes[0].run("INSERT INTO t VALUES (1, 1)")?;
    nodes[0].run("TRUNCATE t")?;
    all_see(&nodes, ROWS, "(0,1)")
}

#[test]
fn a_row_that_is_referenced_while_its_deletion_runs_stays() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let (deleter, holder, reader) = (cluster.session(1)?, cluster.session(1)?, cluster.session(1)?);
    holder.run(
        "CREATE TABLE parent (id int PRIMARY KEY) WITH (replicated, log = 'l'); CREATE TABLE gate ();
         CREATE TABLE child (id int PRIMARY KEY REFERENCES parent) WITH (replicated, log = 'l');
         CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM gate; RETURN NULL; END';
         CREATE TRIGGER pass AFTER DELETE ON parent FOR EACH ROW EXECUTE FUNCTION pass()",
    )?;
    holder.run("INSERT INTO parent VALUES (1)")?;
    holder.run("BEGIN; LOCK gate")?;
    let deletion = thread::spawn(move || deleter.failure("DELETE FROM parent"));
    eventually("the key is checked", BOUND, || {
        let waiting =
            "SELECT count(*) FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted";
        Ok((reader.integer(waiting)? == 1).then_some(()))
    })?;
    cluster.session(2)?.run("INSERT INTO child VALUES (1)")?;
    assert_eq!(reader.integer("TABLE child")?, 1);
    holder.run("COMMIT")?;
    assert_eq!(deletion.join().expect("no panic")?.code().code(), SERIALIZATION_FAILURE);
    assert_eq!(reader.integer("TABLE parent")?, 1);
    Ok(())
}

#[test]
fn an_earlier_change_of_a_table_permits_no_other_after_its_rows_were_written() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (id int PRIMARY KEY, v int) WITH (replicated, log = 'l')")?;
    let load = "ALTER TABLE t ADD w int; INSERT INTO t VALUES (1, 10, 0), (2, 20, 0)";
    for change in ["ALTER TABLE t DROP v", "UPDATE t SET w = v; CREATE UNIQUE INDEX ON t (w)"] {
        are_refused(&session, &[(&format!("{load}; {change}"), "55006")])?;
    }
    session.run(&format!("{load}; ALTER TABLE t ADD UNIQUE (v); CREATE INDEX ON t (w)"))?;
    assert_eq!(cluster.session(2)?.integer("SELECT sum(v + w) FROM t")?, 30);
    Ok(())
}

#[test]
fn a_reference_conflicts_with_a_change_of_any_unique_key_of_its_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(2)?);
    admin.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE parent (id int PRIMARY KEY, code int UNIQUE) WITH (replicated, log = 'l');
         CREATE TABLE child (id int PRIMARY KEY REFERENCES parent) WITH (replicated, log = 'l')",
    )?;
    one.run("INSERT INTO parent VALUES (1, 1)")?;
    two.run("BEGIN; INSERT INTO child VALUES (1)")?;
    let _paused = pause_worker(&admin, "log worker")?;
    one.run("UPDATE parent SET code = 2")?;
    are_refused(&two, &[("COMMIT", SERIALIZATION_FAILURE)])
}

#[test]
fn serializable_transactions_of_two_nodes_have_no_write_skew() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.superuser(1)?, cluster.session(2)?);
    one.run("SELECT shardman.add_log('l'), shardman.add_log('m')")?;
    for (table, log) in [("ann", "l"), ("bob", "l"), ("cy", "m")] {
        two.run(&format!("CREATE TABLE {table} (n int) WITH (replicated, log = '{log}')"))?;
    }
    let mut committed = Vec::new();
    for (read, other) in [
        ("TABLE cy", "cy"),
        ("SAVEPOINT s; TABLE bob; ROLLBACK TO s", "bob"),
        ("COPY bob TO '/dev/null'", "bob"),
    ] {
        [&one, &two].iter().try_for_each(|it| it.run("SELECT FROM ann, cy"))?;
        one.run(&format!(
            "BEGIN ISOLATION LEVEL SERIALIZABLE; {read}; INSERT INTO ann VALUES (1)"
        ))?;
        two.run(&format!(
            "BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE ann; INSERT INTO {other} VALUES (1); COMMIT"
        ))?;
        if code_of(&one.run("COMMIT")) != Some(SERIALIZATION_FAILURE) {
            committed.push(read);
        }
    }
    assert_eq!(committed, [""; 0]);
    Ok(())
}

#[test]
fn a_statements_snapshot_of_the_cluster_includes_the_logs() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let (one, two, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(2)?);
    admin.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE l (id int) WITH (replicated, log = 'l');
         CREATE TABLE s (id int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    one.run("INSERT INTO l VALUES (0)")?;
    two.run("TABLE l; SET shardman.global_statement_snapshot = on")?;
    let paused = pause_worker(&admin, "log worker")?;
    let closing = cluster.proxy(1).stop_at("shardman.gate", Moment::Request);
    let reader = thread::spawn(move || {
        two.value("SELECT (SELECT count(*) FROM l) || ' ' || count(*) FROM s")
    });
    closing.wait(BOUND)?;
    one.run("INSERT INTO l VALUES (1); INSERT INTO s VALUES (1)")?;
    let opening = cluster.proxy(1).stop_at("shardman.gate TO 'open'", Moment::Request);
    closing.release();
    opening.wait(BOUND)?;
    drop((opening, paused));
    assert_eq!(reader.join().expect("no panic")?, "2 1");
    Ok(())
}

#[test]
fn a_name_that_other_nodes_could_not_read_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run("CREATE TABLE t (f regproc, o regoper[]) WITH (replicated, log = 'l')")?;
    one.run("INSERT INTO t VALUES ('now')")?;
    are_refused(
        &one,
        &[
            ("INSERT INTO t VALUES ('abs(int)'::regprocedure)", "42725"),
            ("UPDATE t SET o = ARRAY['+(int,int)'::regoperator]", "42725"),
        ],
    )?;
    assert_eq!(cluster.session(2)?.value("SELECT t::text FROM t")?, "(now,)");
    Ok(())
}

#[test]
fn a_log_goes_on_with_the_compression_that_a_key_needs() -> anyhow::Result<()> {
    if !regress::pg_config("--configure")?.to_string_lossy().contains("--with-lz4") {
        return Ok(());
    }
    let cluster = TestCluster::up(2)?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    admin.run("SELECT shardman.add_log('l')")?;
    one.run("CREATE TABLE t (v text PRIMARY KEY) WITH (replicated, log = 'l')")?;
    one.run("SET default_toast_compression = lz4; INSERT INTO t VALUES (repeat('a', 400000))")?;
    eventually("the log shows why it stands", BOUND, || {
        Ok(admin
            .value("SELECT l::text FROM shardman.logs AS l")?
            .contains("index row")
            .then_some(()))
    })?;
    admin.run("ALTER SYSTEM SET default_toast_compression = lz4")?;
    admin.run("SELECT pg_reload_conf()")?;
    let length = eventually("the log is applied", BOUND, || {
        cluster.session(2)?.integer("SELECT length(v) FROM t").map(Some)
    })?;
    assert_eq!(length, 400_000);
    Ok(())
}

#[test]
fn a_table_takes_rows_after_its_change_was_rolled_back_to_a_savepoint() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    let create = |name| format!("CREATE TABLE {name} (n int) WITH (replicated, log = 'l')");
    one.run(&format!("{}; {}", create("t"), create("other")))?;
    let undone = "SAVEPOINT s; ALTER TABLE t ADD x int; ROLLBACK TO s";
    let failed = "DO 'BEGIN ALTER TABLE t ADD n int; EXCEPTION WHEN duplicate_column THEN END'";
    for work in [
        format!("{failed}; ALTER TABLE other ADD a int"),
        format!("ALTER TABLE other ADD b int; {undone}"),
        format!("{undone}; INSERT INTO t VALUES (100)"),
        undone.to_owned(),
    ] {
        one.run(&format!("BEGIN; {work}; COMMIT"))?;
        one.run("INSERT INTO t VALUES (1)")?;
        two.run("INSERT INTO t VALUES (10)")?;
    }
    assert_eq!(two.integer("SELECT sum(n) FROM t")?, 144);
    one.run(&format!(
        "BEGIN; ALTER TABLE other ADD c int; SAVEPOINT s; {}; ALTER TABLE late ADD x int; ROLLBACK TO s; COMMIT",
        create("late")
    ))?;
    one.run(&create("late"))?;
    one.run("INSERT INTO late VALUES (1)")?;
    assert_eq!(two.integer("SELECT n FROM late")?, 1);
    Ok(())
}

#[test]
fn a_table_whose_drop_is_rolled_back_keeps_its_log() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let admin = cluster.superuser(1)?;
    let create =
        "SELECT shardman.add_log('l'); CREATE TABLE t (n int) WITH (replicated, log = 'l')";
    let remove = "DROP TABLE t; SELECT shardman.remove_log('l')";
    admin.run(create)?;
    for work in [
        format!("{remove}; {create}"),
        format!("BEGIN; {remove}; ROLLBACK"),
        format!("BEGIN; SAVEPOINT s; {remove}; ROLLBACK TO s; ALTER TABLE t ADD x int; COMMIT"),
    ] {
        admin.run(&work)?;
        admin.run("INSERT INTO t VALUES (1)")?;
    }
    // This COMMIT fails on the other node, after the log has gone.
    admin.run("CREATE TABLE s (id int UNIQUE INITIALLY DEFERRED) WITH (distributed_by = 'id', num_parts = 2)")?;
    let key = regress::key_on_node(&cluster, "s", 2)?;
    are_refused(&admin, &[(&format!("INSERT INTO s VALUES ({key}), ({key}); {remove}"), "23505")])?;
    admin.run("SELECT shardman.unreplicate_table('t')")?;
    assert_eq!(admin.integer("SELECT sum(n) FROM t")?, 3);
    Ok(())
}
