//! Replicas of new tables, and those that cannot follow a change, are copied before the commit.

use anyhow::{Context, ensure};
use regress::{Failpoint, Session, TestCluster};

use super::altered_replicas::made;
use super::lost_disk::{LostDisk, are_equal, have_replicas};
use crate::one_node_data::warnings;

const LACKS: &str = "lacks its replicas until they are rebuilt";

/// Each through another node, as the tables' owner.
const COPIED: &[&str] = &[
    "ALTER TABLE t ADD luck float8 DEFAULT random()",
    "ALTER TABLE t ADD must text; UPDATE t SET must = id; ALTER TABLE t ALTER must SET NOT NULL, ALTER must SET DEFAULT ''",
    "DELETE FROM t WHERE id % 7 = 0; CREATE INDEX ON t (v); INSERT INTO t (id, v) VALUES (7, 7)",
    "BEGIN ISOLATION LEVEL REPEATABLE READ; TRUNCATE bare; INSERT INTO bare VALUES (1), (1); ALTER TABLE bare ADD n serial; COMMIT",
    "BEGIN; UPDATE t SET v = 1; SAVEPOINT s; ALTER TABLE t DROP luck; ROLLBACK TO s; COMMIT",
    "BEGIN; UPDATE t SET v = 2; ALTER TABLE t DROP luck; ROLLBACK",
    "UPDATE t SET v = 3; ALTER TABLE t DROP luck;
     CREATE TABLE late (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 't'); INSERT INTO late SELECT id FROM t",
    // The trigger writes after the copy, when the partition's node prepares.
    "INSERT INTO late VALUES (-1), (-2), (-3), (-4); ALTER TABLE bare ADD other float8 DEFAULT random()",
    "CREATE TYPE mood AS ENUM ('ok'); ALTER TABLE t ADD m mood DEFAULT 'ok'",
    "SET shardman.broadcast_ddl = on; DROP TYPE mood CASCADE",
    "ALTER TABLE t DROP CONSTRAINT t_pkey; UPDATE t SET v = 4",
    "BEGIN; ALTER TABLE ranged ADD luck float8 DEFAULT random(); SET TRANSACTION READ ONLY; SELECT count(*) FROM t; COMMIT",
    "SET shardman.broadcast_ddl = on; CREATE SCHEMA gone; ALTER TABLE late SET SCHEMA gone; DROP SCHEMA gone CASCADE",
];

fn sessions(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    (1..=3).map(|node| cluster.superuser(node)).collect()
}

/// Three nodes with the table `t` and its replicas. Each partition has several batches of rows.
fn cluster() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let owner = cluster.session(1)?;
    owner.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int, pad text, twice int GENERATED ALWAYS AS (id * 2) STORED)
             WITH (distributed_by = 'id', num_parts = 3, replicas = 1);
         INSERT INTO t SELECT i, i, repeat(md5(i::text), 1000) FROM generate_series(1, 150) AS i",
    )?;
    have_replicas(&Vec::from_iter(&sessions(&cluster)?))?;
    Ok((cluster, owner))
}

/// The number of jobs that have built a replica.
fn builds(session: &Session) -> anyhow::Result<i64> {
    session.integer("SELECT count(*) FROM shardman.cmd_log WHERE cmd_type = 'create_replica'")
}

#[test]
fn a_change_that_replicas_cannot_follow_keeps_them() -> anyhow::Result<()> {
    let (cluster, owner) = cluster()?;
    owner.run(
        "CREATE TABLE bare (id int) WITH (distributed_by = 'id', colocate_with = 't');
         CREATE TABLE ranged (id int, day int) WITH (distributed_by = 'id', colocate_with = 't', partition_by = 'day', partition_bounds = '{{10,20},{20,30}}');
         INSERT INTO ranged SELECT i, 10 + i % 20 FROM generate_series(1, 60) AS i;
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.bare (id) VALUES (NEW.id); RETURN NULL; END'",
    )?;
    let admins = sessions(&cluster)?;
    let all = Vec::from_iter(&admins);
    let before = made(&all)?;
    for (statement, node) in COPIED.iter().zip((1..=3).cycle()) {
        let check = || {
            if statement.starts_with("INSERT INTO late") {
                owner.run("CREATE CONSTRAINT TRIGGER note AFTER INSERT ON late INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()")?;
            }
            cluster.session(node)?.run(statement)?;
            ensure!(made(&all)? == before, "replicas were dropped");
            owner.run("UPDATE t SET v = v + 1 WHERE id < 20; INSERT INTO bare (id) SELECT generate_series(1, 9)")?;
            are_equal(&all)?;
            ensure!(made(&all)? == before, "replicas were rebuilt");
            Ok(())
        };
        check().context(*statement)?;
    }
    assert_eq!(warnings(&cluster, LACKS)?, 0);
    Ok(())
}

/// Node 3 is lost right after `change`, and `rows` are the same afterwards.
fn lose_node_after(change: &str, rows: &str) -> anyhow::Result<()> {
    let (cluster, owner) = cluster()?;
    let built = builds(&owner)?;
    owner.run(change)?;
    let wanted = owner.rows(rows)?;
    ensure!(builds(&owner)? == built, "a job builds replicas");
    let _lost = LostDisk::of(&cluster, 3)?;
    assert_eq!(owner.rows(rows)?, wanted);
    assert_eq!(warnings(&cluster, LACKS)?, 0);
    Ok(())
}

