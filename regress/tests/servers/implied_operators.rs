//! Definitions whose printed text would compare with another operator.

use regress::{TestCluster, jobs};

use crate::twins::are_refused;

/// A cluster with `citext` in the schema `ext`, and an `=` for `varchar` that ignores case in `schema`.
fn cluster_with_operator_in(schema: &str) -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(2)?;
    cluster.superuser(1)?.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE SCHEMA ext; CREATE SCHEMA own; GRANT USAGE ON SCHEMA ext, own TO PUBLIC;
         CREATE EXTENSION citext SCHEMA ext;
         CREATE FUNCTION own.ci(varchar, varchar) RETURNS bool IMMUTABLE RETURN lower($1) = lower($2);
         CREATE OPERATOR {schema}.= (FUNCTION = own.ci, LEFTARG = varchar, RIGHTARG = varchar)"))?;
    Ok(cluster)
}

#[test]
fn a_definition_is_not_rebuilt_with_another_operator() -> anyhow::Result<()> {
    let cluster = cluster_with_operator_in("own")?;
    let one = cluster.session(1)?;
    one.run("SET search_path = public, own")?;
    one.run("CREATE TABLE t (id int PRIMARY KEY, a varchar, c ext.citext) WITH (distributed_by = 'id', num_parts = 2)")?;
    one.run("INSERT INTO t VALUES (1, 'X', 'X')")?;
    let redistribute = "ALTER TABLE t SET (num_parts = 3)";
    for (rest, count) in [
        ("WHERE a IS DISTINCT FROM 'x'", 0),
        ("WHERE nullif(a, 'x') IS NULL", 1),
        ("WHERE CASE a WHEN 'x' THEN true END", 1),
        ("JOIN (SELECT 'x'::ext.citext AS c) AS q USING (c)", 0),
    ] {
        one.run(&format!("CREATE VIEW v AS SELECT count(*) FROM t {rest}"))?;
        are_refused(&one, &[(redistribute, "0A000")])?;
        assert_eq!(one.integer("TABLE v")?, count, "{rest}");
        one.run("DROP VIEW v")?;
    }
    are_refused(
        &one,
        &[
            (
                "CREATE TABLE u (id int, a varchar CHECK (a IS DISTINCT FROM 'x')) WITH (distributed_by = 'id')",
                "0A000",
            ),
            ("CREATE UNIQUE INDEX ON t (id) WHERE a IS DISTINCT FROM 'x'", "0A000"),
        ],
    )?;
    one.run("CREATE VIEW v AS SELECT count(*) FROM t WHERE a = 'x'")?;
    one.run(redistribute)?;
    assert_eq!(one.integer("TABLE v")?, 1);
    Ok(())
}

#[test]
fn an_index_is_not_moved_with_another_operator() -> anyhow::Result<()> {
    let cluster = cluster_with_operator_in("public")?;
    let one = cluster.superuser(1)?;
    one.run("CREATE TABLE t (id int, a varchar) WITH (distributed_by = 'id', num_parts = 1)")?;
    one.run("CREATE UNIQUE INDEX ON t (id) WHERE a IS NOT DISTINCT FROM 'x'")?;
    one.run("INSERT INTO t VALUES (1, 'X')")?;
    let move_it = "SELECT shardman.move_part(part_name, 3 - node_id) FROM shardman.parts";
    let duplicate = [("INSERT INTO t VALUES (1, 'X')", "23505")];
    jobs::succeeded(&cluster, one.integer(move_it)?)?;
    are_refused(&one, &duplicate)?;

    one.run("SET shardman.broadcast_ddl = on; ALTER OPERATOR = (varchar, varchar) SET SCHEMA own")?;
    let (status, message) = jobs::ended(&cluster, one.integer(move_it)?)?;
    assert_eq!(status, "failed");
    assert!(message.contains("implied operator"), "{message}");
    are_refused(&one, &duplicate)
}

#[test]
fn keys_domains_and_functions_do_not_reach_other_nodes_with_another_operator() -> anyhow::Result<()>
{
    let cluster = cluster_with_operator_in("own")?;
    let one = cluster.session(1)?;
    one.run("SET search_path = public, own")?;
    one.run("CREATE DOMAIN d AS varchar CHECK (VALUE IS DISTINCT FROM 'x')")?;
    one.run("CREATE FUNCTION f(varchar) RETURNS bool IMMUTABLE RETURN $1 IS DISTINCT FROM 'x'")?;
    let keys = [
        ("CREATE TABLE t (a varchar) WITH (distributed_by = $$nullif(a, 'x')$$)", "0A000"),
        (
            "CREATE TABLE t (a varchar) PARTITION BY LIST (nullif(a, 'x')) WITH (replicated)",
            "0A000",
        ),
    ];
    are_refused(&one, &keys)?;
    one.run("RESET search_path")?;
    are_refused(
        &one,
        &[
            ("CREATE TABLE t (id int, a d) WITH (distributed_by = 'id')", "0A000"),
            (
                "CREATE TABLE t (id int, a varchar CHECK (f(a))) WITH (distributed_by = 'id')",
                "0A000",
            ),
        ],
    )
}

#[test]
fn an_operator_in_public_stays_whatever_the_search_path_is() -> anyhow::Result<()> {
    let cluster = cluster_with_operator_in("public")?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t (id int, a varchar CHECK (a IS DISTINCT FROM 'y')) WITH (distributed_by = 'id', num_parts = 2)")?;
    one.run("INSERT INTO t VALUES (1, 'X')")?;
    one.run("CREATE VIEW v AS SELECT count(*) FROM t WHERE a IS DISTINCT FROM 'x'")?;
    one.run("SET search_path = ''")?;
    one.run("ALTER TABLE public.t SET (num_parts = 3)")?;
    assert_eq!(one.integer("TABLE public.v")?, 0);
    are_refused(&one, &[("INSERT INTO public.t VALUES (1, 'Y')", "23514")])
}

#[test]
fn an_index_that_is_built_concurrently_has_the_operator_of_its_statement() -> anyhow::Result<()> {
    let cluster = cluster_with_operator_in("own")?;
    let one = cluster.session(1)?;
    one.run("SET search_path = public, ext")?;
    for options in ["distributed_by = 'id', num_parts = 2", "replicated"] {
        one.run(&format!("CREATE TABLE t (id int, c citext) WITH ({options})"))?;
        one.run("INSERT INTO t VALUES (1, 'X')")?;
        one.run("CREATE UNIQUE INDEX CONCURRENTLY ON t (id) WHERE c IS NOT DISTINCT FROM 'x'")?;
        are_refused(&one, &[("INSERT INTO t VALUES (1, 'X')", "23505")])?;
        let of_text = "SELECT count(*) FROM pg_indexes WHERE indexdef LIKE '%(c)::text%'";
        assert_eq!(cluster.session(2)?.integer(of_text)?, 0);
        one.run("DROP TABLE t")?;
    }
    Ok(())
}
