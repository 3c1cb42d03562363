//! A statement that a session has run before means what its names stand for now, on all nodes.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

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
