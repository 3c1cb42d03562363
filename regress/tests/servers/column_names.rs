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
