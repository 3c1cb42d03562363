//! The suite `cluster`: what only a cluster has. Catalog views, errors, EXPLAIN.

use regress::{Suite, TestCluster};

use crate::privileges::allow_programs;

#[test]
fn cluster_suite() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    allow_programs(&cluster)?;
    Suite::named("cluster").run_on_cluster(&cluster)
}
