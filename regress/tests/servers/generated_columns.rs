//! Stored generated columns in partitions whose layout differs from that of their parent.

use regress::{TestCluster, jobs};

const COLUMNS: &str = "dropped int, id int PRIMARY KEY, v text DEFAULT 'a', g text GENERATED ALWAYS AS (id::text || v) STORED";

#[test]
fn generated_values_reach_all_copies_of_a_partitioned_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(&format!(
        "CREATE TABLE t ({COLUMNS}) PARTITION BY LIST (id) WITH (replicated);
         CREATE TABLE early PARTITION OF t FOR VALUES IN (0);
         ALTER TABLE t DROP dropped;
         CREATE TABLE late PARTITION OF t DEFAULT"
    ))?;
    let (two, values) = (cluster.session(2)?, "SELECT array_agg(g ORDER BY id) FROM t");
    one.run("INSERT INTO t VALUES (0), (1)")?;
    assert_eq!(two.value(values)?, "{0a,1a}");
    one.run("UPDATE t SET id = 2 WHERE id = 0")?;
    cluster.superuser(1)?.run("COPY t (id) FROM PROGRAM 'echo 3'")?;
    one.run("SET enable_hashjoin = off; SET enable_mergejoin = off")?;
    one.run(
        "MERGE INTO t USING (VALUES (4), (1)) AS s (id) ON t.id = s.id
         WHEN MATCHED THEN UPDATE SET v = 'b' WHEN NOT MATCHED THEN INSERT VALUES (s.id)",
    )?;
    assert_eq!(two.value(values)?, "{1b,2a,3a,4a}");
    Ok(())
}

#[test]
fn a_transition_table_has_the_generated_values_of_a_moved_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    one.run(&format!(
        "CREATE TABLE t ({COLUMNS}) WITH (distributed_by = 'id', num_parts = 2);
         ALTER TABLE t DROP dropped;
         CREATE TABLE seen (g text);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO seen SELECT g FROM inserted; RETURN NULL; END';
         CREATE TRIGGER note AFTER INSERT ON t REFERENCING NEW TABLE inserted EXECUTE FUNCTION note()"
    ))?;
    let fetch = "SELECT shardman.move_part(part_name, 1) FROM shardman.parts WHERE node_id = 2";
    jobs::succeeded(&cluster, admin.integer(fetch)?)?;
    // The transition table spills to a file.
    one.run("SET work_mem = '64kB'; INSERT INTO t SELECT generate_series(1, 5000)")?;
    admin.run("COPY t (id) FROM PROGRAM 'seq 5001 5010'")?;
    assert_eq!(one.integer("SELECT count(*) FROM seen JOIN t USING (g)")?, 5010);
    Ok(())
}
