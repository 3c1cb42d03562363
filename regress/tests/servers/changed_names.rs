//! A statement that a session has run before means what its names stand for now, on all nodes.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

use crate::twins::are_refused;

const OBJECTS: &str = "
    CREATE TYPE state AS ENUM ('new', 'done');
    CREATE TYPE rising AS ENUM ('x', 'y');
    CREATE TYPE falling AS ENUM ('y', 'x');
    CREATE TEXT SEARCH CONFIGURATION words (COPY = simple)";

/// A condition that all rows satisfy, and a change after which none does.
const CASES: &[(&str, &str)] = &[
    (
        "s = 'done'",
        "ALTER TYPE state RENAME VALUE 'done' TO 'archived'; ALTER TYPE state RENAME VALUE 'new' TO 'done'",
    ),
    (
        "CASE WHEN id > 0 THEN 'x'::rising END < 'y'",
        "ALTER TYPE rising RENAME TO former; ALTER TYPE falling RENAME TO rising",
    ),
    (
        "to_tsvector('words', word) = 'cats:1'",
        "DROP TEXT SEARCH CONFIGURATION words; CREATE TEXT SEARCH CONFIGURATION words (COPY = english)",
    ),
];

/// A condition stays on the session's node until that has seen that the nodes agree on its objects.
fn until_pushed_down(session: &Session, query: &str) -> anyhow::Result<()> {
    eventually("the condition is pushed down", Duration::from_secs(30), || {
        let plan = session.rows(&format!("EXPLAIN (VERBOSE) {query}"))?;
        let mut lines = plan.iter().flatten().flatten();
        Ok(lines.any(|line| line.contains("Remote SQL") && line.contains("WHERE")).then_some(()))
    })
}

#[test]
fn a_statement_that_ran_before_follows_a_change_of_names() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (reader, designer) = (cluster.session(1)?, cluster.session(2)?);
    designer.run("SET shardman.broadcast_ddl = on")?;
    designer.run(OBJECTS)?;
    reader.run(
        "CREATE TABLE t (id int PRIMARY KEY, s state, word text) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT i, 'done', 'cats' FROM generate_series(1, 12) AS i;
         CREATE VIEW finished AS SELECT FROM t WHERE s = 'done'",
    )?;
    // The view keeps the value, whatever its label is.
    reader.run("PREPARE finished AS SELECT count(*) FROM finished")?;
    let mut wrong = Vec::new();
    for (condition, change) in CASES {
        let query = format!("SELECT count(*) FROM t WHERE {condition}");
        until_pushed_down(&reader, &query)?;
        for _ in 0..3 {
            assert_eq!([reader.integer(&query)?, reader.integer("EXECUTE finished")?], [12, 12]);
        }
        designer.run(change)?;
        until_pushed_down(&reader, &query)?;
        let count = |sql| reader.integer(sql).map_err(|error| error.to_string());
        let seen = [count(&query), count("EXECUTE finished")];
        if seen != [Ok(0), Ok(12)] {
            wrong.push(format!("{condition}: {seen:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[test]
fn a_schema_change_never_takes_an_object_that_comes_first_on_another_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let function = |value| format!("CREATE OR REPLACE FUNCTION f() RETURNS int RETURN {value};");
    one.run(&function(1))?;
    one.run(
        "CREATE DOMAIN amount AS numeric(5, 2); CREATE TABLE t (k int DEFAULT f(), note text) WITH (replicated);
         SET search_path = own, public",
    )?;
    two.run("CREATE SCHEMA own; SET search_path = own, public; SET shardman.broadcast_ddl = on")?;
    are_refused(&two, &[(&function(9), "55000")])?;
    two.run(&format!(
        "RESET shardman.broadcast_ddl; CREATE DOMAIN amount AS numeric(5, 0); CREATE TABLE t AS SELECT 'kept' AS note; {}",
        function(9)
    ))?;
    one.run(&format!("ALTER TABLE t DROP note, ADD q amount; {}", function(2)))?;
    two.run("INSERT INTO public.t (q) VALUES (1.25)")?;
    assert_eq!(
        two.value("SELECT concat_ws(' ', k, q, note) FROM public.t, own.t AS o")?,
        "2 1.25 kept"
    );
    // Now the schema is in the path of both nodes.
    one.run("CREATE SCHEMA own")?;
    let ambiguous = [
        "ALTER TABLE t ADD x int",
        "ALTER TABLE public.t ADD x amount",
        "ALTER TABLE public.t ADD CHECK (k <= f())",
    ];
    are_refused(&one, &ambiguous.map(|sql| (sql, "55000")))?;
    one.run("ALTER TABLE public.t ADD x public.amount")
}

#[test]
fn a_schema_change_never_takes_the_copy_of_a_dropped_overload() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE FUNCTION fee(int) RETURNS int IMMUTABLE RETURN 1;
         CREATE TABLE t (k int, x int CONSTRAINT c CHECK (fee(x) > 0)) WITH (distributed_by = 'k', num_parts = 2);
         INSERT INTO t SELECT i, i FROM generate_series(1, 6) AS i",
    )?;
    one.run("ALTER TABLE t DROP CONSTRAINT c; DROP FUNCTION fee(int); CREATE FUNCTION fee(bigint) RETURNS int IMMUTABLE RETURN 2")?;
    let changes = [
        "ALTER TABLE t ALTER x TYPE int USING fee(x)",
        "ALTER TABLE t ADD CHECK (public.fee(x) > 0)",
        "CREATE POLICY p ON t USING (k = fee(k))",
    ];
    are_refused(&one, &changes.map(|sql| (sql, "55000")))?;
    one.run("ALTER TABLE t ADD CHECK (fee(k::bigint) = 2)")?;
    one.run("SET shardman.broadcast_ddl = on; DROP FUNCTION IF EXISTS fee(int)")?;
    one.run(&changes.join(";"))?;
    assert_eq!(one.integer("SELECT sum(x) FROM t")?, 12);
    Ok(())
}
