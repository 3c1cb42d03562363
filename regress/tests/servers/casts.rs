//! A cast means the same for the rows of all nodes, also an implicit one, and a user's that was made on one node.

use regress::{Session, TestCluster};

use crate::twins::{Twins, are_refused};

/// A table with 12 rows of an enum that has a cast to `target`, which gives `Low` and `High`.
fn table_with_cast(cluster: &TestCluster, target: &str) -> anyhow::Result<Session> {
    let session = cluster.session(1)?;
    session.run(
        "CREATE TYPE level AS ENUM ('lo', 'hi');
         CREATE TABLE t (id int PRIMARY KEY, e level, note text) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT i, 'lo' FROM generate_series(1, 12) AS i",
    )?;
    session.run(&format!(
        r#"CREATE FUNCTION spell(level) RETURNS {target} IMMUTABLE LANGUAGE sql
               AS $$SELECT CASE $1 WHEN 'lo' THEN '"Low"' ELSE '"High"' END::{target}$$;
           CREATE CAST (level AS {target}) WITH FUNCTION spell(level)"#
    ))?;
    Ok(session)
}

#[test]
fn a_cast_comes_along_with_what_uses_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let other = cluster.session(2)?;
    let clean_up = || {
        cluster.session(1)?.run("DROP TABLE t")?;
        (1..=2).try_for_each(|node| cluster.session(node)?.run("DROP TYPE IF EXISTS level CASCADE"))
    };

    let session = table_with_cast(&cluster, "text")?;
    session.run(r#"ALTER TABLE t ADD CHECK (e::text <> '"High"')"#)?;
    for id in 1..=12 {
        let refused = session.failure(&format!("UPDATE t SET e = 'hi' WHERE id = {id}"))?;
        assert_eq!(refused.code().code(), "23514");
    }
    clean_up()?;

    table_with_cast(&cluster, "text")?.run(
        r#"CREATE POLICY low ON t USING (e::text = '"Low"');
           ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"#,
    )?;
    assert_eq!(other.integer("SELECT count(*) FROM t")?, 12);
    clean_up()?;

    table_with_cast(&cluster, "text")?.run("ALTER TABLE t ALTER e TYPE text USING e::text")?;
    assert_eq!(other.value("SELECT string_agg(DISTINCT e, ' ') FROM t")?, r#""Low""#);
    Ok(())
}

#[test]
fn to_json_calls_a_cast_of_the_clients_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = table_with_cast(&cluster, "json")?;
    for value in ["to_json(e)", "to_jsonb(ARRAY[e]) -> 0", "json_build_array(e) -> 0"] {
        let count = format!(r#"SELECT count(*) FROM t WHERE ({value})::text = '"Low"'"#);
        assert_eq!(session.integer(&count)?, 12, "{value}");
    }
    let groups = session.rows("SELECT jsonb_object_agg('e', e) ->> 'e' FROM t GROUP BY id")?;
    assert_eq!(groups.concat(), vec![Some("Low".to_owned()); 12]);
    session.run("UPDATE t SET note = to_json(e)")?;
    assert_eq!(session.value("SELECT string_agg(DISTINCT note, ' ') FROM t")?, r#""Low""#);
    Ok(())
}

#[test]
fn a_prepared_statement_notices_a_new_cast_to_json() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = table_with_cast(&cluster, "json")?;
    session.run(
        r#"DROP CAST (level AS json); SET plan_cache_mode = force_generic_plan;
           PREPARE spelled AS SELECT count(*) FROM t WHERE to_json(e)::text = '"Low"'"#,
    )?;
    assert_eq!(session.integer("EXECUTE spelled")?, 0);
    session.run("CREATE CAST (level AS json) WITH FUNCTION spell(level)")?;
    assert_eq!(session.integer("EXECUTE spelled")?, 12);
    Ok(())
}

#[test]
fn a_trigger_uses_the_casts_and_operators_of_the_clients_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = table_with_cast(&cluster, "text")?;
    session.run(
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN NEW.note := NEW.e::text || NEW.id % 1; RETURN NEW; END';
         CREATE TRIGGER note BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION note()",
    )?;
    let notes_after = |change: &str| {
        session.run(change)?;
        session.run("UPDATE t SET note = NULL")?;
        session.value("SELECT string_agg(DISTINCT note, ' ') FROM t")
    };
    assert_eq!(notes_after("SELECT")?, r#""Low"0"#);
    session.run("DROP CAST (level AS text)")?;
    let operator = "CREATE FUNCTION join_up(text, int) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT $1 || '!'$$;
                    CREATE OPERATOR || (LEFTARG = text, RIGHTARG = int, FUNCTION = join_up)";
    assert_eq!(notes_after(operator)?, "lo!");
    Ok(())
}

/// A table whose BEFORE trigger only looks at its row, beside an AFTER trigger that fires on the client's node.
fn table_with_triggers(session: &Session) -> anyhow::Result<()> {
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, note text) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT generate_series(1, 12);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN NEW.note := upper(NEW.note) || 0; RETURN NEW; END';
         CREATE TRIGGER note BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION note();
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY t; RETURN NULL; END';
         CREATE TRIGGER audit AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION audit()",
    )
}

