//! Copies of nodes that are started while the cluster runs.

use std::time::Duration;

use anyhow::ensure;
use regress::{TestCluster, eventually};

use super::server::Server;

const BOUND: Duration = Duration::from_secs(60);

/// Reads and writes through every node, and changes the schema.
fn works(cluster: &TestCluster, rows: i64) -> anyhow::Result<()> {
    for node in 1..=3 {
        let session = cluster.session(node)?;
        eventually("the node serves", BOUND, || {
            session.integer("SELECT count(*) FROM t").map(Some)
        })?;
        ensure!(session.integer("SELECT count(*) FROM t")? == rows);
        session.run("UPDATE t SET v = v + 1; CREATE TABLE u (id integer PRIMARY KEY) WITH (distributed_by = 'id'); DROP TABLE u")?;
    }
    Ok(())
}

#[test]
fn a_restore_drill_beside_the_cluster_leaves_it_alone() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 3000) AS i",
    )?;
    let copies = (1..=3)
        .map(|node| Server::backup_of(&cluster, node, node + 3))
        .collect::<Result<Vec<_>, _>>()?;
    copies.iter().try_for_each(Server::start)?;
    let mut held = 0;
    for copy in &copies {
        let session = copy.superuser()?;
        let error = eventually("the copy is told so", BOUND, || {
            let error = session.failure("SELECT count(*) FROM t")?;
            Ok((error.code().code() == "55000").then_some(error))
        })?;
        ensure!(error.detail().is_some_and(|it| it.contains("is a copy of node")), "{error:?}");
        ensure!(error.hint().is_some_and(|hint| !hint.contains("drop")), "{error:?}");
        ensure!(copy.session()?.failure("SELECT count(*) FROM t")?.code().code() == "57P03");
        works(&cluster, 3000)?;
        // Its rows can be looked at once it has forgotten the cluster.
        session.run("SELECT shardman.leave_cluster()")?;
        let session = copy.session()?;
        for leaf in session.rows("SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND relnamespace = 'shardman_data'::regnamespace")? {
            let leaf = leaf.into_iter().flatten().next().unwrap_or_default();
            held += session.integer(&format!("SELECT count(*) FROM {leaf}"))?;
        }
    }
    ensure!(held == 3000, "the copies hold {held} rows");
    works(&cluster, 3000)?;

    // A node that is away keeps its place.
    let again = Server::backup_of(&cluster, 3, 7)?;
    cluster.on_node("stop", 3)?;
    again.start()?;
    let session = again.superuser()?;
    eventually("the copy is told where the node should be", BOUND, || {
        let error = session.failure("SELECT count(*) FROM t")?;
        Ok(error.detail().is_some_and(|it| it.contains("looks for node")).then_some(()))
    })?;
    cluster.on_node("start", 3)?;
    works(&cluster, 3000)?;
    drop((session, again, copies));
    for node in 1..=3 {
        cluster.on_node("stop", node)?;
        cluster.on_node("start", node)?;
    }
    works(&cluster, 3000)?;
    eventually("all is well", BOUND, || {
        let troubles = cluster.superuser(1)?.value(
            "SELECT coalesce(string_agg(detail, '; '), '') FROM shardman.health() WHERE NOT ok",
        )?;
        Ok(troubles.is_empty().then_some(()))
    })
}
