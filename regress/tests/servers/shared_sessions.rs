//! Where a server has few connections left, the clients of another node take turns with the
//! sessions that it has there. None of them notices whose it was before.

use std::time::Duration;

use regress::{Session, Shape, TestCluster, db_error, eventually, key_on_node};

use crate::privileges::administer;

const BOUND: Duration = Duration::from_secs(30);

const TABLE: &str = r#"
SET shardman.broadcast_ddl = on;
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.found := concat_ws('|', current_user, coalesce(current_setting('app.tenant', true), ''), date '2024-12-31');
    RETURN NEW;
END $$;
CREATE FUNCTION process(v int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN pg_backend_pid(); END';
RESET shardman.broadcast_ddl;
CREATE TABLE note (id int PRIMARY KEY, found text, v int, n int, process int GENERATED ALWAYS AS (public.process(n)) STORED)
    WITH (distributed_by = 'id', num_parts = 4);
CREATE TRIGGER stamp BEFORE INSERT OR UPDATE ON note FOR EACH ROW EXECUTE FUNCTION stamp();
GRANT ALL ON note TO alice;
INSERT INTO note SELECT g, '', 0, 0 FROM generate_series(1, 40) g;
"#;

#[test]
fn sessions_are_handed_on_and_mean_the_same() -> anyhow::Result<()> {
    let config = ["max_connections=40"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config: &config })?;
    let there = cluster.superuser(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(1)?);
    administer(&cluster, "CREATE ROLE alice ROLE app")?;
    one.run(TABLE)?;
    let keys = [key_on_node(&cluster, "note", 1)?, key_on_node(&cluster, "note", 2)?];
    let far = keys[1];
    let touch = |session: &Session| {
        session.value(&format!(
            "UPDATE note SET v = v + 1, n = n + 1 WHERE id = {far} RETURNING found"
        ))
    };
    let process = || there.value(&format!("SELECT process FROM note WHERE id = {far}"));
    // Clients of that node's own, until it has few connections left.
    let mut crowd = Vec::new();
    while there
        .integer("SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'")?
        < 34
    {
        crowd.push(cluster.session(2)?);
    }
    touch(&one)?;

    // Settings and users are each client's own, and errors leave nothing behind.
    one.run("SET app.tenant = 'a'; SET DateStyle = German")?;
    two.run("SET ROLE alice")?;
    let mut processes = Vec::new();
    for _ in 0..3 {
        assert_eq!(touch(&one)?, "app|a|31.12.2024");
        processes.push(process()?);
        assert_eq!(touch(&two)?, "alice||2024-12-31");
        processes.push(process()?);
        assert!(two.run(&format!("UPDATE note SET v = 1 / 0 WHERE id = {far}")).is_err());
    }
    processes.dedup();
    assert_eq!(processes.len(), 1, "sessions were not handed on");

    // What was prepared for one is no trouble for the other when the table changes.
    let read = format!("SELECT v FROM note WHERE id = {far}");
    assert_eq!(one.value(&read)?, two.value(&read)?);
    one.run("ALTER TABLE note ALTER v TYPE text")?;
    assert_eq!(two.value(&read)?, "7");
    assert_eq!(one.value(&read)?, "7");
    one.run("ALTER TABLE note ALTER v TYPE int USING v::int")?;
    assert_eq!(one.value(&read)?, "7");
    assert_eq!(two.value(&read)?, "7");

    deadlock(&one, &two, keys)?;

    // Nobody wants it any more.
    let pid = process()?;
    eventually("the session is closed", BOUND, || {
        let sql = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
        Ok((there.integer(&sql)? == 0).then_some(()))
    })
}

/// Sessions tell for whom they work after they were handed on, too.
fn deadlock(one: &Session, two: &Session, [near, far]: [i64; 2]) -> anyhow::Result<()> {
    let lock = |id: i64| format!("UPDATE note SET v = 0 WHERE id = {id}");
    one.run(&format!("BEGIN; {}", lock(near)))?;
    two.run(&format!("BEGIN; {}", lock(far)))?;
    let outcomes = std::thread::scope(|scope| {
        let waits = scope.spawn(|| one.run(&lock(far)));
        let other = two.run(&lock(near));
        [waits.join().expect("a client panicked"), other]
    });
    let failed: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    let [error] = failed[..] else { anyhow::bail!("one of two should have failed: {outcomes:?}") };
    assert_eq!(db_error(error).map(|error| error.code().code()), Some("40P01"));
    one.run("ROLLBACK")?;
    two.run("ROLLBACK")
}
