//! The suite `portable`: the same statements and the same expected results on
//! a cluster, hopping between its nodes, and on one plain PostgreSQL.

use regress::{Shape, Suite, TestCluster, has_icu};

use crate::privileges::allow_programs;

/// Without keys of a collation that this PostgreSQL does not have.
fn suite() -> anyhow::Result<Suite> {
    let suite = Suite::named("portable");
    Ok(if has_icu()? { suite } else { suite.without("key_types") })
}

/// Also how the expected files are made: `REGRESS_ACCEPT=1`, then look at the diff.
#[test]
fn portable_suite_on_one_plain_server() -> anyhow::Result<()> {
    let server = TestCluster::plain()?;
    allow_programs(&server)?;
    suite()?.run_on_plain(&server)
}

#[test]
fn portable_suite_on_a_cluster() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    allow_programs(&cluster)?;
    suite()?.run_on_cluster(&cluster)
}

#[test]
fn portable_suite_on_a_cluster_that_goes_partition_by_partition() -> anyhow::Result<()> {
    let config = &["shardman.enable_router=off", "shardman.enable_node_statements=off"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config })?;
    allow_programs(&cluster)?;
    // What only the router can do is left out.
    suite()?.without("upsert").run_on_cluster(&cluster)
}
