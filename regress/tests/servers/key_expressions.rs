//! Tables that are sharded by an expression.

use regress::{TestCluster, schemas_are_equal};

use crate::privileges::superusers;
use crate::twins::{Twins, are_refused, dump_and_restore};

const ROWS: &str = "SELECT * FROM t ORDER BY id";

#[test]
fn rows_are_where_their_expression_says() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, name text UNIQUE, v int)",
        "distributed_by = 'lower(name)', num_parts = 6",
    )?;
    twins.create(
        "CREATE TABLE r (name text REFERENCES t (name))",
        "distributed_by = 'name', colocate_with = 't'",
    )?;
    twins.compare(&[
        "INSERT INTO t SELECT i, CASE i % 2 WHEN 0 THEN 'N' ELSE 'n' END || i / 2, i FROM generate_series(0, 59) AS i",
        "INSERT INTO t VALUES (1, 'other')",
        "INSERT INTO t VALUES (100, 'N7')",
        "INSERT INTO t VALUES (100, 'N7') ON CONFLICT (name) DO UPDATE SET v = -1",
        "SELECT id FROM t WHERE name = 'N7'",
        "SELECT lower(name), sum(v) FROM t GROUP BY 1 ORDER BY 1",
        "UPDATE t SET name = name || 'X' WHERE id % 3 = 0",
        "INSERT INTO r SELECT name FROM t WHERE id < 30",
        "INSERT INTO r VALUES ('none')",
        "SELECT count(*) FROM t JOIN r USING (name)",
        "DELETE FROM t WHERE id = 2",
        "ALTER TABLE t RENAME name TO word; UPDATE t SET word = 'moved' || id WHERE id > 50",
    ], ROWS)?;
    let session = &twins.nodes[1];
    cluster.superuser(2)?.run("SELECT shardman.wait_cmd(shardman.drain_node(3))")?;
    session.run("ALTER TABLE t SET (num_parts = 4)")?;
    dump_and_restore(&cluster, "t, r")?;
    twins.compare(&["DELETE FROM t WHERE lower(word) = 'n20'"], ROWS)?;
    twins.create("CREATE TABLE word (name text PRIMARY KEY)", "replicated")?;
    twins.compare(
        &[
            "INSERT INTO word SELECT word FROM t",
            "ALTER TABLE t ADD FOREIGN KEY (word) REFERENCES word ON UPDATE CASCADE",
            "UPDATE word SET name = 'Cascaded' || name WHERE name LIKE 'moved%'",
        ],
        ROWS,
    )?;
    schemas_are_equal(&superusers(&cluster)?)?;
    let elsewhere = "SELECT count(*) FROM t JOIN pg_class AS c ON c.oid = t.tableoid
                     WHERE c.relname <> (shardman.get_partition_for_value('t', lower(word))).local_relname";
    assert_eq!(session.integer(elsewhere)?, 0);
    let plan = session.rows("EXPLAIN SELECT * FROM t WHERE lower(word) = 'n7'")?;
    assert_eq!(format!("{plan:?}").matches("Scan").count(), 1, "{plan:?}");
    session.run("CREATE TABLE one (id int PRIMARY KEY, name text) WITH (distributed_by = 'lower(name)', num_parts = 1);
                 ALTER TABLE one ADD x int UNIQUE")?;
    assert_eq!(session.value("SELECT pg_get_partkeydef('one'::regclass)")?, "HASH (lower(name))");
    are_refused(
        session,
        &[
            ("CREATE TABLE u (a int) WITH (distributed_by = '(a + random())')", "42P17"),
            ("CREATE TABLE u (a int) WITH (distributed_by = 'a)); SELECT ((1')", "22023"),
            ("CREATE TABLE u (a int) WITH (distributed_by = 'abs(b)')", "42703"),
        ],
    )
}

#[test]
fn a_row_type_keeps_its_fields_while_a_table_is_distributed_by_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run("CREATE TYPE sku AS (n int, spare int); CREATE TYPE label AS (n int)")?;
    one.run("CREATE TABLE place (n int PRIMARY KEY) WITH (replicated)")?;
    for (table, key) in [("by_type", "sku"), ("by_row", "place[]")] {
        one.run(&format!(
            "CREATE TABLE {table} (k {key} PRIMARY KEY, v label) WITH (distributed_by = 'k', num_parts = 4)"
        ))?;
    }
    one.run("INSERT INTO by_type SELECT (i, 0)::sku FROM generate_series(1, 20) AS i")?;
    are_refused(
        &two,
        &[
            ("ALTER TYPE sku ADD ATTRIBUTE variant int", "0A000"),
            ("ALTER TYPE sku DROP ATTRIBUTE spare", "0A000"),
            ("ALTER TABLE place ADD COLUMN floor int", "0A000"),
        ],
    )?;
    two.run("ALTER TYPE label ADD ATTRIBUTE color text; ALTER TYPE sku RENAME ATTRIBUTE spare TO variant")?;
    let again = "INSERT INTO by_type SELECT (i, 0)::sku FROM generate_series(1, 20) AS i ON CONFLICT DO NOTHING";
    two.run(again)?;
    assert_eq!(one.integer("SELECT count(*) FROM by_type")?, 20);
    Ok(())
}

#[test]
fn a_key_that_would_be_hashed_in_two_ways_is_refused() -> anyhow::Result<()> {
    if !regress::has_icu()? {
        return Ok(());
    }
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE COLLATION ci (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
         CREATE TABLE t (s text COLLATE \"C\") WITH (distributed_by = '(s COLLATE \"C\")', num_parts = 2)",
    )?;
    are_refused(
        &session,
        &[
            ("CREATE TABLE u (s text) WITH (distributed_by = '(s COLLATE ci)')", "22023"),
            (
                "CREATE TABLE u (s text COLLATE ci) WITH (distributed_by = '(s COLLATE \"C\")')",
                "22023",
            ),
            ("ALTER TABLE t SET (distributed_by = '(s COLLATE ci)')", "22023"),
            ("CREATE TABLE u (b bytea) WITH (distributed_by = '(b::text)')", "22023"),
            ("CREATE TABLE u (f float8) WITH (distributed_by = 'md5(f::text)')", "22023"),
            ("CREATE TABLE u (a aclitem) WITH (distributed_by = 'a')", "0A000"),
            ("CREATE TABLE u (a aclitem[]) WITH (distributed_by = 'a')", "0A000"),
        ],
    )
}

#[test]
fn a_key_that_is_not_null_after_an_outer_join_finds_its_partners() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k int, v int) WITH (distributed_by = '(coalesce(k, 0))', num_parts = 4);
         INSERT INTO t SELECT generate_series(0, 9), 0",
    )?;
    let outer = "SELECT count(*) FROM t AS a LEFT JOIN t AS b ON coalesce(a.k, 0) = coalesce(b.k, 0) AND b.v = 1";
    let partner = "coalesce(b.k, 0) = coalesce(c.k, 0)";
    assert_eq!(session.integer(&format!("{outer} JOIN t AS c ON {partner}"))?, 10);
    assert_eq!(
        session
            .integer(&format!("{outer} WHERE NOT EXISTS (SELECT FROM t AS c WHERE {partner})"))?,
        0
    );
    Ok(())
}
