//! What travels for ordinary reports: one request a node, and no more rows than the answer is made
//! of.

use regress::{Session, TestCluster};

const TABLES: &str = "
CREATE TYPE channel AS ENUM ('web', 'phone', 'shop');
CREATE DOMAIN code AS text CHECK (value <> '');
CREATE TABLE visit (k int, id int, via channel, page code, at timestamptz, doc jsonb, PRIMARY KEY (k, id))
    WITH (distributed_by = 'k', num_parts = 6);
INSERT INTO visit SELECT i % 100, i, (enum_range(NULL::channel))[i % 3 + 1], 'page ' || i % 7,
    '2026-01-01 UTC'::timestamptz + i * interval '5 hours', jsonb_build_object('n', i % 4, 'at', '2026-02-03 04:05')
    FROM generate_series(1, 1000) i;
CREATE TEMP TABLE mine AS SELECT i * 100 AS id FROM generate_series(1, 30) i;
CREATE TABLE sale (k int, id int, shop int, amount numeric, at timestamptz, PRIMARY KEY (k, id))
    WITH (distributed_by = 'k', num_parts = 12);
CREATE TABLE buyer (k int PRIMARY KEY, city text) WITH (distributed_by = 'k', colocate_with = 'sale');
SET shardman.broadcast_ddl = on;
CREATE FUNCTION half(n numeric) RETURNS numeric LANGUAGE sql IMMUTABLE AS 'SELECT n / 2';
CREATE FUNCTION slug(t text) RETURNS text LANGUAGE plpgsql IMMUTABLE
    AS $$ BEGIN RETURN replace(trim(both from t), ' ', '-'); END $$;
CREATE DOMAIN positive AS numeric CHECK (value > 0);
SET shardman.broadcast_ddl = off;
CREATE TABLE item (i int PRIMARY KEY, price int) WITH (distributed_by = 'i', num_parts = 6);
CREATE TABLE shop (id int PRIMARY KEY, name text) WITH (replicated);
INSERT INTO sale SELECT i % 1000, i, i % 20, i, now() - i * interval '1 hour' FROM generate_series(1, 6000) i;
INSERT INTO buyer SELECT i, 'city ' || i % 5 FROM generate_series(0, 999) i;
INSERT INTO item SELECT i, i FROM generate_series(1, 100) i;
INSERT INTO shop SELECT i, 'shop ' || i FROM generate_series(0, 19) i;
ANALYZE sale, buyer, item, shop";

/// Each with the requests that it may take, and the rows that may come of them.
const REPORTS: [(&str, u64, u64); 20] = [
    ("SELECT count(*) FROM sale", 2, 2),
    ("SELECT sum(amount), avg(amount) FROM sale WHERE shop < 5", 2, 2),
    ("SELECT count(*) FROM sale WHERE at > now() - interval '1 day'", 2, 2),
    ("SELECT shop, sum(amount) FROM sale GROUP BY shop ORDER BY 2 DESC", 2, 40),
    ("SELECT k, sum(amount) FROM sale GROUP BY k ORDER BY 2 DESC LIMIT 10", 2, 20),
    ("SELECT * FROM sale ORDER BY at DESC LIMIT 5", 2, 10),
    ("SELECT DISTINCT shop FROM sale", 2, 40),
    ("SELECT count(DISTINCT shop) FROM sale", 2, 40),
    ("SELECT city, count(*) FROM sale JOIN buyer USING (k) GROUP BY city", 2, 10),
    ("SELECT name, sum(amount) FROM sale JOIN shop ON shop.id = shop GROUP BY name", 2, 40),
    (
        "SELECT name, city, count(*) FROM sale JOIN buyer USING (k) JOIN shop ON shop.id = shop
      WHERE name = 'shop 7' GROUP BY 1, 2",
        2,
        10,
    ),
    (
        "SELECT count(*) FROM buyer b WHERE NOT EXISTS (SELECT FROM sale s WHERE s.k = b.k AND shop = 1)",
        2,
        2,
    ),
    ("SELECT count(*) FROM buyer WHERE k IN (SELECT k FROM sale WHERE amount > 5990)", 2, 2),
    ("SELECT avg(n) FROM (SELECT k, count(*) n FROM sale GROUP BY k) per_buyer", 2, 2),
    (
        "SELECT count(*) FROM (SELECT k, rank() OVER (PARTITION BY k ORDER BY amount) r FROM sale) q WHERE r = 1",
        2,
        2,
    ),
    (
        "WITH best AS (SELECT shop, sum(amount) s FROM sale GROUP BY shop) SELECT max(s) FROM best",
        2,
        40,
    ),
    ("SELECT count(*) FROM sale WHERE k IN (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12)", 2, 2),
    // One table is read, and sent to the others; then they are asked.
    ("SELECT count(*), sum(price) FROM sale JOIN item ON i = shop", 4, 102),
    ("SELECT count(*) FROM sale WHERE amount > (SELECT avg(amount) FROM sale)", 4, 4),
    ("SELECT (SELECT count(*) FROM sale), (SELECT count(*) FROM buyer)", 4, 4),
];

