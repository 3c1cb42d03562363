//! What one server does not compute, the nodes do not compute either. Otherwise they would divide by zero.

use regress::TestCluster;

use crate::twins::Twins;

const VIEWS: &str = "
    CREATE VIEW guarded WITH (security_barrier) AS SELECT z, sum(k / z) FROM t GROUP BY z;
    CREATE VIEW positive WITH (security_barrier) AS SELECT z FROM t GROUP BY z HAVING sum(z) > 0";

/// Compares queries on all nodes. `t` and `u` are not colocated, `r` is replicated, and all have the same rows.
fn agree(queries: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    let tables = [
        ("t", "distributed_by = 'k', num_parts = 4"),
        ("u", "distributed_by = 'g', num_parts = 3"),
        ("r", "replicated"),
    ];
    for (table, options) in tables {
        twins.create(&format!("CREATE TABLE {table} (k int, g int, z int)"), options)?;
        let fill = format!(
            "INSERT INTO {table} SELECT i, i % 3, i % 4 FROM generate_series(1, 24) AS i; ANALYZE {table}"
        );
        twins.compare(&[&fill], "SELECT")?;
    }
    twins.nodes[0].run("SET shardman.broadcast_ddl = on")?;
    twins.compare(&[VIEWS], "SELECT")?;
    twins.agree_on(queries)
}

#[test]
fn an_output_that_nothing_reads_is_not_computed() -> anyhow::Result<()> {
    agree(&[
        "SELECT g, n FROM (SELECT g, sum(k / z), count(*) AS n FROM t GROUP BY g) AS s",
        "SELECT n FROM (SELECT sum(k / z), count(*) AS n FROM t) AS s",
        "SELECT k FROM (SELECT k, 1 / z FROM t ORDER BY k LIMIT 10) AS s",
        "SELECT k FROM (SELECT DISTINCT ON (g) k, 1 / (z - 1) FROM t ORDER BY g, k) AS s",
        "SELECT k FROM (SELECT k, 1 / z FROM t UNION ALL SELECT k, 1 / z FROM u) AS s",
        "SELECT g FROM (SELECT g, (SELECT 1 / min(z) FROM u) FROM t GROUP BY g) AS s",
        "WITH a AS (SELECT g, sum(1 / z) FROM t GROUP BY g), b AS (TABLE a) SELECT g FROM b",
        "SELECT t.k FROM t LEFT JOIN (SELECT k, sum(1 / z) FROM u GROUP BY k) AS s ON s.k = t.g",
        "SELECT EXISTS (SELECT 1 / (z - z) FROM t), EXISTS (SELECT 1 / (z - z) FROM u)",
    ])
}

#[test]
fn an_output_on_which_the_rows_depend_is_computed() -> anyhow::Result<()> {
    agree(&[
        "SELECT count(*) FROM (SELECT sum(k) FROM t) AS s",
        "SELECT count(*) FROM (SELECT g, z FROM t UNION SELECT g, z FROM u) AS s",
        "SELECT count(*) FROM (SELECT k, generate_series(1, g) FROM t LIMIT 99) AS s",
        "SELECT s FROM (SELECT g, sum(k) FROM t GROUP BY g) AS s",
        "SELECT count(*) FROM u JOIN (SELECT 1 AS k, EXISTS (SELECT max(r.k)) FROM r) AS s USING (k) JOIN t USING (z)",
    ])
}

#[test]
fn a_condition_filters_the_rows_of_a_subquery_before_their_values_are_computed()
-> anyhow::Result<()> {
    let groups = "(SELECT z, sum(k / z) FROM t GROUP BY z) AS s";
    agree(&[
        "SELECT z, sum(k / z) FROM t GROUP BY z HAVING z > 0 AND count(*) > 1",
        &format!("SELECT * FROM {groups} WHERE z > 0"),
        &format!("SELECT * FROM {groups} JOIN r ON r.k = s.z AND s.z > 0"),
        &format!("SELECT * FROM r LEFT JOIN {groups} ON r.k = s.z AND s.z > 0"),
        &format!("SELECT * FROM r LEFT JOIN {groups} ON r.k = s.z WHERE s.z > 0"),
        &format!("SELECT * FROM u LEFT JOIN {groups} ON u.k = s.z WHERE s.z > 0"),
        &format!("SELECT * FROM r JOIN {groups} ON r.k = s.z WHERE r.k = 1"),
        &format!("SELECT * FROM u JOIN {groups} USING (z) WHERE z = 2"),
        "SELECT * FROM guarded WHERE z > 0",
        &format!("WITH w AS (SELECT * FROM {groups}) SELECT * FROM w WHERE z > 0"),
        "SELECT * FROM (SELECT z, k / z FROM t UNION SELECT z, k / z FROM u) AS s WHERE z > 0",
        "SELECT * FROM (SELECT z, k / z, sum(k) OVER (PARTITION BY z) FROM t) AS s WHERE z > 0",
        "SELECT * FROM (SELECT DISTINCT ON (z) z, k / z FROM t ORDER BY z, k) AS s WHERE z > 0",
    ])
}

#[test]
fn a_condition_filters_no_rows_that_others_depend_on() -> anyhow::Result<()> {
    let groups = "(SELECT z, sum(k) FROM t GROUP BY z) AS s";
    agree(&[
        "SELECT z, sum(k) FROM t GROUP BY ROLLUP (z) HAVING z > 1 OR z IS NULL",
        "SELECT count(*) FROM t HAVING 1 > 2",
        &format!("SELECT * FROM {groups} LEFT JOIN r ON r.k = s.z AND s.z > 1"),
        &format!("SELECT * FROM {groups} LEFT JOIN r ON r.k = s.z AND r.k = 1"),
        &format!("SELECT * FROM r JOIN {groups} ON r.k = s.z WHERE 6 / r.k > 2"),
        "SELECT * FROM positive WHERE 6 / z > 2",
        &format!("SELECT * FROM {groups} FULL JOIN r ON r.k = s.z AND s.z > 1"),
        &format!("SELECT * FROM r LEFT JOIN {groups} ON r.k = s.z WHERE s.z IS NULL"),
        "SELECT * FROM (SELECT z, sum(k) OVER (PARTITION BY g) FROM t) AS s WHERE z > 1",
        "SELECT * FROM (SELECT DISTINCT ON (g) z, k FROM t ORDER BY g, k) AS s WHERE z > 1",
        "SELECT * FROM ((SELECT k FROM t ORDER BY k LIMIT 3) UNION SELECT -k FROM u) AS s WHERE k > 1",
        "SELECT * FROM (SELECT k / 2.0 AS n FROM t UNION SELECT k FROM u) AS s WHERE n / 2 = 0.5",
    ])
}

#[test]
fn a_correlated_aggregate_is_not_computed_for_rows_that_a_guard_excludes() -> anyhow::Result<()> {
    let sum = "(SELECT sum(1 / u.z) FROM u WHERE u.k = r.k)";
    agree(&[
        &format!("SELECT k, CASE WHEN z > 0 THEN {sum} END FROM r"),
        &format!("SELECT k, coalesce(nullif(z, greatest(z, 1)), {sum}) FROM r"),
        &format!("SELECT k FROM r WHERE z = 0 OR {sum} > 0"),
    ])
}
