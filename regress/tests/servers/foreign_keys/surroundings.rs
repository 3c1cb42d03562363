//! Keys between nodes beside row security, fixed snapshots and caught errors.

use regress::{Session, TestCluster};

use crate::twins::are_refused;

fn with_tables() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE parent (id int PRIMARY KEY, k int UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE child (id int, k int REFERENCES parent (k) ON UPDATE CASCADE ON DELETE CASCADE INITIALLY DEFERRED)
             WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    session.run("INSERT INTO parent VALUES (1, 1), (2, 2); INSERT INTO child SELECT generate_series(1, 6), 2")?;
    Ok((cluster, session))
}

#[test]
fn forced_row_security_applies_to_the_after_triggers_of_an_action() -> anyhow::Result<()> {
    let (cluster, session) = with_tables()?;
    session.run(
        "CREATE TABLE counter (is_shown bool, n int); INSERT INTO counter VALUES (true, 0), (false, 0);
         ALTER TABLE counter ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY shown ON counter USING (is_shown);
         CREATE FUNCTION count_up() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE counter SET n = n + 1; RETURN NULL; END';
         CREATE TRIGGER count_up AFTER DELETE ON child FOR EACH ROW EXECUTE FUNCTION count_up();
         DELETE FROM parent",
    )?;
    assert_eq!(
        cluster.superuser(1)?.value("SELECT array_agg(n ORDER BY is_shown) FROM counter")?,
        "{0,6}"
    );
    Ok(())
}

#[test]
fn a_row_that_a_snapshot_lacks_does_not_pass_to_the_next_owner_of_its_key() -> anyhow::Result<()> {
    let (cluster, session) = with_tables()?;
    let (begin, shift) =
        ("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE parent", "UPDATE parent SET k = k - 1");
    session.run(begin)?;
    cluster.session(2)?.run("INSERT INTO child VALUES (7, 1)")?;
    are_refused(&session, &[(shift, "40001")])?;
    ["ROLLBACK", begin, shift, "COMMIT"].iter().try_for_each(|sql| session.run(sql))?;
    assert_eq!(session.value("SELECT array_agg(k ORDER BY id) FROM child")?, "{1,1,1,1,1,1,0}");
    Ok(())
}

#[test]
fn a_row_that_a_snapshot_lacks_does_not_pass_to_an_inserted_row() -> anyhow::Result<()> {
    let (cluster, session) = with_tables()?;
    for replace in [
        "WITH old AS (DELETE FROM parent WHERE id = 1 RETURNING 1) INSERT INTO parent SELECT 7, 1 FROM old",
        "WITH old AS (DELETE FROM parent WHERE id = 1 RETURNING 1) UPDATE parent SET k = 1 FROM old WHERE id = 2",
        "WITH old AS (UPDATE parent SET k = 9 WHERE id = 1 RETURNING 1) INSERT INTO parent SELECT 7, 1 FROM old",
        "INSERT INTO parent VALUES (1, 9), (7, 1) ON CONFLICT (id) DO UPDATE SET k = excluded.k",
    ] {
        session.run("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE parent")?;
        cluster.session(2)?.run("INSERT INTO child VALUES (7, 1)")?;
        are_refused(&session, &[(replace, "40001")])?;
        session.run("ROLLBACK")?;
    }
    Ok(())
}

#[test]
fn a_function_of_a_held_cursor_cannot_catch_a_deferred_violation() -> anyhow::Result<()> {
    let (_cluster, session) = with_tables()?;
    session.run(
        "CREATE FUNCTION catch() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM FROM pg_am; EXCEPTION WHEN others THEN END'",
    )?;
    session.run(
        "BEGIN; INSERT INTO child VALUES (7, 99); DECLARE held CURSOR WITH HOLD FOR SELECT catch()",
    )?;
    are_refused(&session, &[("COMMIT", "23503")])
}
