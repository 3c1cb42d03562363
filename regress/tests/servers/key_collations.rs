//! Keys under a nondeterministic collation, which PostgreSQL's hashes follow for `text` and `varchar` only.

use regress::{Session, TestCluster, caseless_collation, has_icu};

use crate::twins::{are_refused, are_unsupported};

/// Two nodes with the collation `ci`; `None` if this PostgreSQL has no such collations.
fn set() -> anyhow::Result<Option<(TestCluster, Session)>> {
    if !has_icu()? {
        return Ok(None);
    }
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(&format!("CREATE COLLATION ci ({})", caseless_collation()?))?;
    Ok(Some((cluster, one)))
}

#[test]
fn rows_are_not_placed_by_a_hash_that_tells_equal_values_apart() -> anyhow::Result<()> {
    let Some((_cluster, one)) = set()? else { return Ok(()) };
    one.run(
        "CREATE TYPE pair AS (n int, v name COLLATE ci); CREATE TABLE plain (v name COLLATE ci)",
    )?;
    are_unsupported(
        &one,
        &[
            "CREATE TABLE t (v char(8) COLLATE ci) WITH (distributed_by = 'v')",
            "CREATE TABLE t (v name[] COLLATE ci) WITH (distributed_by = 'v')",
            "CREATE TABLE t (v pair) WITH (distributed_by = 'v')",
            "CREATE TABLE t (v text COLLATE ci) WITH (distributed_by = 'lower(v)::char(3)')",
        ],
    )?;
    one.run("CREATE TABLE whole (v name COLLATE ci) WITH (distributed_by = 'v', num_parts = 1)")?;
    are_refused(
        &one,
        &[
            ("ALTER TABLE plain SET (distributed_by = 'v')", "0A000"),
            ("ALTER TABLE whole SET (num_parts = 2)", "0A000"),
        ],
    )?;
    one.run("CREATE TABLE t (v varchar COLLATE ci) WITH (distributed_by = 'v', num_parts = 2)")
}

#[test]
fn a_unique_column_finds_all_equal_values() -> anyhow::Result<()> {
    let Some((_cluster, one)) = set()? else { return Ok(()) };
    one.run("CREATE TABLE t (k int, n name COLLATE ci UNIQUE, c char(8) COLLATE ci UNIQUE) WITH (distributed_by = 'k', num_parts = 4)")?;
    one.run("INSERT INTO t SELECT k, chr(k), chr(k) FROM generate_series(97, 122) AS k")?;
    one.run(
        "INSERT INTO t SELECT k, chr(k) FROM generate_series(65, 90) AS k ON CONFLICT DO NOTHING",
    )?;
    assert_eq!(one.integer("SELECT count(*) FROM t")?, 26);
    for letter in 'A'..='Z' {
        assert_eq!(one.integer(&format!("SELECT count(*) FROM t WHERE c = '{letter}'"))?, 1);
    }
    Ok(())
}

#[test]
fn a_log_accepts_one_of_two_equal_values() -> anyhow::Result<()> {
    let Some((cluster, one)) = set()? else { return Ok(()) };
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE t (k int PRIMARY KEY, v name COLLATE ci UNIQUE) WITH (replicated, log = 'l')",
    )?;
    let two = cluster.session(2)?;
    one.run("BEGIN; INSERT INTO t VALUES (1, 'a')")?;
    two.run("BEGIN; INSERT INTO t VALUES (2, 'A')")?;
    one.run("COMMIT")?;
    assert!(two.run("COMMIT").is_err());
    assert_eq!(cluster.session(2)?.integer("SELECT sum(k) FROM t")?, 1);
    Ok(())
}
