//! Calls of distributed functions run on the node of their key, and give what they would give in the client's session.

use std::thread;

use regress::{Session, TestCluster, db_error, jobs};

use crate::waiting::until;

/// A cluster of two nodes with the table `t`, a client of node 1, and a key of each node.
struct Scene {
    cluster: TestCluster,
    client: Session,
    here: i64,
    there: i64,
}

impl Scene {
    fn new() -> anyhow::Result<Scene> {
        let cluster = TestCluster::up(2)?;
        let client = cluster.session(1)?;
        client.run(
            "CREATE TABLE t (k int PRIMARY KEY, v int NOT NULL CHECK (v >= 0)) WITH (distributed_by = 'k', num_parts = 4);
             INSERT INTO t SELECT generate_series(1, 20), 10;
             SET shardman.broadcast_ddl = on",
        )?;
        let key = |node| {
            client.integer(&format!("SELECT min(k) FROM t WHERE shardman.node_of('t', k) = {node}"))
        };
        let (here, there) = (key(1)?, key(2)?);
        Ok(Scene { cluster, client, here, there })
    }

    /// Creates and distributes a procedure of `k`, which runs `body` and then returns its node.
    fn procedure(&self, name: &str, body: &str) -> anyhow::Result<()> {
        self.client.run(&format!(
            "CREATE PROCEDURE {name}(OUT node int, k int) LANGUAGE plpgsql AS $p$
             #variable_conflict use_variable
             BEGIN {body}; node := shardman.my_id(); END $p$;
             SELECT shardman.distribute_function('{name}(int)', 'k', colocate_with => 't')"
        ))
    }

    /// The statement that calls a procedure for the key of node 2.
    fn call(&self, name: &str) -> String {
        format!("CALL {name}(NULL, {})", self.there)
    }

    /// The node on which that call runs.
    fn node_of_call(&self, name: &str) -> anyhow::Result<i64> {
        self.client.integer(&self.call(name))
    }

    fn value_there(&self) -> anyhow::Result<i64> {
        self.client.integer(&format!("SELECT v FROM t WHERE k = {}", self.there))
    }
}

const ADD: &str = "UPDATE t SET v = v + 1 WHERE t.k = k";

#[test]
fn a_call_that_is_its_whole_transaction_runs_on_the_node_of_its_key() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let Scene { client, here, there, .. } = &scene;
    scene.procedure("p", ADD)?;
    assert_eq!(scene.node_of_call("p")?, 2);
    assert_eq!(client.integers_with("CALL p(NULL, $1)", &[*there as i32])?, [2]);
    assert_eq!(client.integer(&format!("CALL p(k => {there} + 0, node => NULL)"))?, 2);
    assert_eq!(client.integer(&format!("CALL p(NULL, {here})"))?, 1);
    assert_eq!(client.integer("CALL p(NULL, NULL)")?, 1);
    assert_eq!(scene.value_there()?, 13);

    client.run("BEGIN")?;
    assert_eq!(scene.node_of_call("p")?, 1);
    client.run("ROLLBACK")?;
    client.failure(&format!("{}; SELECT 1 / 0", scene.call("p")))?;
    assert_eq!(client.integer(&format!("CALL p(NULL, {there} + (0 * random())::int)"))?, 1);
    for setting in
        ["shardman.enable_delegation = off", "default_transaction_isolation = 'repeatable read'"]
    {
        client.run(&format!("SET {setting}"))?;
        assert_eq!(scene.node_of_call("p")?, 1, "{setting}");
        client.run("RESET ALL")?;
    }
    client.run("SET default_transaction_read_only = on")?;
    assert_eq!(client.failure(&scene.call("p"))?.code().code(), "25006");
    client.run("RESET ALL")?;
    assert_eq!(scene.value_there()?, 16);

    let other = scene.cluster.session(2)?;
    assert_eq!(other.integer(&format!("CALL p(NULL, {here})"))?, 1);
    client.run("SELECT shardman.undistribute_function('p(int)')")?;
    assert_eq!(other.integer(&format!("CALL p(NULL, {here})"))?, 2);
    assert_eq!(scene.node_of_call("p")?, 1);
    Ok(())
}

