//! An OID in a sharded table never finds a large object of the wrong node.

use regress::TestCluster;

#[test]
fn a_second_node_is_refused_large_objects_while_a_table_can_hold_their_oids() -> anyhow::Result<()>
{
    const CREATE: &str = "SELECT lo_from_bytea(0, 'file')";
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE \"Anhänge\" (id int, body oid) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let is_refused = || -> anyhow::Result<()> {
        let error = two.failure(CREATE)?;
        assert_eq!(error.code().code(), "0A000", "{error:?}");
        assert!(error.message().contains("while node 1 has large objects"), "{error:?}");
        assert!(error.detail().is_some_and(|it| it.contains("Anhänge")), "{error:?}");
        Ok(())
    };
    one.run("BEGIN; INSERT INTO \"Anhänge\" VALUES (1, lo_from_bytea(0, 'first'))")?;
    is_refused()?;
    one.run("COMMIT")?;
    is_refused()?;
    one.run(CREATE)?;

    let read = "SELECT convert_from(lo_get(body), 'utf8') FROM \"Anhänge\"";
    assert_eq!(one.value(read)?, "first");
    let missing = two.failure(read)?;
    assert_eq!(missing.code().code(), "42704", "{missing:?}");
    assert!(missing.detail().is_some_and(|it| it.contains("only on the node")), "{missing:?}");

    one.run("CREATE DOMAIN file AS oid; ALTER TABLE \"Anhänge\" ALTER body TYPE file[] USING ARRAY[body]")?;
    is_refused()?;

    // Without such a table each node may have its own, and a node that has some may go on.
    one.run("ALTER TABLE \"Anhänge\" DROP COLUMN body")?;
    two.run(CREATE)?;
    one.run("ALTER TABLE \"Anhänge\" ADD COLUMN body oid")?;
    two.run(CREATE)
}
