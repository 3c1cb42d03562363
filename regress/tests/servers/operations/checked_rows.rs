//! A row that its partition has accepted is not checked again by a copy.

use regress::{TestCluster, eventually};

use super::bank::BOUND;
use super::lost_disk::{LostDisk, are_equal, have_replicas};

#[test]
fn checks_that_depend_on_the_session_stop_no_replica_move_or_failover() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let all = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    let (one, nodes) = (&all[0], all.each_ref());
    // The second constraint has another form when it is printed and read again.
    one.run(
        "SET TimeZone = 'Asia/Kolkata';
         CREATE TABLE t (gone int, id int PRIMARY KEY, at timestamptz CONSTRAINT midnight CHECK (extract(hour FROM at) = 0),
                         kind varchar CHECK (kind IN ('a', 'b') OR at > now()))
             WITH (distributed_by = 'id', num_parts = 3);
         ALTER TABLE t DROP gone;
         INSERT INTO t SELECT g, '2020-01-01', 'a' FROM generate_series(1, 12) AS g",
    )?;
    let admin = cluster.superuser(1)?;
    let moved = admin.value(
        "SELECT shardman.wait_cmd(shardman.move_part(part_name, 1)) FROM shardman.parts WHERE node_id = 2",
    )?;
    assert_eq!(moved, "success");
    admin.run("SELECT shardman.set_replevel('t', 1)")?;
    have_replicas(&nodes)?;
    one.run("ALTER TABLE t ADD note text")?;
    one.run("INSERT INTO t SELECT g, '2020-01-01', 'b' FROM generate_series(13, 24) AS g")?;
    are_equal(&nodes)?;

    let _lost = LostDisk::of(&cluster, 3)?;
    assert_eq!(one.integer("SELECT count(*) FROM t")?, 24);
    for id in 1..=24 {
        let refused =
            one.failure(&format!("UPDATE t SET at = '2020-01-01 12:00' WHERE id = {id}"))?;
        assert_eq!(refused.constraint(), Some("midnight"), "{refused:?}");
    }
    Ok(())
}

#[test]
fn a_replica_that_refuses_a_row_costs_no_other_table_its_replica() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE FUNCTION scaled(int) RETURNS int IMMUTABLE RETURN $1 * current_setting('app.factor')::int;
         SET app.factor = 2;
         CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1);
         CREATE INDEX ON t (scaled(id));
         CREATE TABLE other (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)",
    )?;
    have_replicas(&[&one, &two])?;
    let replica = "SELECT made::text FROM shardman.held_replica JOIN shardman.sharded_table USING (group_id) WHERE rel = 'other'::regclass";
    let before = two.rows(replica)?;
    one.run("INSERT INTO t SELECT generate_series(1, 12); INSERT INTO other TABLE t")?;
    eventually("the replica of t is dropped", BOUND, || {
        Ok(two.rows(&replica.replace("'other'", "'t'"))?.is_empty().then_some(()))
    })?;
    assert_eq!(two.rows(replica)?, before);
    are_equal(&[&one, &two])
}

#[test]
fn functions_of_copies_find_their_helpers_in_the_default_search_path() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let all = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    let (one, nodes) = (&all[0], all.each_ref());
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION helper(int) RETURNS int IMMUTABLE RETURN -$1;
         CREATE FUNCTION norm(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT helper($1)';
         CREATE TABLE t (id int PRIMARY KEY, n int GENERATED ALWAYS AS (norm(id)) STORED)
             WITH (distributed_by = 'id', num_parts = 3, replicas = 1);
         INSERT INTO t SELECT generate_series(1, 12)",
    )?;
    // Later versions build every index with a search path that lacks the helper.
    if one.integer("SHOW server_version_num")? < 170000 {
        one.run("CREATE INDEX ON t (norm(id))")?;
    }
    have_replicas(&nodes)?;
    one.run("INSERT INTO t SELECT generate_series(13, 24)")?;
    are_equal(&nodes)?;
    let _lost = LostDisk::of(&cluster, 3)?;
    assert_eq!(one.integer("SELECT sum(n) FROM t")?, -300);
    Ok(())
}
