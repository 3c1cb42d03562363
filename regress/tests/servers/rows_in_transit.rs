//! Rows keep their values on the way to a replica or to a partition's new node.

use std::time::Duration;

use anyhow::ensure;
use regress::{Failpoint, ODD_COLUMN, ODD_TABLE, Session, Shape, TestCluster, eventually, jobs};

use crate::operations::lost_disk::{LostDisk, are_equal, have_replicas};
use crate::twins::are_refused;
use crate::waiting::{pause_worker, until};

const BOUND: Duration = Duration::from_secs(100);

fn node_of(session: &Session, table: &str) -> anyhow::Result<u16> {
    let node =
        format!("SELECT node_id FROM shardman.parts WHERE rel = '{table}'::regclass AND pnum = 0");
    Ok(session.integer(&node)?.try_into()?)
}

/// Submits a move of the table's first partition to the next node.
fn start_move(session: &Session, table: &str) -> anyhow::Result<i64> {
    session.integer(&format!(
        "SELECT shardman.move_part(part_name, node_id % (SELECT count(*)::int FROM shardman.nodes) + 1)
         FROM shardman.parts WHERE rel = '{table}'::regclass AND pnum = 0"
    ))
}

/// Moves the only partition of `t` between two nodes, and runs `work` between the copy and the cutover.
fn during_move(
    cluster: &TestCluster,
    work: impl FnOnce(&Session) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let source = node_of(&cluster.session(1)?, "t")?;
    let (session, reader) = (cluster.session(source)?, cluster.session(source)?);
    reader.run("BEGIN; LOCK ONLY t IN ACCESS SHARE MODE")?;
    let job = start_move(&cluster.superuser(source)?, "t")?;
    until(&cluster.session(3 - source)?, "snapshot IS NOT NULL FROM shardman.move")?;
    work(&session)?;
    reader.run("COMMIT")?;
    jobs::succeeded(cluster, job)
}

/// When each replica was made.
fn made(all: &[&Session]) -> anyhow::Result<Vec<String>> {
    let made = "SELECT ARRAY(SELECT made FROM shardman.held_replica ORDER BY group_id, pnum)::text";
    all.iter().map(|session| session.value(made)).collect()
}

/// A table without a key whose rows differ only in NULL and values that print as nothing. The rows
/// that `DELETE_SIMILAR` removes come first in one pair and last in the other.
const SIMILAR: &str = r#"
    CREATE DOMAIN note AS text; CREATE TYPE pair AS (a int, b int);
    CREATE TABLE t (k int, "Nöte's" note, p pair) WITH (distributed_by = 'k', num_parts = 1);
    INSERT INTO t VALUES (1, '', NULL), (1, NULL, NULL), (2, 'x', NULL), (2, 'x', ROW(NULL, NULL)),
                         (3, NULL, NULL), (3, '', NULL), (4, 'x', ROW(NULL, NULL)), (4, 'x', NULL)"#;
const DELETE_SIMILAR: &str =
    r#"DELETE FROM t WHERE "Nöte's" = '' OR "Nöte's" = 'x' AND p::text IS NULL"#;
const SIMILAR_LEFT: &str = r#"(1,,) (2,x,"(,)") (3,,) (4,x,"(,)")"#;

fn rows_of(session: &Session, table: &str) -> anyhow::Result<String> {
    session.value(&format!(
        "SELECT string_agg(x::text, ' ' ORDER BY x::text COLLATE \"C\") FROM {table} AS x"
    ))
}

#[test]
fn a_move_changes_the_right_row_of_a_table_without_a_key() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let session = cluster.session(1)?;
    session.run(SIMILAR)?;
    during_move(&cluster, |source| source.run(DELETE_SIMILAR))?;
    assert_eq!(rows_of(&session, "t")?, SIMILAR_LEFT);
    Ok(())
}

