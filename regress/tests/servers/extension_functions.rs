//! STABLE functions and aggregates of extensions run where the rows are, with the result of the client's node.

use regress::{Session, TestCluster};

/// Whether a part of a statement is in the SQL that other nodes get.
fn is_sent(session: &Session, statement: &str, part: &str) -> anyhow::Result<bool> {
    let plan = session.rows(&format!("EXPLAIN (VERBOSE) {statement}"))?;
    Ok(plan.iter().flatten().flatten().any(|line| line.contains("SELECT ") && line.contains(part)))
}

#[test]
fn they_are_sent_only_while_they_do_the_same_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    // The sum has an inner state, and stands for the aggregates of extensions that are not part of PostgreSQL.
    for node in [1, 2] {
        cluster.superuser(node)?.run(
            "CREATE EXTENSION pg_trgm; CREATE EXTENSION unaccent;
             CREATE AGGREGATE total(bigint) (sfunc = int8_avg_accum, stype = internal, finalfunc = numeric_poly_sum,
                 combinefunc = int8_avg_combine, serialfunc = int8_avg_serialize, deserialfunc = int8_avg_deserialize);
             ALTER EXTENSION unaccent ADD AGGREGATE total(bigint);
             CREATE EXTENSION citext",
        )?;
    }
    let second = cluster.superuser(2)?;
    second
        .run("SELECT show_limit(); ALTER DATABASE postgres SET pg_trgm.similarity_threshold = 1")?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k bigint, name text) WITH (distributed_by = 'k', num_parts = 4);
         INSERT INTO t SELECT generate_series(1, 20), 'hôtels'",
    )?;
    let (similar, plain) = (
        "SELECT total(k) FROM t WHERE name % 'hôtel'",
        "SELECT count(*) FROM t WHERE unaccent(name) = 'hotels'",
    );
    for (statement, part, result) in
        [(similar, "%", 210), (similar, "total(", 210), (plain, "unaccent(", 20)]
    {
        assert_eq!(session.integer(statement)?, result, "{statement}");
        assert!(is_sent(&session, statement, part)?, "{part}");
    }
    // The text of an extension's type need not be exact.
    assert!(!is_sent(&session, "SELECT max(name::citext) FROM t GROUP BY k", "max(")?);
    session.run("SELECT set_limit(0.9)")?;
    assert_eq!(session.rows(similar)?, [[None]]);

    second.run("ALTER TEXT SEARCH DICTIONARY unaccent RENAME TO other")?;
    assert_eq!(cluster.session(1)?.integer(plain)?, 20);
    Ok(())
}

#[test]
fn an_ordinary_role_stores_the_settings_of_an_extension_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    for node in [1, 2] {
        cluster.superuser(node)?.run("CREATE EXTENSION pg_trgm")?;
    }
    let setting = "SET pg_trgm.similarity_threshold = 0.5";
    let function = format!("RETURNS real LANGUAGE sql {setting} RETURN show_limit()");
    for (statement, look) in [
        (
            format!(
                "CREATE FUNCTION used() {function};
                 CREATE TABLE t (k int CHECK (used() > 0)) WITH (distributed_by = 'k', num_parts = 2)"
            ),
            "SELECT used()",
        ),
        (format!("SET shardman.broadcast_ddl = on; CREATE FUNCTION sent() {function}"), "SELECT sent()"),
        (format!("ALTER FUNCTION used() RESET ALL {setting}"), "SELECT used()"),
        (format!("ALTER ROLE CURRENT_USER {setting}"), "SELECT show_limit()"),
    ] {
        // A new session has new ones on the other node, which have not loaded the library.
        cluster.session(1)?.run(&format!("SELECT show_limit(); {statement}"))?;
        assert_eq!(cluster.session(2)?.value(look)?, "0.5", "{statement}");
    }
    Ok(())
}

#[test]
fn a_misspelt_setting_of_an_extension_fails_no_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    for node in [1, 2] {
        cluster.superuser(node)?.run("CREATE EXTENSION pg_trgm")?;
    }
    cluster.session(1)?.run(
        "CREATE TABLE t (k int, name text) WITH (distributed_by = 'k', num_parts = 1);
         INSERT INTO t VALUES (1, 'word')",
    )?;
    // Only the node with the partition evaluates the operator, and so loads the library.
    let other = cluster.session(1)?.integer("SELECT 3 - node_id FROM shardman.parts")?;
    let other = u16::try_from(other)?;
    for session in [cluster.session(other)?, cluster.superuser(other)?] {
        for setting in
            ["SET pg_trgm.treshold = 1", "SET work_mem = '5MB'", "RESET ALL", "DISCARD ALL"]
        {
            session.run(setting)?;
            assert_eq!(
                session.integer("SELECT count(*) FROM t WHERE name % 'word'")?,
                1,
                "{setting}"
            );
        }
    }
    Ok(())
}
