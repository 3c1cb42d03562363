//! Queries whose columns PostgreSQL prints under other names keep their meaning.

use regress::TestCluster;

use crate::privileges::administer;
use crate::twins::{Twins, are_refused};

#[test]
fn statements_keep_the_names_of_their_columns() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE EXTENSION hstore")?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (k int, a int)", "distributed_by = 'k', num_parts = 4")?;
    twins.create("CREATE TABLE r (k int)", "replicated")?;
    twins.compare(
        &[
            "INSERT INTO t SELECT n / 2, n FROM generate_series(2, 13) AS n; INSERT INTO r SELECT generate_series(1, 5)",
            "SELECT public.hstore(s) FROM (SELECT k AS a, a FROM t) AS s ORDER BY 1",
            "SELECT ARRAY(SELECT -k AS k FROM r AS x FULL JOIN r AS y USING (k) ORDER BY k::int LIMIT 2) FROM t",
            "SELECT jsonb_object_agg(k, s) FROM (SELECT k, 0 AS a, k AS a FROM t) AS s GROUP BY k ORDER BY k",
            "SELECT (SELECT j.a FROM (SELECT 7 AS a) AS x JOIN (SELECT 7 AS a) AS y USING (a) AS t)
             FROM t JOIN (SELECT k + 1 AS a FROM r) AS v USING (a) AS j ORDER BY 1",
            "SET LOCAL shardman.exchange = force;
             SELECT count(*) FROM t JOIN t AS u ON t.a = u.k
             WHERE NOT EXISTS (SELECT FROM (r AS x FULL JOIN r AS y USING (k)) AS j WHERE j.k = u.a)",
            "SELECT -a AS ctid FROM t WHERE k = 1 ORDER BY t.ctid",
            "SELECT json_agg(s) OVER () FROM (SELECT k AS a, a FROM t WHERE k = 1) AS s",
        ],
        "SELECT count(*) FROM t",
    )
}

#[test]
fn a_view_is_not_rebuilt_with_other_names() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, j jsonb) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)",
    )?;
    let change = "ALTER TABLE t SET (num_parts = 3)";
    for query in [
        "SELECT to_jsonb(s) FROM (SELECT t.id, r.id FROM t, r) AS s",
        "SELECT x.id FROM t FULL JOIN r USING (id), jsonb_to_record(j) AS x(id int)",
        "SELECT -id AS id FROM t FULL JOIN r USING (id) ORDER BY id::int LIMIT 1",
        "SELECT 0 AS id, 0 AS z UNION ALL (SELECT -id, id FROM t FULL JOIN r USING (id) ORDER BY id LIMIT 1)",
        "SELECT -id AS a, id AS b FROM t FULL JOIN r USING (id) ORDER BY id LIMIT 1; ALTER VIEW v RENAME a TO id",
        "SELECT m FROM (t JOIN jsonb_to_record(j) AS x(id int) USING (id)) AS joined(m)",
        "SELECT to_json(m) FROM t JOIN r USING (id) AS m",
        "SELECT ROW(id, j)::record = ROW(1, j)::record FROM t",
    ] {
        one.run(&format!("CREATE VIEW v AS {query}"))?;
        are_refused(
            &one,
            &[(change, "0A000"), ("CREATE POLICY p ON r USING (EXISTS (TABLE v))", "0A000")],
        )?;
        are_refused(&two, &[(change, "0A000")])?;
        one.run("DROP VIEW v")?;
    }
    one.run("CREATE TABLE guarded (id int); CREATE POLICY p ON guarded USING ((SELECT to_jsonb(s) ? 'id_1' FROM (SELECT id, id) AS s))")?;
    are_refused(&one, &[("SELECT shardman.distribute_table('guarded', 'id', 2)", "0A000")])?;
    one.run("CREATE VIEW v AS SELECT id, to_jsonb(t) FROM t FULL JOIN r USING (id) ORDER BY id")?;
    one.run(change)
}

#[test]
fn a_column_may_be_named_like_the_alias_of_its_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, r1 int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 8), 0;
         CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER pass BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION pass();
         INSERT INTO t SELECT generate_series(1, 8), 1 ON CONFLICT (id) DO UPDATE SET (r1) = (SELECT excluded.r1);
         UPDATE t SET id = id + 100",
    )?;
    assert_eq!(session.integer("SELECT sum(r1) FROM t WHERE id > 100")?, 8);
    Ok(())
}

#[test]
fn a_merged_column_is_not_taken_for_one_with_a_generated_name() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (c1 int, v int, v_1 int, o int)",
        "distributed_by = 'c1', num_parts = 4",
    )?;
    twins.create("CREATE TABLE narrow (k int, v int)", "replicated")?;
    twins.create("CREATE TABLE wide (c1 bigint, v bigint)", "replicated")?;
    let statements = [
        "SELECT t.v, c1 FROM t LEFT JOIN wide USING (c1) ORDER BY c1 LIMIT 3",
        "UPDATE t SET o = t.v FROM narrow LEFT JOIN wide USING (v) WHERE t.c1 = k",
        "SELECT ARRAY(SELECT -k AS v_1 FROM (narrow a JOIN narrow b USING (k, v)) AS j(x),
                          narrow LEFT JOIN wide USING (v) AS m WHERE x = 1 ORDER BY m.v LIMIT 2) FROM t",
        "SELECT ARRAY(SELECT -k AS v FROM (SELECT k FROM narrow) AS s ORDER BY m.v, k LIMIT 2)
         FROM t LEFT JOIN wide USING (v) AS m WHERE t.c1 = 1",
        "SELECT *, -n AS a_1 FROM (SELECT c1 AS a, k AS a, k AS n FROM t, narrow WHERE c1 = 1) AS s ORDER BY 2",
        "DELETE FROM t USING narrow LEFT JOIN wide USING (v) WHERE t.c1 = k AND t.v > 18",
    ];
    let look = "TABLE t ORDER BY c1";
    twins.compare(
        &["INSERT INTO t SELECT n, 21 - n, 100 + n FROM generate_series(1, 20) AS n; INSERT INTO narrow SELECT c1, c1 FROM t"],
        look,
    )?;
    // Each statement goes through both nodes, since only one of them prints it.
    statements.iter().try_for_each(|it| twins.compare(&[it, it], look))
}

#[test]
fn aliases_of_columns_leave_out_a_dropped_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    let columns = "(id int PRIMARY KEY, gone int, k int, v int)";
    twins.create(&format!("CREATE TABLE t {columns}"), "distributed_by = 'id', num_parts = 4")?;
    twins.create(&format!("CREATE TABLE r {columns}"), "replicated")?;
    twins.compare(
        &[
            "ALTER TABLE t DROP gone; ALTER TABLE r DROP gone",
            "INSERT INTO t SELECT n, n / 2, -n FROM generate_series(1, 9) AS n",
            "INSERT INTO r SELECT n, n + 10, n + 20 FROM generate_series(7, 12) AS n",
            "SELECT id, (SELECT count(*) FROM t AS b (x, y) WHERE b.y = t.id) FROM t ORDER BY 1",
            "SELECT x, y, t.k FROM r AS b (x, y) LEFT JOIN t ON t.id = x ORDER BY 1",
            "MERGE INTO t USING r AS b (x, y) ON t.id = x
             WHEN MATCHED THEN UPDATE SET v = y WHEN NOT MATCHED THEN INSERT VALUES (x, y, b.v)",
        ],
        "TABLE t ORDER BY id",
    )
}
