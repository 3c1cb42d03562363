//! Ordinary tables become sharded or replicated ones, and back, while they are written.

use std::thread;

use regress::{Session, TestCluster, db_error, eventually, jobs};

use super::{BOUND, ROWS, is_at, job_of, nothing_is_left, under_load};
use crate::twins::are_refused;
use crate::waiting::until;

pub const DISTRIBUTE: &str = "SELECT shardman.distribute_table('account', 'id', 3)";

/// A table of node 1 that is large enough for a job.
pub fn account(cluster: &TestCluster) -> anyhow::Result<Session> {
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE kind (id int PRIMARY KEY) WITH (replicated); INSERT INTO kind VALUES (1);
         CREATE TABLE account (id bigint PRIMARY KEY, owner bigint, sum bigint, s serial, i int GENERATED ALWAYS AS IDENTITY,
                               twice bigint GENERATED ALWAYS AS (sum * 2) STORED, kind int DEFAULT 1 REFERENCES kind)
             WITH (fillfactor = 10);
         CREATE VIEW rich AS SELECT id FROM account WHERE sum > 5;
         INSERT INTO account SELECT g, g % 50, 7 FROM generate_series(1, {ROWS}) AS g"
    ))?;
    Ok(session)
}

#[test]
fn a_table_becomes_one_of_another_kind_while_it_is_written() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = account(&cluster)?;
    under_load(&cluster, 1, || {
        [
            DISTRIBUTE,
            "SELECT shardman.undistribute_table('account')",
            "SELECT shardman.replicate_table('account')",
        ]
        .into_iter()
        .try_for_each(|change| {
            let earlier = cluster.session(1)?;
            earlier.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
            session.run(change)?;
            are_refused(&earlier, &[("SELECT count(*) FROM account", "40001")])
        })
    })?;
    let done = session.value("SELECT string_agg(cmd_type, ' ' ORDER BY id) FROM shardman.cmd_log WHERE status = 'success'")?;
    assert_eq!(done, "distribute_table undistribute_table replicate_table");
    cluster.session(2)?.run("INSERT INTO account VALUES (0, 0, 9)")?;
    let kept = "SELECT (count(*) - count(DISTINCT s), count(*) - count(DISTINCT i), (SELECT min(id) FROM rich),
                        (SELECT convalidated FROM pg_constraint WHERE contype = 'f' AND conrelid = 'account'::regclass)) FROM account";
    assert_eq!(session.value(kept)?, "(0,0,0,t)");
    nothing_is_left(&cluster)
}

#[test]
fn a_job_that_distributes_a_table_survives_or_leaves_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (session, admin) = (account(&cluster)?, cluster.superuser(1)?);
    let set_rate = |rate: &str| {
        admin.run(&format!("ALTER SYSTEM SET shardman.move_rate = '{rate}'"))?;
        admin.run("SELECT pg_reload_conf()")?;
        eventually("it is in force", BOUND, || {
            Ok((cluster.session(1)?.value("SHOW shardman.move_rate")? == rate).then_some(()))
        })
    };
    let copying = |number| {
        let asking = cluster.session(1)?;
        let asked = thread::spawn(move || asking.run(DISTRIBUTE));
        let job = job_of(&cluster, number)?;
        let copied =
            "SELECT tuples_processed FROM pg_stat_progress_copy WHERE relid = 'account'::regclass";
        eventually("rows are copied", BOUND, || Ok((admin.integer(copied)? > 0).then_some(())))?;
        anyhow::Ok((job, asked))
    };
    // What a function does is rolled back with it.
    session.failure(
        "DO $$ BEGIN PERFORM shardman.distribute_table('account', 'id', 3); RAISE 'no'; END $$",
    )?;

    // The new table would lack the index.
    set_rate("1kB")?;
    let (_, asked) = copying(0)?;
    session.run("CREATE INDEX ON account (owner)")?;
    set_rate("0")?;
    let refused = asked.join().expect("no panic").expect_err("the table was altered");
    assert!(db_error(&refused).is_some_and(|it| it.message().contains("altered")), "{refused:#}");
    nothing_is_left(&cluster)?;

    // A server dies while rows are copied, and another one before the switch.
    set_rate("1kB")?;
    let (job, asked) = copying(1)?;
    session.run(
        "BEGIN; UPDATE account SET sum = 8 WHERE id = 1; PREPARE TRANSACTION 'holds the switch up'",
    )?;
    for node in [3, 2] {
        cluster.on_node("kill", node)?;
        set_rate("0")?;
        cluster.on_node("start", node)?;
        admin.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'shardman job worker'")?;
        is_at(&cluster, job, "switching")?;
    }
    session.run("COMMIT PREPARED 'holds the switch up'")?;
    jobs::succeeded(&cluster, job)?;
    asked.join().expect("no panic")?;
    assert_eq!(cluster.session(3)?.integer("SELECT sum(sum) FROM account")?, ROWS * 7 + 1);
    nothing_is_left(&cluster)
}

