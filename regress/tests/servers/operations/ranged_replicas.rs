//! Replicas of tables with ranges.

use anyhow::{Context, ensure};
use regress::{ODD_TABLE, Session, TestCluster};

use super::altered_replicas::made;
use super::lost_disk::{LostDisk, are_equal, have_replicas, keep_replicas};

/// `@` has a long name and no primary key.
const TABLES: &str = "
    CREATE TABLE kind (id int PRIMARY KEY) WITH (replicated);
    INSERT INTO kind VALUES (1), (2);
    CREATE TABLE t (id int, at int, v int, kind int REFERENCES kind ON DELETE CASCADE, PRIMARY KEY (id, at))
        WITH (distributed_by = 'id', num_parts = 3, partition_by = 'at', partition_bounds = '{{0,10},{10,20}}');
    INSERT INTO t SELECT i, i % 20, 0, 1 + i % 2 FROM generate_series(1, 60) AS i;
    CREATE TABLE @ (id int, at int, v int)
        WITH (distributed_by = 'id', colocate_with = 't', partition_by = 'LIST (at)', partition_bounds = '{{1},{default}}');
    INSERT INTO @ SELECT id, at, v FROM t";

const FOLLOWED: &[&str] = &[
    "SELECT shardman.create_subpart('t', 2, '{20,30}'), shardman.create_subpart('t', 3, '{30,40}');
     UPDATE t SET at = at + 20 WHERE id % 3 = 0",
    "DELETE FROM @ WHERE at = 2",
    "CREATE TABLE second PARTITION OF @ FOR VALUES IN (2); UPDATE @ SET at = 2 WHERE at > 15",
    "SELECT shardman.drop_subpart('t', 0)",
    "BEGIN; SELECT shardman.drop_subpart('t', 1); ROLLBACK",
    "ALTER TABLE t ADD more int DEFAULT 5, ADD CHECK (v < 1000)",
    "CREATE INDEX CONCURRENTLY ON t (more)",
    "CREATE INDEX ON @ (v)",
    "DELETE FROM kind WHERE id = 2",
    "TRUNCATE @; INSERT INTO @ SELECT id, id % 4, v FROM t",
    "CREATE TABLE later (id int, at int) WITH (distributed_by = 'id', colocate_with = 't', partition_by = 'at',
         partition_bounds = '{{0,40}}'); INSERT INTO later SELECT id, at FROM t; UPDATE later SET at = 1",
    "DROP TABLE later",
];

fn named(sql: &str) -> String {
    sql.replace('@', ODD_TABLE)
}

fn contents(session: &Session) -> anyhow::Result<String> {
    session.value(&named(
        "SELECT ARRAY(SELECT t::text FROM t UNION ALL SELECT o::text FROM @ AS o ORDER BY 1)",
    ))
}

#[test]
fn replicas_follow_the_ranges_and_are_promoted_with_them() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let owners = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    owners[0].run(&named(TABLES))?;
    let all = keep_replicas(&cluster, 1)?;
    let all: Vec<_> = all.iter().collect();
    let before = made(&all)?;
    for (statement, owner) in FOLLOWED.iter().zip(owners.iter().cycle()) {
        let check = || {
            owner.run(&named(statement))?;
            owner.run(&named("UPDATE t SET v = v + 1; UPDATE @ SET v = v + 1"))?;
            are_equal(&all)?;
            ensure!(made(&all)? == before, "replicas were rebuilt");
            Ok(())
        };
        check().context(*statement)?;
    }
    for report in ["verify", "leftovers"] {
        let found = cluster.superuser(1)?.rows(&format!("SELECT * FROM shardman.{report}()"))?;
        ensure!(found.is_empty(), "{found:?}");
    }
    let wanted = contents(all[0])?;
    let _lost = LostDisk::of(&cluster, 3)?;
    assert_eq!(contents(all[0])?, wanted);
    have_replicas(&all[..2])?;
    all[1].run("SELECT shardman.create_subpart('t', 4, '{40,50}')")?;
    all[0].run("UPDATE t SET at = 45")?;
    assert_eq!(all[0].failure("UPDATE t SET kind = 2")?.code().code(), "23503");
    are_equal(&all[..2])
}

#[test]
fn a_partition_with_ranges_moves_to_the_node_of_its_replica() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    cluster.session(1)?.run(&named(TABLES))?;
    one.run("SELECT shardman.set_replevel('t', 1)")?;
    have_replicas(&[&one, &two])?;
    let wanted = contents(&one)?;
    let part = one.value(
        "SELECT min(part_name) FROM shardman.parts WHERE rel = 't'::regclass AND node_id = 1",
    )?;
    let job = one.value(&format!("SELECT shardman.move_part('{part}', 2)"))?;
    one.run(&format!("SELECT shardman.wait_cmd({job})"))?;
    assert_eq!(
        one.integer(&format!("SELECT node_id FROM shardman.parts WHERE part_name = '{part}'"))?,
        2
    );
    have_replicas(&[&one, &two])?;
    assert_eq!(contents(&one)?, wanted);
    are_equal(&[&one, &two])
}

#[test]
fn a_table_has_either_replicas_or_detached_ranges() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.superuser(1)?;
    session.run(&named(TABLES))?;
    let (detach, replicate) =
        ("SELECT shardman.detach_subpart('t', 0)", "SELECT shardman.set_replevel('t', 1)");
    session.run(detach)?;
    assert!(session.failure(replicate)?.message().contains("cannot have replicas"));
    session.run("SELECT shardman.attach_subpart('t', 0)")?;
    session.run(replicate)?;
    assert!(session.failure(detach)?.message().contains("cannot detach a subpartition"));
    Ok(())
}
