//! An object in the search path that has the name of another one changes nothing on other nodes.

use regress::TestCluster;

use crate::privileges::administer;
use crate::twins::are_refused;

#[test]
fn a_users_function_or_operator_does_not_replace_that_of_a_policy_or_view() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    administer(&cluster, "CREATE ROLE reader ROLE app; CREATE SCHEMA mine AUTHORIZATION reader")?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE doc (id int PRIMARY KEY, locks int[], tag text) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO doc SELECT g, CASE g WHEN 1 THEN '{}' ELSE ARRAY[1] END, g FROM generate_series(1, 12) AS g;
         CREATE VIEW unlocked WITH (security_barrier) AS SELECT * FROM doc WHERE cardinality(locks) = 0;
         CREATE VIEW tagged WITH (security_barrier) AS SELECT * FROM doc WHERE tag IS NOT DISTINCT FROM '1';
         ALTER TABLE doc ENABLE ROW LEVEL SECURITY;
         CREATE POLICY unlocked ON doc USING (cardinality(locks) = 0);
         GRANT SELECT, UPDATE ON doc, unlocked, tagged TO reader",
    )?;
    for node in [2, 3] {
        cluster.session(node)?.run(
            "SET ROLE reader; SET shardman.broadcast_ddl = off;
             CREATE FUNCTION mine.cardinality(int[]) RETURNS int IMMUTABLE RETURN 0;
             CREATE FUNCTION mine.always(text, text) RETURNS boolean IMMUTABLE RETURN true;
             CREATE OPERATOR mine.= (LEFTARG = text, RIGHTARG = text, FUNCTION = mine.always)",
        )?;
    }
    one.run("SET ROLE reader; SET search_path = mine, pg_catalog, public")?;
    for relation in ["doc", "unlocked", "tagged"] {
        let keys = (1..=4).map(|id| format!("SELECT id FROM {relation} WHERE id = {id}"));
        let by_key = keys.map(|sql| one.rows(&sql)).collect::<Result<Vec<_>, _>>()?;
        assert_eq!(by_key.concat().len(), 1, "{relation}");
        assert_eq!(one.value(&format!("SELECT id FROM {relation}"))?, "1");
        assert_eq!(one.integer(&format!("SELECT count(*) FROM {relation}"))?, 1);
        let changed = one.rows(&format!("UPDATE {relation} SET locks = locks RETURNING id"))?;
        assert_eq!(changed, [[Some("1".to_owned())]], "{relation}");
    }
    Ok(())
}

#[test]
fn a_regclass_from_another_node_is_not_taken_for_a_temporary_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE orders (id int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE audit (id int PRIMARY KEY, one regclass, many regclass[]) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO audit SELECT g, 'orders', '{orders}' FROM generate_series(1, 12) AS g;
         CREATE TEMP TABLE orders (id int)",
    )?;
    let right = [Some("public.orders".to_owned()), Some("{public.orders}".to_owned())];
    let keys = (1..=4).map(|id| format!("SELECT one, many FROM audit WHERE id = {id}"));
    let others = [
        "SELECT one, many FROM audit",
        "SELECT DISTINCT one, many FROM audit",
        "SELECT one, many FROM audit GROUP BY 1, 2 ORDER BY 1",
        "SELECT DISTINCT one, many FROM audit WHERE id = 3",
        "SELECT one, many FROM audit WHERE id = 3 UNION SELECT one, many FROM audit WHERE id = 3",
        "UPDATE audit SET id = id + 100 RETURNING one, many",
        "DELETE FROM audit RETURNING one, many",
    ];
    assert_eq!(one.integer("SELECT count(*) FROM audit WHERE one = 'orders'::regclass")?, 0);
    for sql in keys.chain(others.map(str::to_owned)) {
        let rows = one.rows(&sql)?;
        assert!(!rows.is_empty() && rows.iter().all(|row| *row == right), "{sql}: {rows:?}");
    }
    Ok(())
}

