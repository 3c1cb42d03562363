//! A session means the same on every node: what a client has set is in force for the
//! rows of each node, for as long as it is in force here.

use regress::{Session, Shape, TestCluster, key_on_node};

/// A table whose rows say what a trigger has found on their node, and a way to ask.
const STAMPED: &str = r#"
SET shardman.broadcast_ddl = on;
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.found := concat_ws('|', current_setting('app.tenant', true), NEW.raw::date - date '2024-01-01',
        date '2024-12-31', interval '1 day 2 hours', current_setting('TimeZone'),
        current_setting('application_name'), current_setting('work_mem'));
    RETURN NEW;
END $$;
CREATE FUNCTION unruly(v int) RETURNS int LANGUAGE plpgsql AS $$
BEGIN
    IF v = 1 THEN
        PERFORM set_config('app.tenant', 'mallory', false), set_config('DateStyle', 'German', false),
            set_config('default_transaction_read_only', 'on', false);
    ELSIF v = 2 THEN
        RESET ALL;
    END IF;
    RETURN v;
END $$;
RESET shardman.broadcast_ddl;
CREATE TABLE note (id int PRIMARY KEY, raw text DEFAULT '02/03/2024', found text, v int CHECK (public.unruly(v) >= 0))
    WITH (distributed_by = 'id', num_parts = 6);
CREATE TRIGGER stamp BEFORE INSERT OR UPDATE ON note FOR EACH ROW EXECUTE FUNCTION stamp();
INSERT INTO note SELECT g FROM generate_series(1, 30) g;
"#;

/// What the trigger finds for rows of all nodes, which is one thing.
fn found(session: &Session) -> anyhow::Result<String> {
    session.run("UPDATE note SET v = 0")?;
    what_was_found(session)
}

fn what_was_found(session: &Session) -> anyhow::Result<String> {
    let found = session.rows("SELECT DISTINCT found FROM note")?;
    assert_eq!(found.len(), 1, "nodes differ: {found:?}");
    Ok(found[0][0].clone().unwrap_or_default())
}

#[test]
fn what_a_session_has_set_holds_on_every_node_as_long_as_here() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(STAMPED)?;
    session
        .run("SET TimeZone = 'UTC'; SET application_name = 'shop'; SET DateStyle = 'ISO, MDY'")?;
    let initial = found(&session)?;
    assert_eq!(initial, "33|2024-12-31|1 day 02:00:00|UTC|shop|4MB");
    settings_follow_transactions(&session, &cluster.superuser(1)?)?;
    functions_leave_nothing_behind(&session)?;
    text_travels_exactly(&session)?;
    transactions_have_one_time(&session)?;
    triggers_know_the_clients_connection(&session)
}

fn settings_follow_transactions(session: &Session, superuser: &Session) -> anyhow::Result<()> {
    session.run(
        "SET app.tenant = 'ann'; SET DateStyle = 'German, DMY'; SET IntervalStyle = 'iso_8601'",
    )?;
    assert_eq!(found(session)?, "ann|61|31.12.2024|P1DT2H|UTC|shop|4MB");
    session.run("SET work_mem = '8MB'; SELECT set_config('app.tenant', 'it''s \\ bob', false)")?;
    assert_eq!(found(session)?, "it's \\ bob|61|31.12.2024|P1DT2H|UTC|shop|8MB");
    session.run("RESET ALL; SET TimeZone = 'UTC'; SET application_name = 'shop'; SET DateStyle = 'ISO, MDY'")?;
    // A setting of the client's own is empty from then on, as on one server.
    assert_eq!(found(session)?, "|33|2024-12-31|1 day 02:00:00|UTC|shop|4MB");

    session.run("BEGIN; SET LOCAL app.tenant = 'one'")?;
    assert!(found(session)?.starts_with("one|"));
    session.run("SAVEPOINT s; SET LOCAL app.tenant = 'two'")?;
    assert!(found(session)?.starts_with("two|"));
    session.run("ROLLBACK TO s")?;
    assert!(found(session)?.starts_with("one|"));
    session.run("COMMIT")?;
    assert!(found(session)?.starts_with("|"));
    session.run("BEGIN; SET app.tenant = 'never'; UPDATE note SET v = 0; ROLLBACK")?;
    assert!(found(session)?.starts_with("|"));

    // A function's own settings end with it. Only a superuser may give it one that is undeclared.
    superuser.run(
        "CREATE FUNCTION touch_all() RETURNS void LANGUAGE sql SET app.tenant = 'inner'
             AS 'UPDATE public.note SET v = 0'",
    )?;
    session.run("SELECT touch_all()")?;
    assert!(what_was_found(session)?.starts_with("inner|"));
    assert!(found(session)?.starts_with("|"));
    Ok(())
}

