//! System columns of rows on other nodes.

use regress::{Session, TestCluster};

use crate::twins::{Twins, are_refused, are_unsupported};

#[test]
fn a_ctid_identifies_a_row_only_together_with_its_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (k varchar, v int)", "distributed_by = 'k', num_parts = 4")?;
    let look = "SELECT * FROM t ORDER BY v";
    twins.compare(&["INSERT INTO t SELECT i % 20, i FROM generate_series(1, 60) AS i"], look)?;
    let ambiguous = [
        "DELETE FROM t WHERE ctid IN (SELECT ctid FROM t WHERE v < 3 LIMIT 2)",
        "DELETE FROM t WHERE k IN ('1', '2') AND ctid = ANY (ARRAY(SELECT ctid FROM t LIMIT 2))",
        "DELETE FROM t WHERE ctid NOT IN (SELECT min(ctid) FROM t GROUP BY k)",
        "DELETE FROM t USING t AS u WHERE t.ctid < u.ctid AND t.v = u.v",
        "DELETE FROM t USING t AS u WHERE (t.v / 9, t.ctid) < (u.v / 9, u.ctid)",
        "WITH b AS (SELECT ctid FROM t LIMIT 2) UPDATE t SET v = 0 FROM b WHERE t.ctid = b.ctid",
        "WITH d AS (DELETE FROM t WHERE ctid = '(0,1)' RETURNING v) SELECT * FROM d",
        "SELECT * FROM t WHERE EXISTS (SELECT WHERE t.ctid = '(0,1)')",
        "DELETE FROM t WHERE ctid IN (SELECT ctid FROM t LIMIT 1) OR k = '99'",
        "DELETE FROM t USING t AS u WHERE t.k = u.k AND t.ctid IN (SELECT ctid FROM t LIMIT 1)",
        "DELETE FROM t WHERE ctid = '(0,1)' AND EXISTS (SELECT FROM t AS u WHERE u.k = t.k)",
        "DELETE FROM t WHERE ctid = '(0,1)' AND k IN (SELECT k FROM t)",
    ];
    are_unsupported(&twins.nodes[0], &ambiguous)?;
    twins.nodes[0].run(
        "CREATE TABLE g (k int, y int) WITH (distributed_by = 'k', num_parts = 2, partition_by = 'y', partition_bounds = '{{0,1},{1,2}}');
         INSERT INTO g VALUES (1, 0), (1, 1)",
    )?;
    let by = |columns| {
        format!("DELETE FROM g WHERE ({columns}) IN (SELECT {columns} FROM g WHERE y = 0 LIMIT 9)")
    };
    for columns in ["k, ctid", "k, y, ctid", "tableoid, ctid"] {
        are_refused(&twins.nodes[0], &[(&by(columns), "0A000")])?;
    }
    assert_eq!(twins.nodes[0].integer("SELECT count(*) FROM g")?, 2);
    twins.compare(
        &[
            "DELETE FROM t WHERE (tableoid, ctid) IN (SELECT tableoid, ctid FROM t ORDER BY v LIMIT 5)",
            "DELETE FROM t WHERE (k, ctid) IN (SELECT k, ctid FROM t ORDER BY v LIMIT 5)",
            "DELETE FROM t WHERE k = '12' AND ctid IN (SELECT ctid FROM t WHERE k = '12' ORDER BY v LIMIT 1)",
            "SELECT count(*) FROM t WHERE ctid <> (SELECT min(ctid) FROM t AS u WHERE u.k = t.k)",
            "SELECT count(*) FROM t WHERE EXISTS (SELECT FROM t AS u WHERE u.k = t.k AND u.ctid < t.ctid)",
            "SELECT count(*) FROM t, t AS u WHERE (t.k, t.ctid) < (u.k, u.ctid)",
            "DELETE FROM t USING t AS u WHERE t.ctid < u.ctid AND t.k = u.k",
            "UPDATE t SET v = -v WHERE ctid BETWEEN '(0,0)' AND '(100,0)'",
        ],
        look,
    )
}

/// The id and xmin of each row, from statements that run whole on the row's node.
fn versions(session: &Session) -> anyhow::Result<Vec<Vec<Option<String>>>> {
    let each: String =
        (1..=9).map(|id| format!("SELECT id, xmin FROM t WHERE id = {id};")).collect();
    session.rows(&each)
}

#[test]
fn a_row_has_the_same_xmin_in_every_plan() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v float) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT generate_series(1, 9)",
    )?;
    for node_statements in ["on", "off"] {
        session.run(&format!("SET shardman.enable_node_statements = {node_statements}"))?;
        for statement in [
            "SELECT id, xmin FROM t",
            "SELECT id, xmin FROM t WHERE xmin::text <> '0' ORDER BY id LIMIT 20 FOR UPDATE",
            "SELECT id, u.xmin FROM t LEFT JOIN t AS u USING (id)",
            "UPDATE t SET v = 1 RETURNING id, xmin",
            "UPDATE t SET v = pg_backend_pid() + random() RETURNING id, xmin",
            "UPDATE t SET v = 2 FROM (SELECT id, xmin FROM t OFFSET 0) AS s
             WHERE t.id = s.id AND t.xmin = s.xmin RETURNING t.id, t.xmin",
        ] {
            let mut rows = session.rows(statement)?;
            rows.sort();
            assert_eq!(rows, versions(&session)?, "{statement}");
        }
    }
    Ok(())
}

#[test]
fn system_columns_of_a_replicated_table_are_those_of_the_own_copy() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE r (id int PRIMARY KEY, n int)", "replicated")?;
    twins.create("CREATE TABLE t (id int, r int)", "distributed_by = 'id', num_parts = 2")?;
    let chosen = "ctid IN (SELECT r.ctid FROM r JOIN t ON t.r = r.id";
    let key = regress::key_on_node(&cluster, "t", 2)?;
    twins.compare(
        &[
            // Leaves dead rows in one copy.
            "INSERT INTO r VALUES (9), (9)",
            "INSERT INTO r SELECT generate_series(1, 6), 0; INSERT INTO t SELECT i, i % 2 + 3 FROM generate_series(1, 40) AS i",
            &format!("UPDATE r SET n = 1 WHERE {chosen} WHERE t.id = {key})"),
            &format!("DELETE FROM r WHERE {chosen})"),
        ],
        "TABLE r ORDER BY id",
    )?;
    let routed = format!("SELECT r.ctid FROM r, t WHERE r.id = 1 AND t.id = {key}");
    assert_eq!(
        twins.nodes[0].value(&routed)?,
        twins.nodes[0].value("SELECT ctid FROM r WHERE id = 1")?
    );
    Ok(())
}

#[test]
fn a_ctid_alone_is_refused_in_statements_for_one_key_too() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, k int)
             WITH (distributed_by = 'id', num_parts = 2, partition_by = 'k', partition_bounds = '{{0,10},{10,20}}');
         CREATE TABLE m (id int, k int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    are_unsupported(
        &session,
        &[
            "DELETE FROM t WHERE id = 1 AND ctid IN (SELECT ctid FROM t WHERE id = 1 AND k < 10 LIMIT 9)",
            "MERGE INTO m USING (SELECT k FROM m WHERE ctid = (SELECT ctid FROM m WHERE id = 1)) AS s
             ON m.id = 1 AND m.k = s.k WHEN NOT MATCHED THEN INSERT VALUES (1, k)",
        ],
    )
}
