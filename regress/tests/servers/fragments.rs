//! The parts of a query that each node runs add up to one server's answer.

use regress::{TestCluster, key_on_node};

use crate::twins::Twins;
use crate::waiting::behind;

const SHARDED: &str = "distributed_by = 'id', num_parts = 2";

/// Compares statements over `t`, which has twelve rows, and `u`, which has the same in another colocation group.
/// Each runs through both nodes.
fn agree(statements: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    for table in ["t", "u"] {
        twins.create(&format!("CREATE TABLE {table} (id int, a int[])"), SHARDED)?;
        let fill =
            format!("INSERT INTO {table} SELECT i, ARRAY[i] FROM generate_series(1, 12) AS i");
        twins.compare(&[&fill], "SELECT 1")?;
    }
    statements.iter().try_for_each(|it| twins.compare(&[it, it], "SELECT count(*) FROM t"))
}

#[test]
fn a_union_keeps_arms_that_have_no_rows_on_this_node() -> anyhow::Result<()> {
    agree(&[
        "WITH c AS (SELECT unnest(a) FROM t WHERE id = 1), d AS (SELECT unnest(a) FROM u WHERE id = 1)
         TABLE c UNION ALL TABLE d",
        "WITH c AS (SELECT unnest(a) FROM t WHERE id = 1), d AS (SELECT unnest(a) FROM u WHERE id = 3)
         TABLE c UNION ALL TABLE d ORDER BY 1",
    ])
}

#[test]
fn a_list_of_keys_may_have_two_dimensions() -> anyhow::Result<()> {
    agree(&[
        "SELECT id FROM t WHERE id = ANY (ARRAY['{3,7}'::int[], '{1,2}']) ORDER BY 1",
        "SELECT id FROM t WHERE id = ANY (ARRAY['{1,2}'::int[], '{3,4}']) ORDER BY 1",
    ])
}

#[test]
fn floats_are_printed_alike_beside_a_column_that_travels_as_text() -> anyhow::Result<()> {
    agree(&[
        "SET extra_float_digits = 0",
        "SELECT id, (id / 7::float8)::text, id::text::tsquery FROM t ORDER BY 1",
    ])
}

#[test]
fn a_volatile_condition_runs_once_for_each_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE t (id int) WITH ({SHARDED}); INSERT INTO t SELECT generate_series(1, 12); CREATE SEQUENCE q;
         CREATE FUNCTION yes() RETURNS bool STABLE LANGUAGE plpgsql AS 'BEGIN RETURN true; END';
         SELECT count(*) FROM t WHERE nextval('q') + id > 0 AND yes()"
    ))?;
    assert_eq!(session.integer("SELECT currval('q')")?, 12);
    Ok(())
}

/// Tables `t` and `u`, of which the second is so large that only the rows that `t` asks for are read.
fn with_large_tables() -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(2)?;
    for (table, rows) in [("t", 22_000), ("u", 21_000)] {
        cluster.session(1)?.run(&format!(
            "CREATE TABLE {table} (id int, k int, v int) WITH ({SHARDED});
             INSERT INTO {table} SELECT i, i, i % 100 FROM generate_series(1, {rows}) AS i; ANALYZE {table}"
        ))?;
    }
    Ok(cluster)
}

#[test]
fn an_update_that_has_waited_finds_the_partner_of_the_new_row() -> anyhow::Result<()> {
    let cluster = with_large_tables()?;
    let (first, key) = (cluster.session(2)?, key_on_node(&cluster, "t", 2)?);
    first.run(&format!("BEGIN; UPDATE t SET k = 77 WHERE id = {key}"))?;
    let update = format!("UPDATE t SET v = (SELECT v FROM u WHERE u.id = t.k) WHERE id = {key}");
    behind(&first, (&first, "COMMIT"), (cluster.session(1)?, &update))?.1?;
    assert_eq!(first.value(&format!("SELECT (k, v) FROM t WHERE id = {key}"))?, "(77,77)");
    Ok(())
}

#[test]
fn all_rows_of_a_sample_find_their_partners() -> anyhow::Result<()> {
    let cluster = with_large_tables()?;
    let alone =
        "SELECT count(*) - count(u.id) FROM t TABLESAMPLE BERNOULLI (50) LEFT JOIN u ON u.k = t.k
                 WHERE t.v = 1 AND t.k < 20000";
    assert_eq!(cluster.session(1)?.integer(alone)?, 0);
    Ok(())
}