#[test]
fn a_move_finds_rows_by_keys_of_any_type_and_keeps_the_options_of_keys() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TYPE pair AS (a int, b int);
         CREATE TABLE t (k int, p pair, r regclass, v int, PRIMARY KEY (k, p, r) WITH (fillfactor = 70))
             WITH (distributed_by = 'k', num_parts = 1);
         CREATE TABLE {ODD_TABLE} (k int, n int, {ODD_COLUMN} int GENERATED ALWAYS AS (n * 2) STORED, v int,
             PRIMARY KEY (k, {ODD_COLUMN})) WITH (distributed_by = 'k', colocate_with = 't');
         INSERT INTO t VALUES (1, '(1,)', 'pg_class', 0), (1, '(1,2)', 'pg_type', 0), (2, '(,)', 'pg_proc', 0);
         INSERT INTO {ODD_TABLE} (k, n, v) VALUES (1, 1, 0), (1, 2, 0), (1, 3, 0)"
    ))?;
    during_move(&cluster, |source| {
        source.run(&format!(
            "UPDATE t SET v = 1 WHERE (p).b = 2; DELETE FROM t WHERE k = 2;
             UPDATE {ODD_TABLE} SET v = 1 WHERE n = 1; DELETE FROM {ODD_TABLE} WHERE n = 2"
        ))
    })?;
    assert_eq!(rows_of(&session, "t")?, r#"(1,"(1,)",pg_class,0) (1,"(1,2)",pg_type,1)"#);
    assert_eq!(rows_of(&session, ODD_TABLE)?, "(1,1,2,1) (1,3,6,0)");
    let options = "SELECT reloptions::text FROM pg_class WHERE relname ~ '^shard_[0-9]+_t_0_pkey'";
    assert_eq!(cluster.session(node_of(&session, "t")?)?.value(options)?, "{fillfactor=70}");
    Ok(())
}

#[test]
fn rows_move_that_are_older_than_a_constraint_of_their_domain() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE DOMAIN positive AS numeric(4, 1); CREATE DOMAIN code AS char(3); CREATE DOMAIN own_code AS code;
         CREATE TABLE t (k int PRIMARY KEY, p positive CHECK (p < 9), c own_code, v int,
                         twice positive GENERATED ALWAYS AS (k * 2) STORED) WITH (distributed_by = 'k', num_parts = 1);
         CREATE TABLE bare (k int, p positive, c own_code) WITH (distributed_by = 'k', colocate_with = 't');
         INSERT INTO t VALUES (1, -1, 'a', 0), (2, -2, NULL, 0), (3, -3, 'c', 0); INSERT INTO bare SELECT k, p, c FROM t",
    )?;
    session.run("ALTER DOMAIN positive ADD CHECK (VALUE > 0) NOT VALID")?;
    session.run("ALTER DOMAIN code ADD CHECK (VALUE IS NOT NULL) NOT VALID")?;
    during_move(&cluster, |source| {
        source.run(
            "UPDATE t SET v = 1 WHERE k < 3; DELETE FROM bare WHERE k = 3;
             INSERT INTO bare SELECT k + 10, p, c FROM t WHERE k < 3",
        )
    })?;
    let destination = cluster.session(node_of(&session, "t")?)?;
    assert_eq!(
        rows_of(&destination, "t")?,
        r#"(1,-1.0,"a  ",1,2.0) (2,-2.0,,1,4.0) (3,-3.0,"c  ",0,6.0)"#
    );
    assert_eq!(
        rows_of(&destination, "bare")?,
        r#"(1,-1.0,"a  ") (11,-1.0,"a  ") (12,-2.0,) (2,-2.0,)"#
    );
    assert_eq!(destination.failure("UPDATE t SET p = -5")?.code().code(), "23514");
    Ok(())
}

#[test]
fn a_type_keeps_its_values_while_rows_with_it_are_copied() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TYPE plan AS ENUM ('free', 'pro'); CREATE TYPE offer AS (plans plan[], price int);
         CREATE DOMAIN deal AS offer;
         CREATE TABLE t (k int PRIMARY KEY, d deal) WITH (distributed_by = 'k', num_parts = 1);
         INSERT INTO t VALUES (1, '({pro},5)')",
    )?;
    let rename = "ALTER TYPE plan RENAME VALUE 'pro' TO 'legacy'";
    let are_refused = |session: &Session| {
        for statement in [
            rename,
            &format!("SELECT shardman.broadcast_all_sql($${rename}$$)"),
            "ALTER TYPE offer DROP ATTRIBUTE price",
            "ALTER DOMAIN deal ADD CHECK ((VALUE).price > 5) NOT VALID",
        ] {
            let error = session.failure(statement)?;
            ensure!(error.code().code() == "55006", "{statement}: {error:?}");
        }
        Ok(())
    };
    during_move(&cluster, |source| {
        are_refused(source)?;
        source.run("ALTER TYPE plan ADD VALUE 'gold'")
    })?;

    let reader = cluster.session(1)?;
    reader.run("BEGIN; LOCK t IN ACCESS SHARE MODE")?;
    let other = cluster.session(2)?;
    std::thread::scope(|scope| {
        let job = scope.spawn(move || other.run("ALTER TABLE t SET (num_parts = 2)"));
        let refused = until(&session, "count(*) > 1 FROM shardman.sharded_table")
            .and_then(|()| are_refused(&session));
        reader.run("COMMIT")?;
        job.join().expect("the session's thread").and(refused)
    })?;
    session.run(rename)?;
    assert_eq!(cluster.session(2)?.value("SELECT d::text FROM t")?, "({legacy},5)");
    Ok(())
}

