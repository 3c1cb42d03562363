//! A table is dropped while its replica is being built.

use regress::{Failpoint, Session, TestCluster, eventually, jobs};

use super::MOVE_BOUND;

fn until_somebody_waits(sessions: &[&Session], locktype: &str) -> anyhow::Result<()> {
    let waiting =
        format!("SELECT count(*) FROM pg_locks WHERE locktype = '{locktype}' AND NOT granted");
    eventually(&waiting, MOVE_BOUND, || {
        let counts = sessions.iter().map(|session| session.integer(&waiting));
        Ok((counts.sum::<anyhow::Result<i64>>()? > 0).then_some(()))
    })
}

#[test]
fn a_job_that_builds_a_replica_gives_way_to_drop_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.superuser(1)?;
    // The copy checks each row, so a session that has this lock holds it up.
    one.run(
        "CREATE FUNCTION passes(int) RETURNS boolean LANGUAGE plpgsql IMMUTABLE
             AS 'BEGIN PERFORM pg_advisory_xact_lock_shared($1); RETURN true; END';
         CREATE TABLE m (id int CHECK (public.passes(id))) WITH (distributed_by = 'id', num_parts = 1)",
    )?;
    one.run("INSERT INTO m VALUES (1)")?;
    let node: u16 = one.value("SELECT node_id FROM shardman.parts")?.parse()?;
    let (source, destination) = (cluster.superuser(node)?, cluster.superuser(3 - node)?);
    for through in [3 - node, node] {
        destination.run("SELECT pg_advisory_lock(1)")?;
        let job = one.integer(
            "SELECT shardman.create_replica(part_name, 3 - node_id) FROM shardman.parts",
        )?;
        until_somebody_waits(&[&destination], "advisory")?;
        let dropper = cluster.superuser(through)?;
        let dropper = std::thread::scope(|scope| {
            let dropping =
                scope.spawn(move || dropper.run("BEGIN; DROP TABLE m").map(|()| dropper));
            until_somebody_waits(&[&source, &destination], "relation")?;
            destination.run("SELECT pg_advisory_unlock(1)")?;
            dropping.join().expect("no panic")
        })?;
        // The job goes on if the table stays.
        dropper.run(if through == node { "COMMIT" } else { "ROLLBACK" })?;
        jobs::succeeded(&cluster, job)?;
        one.run("SELECT shardman.drop_replica(part_name, 3 - node_id) FROM shardman.parts")?;
    }
    Ok(())
}

#[test]
fn a_table_that_is_replaced_meanwhile_gives_the_job_no_internal_error() -> anyhow::Result<()> {
    const CREATE: &str = "CREATE TABLE m (id int) WITH (distributed_by = 'id', num_parts = 1)";
    let cluster = TestCluster::up(2)?;
    let one = cluster.superuser(1)?;
    one.run(CREATE)?;
    let failpoint = Failpoint::arm(&cluster, "before-table-like-parent")?;
    let job =
        one.integer("SELECT shardman.create_replica(part_name, 3 - node_id) FROM shardman.parts")?;
    let destination = failpoint.reached()?;
    one.run(&format!("DROP TABLE m; {CREATE}"))?;
    destination.resume();
    // The cluster's logs are searched for internal errors when it is dropped.
    jobs::succeeded(&cluster, job)?;
    assert_eq!(one.integer("SELECT count(*) FROM shardman.replicas")?, 0);
    Ok(())
}
