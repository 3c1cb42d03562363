//! A statement that has waited for the writer lock of a replicated table sees what the holder has done.

use regress::{Session, TestCluster};

use crate::twins::are_refused;
use crate::waiting::behind;

/// The outcome of a statement that waits while another transaction changes table `t`.
fn behind_change(
    cluster: &TestCluster,
    change: &str,
    waiting: &str,
) -> anyhow::Result<(Session, anyhow::Result<()>)> {
    let first = cluster.session(1)?;
    first.run("BEGIN; UPDATE t SET v = v")?;
    behind(&first, (&first, &format!("{change}; COMMIT")), (cluster.session(1)?, waiting))
}

fn with_table(nodes: u16) -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::up(nodes)?;
    cluster.session(1)?.run(
        "CREATE TABLE parent (id int PRIMARY KEY) WITH (replicated); INSERT INTO parent SELECT generate_series(1, 100);
         CREATE TABLE t (id int PRIMARY KEY, v int) WITH (replicated); INSERT INTO t VALUES (1, 1)",
    )?;
    Ok(cluster)
}

#[test]
fn an_update_finds_the_rows_of_a_rewritten_table() -> anyhow::Result<()> {
    let cluster = with_table(2)?;
    for (change, wanted) in [
        ("ALTER TABLE t ALTER v TYPE int USING v * 100", 101),
        ("TRUNCATE t; INSERT INTO t VALUES (1, 7)", 8),
    ] {
        behind_change(&cluster, change, "UPDATE t SET v = v + 1 WHERE id = 1")?.1?;
        assert_eq!(cluster.session(2)?.integer("SELECT v FROM t")?, wanted);
    }
    Ok(())
}

#[test]
fn an_insert_takes_no_former_default() -> anyhow::Result<()> {
    let (_, outcome) = behind_change(
        &with_table(2)?,
        "ALTER TABLE t ALTER v SET DEFAULT 7",
        "INSERT INTO t VALUES (2)",
    )?;
    let code = outcome.as_ref().err().and_then(regress::db_error).map(|it| it.code().code());
    assert_eq!(code, Some("40001"));
    Ok(())
}

#[test]
fn an_insert_keeps_the_row_that_a_new_key_has_it_reference() -> anyhow::Result<()> {
    let cluster = with_table(2)?;
    let add = "ALTER TABLE t ADD FOREIGN KEY (v) REFERENCES parent";
    let (inserter, outcome) = behind_change(&cluster, add, "BEGIN; INSERT INTO t VALUES (2, 2)")?;
    outcome?;
    let (two, outcome) = behind(
        &inserter,
        (&inserter, "COMMIT"),
        (cluster.session(2)?, "DELETE FROM parent WHERE id = 2"),
    )?;
    let code = outcome.as_ref().err().and_then(regress::db_error).map(|it| it.code().code());
    assert_eq!((code, two.integer("SELECT count(*) FROM parent")?), (Some("23503"), 100));
    Ok(())
}

#[test]
fn a_cascade_finds_a_row_that_is_committed_at_the_home_only() -> anyhow::Result<()> {
    let cluster = with_table(3)?;
    let (home, two, mut three) = (cluster.session(1)?, cluster.session(2)?, cluster.session(3)?);
    home.run("TRUNCATE t; ALTER TABLE t ADD FOREIGN KEY (v) REFERENCES parent ON DELETE CASCADE")?;
    for id in 1..=100 {
        two.run(&format!("BEGIN; INSERT INTO t VALUES ({id}, {id})"))?;
        let outcome;
        (three, outcome) = behind(
            &home,
            (&two, "COMMIT"),
            (three, &format!("DELETE FROM parent WHERE id = {id}")),
        )?;
        outcome?;
    }
    assert_eq!(home.integer("SELECT count(*) FROM t")?, 0);
    Ok(())
}

#[test]
fn a_trigger_within_a_cascade_locks_a_row_for_all_nodes() -> anyhow::Result<()> {
    let cluster = with_table(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    two.run(
        "CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree ON DELETE CASCADE); INSERT INTO tree VALUES (1, NULL), (2, 1);
         CREATE FUNCTION lock() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM t FOR UPDATE; RETURN OLD; END';
         CREATE TRIGGER lock BEFORE DELETE ON tree FOR EACH ROW WHEN (OLD.id = 2) EXECUTE FUNCTION lock()",
    )?;
    two.run("BEGIN; DELETE FROM tree WHERE id = 1")?;
    are_refused(&one, &[("SELECT FROM t FOR UPDATE NOWAIT", "55P03")])
}
