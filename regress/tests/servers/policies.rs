//! Row security holds for rows of other nodes, also where they are looked at or made a second time.

use regress::{Session, TestCluster, key_on_node};

use crate::twins::are_refused;
use crate::waiting::{behind, code_of};

/// Table `t` with a row on node 2, under a policy. Returns a session of node 1, and the row's key.
fn with_policy(cluster: &TestCluster, policy: &str) -> anyhow::Result<(Session, i64)> {
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, v int, twice int GENERATED ALWAYS AS (v * 2) STORED, note text DEFAULT 'secret')
             WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let key = key_on_node(cluster, "t", 2)?;
    session.run(&format!(
        "INSERT INTO t VALUES ({key}, 0); CREATE POLICY p ON t {policy};
         ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    ))?;
    Ok((session, key))
}

#[test]
fn the_condition_of_a_barrier_view_sees_no_hidden_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, key) = with_policy(&cluster, "USING (abs(abs(abs(abs(v)))) > 0)")?;
    session.run("CREATE VIEW v WITH (security_barrier) AS SELECT * FROM t WHERE note::int > 0")?;
    assert_eq!(session.integer("SELECT count(*) FROM v")?, 0);
    assert_eq!(session.integer(&format!("SELECT count(*) FROM v WHERE id = {key}"))?, 0);
    Ok(())
}

#[test]
fn an_update_that_has_waited_is_checked_with_its_generated_columns() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, _) = with_policy(&cluster, "USING (true) WITH CHECK (twice <= 100)")?;
    let (first, add) = (cluster.session(2)?, "UPDATE t SET v = v + 40");
    first.run(&format!("BEGIN; {add}"))?;
    let (_, outcome) = behind(&first, (&first, "COMMIT"), (session, add))?;
    assert_eq!(code_of(&outcome), Some("42501"));
    Ok(())
}

#[test]
fn a_row_that_moves_to_this_node_is_checked_after_its_trigger() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, _) = with_policy(&cluster, "USING (true) WITH CHECK (twice <= 100)")?;
    session.run(
        "CREATE FUNCTION add() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN NEW.v := NEW.v + 40; RETURN CASE WHEN NEW.v > 0 THEN NEW END; END';
         CREATE TRIGGER add BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION add()",
    )?;
    let here = key_on_node(&cluster, "t", 1)?;
    let update = |v| format!("UPDATE t SET id = {here}, v = {v} RETURNING v");
    are_refused(&session, &[(&update(20), "42501")])?;
    session.run("BEGIN")?;
    assert!(session.rows(&update(-50))?.is_empty());
    session.run("ROLLBACK")?;
    session.run(&update(1))?;
    assert_eq!(session.integer("SELECT twice FROM t")?, 82);
    Ok(())
}

#[test]
fn a_condition_beside_an_aggregate_sees_no_hidden_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, key) = with_policy(&cluster, "USING (abs(abs(abs(abs(v)))) > 0)")?;
    let groups = format!("FROM t WHERE id = {key} GROUP BY note");
    for query in [
        format!("SELECT note {groups} HAVING NOT (note::int IS NULL OR count(*) > 5)"),
        format!(
            "SELECT FROM (SELECT CASE WHEN true THEN note::int ELSE max(v) END AS c {groups}) AS s WHERE c > 0"
        ),
    ] {
        assert!(session.rows(&query)?.is_empty());
    }
    Ok(())
}

#[test]
fn nothing_is_computed_for_rows_that_the_join_of_a_barrier_view_hides() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, key) = with_policy(&cluster, "USING (true)")?;
    session.run(&format!(
        "ALTER TABLE t DISABLE ROW LEVEL SECURITY;
         CREATE TABLE shown (id int, v int) WITH (distributed_by = 'id', colocate_with = 't');
         INSERT INTO shown VALUES ({key}, 1);
         CREATE VIEW v WITH (security_barrier) AS SELECT t.* FROM t JOIN shown USING (id, v)"
    ))?;
    let rows = format!("SELECT note::int IS NULL AS c, id FROM v WHERE id = {key}");
    let outer = format!(
        "SELECT count(c) FROM (VALUES (0), ({key})) AS x (id) LEFT JOIN ({rows}) AS y USING (id)"
    );
    assert_eq!(session.integer(&outer)?, 0);
    Ok(())
}