/// What runs on another node may set what it likes: the next transaction does not find it.
fn functions_leave_nothing_behind(session: &Session) -> anyhow::Result<()> {
    session.run("SET app.tenant = 'ann'")?;
    let before = found(session)?;
    for unruly in [1, 2] {
        // On the client's own node it is the client's session that is changed, as ever.
        session.run(&format!(
            "UPDATE note SET v = {unruly} WHERE tableoid::regclass::text LIKE 'shardman_remote.%'"
        ))?;
        assert_eq!(found(session)?, before, "after {unruly}");
    }
    session.run("RESET app.tenant")
}

/// Composite values travel as text; that has to lose nothing under any settings.
fn text_travels_exactly(session: &Session) -> anyhow::Result<()> {
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE TYPE reading AS (at timestamptz, day date, value float8, took interval);
         RESET shardman.broadcast_ddl;
         CREATE TABLE measured (id int PRIMARY KEY, r reading) WITH (distributed_by = 'id', num_parts = 6);
         SET TimeZone = 'Asia/Kolkata';
         SET DateStyle = 'SQL, DMY'; SET extra_float_digits = -10; SET IntervalStyle = 'sql_standard';
         INSERT INTO measured SELECT g, ROW('2024-02-03 04:05:06+00', '2024-02-03', 1.0::float8 / 3, make_interval(days => -1, hours => 2))::reading
             FROM generate_series(1, 20) g",
    )?;
    let same = "SELECT count(*) FROM measured WHERE (r).at = timestamptz '2024-02-03 04:05:06+00'
        AND (r).day = make_date(2024, 2, 3) AND (r).value = 1.0::float8 / 3
        AND (r).took = make_interval(days => -1, hours => 2)";
    assert_eq!(session.integer(same)?, 20);
    // The same of rows that have come here as a whole.
    let fetched = format!("WITH measured AS MATERIALIZED (SELECT r FROM measured) {same}");
    assert_eq!(session.integer(&fetched)?, 20);
    session.run("RESET TimeZone; RESET DateStyle; RESET extra_float_digits; RESET IntervalStyle")
}

/// What triggers write for `now()` is what the client finds, in whatever way a row gets there.
fn transactions_have_one_time(session: &Session) -> anyhow::Result<()> {
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN NEW.changed := now(); RETURN NEW; END';
         RESET shardman.broadcast_ddl;
         CREATE TABLE dated (id int PRIMARY KEY, made timestamptz DEFAULT now(), changed timestamptz)
             WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE part (id int PRIMARY KEY REFERENCES dated ON UPDATE NO ACTION ON DELETE CASCADE,
             changed timestamptz CONSTRAINT is_past CHECK (changed <= now()))
             WITH (distributed_by = 'id', colocate_with = 'dated');
         CREATE TRIGGER touch BEFORE INSERT OR UPDATE ON dated FOR EACH ROW EXECUTE FUNCTION touch();
         CREATE TRIGGER touch BEFORE INSERT OR UPDATE ON part FOR EACH ROW EXECUTE FUNCTION touch()",
    )?;
    let others = "SELECT count(*) FROM dated WHERE made IS DISTINCT FROM changed";
    for id in 1..=12 {
        session.run(&format!("INSERT INTO dated (id) VALUES ({id})"))?;
    }
    assert_eq!(session.integer(others)?, 0, "rows that are each a transaction");
    for id in 1..=12 {
        session.run(&format!("UPDATE dated SET made = now() WHERE id = {id}"))?;
    }
    assert_eq!(session.integer(others)?, 0, "changes that are each a transaction");
    session.run("INSERT INTO dated (id) SELECT g FROM generate_series(13, 60) g")?;
    assert_eq!(session.integer(others)?, 0, "rows of one statement");
    session.run(
        "BEGIN; SELECT pg_sleep(0.01); UPDATE dated SET made = now(); INSERT INTO dated (id) VALUES (61), (62), (63);
         SAVEPOINT a; INSERT INTO part SELECT id FROM dated",
    )?;
    let moments = "SELECT count(DISTINCT changed) FROM (SELECT changed FROM dated UNION ALL SELECT changed FROM part) r
        WHERE changed = now()";
    assert_eq!(session.integer(moments)?, 1);
    assert_eq!(session.integer(others)?, 0, "rows of one transaction");
    session.run("COMMIT")
}

