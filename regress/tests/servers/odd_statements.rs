//! Statements of odd shapes: the grammar lets more stand in some places than what is meant to,
//! and the answer is PostgreSQL's own.

use regress::TestCluster;

/// With the answer of a server without the extension.
const REFUSED: [(&str, &str); 11] = [
    ("CREATE STATISTICS x ON a FROM foo NATURAL JOIN bar", "0A000"),
    ("CREATE STATISTICS x ON a FROM (SELECT 1 AS a) AS t", "0A000"),
    ("CREATE STATISTICS x ON a FROM (VALUES (1)) AS t (a)", "0A000"),
    ("CREATE STATISTICS x ON a FROM generate_series(1, 2) AS a", "0A000"),
    ("CREATE STATISTICS x ON a FROM t TABLESAMPLE system (1)", "0A000"),
    ("CREATE STATISTICS x ON a FROM XMLTABLE('/r' PASSING '<r/>' COLUMNS a integer) AS t", "0A000"),
    ("COMMENT ON COLUMN a IS 'x'", "42601"),
    ("DROP TRIGGER x ON a.b.c.d", "42601"),
    ("CREATE TABLE s (id integer) WITH (distributed_by = 5)", "22023"),
    ("SELECT shardman.distribute_table(99999999, 'a')", "42P01"),
    ("SELECT shardman.replicate_table(99999999)", "42P01"),
];

#[test]
fn statements_of_odd_shapes_end_in_an_error_and_not_in_a_crash() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (a integer)")?;
    for (statement, code) in REFUSED {
        let error = session.failure(statement)?;
        assert_eq!(error.code().code(), code, "{statement}: {error}");
    }
    // What nodes tell each other is a string.
    let node = cluster.node_session(1)?;
    for name in ["effective_user", "apply", "maintain"] {
        node.failure(&format!("SET shardman.{name} TO 5, 0.5, on"))?;
    }
    session.run("DROP TABLE t")
}

#[test]
fn functions_whose_query_takes_their_place_are_no_part_of_a_statement_over_nodes()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE TABLE here (a integer, b integer);
         CREATE FUNCTION b_of(here) RETURNS TABLE (b integer) LANGUAGE sql IMMUTABLE AS 'SELECT $1.b OFFSET 0';
         CREATE TABLE t (id integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO here SELECT i, i * 10 FROM generate_series(1, 3) AS i;
         INSERT INTO t SELECT generate_series(1, 30)",
    )?;
    assert_eq!(session.integer("SELECT sum(f.b) FROM here, b_of(here) AS f")?, 60);
    let joined = "SELECT count(*) FROM here, b_of(here) AS f, t WHERE t.id = f.b";
    assert_eq!(session.integer(joined)?, 3);
    Ok(())
}

#[test]
fn a_typed_table_of_a_distributed_schema_takes_column_options() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("CREATE SCHEMA s; SELECT shardman.distribute_schema('s')")?;
    session.run("CREATE TYPE s.pair AS (a int, b int)")?;
    session.run("CREATE TABLE s.t OF s.pair (a DEFAULT 7, b WITH OPTIONS PRIMARY KEY)")?;
    let insert = "INSERT INTO s.t (b) VALUES (1) RETURNING a";
    assert_eq!(session.integer(insert)?, 7);
    assert_eq!(cluster.session(2)?.failure(insert)?.code().code(), "23505");
    Ok(())
}
