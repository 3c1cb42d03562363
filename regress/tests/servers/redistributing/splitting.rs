//! Partitions that are split and merged.

use regress::{Session, TestCluster};

use super::nothing_is_left;
use crate::twins::{Twins, are_refused};

const ROWS: &str = "SELECT count(*), sum(id), sum(v * id), (SELECT count(*) FROM line), (SELECT count(*) FROM other) FROM t";

/// Each way in which a statement finds its partitions.
const STATEMENTS: &[&str] = &[
    "DO $$ BEGIN FOR i IN 1..60 LOOP UPDATE t SET v = v + 1 WHERE id = i; END LOOP; END $$",
    "SELECT * FROM t WHERE id = ANY (ARRAY(SELECT generate_series(1, 60))) ORDER BY id",
    "SELECT sum(v) FROM t WHERE id IN (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20)",
    "INSERT INTO line SELECT id FROM t; INSERT INTO other SELECT i, i FROM generate_series(1, 200) AS i",
    "INSERT INTO other VALUES (1, -1)",
    "SELECT count(*), sum(v) FROM t JOIN line USING (id) JOIN other ON other.t = t.id",
    "SET LOCAL shardman.exchange = force; SELECT count(*), sum(v) FROM t JOIN other ON other.t = t.id",
    "UPDATE t SET v = v + 1 FROM (SELECT DISTINCT t FROM other) AS o WHERE o.t = t.id",
    "MERGE INTO t USING generate_series(250, 350) AS s ON t.id = s
     WHEN MATCHED THEN UPDATE SET v = v + 1 WHEN NOT MATCHED THEN INSERT VALUES (s, 0)",
    "SET LOCAL shardman.enable_node_statements = off;
     MERGE INTO t USING generate_series(1, 100) AS s ON t.id = s WHEN MATCHED THEN UPDATE SET v = v + 1;
     MERGE INTO t USING t AS s ON t.id = s.id WHEN MATCHED THEN UPDATE SET v = t.v + 1",
    "DELETE FROM t WHERE id > 280",
];

fn layout(session: &Session, table: &str) -> anyhow::Result<String> {
    session.value(&format!(
        "SELECT string_agg(format('%s/%s@%s', remainder, modulus, node_id), ' ' ORDER BY pnum)
         FROM shardman.part_bounds WHERE rel = '{table}'::regclass"
    ))
}

fn part(number: u16) -> String {
    format!("(SELECT part_name FROM shardman.parts WHERE rel = 't'::regclass AND pnum = {number})")
}

#[test]
fn partitions_are_split_where_they_are_and_merged() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let mut twins = Twins::on(&cluster)?;
    let session = cluster.session(1)?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, v int)",
        "distributed_by = 'id', num_parts = 2",
    )?;
    twins.create(
        "CREATE TABLE other (id int, t int REFERENCES t)",
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.compare(&["INSERT INTO t SELECT i, i FROM generate_series(1, 300) AS i"], "SELECT 1")?;
    let a = session
        .integer("SELECT node_id FROM shardman.parts WHERE rel = 't'::regclass AND pnum = 0")?;
    let b = 3 - a;
    session.run("ALTER TABLE t SET (num_parts = 4)")?;
    assert_eq!(layout(&session, "t")?, format!("0/4@{a} 1/4@{b} 2/4@{a} 3/4@{b}"));
    session.run(&format!("SELECT shardman.split_partition({}, {a})", part(1)))?;
    session.run(&format!("SELECT shardman.merge_partition({})", part(2)))?;
    twins.create(
        "CREATE TABLE line (id int REFERENCES t ON DELETE CASCADE, n serial, PRIMARY KEY (id, n))",
        "distributed_by = 'id', colocate_with = 't'",
    )?;

    cluster.dev(&["add"])?;
    twins.nodes.push(cluster.session(3)?);
    cluster
        .superuser(1)?
        .run(&format!("SELECT shardman.wait_cmd(shardman.move_part({}, 3))", part(3)))?;
    assert_eq!(layout(&twins.nodes[2], "line")?, format!("0/2@{a} 1/8@{b} 3/4@{b} 5/8@3"));
    twins.compare(STATEMENTS, ROWS)?;
    let elsewhere = "SELECT count(*) FROM t JOIN pg_class AS c ON c.oid = t.tableoid
                     WHERE c.relname IS DISTINCT FROM (shardman.get_partition_for_value('t', id)).local_relname";
    assert_eq!(session.integer(elsewhere)?, 0);
    are_refused(
        &session,
        &[
            (&format!("SELECT shardman.merge_partition({})", part(2)), "0A000"),
            ("SELECT shardman.split_partition('t')", "42704"),
        ],
    )?;

    // The halves are on two nodes.
    session.run(&format!("SELECT shardman.merge_partition({})", part(3)))?;
    assert_eq!(layout(&session, "line")?, format!("0/2@{a} 1/4@3 3/4@{b}"));
    twins.compare(STATEMENTS, ROWS)?;
    cluster.superuser(1)?.run("SELECT shardman.wait_cmd(shardman.pin('t', 1, 3))")?;
    are_refused(&session, &[(&format!("SELECT shardman.split_partition({})", part(0)), "0A000")])?;
    nothing_is_left(&cluster)
}
