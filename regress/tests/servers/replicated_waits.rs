//! A statement that has waited for the writer lock of a replicated table sees what the holder has done.

use regress::{Session, TestCluster};

use crate::twins::are_refused;
use crate::waiting::{behind, code_of, until};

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
    assert_eq!(code_of(&outcome), Some("40001"));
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
    assert_eq!(
        (code_of(&outcome), two.integer("SELECT count(*) FROM parent")?),
        (Some("23503"), 100)
    );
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

#[test]
fn an_update_does_not_skip_a_row_without_a_key_that_was_sent_again() -> anyhow::Result<()> {
    let cluster = with_table(2)?;
    let (one, add) = (cluster.session(1)?, "UPDATE t SET v = v + 1 WHERE id = 1");
    one.run("ALTER TABLE t DROP CONSTRAINT t_pkey")?;
    one.run(&format!("BEGIN; WITH more AS (INSERT INTO t VALUES (2)) {add}"))?;
    let (two, outcome) = behind(&one, (&one, "COMMIT"), (cluster.session(2)?, add))?;
    assert_eq!(code_of(&outcome), Some("40001"));
    assert_eq!(two.integer(&format!("{add} RETURNING v"))?, 3);
    Ok(())
}

#[test]
fn truncate_removes_a_row_that_is_still_prepared_on_another_node() -> anyhow::Result<()> {
    let cluster = with_table(2)?;
    let (one, two, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(2)?);
    one.run(
        "CREATE FUNCTION idle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER idle AFTER TRUNCATE ON t EXECUTE FUNCTION idle()",
    )?;
    // Stands for the part of a writer that has left the home: a prepared row, written past the table's triggers.
    let switch = |state| {
        format!(
            "UPDATE pg_trigger SET tgenabled = '{state}' WHERE tgrelid = 't'::regclass AND tgisinternal"
        )
    };
    admin.run(&switch('D'))?;
    cluster
        .session(2)?
        .run("BEGIN; WITH new AS (INSERT INTO t VALUES (2)) SELECT; PREPARE TRANSACTION 'part'")?;
    admin.run(&switch('A'))?;
    behind(&two, (&two, "COMMIT PREPARED 'part'"), (one, "TRUNCATE t"))?.1?;
    assert_eq!(two.integer("SELECT count(*) FROM t")?, 0);
    Ok(())
}

#[test]
fn a_node_returns_beside_prepared_transactions_that_have_only_read() -> anyhow::Result<()> {
    let cluster = with_table(3)?;
    let (one, three) = (cluster.session(1)?, cluster.session(3)?);
    for reader in [&one, &three] {
        reader.run("BEGIN; TABLE t; PREPARE TRANSACTION 'reader'")?;
    }
    cluster.on_node("kill", 2)?;
    until(&one, "count(*) = 1 FROM shardman.nodes WHERE state = 'down'")?;
    one.run("INSERT INTO t VALUES (77)")?;
    cluster.on_node("start", 2)?;
    until(&one, "count(*) = 3 FROM shardman.nodes WHERE state = 'active'")?;
    assert_eq!(cluster.session(2)?.rows("TABLE t ORDER BY 1")?, one.rows("TABLE t ORDER BY 1")?);
    [one, three].iter().try_for_each(|reader| reader.run("COMMIT PREPARED 'reader'"))
}

#[test]
fn a_generic_plan_releases_no_lock_that_it_lacks() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE r (id int PRIMARY KEY, k int) WITH (replicated); INSERT INTO r VALUES (1, 1)",
    )?;
    session.run("SET plan_cache_mode = force_generic_plan; PREPARE u (int) AS UPDATE r SET k = k WHERE k = $1")?;
    for statement in [
        "BEGIN",
        "EXECUTE u (1)",
        "COMMIT",
        "BEGIN",
        "PREPARE v (int) AS DELETE FROM r WHERE k = $1",
        "EXECUTE v (1)",
        "COMMIT",
    ] {
        session.run(statement)?;
    }
    assert_eq!(crate::one_node_data::warnings(&cluster, "you don't own a lock")?, 0);
    Ok(())
}