#[test]
fn functions_of_each_form_return_what_they_return_here() -> anyhow::Result<()> {
    let Scene { cluster: _cluster, client, there, .. } = Scene::new()?;
    client.run(
        r#"CREATE TYPE mood AS ENUM ('sad', 'glad');
           CREATE TYPE pair AS (gone int, at timestamptz, "A b" varchar(9));
           ALTER TYPE pair DROP ATTRIBUTE gone;
           CREATE FUNCTION ran() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE DEBUG 'ran on %', shardman.my_id(); END $$;
           CREATE FUNCTION "Odd one"(m mood, bigint, c char(3) DEFAULT 'abc', VARIADIC n numeric[] DEFAULT '{}') RETURNS text
               LANGUAGE plpgsql AS $$ BEGIN PERFORM ran(); RETURN concat(m, $2, c, n, '2020-01-02'::date); END $$;
           CREATE FUNCTION nothing(k int, p pair) RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM ran(); ASSERT p.at = '2020-01-02 03:04+00'; END $$;
           CREATE FUNCTION some_rows(k int, n int) RETURNS SETOF int
               LANGUAGE plpgsql AS $$ BEGIN PERFORM ran(); RETURN QUERY SELECT nullif(i, 2) FROM generate_series(1, n) AS i; END $$;
           CREATE FUNCTION a_table(k int) RETURNS TABLE (m mood, j jsonb)
               LANGUAGE plpgsql AS $$ BEGIN PERFORM ran(); RETURN QUERY VALUES ('glad'::mood, '[1]'::jsonb), (NULL, NULL); END $$;
           CREATE FUNCTION a_pair(k int) RETURNS pair
               LANGUAGE plpgsql AS $$ BEGIN PERFORM ran(); RETURN ROW('2020-01-02 03:04+00', 'x')::pair; END $$;
           CREATE FUNCTION named(k int, o oid) RETURNS text
               LANGUAGE plpgsql AS $$ BEGIN PERFORM ran(); RETURN o::regclass; END $$;
           SELECT shardman.distribute_function(oid, coalesce(nullif(proargnames[1], 'm'), '$2'), 't') FROM pg_proc
           WHERE proname IN ('Odd one', 'nothing', 'some_rows', 'a_table', 'a_pair', 'named');
           SET client_min_messages = debug1; SET DateStyle = 'SQL, DMY'; SET TimeZone = 'Asia/Kolkata'"#,
    )?;
    for (query, node) in [
        (r#"SELECT "Odd one"('sad', KEY)"#, 2),
        (r#"SELECT * FROM "Odd one"('sad', KEY, 'xyz', 1.50, NULL)"#, 2),
        ("SELECT nothing(KEY, ROW('2020-01-02 03:04+00', 'x'))", 2),
        ("SELECT some_rows(KEY, 3)", 2),
        ("SELECT * FROM some_rows(KEY, 0)", 2),
        ("SELECT j, m, j FROM a_table(KEY)", 2),
        ("SELECT * FROM a_pair(KEY)", 2),
        ("SELECT FROM a_table(KEY)", 2),
        ("SELECT named(KEY, 't'::regclass)", 1),
        ("SELECT a_pair(KEY)", 1),
        ("SELECT a_table(KEY)", 1),
        ("SELECT p FROM a_pair(KEY) AS p", 1),
        ("SELECT r + 1 FROM some_rows(KEY, 3) AS r", 1),
        ("SELECT * FROM some_rows(KEY, 3) AS r WHERE r > 1", 1),
        ("SELECT * FROM some_rows(KEY, 3) WITH ORDINALITY", 1),
        ("SELECT some_rows(KEY, 3) LIMIT 1", 1),
        ("SELECT some_rows(KEY, 3) FROM generate_series(1, 2)", 1),
        ("SELECT some_rows(KEY, 10000)", 2),
        ("SELECT some_rows(KEY, 10001)", 1),
    ] {
        let query = query.replace("KEY", &there.to_string());
        client.run("SET shardman.enable_delegation = off")?;
        let expected = client.rows(&query)?;
        client.run("RESET shardman.enable_delegation")?;
        client.take_debug_messages();
        assert_eq!(client.rows(&query)?, expected, "{query}");
        let mut messages = client.take_debug_messages();
        messages.retain(|it| it.starts_with("ran on"));
        assert_eq!(Vec::from_iter(messages), [format!("ran on {node}")], "{query}");
    }
    Ok(())
}

#[test]
fn a_delegated_call_reaches_other_nodes_and_is_one_transaction() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let client = &scene.client;
    client.run(
        "CREATE TABLE copied (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE noted (id serial PRIMARY KEY, name text UNIQUE) WITH (distributed_by = 'id')",
    )?;
    let take = format!("UPDATE t SET v = v - 6 WHERE t.k = {}", scene.here);
    let insert = "INSERT INTO noted (name) VALUES (clock_timestamp()); INSERT INTO copied VALUES (lastval())";
    scene.procedure("p", &format!("{ADD}; {insert}; {take}"))?;
    assert_eq!(scene.node_of_call("p")?, 2);
    let error = client.failure(&scene.call("p"))?;
    assert_eq!((error.code().code(), error.constraint()), ("23514", Some("t_v_check")));
    assert!(
        error.where_().is_some_and(|it| it.contains("PL/pgSQL function p(integer)")),
        "{error:?}"
    );
    let all = "SELECT (sum(v), (SELECT count(*) FROM copied JOIN noted USING (id)), (SELECT count(*) FROM noted)) FROM t";
    assert_eq!(client.value(all)?, "(195,1,1)");
    Ok(())
}

#[test]
fn a_delegated_procedure_commits_and_rolls_back_as_its_user() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let (client, admin) = (&scene.client, scene.cluster.superuser(1)?);
    let user = client.value("SELECT current_user")?;
    admin.run(&format!(
        "SET shardman.broadcast_ddl = on; CREATE ROLE clerk; GRANT clerk TO {user}; GRANT ALL ON t TO clerk"
    ))?;
    scene.cluster.superuser(2)?.run("ALTER DATABASE postgres SET transform_null_equals = on")?;
    let check = format!(
        "ASSERT (k = NULL) IS NULL; ASSERT (session_user, current_user, current_setting('role'), current_setting('app.x'), current_setting('shardman.read_replicas'))
                = ('{user}', 'clerk', 'clerk', 'y', 'on')"
    );
    scene.procedure(
        "p",
        &format!("{check}; {ADD}; ROLLBACK; {check}; {ADD}; COMMIT; {check}; {ADD}"),
    )?;
    scene.procedure(
        "escape",
        "COMMIT; BEGIN PERFORM 1 / 0; EXCEPTION WHEN OTHERS THEN END; PERFORM set_config('session_authorization', NULL, true)",
    )?;
    scene.procedure("secret", "PERFORM FROM pg_authid")?;
    scene.procedure("private", ADD)?;
    client.run("REVOKE ALL ON PROCEDURE private FROM PUBLIC")?;
    client.run("SET ROLE clerk; SET app.x = 'y'; SET shardman.read_replicas = on")?;
    assert_eq!(scene.node_of_call("p")?, 2);
    for name in ["escape", "secret", "private"] {
        assert_eq!(client.failure(&scene.call(name))?.code().code(), "42501", "{name}");
    }
    client.run("RESET ROLE")?;
    assert_eq!(scene.node_of_call("private")?, 2);
    assert_eq!(scene.value_there()?, 13);
    Ok(())
}

