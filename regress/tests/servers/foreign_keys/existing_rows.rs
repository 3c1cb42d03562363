//! A new constraint holds for all rows that a table has, by PostgreSQL's rules.

use anyhow::ensure;
use regress::{Session, TestCluster};

use crate::privileges::administer;

const OPTIONS: &str = "WITH (distributed_by = 'id', num_parts = 4)";
const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";

fn fails(session: &Session, statement: &str, code: &str) -> anyhow::Result<()> {
    let error = session.failure(statement)?;
    ensure!(error.code().code() == code, "{statement}: {error:?}");
    session.run("ROLLBACK")
}

#[test]
fn rows_count_that_are_newer_than_the_snapshot() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (first, second) = (cluster.session(1)?, cluster.session(2)?);
    first.run(&format!(
        "CREATE TABLE p (id int PRIMARY KEY) {OPTIONS}; CREATE TABLE c (id int, p int) {OPTIONS}"
    ))?;
    let add = "ALTER TABLE c ADD CONSTRAINT to_p FOREIGN KEY (p) REFERENCES p";
    for node in 1..=2 {
        let id = regress::key_on_node(&cluster, "c", node)?;
        first.run(SNAPSHOT)?;
        second.run(&format!("INSERT INTO c VALUES ({id}, 99)"))?;
        fails(&first, add, "23503")?;

        first.run(SNAPSHOT)?;
        second.run(&format!("{add} NOT VALID"))?;
        let validate = "ALTER TABLE c VALIDATE CONSTRAINT to_p";
        fails(&first, validate, "40001")?;
        first.run(SNAPSHOT)?;
        fails(&first, validate, "23503")?;
        first.run(SNAPSHOT)?;
        second.run("DELETE FROM c")?;
        first.run(&format!("{validate}; COMMIT"))?;
        second.run("ALTER TABLE c DROP CONSTRAINT to_p")?;
    }

    // Referenced rows count, too, and afterwards the transaction has its snapshot again.
    second.run("INSERT INTO c SELECT i, i FROM generate_series(1, 2500) AS i")?;
    first.run(SNAPSHOT)?;
    second.run("INSERT INTO p SELECT generate_series(1, 2500)")?;
    first.run(add)?;
    assert_eq!(first.integer("SELECT count(*) FROM p")?, 0);
    first.run("COMMIT")?;

    // The same for a unique key without the distribution column.
    first.run(SNAPSHOT)?;
    second.run("INSERT INTO c SELECT i, i - 3000 FROM generate_series(3001, 3012) AS i")?;
    fails(&first, "ALTER TABLE c ADD UNIQUE (p)", "23505")?;
    first.run(SNAPSHOT)?;
    second
        .run("DELETE FROM c WHERE id > 3000; INSERT INTO p SELECT generate_series(4001, 4012)")?;
    second.run("INSERT INTO c SELECT i, i FROM generate_series(4001, 4012) AS i")?;
    first.run("ALTER TABLE c ADD UNIQUE (p); COMMIT")?;
    for p in 4001..=4012 {
        assert_eq!(second.integer(&format!("SELECT id FROM c WHERE p = {p}"))?, p);
    }

    // A referenced table that is newer than the snapshot is a schema change that the transaction has missed.
    first.run(SNAPSHOT)?;
    second.run(
        "CREATE TABLE late (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 'c')",
    )?;
    let to_late = "ALTER TABLE c ADD FOREIGN KEY (id) REFERENCES late";
    fails(&first, to_late, "40001")?;
    first.run(SNAPSHOT)?;
    fails(&first, to_late, "23503")
}

#[test]
fn match_full_collations_and_policies_are_heeded() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE pair (id int, n int, PRIMARY KEY (id, n)) {OPTIONS};
         CREATE TABLE half (id int, a int, b int) {OPTIONS}; INSERT INTO half VALUES (1, 1, NULL), (2, NULL, NULL)"
    ))?;
    let full = "ALTER TABLE half ADD FOREIGN KEY (a, b) REFERENCES pair MATCH FULL";
    fails(&session, full, "23503")?;
    session.run(&format!("DELETE FROM half WHERE id = 1; {full}"))?;

    session.run(&format!(
        r#"CREATE TABLE word (id int, w text COLLATE "C" UNIQUE) {OPTIONS}; INSERT INTO word VALUES (1, 'a');
           CREATE TABLE use (id int, w text COLLATE "POSIX") {OPTIONS}; INSERT INTO use VALUES (1, 'a');
           ALTER TABLE use ADD FOREIGN KEY (w) REFERENCES word (w)"#
    ))?;

    // The owner of the referencing table may reference rows that it cannot read.
    administer(
        &cluster,
        "CREATE ROLE keeper ROLE app; CREATE ROLE guest ROLE app; GRANT CREATE ON SCHEMA public TO keeper, guest",
    )?;
    session.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE TYPE mood AS ENUM ('well', 'ill', 'odd'); RESET shardman.broadcast_ddl;
         SET ROLE keeper;
         CREATE TABLE secret (id int, mood mood UNIQUE) {OPTIONS}; INSERT INTO secret VALUES (1, 'well'), (2, 'ill');
         ALTER TABLE secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; GRANT REFERENCES ON secret TO guest;
         SET ROLE guest;
         CREATE TABLE visit (id int, mood mood) {OPTIONS};
         INSERT INTO visit SELECT i, 'well' FROM generate_series(1, 1500) AS i; INSERT INTO visit VALUES (0, 'odd');
         ALTER TABLE visit ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    ))?;
    let add = "ALTER TABLE visit ADD FOREIGN KEY (mood) REFERENCES secret (mood) ON DELETE CASCADE";
    fails(&session, add, "23503")?;
    // Nobody else sees these rows.
    let superuser = cluster.superuser(1)?;
    superuser.run("DELETE FROM visit WHERE id = 0")?;
    session.run(add)?;
    superuser.run("DELETE FROM secret")?;
    assert_eq!(superuser.integer("SELECT count(*) FROM visit")?, 0);
    Ok(())
}