/// The role that has connected, and in which transaction a row was written: not those of the node sessions.
fn triggers_know_the_clients_connection(session: &Session) -> anyhow::Result<()> {
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION sign() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN NEW.by := concat_ws('' '', session_user, txid_current(), pg_backend_pid()); RETURN NEW; END';
         RESET shardman.broadcast_ddl;
         CREATE TABLE signed (id int PRIMARY KEY, by text) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TRIGGER sign BEFORE INSERT ON signed FOR EACH ROW EXECUTE FUNCTION sign();
         BEGIN; INSERT INTO signed SELECT g FROM generate_series(1, 30) g",
    )?;
    let own = "SELECT count(*) FROM signed WHERE by = concat_ws(' ', session_user, txid_current(), pg_backend_pid())";
    assert_eq!(session.integer(own)?, 30);
    session.run("COMMIT")
}

#[test]
fn only_the_clients_time_outs_end_what_runs_elsewhere() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 12) g",
    )?;
    for node in 2..=3 {
        let other = cluster.superuser(node)?;
        for setting in [
            "statement_timeout = '300ms'",
            "idle_in_transaction_session_timeout = '300ms'",
            "idle_session_timeout = '300ms'",
            "lock_timeout = '1ms'",
            "default_transaction_read_only = on",
        ] {
            other.run(&format!("ALTER DATABASE postgres SET {setting}"))?;
        }
    }
    let session = cluster.session(1)?;
    session.run("BEGIN; UPDATE t SET v = 1; SELECT pg_sleep(0.8); UPDATE t SET v = 2; COMMIT")?;
    session.run("SELECT pg_sleep(0.5)")?;
    assert_eq!(session.integer("SELECT sum(v) FROM t")?, 24);

    // Each row in turn, wherever it is.
    let waiting = cluster.session(1)?;
    session.run("BEGIN; UPDATE t SET v = 3")?;
    waiting.run("SET lock_timeout = '100ms'")?;
    for id in 1..=12 {
        let error = waiting.failure(&format!("UPDATE t SET v = 4 WHERE id = {id}"))?;
        assert_eq!(error.code().code(), "55P03", "{id}: {error}");
    }
    let error = waiting.failure("ALTER TABLE t ADD COLUMN w int")?;
    assert_eq!(error.code().code(), "55P03", "{error}");
    session.run("ROLLBACK")
}

/// The keys and the table that the user has named stand in a violation, wherever the row
/// is; the partition stands in its context.
#[test]
fn violations_speak_of_the_users_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on; CREATE SCHEMA shop; RESET shardman.broadcast_ddl;
         CREATE TABLE shop.item (id int PRIMARY KEY, name text NOT NULL, price int CONSTRAINT is_paid CHECK (price > 0),
                                 CONSTRAINT one_name UNIQUE (id, name)) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE shop.line (id int, item int CONSTRAINT of_item REFERENCES shop.item)
             WITH (distributed_by = 'item', colocate_with = 'shop.item');
         CREATE UNIQUE INDEX by_number ON shop.line (item, id);
         INSERT INTO shop.item SELECT g, 'x', 1 FROM generate_series(1, 12) g;
         INSERT INTO shop.line SELECT 1, g FROM generate_series(1, 12) g",
    )?;
    for id in 1..=12 {
        let cases = [
            (format!("INSERT INTO shop.item VALUES ({id}, 'y', 1)"), "23505", "item", "item_pkey"),
            (format!("INSERT INTO shop.line VALUES (1, {id})"), "23505", "line", "by_number"),
            (format!("UPDATE shop.item SET price = 0 WHERE id = {id}"), "23514", "item", "is_paid"),
            (format!("INSERT INTO shop.line VALUES (1, {id} + 100)"), "23503", "line", "of_item"),
            (format!("DELETE FROM shop.item WHERE id = {id}"), "23503", "line", "of_item"),
            (format!("UPDATE shop.item SET name = NULL WHERE id = {id}"), "23502", "item", ""),
        ];
        for (statement, code, table, constraint) in cases {
            let error = session.failure(&statement)?;
            assert_eq!(error.code().code(), code, "{statement}: {error:?}");
            assert_eq!(error.schema(), Some("shop"), "{statement}: {error:?}");
            assert_eq!(error.table(), Some(table), "{statement}: {error:?}");
            assert_eq!(
                error.constraint().unwrap_or_default(),
                constraint,
                "{statement}: {error:?}"
            );
            let text = format!("{} {}", error.message(), error.detail().unwrap_or_default());
            assert!(!text.contains("shard_"), "{statement}: {text}");
            let context = error.where_().unwrap_or_default();
            assert!(context.contains("partition \"shard_"), "{statement}: {context}");
        }
    }
    // So do those that come when another node changes the schema.
    let error = session.failure("ALTER TABLE shop.item ADD CONSTRAINT cheap CHECK (id < 0)")?;
    let names = (error.schema(), error.table(), error.constraint());
    assert_eq!(names, (Some("shop"), Some("item"), Some("cheap")), "{error:?}");
    // PL/pgSQL finds the same.
    let caught = session.value(
        "CREATE FUNCTION violated(item int) RETURNS text LANGUAGE plpgsql AS $$
         DECLARE found text;
         BEGIN
             INSERT INTO shop.item VALUES (item, 'y', 1);
             RETURN 'nothing';
         EXCEPTION WHEN unique_violation THEN
             GET STACKED DIAGNOSTICS found = CONSTRAINT_NAME;
             RETURN found;
         END $$;
         SELECT string_agg(DISTINCT violated(g), ' ') FROM generate_series(1, 12) g",
    )?;
    assert_eq!(caught, "item_pkey");
    Ok(())
}