#[test]
fn a_move_waits_for_a_commit_that_waits_for_a_standby() -> anyhow::Result<()> {
    let config = &["synchronous_commit=local"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config })?;
    cluster.session(1)?.run(
        "CREATE TABLE t (k int PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 1); INSERT INTO t VALUES (0)",
    )?;
    let node = node_of(&cluster.session(1)?, "t")?;
    let (source, destination) = (cluster.superuser(node)?, cluster.session(3 - node)?);
    let standbys = |names: &str| {
        source.run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))?;
        source.run("SELECT pg_reload_conf()")
    };
    // The creation of a slot waits for running transactions twice.
    let (first, second, writer) =
        (cluster.session(node)?, cluster.session(node)?, cluster.session(node)?);
    let begin = |session: &Session| {
        session.run("BEGIN; SELECT pg_current_xact_id()")?;
        let pid = session.integer("SELECT pg_backend_pid()")?;
        anyhow::Ok(format!(
            "count(*) > 0 FROM pg_stat_activity WHERE {pid} = ANY (pg_blocking_pids(pid))"
        ))
    };
    let is_first_awaited = begin(&first)?;
    let job = start_move(&cluster.superuser(3 - node)?, "t")?;
    until(&source, &is_first_awaited)?;
    let is_second_awaited = begin(&second)?;
    first.run("ROLLBACK")?;
    until(&source, &is_second_awaited)?;
    standbys("late")?;
    writer.run("SET synchronous_commit = on")?;
    let writers_pid = writer.integer("SELECT pg_backend_pid()")?;
    let next = std::sync::atomic::AtomicBool::new(true);
    let written = std::thread::scope(|scope| {
        // Commits wait for the standby only when the checkpointer has read the setting.
        let writing = scope.spawn(|| {
            let mut rows = 0;
            while next.load(std::sync::atomic::Ordering::SeqCst) {
                rows += 1;
                writer.run(&format!("INSERT INTO t VALUES ({rows})"))?;
            }
            anyhow::Ok(rows)
        });
        let waits =
            until(&source, "count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
        next.store(false, std::sync::atomic::Ordering::SeqCst);
        let goes_on = waits.and_then(|()| second.run("ROLLBACK")).and_then(|()| {
            eventually("the move has copied the rows, or waits for the commit", BOUND, || {
                let copies = destination.integer("SELECT count(snapshot) FROM shardman.move")?;
                let waiting = source.integer(&format!(
                    "SELECT count(*) FROM pg_stat_activity
                     WHERE query ~ 'make_slot' AND {writers_pid} = ANY (pg_blocking_pids(pid))"
                ))?;
                Ok((copies + waiting > 0).then_some(()))
            })
        });
        standbys("")?;
        goes_on.and(writing.join().expect("the writer's thread"))
    })?;
    jobs::succeeded(&cluster, job)?;
    assert_eq!(destination.integer("SELECT count(*) FROM t WHERE k > 0")?, written);
    Ok(())
}

#[test]
fn moves_are_planned_while_a_partition_is_dropped() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two, dropper) = (cluster.superuser(1)?, cluster.superuser(2)?, cluster.session(1)?);
    dropper.run("CREATE TABLE t (k int) WITH (distributed_by = 'k', num_parts = 2)")?;
    dropper.run("BEGIN; DROP TABLE t")?;
    let moves = std::thread::scope(|scope| {
        let planning =
            scope.spawn(|| two.integer("SELECT count(*) FROM shardman.rebalance_plan()"));
        let waits = until(
            &one,
            "count(*) > 0 FROM pg_stat_activity WHERE query ~ 'local_part_sizes' AND wait_event = 'relation'",
        );
        dropper.run("COMMIT")?;
        waits.and(planning.join().expect("the session's thread"))
    })?;
    assert_eq!(moves, 0);
    Ok(())
}

