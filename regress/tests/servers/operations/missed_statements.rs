//! A statement that a node misses while it is down does not count as done there.

use regress::{Session, TestCluster};

use super::promotion::until;
use crate::twins::are_refused;

/// A cluster with a sharded table `t`, whose node 3 is down, and a superuser's session on node 1.
fn without_third_node() -> anyhow::Result<(TestCluster, Session)> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3)")?;
    admin.run("SELECT shardman.broadcast_all_sql('CREATE FUNCTION f() RETURNS int RETURN 1')")?;
    cluster.on_node("kill", 3)?;
    until(&admin, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    Ok((cluster, admin))
}

#[test]
fn a_broadcast_is_refused_and_a_rebuild_reports_the_node() -> anyhow::Result<()> {
    let (_cluster, admin) = without_third_node()?;
    let is_refused = admin.run("SELECT shardman.broadcast_all_sql('DROP FUNCTION f')").is_err();
    admin.run("REINDEX TABLE CONCURRENTLY t")?;
    let message = admin.value("SELECT message FROM shardman.cmd_log")?;
    assert_eq!((is_refused, &*message), (true, "node 3 has not rebuilt its indexes"));
    Ok(())
}

#[test]
fn the_holder_of_a_table_lock_cannot_use_a_node_that_lacks_it() -> anyhow::Result<()> {
    let (cluster, admin) = without_third_node()?;
    admin.run("BEGIN; LOCK t IN EXCLUSIVE MODE")?;
    cluster.on_node("start", 3)?;
    until(&cluster.superuser(1)?, "count(*) = 0 FROM t")?;
    are_refused(&admin, &[("TABLE t", "40001")])?;
    admin.run("ROLLBACK; BEGIN; LOCK t IN EXCLUSIVE MODE; TABLE t; COMMIT")
}

#[test]
fn a_revoke_is_not_left_out_for_one_missing_name() -> anyhow::Result<()> {
    let (cluster, admin) = without_third_node()?;
    let create = "CREATE FUNCTION g() RETURNS int RETURN 1";
    [1, 2].into_iter().try_for_each(|node| cluster.superuser(node)?.run(create))?;
    admin.run("SET shardman.broadcast_ddl = on; REVOKE ALL ON FUNCTION f, g FROM PUBLIC")?;
    cluster.on_node("start", 3)?;
    let third = cluster.superuser(3)?;
    until(&third, "count(*) = 1 FROM shardman.ddl_failure")?;
    third.run(create)?;
    until(&admin, "state = 'active' FROM shardman.nodes WHERE id = 3")?;
    are_refused(&cluster.session(3)?, &[("SELECT f()", "42501")])
}