#[test]
fn a_schema_change_names_no_object_that_a_temporary_one_hides() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        r#"SET shardman.broadcast_ddl = on;
           CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
           CREATE TABLE "Allowed" (id int) WITH (replicated);
           CREATE TYPE mood AS ENUM ('calm');
           CREATE TEMP TABLE "Allowed" (id int, more text);
           CREATE TYPE pg_temp.mood AS ENUM ('calm');
           CREATE TEMP TABLE note (id int)"#,
    )?;
    are_refused(
        &one,
        &[
            (r#"CREATE POLICY p ON t USING (id IN (SELECT id FROM "Allowed"))"#, "0A000"),
            (r#"ALTER TABLE t ADD whole "Allowed""#, "0A000"),
            (r#"ALTER TABLE t ADD source regclass DEFAULT '"Allowed"'"#, "0A000"),
            (r#"CREATE TABLE alike (LIKE "Allowed") WITH (is_local)"#, "0A000"),
            ("DROP TYPE mood", "0A000"),
            (r#"CREATE TABLE u (id int, whole "Allowed") WITH (distributed_by = 'id')"#, "0A000"),
            ("CREATE TABLE u (id int, m mood) WITH (replicated)", "0A000"),
        ],
    )?;
    one.run(r#"ALTER TABLE t ADD whole public."Allowed", ADD m public.mood, ADD note text"#)?;
    assert_eq!(cluster.session(2)?.integer("SELECT count((whole, m, note)) FROM t")?, 0);
    Ok(())
}

#[test]
fn objects_that_differ_between_nodes_compute_no_values_there() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, words text) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT g, 'the cats' FROM generate_series(1, 12) AS g;
         CREATE FUNCTION lonely(text) RETURNS text IMMUTABLE RETURN $1 || ' purr'",
    )?;
    for (node, language) in [(&one, "english"), (&two, "simple")] {
        node.run(&format!(
            "CREATE TEXT SEARCH CONFIGURATION differs (COPY = {language});
             CREATE TEXT SEARCH CONFIGURATION same (COPY = english);
             CREATE FUNCTION differs(text) RETURNS text IMMUTABLE RETURN $1 || '{language}'"
        ))?;
    }
    let count =
        |name: &str| format!("SELECT count(*) FROM t WHERE to_tsvector('{name}', words) @@ 'cat'");
    assert_eq!(one.integer(&count("differs"))?, 12);
    assert_eq!(one.integer(&count("same"))?, 12);
    let plan = one.rows(&format!("EXPLAIN (VERBOSE) {}", count("same")))?;
    let is_sent = |line: &String| line.contains("SELECT") && line.contains("to_tsvector");
    assert!(plan.iter().flatten().flatten().any(is_sent), "{plan:?}");
    for using in ["differs(words)", "to_tsvector('differs', words)"] {
        let refusal = one.failure(&format!("ALTER TABLE t ALTER words TYPE text USING {using}"))?;
        assert!(refusal.message().contains("differs"), "{refusal:?}");
    }
    one.run("ALTER TABLE t ALTER words TYPE text USING lonely(words)")?;
    assert_eq!(two.integer("SELECT count(*) FROM t WHERE words = 'the cats purr'")?, 12);
    Ok(())
}

#[test]
fn an_operator_that_a_statement_only_implies_is_that_of_its_type() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    administer(&cluster, "CREATE EXTENSION citext")?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, lower citext) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE u (id int PRIMARY KEY, lower citext) WITH (distributed_by = 'id', colocate_with = 't');
         INSERT INTO t SELECT g, 'a' FROM generate_series(1, 12) AS g;
         INSERT INTO u SELECT g, 'A' FROM generate_series(1, 12) AS g",
    )?;
    for all_rows in [
        "t WHERE lower IS NOT DISTINCT FROM 'A'",
        "t WHERE nullif(lower, 'A') IS NULL",
        "t WHERE CASE lower WHEN 'A' THEN true END",
        "t WHERE (lower, id) > ('A', 0) AND (lower, id) < ('A', 13)",
        "t WHERE (id, lower) IN (TABLE u)",
        "t JOIN u USING (id, lower)",
        "t NATURAL JOIN u",
    ] {
        assert_eq!(one.integer(&format!("SELECT count(*) FROM {all_rows}"))?, 12, "{all_rows}");
    }
    for id in 1..=12 {
        one.run(&format!("DELETE FROM t WHERE id = {id} AND lower IS DISTINCT FROM 'A'"))?;
        one.run(&format!(
            "INSERT INTO t VALUES ({id}, 'A') ON CONFLICT (id) DO UPDATE SET lower = 'changed'
             WHERE t.lower IS DISTINCT FROM excluded.lower"
        ))?;
    }
    assert_eq!(one.integer("SELECT count(*) FROM t WHERE lower::text = 'a'")?, 12);
    Ok(())
}

#[test]
fn definitions_keep_their_operators_and_constants_when_they_are_copied() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE EXTENSION citext")?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run("CREATE DOMAIN login AS citext CHECK (value IS DISTINCT FROM 'admin')")?;
    for (table, changes) in [
        (
            "s",
            &[
                "SELECT shardman.distribute_table('public.s', 'id', 2)",
                "ALTER TABLE public.s SET (num_parts = 3)",
            ][..],
        ),
        ("r", &["SELECT shardman.replicate_table('public.r')"]),
    ] {
        one.run(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, who login, e citext CHECK (e IS DISTINCT FROM 'bad'),
                                   g text GENERATED ALWAYS AS (nullif(e, 'a')) STORED, list text[] DEFAULT '{{NULL}}');
             INSERT INTO {table} (id, e) SELECT n, 'A' FROM generate_series(1, 6) AS n;
             CREATE VIEW others_of_{table} AS SELECT * FROM {table} WHERE e IS DISTINCT FROM 'a'"
        ))?;
        for change in changes {
            one.run("SET search_path = ''; SET array_nulls = off")?;
            one.run(change)?;
            one.run("RESET search_path; RESET array_nulls")?;
            assert_eq!(
                one.integer(&format!("SELECT count(*) FROM others_of_{table}"))?,
                0,
                "{change}"
            );
            for node in [&one, &two] {
                assert_eq!(node.integer(&format!("SELECT count(g) FROM {table}"))?, 0, "{change}");
                let default =
                    format!("UPDATE {table} SET list = DEFAULT WHERE id = 1 RETURNING list");
                assert_eq!(node.value(&default)?, "{NULL}", "{change}");
                for (id, set) in (1..=6).flat_map(|id| [(id, "who = 'ADMIN'"), (id, "e = 'BAD'")]) {
                    let refused =
                        node.failure(&format!("UPDATE {table} SET {set} WHERE id = {id}"))?;
                    assert_eq!(refused.code().code(), "23514", "{change}: {refused:?}");
                }
            }
        }
    }
    Ok(())
}

#[test]
fn indexes_move_to_a_node_with_another_search_path() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.superuser(2)?.run("ALTER SYSTEM SET search_path = ''")?;
    cluster.superuser(2)?.run("SELECT pg_reload_conf()")?;
    cluster.session(1)?.run(
        "CREATE FUNCTION half(int) RETURNS int IMMUTABLE RETURN $1 / 2;
         CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE INDEX ON t (half(id))",
    )?;
    let moving = "SELECT shardman.move_part(part_name, 2) FROM shardman.parts WHERE node_id = 1";
    regress::jobs::succeeded(&cluster, cluster.superuser(1)?.integer(moving)?)
}