#[test]
fn a_call_that_needs_the_clients_session_runs_there_once() -> anyhow::Result<()> {
    let mut scene = Scene::new()?;
    scene.client.run(
        "CREATE TABLE own (n int) WITH (is_local); CREATE SEQUENCE s; LISTEN news;
         RESET shardman.broadcast_ddl; CREATE FUNCTION only_here() RETURNS int LANGUAGE sql RETURN 1;
         SET shardman.broadcast_ddl = on; SELECT nextval('s'); DECLARE held CURSOR WITH HOLD FOR SELECT 1",
    )?;
    let bodies = [
        "PERFORM currval('s')",
        "INSERT INTO own VALUES (1)",
        "BEGIN INSERT INTO own VALUES (1); EXCEPTION WHEN OTHERS THEN END",
        "LOOP BEGIN PERFORM only_here(); EXIT; EXCEPTION WHEN OTHERS THEN END; END LOOP",
        "BEGIN PERFORM only_here(); EXCEPTION WHEN OTHERS OR query_canceled THEN RAISE 'another error'; END",
        "PERFORM lo_from_bytea(0, 'x')",
        "SET LOCAL work_mem TO DEFAULT",
        "EXECUTE 'MOVE held'",
        "EXECUTE 'CLOSE ALL'",
        "NOTIFY news",
        "PERFORM pg_notify('other', '')",
        "PERFORM set_config('app.x', 'y', false)",
        "PERFORM pg_advisory_xact_lock(1)",
        "PERFORM only_here()",
        "SET LOCAL ROLE NONE",
        "EXECUTE 'PREPARE made AS SELECT 7'",
        "PERFORM shardman.advisory_lock(1); PERFORM shardman.advisory_unlock(1)",
        "CREATE TEMP TABLE scratch AS SELECT 8",
    ];
    for (number, body) in bodies.iter().enumerate() {
        scene.procedure(&format!("p{number}"), &format!("{ADD}; {body}"))?;
        assert_eq!(scene.node_of_call(&format!("p{number}"))?, 1, "{body}");
    }
    assert_eq!(scene.value_there()?, 10 + bodies.len() as i64);
    assert_eq!(
        scene
            .client
            .value("SELECT (count(*), current_setting('app.x'), (TABLE scratch)) FROM own")?,
        "(2,y,8)"
    );
    assert_eq!(scene.client.integer("EXECUTE made")?, 7);
    assert_eq!(scene.client.notification(std::time::Duration::from_secs(30))?.0, "news");

    scene
        .procedure("plain", "SET LOCAL work_mem = '1MB'; PERFORM shardman.advisory_xact_lock(1)")?;
    assert_eq!(scene.node_of_call("plain")?, 1, "the session has a temporary table");
    scene.client = scene.cluster.session(1)?;
    scene.client.run("SELECT nextval('s')")?;
    assert_eq!(scene.node_of_call("plain")?, 2);
    assert_eq!(scene.client.failure("SELECT lastval()")?.code().code(), "55000");
    scene.cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    scene.client.run("CREATE TABLE logged (id int PRIMARY KEY) WITH (replicated, log = 'l')")?;
    for state in [
        "pg_advisory_lock(5)",
        "setseed(0)",
        "set_config('shardman.consistency_model', 'optimistic', false)",
    ] {
        scene.client = scene.cluster.session(1)?;
        scene.client.run(&format!("SELECT {state}"))?;
        assert_eq!(scene.node_of_call("plain")?, 1, "{state}");
    }
    Ok(())
}