#[test]
fn replicas_change_the_right_row_of_a_table_without_a_key() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(SIMILAR)?;
    one.run("ALTER TABLE t SET (replicas = 1)")?;
    have_replicas(&[&one, &two])?;
    one.run(DELETE_SIMILAR)?;
    let holder = cluster.session(3 - node_of(&one, "t")?)?;
    let replica = one.value("SELECT 'shardman_replica.' || part_name FROM shardman.replicas")?;
    until(&holder, &format!("count(*) = 4 FROM {replica}"))?;
    assert_eq!(rows_of(&holder, &replica)?, SIMILAR_LEFT);
    Ok(())
}

#[test]
fn replicas_follow_generated_keys_and_rows_older_than_a_domain_constraint() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let all = [&one, &two];
    one.run(
        "CREATE DOMAIN positive AS int;
         CREATE TABLE t (k int PRIMARY KEY, p positive, v int) WITH (distributed_by = 'k', num_parts = 1, replicas = 1);
         CREATE TABLE g (k int, name text, low text GENERATED ALWAYS AS (lower(name)) STORED, v int, PRIMARY KEY (k, low))
             WITH (distributed_by = 'k', colocate_with = 't');
         INSERT INTO t VALUES (1, -1, 0); INSERT INTO g (k, name, v) VALUES (1, 'A', 0), (1, 'B', 0)",
    )?;
    have_replicas(&all)?;
    let before = made(&all)?;
    let node = node_of(&one, "t")?;
    let (source, holder) = (cluster.session(node)?, cluster.session(3 - node)?);
    source.run("ALTER DOMAIN positive ADD CHECK (VALUE > 0) NOT VALID")?;
    for statement in [
        "UPDATE g SET v = 1 WHERE name = 'A'; DELETE FROM g WHERE name = 'B'",
        "UPDATE t SET v = 1",
    ] {
        source.run(statement)?;
        are_equal(&all)?;
        ensure!(made(&all)? == before, "{statement}: replicas were rebuilt");
    }
    let replica = one.value("SELECT part_name FROM shardman.replicas WHERE rel = 't'::regclass")?;
    assert_eq!(rows_of(&holder, &format!("shardman_replica.{replica}"))?, "(1,-1,1)");
    Ok(())
}

#[test]
fn replicas_get_earlier_rows_before_a_label_of_an_enum_changes() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    // The type's owner does not own the table.
    cluster.superuser(1)?.run(
        "SET shardman.broadcast_ddl = on; CREATE ROLE designer LOGIN; GRANT CREATE ON SCHEMA public TO designer",
    )?;
    cluster.session_as("designer", 1)?.run("CREATE TYPE plan AS ENUM ('free', 'pro')")?;
    one.run(
        "CREATE TABLE t (k int PRIMARY KEY, p plan) WITH (distributed_by = 'k', num_parts = 1, replicas = 1)",
    )?;
    have_replicas(&[&one, &two])?;
    let before = made(&[&one, &two])?;
    let node = node_of(&one, "t")?;
    let (source, holder) = (cluster.session(node)?, cluster.session(3 - node)?);
    let replica = one.value("SELECT 'shardman_replica.' || part_name FROM shardman.replicas")?;
    let blocker = cluster.session(3 - node)?;
    blocker.run(&format!("BEGIN; LOCK {replica} IN SHARE MODE"))?;
    source.run("INSERT INTO t VALUES (1, 'pro')")?;
    let watcher = cluster.superuser(3 - node)?;
    std::thread::scope(|scope| {
        let renaming = scope.spawn(|| {
            cluster.session_as("designer", node)?.run(
                "ALTER TYPE plan RENAME VALUE 'pro' TO 'legacy';
                 ALTER TYPE plan RENAME VALUE 'free' TO 'pro'",
            )
        });
        let has_come = until(
            &watcher,
            "'legacy' IN (SELECT enumlabel FROM pg_enum)
             OR EXISTS (SELECT FROM pg_stat_activity WHERE query ~ '^SET shardman.apply.*align_replicas')",
        );
        blocker.run("COMMIT")?;
        has_come.and(renaming.join().expect("the session's thread"))
    })?;
    source.run("INSERT INTO t VALUES (2, 'pro')")?;
    until(&holder, &format!("count(*) = 2 FROM {replica}"))?;
    assert_eq!(rows_of(&holder, &replica)?, "(1,legacy) (2,pro)");
    ensure!(made(&[&one, &two])? == before, "the replica was rebuilt");
    Ok(())
}

