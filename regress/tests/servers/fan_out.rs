//! `shardman.fan_out` finds the same statements on one node as on several, whichever planner takes them.

use regress::{Session, TestCluster};

const TABLES: &str = "
    CREATE TABLE t (k int PRIMARY KEY, v int, name text UNIQUE) WITH (distributed_by = 'k', num_parts = 6);
    CREATE TABLE u (k int REFERENCES t, other int REFERENCES t) WITH (distributed_by = 'k', colocate_with = 't');
    CREATE TABLE copied (v int PRIMARY KEY) WITH (replicated);
    CREATE TABLE own (v int) PARTITION BY LIST (v);
    CREATE TABLE own_1 PARTITION OF own FOR VALUES IN (1); CREATE TABLE own_2 PARTITION OF own DEFAULT;
    CREATE FUNCTION total() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT sum(v) FROM t); END';
    INSERT INTO t SELECT i, i, i FROM generate_series(1, 50) AS i";

const TO_ONE: [&str; 11] = [
    "SELECT * FROM t WHERE k = 1",
    "SELECT count(*) FROM t JOIN u USING (k) JOIN copied USING (v) WHERE t.k = 1",
    "SELECT (SELECT v FROM t WHERE k = 1), (SELECT v FROM t WHERE k = 3)",
    "UPDATE t SET v = v + 1 WHERE k = 1",
    "DELETE FROM t WHERE k = 50",
    "INSERT INTO t SELECT i, i, i FROM generate_series(100, 120) AS i ON CONFLICT (k) DO NOTHING",
    "INSERT INTO u VALUES (1, 2), (3, 4)",
    "UPDATE copied SET v = 1",
    "TABLE own",
    "EXPLAIN TABLE t",
    "EXECUTE by_key(4)",
];

const TO_SEVERAL: [&str; 9] = [
    "TABLE t",
    "SELECT count(*) FROM t",
    "SELECT * FROM t ORDER BY k LIMIT 1",
    "SELECT * FROM t WHERE k IN (1, 2, 3, 4, 5, 6)",
    "SELECT count(*) FROM t JOIN u USING (k)",
    "SELECT * FROM t WHERE k = 1 AND v < (SELECT max(other) FROM u)",
    "UPDATE t SET v = 0 WHERE v = 7",
    "MERGE INTO u USING t ON t.k = u.k WHEN MATCHED THEN DELETE",
    "SELECT total()",
];

fn check(client: &Session, planners: &str) -> anyhow::Result<()> {
    client.run(planners)?;
    for statement in TO_ONE {
        client.run(statement).map_err(|error| error.context(planners.to_owned()))?;
    }
    for statement in TO_SEVERAL {
        assert_eq!(client.failure(statement)?.code().code(), "54001", "{planners}: {statement}");
    }
    Ok(())
}

#[test]
fn statements_for_several_partitions_are_refused() -> anyhow::Result<()> {
    for nodes in [1, 3] {
        let cluster = TestCluster::up(nodes)?;
        let client = cluster.session(1)?;
        client.run(TABLES)?;
        client
            .run("PREPARE by_key AS SELECT * FROM t WHERE k = $1; SET shardman.fan_out = error")?;
        client.run("CREATE UNIQUE INDEX ON u (other); DROP INDEX u_other_idx")?;
        cluster.superuser(1)?.run("SET shardman.fan_out = error; SELECT shardman.verify('u')")?;
        check(&client, "SET plan_cache_mode = force_generic_plan")?;
        check(&client, "SET shardman.enable_router = off; DISCARD PLANS")?;
        check(&client, "SET shardman.enable_node_statements = off; DISCARD PLANS")?;
    }
    Ok(())
}

#[test]
fn statements_for_several_partitions_are_logged() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let client = cluster.session(1)?;
    client.run(TABLES)?;
    client.run("SET shardman.fan_out = log")?;
    client.run(TO_ONE[0])?;
    assert_eq!(client.integer("SELECT total()")?, 1275);
    let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
    let logged: Vec<_> =
        log.lines().filter_map(|it| Some(it.split_once("statement fans out: ")?.1)).collect();
    assert_eq!(logged, ["(SELECT sum(v) FROM t)"]);
    Ok(())
}