#[test]
fn locks_and_constraints_are_the_same_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    let [one, two, three] = &nodes[..] else { unreachable!("three nodes") };
    deferred_by_name(one)?;
    dropped_role(one, &cluster.superuser(2)?)?;
    advisory(&[one, two, three])?;
    replicated_rows(one, two)
}

fn deferred_by_name(session: &Session) -> anyhow::Result<()> {
    session.run(
        "CREATE TABLE item (list int, pos int, UNIQUE (list, pos) DEFERRABLE)
             WITH (distributed_by = 'list', num_parts = 6);
         INSERT INTO item SELECT l, p FROM generate_series(1, 10) l, generate_series(1, 3) p",
    )?;
    session.run(
        "BEGIN; SET CONSTRAINTS item_list_pos_key DEFERRED;
         INSERT INTO item SELECT l, 2 FROM generate_series(1, 10) l",
    )?;
    let error = session.failure("COMMIT")?;
    assert_eq!((error.code().code(), error.constraint()), ("23505", Some("item_list_pos_key")));
    Ok(())
}

/// A session that has worked as a role before is not held up by that role's end.
fn dropped_role(session: &Session, superuser: &Session) -> anyhow::Result<()> {
    superuser.run("CREATE ROLE tenant IN ROLE global ROLE app")?;
    session.run(
        "GRANT SELECT ON item TO tenant;
         SET ROLE tenant; SELECT count(*) FROM item; RESET ROLE",
    )?;
    superuser.run("REVOKE ALL ON item FROM tenant; DROP ROLE tenant")?;
    assert_eq!(session.integer("SELECT count(*) FROM item")?, 30);
    Ok(())
}

fn advisory(nodes: &[&Session]) -> anyhow::Result<()> {
    for (holder, other) in [(0, 1), (1, 2), (2, 0)] {
        let (holder, other) = (nodes[holder], nodes[other]);
        holder.run(
            "BEGIN; SELECT shardman.advisory_xact_lock(42); SELECT shardman.advisory_xact_lock(-1, -2);
             SELECT shardman.advisory_xact_lock_shared(43)",
        )?;
        let tries = "SELECT concat_ws(' ', shardman.try_advisory_xact_lock(42), shardman.try_advisory_xact_lock(-1, -2),
            shardman.try_advisory_xact_lock(43), shardman.try_advisory_xact_lock_shared(43),
            shardman.try_advisory_xact_lock(-1, -3), shardman.try_advisory_xact_lock(0, 42))";
        assert_eq!(other.value(tries)?, "f f f t t t");
        other.run("SET lock_timeout = '100ms'")?;
        let error = other.failure("SELECT shardman.advisory_xact_lock(42)")?;
        assert_eq!(error.code().code(), "55P03", "{error:?}");
        holder.run("COMMIT")?;
        other.run("RESET lock_timeout")?;
        assert_eq!(other.value("SELECT shardman.try_advisory_xact_lock(42)")?, "t");
    }
    session_locks(nodes)
}