const FIRST_ROW: &str = "SELECT id FROM r ORDER BY g LIMIT 1";

/// A sharded table `t`, and a replicated one `r` of which each node has another [`FIRST_ROW`].
fn with_copies_in_two_orders() -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE t (id int, v int) WITH ({SHARDED}); INSERT INTO t SELECT generate_series(1, 12);
         CREATE TABLE r (id int PRIMARY KEY, g int) WITH (replicated); INSERT INTO r VALUES (2, 0), (1, 0)"
    ))?;
    let far = cluster.superuser(2)?;
    far.run("SET shardman.sync_schema = off; CLUSTER r USING r_pkey")?;
    assert_ne!(session.integer(FIRST_ROW)?, far.integer(FIRST_ROW)?);
    Ok(cluster)
}

#[test]
fn all_partitions_merge_from_the_same_replicated_rows() -> anyhow::Result<()> {
    let cluster = with_copies_in_two_orders()?;
    let session = cluster.session(1)?;
    // With a unique column a MERGE runs partition by partition.
    session.run("ALTER TABLE t ADD email text UNIQUE")?;
    for source in [
        format!("(SELECT generate_series(1, 12), id FROM ({FIRST_ROW}) AS f)"),
        "(SELECT t.id, w.id FROM t, w)".to_owned(),
        "ROWS FROM (generate_series(1, 12), unnest(array_fill((TABLE w), ARRAY[12])))".to_owned(),
    ] {
        session.run(&format!(
            "UPDATE t SET v = NULL;
             WITH w AS ({FIRST_ROW}) MERGE INTO t USING {source} AS s(id, v) ON t.id = s.id WHEN MATCHED THEN UPDATE SET v = s.v"
        ))?;
        assert_eq!(session.integer("SELECT count(DISTINCT v) FROM t")?, 1, "{source}");
    }
    session.run(
        "WITH w AS (SELECT 12) MERGE INTO t USING generate_series(1, (TABLE w)) AS s(id) ON t.id = s.id
         WHEN MATCHED THEN UPDATE SET v = s.id",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM t WHERE v = id")?, 12);
    Ok(())
}

#[test]
fn a_subquery_picks_the_same_replicated_row_for_all_nodes() -> anyhow::Result<()> {
    let cluster = with_copies_in_two_orders()?;
    let session = cluster.session(1)?;
    session.run(&format!("UPDATE t SET v = ({FIRST_ROW})"))?;
    for picked in [
        "SELECT count(DISTINCT v) FROM t".to_owned(),
        format!("SELECT count(DISTINCT s.id) FROM t, ({FIRST_ROW}) AS s"),
        "WITH w AS (TABLE r), s AS (SELECT DISTINCT ON (g) id FROM w) SELECT count(DISTINCT s.id) FROM t, s".to_owned(),
        "SELECT count(DISTINCT a) FROM t, (SELECT array_agg(id + g) AS a FROM r) AS s".to_owned(),
        "SELECT count(DISTINCT a) FROM t, (SELECT array_agg(id ORDER BY g) AS a FROM r) AS s".to_owned(),
        "SELECT count(DISTINCT a) FROM t, unnest(ARRAY(SELECT id FROM r)) WITH ORDINALITY AS s(a, n) WHERE n = 1".to_owned(),
        "UPDATE t SET v = (ARRAY(SELECT id FROM r ORDER BY g))[1]; SELECT count(DISTINCT v) FROM t".to_owned(),
        "SELECT count(DISTINCT a) FROM t, (SELECT max((SELECT id FROM r WHERE g = o.g LIMIT 1)) AS a FROM r AS o) AS s".to_owned(),
    ] {
        assert_eq!(session.integer(&picked)?, 1, "{picked}");
    }
    Ok(())
}

#[test]
fn a_with_query_that_locks_rows_runs_once() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE j (id int PRIMARY KEY, state text) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE u (id int PRIMARY KEY, plan text);
         INSERT INTO j SELECT generate_series(1, 20), 'new'; INSERT INTO u SELECT generate_series(1, 20), 'free'; ANALYZE j, u;
         WITH c AS (SELECT id FROM j WHERE state = 'new' ORDER BY id LIMIT 2 FOR UPDATE SKIP LOCKED)
         UPDATE j SET state = 'run' FROM c, u WHERE j.id = c.id AND u.id = j.id AND lower(u.plan) = 'free'",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM j WHERE state = 'run'")?, 2);
    Ok(())
}

