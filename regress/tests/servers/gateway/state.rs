//! Clients that share sessions see only their own state, and the things of one node.

use std::time::Duration;

use anyhow::ensure;
use regress::{ORDINARY_ROLE, Session, key_on_node};

use super::wire::Request::Query;
use super::wire::Wire;
use super::{begin_with, node_of, scene, teach};
use crate::waiting::{code_of, until};

#[test]
fn clients_keep_their_own_state_on_few_sessions() -> anyhow::Result<()> {
    let (cluster, gateway) = scene(2, 1)?;
    let (admin, there) = (cluster.superuser(1)?, key_on_node(&cluster, "t", 2)?);
    admin.run(&format!(
        "SET shardman.broadcast_ddl = on; CREATE ROLE clerk; GRANT clerk TO {ORDINARY_ROLE}; GRANT SELECT ON t TO clerk"
    ))?;
    let (mut one, other) = (gateway.session()?, gateway.session()?);
    teach(&one)?;

    let seen_by = |client: &Session| {
        ensure!(begin_with(client, there)? == 2);
        let seen = client.value("SELECT concat(current_user, current_setting('app.tenant', true), current_setting('work_mem'))")?;
        client.run("COMMIT").map(|()| seen)
    };
    one.run("DO $$ BEGIN PERFORM set_config('app.tenant', ' ''ü\\ ', false); END $$; SET work_mem = '7MB'; SET ROLE clerk")?;
    one.run("BEGIN; SET work_mem = '8MB'; ROLLBACK")?;
    for _ in 0..2 {
        ensure!(seen_by(&one)? == "clerk 'ü\\ 7MB");
        ensure!(seen_by(&other)? == format!("{ORDINARY_ROLE}4MB"));
    }
    one.run("DISCARD ALL")?;
    ensure!(seen_by(&one)? == seen_by(&other)?);

    // A role's new defaults are those of its new clients only.
    admin.run(&format!("ALTER ROLE {ORDINARY_ROLE} SET work_mem = '9MB'"))?;
    other.run("SELECT")?;
    let later = gateway.session()?;
    ensure!(seen_by(&later)?.ends_with("9MB"));

    one.run("CREATE TABLE numbered (id serial) WITH (distributed_by = 'id', num_parts = 2)")?;
    one.run("INSERT INTO numbered DEFAULT VALUES; SELECT lastval()")?;
    ensure!(code_of(&other.run("SELECT lastval()")) == Some("55000"));

    let mut crowd = (0..100).map(|_| Wire::open(gateway.port())).collect::<Result<Vec<_>, _>>()?;
    let query = [Query("SELECT 7".into())];
    crowd.iter_mut().try_for_each(|client| client.send(&query))?;
    for client in &mut crowd {
        ensure!(client.until("Z")?[1] == "D7");
    }
    until(
        &admin,
        &format!("count(*) = 1 FROM pg_stat_activity WHERE usename = '{ORDINARY_ROLE}'"),
    )?;

    // Each of these pins a session, which leaves the pool.
    one.run("LISTEN news")?;
    for (state, its_use, code) in [
        ("CREATE TEMP TABLE mine ()", "TABLE mine", Some("42P01")),
        ("PREPARE mine AS SELECT", "EXECUTE mine", Some("26000")),
        ("DECLARE mine CURSOR WITH HOLD FOR SELECT", "FETCH mine", Some("34000")),
        (
            "SELECT pg_advisory_lock(1)",
            "SELECT 1 / pg_try_advisory_xact_lock(1)::int",
            Some("22012"),
        ),
        (
            "SELECT shardman.advisory_lock(2)",
            "SELECT 1 / shardman.try_advisory_xact_lock(2)::int",
            Some("22012"),
        ),
    ] {
        let owner = gateway.session()?;
        owner.run(state)?;
        ensure!(code_of(&later.run(its_use)) == code, "{state}");
        owner.run(its_use)?;
    }
    let superuser = || Session::open(&gateway.connstr_of("postgres"));
    for (state, pins) in [
        ("SET work_mem = '6MB'", false),
        ("SELECT setseed(0.5)", true),
        ("LOAD 'plpgsql'", true),
        ("SET SESSION AUTHORIZATION clerk", true),
        ("SET session_replication_role = replica", true),
    ] {
        let (owner, next, process) = (superuser()?, superuser()?, "SELECT pg_backend_pid()");
        owner.run(state)?;
        ensure!((owner.integer(process)? != next.integer(process)?) == pins, "{state}");
    }
    other.run("NOTIFY news, 'today'")?;
    ensure!(one.notification(Duration::from_secs(60))?.1 == "today");
    Ok(())
}