#[test]
fn a_switch_undoes_no_change_of_an_index_a_sequence_or_the_owner() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (session, holder) = (account(&cluster)?, cluster.session(1)?);
    let fails_beside = |number, conversion: &'static str, change: &str| {
        holder.run("BEGIN; COMMENT ON VIEW rich IS 'holds the switch up'")?;
        let asking = cluster.session(1)?;
        let asked = thread::spawn(move || asking.failure(conversion));
        is_at(&cluster, job_of(&cluster, number)?, "switching")?;
        cluster.superuser(1)?.run(change)?;
        holder.run("ROLLBACK")?;
        let refused = asked.join().expect("no panic")?;
        assert!(refused.message().contains("altered meanwhile"), "{refused:?}");
        anyhow::Ok(())
    };
    fails_beside(0, DISTRIBUTE, "ALTER SEQUENCE account_i_seq INCREMENT 10")?;
    let user = session.value("SELECT current_user::regrole")?;
    cluster
        .superuser(1)?
        .run(&format!("CREATE ROLE new_owner SUPERUSER IN ROLE global ROLE {user}"))?;
    fails_beside(1, DISTRIBUTE, "ALTER TABLE account OWNER TO new_owner")?;
    session.run("ALTER TABLE account OWNER TO CURRENT_USER")?;
    session.run(DISTRIBUTE)?;
    fails_beside(
        3,
        "ALTER TABLE account SET (num_parts = 2)",
        "ALTER INDEX account_pkey RENAME TO by_id",
    )?;
    let referencing = format!(
        "SET ROLE {user}; CREATE TABLE card (id bigint REFERENCES account) WITH (distributed_by = 'id', num_parts = 2)"
    );
    fails_beside(4, "ALTER TABLE account SET (num_parts = 2)", &referencing)?;
    nothing_is_left(&cluster)
}

/// The commit of ALTER SEQUENCE removes the sequence's file, in which a query that has begun would find no row.
#[test]
fn a_job_reads_no_sequence_that_is_being_altered() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, holder, altering) =
        (account(&cluster)?, cluster.session(1)?, cluster.session(1)?);
    holder.run("BEGIN; COMMENT ON VIEW rich IS 'holds the switch up'")?;
    let asked = thread::spawn(move || session.run(DISTRIBUTE));
    is_at(&cluster, job_of(&cluster, 0)?, "switching")?;
    altering.run("BEGIN; ALTER SEQUENCE account_s_seq RESTART 50000")?;
    until(
        &cluster.superuser(1)?,
        "count(*) > 0 FROM pg_locks WHERE relation = 'account_s_seq'::regclass AND mode = 'RowExclusiveLock' AND NOT granted",
    )?;
    altering.run("COMMIT")?;
    holder.run("ROLLBACK")?;
    asked.join().expect("no panic")?;
    assert!(cluster.session(2)?.integer("SELECT nextval('account_s_seq')")? >= 50000);
    Ok(())
}

#[test]
fn a_unique_key_is_made_while_the_table_is_written() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = account(&cluster)?;
    session.run(&format!("BEGIN; {DISTRIBUTE}; COMMIT"))?;
    let refused = session.failure("CREATE UNIQUE INDEX CONCURRENTLY ON account (owner)")?;
    assert_eq!(refused.code().code(), "23505");
    under_load(&cluster, 3, || {
        session.run("CREATE UNIQUE INDEX CONCURRENTLY once ON account (s) WHERE id > 19000")
    })?;
    let kept_in = session.value("SELECT kept_in FROM shardman.unique_keys WHERE name = 'once'")?;
    assert_eq!(
        cluster.superuser(1)?.rows(&format!("TABLE shardman_unique.{kept_in} ORDER BY 1"))?,
        session.rows("SELECT s, id FROM account WHERE id > 19000 ORDER BY 1")?
    );
    assert_eq!(session.integer("SELECT count(*) FROM shardman.sharded_tables")?, 2);
    nothing_is_left(&cluster)
}

