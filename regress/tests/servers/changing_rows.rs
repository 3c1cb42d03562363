//! Under READ COMMITTED a statement does not miss a row because another node is changing it.

use std::time::Duration;

use regress::{TestCluster, db_error, eventually, key_on_node};

const BOUND: Duration = Duration::from_secs(30);

/// Runs `statement` on node `node`, and `meanwhile` as soon as it waits for a lock on one of the nodes `waits_on`.
fn while_it_waits(
    cluster: &TestCluster,
    (node, waits_on): (u16, &[u16]),
    statement: &str,
    meanwhile: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<anyhow::Result<Vec<Vec<Option<String>>>>> {
    let watchers: Vec<_> =
        waits_on.iter().map(|it| cluster.session(*it)).collect::<Result<_, _>>()?;
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| cluster.session(node)?.rows(statement));
        let waits = eventually("the statement waits", BOUND, || {
            let waiting = watchers
                .iter()
                .map(|it| it.integer("SELECT count(*) FROM pg_locks WHERE NOT granted"));
            let waiting: i64 = waiting.sum::<anyhow::Result<_>>()?;
            Ok((waiting > 0).then_some(()))
        });
        meanwhile()?;
        waits?;
        Ok(waiting.join().expect("the waiting session does not panic"))
    })
}

#[test]
fn a_writer_that_waited_for_a_moved_row_gets_a_serialization_failure() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let mover = cluster.session(1)?;
    mover.run(
        "CREATE TABLE plain (id int, n int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE ranged (id int, n int)
             WITH (distributed_by = 'id', num_parts = 3, partition_by = 'n', partition_bounds = '{{0,10},{10,20}}');
         CREATE TABLE triggered (id int, n int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE fired (what text) WITH (replicated);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO fired VALUES (tg_when); RETURN new; END';
         CREATE TRIGGER early BEFORE UPDATE ON triggered FOR EACH ROW EXECUTE FUNCTION note();
         CREATE TRIGGER late AFTER UPDATE ON triggered FOR EACH ROW EXECUTE FUNCTION note()",
    )?;
    for table in ["plain", "ranged", "triggered"] {
        let (from, to) = (key_on_node(&cluster, table, 2)?, key_on_node(&cluster, table, 3)?);
        let writers = [
            (2, format!("UPDATE {table} SET n = n + 1 WHERE id = {from}")),
            (3, format!("UPDATE {table} SET n = n + 1 WHERE id = {from} AND random() < 2")),
            (3, format!("SELECT n FROM {table} WHERE id = {from} FOR UPDATE")),
            (1, format!("DELETE FROM {table} WHERE id = {from}")),
        ];
        for (node, writer) in &writers {
            mover.run(&format!("TRUNCATE {table}, fired"))?;
            mover.run(&format!("INSERT INTO {table} VALUES ({from}, 15)"))?;
            mover.run(&format!("BEGIN; UPDATE {table} SET id = {to} WHERE id = {from}"))?;
            let outcome = while_it_waits(&cluster, (*node, &[2]), writer, || mover.run("COMMIT"))?;
            let error = outcome.expect_err(writer);
            assert_eq!(db_error(&error).map(|it| it.code().code()), Some("40001"), "{error:#}");
            let rows = format!("SELECT string_agg(id || ':' || n, ' ') FROM {table}");
            assert_eq!(mover.value(&rows)?, format!("{to}:15"));
            let fired = if table == "triggered" { 2 } else { 0 };
            assert_eq!(mover.integer("SELECT count(*) FROM fired")?, fired);
        }
        // A move that is rolled back leaves the row to the writer.
        mover.run(&format!("BEGIN; UPDATE {table} SET id = {from} WHERE id = {to}"))?;
        let writer = format!("UPDATE {table} SET n = 16 WHERE id = {to} RETURNING n");
        let outcome = while_it_waits(&cluster, (2, &[3]), &writer, || mover.run("ROLLBACK"))?;
        assert_eq!(outcome?, [[Some("16".to_owned())]]);
    }
    Ok(())
}

#[test]
fn a_writer_does_not_miss_a_row_that_is_moved_to_the_node_where_it_waits() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let mover = cluster.session(1)?;
    mover.run("CREATE TABLE t (id int, n int) WITH (distributed_by = 'id', num_parts = 3)")?;
    let writers = [
        "UPDATE t SET n = n + 1",
        "DELETE FROM t",
        "WITH gone AS (DELETE FROM t RETURNING id) SELECT count(*) FROM gone",
        "SELECT id FROM t FOR UPDATE",
        "WITH one AS MATERIALIZED (SELECT 1 AS n) UPDATE t SET n = n + (TABLE one)",
    ];
    for (from, to) in [(1, 2), (2, 1), (2, 3), (3, 2), (1, 3), (3, 1)] {
        let (moved, held) = (key_on_node(&cluster, "t", from)?, key_on_node(&cluster, "t", to)?);
        for writer in writers {
            mover.run(&format!("TRUNCATE t; INSERT INTO t VALUES ({moved}, 0), ({held}, 0)"))?;
            mover.run(&format!(
                "BEGIN; UPDATE t SET n = 1 WHERE id = {held}; UPDATE t SET id = {held} WHERE id = {moved}"
            ))?;
            let outcome =
                while_it_waits(&cluster, (1, &[from, to]), writer, || mover.run("COMMIT"))?;
            let error = outcome.expect_err(&format!("{writer}, from node {from} to node {to}"));
            assert_eq!(db_error(&error).map(|it| it.code().code()), Some("40001"), "{error:#}");
        }
    }
    Ok(())
}