/// With types that users made and functions that follow settings: as above.
const ODD_REPORTS: [(&str, u64, u64); 18] = [
    ("SELECT via, count(*) FROM visit GROUP BY via", 2, 6),
    ("SELECT count(*) FROM visit WHERE via = 'phone'", 2, 2),
    ("SELECT max(via), min(via) FROM visit WHERE via > 'web'", 2, 4),
    ("SELECT page, count(*) FROM visit WHERE page <> 'page 3' GROUP BY page", 2, 12),
    ("SELECT date_trunc('month', at), count(*) FROM visit GROUP BY 1", 2, 16),
    ("SELECT at::date, count(*) FROM visit WHERE at >= date '2026-07-01' GROUP BY 1", 2, 80),
    ("SELECT extract(hour FROM at), count(*) FROM visit GROUP BY 1", 2, 48),
    ("SELECT to_char(at, 'YYYY-MM'), count(*) FROM visit GROUP BY 1", 2, 16),
    ("SELECT count(*) FROM visit WHERE at + interval '1 month' > '2026-08-01'", 2, 2),
    ("SELECT count(*) FROM visit WHERE page || k = 'page 11'", 2, 2),
    ("SELECT concat(via, '/', doc->>'n'), count(*) FROM visit GROUP BY 1", 2, 24),
    ("SELECT count(*) FROM visit WHERE (doc->>'at')::timestamptz < now()", 2, 2),
    ("SELECT at::text, via FROM visit ORDER BY at LIMIT 3", 2, 6),
    ("SELECT count(*) FROM visit WHERE at::text LIKE '%03%'", 2, 2),
    // Tables of other groups and of this node, by columns that are not their keys.
    ("SELECT count(*) FROM visit v WHERE EXISTS (SELECT FROM sale s WHERE s.shop = v.k)", 4, 42),
    (
        "SELECT count(*) FROM sale s WHERE amount > (SELECT avg(price) FROM item WHERE i = s.shop)",
        4,
        110,
    ),
    ("SELECT count(*) FROM mine JOIN sale USING (id)", 2, 2),
    (
        "SELECT sum(n) FROM (SELECT amount AS n FROM sale JOIN item ON i = shop WHERE price = 7) q",
        4,
        3,
    ),
];

/// With conditions of kinds that are less usual, and functions and domains that users made on all
/// nodes: as above.
const OWN_WORDS: [(&str, u64, u64); 20] = [
    ("SELECT count(*) FROM sale WHERE (k, id) > (500, 3)", 2, 2),
    ("SELECT count(*) FROM sale WHERE (k, id) IN (SELECT k, id FROM sale WHERE shop = 3)", 2, 2),
    ("DELETE FROM visit WHERE (k, id) IN (SELECT k, id FROM visit WHERE page = 'page 6')", 2, 0),
    ("SELECT count(*) FROM buyer WHERE city COLLATE \"C\" > 'city 3'", 2, 2),
    (
        "SELECT page::varchar(6), array_agg(k)::text[] FROM visit WHERE k = ANY ('{1,2}') GROUP BY 1",
        2,
        60,
    ),
    ("SELECT count(*) FROM sale WHERE half(amount) > 100", 2, 2),
    ("SELECT slug(city), count(*) FROM buyer GROUP BY 1", 2, 10),
    ("SELECT sum(amount::positive) FROM sale", 2, 2),
    ("UPDATE sale SET amount = half(amount)::positive WHERE shop = 7", 2, 0),
    ("SELECT json_agg(s) FROM sale s WHERE amount > 5990", 2, 10),
    ("SELECT b FROM buyer b WHERE k < 4", 2, 4),
    ("SELECT count(*) FROM sale TABLESAMPLE BERNOULLI (50)", 2, 2),
    ("SELECT shop, sum(amount) FROM sale GROUP BY ROLLUP (shop)", 2, 40),
    (
        "SELECT shop % 2, at > now(), count(*), grouping(at > now()) FROM sale GROUP BY CUBE (1, 2)",
        2,
        8,
    ),
    // Asked of a replicated table's rows, or left out of them.
    (
        "SELECT name, count(amount) FROM shop LEFT JOIN sale ON shop.id = shop AND k < 5 GROUP BY 1",
        2,
        30,
    ),
    ("SELECT id, (SELECT count(*) FROM sale WHERE shop = shop.id) FROM shop", 2, 40),
    (
        "SELECT name FROM shop WHERE NOT EXISTS (SELECT FROM sale WHERE shop = shop.id AND k < 9)",
        2,
        60,
    ),
    ("SELECT name FROM shop WHERE id IN (SELECT shop FROM sale WHERE amount > 10)", 2, 40),
    ("SELECT EXISTS (SELECT FROM sale WHERE amount > 10000000)", 2, 0),
    ("SELECT shop, count(*) FROM sale TABLESAMPLE SYSTEM (100) REPEATABLE (7) GROUP BY 1", 2, 40),
];

