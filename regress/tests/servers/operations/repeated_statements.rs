//! The kinds of statements that run again after a failover: utility statements, portals, and those with users' code.

use anyhow::{Context, ensure};
use regress::{Session, keys_on_node};

use super::bank::add_standby;
use super::failover_wait::{Client, add_one, after_fault, cluster_without_replicas, value_of};
use super::promotion::{T, cluster_of, create, restart, until_failed_over};
use crate::one_node_data::warnings;
use crate::waiting::until;

fn fails_at_once(session: &Session, sql: &str) -> anyhow::Result<()> {
    let failure = session.failure(sql)?;
    ensure!(["08001", "08006"].contains(&failure.code().code()), "{failure:?}");
    Ok(())
}

#[test]
fn utility_statements_that_run_queries_wait_for_a_failover() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE PROCEDURE add(key int, INOUT total int) LANGUAGE plpgsql AS $$ BEGIN
             UPDATE {T} SET v = v + total WHERE id = key RETURNING v INTO total;
             COMMIT;
         END $$"
    ))?;
    cluster.superuser(2)?.run("ALTER DATABASE postgres SET shardman.failover_wait = '50s'")?;
    let executes: Client<'_> = &|session, key| {
        session.run(&format!("PREPARE p(int) AS SELECT id FROM {T} WHERE id IN ($1, -1)"))?;
        ensure!(session.integer(&format!("EXECUTE p({key})"))? == key);
        Ok(())
    };
    let executes_write: Client<'_> = &|session, key| {
        session.run(&format!("PREPARE p AS {}", add_one(key)))?;
        ensure!(session.answer("EXECUTE p")?.counts == [1] && value_of(session, key)? == 1);
        Ok(())
    };
    let explains: Client<'_> = &|session, key| {
        let plan =
            session.rows(&format!("BEGIN; EXPLAIN (ANALYZE, FORMAT JSON) {}", add_one(key)))?;
        ensure!(plan.len() == 1 && value_of(session, key)? == 1);
        session.run("ROLLBACK")?;
        ensure!(value_of(session, key)? == 0);
        Ok(())
    };
    let calls: Client<'_> = &|session, key| {
        ensure!(session.integers_with("CALL add($1, $2)", &[key as i32, 3])? == [3]);
        ensure!(value_of(session, key)? == 3);
        Ok(())
    };
    let does: Client<'_> = &|_, key| {
        // The statement is the first of its session.
        let session = &cluster.session(2)?;
        session.run(&format!("DO $$ BEGIN {}; END $$", add_one(key)))?;
        ensure!(value_of(session, key)? == 1);
        Ok(())
    };
    let copies: Client<'_> = &|session, _| {
        let (sent, error) =
            session.copy_out(&format!("COPY {T} (id) TO STDOUT (FORMAT csv, HEADER)"))?;
        let sent = String::from_utf8(sent)?;
        let ids = sent.strip_prefix("id\n").context("no header")?.lines().map(str::parse);
        let mut ids = ids.collect::<Result<Vec<i32>, _>>()?;
        ids.sort_unstable();
        ensure!(error.is_none() && ids.into_iter().eq(1..=100), "{error:?}: {sent}");
        Ok(())
    };
    after_fault(&cluster, "kill", &[executes, executes_write, explains, calls, does, copies])
}

#[test]
fn a_copy_that_may_be_repeated_sends_its_rows_before_its_error() -> anyhow::Result<()> {
    let (_cluster, one) = cluster_of(3)?;
    for rows in [2, 10_000] {
        let (sent, error) = one.copy_out(&format!(
            "COPY (SELECT i + 0 / ({rows} + 1 - i) FROM generate_series(1, 20000) AS i) TO STDOUT"
        ))?;
        let expected: String = (1..=rows).map(|it| format!("{it}\n")).collect();
        ensure!(sent == expected.as_bytes() && error.is_some_and(|it| it.code().code() == "22012"));
    }
    Ok(())
}

#[test]
fn a_named_portal_waits_for_a_failover_and_keeps_its_snapshot() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(&format!("INSERT INTO {T} SELECT i, 0 FROM generate_series(101, 3000) AS i"))?;
    let fetches: Client<'_> = &|session, key| {
        let own = format!("id % 100 = {key} % 100");
        let sorted = format!("SELECT v FROM {T} WHERE {own} ORDER BY id");
        let values =
            session.integers_of_portal(&sorted, &format!("UPDATE {T} SET v = 1 WHERE {own}"))?;
        ensure!(values == [0; 30], "{values:?}");
        Ok(())
    };
    let fetches_one: Client<'_> = &|session, key| {
        let sql = format!("SELECT id FROM {T} WHERE id = {key}");
        ensure!(session.integers_of_portal(&sql, "")? == [key as i32]);
        Ok(())
    };
    let scans: Client<'_> = &|session, key| {
        session.run("SET shardman.enable_node_statements = off")?;
        fetches(session, key)
    };
    after_fault(&cluster, "kill", &[fetches, fetches_one, scans])
}

