//! What a statement does with rows of other nodes, it does through whichever node it comes.

use std::time::Duration;

use regress::{TestCluster, db_error, eventually};

use crate::privileges::allow_programs;
use crate::twins::Twins;

#[test]
fn after_triggers_fire_for_all_rows_once_all_are_changed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE other (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE seen (id int, total int) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 12) AS g;
         INSERT INTO other SELECT generate_series(1, 12);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO seen SELECT new.id, sum(n) FROM t; RETURN NULL; END';
         CREATE TRIGGER note AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION note()",
    )?;
    let mut total = 0;
    for statement in [
        "UPDATE t SET n = n + 1 FROM other WHERE other.id = t.id",
        "UPDATE t SET n = n + 1 FROM other WHERE other.id = t.id RETURNING t.*",
        "MERGE INTO t USING other ON other.id = t.id WHEN MATCHED THEN UPDATE SET n = n + 1",
    ] {
        for node in 1..=3 {
            let session = cluster.session(node)?;
            session.run(statement)?;
            total += 12;
            let seen = format!("SELECT count(DISTINCT id) FROM seen WHERE total = {total}");
            assert_eq!(session.integer(&seen)?, 12, "through node {node}: {statement}");
        }
    }
    Ok(())
}

#[test]
fn before_triggers_fire_once_for_a_row_that_a_join_repeats() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE partner AS SELECT 0 AS n FROM generate_series(1, 3);
         CREATE TABLE fired (id int);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 12) AS g;
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO fired VALUES (old.id); RETURN coalesce(new, old); END';
         CREATE TRIGGER note BEFORE UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION note()",
    )?;
    for statement in [
        "UPDATE t SET n = 0 FROM partner WHERE partner.n = t.n",
        "DELETE FROM t USING partner WHERE partner.n = t.n",
    ] {
        session.run("TRUNCATE fired")?;
        assert_eq!(session.answer(statement)?.counts, [12], "{statement}");
        assert_eq!(session.integer("SELECT count(*) FROM fired")?, 12, "{statement}");
    }
    Ok(())
}

#[test]
fn an_update_fails_if_its_before_trigger_has_changed_the_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE ranged (id int, day int, n int) PARTITION BY RANGE (day) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE ranged_0 PARTITION OF ranged FOR VALUES FROM (0) TO (10);
         CREATE TABLE computed (id int, day int, n int, g int GENERATED ALWAYS AS (n + 1) STORED)
             WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION interfere() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN
                 IF pg_trigger_depth() = 1 THEN
                     EXECUTE format('UPDATE %I SET n = n + 100 WHERE id = $1', TG_ARGV[0]) USING old.id;
                 END IF;
                 RETURN new;
             END $$",
    )?;
    for table in ["ranged", "computed"] {
        session.run(&format!(
            "INSERT INTO {table} SELECT g, g, 0 FROM generate_series(1, 6) AS g;
             CREATE TRIGGER interfere BEFORE UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION interfere('{table}')"
        ))?;
        for id in 1..=6 {
            let error =
                session.failure(&format!("UPDATE {table} SET n = n + 1 WHERE id = {id}"))?;
            assert_eq!(error.code().code(), "27000", "{table}, {id}: {error:?}");
        }
    }
    Ok(())
}

#[test]
fn truncate_runs_no_action_of_another_nodes_own_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated); INSERT INTO r VALUES (1)")?;
    two.run(
        "CREATE TABLE own (id int REFERENCES r ON DELETE CASCADE); INSERT INTO own VALUES (1)",
    )?;
    let error = one.failure("TRUNCATE r")?;
    assert_eq!(error.code().code(), "0A000", "{error:?}");
    assert!(error.detail().is_some_and(|it| it.contains("own")), "{error:?}");
    assert_eq!(two.integer("SELECT count(*) FROM own")?, 1);
    two.run("TRUNCATE r, own")?;
    assert_eq!(one.integer("SELECT count(*) FROM r")?, 0);
    Ok(())
}

#[test]
fn rows_that_a_volatile_condition_rejects_stay_unlocked() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 12);
         CREATE FUNCTION is_first(id int) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN id = 1; END'",
    )?;
    one.run("BEGIN; SELECT FROM t WHERE is_first(id) FOR UPDATE")?;
    assert_eq!(two.rows("SELECT id FROM t FOR UPDATE SKIP LOCKED")?.len(), 11);
    Ok(())
}

