//! A plan that is kept notices changes of the functions and domains that it was made of.

use regress::TestCluster;

use crate::twins::are_refused;

#[test]
fn a_prepared_statement_notices_that_the_function_of_a_trigger_was_replaced() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on; SET plan_cache_mode = force_generic_plan;
         CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE heard (id int) WITH (replicated);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 6) AS g;
         CREATE FUNCTION hear() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN new; END';
         CREATE TRIGGER early BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION hear();
         PREPARE change (int) AS UPDATE t SET v = v + 1 WHERE id = $1 RETURNING v",
    )?;
    let change_all = |expected: i64| {
        (1..=6).try_for_each(|id| {
            assert_eq!(session.integer(&format!("EXECUTE change({id})"))?, expected);
            anyhow::Ok(())
        })
    };
    change_all(1)?;
    session.run(
        "CREATE OR REPLACE FUNCTION hear() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO heard VALUES (new.id); RETURN new; END'",
    )?;
    change_all(2)?;
    assert_eq!(session.integer("SELECT count(*) FROM heard")?, 6);
    Ok(())
}

#[test]
fn a_prepared_statement_notices_changes_of_a_domain_and_of_an_inlined_function()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on; SET plan_cache_mode = force_generic_plan;
         CREATE DOMAIN amount AS int;
         CREATE FUNCTION inner_one(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1';
         CREATE FUNCTION outer_one(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT public.inner_one($1)';
         CREATE TABLE t (id int, v amount) WITH (distributed_by = 'id', num_parts = 2);
         PREPARE put (int, int) AS INSERT INTO t VALUES ($1, outer_one($2)) RETURNING v;
         PREPARE change (int, int) AS UPDATE t SET v = v - v + $2 WHERE id = $1",
    )?;
    let each = |value: i32| {
        let both = move |id| ["put", "change"].map(|name| format!("EXECUTE {name}({id}, {value})"));
        (1..=6).flat_map(both)
    };
    each(0).chain(each(0)).try_for_each(|statement| session.run(&statement))?;
    session.run("ALTER DOMAIN amount ADD CHECK (value <> 1)")?;
    each(1).try_for_each(|statement| are_refused(&session, &[(&statement, "23514")]))?;
    session.run("CREATE OR REPLACE FUNCTION inner_one(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 + 5'")?;
    for id in 1..=6 {
        assert_eq!(session.integer(&format!("EXECUTE put({id}, 2)"))?, 7);
    }
    Ok(())
}

#[test]
fn a_query_goes_on_after_a_column_of_a_replicated_table_has_changed_its_type() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE r (id int PRIMARY KEY, v int) WITH (replicated);
         INSERT INTO t SELECT generate_series(1, 6); INSERT INTO r SELECT id, 7 FROM t",
    )?;
    let conditions = (1..=6).map(|id| format!("id = {id}")).chain(["true".to_owned()]);
    for (condition, new_type) in conditions.zip(["bigint", "int"].into_iter().cycle()) {
        let query = format!("SELECT v FROM t JOIN r USING (id) WHERE {condition}");
        let before = session.rows(&query)?;
        assert_eq!(before[0][0].as_deref(), Some("7"));
        session.run(&format!("ALTER TABLE r ALTER v TYPE {new_type}"))?;
        assert_eq!(session.rows(&query)?, before, "{query}");
    }
    Ok(())
}