#[test]
fn a_merge_does_not_meet_rows_that_were_inserted_while_it_waited() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let first = cluster.session(1)?;
    // The unique column has the MERGE run for one partition after the other.
    first.run(
        "CREATE TABLE t (id int PRIMARY KEY, n int, code text UNIQUE) WITH (distributed_by = 'id', num_parts = 6)",
    )?;
    let merge =
        "MERGE INTO t USING generate_series(1, 60) AS s(i) ON id = i WHEN MATCHED THEN DELETE";
    for node in 1..=3 {
        first.run("TRUNCATE t; INSERT INTO t SELECT generate_series(1, 30)")?;
        first.run("BEGIN; UPDATE t SET n = 1; INSERT INTO t SELECT generate_series(31, 60)")?;
        while_it_waits(&cluster, (node, &[1, 2, 3]), merge, || first.run("COMMIT"))??;
        let left = first.value("SELECT min(id) || ':' || count(*) FROM t")?;
        assert_eq!(left, "31:30", "through node {node}");
    }
    Ok(())
}

#[test]
fn a_writer_follows_a_changed_row_of_a_table_with_ranges() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let first = cluster.session(1)?;
    first.run(
        "CREATE TABLE t (id int, day int, note text)
             WITH (distributed_by = 'id', num_parts = 3, partition_by = 'day', partition_bounds = '{{0,10},{10,20}}')",
    )?;
    let id = key_on_node(&cluster, "t", 2)?;
    for writer in [
        "WITH gone AS (DELETE FROM t WHERE day = 15 RETURNING *)
         INSERT INTO t SELECT id, 16, note FROM gone RETURNING note",
        "UPDATE t SET day = 16 WHERE day = 15 AND random() < 2 RETURNING note",
        "SELECT note FROM t WHERE day = 15 AND random() < 2 ORDER BY id LIMIT 1 FOR UPDATE",
    ] {
        // Both rows have the same ctid.
        first.run(&format!(
            "TRUNCATE t; INSERT INTO t VALUES ({id}, 5, 'other'), ({id}, 15, 'old')"
        ))?;
        first.run("BEGIN; UPDATE t SET note = 'new' WHERE day = 15")?;
        let outcome = while_it_waits(&cluster, (3, &[2]), writer, || first.run("COMMIT"))?;
        assert_eq!(outcome?, [[Some("new".to_owned())]], "{writer}");
        assert_eq!(first.value("SELECT string_agg(note, ' ' ORDER BY day) FROM t")?, "other new");
    }
    Ok(())
}

#[test]
fn the_first_rows_are_locked_though_their_primary_keys_change() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let first = cluster.session(1)?;
    first.run(
        "CREATE TABLE t (id int, n int, PRIMARY KEY (id, n)) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT id, 5 FROM generate_series(1, 6) AS id",
    )?;
    let waits_on = if key_on_node(&cluster, "t", 1)? == 1 { 1 } else { 2 };
    first.run("BEGIN; UPDATE t SET n = 15")?;
    let claim = "SELECT id || ':' || n FROM t ORDER BY id LIMIT 2 FOR UPDATE";
    let locked = while_it_waits(&cluster, (2, &[waits_on]), claim, || first.run("COMMIT"))?;
    assert_eq!(locked?, [[Some("1:15".to_owned())], [Some("2:15".to_owned())]]);
    Ok(())
}

#[test]
fn a_replicated_row_that_is_being_changed_keeps_its_partners() -> anyhow::Result<()> {
    /// Holds a statement up after it has taken its snapshot here, and before it asks other nodes.
    const PAUSE: &str = "(SELECT pg_advisory_xact_lock_shared(1)) IS NOT NULL";
    let cluster = TestCluster::up(3)?;
    let writer = cluster.session(1)?;
    writer.run(
        "CREATE TABLE r (id int PRIMARY KEY, x int) WITH (replicated);
         CREATE TABLE s (id int PRIMARY KEY, x int) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO r SELECT g, g FROM generate_series(1, 12) AS g;
         INSERT INTO s SELECT g, g FROM generate_series(1, 1000) AS g",
    )?;
    writer.run("ANALYZE r, s")?;
    for partners in [
        "SELECT count(s.id) FROM r LEFT JOIN s ON s.id = r.x WHERE true",
        "SELECT count(s.id) FROM s RIGHT JOIN r ON s.x = r.x WHERE true",
        "SELECT 12 - count(*) FROM r WHERE NOT EXISTS (SELECT FROM s WHERE s.x = r.x)",
        "SELECT count(*) FROM r WHERE (SELECT count(*) FROM s WHERE s.x = r.x) = 1",
    ] {
        writer.run("SELECT pg_advisory_lock(1)")?;
        let query = format!("{partners} AND {PAUSE}");
        let found = while_it_waits(&cluster, (1, &[1]), &query, || {
            writer.run("UPDATE r SET x = x + 100")?;
            writer.run("SELECT pg_advisory_unlock(1)")
        })?;
        assert_eq!(found?, [[Some("12".to_owned())]], "{partners}");
    }
    Ok(())
}