#[test]
fn values_that_are_read_first_arrive_exactly() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE DOMAIN amount AS int CHECK (VALUE > 0);
         CREATE TABLE t (id int PRIMARY KEY, n amount, floats float8[], words text[])
             WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE source (LIKE t INCLUDING ALL) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 12);
         INSERT INTO source SELECT g, g, ARRAY[g / 7::float8], ARRAY['x', NULL] FROM generate_series(1, 12) AS g",
    )?;
    let checker = cluster.session(1)?;
    for (setting, column) in [
        ("extra_float_digits = 1", "n"),
        ("extra_float_digits = 0", "floats"),
        ("array_nulls = off", "words"),
    ] {
        let session = cluster.session(3)?;
        session.run(&format!("SET {setting}"))?;
        session.run(&format!(
            "UPDATE t SET {column} = s.{column} FROM source AS s WHERE s.id = 13 - t.id"
        ))?;
        let equal = format!(
            "SELECT count(*) FROM t JOIN source AS s ON s.id = 13 - t.id WHERE t.{column} = s.{column}"
        );
        assert_eq!(checker.integer(&equal)?, 12, "{setting}");
        assert_eq!(session.integer(&equal)?, 12, "{setting}");
    }
    Ok(())
}

#[test]
fn a_locking_cursor_skips_rows_that_its_transaction_has_changed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 12) AS g",
    )?;
    for clause in ["FOR UPDATE", "FOR UPDATE SKIP LOCKED"] {
        session.run(&format!(
            "BEGIN; DECLARE c CURSOR FOR SELECT id FROM t ORDER BY id LIMIT 2 {clause}"
        ))?;
        session.run("UPDATE t SET n = 1 WHERE id <= 6")?;
        assert_eq!(
            session.rows("FETCH ALL FROM c")?,
            [[Some("7".into())], [Some("8".into())]],
            "{clause}"
        );
        session.run("ROLLBACK")?;
    }
    Ok(())
}

#[test]
fn a_volatile_function_sees_the_rows_that_its_statement_has_inserted() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, n int) WITH (distributed_by = 'id', num_parts = 4);
         CREATE FUNCTION next() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) + 1 FROM t); END'",
    )?;
    session.run("INSERT INTO t SELECT id, next() FROM generate_series(1, 12) AS id")?;
    assert_eq!(session.integer("SELECT count(*) FROM t WHERE n = id")?, 12);

    // The same if the statement does not name the function.
    session.run(
        "CREATE FUNCTION outer_one() RETURNS int LANGUAGE plpgsql STABLE AS 'BEGIN RETURN (next()); END';
         CREATE FUNCTION by_default(n int DEFAULT next()) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n; END';
         CREATE FUNCTION step(int, int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (next()); END';
         CREATE AGGREGATE folded(int) (sfunc = step, stype = int)",
    )?;
    for call in
        ["outer_one()", "by_default()", "(SELECT folded(i) FROM generate_series(id, id) AS i)"]
    {
        session.run(&format!(
            "TRUNCATE t; INSERT INTO t SELECT id, {call} FROM generate_series(1, 12) AS id"
        ))?;
        assert_eq!(session.integer("SELECT count(*) FROM t WHERE n = id")?, 12, "{call}");
    }

    // A function that runs a query under the statement's snapshot sees none of them.
    session.run(
        "TRUNCATE t;
         INSERT INTO t SELECT id, length(query_to_xml('TABLE t', true, true, '')::text) FROM generate_series(1, 12) AS id
         RETURNING id",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM t WHERE n = 0")?, 12);
    Ok(())
}