/// What migration tools and job queues call.
fn session_locks(nodes: &[&Session]) -> anyhow::Result<()> {
    let try_it = "SELECT concat_ws(' ', pg_try_advisory_lock(7), pg_try_advisory_lock(7, 8),
        pg_try_advisory_lock_shared(9), pg_try_advisory_xact_lock(10))";
    let give_back = "SELECT concat_ws(' ', pg_advisory_unlock(7), pg_advisory_unlock(7, 8), pg_advisory_unlock_shared(9))";
    for node in nodes {
        node.run(&format!("PREPARE try_it AS {try_it}"))?;
        assert_eq!(node.value("EXECUTE try_it")?, "t t t t");
    }
    for node in nodes {
        assert_eq!(node.value(give_back)?, "t t t");
        node.run(
            "SET shardman.global_advisory_locks = on; SET shardman.idle_connection_timeout = 1",
        )?;
    }
    for (holder, other) in [(0, 1), (1, 2), (2, 0)] {
        let (holder, other) = (nodes[holder], nodes[other]);
        assert_eq!(holder.value("EXECUTE try_it")?, "t t t t");
        // Another transaction, and a while later.
        holder.run("SELECT pg_sleep(0.1); BEGIN; SELECT pg_advisory_xact_lock(10)")?;
        assert_eq!(other.value("EXECUTE try_it")?, "f f t f");
        holder.run("ROLLBACK")?;
        assert_eq!(other.value(give_back)?, "f f t");
        assert_eq!(holder.value(give_back)?, "t t t");
        assert_eq!(other.value("EXECUTE try_it")?, "t t t t");
        other.run("DISCARD ALL")?;
        other.run("SET shardman.global_advisory_locks = on")?;
        other.run(&format!("PREPARE try_it AS {try_it}"))?;
        assert_eq!(holder.value("EXECUTE try_it")?, "t t t t");
        holder.run("SELECT pg_advisory_unlock_all()")?;
        assert_eq!(other.value("EXECUTE try_it")?, "t t t t");
        other.run("SELECT pg_advisory_unlock_all()")?;
    }
    Ok(())
}

fn replicated_rows(one: &Session, two: &Session) -> anyhow::Result<()> {
    one.run("CREATE TABLE ctr (id int PRIMARY KEY, n int) WITH (replicated); INSERT INTO ctr VALUES (1, 0), (2, 0)")?;
    for (holder, other) in [(one, two), (two, one)] {
        holder.run("BEGIN; SELECT n FROM ctr WHERE id = 1 FOR UPDATE")?;
        let error = other.failure("SELECT n FROM ctr WHERE id = 1 FOR UPDATE NOWAIT")?;
        assert_eq!(error.code().code(), "55P03", "{error:?}");
        assert!(error.message().contains("\"ctr\""), "{error:?}");
        assert!(other.rows("SELECT id FROM ctr WHERE id = 1 FOR UPDATE SKIP LOCKED")?.is_empty());
        let free = "SELECT id FROM ctr ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
        other.run("BEGIN")?;
        assert_eq!(other.integer(free)?, 2);
        assert_eq!(holder.integer(free)?, 1);
        other.run("ROLLBACK")?;
        let error = other.failure("BEGIN; LOCK TABLE ctr NOWAIT")?;
        assert_eq!(error.code().code(), "55P03", "{error:?}");
        assert!(error.message().contains("\"ctr\""), "{error:?}");
        other.run("ROLLBACK")?;
        // Other rows are free.
        assert_eq!(other.integer("SELECT id FROM ctr WHERE id = 2 FOR UPDATE SKIP LOCKED")?, 2);
        assert_eq!(other.integer("SELECT id FROM ctr WHERE id = 2 FOR UPDATE NOWAIT")?, 2);
        other.run("SET lock_timeout = '100ms'")?;
        let error = other.failure("SELECT n FROM ctr WHERE id = 1 FOR UPDATE")?;
        assert_eq!(error.code().code(), "55P03", "{error:?}");
        other.run("RESET lock_timeout")?;
        holder.run("COMMIT")?;
        assert_eq!(other.rows("SELECT id FROM ctr ORDER BY id FOR UPDATE SKIP LOCKED")?.len(), 2);
    }
    Ok(())
}