#[test]
fn a_statement_that_waits_for_a_replicated_table_reads_all_nodes_as_before() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let writer = cluster.session(1)?;
    writer.run(
        "CREATE TABLE r (id int PRIMARY KEY, x int) WITH (replicated);
         CREATE TABLE s (id int PRIMARY KEY, x int) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO r VALUES (1, 0); INSERT INTO s SELECT g, 0 FROM generate_series(1, 12) AS g",
    )?;
    for (statement, answer) in [
        ("SELECT count(*) FROM (SELECT FROM s JOIN r USING (x) FOR UPDATE) AS locked", "12"),
        ("UPDATE r SET x = (SELECT sum(x) FROM s) RETURNING x", "0"),
        ("WITH w AS (UPDATE r SET x = x RETURNING id) SELECT sum(x) FROM w, s", "0"),
    ] {
        for node in 1..=3 {
            writer.run("UPDATE r SET x = 0; UPDATE s SET x = 0")?;
            writer.run("BEGIN; UPDATE r SET x = 1; UPDATE s SET x = 1")?;
            let found = while_it_waits(&cluster, (node, &[1]), statement, || writer.run("COMMIT"))?;
            assert_eq!(found?, [[Some(answer.to_owned())]], "{statement}, through node {node}");
        }
    }
    Ok(())
}

#[test]
fn a_lateral_list_of_values_draws_for_each_inserted_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, n int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE u (id int, n int, token uuid) WITH (distributed_by = 'id', colocate_with = 't')",
    )?;
    let key = key_on_node(&cluster, "t", 2)?;
    let insert = "INSERT INTO u SELECT id, v.* FROM t, LATERAL (VALUES (n, gen_random_uuid()), (-n, gen_random_uuid())) AS v";
    session.run(&format!(
        "INSERT INTO t SELECT {key}, generate_series(1, 5); {insert}; {insert} WHERE id = {key}"
    ))?;
    assert_eq!(session.integer("SELECT count(DISTINCT token) FROM u")?, 20);
    Ok(())
}

#[test]
fn a_materialized_list_of_values_draws_once_for_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, token uuid) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE u (LIKE t) WITH (distributed_by = 'id', colocate_with = 't');
         INSERT INTO t SELECT generate_series(1, 8);
         WITH batch AS MATERIALIZED (VALUES (gen_random_uuid())) INSERT INTO u SELECT id, batch.* FROM t, batch",
    )?;
    assert_eq!(session.value("SELECT (count(*), count(DISTINCT token)) FROM u")?, "(8,1)");
    Ok(())
}

#[test]
fn a_function_in_a_list_of_values_sees_the_rows_before_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, line int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION next_line() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) + 1 FROM t); END'",
    )?;
    for node in [1, 2] {
        let key = key_on_node(&cluster, "t", node)?;
        session.run(&format!("INSERT INTO t VALUES ({key}, next_line()), ({key}, next_line())"))?;
    }
    assert_eq!(session.value("SELECT array_agg(line ORDER BY line) FROM t")?, "{1,2,3,4}");
    Ok(())
}

#[test]
fn a_list_of_values_that_no_row_needs_draws_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, n bigint) WITH (distributed_by = 'id', num_parts = 2); CREATE SEQUENCE s; INSERT INTO t VALUES (3);
         INSERT INTO t SELECT 3, n FROM (VALUES (nextval('s'))) AS v (n) WHERE NOT EXISTS (SELECT FROM t WHERE id = 3)",
    )?;
    assert_eq!(session.integer("SELECT nextval('s')")?, 1);
    Ok(())
}

#[test]
fn a_list_of_values_is_computed_as_written_and_before_the_defaults() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, c serial, b int, a int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let row = "(1, nextval('t_c_seq'), nextval('t_c_seq'))";
    session.run(&format!("INSERT INTO t (id, a, b) VALUES {row}, {row}"))?;
    assert_eq!(
        session.value("SELECT array_agg(ARRAY[a, b, c] ORDER BY a) FROM t")?,
        "{{1,2,3},{4,5,6}}"
    );
    Ok(())
}