#[test]
fn an_exception_that_a_function_catches_takes_no_rows_of_its_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    allow_programs(&cluster)?;
    let twins = Twins::on(&cluster)?;
    let sharded = "distributed_by = 'id', num_parts = 4";
    twins.create("CREATE TABLE kind (id int PRIMARY KEY)", sharded)?;
    twins.create("CREATE TABLE t (id int PRIMARY KEY, n int)", sharded)?;
    twins.create("CREATE TABLE linked (id int PRIMARY KEY, n int, code int UNIQUE, kind int REFERENCES kind)", sharded)?;
    twins.create("CREATE TABLE r (id int PRIMARY KEY, n int)", "replicated")?;
    twins.compare(&["INSERT INTO kind VALUES (1)"], "TABLE kind")?;
    for table in ["t", "linked", "r"] {
        let rows = format!("SELECT * FROM {table} ORDER BY id");
        for (volatility, write) in [("STABLE", ""), ("VOLATILE", "INSERT INTO kind VALUES (2);")] {
            let function = format!("{table}_{volatility}");
            let (columns, values) =
                if table == "linked" { (", code, kind", ", i, 1") } else { ("", "") };
            let insert = |rows| {
                format!(
                    "INSERT INTO {table} (id, n{columns}) SELECT i, {function}(){values} FROM generate_series({rows}) AS i"
                )
            };
            let create = format!(
                "CREATE FUNCTION {function}() RETURNS int LANGUAGE plpgsql {volatility} AS $$
                 DECLARE seen int;
                 BEGIN
                     SELECT count(*) INTO seen FROM {table}; {write} RAISE no_data_found;
                 EXCEPTION WHEN no_data_found OR unique_violation THEN RETURN seen;
                 END $$"
            );
            for setting in ["search_path = plain", "shardman.broadcast_ddl = on"] {
                let session = cluster.session(1)?;
                session.run(&format!("SET {setting}"))?;
                session.run(&create)?;
            }
            twins.compare(
                &[
                    &format!("DELETE FROM {table}"),
                    &insert("1, 12"),
                    // The statement's own error is not the function's to catch.
                    &insert("12, 24"),
                ],
                &rows,
            )?;
            // Under COPY a STABLE function sees the statement's rows on other nodes.
            if volatility == "VOLATILE" {
                twins.compare(
                    &[
                        &format!(
                            "COPY {table} (id) FROM PROGRAM 'seq 31 42' WHERE {function}() < 18"
                        ),
                        &format!("ALTER TABLE {table} ALTER n SET DEFAULT {function}()"),
                        &format!("COPY {table} (id) FROM PROGRAM 'seq 51 62'"),
                    ],
                    &rows,
                )?;
            }
        }
    }
    Ok(())
}

#[test]
fn an_upsert_through_a_view_treats_hidden_rows_as_postgresql_does() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    let mut outcomes = Vec::new();
    // Whether such a row is refused depends on PostgreSQL's minor release.
    for (table, options) in
        [("plain", ""), ("sharded", "WITH (distributed_by = 'id', num_parts = 2)")]
    {
        session.run(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, n int) {options};
             INSERT INTO {table} SELECT g, 0 FROM generate_series(1, 6) AS g;
             CREATE VIEW {table}_view AS SELECT * FROM {table} WHERE n > 0"
        ))?;
        let upsert = |id| {
            let sql = format!(
                "INSERT INTO {table}_view VALUES ({id}, 1) ON CONFLICT (id) DO UPDATE SET n = 2"
            );
            session.run(&sql).map_err(|error| db_error(&error).map(|it| it.code().clone()))
        };
        outcomes.push((1..=6).map(upsert).collect::<Vec<_>>());
    }
    assert_eq!(outcomes[1], outcomes[0]);
    Ok(())
}

#[test]
fn a_foreign_key_that_missed_a_deletion_is_not_valid_any_more() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated); INSERT INTO r VALUES (1)")?;
    cluster
        .session(3)?
        .run("CREATE TABLE own (id int REFERENCES r); INSERT INTO own VALUES (1)")?;
    let has_state = |state: &str| {
        eventually(&format!("node 3 is {state}"), Duration::from_secs(60), || {
            Ok((one.value("SELECT state FROM shardman.nodes WHERE id = 3")? == state).then_some(()))
        })
    };
    cluster.on_node("stop", 3)?;
    has_state("down")?;
    one.run("DELETE FROM r")?;
    cluster.on_node("start", 3)?;
    has_state("active")?;
    let error = cluster.session(3)?.failure("ALTER TABLE own VALIDATE CONSTRAINT own_id_fkey")?;
    assert_eq!(error.code().code(), "23503", "{error:?}");
    Ok(())
}

#[test]
fn arrays_are_aggregated_whatever_the_oids_and_the_encoding() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE t (id int, word text, mood mood) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT generate_series(1, 12), 'ä', 'sad'",
    )?;
    session.run("SET client_encoding = LATIN1")?;
    for (value, element) in [("word", "chr(228)"), ("mood", "'sad'"), ("ARRAY[mood]", "'sad'")] {
        for is_enabled in ["on", "off"] {
            session.run(&format!("SET shardman.enable_node_statements = {is_enabled}"))?;
            let query = format!("SELECT {element} = ALL (array_agg({value})) FROM t");
            assert_eq!(session.value(&query)?, "t", "{query}");
        }
    }
    Ok(())
}
