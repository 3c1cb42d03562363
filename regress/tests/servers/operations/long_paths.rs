//! Data directories whose paths are longer than that of a socket may be.

use anyhow::ensure;
use regress::{TestCluster, eventually};

use super::bank::BOUND;
use super::server::Server;

#[test]
fn a_node_runs_in_a_data_directory_with_a_long_path() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let directory = cluster.superuser(1)?.value("SHOW data_directory")?;
    let long = cluster.dir().join("d".repeat(120));
    std::os::unix::fs::symlink(directory, &long)?;
    cluster.on_node("stop", 1)?;
    let server = Server::moved(&cluster, long, 1)?;
    server.start()?;
    let session = server.session()?;
    ensure!(server.superuser()?.value("SHOW data_directory")?.len() > 120);
    eventually("the metadata log answers", BOUND, || {
        session.integer("SELECT leader FROM shardman.raft_status").map(Some)
    })?;
    session.run("CREATE TABLE t (id int) WITH (distributed_by = 'id')")
}