#[test]
fn writes_wait_for_a_failover_in_functions_triggers_and_key_checks() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    create(&one, "child", 3, 1)?;
    let here = keys_on_node(&cluster, "child", 1)?[0];
    one.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE TABLE audit (id int) WITH (global);
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO audit VALUES (NEW.id);
             RETURN NEW;
         END $$;
         CREATE TRIGGER audit AFTER UPDATE ON {T} FOR EACH ROW EXECUTE FUNCTION audit();
         CREATE FUNCTION add_one(key int) RETURNS int LANGUAGE sql
         AS 'UPDATE {T} SET v = v + 1 WHERE id = key RETURNING v'"
    ))?;
    one.run(&format!(
        "UPDATE child SET v = NULL; ALTER TABLE child ADD FOREIGN KEY (v) REFERENCES {T}"
    ))?;
    let is_audited_once = |session: &Session, key| {
        ensure!(session.integer(&format!("SELECT count(*) FROM audit WHERE id = {key}"))? == 1);
        Ok(())
    };
    let fires: Client<'_> = &|session, key| {
        ensure!(session.answer(&add_one(key))?.counts == [1] && value_of(session, key)? == 1);
        is_audited_once(session, key)
    };
    let calls: Client<'_> = &|session, key| {
        ensure!(session.integer(&format!("SELECT add_one({key})"))? == 1);
        is_audited_once(session, key)
    };
    let replicates: Client<'_> = &|session, key| {
        ensure!(session.answer(&format!("INSERT INTO audit VALUES ({key})"))?.counts == [1]);
        is_audited_once(session, key)
    };
    let references: Client<'_> = &|session, key| {
        let sql = format!("UPDATE child SET v = {key} WHERE id = {here} RETURNING v");
        ensure!(session.integer(&sql)? == key);
        Ok(())
    };
    after_fault(&cluster, "kill", &[fires, calls, replicates, references])
}

#[test]
fn a_delegated_call_waits_for_a_failover_on_either_node() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE PROCEDURE pay(payer int, payee int) LANGUAGE plpgsql AS $$ BEGIN
             PERFORM FROM {T} WHERE id = payer;
             UPDATE {T} SET v = v + 1 WHERE id = payee;
         END $$;
         SELECT shardman.distribute_function('pay(int, int)', 'payer', colocate_with => '{T}')"
    ))?;
    let alive = keys_on_node(&cluster, T, 2)?[0];
    let pays = |session: &Session, payer, payee| {
        session.run(&format!("CALL pay({payer}, {payee})"))?;
        ensure!(value_of(session, payee)? == 1);
        Ok(())
    };
    let clients: [Client<'_>; 2] =
        [&|session, key| pays(session, key, key), &|session, key| pays(session, alive, key)];
    after_fault(&cluster, "kill", &clients)
}

#[test]
fn code_whose_effects_outlast_a_rollback_runs_once() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION locks(key int) RETURNS int STABLE LANGUAGE plpgsql
         AS 'BEGIN PERFORM pg_advisory_lock(key); RETURN key; END'",
    )?;
    let locks: Client<'_> = &|session, key| {
        fails_at_once(session, &format!("SELECT v FROM {T} WHERE id = locks({key})"))
    };
    let prepares: Client<'_> = &|session, key| {
        fails_at_once(
            session,
            &format!("DO $$ BEGIN PREPARE p AS SELECT; {}; END $$", add_one(key)),
        )
    };
    let commits: Client<'_> = &|session, key| {
        session.run("CREATE TEMP TABLE runs ()")?;
        let body = format!("INSERT INTO runs DEFAULT VALUES; COMMIT; {}", add_one(key));
        fails_at_once(session, &format!("DO $$ BEGIN {body}; END $$"))?;
        ensure!(session.integer("SELECT count(*) FROM runs")? == 1);
        Ok(())
    };
    let has_sent_rows: Client<'_> = &|session, key| {
        let last =
            format!("CASE i WHEN 10000 THEN (SELECT v FROM {T} WHERE id = {key} + i - i) END");
        let (sent, error) = session.copy_out(&format!(
            "COPY (SELECT {last} FROM generate_series(1, 10000) AS i) TO STDOUT"
        ))?;
        ensure!(error.is_some() && sent == "\\N\n".repeat(9999).as_bytes(), "{error:?}");
        Ok(())
    };
    after_fault(&cluster, "kill", &[locks, prepares, commits, has_sent_rows])
}

#[test]
fn a_held_cursor_does_not_disturb_statements_that_may_be_repeated() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run("DECLARE held CURSOR WITH HOLD FOR SELECT 1")?;
    ensure!(one.integer(&format!("SELECT count(*) FROM {T}"))? == 100);
    ensure!(warnings(&cluster, "leaked hash_seq_search scan")? == 0);
    Ok(())
}