#[test]
fn a_procedure_that_has_committed_is_not_run_again() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.procedure("p", &format!("{ADD}; COMMIT; {ADD}; NOTIFY news"))?;
    let error = scene.client.failure(&scene.call("p"))?;
    assert_eq!(error.code().code(), "0A000");
    assert_eq!(
        error.message(),
        "a call that runs on the node of its key cannot have the command NOTIFY"
    );
    assert_eq!(scene.value_there()?, 11);
    scene.procedure(
        "q",
        &format!("{ADD}; COMMIT; BEGIN NOTIFY news; EXCEPTION WHEN OTHERS THEN END; {ADD}"),
    )?;
    assert_eq!(scene.client.failure(&scene.call("q"))?.message(), error.message());
    assert_eq!(scene.value_there()?, 12);
    Ok(())
}

#[test]
fn a_function_is_delegated_while_both_nodes_have_the_same_definition() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let Scene { cluster, client, there, .. } = &scene;
    let create = |factor| {
        format!(
            "CREATE OR REPLACE FUNCTION f(k int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN {factor} * shardman.my_id(); END'"
        )
    };
    let (call, distribute) =
        (format!("SELECT f({there})"), "SELECT shardman.distribute_function('f(int)', 'k', 't')");
    client.run(&format!("RESET shardman.broadcast_ddl; {}; {distribute}", create(1)))?;
    assert_eq!(client.integer(&call)?, 2, "the function is propagated");
    client.run(&create(10))?;
    assert_eq!(client.integer(&call)?, 10);
    assert_eq!(client.failure(distribute)?.code().code(), "55000");
    client.run(&format!("SET shardman.broadcast_ddl = on; DROP FUNCTION f; {}", create(100)))?;
    assert_eq!(cluster.session(1)?.integer(&call)?, 200);

    let admin = cluster.superuser(1)?;
    cluster.superuser(2)?.run("CREATE ROLE separate LOGIN")?;
    for (only_here, result) in [
        ("CREATE ROLE separate LOGIN", 200),
        ("CREATE SCHEMA AUTHORIZATION separate", 100),
        ("DROP SCHEMA separate; ALTER ROLE separate BYPASSRLS", 100),
    ] {
        admin.run(only_here)?;
        assert_eq!(cluster.session_as("separate", 1)?.integer(&call)?, result, "{only_here}");
    }
    Ok(())
}

