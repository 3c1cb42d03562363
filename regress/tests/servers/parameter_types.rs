//! A value that is sent as a parameter keeps its type, also one that a user has created.

use regress::TestCluster;

use crate::twins::Twins;

/// A sharded table `t` with a column of the enum `priority`, whose values do not sort like their labels.
fn tasks(cluster: &TestCluster) -> anyhow::Result<Twins> {
    let twins = Twins::on(cluster)?;
    twins.nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE TYPE priority AS ENUM ('low', 'high'); CREATE DOMAIN given AS int NOT NULL;
         RESET shardman.broadcast_ddl",
    )?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, p public.priority, n int)",
        "distributed_by = 'id', num_parts = 2",
    )?;
    let fill = "INSERT INTO t SELECT i, 'low', i FROM generate_series(1, 3000) AS i; ANALYZE t";
    twins.compare(&[fill], "SELECT")?;
    Ok(twins)
}

#[test]
fn a_column_of_the_outer_side_of_a_join_keeps_its_type() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = tasks(&cluster)?;
    twins.create(
        "CREATE TABLE o (x public.priority, y public.priority, v public.given, w public.given)",
        "distributed_by = 'v', num_parts = 3",
    )?;
    twins.compare(&["INSERT INTO o VALUES ('low', 'high', 9, 10); ANALYZE o"], "SELECT")?;
    let joined = |condition| format!("SELECT count(id) FROM o LEFT JOIN t ON {condition}");
    twins.agree_on(&[
        "SET shardman.enable_node_statements = off",
        &joined("x < y OR n = 1"),
        &joined("x > y OR n = 1"),
        &joined("p = least(x, y)"),
        &joined("ARRAY[x] = ARRAY[p] OR n = 1"),
        &joined("v < w OR n = 1"),
        &joined("CASE WHEN n > 1 THEN v ELSE w END < w"),
        "SELECT count(id) FROM (SELECT) AS one LEFT JOIN o ON v = 0 LEFT JOIN t ON coalesce(v, w, n) = 1",
    ])
}

#[test]
fn other_nodes_need_not_know_the_types_of_an_ordinary_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = &tasks(&cluster)?.nodes[0];
    session.run(
        r#"CREATE TYPE size AS ENUM ('small', 'large'); CREATE COLLATION bytewise FROM "C";
           CREATE TABLE o AS SELECT 2 AS v, 'small'::size AS x, 'large'::size AS y, '{small}'::size[] AS sizes,
                                    'a'::text COLLATE bytewise AS word;
           ANALYZE o"#,
    )?;
    for condition in ["x < y", "cardinality(sizes) = 1", "word > 'B'"] {
        for statement in [
            "SELECT id FROM o LEFT JOIN t ON ({} OR n = 0) AND n < 4",
            "SELECT id FROM o JOIN t ON ({} OR n = 0) AND n < 4",
            "UPDATE t SET p = 'high' FROM o WHERE ({} OR n = 0) AND n < 4",
            "MERGE INTO t USING (SELECT * FROM o, generate_series(1, 3) AS i) AS s ON id = i WHEN MATCHED AND {} THEN UPDATE SET p = 'low'",
        ] {
            let statement = statement.replace("{}", condition);
            assert_eq!(session.answer(&statement)?.counts, [3], "{statement}");
        }
    }
    Ok(())
}

#[test]
fn an_array_of_a_domain_may_hold_the_nulls_of_an_outer_join() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = tasks(&cluster)?;
    twins.create(
        "CREATE TABLE o (id int, v public.given)",
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.compare(&["INSERT INTO o VALUES (1, 1), (2, 2); ANALYZE o"], "SELECT")?;
    let rows = "FROM t LEFT JOIN o USING (id) WHERE id < 5";
    let queries = [
        format!("SELECT id FROM o WHERE v = ANY (ARRAY(SELECT v {rows}))"),
        "SELECT id FROM t WHERE n = ANY (ARRAY[(SELECT min(v)::public.given FROM o), (SELECT v FROM o WHERE id = 9)])".to_owned(),
        format!("SELECT id FROM t WHERE n = cardinality((SELECT array_agg(v) {rows}))"),
        format!(
            "WITH q AS MATERIALIZED (SELECT id, array_agg(v) AS z {rows} GROUP BY 1)
             SELECT t.id, z FROM t JOIN q ON q.id = t.id AND cardinality(z) < n"
        ),
    ];
    for node_statements in ["on", "off"] {
        twins.agree_on(&[&format!("SET shardman.enable_node_statements = {node_statements}")])?;
        twins.agree_on(&queries.each_ref().map(String::as_str))?;
    }
    Ok(())
}

#[test]
fn a_parameter_of_an_upsert_keeps_its_type() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = tasks(&cluster)?;
    let upsert = |action| {
        format!(
            "DEALLOCATE ALL; PREPARE q (public.priority, public.priority, public.given, public.given) AS
             INSERT INTO t SELECT generate_series(1, 9) ON CONFLICT (id) DO UPDATE SET {action};
             EXECUTE q ('low', 'high', 9, 10)"
        )
    };
    twins.agree_on(&["SET plan_cache_mode = force_generic_plan"])?;
    twins.compare(
        &[
            &upsert("n = 0 WHERE CASE WHEN t.id > 0 THEN $1 ELSE $2 END < $2"),
            &upsert("n = 1 WHERE CASE WHEN t.id > 0 THEN $3 ELSE $4 END < $4"),
            &upsert("n = 2 WHERE t.p IN ($1, $2)"),
            &upsert("p = CASE WHEN t.id > 4 THEN $1 ELSE $2 END"),
        ],
        "SELECT * FROM t WHERE id < 10 ORDER BY id",
    )
}
