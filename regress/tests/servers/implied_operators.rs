//! Definitions whose printed text would compare with another operator.

use regress::TestCluster;

use crate::twins::are_refused;

#[test]
fn a_definition_is_not_rebuilt_with_another_operator() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.superuser(1)?.run(
        "SET shardman.broadcast_ddl = on;
         CREATE SCHEMA ext; CREATE SCHEMA own; GRANT USAGE ON SCHEMA ext, own TO PUBLIC;
         CREATE EXTENSION citext SCHEMA ext;
         CREATE FUNCTION own.ci(varchar, varchar) RETURNS bool IMMUTABLE RETURN lower($1) = lower($2);
         CREATE OPERATOR own.= (FUNCTION = own.ci, LEFTARG = varchar, RIGHTARG = varchar)",
    )?;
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