#[test]
fn calls_follow_moves_redistributions_and_new_nodes() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let Scene { cluster, client, .. } = &scene;
    scene.procedure("p", ADD)?;
    assert_eq!(scene.node_of_call("p")?, 2);
    cluster.dev(&["add"])?;
    let (admin, newcomer) = (cluster.superuser(1)?, cluster.session(3)?);
    assert_eq!(newcomer.integer(&scene.call("p"))?, 2);
    jobs::succeeded(
        cluster,
        admin.integer(&format!("SELECT shardman.pin('t', {}, 3)", scene.there))?,
    )?;
    assert_eq!(scene.node_of_call("p")?, 3);
    admin.run(&format!("SELECT shardman.unpin('t', {})", scene.there))?;
    client.run("ALTER TABLE t SET (num_parts = 7)")?;
    for key in 1..=20 {
        let node = client.integer(&format!("SELECT shardman.node_of('t', {key})"))?;
        assert_eq!(client.integer(&format!("CALL p(NULL, {key})"))?, node);
    }
    Ok(())
}

#[test]
fn a_cancel_or_the_loss_of_the_node_tells_what_has_become_of_a_call() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let Scene { cluster, here, .. } = &scene;
    let (admin, holder) = (cluster.superuser(2)?, cluster.session(1)?);
    let blocked = format!("UPDATE t SET v = v + 1 WHERE t.k = {here}");
    scene.procedure("whole", &format!("{ADD}; {blocked}"))?;
    scene.procedure("divided", &format!("{ADD}; COMMIT; {blocked}"))?;
    scene.procedure("idle", "NULL")?;
    holder.run(&format!("BEGIN; {blocked}"))?;
    let is_waiting = "count(*) = 1 FROM pg_locks WHERE NOT granted";
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query ~ '^CALL' AND state = 'active'";
    let watcher = cluster.superuser(1)?;
    let mut client = cluster.session(1)?;
    let cancel =
        format!("SELECT pg_cancel_backend({})", client.integer("SELECT pg_backend_pid()")?);
    for (name, (by, fault), code, value) in [
        ("whole", (&watcher, &*cancel), "57014", 10),
        ("whole", (&admin, terminate), "08006", 10),
        ("divided", (&admin, terminate), "08007", 11),
    ] {
        let (session, call) = (client, scene.call(name));
        let calling = thread::spawn(move || (session.run(&call), session));
        until(&watcher, is_waiting)?;
        by.run(fault)?;
        let (outcome, session) = calling.join().expect("no panic");
        let error = outcome.expect_err("the call was ended");
        assert_eq!(db_error(&error).map(|it| it.code().code()), Some(code), "{error:?}");
        until(&watcher, "count(*) = 0 FROM pg_locks WHERE NOT granted")?;
        assert_eq!(scene.value_there()?, value);
        assert_eq!(session.integer(&scene.call("idle"))?, 2);
        client = session;
    }
    cluster.on_node("stop", 2)?;
    assert_eq!(client.integer(&scene.call("idle"))?, 1);
    Ok(())
}

#[test]
fn a_call_commits_nothing_after_its_client_was_terminated() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.procedure(
        "p",
        &format!("BEGIN PERFORM pg_sleep(600); EXCEPTION WHEN query_canceled THEN END; {ADD}"),
    )?;
    let (caller, call, watcher) =
        (scene.cluster.session(1)?, scene.call("p"), scene.cluster.superuser(2)?);
    let pid = caller.integer("SELECT pg_backend_pid()")?;
    let calling = thread::spawn(move || caller.run(&call));
    until(&watcher, "count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")?;
    scene.client.run(&format!("SELECT pg_terminate_backend({pid})"))?;
    assert!(calling.join().expect("no panic").is_err());
    until(&watcher, "count(*) = 0 FROM pg_stat_activity WHERE query ~ '^CALL'")?;
    assert_eq!(scene.value_there()?, 10);
    Ok(())
}

