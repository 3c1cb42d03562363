//! A function runs on other nodes only if all that its body uses is the same there.

use cluster::sql_text::{Piece, pieces};
use regress::TestCluster;

/// An object on all nodes, a body in SQL, and a change on one node that makes the body true.
const CASES: [(&str, &str, &str); 7] = [
    (
        "CREATE TEXT SEARCH CONFIGURATION words (COPY = english)",
        "SELECT to_tsvector('words', 'running') @@ 'running'",
        "ALTER TEXT SEARCH CONFIGURATION words ALTER MAPPING FOR asciiword WITH simple",
    ),
    (
        "CREATE TYPE \"Größe \"\"x\" AS ENUM ('a')",
        "SELECT enum_last(NULL::\"Größe \"\"x\")::text = 'b'",
        "ALTER TYPE \"Größe \"\"x\" ADD VALUE 'b'",
    ),
    (
        "CREATE TYPE pair AS (a int)",
        "SELECT to_jsonb(jsonb_populate_record(NULL::pair, '{}')) ? 'b'",
        "ALTER TYPE pair ADD ATTRIBUTE b int",
    ),
    ("CREATE TABLE flag (b bool) WITH (is_local)", "TABLE flag", "INSERT INTO flag VALUES (true)"),
    (
        "CREATE FUNCTION \"is it\"() RETURNS bool RETURN false",
        "SELECT \"is it\"()",
        "CREATE OR REPLACE FUNCTION \"is it\"() RETURNS bool RETURN true",
    ),
    (
        "CREATE DOMAIN short AS varchar(1)",
        "SELECT trim('ab'::short) = 'ab'",
        "DROP DOMAIN short; CREATE DOMAIN short AS text",
    ),
    (
        "CREATE OPERATOR === (FUNCTION = int4ne, LEFTARG = int, RIGHTARG = int)",
        "SELECT 1 === 1",
        "DROP OPERATOR === (int, int); CREATE OPERATOR === (FUNCTION = int4eq, LEFTARG = int, RIGHTARG = int)",
    ),
];

#[test]
fn a_body_uses_the_objects_of_the_clients_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, everywhere) = (cluster.session(1)?, cluster.session(1)?);
    everywhere.run(
        "SET shardman.broadcast_ddl = on;
         CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE t (id int, m mood) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 12);
         CREATE FUNCTION is_odd(t int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'DECLARE m mood; BEGIN RETURN t % 2 = 1; END'",
    )?;
    // MERGE is refused with a function that stays here.
    session.run(
        "MERGE INTO t USING t AS s ON t.id = s.id WHEN MATCHED AND is_odd(t.id) THEN DELETE",
    )?;
    let mut wrong = Vec::new();
    for (at, (object, body, change)) in CASES.into_iter().enumerate() {
        // The setting keeps the planner from inlining the body.
        everywhere.run(&format!(
            "{object}; CREATE FUNCTION f{at}(int) RETURNS bool IMMUTABLE LANGUAGE sql SET search_path = public AS $${body}$$"
        ))?;
        session.run(change)?;
        if session.integer(&format!("SELECT count(*) FROM t WHERE f{at}(id)"))? != 6 {
            wrong.push(body);
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[test]
fn a_trigger_sees_the_call_stack_of_its_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, stack text) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 12);
         CREATE FUNCTION import() RETURNS void LANGUAGE plpgsql AS 'BEGIN UPDATE t SET stack = NULL; END'",
    )?;
    let mut stamped = Vec::new();
    for body in [
        "GET DIAGNOSTICS NEW.stack = PG_CONTEXT",
        "RAISE 'no'; EXCEPTION WHEN raise_exception THEN GET STACKED DIAGNOSTICS NEW.stack = PG_EXCEPTION_CONTEXT",
    ] {
        session.run(&format!(
            "CREATE OR REPLACE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NEW; END $$;
             CREATE OR REPLACE TRIGGER stamp BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION stamp()"
        ))?;
        session.run("SELECT import()")?;
        stamped.push(session.integer("SELECT count(*) FROM t WHERE stack LIKE '%import()%'")?);
    }
    assert_eq!(stamped, [12, 12]);
    Ok(())
}

#[test]
fn a_trigger_holds_a_row_back_by_setting_it_to_null() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN IF NEW.id > 6 THEN NEW := NULL; END IF; RETURN NEW; END';
         CREATE TRIGGER skip BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION skip()",
    )?;
    assert_eq!(session.answer("INSERT INTO t SELECT generate_series(1, 40)")?.counts, [6]);
    Ok(())
}

#[test]
fn an_inlined_function_locks_only_the_rows_that_it_returns() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 20);
         CREATE FUNCTION next_job() RETURNS SETOF t STABLE LANGUAGE sql AS 'TABLE t ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED'",
    )?;
    session.run("BEGIN; SELECT * FROM next_job()")?;
    assert_eq!(cluster.session(2)?.rows("TABLE t FOR UPDATE SKIP LOCKED")?.len(), 19);
    Ok(())
}

#[test]
fn the_condition_of_a_copy_does_not_see_its_rows() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.superuser(1)?;
    // With a trigger that reads tables, each row is sent at once.
    session.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE FUNCTION is_new(int) RETURNS bool STABLE LANGUAGE sql AS 'SELECT NOT EXISTS (SELECT FROM t WHERE id = $1)';
         CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM pg_am; RETURN NEW; END';
         CREATE TRIGGER look BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION look()",
    )?;
    let copy = "COPY t FROM PROGRAM 'seq 30; seq 30' WHERE";
    session.run("BEGIN; SAVEPOINT s")?;
    assert_eq!(session.failure(&format!("{copy} is_new(id / (id - 20))"))?.code().code(), "22012");
    session.run(&format!("ROLLBACK TO s; {copy} is_new(id)"))?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 60);
    session.run("COMMIT")
}

#[test]
fn the_extensions_functions_do_not_depend_on_standard_conforming_strings() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let bodies = cluster.session(1)?.rows(
        "SELECT prosrc FROM pg_proc
         WHERE pronamespace = 'shardman'::regnamespace AND ('standard_conforming_strings=on' = ANY (proconfig)) IS NOT TRUE",
    )?;
    assert!(!bodies.is_empty());
    for (_, piece) in bodies.iter().flatten().flatten().flat_map(|body| pieces(body)) {
        assert!(
            !matches!(piece, Piece::Text(it) if it.starts_with('\'') && it.contains('\\')),
            "{piece:?}"
        );
    }
    Ok(())
}
