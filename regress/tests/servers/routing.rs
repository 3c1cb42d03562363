//! What a client needs to choose the node of its key.

use regress::{TestCluster, jobs};

#[test]
fn the_routing_table_and_node_of_say_where_rows_are() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (client, other, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(1)?);
    client.run(
        "CREATE TABLE t (a bigint, b text) WITH (distributed_by = 'a, b', num_parts = 4);
         INSERT INTO t SELECT i, nullif(i % 7, 0) FROM generate_series(1, 100) AS i;
         CREATE TABLE own (a int)",
    )?;
    let agreeing = "
        SELECT count(*) FROM t JOIN pg_class AS c ON c.oid = t.tableoid
             JOIN shardman.routing AS r ON satisfies_hash_partition(r.rel, r.modulus, r.remainder, a, b)
             JOIN shardman.nodes AS n ON (n.id, n.connstr) = (r.node_id, r.connstr)
        WHERE shardman.node_of('t', a::int, b) = r.node_id AND (c.relkind = 'r') = (r.node_id = shardman.my_id())";
    let version = "SELECT DISTINCT version FROM shardman.routing";
    assert_eq!(client.integer(agreeing)?, 100);
    let before = client.integer(version)?;
    assert_eq!(other.integer("SELECT shardman.routing_version()")?, before);

    let moving =
        "SELECT shardman.move_part(min(part_name), 1) FROM shardman.parts WHERE node_id = 2";
    jobs::succeeded(&cluster, admin.integer(moving)?)?;
    assert_eq!(client.integer(agreeing)?, 100);
    assert_ne!(client.integer(version)?, before);
    assert_eq!(other.integer(version)?, client.integer(version)?);

    for (arguments, code) in
        [("'own', 1", "42809"), ("'t', 1", "22023"), ("'t', 'x'::text, 'y'::text", "22P02")]
    {
        let error = client.failure(&format!("SELECT shardman.node_of({arguments})"))?;
        assert_eq!(error.code().code(), code, "{arguments}");
    }
    Ok(())
}