#[test]
fn tables_are_distributed_together_with_their_keys_and_views() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE team (id serial PRIMARY KEY, name text UNIQUE, lead int);
         CREATE TABLE person (id serial PRIMARY KEY, team text REFERENCES team (name) ON DELETE CASCADE, boss int REFERENCES person);
         ALTER TABLE team ADD FOREIGN KEY (lead) REFERENCES person;
         CREATE VIEW staff AS SELECT p.id, t.lead FROM person AS p JOIN team AS t ON t.name = p.team;
         INSERT INTO team (name) VALUES ('a'), ('b'); INSERT INTO person (team, boss) VALUES ('a', 1), ('b', 1), ('b', 2)",
    )?;
    assert_eq!(
        one.failure("SELECT shardman.distribute_tables('{person}')")?.code().code(),
        "2BP01"
    );
    one.run("SELECT shardman.distribute_tables('{person, team}', num_parts => 3)")?;
    crate::twins::are_refused(
        &two,
        &[
            ("INSERT INTO team (name) VALUES ('a')", "23505"),
            ("UPDATE team SET lead = 9", "23503"),
            ("DELETE FROM person WHERE id = 1", "23503"),
        ],
    )?;
    two.run("DELETE FROM team WHERE name = 'b'")?;
    assert_eq!(one.integer("SELECT count(*) FROM staff")?, 1);
    Ok(())
}

#[test]
fn row_security_that_is_forced_after_the_submission_hides_no_rows() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (holder, asking) = (cluster.session(1)?, cluster.session(2)?);
    holder.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 10);
         CREATE POLICY few ON t USING (id < 3); ALTER TABLE t ENABLE ROW LEVEL SECURITY",
    )?;
    holder.run("BEGIN; COMMENT ON TABLE t IS 'holds the job up'")?;
    let asked = thread::spawn(move || asking.failure("ALTER TABLE t SET (num_parts = 3)"));
    job_of(&cluster, 0)?;
    holder.run("ALTER TABLE t FORCE ROW LEVEL SECURITY; COMMIT")?;
    let refused = asked.join().expect("no panic");
    assert_eq!(cluster.superuser(1)?.integer("SELECT count(*) FROM t")?, 10);
    assert!(refused?.message().contains("altered meanwhile"));
    Ok(())
}

#[test]
fn a_table_stays_in_the_publication_of_another_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    session.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    admin.run("CREATE PUBLICATION changes FOR TABLE t")?;
    are_refused(&session, &[("ALTER TABLE t SET (num_parts = 3)", "2BP01")])?;
    admin.run("DROP PUBLICATION changes")?;
    session.run("ALTER TABLE t SET (num_parts = 3)")
}

#[test]
fn tables_that_become_ordinary_take_nothing_of_another_node_along() -> anyhow::Result<()> {
    const SCHEMA: &str = "SELECT shardman.undistribute_schema('s')";
    const TABLE: &str = "SELECT shardman.unreplicate_table('r')";
    let cluster = TestCluster::up(2)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    session.run(
        "CREATE SCHEMA s; CREATE TABLE s.t (id serial); SELECT shardman.distribute_schema('s');
         CREATE TABLE r (id int) WITH (replicated)",
    )?;
    admin.run("CREATE PUBLICATION changes FOR TABLE s.t, r")?;
    are_refused(&session, &[(SCHEMA, "2BP01"), (TABLE, "2BP01")])?;
    admin
        .run("DROP PUBLICATION changes; CREATE TABLE own (n int DEFAULT nextval('s.t_id_seq'))")?;
    are_refused(&session, &[(SCHEMA, "2BP01")])?;
    admin.run("DROP TABLE own")?;
    [SCHEMA, TABLE].into_iter().try_for_each(|sql| session.run(sql))
}
