//! What would stay on one node although it looks like the cluster's is refused, or gets a warning.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

#[test]
fn no_subscription_writes_a_sharded_or_replicated_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    let superuser = cluster.superuser(1)?;
    // Another database of node 2 stands for the server that the data comes from.
    cluster.superuser(2)?.run("CREATE DATABASE old")?;
    let source = format!("host=127.0.0.1 port={} user=postgres dbname=old", cluster.port(2));
    let old = Session::open(&source)?;
    let tables = [
        ("sharded", "WITH (distributed_by = 'id', num_parts = 2)"),
        ("replicated", "WITH (replicated)"),
        ("\"Übernahme\"", ""),
    ];
    for (table, options) in tables {
        old.run(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY); CREATE PUBLICATION {table} FOR TABLE {table}"
        ))?;
        one.run(&format!("CREATE TABLE {table} (id int PRIMARY KEY) {options}"))?;
    }
    let subscribe =
        |to: &str| format!("CREATE SUBSCRIPTION way_in CONNECTION '{source}' PUBLICATION {to}");
    let slots =
        || old.integer("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'way_in'");
    for table in ["sharded", "replicated"] {
        let error = superuser.failure(&subscribe(table))?;
        assert_eq!(error.code().code(), "0A000", "{error:?}");
        assert!(error.message().ends_with(table), "{error:?}");
        assert_eq!(slots()?, 0, "the publisher would keep its WAL");
    }
    // A slot that the user has made stays.
    old.run("SELECT pg_create_logical_replication_slot('way_in', 'pgoutput')")?;
    let with_own_slot = |to: &str| subscribe(to) + " WITH (create_slot = false, copy_data = false)";
    assert_eq!(superuser.failure(&with_own_slot("sharded"))?.code().code(), "0A000");
    assert_eq!(slots()?, 1);

    superuser.run(&with_own_slot("\"Übernahme\""))?;
    old.run("ALTER PUBLICATION \"Übernahme\" ADD TABLE replicated")?;
    let refreshed = superuser.failure("ALTER SUBSCRIPTION way_in REFRESH PUBLICATION")?;
    assert_eq!(refreshed.code().code(), "0A000", "{refreshed:?}");
    old.run("ALTER PUBLICATION \"Übernahme\" DROP TABLE replicated")?;
    let added = superuser.failure("ALTER SUBSCRIPTION way_in ADD PUBLICATION sharded")?;
    assert_eq!(added.code().code(), "0A000", "{added:?}");
    one.run("CREATE SCHEMA tenant; SELECT shardman.distribute_schema('tenant')")?;
    for conversion in [
        "SELECT shardman.distribute_table('\"Übernahme\"', 'id', 2)",
        "SELECT shardman.replicate_table('\"Übernahme\"')",
        "ALTER TABLE \"Übernahme\" SET SCHEMA tenant",
    ] {
        let error = one.failure(conversion)?;
        assert_eq!(error.code().code(), "2BP01", "{conversion}: {error:?}");
        assert!(error.detail().is_some_and(|it| it.contains("way_in")), "{error:?}");
    }

    // The way that the hints describe.
    old.run("INSERT INTO \"Übernahme\" SELECT generate_series(1, 20)")?;
    let count = "SELECT count(*) FROM \"Übernahme\"";
    eventually("the subscription has caught up", Duration::from_secs(60), || {
        Ok((one.integer(count)? == 20).then_some(()))
    })?;
    superuser.run("DROP SUBSCRIPTION way_in")?;
    one.run("SELECT shardman.distribute_table('\"Übernahme\"', 'id', 2)")?;
    assert_eq!(cluster.session(2)?.integer(count)?, 20);
    Ok(())
}

/// How many warnings of node 1 have this text. A server writes a warning to its log before it sends it.
pub fn warnings(cluster: &TestCluster, text: &str) -> anyhow::Result<usize> {
    let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
    Ok(log.lines().filter(|line| line.contains("WARNING:") && line.contains(text)).count())
}

#[test]
fn a_rebuilt_table_gets_a_warning_if_its_oid_may_be_stored() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 1)")?;
    one.run("SELECT shardman.redistribute_table('t', num_parts => 2)")?;
    assert_eq!(warnings(&cluster, "gets a new OID")?, 0);
    one.run("CREATE TABLE audit (source regclass)")?;
    one.run("SELECT shardman.redistribute_table('t', num_parts => 3)")?;
    assert_eq!(warnings(&cluster, "gets a new OID")?, 1);
    Ok(())
}

#[test]
fn large_objects_and_separate_tables_get_a_warning() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    let warnings = |text: &str| warnings(&cluster, text);
    for transactions in 1..=2 {
        one.run("SELECT lo_from_bytea(0, 'file') FROM generate_series(1, 3)")?;
        assert_eq!(warnings("a large object exists only on the node")?, transactions);
    }

    let separate = "is a separate table on each node";
    one.run("CREATE TABLE here (id int); SET shardman.broadcast_ddl = on")?;
    one.run("CREATE TABLE \"Gutschein ä\" (code text) PARTITION BY LIST (code)")?;
    assert_eq!(warnings(&format!("table \"Gutschein ä\" {separate}"))?, 1);
    one.run("CREATE SCHEMA shop CREATE TABLE basket (id int)")?;
    assert_eq!(warnings(&format!("table \"basket\" {separate}"))?, 1);
    one.run(
        "CREATE TABLE IF NOT EXISTS shop.basket (id int);
         CREATE TABLE rest PARTITION OF \"Gutschein ä\" DEFAULT;
         CREATE TEMP TABLE passing (id int);
         CREATE TABLE sharded (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE replicated (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE on_purpose (id int) WITH (is_local)",
    )?;
    assert_eq!(warnings(separate)?, 2);
    assert_eq!(cluster.session(2)?.integer("SELECT count(*) FROM on_purpose")?, 0);
    Ok(())
}

#[test]
fn a_publication_of_a_sharded_table_gets_a_warning() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let superuser = cluster.superuser(1)?;
    superuser.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 1); CREATE TABLE here (id int)")?;
    for (statement, so_far) in [
        ("CREATE PUBLICATION p FOR TABLE here", 0),
        ("ALTER PUBLICATION p ADD TABLE t", 1),
        ("ALTER PUBLICATION p DROP TABLE t", 1),
        ("ALTER PUBLICATION p SET TABLES IN SCHEMA public", 2),
        ("CREATE PUBLICATION q FOR ALL TABLES", 3),
    ] {
        superuser.run(statement)?;
        assert_eq!(warnings(&cluster, "has only a part of sharded table")?, so_far, "{statement}");
    }
    Ok(())
}