/// Requests to other nodes and rows of theirs, as EXPLAIN tells them.
fn travelled(session: &Session, sql: &str) -> anyhow::Result<(u64, u64, String)> {
    let options = "ANALYZE, VERBOSE, COSTS OFF, TIMING OFF, SUMMARY OFF";
    let lines = session.rows(&format!("EXPLAIN ({options}) {sql}"))?.concat();
    let lines: Vec<String> = lines.into_iter().flatten().collect();
    let sum = |label: &str| -> u64 {
        let values = lines.iter().filter_map(|line| line.trim().strip_prefix(label));
        values.filter_map(|value| value.trim().parse::<u64>().ok()).sum()
    };
    Ok((sum("Remote Requests:"), sum("Remote Rows:"), lines.join("\n")))
}

#[test]
fn ordinary_reports_take_one_request_a_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    let mut excess = String::new();
    for (sql, requests, rows) in REPORTS.into_iter().chain(ODD_REPORTS).chain(OWN_WORDS) {
        let (asked, came, plan) = travelled(&session, sql)?;
        // None at all would mean that this test reads the plan wrongly.
        if asked == 0 || asked > requests || came > rows {
            excess += &format!("{sql}: {asked} requests, {came} rows\n{plan}\n\n");
        }
    }
    assert!(excess.is_empty(), "{excess}");
    Ok(())
}

#[test]
fn a_partition_looks_only_for_its_own_keys_of_a_list() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (gone int, other bigint, k bigint PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 8);
         CREATE TABLE wanted (k int) WITH (replicated); INSERT INTO wanted SELECT nullif(i, 0) * 3 FROM generate_series(0, 80) AS i;
         INSERT INTO t SELECT 0, 401 - i, i FROM generate_series(1, 400) AS i; ALTER TABLE t DROP gone;
         CREATE INDEX ON t (other); SET enable_seqscan = off",
    )?;
    let list = session.value("SELECT quote_literal(array_agg(k)) FROM wanted")?;
    let searches = "SELECT sum(pg_stat_get_xact_numscans(relid)) FROM pg_partition_tree('t_pkey')";
    for list in [&list, "ARRAY(TABLE wanted)"] {
        session.run("BEGIN")?;
        let before = session.integer(searches)?;
        assert_eq!(session.integer(&format!("SELECT sum(k) FROM t WHERE k = ANY ({list})"))?, 9720);
        let made = session.integer(searches)? - before;
        assert!((1..=80).contains(&made), "{made} searches for {list}");
        assert_eq!(
            session.integer(&format!("SELECT sum(other) FROM t WHERE other = ANY ({list})"))?,
            9720
        );
        assert_eq!(
            session.integer(&format!("SELECT count(*) FROM t WHERE k < ANY ({list})"))?,
            239
        );
        session.run("COMMIT")?;
    }
    Ok(())
}

#[test]
fn statements_that_differ_in_rare_values_or_keys_are_sent_as_one_text() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k int, rare text, skewed int) WITH (distributed_by = 'k', num_parts = 4);
         INSERT INTO t SELECT i, i, least(i, 2000) FROM generate_series(1, 4000) AS i; ANALYZE t",
    )?;
    for (condition, sent, sum) in [
        ("rare = '7'", "rare = $1", 7),
        ("skewed = 7", "skewed = 7", 7),
        ("k IN (1 + 1, abs(-3), 4)", "ARRAY[$1, $2, $3]", 9),
    ] {
        let sql = format!("SELECT sum(k) FROM t WHERE {condition}");
        let (.., plan) = travelled(&session, &sql)?;
        assert!(plan.lines().any(|it| it.contains("Remote SQL") && it.contains(sent)), "{plan}");
        assert_eq!(session.integer(&sql)?, sum);
    }
    // Only a list that selects the nodes may be computed in advance, and only for the key may it be divided.
    session.run(
        "SET plan_cache_mode = force_generic_plan;
         PREPARE guarded(int) AS SELECT count(*) FROM t WHERE $1 = 0 OR skewed IN (1, 10 / $1);
         PREPARE twice(int) AS SELECT count(*) FROM t WHERE k IN (1, 2, $1 + 1, 4) AND 5 - skewed IN (1, 2, $1 + 1, 4)",
    )?;
    assert_eq!(session.integer("EXECUTE guarded(0)")?, 4000);
    assert_eq!(session.integer("EXECUTE twice(2)")?, 4);
    Ok(())
}

#[test]
fn nodes_look_for_duplicates_only_where_there_may_be_many() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k int, kind int, few int, many int) WITH (distributed_by = 'k', num_parts = 2);
         INSERT INTO t SELECT i, i % 7, i % 100, i / 2 FROM generate_series(1, 110000) AS i; ANALYZE t",
    )?;
    for (column, is_distinct, count) in [("few", true, 100), ("many", false, 15714)] {
        let sql =
            format!("SELECT count(DISTINCT {column}) FROM t GROUP BY kind ORDER BY kind LIMIT 1");
        let (.., plan) = travelled(&session, &sql)?;
        assert_eq!(plan.contains("SELECT DISTINCT"), is_distinct, "{plan}");
        assert_eq!(session.integer(&sql)?, count);
    }
    Ok(())
}