#[test]
fn statements_that_the_planners_rewrite_wait_for_a_failover() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(&format!(
        "CREATE TABLE named (id int PRIMARY KEY, name int UNIQUE, hits int DEFAULT 0)
             WITH (distributed_by = 'id', colocate_with = '{T}');
         INSERT INTO named SELECT id, id FROM {T}"
    ))?;
    until(&one, "count(*) = 3 FROM shardman.replicas WHERE rel = 'named'::regclass AND in_sync")?;
    until(&one, "bool_and(in_sync) FROM shardman.replicas")?;
    let exchanges: Client<'_> = &|session, _| {
        session.run("SET shardman.exchange = force")?;
        let join = format!("SELECT count(*) FROM {T} AS a JOIN {T} AS b ON a.v = b.v");
        ensure!(session.integer(&join)? == 10_000);
        Ok(())
    };
    let upserts: Client<'_> = &|session, key| {
        let upsert = format!(
            "INSERT INTO named VALUES (-{key}, {key})
             ON CONFLICT (name) DO UPDATE SET hits = named.hits + 1 RETURNING id * hits"
        );
        ensure!(session.integer(&upsert)? == key);
        Ok(())
    };
    after_fault(&cluster, "kill", &[exchanges, upserts])
}

#[test]
fn referenced_rows_of_a_replicated_table_are_deleted_after_a_failover() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    one.run(
        "CREATE TABLE kind (id int PRIMARY KEY) WITH (global); INSERT INTO kind VALUES (0), (1)",
    )?;
    one.run(&format!("ALTER TABLE {T} ADD FOREIGN KEY (v) REFERENCES kind ON DELETE CASCADE"))?;
    one.run(&format!("UPDATE {T} SET v = 1 WHERE id > 10"))?;
    cluster.on_node("kill", 3)?;
    until_failed_over(&one, 3)?;
    one.run("DELETE FROM kind WHERE id = 1")?;
    restart(&cluster, 3, &one)?;
    let counts = format!("SELECT (SELECT count(*) FROM {T}) || ' ' || count(*) FROM kind");
    ensure!(cluster.session(3)?.value(&counts)? == "10 1");
    Ok(())
}

#[test]
fn changes_of_referenced_rows_wait_until_a_standby_has_replaced_a_node() -> anyhow::Result<()> {
    let cluster = cluster_without_replicas()?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE kind (id int PRIMARY KEY) WITH (global)")?;
    one.run("INSERT INTO kind SELECT generate_series(0, 100)")?;
    one.run(&format!("UPDATE {T} SET v = id"))?;
    one.run(&format!(
        "ALTER TABLE {T} ADD FOREIGN KEY (v) REFERENCES kind ON DELETE CASCADE ON UPDATE CASCADE"
    ))?;
    let _standby = add_standby(&cluster, &cluster.superuser_connstr(3), 4)?;
    let deletes: Client<'_> = &|session, key| {
        session.run(&format!("DELETE FROM kind WHERE id = {key}"))?;
        ensure!(session.integer(&format!("SELECT count(*) FROM {T} WHERE id = {key}"))? == 0);
        Ok(())
    };
    let updates: Client<'_> = &|session, key| {
        session.run(&format!("UPDATE kind SET id = -id WHERE id = {key}"))?;
        ensure!(value_of(session, key)? == -key);
        Ok(())
    };
    after_fault(&cluster, "kill", &[deletes, updates])
}

#[test]
fn an_insert_with_buffered_rows_for_a_frozen_node_waits() -> anyhow::Result<()> {
    let (cluster, one) = cluster_of(3)?;
    let inserts: Client<'_> = &|session, key| {
        let sql =
            format!("INSERT INTO {T} SELECT {key} * 1000 + i, 1 FROM generate_series(1, 50) AS i");
        ensure!(session.answer(&sql)?.counts == [50]);
        Ok(())
    };
    after_fault(&cluster, "pause", &[inserts])?;
    ensure!(one.integer(&format!("SELECT sum(v) FROM {T}"))? == 100);
    Ok(())
}

#[test]
fn an_advisory_lock_of_a_transaction_waits_for_a_failover() -> anyhow::Result<()> {
    let (cluster, _) = cluster_of(3)?;
    let locks: Client<'_> = &|session, key| {
        session.run(&format!("BEGIN; SELECT shardman.advisory_xact_lock({key})"))?;
        let (other, tries) =
            (cluster.session(1)?, format!("SELECT shardman.try_advisory_xact_lock({key})"));
        ensure!(other.value(&tries)? == "f");
        session.run("COMMIT")?;
        ensure!(other.value(&tries)? == "t");
        Ok(())
    };
    after_fault(&cluster, "kill", &[locks])
}
