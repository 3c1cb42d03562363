//! Replicated tables without a primary key: nothing tells some of their rows apart.

use crate::replicated_tables::Stage;

#[test]
fn rows_that_are_alike_are_as_many_on_every_node() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    stage.nodes[0].run(
        "CREATE TABLE heard (n integer, what text, at numeric) WITH (replicated);
         CREATE TABLE late (id integer PRIMARY KEY DEFERRABLE, n integer) WITH (global);
         CREATE TABLE plain (n integer);
         INSERT INTO plain SELECT i % 3 FROM generate_series(1, 9) AS i;
         SELECT shardman.replicate_table('plain')",
    )?;
    assert_eq!(stage.rows("plain")?, "(0) (0) (0) (1) (1) (1) (2) (2) (2)");
    let refused = stage.nodes[0].failure("CREATE TABLE nothing () WITH (replicated)")?;
    assert_eq!(refused.message(), "cannot replicate table \"nothing\" because it has no columns");
    let one = "ctid = (SELECT ctid FROM heard WHERE n = 1 LIMIT 1)";
    let writes = [
        "INSERT INTO heard VALUES (1, 'a', 1.0), (1, 'a', 1.0), (1, 'a', 1.0), (2, NULL, NULL), (2, NULL, NULL)",
        &format!("DELETE FROM heard WHERE {one}"),
        &format!("UPDATE heard SET what = 'b' WHERE {one}"),
        "INSERT INTO heard SELECT i / 2, 'many', i / 2 FROM generate_series(1, 20000) AS i",
        "UPDATE heard SET n = n + 1 WHERE what = 'many'",
        "DELETE FROM heard WHERE what = 'many' AND n > 4",
        "MERGE INTO heard USING (VALUES (2), (77)) AS v(i) ON n = i AND what IS NULL
             WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (i)",
        "BEGIN; SAVEPOINT s; DELETE FROM heard; ROLLBACK TO s; UPDATE heard SET at = 5 WHERE n = 77; COMMIT",
        "BEGIN; UPDATE heard SET n = 78 WHERE n = 77; UPDATE heard SET n = 79 WHERE n = 78; COMMIT",
        "ALTER TABLE heard ADD COLUMN r double precision DEFAULT random()",
        "ALTER TABLE heard DROP COLUMN r, ADD COLUMN id integer",
        "INSERT INTO late VALUES (1, 1), (2, 2); UPDATE heard SET id = n WHERE n > 50",
    ];
    for (at, sql) in writes.iter().enumerate() {
        stage.writes(at % 3, "heard", sql)?;
    }
    assert_eq!(
        stage.rows("heard")?,
        "(1,a,1.0,) (1,b,1.0,) (1,many,0,) (2,many,1,) (2,many,1,) (3,many,2,) (3,many,2,) (4,many,3,) (4,many,3,) (79,,5,79)"
    );
    stage.writes(1, "late", "BEGIN; UPDATE late SET id = 3 - id; COMMIT")?;

    // A query gives the first rows; it may come from one node's table.
    stage.nodes[2]
        .run("CREATE TABLE made WITH (replicated, fillfactor = 70) AS SELECT n FROM late")?;
    assert_eq!(stage.rows("made")?, "(1) (2)");
    stage.writes(0, "made", "DELETE FROM made WHERE n = 2")?;

    // A trigger changes rows like those that its statement has written.
    stage.nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION again() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF pg_trigger_depth() = 1 THEN
                 UPDATE plain SET n = n + 10 WHERE ctid = (SELECT min(ctid) FROM plain WHERE n = NEW.n);
                 INSERT INTO plain VALUES (NEW.n);
             END IF;
             RETURN NULL; END $$;
         SET shardman.broadcast_ddl = off;
         CREATE TRIGGER a AFTER INSERT OR UPDATE ON plain FOR EACH ROW EXECUTE FUNCTION again()",
    )?;
    stage.writes(1, "plain", "INSERT INTO plain VALUES (1), (1)")?;
    assert_eq!(stage.rows("plain")?, "(0) (0) (0) (1) (1) (1) (1) (1) (11) (11) (2) (2) (2)");
    stage.writes(2, "plain", "UPDATE plain SET n = 2 WHERE n = 0")?;
    assert_eq!(
        stage.rows("plain")?,
        "(1) (1) (1) (1) (1) (11) (11) (12) (12) (12) (2) (2) (2) (2) (2) (2)"
    );

    // Transactions that insert do not wait for each other; those that delete do.
    let other = stage.cluster.session(2)?;
    other.run("BEGIN; INSERT INTO heard VALUES (1)")?;
    stage.nodes[0].run("SET lock_timeout = '30s'; INSERT INTO heard VALUES (1)")?;
    let delete = "SET lock_timeout = '200ms'; DELETE FROM heard WHERE n = 1 AND what IS NULL";
    assert_eq!(stage.nodes[2].failure(delete)?.code().code(), "55P03");
    other.run("COMMIT")?;
    stage.nodes[2].run("RESET lock_timeout; DELETE FROM heard WHERE n = 1")?;
    assert_eq!(stage.agreed("SELECT count(*) FROM heard WHERE n = 1")?, "0");
    stage.nodes[0].run("RESET lock_timeout")?;

    // Copies that differ in how often a row is there.
    let difference = "SELECT coalesce(string_agg(node_id || ' ' || key || ': ' || difference, '; ' ORDER BY node_id, key), '')
                      FROM shardman.check_replicated('plain')";
    assert_eq!(stage.nodes[0].value(difference)?, "");
    stage.superusers[1].run(
        "BEGIN; UPDATE pg_trigger SET tgenabled = 'D' WHERE tgrelid = 'plain'::regclass;
         DELETE FROM plain WHERE n = 12; INSERT INTO plain VALUES (11), (NULL);
         UPDATE pg_trigger SET tgenabled = 'A' WHERE tgrelid = 'plain'::regclass; COMMIT",
    )?;
    assert_eq!(
        stage.nodes[0].value(difference)?,
        "2 11: the row is there 3 times, and 2 times here; 2 12: the row is missing there; 2 NULL: the row is only there"
    );
    let error = stage.nodes[0].failure("DELETE FROM plain WHERE n = 12")?;
    assert_eq!(error.code().code(), "XX001", "{}", error.message());
    assert_eq!(stage.nodes[0].integer("SELECT shardman.repair_replicated('plain')")?, 3);
    assert_eq!(stage.nodes[0].value(difference)?, "");
    stage.rows("plain")?;

    // With a key it can be referred to.
    let refers = "CREATE TABLE refers (n integer REFERENCES late (id)) WITH (replicated)";
    stage.nodes[0].failure(refers)?;
    stage.nodes[0].run("ALTER TABLE heard ADD UNIQUE (id)")?;
    let refers =
        "CREATE TABLE refers (n integer PRIMARY KEY, id integer REFERENCES heard (id)) WITH";
    for options in ["(replicated)", "(distributed_by = 'n')"] {
        let error = stage.nodes[1].failure(&format!("{refers} {options}"))?;
        assert!(error.message().ends_with("which has no primary key"), "{}", error.message());
    }
    stage.nodes[1]
        .run("DELETE FROM heard WHERE id IS NULL; ALTER TABLE heard ADD PRIMARY KEY (id)")?;
    stage.nodes[1].run(&format!("{refers} (distributed_by = 'n')"))?;
    stage.writes(2, "heard", "UPDATE heard SET n = 80 WHERE id = 79")?;
    let error = stage.nodes[1].failure("ALTER TABLE heard DROP CONSTRAINT heard_pkey")?;
    assert_eq!(error.code().code(), "0A000");
    stage.nodes[1].run("DROP TABLE refers; ALTER TABLE heard DROP CONSTRAINT heard_pkey")?;
    stage.writes(2, "heard", "UPDATE heard SET n = 81")
}

#[test]
fn a_table_is_not_copied_by_a_statement_that_writes_it() -> anyhow::Result<()> {
    let cluster = regress::TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t AS SELECT 1 AS id")?;
    for function in ["replicate_table", "repair_replicated"] {
        let call = format!("SELECT shardman.{function}('t')");
        let error = one
            .failure(&format!("WITH i AS (INSERT INTO t VALUES (2) RETURNING 1) {call} FROM i"))?;
        assert_eq!(error.code().code(), "55006", "{error:?}");
        one.run(&call)?;
    }
    assert_eq!(cluster.session(2)?.integer("SELECT sum(id) FROM t")?, 1);
    Ok(())
}