#[test]
fn a_volatile_with_query_runs_once() -> anyhow::Result<()> {
    agree(&["WITH q AS (SELECT id, x FROM t JOIN (SELECT id, random() AS x FROM u) AS z USING (id) ORDER BY 1 LIMIT 1)
             SELECT count(DISTINCT (SELECT x FROM q WHERE q.id <= i)) FROM generate_series(1, 8) AS i"])
}

#[test]
fn a_subquery_may_lock_rows_beside_a_fragment() -> anyhow::Result<()> {
    agree(&[
        "SELECT count(*) FROM (SELECT t.* FROM t JOIN (SELECT id, count(*) FROM u GROUP BY id) AS q USING (id) FOR UPDATE OF t) AS x",
    ])
}

#[test]
fn the_value_of_an_anonymous_record_is_not_sent() -> anyhow::Result<()> {
    agree(&[
        "SELECT count(*) FROM t, LATERAL (SELECT pg_stat_get_wal(), id OFFSET 0) AS s",
        "DO 'DECLARE r record := (1, 2); BEGIN PERFORM count(*) FROM t, LATERAL (SELECT r, id OFFSET 0) AS s; END'",
    ])
}

#[test]
fn a_sort_key_over_two_tables_is_no_condition_of_a_join() -> anyhow::Result<()> {
    let plan = "SET enable_hashjoin = off; SET enable_mergejoin = off; SET enable_material = off; SET enable_seqscan = off";
    let join = "t AS x LEFT JOIN (t AS y JOIN t AS z USING (id)) USING (id)";
    let sorted = format!(
        "SELECT count(id) FROM (SELECT y.id FROM {join} ORDER BY x.a[2] + y.a[2] LIMIT 99) AS s"
    );
    agree(&[
        &format!("CREATE INDEX ON t (id); {plan}"),
        &sorted,
        &format!("SET enable_partitionwise_join = on; {sorted}"),
        &format!(
            "SET shardman.enable_node_statements = off; SELECT sum(x.a[1] + y.a[1]) FROM {join} ORDER BY 1"
        ),
    ])
}

#[test]
fn a_sort_key_that_reads_a_subquery_is_no_condition_of_a_join() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (id int PRIMARY KEY, n int)", SHARDED)?;
    twins.compare(&["INSERT INTO t SELECT generate_series(1, 12)", "ANALYZE t"], "SELECT 1")?;
    let plan = "SET enable_hashjoin = off; SET enable_mergejoin = off; SET enable_material = off; SET enable_seqscan = off";
    let from =
        "(SELECT max(id) FROM t) AS x (id) LEFT JOIN (t AS y JOIN t AS z USING (id)) USING (id)";
    twins.agree_on(&[
        &format!("{plan}; SELECT y.id FROM {from} ORDER BY x.id + y.n"),
        &format!("SELECT sum(x.id + y.id) FROM {from} ORDER BY 1"),
        &format!("SELECT unnest(ARRAY[x.id, y.n]) FROM {from} ORDER BY 1"),
    ])
}

#[test]
fn the_whole_row_of_a_group_can_be_used_in_expressions() -> anyhow::Result<()> {
    // The planner prefers partial groups where all partitions are local.
    let cluster = TestCluster::up(1)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (id int, n int)", SHARDED)?;
    let rows = "INSERT INTO t SELECT i % 6, i % 2 FROM generate_series(1, 3000) AS i; ANALYZE t";
    twins.compare(&[rows], "SELECT 1")?;
    for settings in ["SET enable_hashagg = on", "SET shardman.enable_node_statements = off"] {
        twins.agree_on(&[
            settings,
            "SELECT to_jsonb(t), count(*) FROM t GROUP BY t",
            "SELECT min(t::text) OVER (ORDER BY current_date) FROM t GROUP BY t::text",
            "SELECT t::text || count(*) FROM t GROUP BY t::text",
            "SELECT count(*) FROM t GROUP BY t::text HAVING length(t::text) < count(*)",
        ])?;
    }
    Ok(())
}

#[test]
fn the_output_of_exists_decides_which_query_an_aggregate_belongs_to() -> anyhow::Result<()> {
    agree(&[
        "SELECT bool_and((SELECT bool_or(EXISTS (SELECT x.id FROM u AS y WHERE y.id = t.id)) FROM u AS x)) FROM t",
    ])
}
