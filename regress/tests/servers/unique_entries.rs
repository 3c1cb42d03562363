//! The table of a unique key agrees with the rows, also where statements run within each other.

use regress::TestCluster;

use crate::twins::{Twins, are_refused};

const SHARDED: &str = "distributed_by = 'id', num_parts = 4";
const TABLE: &str = "CREATE TABLE p (id int PRIMARY KEY, u int UNIQUE, w int UNIQUE)";
const ROWS: &str = "INSERT INTO p SELECT g, g, g FROM generate_series(1, 12) g";

/// Compares statements on tables `p` and `log`, where function `f()` has this body.
fn compare(body: &str, statements: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create(TABLE, SHARDED)?;
    twins.create("CREATE TABLE log (id int, u int UNIQUE, w int)", SHARDED)?;
    let function = format!(
        "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN BEGIN {body} END; RETURN NULL; END $$"
    );
    let look = "TABLE p UNION ALL TABLE log ORDER BY 1, 2, 3";
    twins.compare(&[&function, ROWS], look)?;
    twins.compare(statements, look)?;
    assert_eq!(cluster.superuser(1)?.integer("SELECT count(*) FROM shardman.verify()")?, 0);
    Ok(())
}

#[test]
fn an_upsert_does_not_meet_a_row_that_was_left_out() -> anyhow::Result<()> {
    compare("", &["WITH a AS (INSERT INTO p VALUES (20, 50, 1) ON CONFLICT DO NOTHING RETURNING 1)
           INSERT INTO p SELECT 21, 50, 60 WHERE NOT EXISTS (TABLE a) ON CONFLICT (u) DO UPDATE SET w = 0"])
}

#[test]
fn a_value_that_an_upsert_of_the_statement_has_freed_is_no_conflict() -> anyhow::Result<()> {
    compare("", &["WITH a AS (INSERT INTO p VALUES (1, 100) ON CONFLICT (id) DO UPDATE SET u = excluded.u RETURNING 1)
           INSERT INTO p SELECT 20, 1 FROM a ON CONFLICT (u) DO NOTHING"])
}

#[test]
fn a_trigger_that_writes_another_table_does_not_check_its_statements_key() -> anyhow::Result<()> {
    compare(
        "INSERT INTO log VALUES (NEW.id, NEW.id); INSERT INTO log VALUES (NEW.id, -NEW.id) ON CONFLICT DO NOTHING;
         EXCEPTION WHEN unique_violation THEN",
        &[
            "CREATE TRIGGER t AFTER UPDATE ON p FOR EACH ROW EXECUTE FUNCTION f()",
            "UPDATE p SET u = u - 1",
        ],
    )
}

#[test]
fn a_value_stays_free_that_a_trigger_has_taken_and_rolled_back() -> anyhow::Result<()> {
    compare(
        "INSERT INTO p VALUES (21, 51, -1) ON CONFLICT DO NOTHING; RAISE 'no'; EXCEPTION WHEN raise_exception THEN",
        &[
            "CREATE TRIGGER t AFTER INSERT ON p WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION f()",
            "INSERT INTO p VALUES (20, 51, 1) ON CONFLICT DO NOTHING",
        ],
    )
}

#[test]
fn a_trigger_frees_the_value_of_its_row_by_an_upsert() -> anyhow::Result<()> {
    compare(
        "INSERT INTO p VALUES (NEW.id, NEW.u) ON CONFLICT (u) DO UPDATE SET u = p.u + 100;",
        &[
            "CREATE TRIGGER a AFTER INSERT ON p FOR EACH ROW EXECUTE FUNCTION f()",
            "INSERT INTO p VALUES (20, 51)",
        ],
    )
}

#[test]
fn an_array_that_has_lost_its_nulls_frees_its_value() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE p (id int[], u int UNIQUE)", SHARDED)?;
    twins.compare(
        &[
            "INSERT INTO p SELECT (ARRAY[g, NULL])[1:1], g FROM generate_series(1, 40) g; DELETE FROM p",
            "INSERT INTO p SELECT ARRAY[g], g FROM generate_series(1, 40) g ON CONFLICT DO NOTHING",
        ],
        "TABLE p ORDER BY u",
    )
}

#[test]
fn a_value_that_a_snapshot_shows_twice_is_not_looked_for_in_one_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(&format!("{TABLE} WITH ({SHARDED}); {ROWS}"))?;
    one.run("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE p")?;
    two.run("DELETE FROM p WHERE id IN (1, 2)")?;
    one.run("INSERT INTO p VALUES (1, 1), (20, 2)")?;
    assert_eq!(one.integer("SELECT count(*) FROM p WHERE u = 1")?, 2);
    are_refused(&one, &[("UPDATE p SET w = 0 WHERE u = 2 AND id > 10", "40001")])
}

#[test]
fn a_tsquery_that_would_change_on_its_way_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!("CREATE TABLE p (id int, u tsquery UNIQUE) WITH ({SHARDED})"))?;
    let insert =
        "INSERT INTO p SELECT g, g::text::tsquery && 'b & c' FROM generate_series(1, 20) g";
    are_refused(
        &session,
        &[(insert, "0A000"), (&format!("{insert} ON CONFLICT DO NOTHING"), "0A000")],
    )?;
    session.run("INSERT INTO p VALUES (1, 'a & b & c'), (2, NULL)")
}
