//! `shardmanctl gateway`: clients get the answers of one server, from the nodes of their keys.

mod failures;
mod logins;
mod protocol;
mod routing;
mod state;
mod wire;

use regress::{Gateway, Session, TestCluster};

/// A cluster with the table `t` of 40 rows, and a gateway with a pool of this size.
fn scene(nodes: u16, pool_size: u16) -> anyhow::Result<(TestCluster, Gateway)> {
    let cluster = TestCluster::up(nodes)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (k int PRIMARY KEY, v int NOT NULL DEFAULT 0) WITH (distributed_by = 'k', num_parts = 6);
         INSERT INTO t SELECT i, i FROM generate_series(1, 40) AS i",
    )?;
    let gateway = Gateway::start(&cluster, &["--pool-size", &pool_size.to_string()])?;
    Ok((cluster, gateway))
}

/// Begins a transaction with a statement on row `key` of `t`, and returns the transaction's node.
fn begin_with(client: &Session, key: i64) -> anyhow::Result<i64> {
    client.run("BEGIN")?;
    client.run(&format!("SELECT v FROM t WHERE k = {key}"))?;
    client.integer("SELECT shardman.my_id()")
}

/// The node of a transaction that begins with `statement`.
fn node_of(client: &Session, statement: &str) -> anyhow::Result<i64> {
    client.run("BEGIN")?;
    client.run(statement)?;
    let node = client.integer("SELECT shardman.my_id()")?;
    client.run("ROLLBACK").map(|()| node)
}

/// Has the gateway learn the key of the statement of [`begin_with`].
fn teach(client: &Session) -> anyhow::Result<()> {
    client.run("SELECT v FROM t WHERE k = 0")
}