#[test]
fn a_call_goes_on_after_a_schema_change_of_another_session() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.procedure("p", &format!("PERFORM shardman.advisory_xact_lock(1); {ADD}"))?;
    let (holder, caller, call) =
        (scene.cluster.session(2)?, scene.cluster.session(1)?, scene.call("p"));
    holder.run("BEGIN; SELECT shardman.advisory_xact_lock(1)")?;
    let calling = thread::spawn(move || caller.integer(&call));
    until(&scene.cluster.superuser(1)?, "count(*) = 1 FROM shardman.gv_locks WHERE NOT granted")?;
    scene.client.run("CREATE TABLE other (k int) WITH (distributed_by = 'k')")?;
    holder.run("COMMIT")?;
    assert_eq!(calling.join().expect("no panic")?, 2);
    assert_eq!(scene.value_there()?, 11);
    Ok(())
}

#[test]
fn a_deadlock_with_a_delegated_call_is_detected() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let Scene { cluster, client, here, there } = &scene;
    scene.procedure("p", &format!("{ADD}; UPDATE t SET v = v + 1 WHERE t.k = {here}"))?;
    client.run(&format!("BEGIN; UPDATE t SET v = v + 1 WHERE k = {here}"))?;
    let (caller, call) = (cluster.session(1)?, scene.call("p"));
    let calling = thread::spawn(move || caller.run(&call));
    until(&cluster.superuser(1)?, "count(*) = 1 FROM pg_locks WHERE NOT granted")?;
    let own = client.run(&format!("UPDATE t SET v = v + 1 WHERE k = {there}"));
    client.run("COMMIT")?;
    let errors = [own, calling.join().expect("no panic")].map(Result::err);
    let codes: Vec<_> =
        errors.iter().flatten().map(|it| db_error(it).map(|it| it.code().code())).collect();
    assert_eq!(codes, [Some("40P01")]);
    assert_eq!(client.integer("SELECT sum(v) FROM t")?, 202);
    Ok(())
}

#[test]
fn a_declaration_that_cannot_work_is_refused() -> anyhow::Result<()> {
    let Scene { cluster, client, .. } = Scene::new()?;
    client.run(
        "CREATE FUNCTION f(k int, s text, OUT o int) LANGUAGE sql RETURN 1;
         CREATE FUNCTION many(k int, a anyelement) RETURNS int LANGUAGE sql AS 'SELECT 1';
         CREATE TABLE two (a int, b int) WITH (distributed_by = 'a, b');
         CREATE TABLE own (k int) WITH (is_local)",
    )?;
    cluster.superuser(1)?.run("CREATE FUNCTION theirs(k int) RETURNS int LANGUAGE sql RETURN 1")?;
    for (call, code) in [
        ("distribute_function('f(int, text)', 'o', 't')", "22023"),
        ("distribute_function('f(int, text)', '$3', 't')", "22023"),
        ("distribute_function('f(int, text)', 's', 't')", "22023"),
        ("distribute_function('f(int, text)', 'k', 'two')", "22023"),
        ("distribute_function('f(int, text)', 'k', 'own')", "22023"),
        ("distribute_function('many(int, anyelement)', 'k', 't')", "22023"),
        ("distribute_function('f(int, text)', NULL, 't')", "22004"),
        ("distribute_function(0, 'k', 't')", "42883"),
        ("distribute_function('theirs(int)', 'k', 't')", "42501"),
        ("undistribute_function('f(int, text)')", "42704"),
    ] {
        assert_eq!(
            client.failure(&format!("SELECT shardman.{call}"))?.code().code(),
            code,
            "{call}"
        );
    }
    let declared =
        "SELECT coalesce(string_agg(d::text, ''), '') FROM shardman.distributed_functions AS d";
    client.run("BEGIN; SELECT shardman.distribute_function('f(int, text)', 'k', 't'); ROLLBACK")?;
    assert_eq!(cluster.session(2)?.value(declared)?, "");
    client.run("SELECT shardman.distribute_function('f(int, text)', key, 't') FROM unnest('{k,$1}'::text[]) AS key")?;
    assert_eq!(cluster.session(2)?.value(declared)?, r#"("f(integer,text)",1,k,t)"#);
    Ok(())
}
