//! ALTER COLUMN TYPE of a distribution column.

use anyhow::Context;
use regress::TestCluster;

use crate::twins::{Twins, are_refused, are_unsupported, dump_and_restore};

const ROWS: &str = "SELECT * FROM t LEFT JOIN c USING (id) ORDER BY id";

#[test]
fn an_integer_key_becomes_a_bigint() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, mail text UNIQUE)",
        "distributed_by = 'id', num_parts = 5",
    )?;
    twins.create(
        "CREATE TABLE c (id int REFERENCES t ON UPDATE CASCADE, n int)",
        "distributed_by = 'id', colocate_with = 't'",
    )?;
    twins.compare(
        &[
            "INSERT INTO t SELECT i, i FROM generate_series(-20, 20) AS i; INSERT INTO c SELECT id, id FROM t",
            "CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
             CREATE TRIGGER pass BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION pass()",
            "BEGIN; ALTER TABLE t ALTER id TYPE smallint; ROLLBACK",
            "ALTER TABLE t ALTER id TYPE bigint USING id::bigint",
            "INSERT INTO t VALUES (5000000000, 'big')",
            "SELECT * FROM t WHERE mail = 'big'",
            "INSERT INTO t VALUES (-7, 'again')",
            "SELECT * FROM t JOIN c USING (id) WHERE id = -7",
            "UPDATE t SET id = 70 WHERE id = 7",
            "ALTER TABLE t ALTER id TYPE int",
        ],
        ROWS,
    )?;
    twins.nodes[0].run("SET LOCAL shardman.broadcast_ddl = on; DROP FUNCTION pass CASCADE")?;
    dump_and_restore(&cluster, "c, t")?;
    twins
        .compare(&["ALTER TABLE c ALTER id TYPE bigint", "UPDATE t SET id = id + 6000000000"], ROWS)
}

#[test]
fn rows_go_to_the_partitions_of_their_converted_keys() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE)",
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.create(
        "CREATE TABLE c (id int, n int REFERENCES t (n))",
        "distributed_by = 'id', colocate_with = 't'",
    )?;
    twins.compare(
        &[
            "INSERT INTO t SELECT i, i FROM generate_series(1, 20) AS i; INSERT INTO c TABLE t",
            "ALTER TABLE t ALTER id TYPE bigint USING id + 1",
            "SELECT * FROM t JOIN c USING (id) ORDER BY id",
            "ALTER TABLE t ALTER id TYPE numeric USING id % 19",
            "ALTER TABLE t ALTER id TYPE varchar(5)",
            "INSERT INTO t SELECT id, -n FROM t ON CONFLICT (id) DO NOTHING",
            "DELETE FROM t WHERE n = 7",
        ],
        "SELECT * FROM t WHERE id IN ('3', '8', '13') ORDER BY n",
    )
}

#[test]
fn a_key_is_the_former_one_after_a_rollback_to_a_savepoint() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, other) = (cluster.session(1)?, cluster.session(2)?);
    let caught = |sql: &str| format!("DO $$BEGIN {sql}; EXCEPTION WHEN others THEN END$$");
    let mut wrong = Vec::new();
    for undone in [
        caught("CREATE UNIQUE INDEX ON t (n)"),
        caught("ALTER TABLE t ALTER id TYPE smallint"),
        "SAVEPOINT a; ALTER TABLE t ALTER id TYPE bigint; ROLLBACK TO a".to_owned(),
        "SAVEPOINT a; ALTER TABLE t ALTER id TYPE bigint; SAVEPOINT b; ALTER TABLE t ALTER id TYPE int; ROLLBACK TO b;
         INSERT INTO t VALUES (5000000000, 0); ROLLBACK TO a"
            .to_owned(),
        "SAVEPOINT a; ALTER TABLE t ALTER id TYPE text; ROLLBACK TO a".to_owned(),
    ] {
        // PostgreSQL keeps the partition key of a table that is new in the transaction.
        session.run(
            "BEGIN; CREATE TABLE t (id int PRIMARY KEY, n int) WITH (distributed_by = 'id', num_parts = 4);
             INSERT INTO t VALUES (0, 0), (70000, 0)",
        )?;
        session.run(&undone)?;
        let found = session.run("INSERT INTO t SELECT generate_series(1, 20), 1; COMMIT").and_then(|()| {
            let by_key = (1..=20).map(|id| other.integer(&format!("SELECT count(*) FROM t WHERE id = {id}")));
            by_key.sum::<anyhow::Result<i64>>()
        });
        if !matches!(found, Ok(20)) {
            wrong.push(format!("{undone}: {found:?}"));
        }
        session.run("ROLLBACK").and_then(|()| session.run("DROP TABLE IF EXISTS t")).context(wrong.join("\n"))?;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[test]
fn a_conversion_that_would_look_for_misplaced_rows_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE p (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE t (id int REFERENCES p, name varchar(5) REFERENCES t (name) UNIQUE, n int)
             WITH (distributed_by = 'id, name, n', num_parts = 4)",
    )?;
    are_unsupported(
        &session,
        &[
            "ALTER TABLE p ALTER id TYPE numeric",
            "ALTER TABLE t ALTER id TYPE bigint USING id + 1",
            "ALTER TABLE t ALTER id TYPE bigint USING n",
            "ALTER TABLE t ALTER name TYPE varchar(1)",
            "ALTER TABLE t ALTER name TYPE char(9)",
            "ALTER TABLE t ALTER name TYPE text COLLATE \"C\"",
            "ALTER TABLE t ALTER n TYPE int USING -n, ADD FOREIGN KEY (n) REFERENCES p",
        ],
    )?;
    are_refused(
        &session,
        &[
            ("ALTER TABLE t ALTER id TYPE bigint, DROP n", "42P16"),
            ("ALTER TABLE t ALTER n TYPE json USING NULL", "42883"),
        ],
    )?;
    session.run("ALTER TABLE t ALTER name TYPE varchar(9); ALTER TABLE t ALTER name TYPE text")?;
    let error = session
        .failure("CREATE FUNCTION f(t) RETURNS int RETURN 1; ALTER TABLE t ALTER n TYPE text")?;
    assert_eq!(error.detail(), Some("Function f(t) depends on table t."));
    are_refused(&session, &[("ALTER TABLE t DROP n", "42P16")])
}