#[test]
fn two_replicas_of_a_table_with_a_long_name_are_built_at_once() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (source, destination) = (cluster.superuser(1)?, cluster.superuser(2)?);
    let name = "n".repeat(60);
    cluster.session(1)?.run(&format!(
        "CREATE TABLE {name} (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4)"
    ))?;
    let created = Failpoint::arm(&cluster, "after-table-like-parent")?;
    source.run(
        "SELECT shardman.create_replica(part_name, 2) FROM shardman.parts WHERE node_id = 1",
    )?;
    let first = created.reached()?;
    until(
        &destination,
        "count(*) = 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'make_leaves'",
    )?;
    drop(first);
    until(&source, "bool_and(ended IS NOT NULL) FROM shardman.cmd_log")?;
    let failures = source.rows("SELECT message FROM shardman.cmd_log WHERE status <> 'success'")?;
    ensure!(failures.is_empty(), "{failures:?}");
    Ok(())
}

#[test]
fn a_table_with_a_long_name_moves_and_fails_over() -> anyhow::Result<()> {
    const TABLE: &str = r#""Änderungen der Abonnements von Kunden in zeitlicher Folge""#;
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let all = [&cluster.session(1)?, &cluster.session(2)?, &cluster.session(3)?];
    all[0].run(&format!(
        "CREATE TABLE {TABLE} ({ODD_COLUMN} int PRIMARY KEY) WITH (distributed_by = '{ODD_COLUMN}', num_parts = 4);
         INSERT INTO {TABLE} SELECT generate_series(1, 100)"
    ))?;
    jobs::succeeded(&cluster, start_move(&cluster.superuser(1)?, TABLE)?)?;
    all[0].run(&format!("ALTER TABLE {TABLE} SET (replicas = 1)"))?;
    have_replicas(&all)?;
    let _lost = LostDisk::of(&cluster, 3)?;
    assert_eq!(all[0].integer(&format!("SELECT sum({ODD_COLUMN}) FROM {TABLE}"))?, 5050);
    let failed = "SELECT count(*) FROM shardman.cmd_log WHERE message ~ '42710|23505'";
    assert_eq!(all[0].integer(failed)?, 0);
    Ok(())
}

#[test]
fn rows_that_break_an_unvalidated_check_are_found_wherever_they_go() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, nodes) = (cluster.superuser(1)?, [cluster.session(1)?, cluster.session(2)?]);
    for (table, ranges) in
        [("t", ""), ("ranged", ", partition_by = 'v', partition_bounds = '{{1,30},{30,61}}'")]
    {
        nodes[0].run(&format!(
            "CREATE TABLE {table} (id int, v int) WITH (distributed_by = 'id', num_parts = 2{ranges});
             INSERT INTO {table} SELECT g, g FROM generate_series(1, 60) AS g;
             ALTER TABLE {table} ADD CHECK (v < 25) NOT VALID"
        ))?;
        for change in [
            format!("ALTER TABLE {table} ADD UNIQUE (id, v)"),
            format!(
                "SELECT shardman.wait_cmd(shardman.move_part(part_name, 2)) FROM shardman.parts
                 WHERE rel = '{table}'::regclass AND node_id = 1"
            ),
        ] {
            admin.run(&change)?;
            let locked = format!(
                "SELECT count(*) FROM (SELECT FROM {table} WHERE v >= 25 FOR UPDATE) AS locked"
            );
            for session in &nodes {
                assert_eq!(session.integer(&locked)?, 36, "{change}");
            }
        }
        let moved =
            format!("SELECT min(node_id) FROM shardman.parts WHERE rel = '{table}'::regclass");
        assert_eq!(admin.integer(&moved)?, 2);
    }
    Ok(())
}

/// Objects that give stored values their meaning, and a row of such values.
const MEANINGS: &str = "
    CREATE TABLE shape (a int, b int) WITH (replicated); CREATE TABLE named (id int) WITH (replicated);
    CREATE VIEW seen AS SELECT 1 AS a;
    CREATE TABLE t (k int PRIMARY KEY, s shape, n regclass[], v seen)";