#[test]
fn an_operator_of_one_node_decides_triggers_for_its_clients_alone() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    table_with_triggers(&one)?;
    let notes = || one.value("SELECT string_agg(DISTINCT note, ' ') FROM t");
    two.run("CREATE TEXT SEARCH CONFIGURATION mine (COPY = english)")?;
    assert_eq!(one.rows("UPDATE t SET note = 'a' RETURNING id")?.len(), 12);
    assert_eq!(notes()?, "A0");
    two.run(
        "CREATE FUNCTION join_up(text, int) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT $1 || '!'$$;
         CREATE OPERATOR || (LEFTARG = text, RIGHTARG = int, FUNCTION = join_up)",
    )?;
    two.run("MERGE INTO t USING t AS s ON t.id = s.id WHEN MATCHED THEN UPDATE SET note = 'b'")?;
    assert_eq!(notes()?, "B!");
    Ok(())
}

#[test]
fn a_trigger_that_each_node_leaves_to_the_other_fails_the_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    table_with_triggers(&one)?;
    cluster.session(2)?.run("CREATE FUNCTION upper(int) RETURNS int RETURN 1")?;
    assert_eq!(one.failure("UPDATE t SET note = 'a'")?.code().code(), "40001");
    assert_eq!(one.integer("SELECT count(note) FROM t")?, 0);
    Ok(())
}

/// A session of a cluster whose enum `level` has casts from and to text that lose the value.
fn with_lossy_casts(cluster: &TestCluster) -> anyhow::Result<Session> {
    let session = cluster.session(1)?;
    session.run(
        "SET shardman.broadcast_ddl = on; CREATE TYPE level AS ENUM ('a', 'b', 'c', 'd');
         CREATE FUNCTION lowest(text) RETURNS level IMMUTABLE LANGUAGE sql AS $$SELECT 'a'::public.level$$;
         CREATE FUNCTION lowest(level) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'a'$$;
         CREATE CAST (text AS level) WITH FUNCTION lowest(text); CREATE CAST (level AS text) WITH FUNCTION lowest(level);
         CREATE TABLE p (e level PRIMARY KEY, id int) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE c (id int, e level) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO p VALUES ('a', 1), ('b', 2); INSERT INTO c SELECT i, 'b' FROM generate_series(1, 12) AS i",
    )?;
    Ok(session)
}

#[test]
fn values_of_joins_pass_through_no_cast() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = with_lossy_casts(&cluster)?;
    for exchange in ["auto", "force"] {
        session.run(&format!("SET shardman.exchange = {exchange}"))?;
        assert_eq!(session.integer("SELECT sum(p.id) FROM c JOIN p USING (e)")?, 24);
    }
    Ok(())
}