#[test]
fn what_each_node_has_for_itself_is_used_on_the_first_only() -> anyhow::Result<()> {
    let (cluster, gateway) = scene(2, 2)?;
    let (client, there) = (gateway.session()?, key_on_node(&cluster, "t", 2)?);
    client.run("SET shardman.broadcast_ddl = on")?;
    client.run("CREATE TABLE ordinary (a int); CREATE TYPE mood AS ENUM ('ok')")?;
    client.run("RESET shardman.broadcast_ddl")?;
    client.run(
        "CREATE FUNCTION only_here(a int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN a; END'",
    )?;
    (1..=2).try_for_each(|node| cluster.session(node)?.run("CREATE SEQUENCE counter"))?;
    let uses = [
        "DO $$ DECLARE n int := nextval('counter'); BEGIN END $$",
        "INSERT INTO ordinary VALUES (1)",
        "NOTIFY news",
        "SELECT pg_advisory_xact_lock(1)",
        "SELECT 'ok'::mood",
        "CREATE TEMP TABLE mine () ON COMMIT DROP",
    ];
    for (number, its_use) in uses.into_iter().enumerate() {
        let client = gateway.session()?;
        // A transaction that does so at its first run never goes elsewhere.
        let opener = format!("SELECT v AS at_once_{number} FROM t WHERE k = {there}");
        for statement in ["BEGIN", &opener, its_use, "ROLLBACK"] {
            client.run(statement)?;
        }
        ensure!(node_of(&client, &opener)? == 1, "{its_use}");

        let (client, opener) = (gateway.session()?, opener.replace("at_once", "later"));
        ensure!([node_of(&client, &opener)?, node_of(&client, &opener)?] == [1, 2]);
        client.run("BEGIN")?;
        client.run(&opener)?;
        ensure!(code_of(&client.run(its_use)) == Some("40001"), "{its_use}");
        client.run("ROLLBACK")?;
        ensure!(node_of(&client, &opener)? == 1, "{its_use}");
    }

    // Each transaction of a pipeline is routed by itself.
    teach(&client)?;
    let mut wire = Wire::open(gateway.port())?;
    let read = format!("SELECT v FROM t WHERE k = {there}");
    let pipeline = [&read, "NOTIFY news", "BEGIN", &read, "COMMIT", "NOTIFY news"];
    wire.send(&pipeline.map(|sql| Query(sql.into())))?;
    for sql in pipeline {
        ensure!(wire.until("Z")?.iter().all(|reply| !reply.starts_with('E')), "{sql}");
    }

    ensure!(begin_with(&client, there)? == 2);
    client.run("DO $$ BEGIN INSERT INTO ordinary VALUES (2); EXCEPTION WHEN OTHERS THEN END $$")?;
    ensure!(code_of(&client.run("COMMIT")) == Some("40001"));

    // A first statement that another node cannot run is repeated on the first.
    for _ in 0..3 {
        ensure!(client.integer(&format!("SELECT only_here(v) FROM t WHERE k = {there}"))? == there);
    }
    ensure!(cluster.session(2)?.integer("SELECT count(*) FROM ordinary")? == 0);
    Ok(())
}