const MEANT: &str = "INSERT INTO t VALUES (1, '(1,2)', '{named}', '(3)')";
const NEW_MEANINGS: [&str; 4] = [
    "DROP TABLE named",
    "ALTER TABLE shape DROP a, ADD z int",
    "ALTER TABLE named RENAME TO renamed",
    "CREATE OR REPLACE VIEW seen AS SELECT 1 AS a, 2 AS b",
];

#[test]
fn row_types_and_names_stay_during_a_move() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(&format!("{MEANINGS} WITH (distributed_by = 'k', num_parts = 1)"))?;
    during_move(&cluster, |session| {
        session.run(MEANT)?;
        are_refused(session, &NEW_MEANINGS.map(|change| (change, "55006")))
    })
}

#[test]
fn row_types_and_names_stay_until_a_log_is_applied() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(2)?);
    admin.run("SELECT shardman.add_log('events')")?;
    one.run(&format!("{MEANINGS} WITH (replicated, log = 'events')"))?;
    two.run("INSERT INTO t VALUES (0)")?;
    let paused = pause_worker(&admin, "log worker")?;
    one.run(MEANT)?;
    for change in NEW_MEANINGS {
        are_refused(&one, &[(&format!("SET statement_timeout = '1s'; {change}"), "57014")])?;
    }
    drop(paused);
    NEW_MEANINGS[1..].iter().try_for_each(|change| one.run(change))?;
    assert_eq!(two.value("SELECT concat(s, n, v) FROM t WHERE k = 1")?, "(2,){renamed}(3,)");
    Ok(())
}

#[test]
fn a_domain_does_not_become_not_null_while_nulls_may_be_on_their_way() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE DOMAIN note AS text; CREATE TABLE t (k int, n note) WITH (distributed_by = 'k', num_parts = 1)",
    )?;
    during_move(&cluster, |session| {
        are_refused(session, &[("ALTER DOMAIN note SET NOT NULL", "55006")])
    })
}

/// Each way in which a copy finds a row: by its key or by its content, in one table or in a range.
#[test]
fn a_move_repeats_changes_in_every_kind_of_copy() -> anyhow::Result<()> {
    const RANGES: &str = ", partition_by = 'n', partition_bounds = '{{minvalue,5},{5,maxvalue}}'";
    const HISTORY: &str = "
        INSERT INTO @ SELECT 1, g, g, (SELECT string_agg(md5(i::text || g), '') FROM generate_series(1, 400) i)
            FROM generate_series(1, 8) g;
        UPDATE @ SET v = v * 1.00 WHERE n % 2 = 0; UPDATE @ SET v = NULL WHERE n = 7;
        UPDATE @ SET n = n + 10 WHERE n IN (1, 6); DELETE FROM @ WHERE n IN (4, 7)";
    const SWAP: &str =
        "BEGIN; UPDATE @ SET n = 3 WHERE v = 2; UPDATE @ SET n = 2 WHERE v = 3; COMMIT";
    let cluster = TestCluster::with_unusual_defaults(2)?;
    for (key, ranges, last) in [
        (", PRIMARY KEY (k, n)", "", "SELECT"),
        (", PRIMARY KEY (k, n)", RANGES, "SELECT"),
        ("", RANGES, SWAP),
        (", PRIMARY KEY (k, n) DEFERRABLE INITIALLY DEFERRED", "", SWAP),
    ] {
        let columns = format!(
            "k int, n int, v numeric, long text, twice numeric GENERATED ALWAYS AS (2 * v) STORED{key}"
        );
        let session = cluster.session(1)?;
        session.run(&format!(
            "CREATE TABLE plain ({columns});
             CREATE TABLE t ({columns}) WITH (distributed_by = 'k', num_parts = 1{ranges})"
        ))?;
        let write = |session: &Session, table| {
            [HISTORY, last].iter().try_for_each(|sql| session.run(&sql.replace('@', table)))
        };
        write(&session, "plain")?;
        during_move(&cluster, |source| write(source, "t"))?;
        let rows =
            |table| rows_of(&session, &format!("(SELECT k, n, v, md5(long), twice FROM {table})"));
        assert_eq!(rows("t")?, rows("plain")?, "{key}{ranges}");
        session.run("DROP TABLE plain; DROP TABLE t")?;
    }
    Ok(())
}