#[test]
fn values_of_foreign_keys_and_bounds_pass_through_no_cast() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = with_lossy_casts(&cluster)?;
    session
        .run("ALTER TABLE c ADD FOREIGN KEY (e) REFERENCES p; INSERT INTO c VALUES (13, 'b')")?;
    are_refused(
        &session,
        &[("INSERT INTO c VALUES (14, 'c')", "23503"), ("DELETE FROM p WHERE id = 2", "23503")],
    )?;
    session.run(
        "CREATE TABLE ranged (id int, e level)
             WITH (distributed_by = 'id', num_parts = 2, partition_by = 'e', partition_bounds = '{{b,c}}');
         INSERT INTO ranged VALUES (1, 'b')",
    )?;
    are_refused(&session, &[("INSERT INTO ranged VALUES (1, 'a')", "23514")])
}

#[test]
fn implicit_casts_survive_the_planners_simplifications() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE DOMAIN cents AS numeric(8, 2); CREATE DOMAIN code AS varchar(2); CREATE DOMAIN amounts AS numeric(8, 1)[];
         CREATE FUNCTION whole(numeric) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
         CREATE FUNCTION padded(text) RETURNS bpchar IMMUTABLE LANGUAGE sql AS 'SELECT $1';
         CREATE FUNCTION checked(text) RETURNS code IMMUTABLE LANGUAGE sql AS 'SELECT $1';
         RESET shardman.broadcast_ddl",
    )?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, n numeric, b bigint, s text, note text)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    let look = "SELECT note FROM t ORDER BY id";
    twins.compare(&["INSERT INTO t SELECT generate_series(1, 8), 1.678, 5, 'abc '"], look)?;
    for whole_statements in [true, false] {
        twins.nodes.iter().try_for_each(|node| {
            node.run(&format!("SET shardman.enable_node_statements = {whole_statements}"))
        })?;
        for value in [
            "t.n::public.cents",
            "t.s::public.code",
            "(ARRAY[t.n] || t.n)::public.amounts",
            "public.whole(t.n)",
            "public.whole(t.n) / 4.0",
            "public.padded(t.s)",
            "public.checked(t.s)",
            "CASE WHEN true THEN t.b ELSE 0::float8 END",
            "CASE t.b WHEN 5.0 THEN t.id END",
        ] {
            let statements = [
                format!(
                    "INSERT INTO t SELECT generate_series(1, 8) ON CONFLICT (id) DO UPDATE SET note = {value}"
                ),
                format!("SELECT {value}, count(*) FROM t GROUP BY 1 ORDER BY 1"),
                format!("SELECT id FROM t WHERE ({value})::text = note ORDER BY id FOR UPDATE"),
                format!("WITH u AS (UPDATE t SET note = {value}) SELECT 1"),
            ];
            twins.compare(&statements.each_ref().map(String::as_str), look)?;
        }
    }
    Ok(())
}

#[test]
fn a_list_of_values_within_an_insert_keeps_its_types() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.nodes[0].run("CREATE TYPE level AS ENUM ('low', 'high')")?;
    twins.create(
        "CREATE TABLE t (id int, l public.level)",
        "distributed_by = 'id', num_parts = 2",
    )?;
    twins.create(
        "CREATE TABLE u (id int, note text)",
        "distributed_by = 'id', colocate_with = 't'",
    )?;
    let insert = |condition: &str| {
        format!(
            "INSERT INTO u SELECT id, max(v.l) FROM t, (VALUES ('low'::public.level), ('high')) AS v (l)
             WHERE t.l IS NOT NULL AND {condition} GROUP BY id"
        )
    };
    let routed = format!("id = {}", regress::key_on_node(&cluster, "t", 2)?);
    twins.compare(
        &["INSERT INTO t SELECT generate_series(1, 8), 'low'", &insert("true"), &insert(&routed)],
        "TABLE u ORDER BY 1, 2",
    )
}