/// Each client of each node needs a session on the others now and then, and together they
/// are more than a server takes.
#[test]
fn clients_of_all_nodes_share_the_connections_of_each() -> anyhow::Result<()> {
    const CLIENTS: u16 = 16;
    let config = ["max_connections=40"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config: &config })?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 48) g",
    )?;
    let sessions = (0..3 * CLIENTS)
        .map(|client| cluster.session(client % 3 + 1))
        .collect::<Result<Vec<_>, _>>()?;
    // All of them have used all nodes, and stay.
    for session in &sessions {
        assert_eq!(session.integer("SELECT count(*) FROM t")?, 48);
    }
    std::thread::scope(|scope| {
        let work = |(client, session): (usize, &Session)| {
            for _ in 0..5 {
                session.run(&format!("UPDATE t SET v = v + 1 WHERE id = {}", client + 1))?;
                anyhow::ensure!(session.integer("SELECT count(*) FROM t")? == 48);
            }
            Ok(())
        };
        let clients: Vec<_> = sessions
            .into_iter()
            .enumerate()
            .map(|(client, session)| scope.spawn(move || work((client, &session))))
            .collect();
        clients.into_iter().try_for_each(|client| client.join().expect("a client panicked"))
    })?;
    assert_eq!(cluster.session(2)?.integer("SELECT sum(v) FROM t")?, 48 * 5);
    Ok(())
}

#[test]
fn a_trigger_prints_in_the_sessions_styles_whatever_is_returned() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TYPE mood AS ENUM ('calm'); CREATE TYPE reading AS (m mood, x float8);
         CREATE FUNCTION print() RETURNS trigger LANGUAGE plpgsql
             AS $$BEGIN NEW.printed := NEW.d::text || ' ' || NEW.i::text; RETURN NEW; END$$;
         CREATE TABLE t (id int, d date, i interval, r reading, printed text) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TRIGGER print BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION print();
         SET DateStyle = German; SET IntervalStyle = iso_8601",
    )?;
    let key = key_on_node(&cluster, "t", 2)?;
    let insert =
        format!("INSERT INTO t VALUES ({key}, '2020-02-03', '1 day', '(calm,0.5)') RETURNING r");
    assert_eq!(session.value(&insert)?, "(calm,0.5)");
    assert_eq!(session.value("DELETE FROM t RETURNING printed")?, "03.02.2020 P1D");
    session.run("ALTER FUNCTION print() SET DateStyle = ISO")?;
    session.run(&insert)?;
    assert_eq!(session.value("SELECT printed FROM t")?, "2020-02-03 P1D");
    Ok(())
}

#[test]
fn a_superusers_setting_is_not_set_through_a_node_that_lacks_its_library() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE FUNCTION conflict(int) RETURNS text LANGUAGE plpgsql
             AS $$BEGIN RETURN current_setting('plpgsql.variable_conflict'); END$$;
         CREATE TABLE t (id int CHECK (conflict(id) = 'error')) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let insert = format!("INSERT INTO t VALUES ({})", key_on_node(&cluster, "t", 2)?);
    let after_set = format!("SET plpgsql.variable_conflict = use_column; {insert}");
    let session = cluster.session(1)?;
    session.run(&insert)?;
    session.run(&after_set)?;
    assert_eq!(cluster.superuser(1)?.failure(&after_set)?.code().code(), "23514");
    Ok(())
}

#[test]
fn partitions_of_an_ordinary_table_are_not_taken_for_those_of_a_sharded_one() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE TABLE t (k int, name text) PARTITION BY LIST (k);
         CREATE TABLE shard_1 PARTITION OF t FOR VALUES IN (1); CREATE TABLE second PARTITION OF t FOR VALUES IN (2);
         CREATE FUNCTION name() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.name := TG_TABLE_NAME; RETURN NEW; END';
         CREATE TRIGGER name BEFORE INSERT ON shard_1 FOR EACH ROW EXECUTE FUNCTION name()",
    )?;
    let name = session.value("INSERT INTO t VALUES (1) RETURNING name")?;
    let misplaced =
        session.failure("SELECT shardman.broadcast_sql('INSERT INTO second VALUES (3)')");
    assert_eq!(
        (name.as_str(), misplaced.as_ref().ok().map(|it| it.code().code())),
        ("shard_1", Some("23514"))
    );
    Ok(())
}

#[test]
fn send_functions_use_the_clients_encoding_for_rows_of_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, j jsonb, sent bytea) WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.sent := textsend(NEW.j::text); RETURN NEW; END';
         CREATE TRIGGER fill BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION fill();
         SET client_encoding = latin1; INSERT INTO t SELECT generate_series(1, 8), to_jsonb(chr(233))",
    )?;
    assert_eq!(
        session.value("SELECT (max(length(sent)), max(length(jsonb_send(j)))) FROM t")?,
        "(3,4)"
    );
    Ok(())
}