#[test]
fn a_node_may_be_lost_right_after_such_a_change() -> anyhow::Result<()> {
    lose_node_after(COPIED[0], "SELECT id, luck FROM t ORDER BY id")
}

#[test]
fn a_node_may_be_lost_right_after_a_table_was_created() -> anyhow::Result<()> {
    lose_node_after(
        "CREATE TABLE u (id int PRIMARY KEY, name text UNIQUE) WITH (distributed_by = 'id', num_parts = 6, replicas = 1);
         INSERT INTO u SELECT i, i FROM generate_series(1, 60) AS i",
        "SELECT * FROM u ORDER BY id",
    )
}

#[test]
fn the_first_table_of_a_distributed_schema_has_its_replica_at_once() -> anyhow::Result<()> {
    let (_cluster, owner) = cluster()?;
    owner.run(
        "SET shardman.replicas = 1; CREATE SCHEMA d; SELECT shardman.distribute_schema('d')",
    )?;
    let built = builds(&owner)?;
    owner.run("CREATE TABLE d.a (id int PRIMARY KEY)")?;
    let in_sync = "SELECT count(*) FROM shardman.replicas WHERE rel = 'd.a'::regclass AND in_sync";
    assert_eq!((owner.integer(in_sync)?, builds(&owner)?), (1, built));
    Ok(())
}

#[test]
fn a_schema_that_is_distributed_with_its_rows_has_its_replicas_at_once() -> anyhow::Result<()> {
    lose_node_after(
        "SET shardman.replicas = 1; CREATE SCHEMA d; CREATE TABLE d.a AS SELECT generate_series(1, 9) AS id;
         SELECT shardman.distribute_schema('d', 3)",
        "SELECT id FROM d.a ORDER BY id",
    )
}

#[test]
fn a_table_without_a_key_gets_its_replicas_while_deferred_checks_are_pending() -> anyhow::Result<()>
{
    lose_node_after(
        "CREATE TABLE a (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3, replicas = 1);
         CREATE TABLE b (a int REFERENCES a INITIALLY DEFERRED) WITH (distributed_by = 'a', colocate_with = 'a');
         INSERT INTO b SELECT generate_series(1, 9); INSERT INTO a SELECT generate_series(1, 9)",
        "SELECT a FROM b ORDER BY a",
    )
}

#[test]
fn a_cutover_that_adds_a_not_valid_check_keeps_the_replicas() -> anyhow::Result<()> {
    let (cluster, owner) = cluster()?;
    owner.run(
        "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD UNIQUE (id); ALTER TABLE t ADD CHECK (v > 9) NOT VALID",
    )?;
    let built = builds(&owner)?;
    owner.run("ALTER TABLE t SET (num_parts = 2)")?;
    assert_eq!((builds(&owner)?, warnings(&cluster, LACKS)?), (built + 2, 0));
    are_equal(&Vec::from_iter(&sessions(&cluster)?))
}

#[test]
fn a_node_may_be_lost_right_after_a_redistribution_in_a_transaction() -> anyhow::Result<()> {
    lose_node_after(
        "BEGIN; ALTER TABLE t SET (num_parts = 5); COMMIT",
        "SELECT id, v, twice FROM t ORDER BY id",
    )
}

#[test]
fn replicas_that_cannot_be_copied_are_rebuilt_with_a_warning() -> anyhow::Result<()> {
    let (cluster, owner) = cluster()?;
    let admins = sessions(&cluster)?;
    let all = Vec::from_iter(&admins);
    // The name of the mark is taken.
    let (table, number) =
        ("table_id FROM shardman.sharded_table", "pnum FROM shardman.placement WHERE node_id = 2");
    let mark = all[1].value(&format!(
        "SELECT format('shardman_moving.copied_%s_%s', (SELECT {table}), (SELECT {number}))"
    ))?;
    all[1].run(&format!("CREATE TYPE {mark} AS ENUM ()"))?;
    owner.run(COPIED[0])?;
    assert_eq!(warnings(&cluster, LACKS)?, 1);
    owner.run("UPDATE t SET luck = 1 WHERE id < 20")?;
    have_replicas(&all)?;
    are_equal(&all)
}

#[test]
fn the_copy_can_be_canceled_or_switched_off() -> anyhow::Result<()> {
    let (cluster, owner) = cluster()?;
    let admins = sessions(&cluster)?;
    let all = Vec::from_iter(&admins);
    let (before, pid) = (made(&all)?, owner.value("SELECT pg_backend_pid()")?);
    let failpoint = Failpoint::arm(&cluster, "replica-batch-copied")?;
    let error = std::thread::scope(|scope| {
        let altering = scope.spawn(|| owner.failure(COPIED[0]));
        let paused = failpoint.reached()?;
        all[0].run(&format!("SELECT pg_cancel_backend({pid})"))?;
        drop(paused);
        altering.join().expect("the session's thread")
    })?;
    assert_eq!(error.code().code(), "57014");
    owner.run("UPDATE t SET v = 0")?;
    are_equal(&all)?;
    assert_eq!(made(&all)?, before);

    owner.run(&format!("SET shardman.copy_replicas = off; {}", COPIED[0]))?;
    have_replicas(&all)?;
    assert_ne!(made(&all)?, before);
    are_equal(&all)
}
